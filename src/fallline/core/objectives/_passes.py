"""`StreamPasses`: the batches of a `Stream`, read from the first to the last for each value and each derivative."""

from __future__ import annotations

import contextlib
import math
import operator
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays import inputs
from ..errors import InputError
from ..models.tensors import arrays_by_path, as_array, is_tensor, map_arrays
from ..running._job import current_job
from ..tracing._widening import keep_user_precision
from .stream import Stream

__all__ = ["StreamPasses", "count_rows", "sum_bit_patterns"]

_OTHER_SOLVER = "or pass a solver such as optimizer(optax.adam, learning_rate=1e-3), which reads each batch once"
_MAX_PROBED_BATCHES = 3  # A single batch may look like a mean by chance, as one without padding does.
_MEAN_TOLERANCE = 1e-5  # relative; a hundred roundings in float32


class _Summary(NamedTuple):
    """The rows of a pass. `checksums` and the `sizes` of matrices are summed by an array's position in its batch."""

    num_rows: int
    checksums: Counter[int]
    sizes: Counter[int]

    def differs_by_padding(self, other: _Summary, fill_values: dict[int, int]) -> bool:
        """Tell whether the passes have different numbers of entries, and one value of each array can explain that.

        `fill_values` collects these values, which must be the same in all passes.
        """
        for position in self.checksums.keys() | other.checksums.keys():
            num_added = self.sizes[position] - other.sizes[position]
            change = self.checksums[position] - other.checksums[position]
            fill_value = fill_values.setdefault(position, change // num_added) if num_added else 0
            if change != fill_value * num_added:
                return False
        return self.sizes != other.sizes


class StreamPasses:
    """Each iteration is one pass over a stream's batches, to which `convert` is applied. Empty batches are skipped.

    `probe(batch)` returns the losses at a generic point. It shows whether a vector of them is a mean over the rows.

    **Raises:** `InputError` for a stream that can be read only once, and at the end of a pass that had other rows than
    the first. The order of the rows may change, and with it their padding.
    """

    def __init__(
        self, stream: Stream, convert: Callable[[PyTree], PyTree], probe: Callable[[PyTree], PyTree] | None = None
    ):
        if type(stream).problem_of is not Stream.problem_of:
            raise InputError("problem", got=stream.label, expected="a plain Stream, or a solver for this one")
        self.loader: Iterable[PyTree] = stream.source()
        if isinstance(self.loader, Iterator):
            expected = f"an iterable that starts again, such as a list or a class with __iter__; {_OTHER_SOLVER}"
            raise InputError("batches", got="an iterator, which can be read only once", expected=expected)
        self._convert = convert

        # The loader is the user's code. In 64 bits, a key of JAX would give it other random numbers.
        self._call_as_user = keep_user_precision(operator.call)
        self._first_summary: _Summary | None = None
        self._fill_values: dict[int, int] = {}
        self._current_rows = 0
        self._current_batch: PyTree = None

        # The first pass collects what the entries of a vector of losses stand for.
        self._probe = probe
        self._loss_lengths = set[int]()
        self._are_column_means: list[bool] = []
        self._has_batch_size = False

    def __iter__(self) -> Iterator[PyTree]:
        num_rows = 0
        checksums = Counter[int]()
        sizes = Counter[int]()
        for batch in self._read_batches():
            if self._first_summary is None:
                self._check_first_pass(batch, num_rows)
            for position, array in enumerate(_list_arrays(batch)):
                checksums[position] += sum_bit_patterns(array)
                sizes[position] += math.prod(array.shape) if getattr(array, "ndim", 0) > 1 else 0
            self._current_rows = self._infer_rows(batch, num_rows)
            num_rows += self._current_rows
            if self._current_rows:
                self._current_batch = batch
                yield batch
        self._check_same_rows(_Summary(num_rows, checksums, sizes))

    def _read_batches(self) -> Iterator[PyTree]:
        batches = self._call_as_user(map, self._convert, self.loader)
        with contextlib.suppress(StopIteration):
            while True:
                yield self._call_as_user(next, batches)

    def count_current_rows(self, loss_shape: tuple[int, ...]) -> int:
        """Return the number of rows in the batch that was yielded last, for which the loss has this shape."""
        is_vector = loss_shape[:1] == (math.prod(loss_shape),)  # Shape (1, k) is one row with k outputs.
        if not is_vector:
            return self._current_rows
        length = loss_shape[0]
        self._loss_lengths.add(length)
        is_ambiguous = length not in (1, self._current_rows) and count_rows(self._current_batch) > 1
        if is_ambiguous and self._first_summary is None and len(self._are_column_means) < _MAX_PROBED_BATCHES:
            self._are_column_means.append(self._has_column_means(self._current_batch, length))
        return length if self._has_loss_per_row() else self._current_rows

    def _has_loss_per_row(self) -> bool:
        """Tell whether the vectors so far have an entry for each row, and not one mean or the means of columns."""
        if self._loss_lengths == {1}:
            return False

        # Means over the steps of time-first sequences look like those of columns, but their number may change.
        may_be_columns = len(self._loss_lengths) == 1 or self._has_batch_size
        return not (may_be_columns and self._are_column_means and all(self._are_column_means))

    def _has_column_means(self, batch: PyTree, length: int) -> bool:
        """Tell whether a batch's losses, of this `length`, are the weighted mean of those of its two halves."""
        num_rows = count_rows(batch)
        middle = num_rows // 2

        def compute_losses(rows: slice) -> np.ndarray:
            assert self._probe is not None
            losses = self._probe(map_arrays(lambda _, a: a[rows] if a.shape[:1] == (num_rows,) else a, batch))
            return as_array(losses) if is_tensor(losses) else np.asarray(losses)

        try:
            whole, first, second = map(compute_losses, (slice(None), slice(middle), slice(middle, None)))
        except Exception:  # A loss that needs whole sequences refuses their halves in its own way.
            return False
        if not whole.shape == first.shape == second.shape:
            return False

        # Batch normalization spoils the comparison. It is needless if no axis of this length could hold the rows.
        shapes = [array.shape for array in _list_arrays(batch) if getattr(array, "ndim", 0)]
        if shapes and length not in (*shapes[0][:2], *(shape[0] for shape in shapes)):
            return True
        mean = (middle * first + (num_rows - middle) * second) / num_rows
        return bool(np.abs(whole - mean).max() <= _MEAN_TOLERANCE * np.abs([first, second]).max())

    def _infer_rows(self, batch: PyTree, num_rows_before: int) -> int:
        """Count a batch's rows. They follow an axis of time if a `DataLoader` or a vector of labels says so."""
        arrays = [array for array in _list_arrays(batch) if getattr(array, "ndim", 0)]
        shapes = [array.shape for array in arrays]

        # Beside a table of floats, a vector may hold the scales or the weights of its columns.
        is_table = bool(arrays) and arrays[0].ndim == 2 and "float" in str(arrays[0].dtype)
        vectors = [array for array in arrays if array.ndim == 1]
        candidates = [len(vector) for vector in vectors if not (is_table and "float" in str(vector.dtype))]
        loader: PyTree = self.loader
        with contextlib.suppress(AttributeError, TypeError):
            candidates = [min(loader.batch_size, len(loader.sampler) - num_rows_before)]
            self._has_batch_size = True
        leading_sizes = shapes[0][:2] if shapes else ()
        return next((size for size in leading_sizes if size in candidates), count_rows(batch))

    def _check_same_rows(self, summary: _Summary) -> None:
        first = self._first_summary = self._first_summary or summary
        if summary.num_rows and summary.differs_by_padding(first, self._fill_values):
            return
        expected = f"the same rows in each pass, without random changes, sampling or drop_last; {_OTHER_SOLVER}"
        if summary.num_rows != first.num_rows:
            raise InputError("batches", f"{first.num_rows} rows, and in a later pass {summary.num_rows}", expected)
        if summary.checksums.total() != first.checksums.total():
            raise InputError("batches", got="other rows in a later pass than in the first", expected=expected)
        if not summary.num_rows:
            raise InputError("batches", got="none", expected="an iterable with at least one batch")

    def _check_first_pass(self, batch: PyTree, num_rows: int) -> None:
        """Refuse a batch that is not finite. Let the time limit and Ctrl-C end a stream that may be endless."""
        for path, array in arrays_by_path(batch).items():
            inputs.check_finite(f"batches{path}", as_array(array) if is_tensor(array) else array)
        if hasattr(self.loader, "__len__") or not num_rows:
            return
        with current_job() as job:
            if job.reason_to_stop():
                got = f"a stream whose first pass had not ended after {num_rows} rows, when the call was stopped"
                raise InputError("batches", got, expected=f"one that ends; {_OTHER_SOLVER}")


def _list_arrays(batch: PyTree) -> list[PyTree]:
    return [*arrays_by_path(batch).values()] or jax.tree.leaves(batch)


def _is_texts(node: object) -> bool:
    return isinstance(node, list | tuple) and bool(node) and all(isinstance(item, str | bytes) for item in node)


def count_rows(batch: PyTree) -> int:
    """Return the length of a batch's first array that has an axis, or else of its first list of texts, or else 1."""
    columns = [array for array in _list_arrays(batch) if getattr(array, "ndim", 0)]
    columns = columns or list(filter(_is_texts, jax.tree.leaves(batch, _is_texts)))
    return len(columns[0]) if columns else 1


def sum_bit_patterns(batch: PyTree) -> int:
    """Return the sum of a batch's entries, read as unsigned integers. It is exact, so that no order changes it."""
    total = 0
    for leaf in _list_arrays(batch):
        array = np.ravel(as_array(leaf) if is_tensor(leaf) else leaf)
        if array.dtype.kind in "biufc":
            total += int(array.view(f"u{min(array.itemsize, 4)}").sum(dtype=np.uint64))
    return total
