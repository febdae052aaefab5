"""The text file of `fallline prune`: read it, and cut it into batches of tokens."""

from __future__ import annotations

import re
import textwrap
import unicodedata
from pathlib import Path

import numpy as np

from ..core.errors import InputError
from ..core.models.tensors import Tensor, import_torch
from ..data.source import EXPECTED_TABLE, as_utf8, read_bytes
from ._language_model import TextModel, TextModelKind

MIN_TOKENS = 1024  # with fewer the Gram matrices of even the smallest pretrained models are singular

_PLAIN_TEXT = "a file of plain text"
_DOCUMENT_SIGNATURES = (
    b"%PDF-",
    b"PK\x03\x04",
    b"{\\rtf",
    b"PAR1",
    b"\xd0\xcf\x11\xe0",
)  # PDF, Word, RTF, Parquet, old Word
_MAX_GARBLED_FRACTION = 0.01  # fraction of control and replacement characters; random bytes have ten times as many

_MAX_SEQUENCE_LENGTH = 128  # in a row of running text, and at most in an example or an answer
_TOKENS_PER_BATCH = 256  # in a batch of running text, whose logits take up to 250 MB
_EXAMPLES_PER_BATCH = 16
_EXAMPLE_CHARACTERS = 400  # a longer line is wrapped into several examples, of about 100 tokens
_CHARACTERS_PER_TOKEN = 32  # read for each token that is needed; tokens have about 4
_NUM_PASSAGES = 64  # into which this budget is divided, so that all parts of a long file are seen
_TEST_EVERY = 5  # one row or batch in so many is kept from the calibration, to measure the two models

type Batch = dict[str, Tensor]


def read_text(path: Path, encoding: str | None) -> str:
    """Read a text file, which may be compressed, in the given `encoding` or else in UTF-8.

    The result has Unicode's composed form (NFC), `\\n` at the ends of its lines, and no surrounding whitespace. Raise
    `InputError` for a document such as a PDF, for binary data, and for an empty file.
    """
    try:
        data = read_bytes(path, "--text")
        if data.startswith(_DOCUMENT_SIGNATURES):
            got = f"{path}, which is a document or an archive"
            raise InputError("--text", got, expected=f"{_PLAIN_TEXT}: export it as such")

        text = as_utf8(data, encoding, str(path), "--text").decode()
    except InputError as error:
        # The helpers above were written for tables, so their messages are reworded for text.
        error.args = (str(error).replace(EXPECTED_TABLE, _PLAIN_TEXT).replace("a table on", "text on"),)
        raise

    # Many control characters or undecodable bytes mean binary data, or the wrong encoding.
    if len(re.findall("[\x01-\x08\x0e-\x1a\ufffd]", text)) > _MAX_GARBLED_FRACTION * len(text):
        raise InputError("--text", got=f"{path}, which is no text", expected=f"{_PLAIN_TEXT}, or its --encoding")
    if not text.strip():
        raise InputError("--text", got=f"{path}, which is empty", expected=_PLAIN_TEXT)
    return unicodedata.normalize("NFC", text.strip())


def cut_into_batches(text: str, text_model: TextModel, num_tokens: int) -> tuple[list[Batch], list[Batch]]:
    """Tokenize a text, and return batches for calibrating a pruned model and batches for testing it.

    The calibration batches have up to `num_tokens` tokens, and the test batches a quarter as many.
    """
    # Shorten a long text to evenly spaced passages before it is tokenized.
    max_characters = _CHARACTERS_PER_TOKEN * num_tokens
    if len(text) > max_characters:
        passage_length = max_characters // _NUM_PASSAGES
        starts = np.linspace(0, len(text) - passage_length, _NUM_PASSAGES, dtype=int)
        text = "\n".join(text[start : start + passage_length] for start in starts)

    context_length = getattr(text_model.model.config, "max_position_embeddings", None) or _MAX_SEQUENCE_LENGTH
    max_length = min(_MAX_SEQUENCE_LENGTH, context_length)

    # A causal model reads the text as one stream. Other models, such as encoders, read each line as an example.
    total_tokens = _count_tokens_with_test_set(num_tokens)
    if text_model.kind is TextModelKind.CAUSAL:
        return _batch_continuous_text(text, text_model, total_tokens, max_length)
    return _batch_separate_lines(text, text_model, total_tokens, max_length)


def _count_tokens_with_test_set(num_tokens: int) -> int:
    return num_tokens + num_tokens // (_TEST_EVERY - 1)


def _short_text_error(num_tokens: int) -> InputError:
    """Return the error for a text of so many tokens, too few of which are distinct."""
    required = _count_tokens_with_test_set(MIN_TOKENS)
    got = f"{num_tokens:,} tokens that repeat themselves" if num_tokens >= required else f"{num_tokens:,} tokens"
    return InputError(
        "--text", got, expected=f"at least {required:,}, which are about 1,000 words; ten times as many are better"
    )


