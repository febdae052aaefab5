"""The examples of a text model, read from batches by the names that Transformers gives their arrays."""

from __future__ import annotations

import itertools
from collections.abc import Mapping
from typing import NamedTuple, Protocol, cast

import numpy as np

from ...core.models.tensors import is_tensor
from ..batches import batch_array_to_numpy

MIN_EXAMPLES_FOR_PATTERN = 32  # a pattern that holds in so many examples is no accident
# characters of each part of a decoded example, so that a long prompt leaves room for the answer
_MAX_SHOWN_CHARACTERS = 120
_MAX_SHOWN_PARTS = 6  # of a decoded example: three turns of a dialog
_MAX_WRAPPER_DEPTH = 3  # around a collator or a tokenizer: a loader, the `Trainer`'s filter of columns, and a processor


class Tokenizer(Protocol):
    """What is used of a tokenizer of Transformers."""

    def decode(self, token_ids: list[int]) -> str: ...


class TokenizedExample(NamedTuple):
    """One row of a batch.

    `tokens` are those that the model attends to, and `masked_tokens` the others, which should be padding. `labels`
    has a label for each of `tokens`, negative where the loss ignores it; it is None unless the labels repeat the
    tokens, as in a causal language model. `decoder_labels` are the counted labels of any other sequence.
    """

    tokens: np.ndarray
    masked_tokens: np.ndarray
    labels: np.ndarray | None = None
    decoder_labels: np.ndarray | None = None


def read_tokenized_examples(batch: object) -> list[TokenizedExample]:
    """Split a batch in the format of Hugging Face Transformers into one `TokenizedExample` for each row.

    The batch is a mapping with `input_ids`, `labels` or both, and perhaps an `attention_mask`. Any other batch gives an
    empty list. A negative label is one that the loss ignores.
    """
    if not isinstance(batch, Mapping):
        return []
    tokens = _read_integer_matrix(batch.get("input_ids"))
    labels = _read_integer_matrix(batch.get("labels"))
    if tokens is None and labels is None:
        return []
    if tokens is None:  # the input is speech or an image, so each example gets an empty row of tokens
        assert labels is not None
        tokens = labels[:, :0]

    mask = _read_integer_matrix(batch.get("attention_mask"))
    has_mask = mask is not None and mask.shape == tokens.shape
    is_attended = np.asarray(mask, bool) if has_mask else np.ones(tokens.shape, bool)
    examples = [
        TokenizedExample(row[attended], row[~attended]) for row, attended in zip(tokens, is_attended, strict=True)
    ]
    if labels is None or len(labels) != len(tokens):
        return examples

    # A causal language model's labels repeat its input tokens. Any other labels are stored as a decoder's.
    repeats_tokens = labels.shape == tokens.shape and np.all((labels < 0) | (labels == tokens))
    if repeats_tokens:
        return [example._replace(labels=labels[i][is_attended[i]]) for i, example in enumerate(examples)]
    return [example._replace(decoder_labels=labels[i][labels[i] >= 0]) for i, example in enumerate(examples)]


def _read_integer_matrix(array: object) -> np.ndarray | None:
    """Return a copy of a tensor on the host if it is a matrix of integers or booleans, and otherwise None."""
    if not is_tensor(array) or getattr(array, "ndim", None) != 2:
        return None
    matrix = np.array(batch_array_to_numpy(array))
    return matrix if matrix.dtype.kind in "iub" else None


def find_tokenizer(holder: object) -> Tokenizer | None:
    """Return the tokenizer that `holder` is or contains, as a loader does in its collator; None if there is none."""
    for _ in range(_MAX_WRAPPER_DEPTH + 1):
        if hasattr(holder, "decode") and hasattr(holder, "convert_ids_to_tokens"):
            return cast(Tokenizer, holder)
        parts = (getattr(holder, name, None) for name in ("tokenizer", "collate_fn", "data_collator", "processor"))
        holder = next((part for part in parts if part is not None), None)
    return None


def describe_token(token: int, tokenizer: Tokenizer | None) -> str:
    """Return a token's number, and its text where a tokenizer is at hand."""
    if tokenizer is None:
        return str(token)
    return f"{token} ({tokenizer.decode([int(token)])!r})"


def decode_example(example: TokenizedExample, tokenizer: Tokenizer) -> str:
    """Return an example as one line of text, in which the tokens that the loss ignores stand in ⟦brackets⟧.

    An example without a label for each token is shown as "input → target", or as its input alone.
    """
    if example.labels is None:
        text = _decode_truncated(example.tokens, tokenizer)
        if example.decoder_labels is None:
            return text
        return f"{text} → {_decode_truncated(example.decoder_labels, tokenizer)}".lstrip()

    # Decode each run of ignored (negative) or of counted labels separately.
    parts: list[str] = []
    start = 0
    for is_ignored, run in itertools.groupby(example.labels < 0):
        end = start + len(list(run))
        text = _decode_truncated(example.tokens[start:end], tokenizer)
        parts.append(f"⟦{text}⟧" if is_ignored else text)
        start = end

    # Shorten a long dialog to its first and last parts.
    if len(parts) > _MAX_SHOWN_PARTS:
        parts = [*parts[: _MAX_SHOWN_PARTS // 2], "…", *parts[-_MAX_SHOWN_PARTS // 2 :]]
    return " ".join(parts)


def _decode_truncated(tokens: np.ndarray, tokenizer: Tokenizer) -> str:
    """Return the text of some tokens in one line, without its middle if it is long."""
    text = tokenizer.decode(tokens.tolist()).replace("\n", "\\n")
    if len(text) <= _MAX_SHOWN_CHARACTERS:
        return text
    return f"{text[: _MAX_SHOWN_CHARACTERS // 2]} … {text[-_MAX_SHOWN_CHARACTERS // 2 :]}"
