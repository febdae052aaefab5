"""Calibration data as a list of batches, and a batch as the arguments of a model."""

from __future__ import annotations

import inspect
import itertools
import math
from collections.abc import Callable, Iterable, Mapping, Sequence

import numpy as np

from ...core.errors import InputError, warn_user
from ...core.models.tensors import arrays_by_path, is_array, is_tensor, map_arrays
from .network import Batch, Tensor

_MAX_BATCHES = 1024  # far more than a calibration needs; a stream may have no end
_HELD_OUT_EVERY = 16  # the error of the outputs needs much less data than the Gram matrices
_MAX_EXAMPLES_PER_BATCH = 32  # in the batches that are cut from one array; bounds the activations of a forward pass
_EXPECTED_DATA = "batches of inputs: a list or loader of tensors, tuples or mappings"


def collect_batches(data: Iterable[Batch] | Batch) -> tuple[list[Batch], range, range]:
    """Read the data into a list of batches, and split the list into a calibration set and a validation set.

    A single batch is first cut into smaller batches along its first axis.

    Return copies of all batches, the indices of the calibration batches, and the indices of the held-out batches.
    """
    batches = _read_batches(data)
    if len(batches) == 1:
        batches = _split_single_batch(batches[0])

    # Hold out batches at regular intervals, counted from the end, and move them to the end of the list.
    held_out = batches[::-_HELD_OUT_EVERY]
    del batches[::-_HELD_OUT_EVERY]
    all_batches = batches + held_out
    return all_batches, range(len(batches)), range(len(batches), len(all_batches))


def _read_batches(data: Iterable[Batch] | Batch) -> list[Batch]:
    """Copy at most `_MAX_BATCHES` batches into a list, and raise `InputError` if they are unusable."""
    iterable = _as_iterable_of_batches(data)

    # A stream may have no end. Reading one batch beyond the limit tells whether any batches are left unused.
    batches = [map_arrays(_copy_refusing_nan, batch) for batch in itertools.islice(iterable, _MAX_BATCHES + 1)]
    if len(batches) > _MAX_BATCHES:
        warn_user(f"only the first {_MAX_BATCHES:,} batches of `data` are used")
        batches.pop()
    if not batches:
        raise InputError("data", got="no batch", expected=_EXPECTED_DATA)

    for batch in batches:
        has_rows = any(array.ndim and len(array) for array in arrays_by_path(batch).values())
        if not has_rows:
            got = f"a batch of type {type(batch).__name__} without rows of an array"
            raise InputError("data", got=got, expected=_EXPECTED_DATA)
    return batches


def _as_iterable_of_batches(data: Iterable[Batch] | Batch) -> Iterable[Batch]:
    """Wrap a single batch in a list, and return an iterable of batches unchanged."""
    # An array-like object, such as a data frame, becomes an array first.
    if hasattr(data, "__array__") and not is_array(data):
        data = np.asarray(data)
    if is_array(data) or isinstance(data, Mapping) or _is_inputs_and_labels(data):
        return [data]

    is_iterable = isinstance(data, Iterable) or hasattr(data, "__getitem__")
    if isinstance(data, str | bytes) or not is_iterable:
        raise InputError("data", got=type(data).__name__, expected=_EXPECTED_DATA)
    return data


def count_examples(batch: Batch) -> int:
    """Return the length of a batch's first array that has an axis."""
    return next(len(array) for array in arrays_by_path(batch).values() if array.ndim)


def take_examples(batch: Batch, start: int, stop: int) -> Batch:
    """Slice those arrays of a batch that have a row for each example."""
    count = count_examples(batch)
    return map_arrays(lambda _, array: array[start:stop] if array.shape[:1] == (count,) else array, batch)


def _is_inputs_and_labels(data: Batch) -> bool:
    """Whether this is one batch `(X, y)`. The pieces of a split array are a tuple too, but have equally many axes."""
    return isinstance(data, tuple | list) and all(map(is_array, data)) and len({array.ndim for array in data}) > 1


def _copy_refusing_nan(path: str, array: Tensor) -> Tensor:
    """Copy an array, since a loader may reuse its buffer. NaN is refused; infinities pass, as masks have them."""
    if (array != array).any():
        raise InputError("data", got=f"NaN in a batch{path}", expected="finite inputs")
    return array.detach().clone() if is_tensor(array) else np.array(array)


