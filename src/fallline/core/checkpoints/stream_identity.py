"""Whether loaders still yield the data of a stored run, although they may shuffle or augment them anew.

Rows that a loader holds in memory are compared by a summary that ignores their order (`summarize_rows`). Of any other
loader only some batches are known. They count as new data if the stored model fits none of them (`fits_no_batch`).
Neither test stores a row. A finished run would return its model without a look at the data, so it needs more: the same
first batches, or the same rows in memory with the same selection (`hash_selection`).
"""

from __future__ import annotations

import datetime
import itertools
import math
import re
import zlib
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import cast

import jax
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from ..arrays.trees import is_random_key
from ..errors import InputError
from ..models.tensors import is_tensor
from ..running.hosts import is_multiprocess_array
from ._identity import SUMMARY_TOLERANCE, as_array, pseudorandom_entries
from ._loader_inputs import is_torch_loader, list_inputs

__all__ = [
    "LOSS_ROUNDING",
    "MAX_TESTED_BATCHES",
    "fits_no_batch",
    "has_other_loss",
    "has_other_rows",
    "hash_selection",
    "summarize_rows",
    "unconfirmed_data_error",
]

LOSS_ROUNDING = 1e-2  # relative difference of a loss that rounding may cause, in 16 bits
MAX_TESTED_BATCHES = 12  # so many hardly ever exceed all earlier losses by chance
_MIN_EARLIER_LOSSES = 3  # fewer say nothing about their scatter
_NEGLIGIBLE_RISE = 1e-3  # relative to the decrease of the whole run; covers the rounding errors of an exact fit
_BLOCK_ENTRIES = 2**20  # entries that are converted to float64 at once, which bounds the memory
_MAX_LIST_ITEMS = 100_000  # each takes some tens of microseconds
_MIN_HELD_ROWS = 16  # A shorter array beside a loader is rather a key or a setting than its data.
_SEED_NAME = re.compile("seed|random_state", re.IGNORECASE)


def summarize_rows(loader: object) -> np.ndarray:
    """Summarize the rows behind a loader, in any order and without reading a batch. Empty if they are not in memory.

    Each array of a row is projected on a fixed vector. The summary is the Gram matrix of these projections and of a
    constant, so it also shows which targets belong to which inputs.
    """
    projections = _project_loader(loader)
    if projections is None:
        projections = _project_inputs(loader)
    if projections is None:
        return np.zeros((0, 0))
    columns = np.column_stack([np.ones(len(projections)), projections])
    return columns.T @ columns


def hash_selection(loader: object) -> int:
    """Hash the numbers and texts by which a generator or an iterable may choose among its rows, such as a month."""
    settings = [
        f"{name}={value!r}"
        for name, value in _list_loader_inputs(loader)
        if isinstance(value, int | float | str | Path | datetime.date | np.generic) and not _SEED_NAME.search(name)
    ]
    return zlib.crc32(repr(sorted(settings)).encode())


def unconfirmed_data_error(folder: str | Path) -> InputError:
    """Return the error for a finished run whose loaders may or may not have new data."""
    expected = (
        "a folder of the same run, but the run there is finished, and its data set may be different: the loader now "
        "begins with another batch. Use a new folder for new data. For the same data, seed the loader as before, "
        "ask for more steps or rounds, or take the stored model from read_checkpoint"
    )
    return InputError("checkpoint", got=folder, expected=expected)


def has_other_rows(stored: ArrayLike, current: ArrayLike) -> bool:
    """Whether two results of `summarize_rows` are both known, and differ by more than rounding."""
    stored, current = np.asarray(stored, float), np.asarray(current, float)
    if stored.size == 0 or current.size == 0:
        return False
    if stored.shape != current.shape:
        return True
    norms = np.sqrt(np.diag(stored))
    return bool(np.any(np.abs(current - stored) > SUMMARY_TOLERANCE * np.outer(norms, norms)))


def has_other_loss(stored: tuple[ArrayLike, ArrayLike], current: tuple[ArrayLike, ArrayLike]) -> bool:
    """Whether two pairs of a summary of rows and a loss on those rows have the same rows, but another loss."""
    stored_rows, stored_loss = stored
    current_rows, current_loss = current
    if np.size(stored_rows) == 0 or np.size(current_rows) == 0 or has_other_rows(stored_rows, current_rows):
        return False
    return not np.allclose(stored_loss, current_loss, rtol=LOSS_ROUNDING, equal_nan=True)


