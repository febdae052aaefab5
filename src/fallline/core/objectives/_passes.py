"""`StreamPasses`: the batches of a `Stream`, read from the first to the last for each value and each derivative."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays import inputs
from ..errors import InputError
from ..models.tensors import arrays_by_path, as_array, is_tensor
from ..running._job import current_job
from .stream import Stream

__all__ = ["StreamPasses", "count_rows", "sum_bit_patterns"]

_OTHER_SOLVER = "or pass a solver such as optimizer(optax.adam, learning_rate=1e-3), which reads each batch once"
_CHECKSUM_MODULUS = 2**64


class StreamPasses:
    """Each iteration is one pass over a stream's batches, to which `convert` is applied. Empty batches are skipped.

    **Raises:** `InputError` for a stream that can be read only once, and at the end of a pass that had other rows than
    the first. The order of the rows may change.
    """

    def __init__(self, stream: Stream, convert: Callable[[PyTree], PyTree]):
        if type(stream).problem_of is not Stream.problem_of:
            raise InputError("problem", got=stream.label, expected="a plain Stream, or a solver for this one")
        self.loader: Iterable[PyTree] = stream.source()
        if isinstance(self.loader, Iterator):
            expected = f"an iterable that starts again, such as a list or a class with __iter__; {_OTHER_SOLVER}"
            raise InputError("batches", got="an iterator, which can be read only once", expected=expected)
        self._convert = convert
        self._first_summary: tuple[int, int] | None = None  # the number of rows in a pass, and their checksum

    def __iter__(self) -> Iterator[PyTree]:
        num_rows = 0
        checksum = 0
        for batch in map(self._convert, self.loader):
            if self._first_summary is None:
                self._check_first_pass(batch, num_rows)
            num_rows += count_rows(batch)
            checksum = (checksum + sum_bit_patterns(batch)) % _CHECKSUM_MODULUS
            if count_rows(batch):
                yield batch

        self._first_summary = self._first_summary or (num_rows, checksum)
        first_num_rows, first_checksum = self._first_summary
        expected = f"the same rows in each pass, without random changes, sampling or drop_last; {_OTHER_SOLVER}"
        if num_rows != first_num_rows:
            raise InputError("batches", got=f"{first_num_rows} rows, and in a later pass {num_rows}", expected=expected)
        if checksum != first_checksum:
            raise InputError("batches", got="other rows in a later pass than in the first", expected=expected)
        if not num_rows:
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


def count_rows(batch: PyTree) -> int:
    """Return the length of a batch's first array that has an axis, or 1 if there is none."""
    arrays = [*arrays_by_path(batch).values()] or jax.tree.leaves(batch)
    return next((len(array) for array in arrays if getattr(array, "ndim", 0)), 1)


def sum_bit_patterns(batch: PyTree) -> int:
    """Return the sum of a batch's entries, read as unsigned integers. It is exact, so that no order changes it."""
    total = 0
    for leaf in [*arrays_by_path(batch).values()] or jax.tree.leaves(batch):
        array = np.ravel(as_array(leaf) if is_tensor(leaf) else leaf)
        if array.dtype.kind in "biufc":
            total += int(array.view(f"u{min(array.itemsize, 8)}").sum(dtype=np.uint64))
    return total