def _split_single_batch(batch: Batch) -> list[Batch]:
    """Cut the only batch into enough smaller ones that one can be held out."""
    count = count_examples(batch)
    if count < 2:
        raise InputError("data", got="one example", expected="at least two, since some are held out")
    size = min(math.ceil(count / _HELD_OUT_EVERY), _MAX_EXAMPLES_PER_BATCH)
    return [take_examples(batch, start, start + size) for start in range(0, count, size)]


def batch_to_call_arguments(
    function: Callable, batch: Batch, *, needs_labels: bool = False
) -> tuple[tuple, dict[str, Tensor]]:
    """Return the positional and keyword arguments with which a model's `function` is called on a batch.

    A batch is a mapping of keyword arguments, a tuple or list of inputs, or a single input. Labels are dropped, unless
    the model `needs_labels` as the input of its decoder.
    """
    parameters = inspect.signature(function).parameters
    positional = [p for p in parameters.values() if p.kind in (p.POSITIONAL_ONLY, p.POSITIONAL_OR_KEYWORD)]
    required_names = [p.name for p in positional if p.default is p.empty]

    if isinstance(batch, Mapping):
        # A function such as `forward(batch)` takes the mapping itself, instead of the entries as keywords.
        is_mapping_the_argument = len(required_names) == 1 and required_names[0] not in batch
        if is_mapping_the_argument:
            return (batch,), {}
        return (), _select_keywords(batch, parameters, required_names, needs_labels=needs_labels)
    if not isinstance(batch, tuple | list):
        return (batch,), {}

    # A batch such as ({"input_ids": ...}, labels) has all inputs in its first entry, unless two inputs are required.
    first_entry = batch[0]
    if isinstance(first_entry, Mapping) and len(required_names) < 2:
        return batch_to_call_arguments(function, first_entry, needs_labels=needs_labels)

    # A Transformers model takes the tokens for its decoder under one of two keywords.
    decoder_keyword = "labels" if "labels" in parameters else "decoder_input_ids"

    # The first entries of a tuple fill the required arguments. The later entries may be a mask or labels.
    input_count = max(len(required_names), 1)
    keywords = _extras_to_keywords(
        first_input=first_entry,
        extras=batch[input_count:],
        optional_argument_names=[p.name for p in positional[input_count:]],
        decoder_keyword=decoder_keyword if needs_labels else None,
    )
    return tuple(batch[:input_count]), keywords


def _select_keywords(
    batch: Mapping[str, Tensor],
    parameters: Mapping[str, inspect.Parameter],
    required_names: Sequence[str],
    *,
    needs_labels: bool,
) -> dict[str, Tensor]:
    """Return the entries of a batch that a function with these `parameters` accepts as keyword arguments.

    Labels are dropped, unless they are among the `required_names` or the model `needs_labels` as its decoder's input.
    """
    takes_any_keyword = any(p.kind is p.VAR_KEYWORD for p in parameters.values())
    names = [name for name in batch if name in parameters or (takes_any_keyword and is_array(batch[name]))]

    # A decoder that is given its own inputs does not need the labels.
    keeps_labels = needs_labels and "decoder_input_ids" not in batch
    if not keeps_labels:
        names = [name for name in names if name not in ("label", "labels") or name in required_names]
    return {name: batch[name] for name in names}


def _extras_to_keywords(
    first_input: Tensor, extras: Sequence[Tensor], optional_argument_names: Sequence[str], decoder_keyword: str | None
) -> dict[str, Tensor]:
    """Find a padding mask and the decoder's tokens in a batch, and return them as keyword arguments.

    For example, the batch (input_ids, mask, labels) has the `first_input` input_ids and the `extras` (mask, labels).

    **Arguments:**
    - `optional_argument_names`: the optional arguments of the model, one of which may take a mask.
    - `decoder_keyword`: the keyword for the decoder's tokens, or None to drop the tokens.
    """
    mask_names = [name for name in optional_argument_names if name.endswith(("attention_mask", "padding_mask"))]
    mask_names += [name for name in optional_argument_names if name == "mask"]

    input_shape = getattr(first_input, "shape", ())  # The input need not be an array.
    examples_by_tokens = input_shape[:2]

    # The mask is the first binary matrix of shape (examples, tokens). The first other matrix holds the tokens.
    keywords = {}
    matrices = (entry for entry in extras if is_array(entry) and entry.ndim == 2)
    for matrix in matrices:
        has_entry_per_token = matrix.shape == examples_by_tokens
        is_binary = ((matrix == 0) | (matrix == 1)).all()
        if mask_names and has_entry_per_token and is_binary:
            keywords.setdefault(mask_names[0], matrix)
        elif decoder_keyword is not None:
            keywords.setdefault(decoder_keyword, matrix)
    return keywords