def fits_no_batch(losses: Iterable[float], history: Sequence[float], last_loss: float) -> bool:
    """Whether the stored model's `losses` on new batches all lie far above those of the second half of its run.

    `history` has the run's recorded losses, and `last_loss` is one of the stored model, or NaN. The first batch that
    fits ends the test, so `losses` should be lazy.
    """
    earlier = np.array([*history[max(1, len(history) // 2) :], last_loss])
    earlier = earlier[np.isfinite(earlier)]
    if len(earlier) < _MIN_EARLIER_LOSSES:
        return False

    # The range of a few losses underestimates their scatter, so it counts three times for three, and once for many.
    margin = (1 + 6 / len(earlier)) * np.ptp(earlier)
    rounding = _NEGLIGIBLE_RISE * max(abs(history[0] - earlier.max()), abs(earlier.max()))
    threshold = earlier.max() + margin + rounding

    count = 0
    for loss in itertools.islice(losses, MAX_TESTED_BATCHES):
        if not loss > threshold:
            return False
        count += 1
    return count >= _MIN_EARLIER_LOSSES


def _project_loader(loader: object) -> np.ndarray | None:
    """Return the projections of a list of batches, or of the rows of a loader's `dataset`. None if unknown."""
    if not (hasattr(loader, "dataset") or isinstance(loader, list | tuple)):
        return None

    # Another sampler may mean anything by its `indices`, such as those of the present pass.
    sampler = getattr(loader, "sampler", None)
    indices = getattr(sampler, "indices", None) if type(sampler).__name__ == "SubsetRandomSampler" else None
    return _project_data_set(getattr(loader, "dataset", loader), _as_indices(indices))


def _list_loader_inputs(loader: object) -> list[tuple[str, object]]:
    """List the inputs of a generator or an iterable. A data set with an index has none but its rows."""
    source = getattr(loader, "dataset", loader)
    return [] if hasattr(source, "__len__") and not hasattr(source, "__iter__") else list(list_inputs(source))


def _project_inputs(loader: object) -> np.ndarray | None:
    """Return the projections of the one loader that an iterable wraps, or else of the largest table that it holds."""
    values = [value for _, value in _list_loader_inputs(loader)]
    wrapped_loaders = [value for value in values if is_torch_loader(value)]
    if wrapped_loaders:
        return _project_loader(wrapped_loaders[0]) if len(wrapped_loaders) == 1 else None

    arrays = [value for value in values if _is_in_memory(value) and _shape(value)[:1] >= (_MIN_HELD_ROWS,)]
    tables = [array for array in arrays if not _may_be_indices(array)]
    if not tables:
        return None
    size = _shape(max(tables, key=lambda table: math.prod(_shape(table))))[0]
    return _project_arrays([array for array in arrays if _shape(array)[0] == size and not _is_permutation(array)], None)


def _shape(array: PyTree) -> tuple[int, ...]:
    return tuple(array.shape)


def _may_be_indices(array: PyTree) -> bool:
    """Whether an array has the dtype of indices, which a loader may draw anew."""
    return str(getattr(array, "dtype", "")).endswith(("int32", "int64"))


def _project_data_set(data: PyTree, rows: np.ndarray | None) -> np.ndarray | None:
    """Return the projections of some `rows` of a data set, or of all, with shape (rows, arrays). None if unknown."""
    if _is_in_memory(data):
        return _project_arrays([data], rows)

    subset = _as_indices(getattr(data, "indices", None))
    if subset is not None and hasattr(data, "dataset"):  # PyTorch's `Subset`
        return _project_data_set(data.dataset, subset if rows is None else subset[rows])

    if isinstance(getattr(data, "datasets", None), list) and hasattr(data, "cumulative_sizes"):  # `ConcatDataset`
        joined = _join([_project_data_set(part, None) for part in data.datasets])
        return joined if joined is None or rows is None else joined[rows]

    if isinstance(data, list | tuple):
        items = data if rows is None else [data[row] for row in rows]
        return _join([_project_item(item) for item in items]) if len(items) <= _MAX_LIST_ITEMS else None

    # Any other data set is known by those of its attributes that have an entry for each row.
    try:
        size = len(data)
        attributes = jax.tree.leaves(list(vars(data).values()), is_leaf=lambda node: _is_long_list(node, size))
    except TypeError, ValueError, NotImplementedError:  # It has no length, or attributes that JAX cannot list.
        return None
    arrays = [array for array in attributes if _is_in_memory(array) and array.shape[:1] == (size,)]
    return _project_arrays([array for array in arrays if not _is_permutation(array)], rows)


def _project_item(item: PyTree) -> np.ndarray | None:
    """Return the projections of an item of a list: a batch if its arrays have the same length, and else one row."""
    leaves = jax.tree.leaves(dict(item) if isinstance(item, Mapping) else item)
    arrays = [as_array(leaf) for leaf in leaves if _is_in_memory(leaf) or isinstance(leaf, int | float)]
    lengths = {array.shape[:1] for array in arrays}
    is_batch = len(lengths) == 1 and () not in lengths
    return _project_arrays(arrays if is_batch else [array[None] for array in arrays], None)


def _project_arrays(arrays: Sequence[PyTree], rows: np.ndarray | None) -> np.ndarray | None:
    """Return the products of some `rows` of each array with a fixed vector, in a column for each array of numbers."""
    columns = list[np.ndarray]()
    for array in arrays:
        is_data_frame = hasattr(type(array), "select_dtypes")
        values = np.asarray(as_array(array.select_dtypes("number") if is_data_frame else array))
        if values.dtype.kind in "OSUMm" or values.dtype.names or values.ndim == 0 or 0 in values.shape[1:]:
            continue
        indices = np.arange(len(values)) if rows is None else rows
        row_size = math.prod(values.shape[1:])
        weights = pseudorandom_entries(0, row_size)
        rows_per_block = max(1, _BLOCK_ENTRIES // max(row_size, 1))

        column = np.empty(len(indices))
        for start in range(0, len(indices), rows_per_block):
            block = np.real(values[indices[start : start + rows_per_block]]).astype(np.float64)
            finite = np.nan_to_num(block.reshape(len(block), row_size), copy=False, posinf=0, neginf=0)
            column[start : start + len(block)] = np.clip(finite, -1e140, 1e140) @ weights  # Squares must not overflow.
        columns.append(column)
    return np.column_stack(columns) if columns else None


def _join(parts: Sequence[np.ndarray | None]) -> np.ndarray | None:
    """Concatenate projections, provided that all are known and have the same columns."""
    widths = {None if part is None else part.shape[1] for part in parts}
    return np.concatenate(cast(Sequence[np.ndarray], parts)) if len(widths) == 1 and None not in widths else None


def _is_in_memory(value: PyTree) -> bool:
    """Whether a value is a dense array, tensor or table that this process can read without touching a disk."""
    if is_tensor(value):
        return str(value.layout) == "torch.strided" and not (value.is_meta or value.is_nested)
    if isinstance(value, jax.Array):
        return not (is_multiprocess_array(value) or is_random_key(value))
    is_array = isinstance(value, np.ndarray | np.generic) or hasattr(type(value), "iloc")
    return is_array and not isinstance(value, np.memmap)


def _is_long_list(node: object, size: int) -> bool:
    """Whether a node has an item for each row, such as a file name. Walking through it would be slow and useless."""
    return isinstance(node, list | dict) and len(cast(Sequence[object], node)) >= size


def _is_permutation(array: PyTree) -> bool:
    """Whether an array is an order of the rows, which a data set may draw anew."""
    indices = _as_indices(array)
    return indices is not None and np.array_equal(np.sort(indices), np.arange(len(indices)))


def _as_indices(indices: PyTree) -> np.ndarray | None:
    """Convert the attribute `indices` of a sampler or a data set to an array. None if it is something else."""
    if not (isinstance(indices, list | tuple | range) or _is_in_memory(indices)):
        return None
    array = np.asarray(as_array(indices) if is_tensor(indices) else indices)
    return array if array.ndim == 1 and array.dtype.kind in "iu" else None
