"""A sparse matrix among the data of a `FiniteSum`. Solvers draw row numbers, and the loss gets those rows."""

from __future__ import annotations

import math
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Int, PyTree

from ..arrays import inputs
from ..arrays._sparse import is_sparse_tensor, to_scipy, to_sparse_tensor
from ..errors import InputError

__all__ = ["BatchedRows", "SparseRows"]

_MAX_PADDING = 3  # times the stored entries; up to there, padding all rows to one length is faster than packing them
_LOG_RISK = 40  # Rows that are drawn with replacement exceed their capacity with a probability below exp(−40).


class RowNumbers(NamedTuple):
    """The `indices` of rows. Their `checksums` identify the data in a checkpoint, and carry dtype and device."""

    indices: PyTree
    checksums: PyTree


class SparseRows:
    """Reads rows of a sparse `matrix` of any library, as a `BCOO` or as a sparse tensor.

    The form "batched" has the rows as a batch axis of the `BCOO`, which `jax.vmap` needs and a transposition refuses.
    """

    forms = ("matrix", "batched")

    def __init__(self, matrix: PyTree, batch_size: int | None):
        from ..arrays._scipy_bcoo import choose_bcoo_class

        if len(matrix.shape) != 2 or (is_sparse_tensor(matrix) and matrix.dense_dim()):
            got = f"a sparse array of shape {tuple(matrix.shape)}"
            raise InputError("data", got, expected="a dense array, or a matrix with two sparse axes")
        self._matrix: PyTree = to_scipy(matrix).tocsr()
        inputs.check_finite("data", self._matrix.data)
        self._bcoo_class = choose_bcoo_class(matrix)
        self._is_csr_tensor = is_sparse_tensor(matrix) and matrix.is_sparse_csr
        self._batch_size = batch_size or 1
        self._lengths = np.diff(self._matrix.indptr)
        self._max_length = int(self._lengths.max(initial=1))
        self.is_uneven = len(self._lengths) * self._max_length > _MAX_PADDING * (self._matrix.nnz + len(self._lengths))

    def encode(self, matrix: PyTree) -> RowNumbers:
        """Return the arrays that stand for all rows."""
        num_rows, num_columns = matrix.shape
        checksums = self._matrix @ np.cos(np.arange(num_columns)).astype(self._matrix.dtype)
        return RowNumbers(np.arange(num_rows, dtype=np.int32), checksums)

    def decode(self, rows: PyTree, form: str) -> PyTree:
        """Return these rows of the matrix, in the library of their numbers."""
        if not isinstance(rows, RowNumbers):
            return rows
        if hasattr(rows.indices, "detach"):
            tensor = to_sparse_tensor(self._matrix[inputs.as_numpy(rows.indices)], like=rows.checksums)
            return tensor.to_sparse_csr() if self._is_csr_tensor else tensor
        return self._gather(rows.indices, jnp.result_type(rows.checksums), is_batched=form == "batched")

    def _gather(self, indices: Int[Array, " rows"], dtype: np.dtype, *, is_batched: bool) -> PyTree:
        """Return rows as a `BCOO`, whose number of stored entries depends only on the number of rows."""
        from jax.experimental.sparse import BCOO

        matrix = self._matrix
        shape = len(indices), matrix.shape[1]
        starts = jnp.take(matrix.indptr.astype(np.int32), indices, mode="clip")
        lengths = jnp.take(self._lengths.astype(np.int32), indices, mode="clip")

        # A minibatch may repeat the longest row, so only larger blocks are packed.
        if self.is_uneven and len(indices) > self._batch_size and not is_batched:
            entry_rows, positions, is_entry = _pack_rows(starts, lengths, self._choose_capacity(len(indices)))
        else:
            entry_rows, positions, is_entry = _pad_rows(starts, lengths, self._max_length)

        # Padding reads one further entry: a zero beyond the last column, which JAX ignores.
        positions = jnp.where(is_entry, positions, matrix.nnz)
        values = jnp.take(np.append(matrix.data, 0).astype(dtype), positions, mode="clip")
        columns = jnp.take(np.append(matrix.indices, shape[1]).astype(np.int32), positions, mode="clip")
        if is_batched:
            return BCOO((values, columns[..., None]), shape=shape)

        if self.is_uneven:  # Rows that were not drawn uniformly may overflow, which must not go unnoticed.
            values = jnp.where(lengths.sum() <= values.size, values, jnp.nan)
        coordinates = jnp.stack([entry_rows.ravel(), columns.ravel()], axis=1)
        return self._bcoo_class((values.ravel(), coordinates), shape=shape)

    def _choose_capacity(self, num_rows: int) -> int:
        """Bound the entries of so many rows: exactly if they are distinct, and by Bernstein's inequality if random."""
        lengths = self._lengths
        distinct_bound = np.sort(lengths)[-num_rows:].sum()
        deviation = math.sqrt(2 * _LOG_RISK * num_rows * lengths.var()) + 2 / 3 * _LOG_RISK * self._max_length
        random_bound = math.ceil(num_rows * lengths.mean() + deviation)
        return int(min(max(distinct_bound, random_bound), num_rows * self._max_length))


class _Slots(NamedTuple):
    """For each stored entry of a batch: its row there, its position in the whole matrix, and whether it is real."""

    rows: Int[Array, "*slots"]
    positions: Int[Array, "*slots"]
    is_entry: Bool[Array, "*slots"]


def _pad_rows(starts: Int[Array, " rows"], lengths: Int[Array, " rows"], width: int) -> _Slots:
    """Give each row `width` slots."""
    rows, offsets = jnp.indices((len(starts), width), jnp.int32)
    return _Slots(rows, starts[:, None] + offsets, offsets < lengths[:, None])


def _pack_rows(starts: Int[Array, " rows"], lengths: Int[Array, " rows"], capacity: int) -> _Slots:
    """Put the rows one after another into `capacity` slots."""
    slots = jnp.arange(capacity, dtype=jnp.int32)
    ends = jnp.cumsum(lengths, dtype=jnp.int32)
    rows = jnp.cumsum(jnp.zeros_like(slots).at[ends].add(1, mode="drop"), dtype=jnp.int32)
    shifts = starts - (ends - lengths)
    return _Slots(rows, slots + jnp.take(shifts, rows, mode="clip"), slots < ends[-1])


class BatchedRows:
    """Reads a sparse array of JAX whose rows are a batch axis. Cutting its arrays leaves only its shape out of date."""

    forms = ("batched",)

    def encode(self, matrix: PyTree) -> PyTree:
        return matrix

    def decode(self, rows: PyTree, form: str) -> PyTree:
        return type(rows)(tuple(jax.tree.leaves(rows)), shape=(len(rows.data), *rows.shape[1:]))