def _batch_continuous_text(
    text: str, text_model: TextModel, max_tokens: int, row_length: int
) -> tuple[list[Batch], list[Batch]]:
    """Tokenize a text for a causal language model, and return the calibration batches and the test batches.

    The tokens are cut into sequences of `row_length`, which become the rows of the batches. Duplicate rows are dropped.
    Rows are then drawn at random, up to a total of `max_tokens`. One row in `_TEST_EVERY` is held out for testing.
    """
    tokenizer = text_model.tokenizer
    token_ids = tokenizer(text, add_special_tokens=False, verbose=False).input_ids

    # If the tokenizer puts a beginning-of-sequence token before a text, every row begins with that token.
    start_token = getattr(tokenizer, "bos_token_id", None)
    sample_ids = tokenizer("a").input_ids
    adds_start_token = len(sample_ids) > 0 and sample_ids[0] == start_token
    prefix = [start_token] if adds_start_token else []

    stride = row_length - len(prefix)
    starts = range(0, len(token_ids) - stride + 1, stride)
    all_rows = [(*prefix, *token_ids[start : start + stride]) for start in starts]
    rows = list(dict.fromkeys(all_rows))
    min_row_count = _count_tokens_with_test_set(MIN_TOKENS) // row_length
    if len(rows) < min_row_count:
        raise _short_text_error(len(token_ids))

    drawn_indices = np.random.default_rng(0).permutation(len(rows))[: max_tokens // row_length]
    token_matrix = import_torch().tensor([rows[index] for index in drawn_indices], device=text_model.model.device)
    test_row_count = len(token_matrix) // _TEST_EVERY
    rows_per_batch = _TOKENS_PER_BATCH // row_length
    calibration = [{"input_ids": batch} for batch in token_matrix[test_row_count:].split(rows_per_batch)]
    test = [{"input_ids": batch} for batch in token_matrix[:test_row_count].split(rows_per_batch)]
    return calibration, test


def _batch_separate_lines(
    text: str, text_model: TextModel, max_tokens: int, max_length: int
) -> tuple[list[Batch], list[Batch]]:
    """Tokenize the lines of a text as separate examples, and return the calibration batches and the test batches.

    Each example has at most `max_length` tokens, and all examples together have at most `max_tokens`. One batch in
    `_TEST_EVERY` goes to the test.
    """
    tokenizer = text_model.tokenizer
    examples = _draw_examples(text, text_model, max_tokens, max_length)

    # Batches must be small enough that some are left for the test. Without a padding token, each has one example.
    can_pad = tokenizer.pad_token is not None
    batch_size = min(_EXAMPLES_PER_BATCH, max(1, len(examples) // _TEST_EVERY)) if can_pad else 1
    batches = []
    for start in range(0, len(examples), batch_size):
        group = examples[start : start + batch_size]
        batch = tokenizer(group, padding=can_pad, truncation=True, max_length=max_length, return_tensors="pt")
        batches.append({name: batch[name].to(text_model.model.device) for name in ("input_ids", "attention_mask")})

    # A decoder needs inputs too, and gets the answers of the unpruned model.
    if text_model.kind is TextModelKind.ENCODER_DECODER:
        batches = [_add_answers(text_model, batch, max_length) for batch in batches]

    # The examples are sorted by length, so evenly spaced batches cover all lengths.
    test_positions = slice(_TEST_EVERY // 2, None, _TEST_EVERY)
    test = batches[test_positions]
    del batches[test_positions]
    return batches, test


def _draw_examples(text: str, text_model: TextModel, max_tokens: int, max_length: int) -> list[str]:
    """Draw distinct lines of a text at random, up to a total of `max_tokens`, and sort them by their token counts.

    Long lines are wrapped first, and a line counts as at most `max_length` tokens. Sorted lines need little padding.
    """
    lines = [part for line in text.splitlines() for part in textwrap.wrap(line, _EXAMPLE_CHARACTERS)]
    encoded = text_model.tokenizer(lines, truncation=True, max_length=max_length).input_ids
    token_counts = {line: len(tokens) for line, tokens in zip(lines, encoded, strict=True) if tokens}
    if sum(token_counts.values()) < _count_tokens_with_test_set(MIN_TOKENS):
        raise _short_text_error(sum(map(len, encoded)))

    distinct_lines = list(token_counts)
    shuffled = [distinct_lines[position] for position in np.random.default_rng(0).permutation(len(distinct_lines))]
    cumulative_tokens = np.cumsum([token_counts[line] for line in shuffled])
    example_count = int(np.searchsorted(cumulative_tokens, max_tokens, side="right"))
    return sorted(shuffled[:example_count], key=lambda line: token_counts[line])


def _add_answers(text_model: TextModel, batch: Batch, max_length: int) -> Batch:
    """Complete a batch by the dense model's greedy answers, which are the input that its decoder sees in use."""
    torch = import_torch()
    answers = text_model.model.generate(**batch, max_new_tokens=max_length - 1, do_sample=False, num_beams=1)

    # The token at a position is read to predict the next, which counts up to and including the end of the answer.
    end_tokens = text_model.model.generation_config.eos_token_id
    is_end = torch.isin(answers[:, 1:], torch.tensor([] if end_tokens is None else end_tokens).to(answers))
    is_token = is_end.cumsum(1) - is_end.long() == 0
    return batch | {"decoder_input_ids": answers[:, :-1], "decoder_attention_mask": is_token.long()}
