"""The operator that takes some entries of a matrix. For factors L and R it never computes the dense matrix L Rᵀ."""

from __future__ import annotations

import functools

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int

from ...core.arrays import trees
from ...core.errors import InputError, is_traced
from ...parts._number_types import Count
from . import Operator, Times, as_indices, check_bytes, check_shape

__all__ = ["Entries", "check_once"]

_PIECE_SIZE = 8  # entries of one row that are added up at once; 4 to 32 are about equally fast
_IN_BOUNDS = "promise_in_bounds"  # `Entries` has checked the indices


class _Pieces(eqx.Module):
    """A sparse matrix as pieces of 8 entries, each from one row and padded with zeros. Its products are fast on a CPU.

    `entries`: positions among the values, m for padding; `columns`: the columns of the entries; `rows`: the row of
    each piece, ascending. The number of pieces depends only on m and n, so that other entries do not compile again.
    """

    entries: Int[Array, "pieces 8"]
    columns: Int[Array, "pieces 8"]
    rows: Int[Array, " pieces"]
    count: int = eqx.field(static=True)

    def __init__(self, rows: Int[np.ndarray, " m"], columns: Int[np.ndarray, " m"], row_count: int):
        """Sort the matrix entries at (`rows`, `columns`) into pieces of `_PIECE_SIZE` slots, each from a single row.

        With pieces of 8 slots, a row of 11 entries fills one piece and 3 slots of a second. The other 5 slots are
        padding.
        """
        entry_count = len(rows)
        order = np.argsort(rows, kind="stable").astype(np.int32)
        row_lengths = np.bincount(rows, minlength=row_count)

        # This is the division rounded up.
        pieces_per_row = -(-row_lengths // _PIECE_SIZE)

        # Each row begins a new piece, so its entries are shifted by the padding of the rows before it.
        row_padding = pieces_per_row * _PIECE_SIZE - row_lengths
        padding_before = np.cumsum(row_padding) - row_padding
        slot_of_sorted_entry = np.arange(entry_count) + np.repeat(padding_before, row_lengths)

        # Allow for the worst case, in which every row has `_PIECE_SIZE` − 1 slots of padding. The shapes then depend
        # only on the numbers of entries and rows.
        piece_count = (entry_count + row_count * (_PIECE_SIZE - 1)) // _PIECE_SIZE

        # For each slot, store the index of its entry in the original order. Padding gets the index one past the end,
        # which products treat as a value of 0.
        value_indices = np.full(piece_count * _PIECE_SIZE, entry_count, np.int32)
        value_indices[slot_of_sorted_entry] = order
        self.entries = jnp.asarray(value_indices.reshape(piece_count, _PIECE_SIZE))

        # For each slot, store its column.
        column_indices = np.zeros(piece_count * _PIECE_SIZE, np.int32)
        column_indices[slot_of_sorted_entry] = columns[order]
        self.columns = jnp.asarray(column_indices.reshape(piece_count, _PIECE_SIZE))

        # For each piece, store its row. Unused pieces at the end get the last row, so that the rows stay sorted.
        piece_rows = np.full(piece_count, row_count - 1, np.int32)
        piece_rows[: pieces_per_row.sum()] = np.repeat(np.arange(row_count, dtype=np.int32), pieces_per_row)
        self.rows = jnp.asarray(piece_rows)
        self.count = row_count

    def times(self, v: Float[Array, " m"], right: Float[Array, "n r"]) -> Float[Array, "count r"]:
        """Multiply the sparse matrix with the values v by `right`."""
        right = jnp.asarray(right)
        values = jnp.append(v, jnp.zeros(1, v.dtype)).at[self.entries].get(mode=_IN_BOUNDS)
        terms = (values[:, k, None] * right.at[self.columns[:, k]].get(mode=_IN_BOUNDS) for k in range(_PIECE_SIZE))
        return jax.ops.segment_sum(sum(terms), self.rows, self.count, indices_are_sorted=True, mode=_IN_BOUNDS)


class Entries(Operator):
    """Some entries of a matrix: (A X)ₖ = X[rowsₖ, columnsₖ]. Never a dense matrix where factors will do.

    **Arguments:** `rows`, `columns` — integers of shape (m,), each pair at most once; `matrix` — the shape (n1, n2).

    Products with factors take O(m r) and some 30 bytes an entry in addition to the data. They are fastest where the
    entries are sorted by rows. Made of indices that are traced, an operator has no plan of its sums, and is slower.

    **Raises:** `InputError` for indices out of range, duplicates, no entries, or lengths that differ.
    """

    rows: Int[Array, " m"]
    columns: Int[Array, " m"]
    matrix_shape: tuple[int, int] = eqx.field(static=True)
    by_row: _Pieces | None
    by_column: _Pieces | None

    def __init__(self, rows: npt.ArrayLike, columns: npt.ArrayLike, matrix: tuple[int, int]):
        """Check the indices of the observed entries of a matrix of the shape `matrix`.

        Unless the indices are traced, they are also grouped by row (`by_row`) and by column (`by_column`), which makes
        sparse products fast.
        """
        self.matrix_shape = check_shape("matrix", matrix)
        row_count, column_count = self.matrix_shape
        self.rows = as_indices("rows", rows, below=row_count)
        self.columns = as_indices("columns", columns, below=column_count)
        if self.rows.shape != self.columns.shape:
            raise InputError(
                "columns", got=trees.describe_array(self.columns), expected=f"as many as rows, {len(self.rows)}"
            )

        if is_traced((rows, columns)):
            self.by_row = None
            self.by_column = None
            return

        row_indices = np.asarray(self.rows)
        column_indices = np.asarray(self.columns)

        # Reject an entry that is listed twice.
        check_once(row_indices, column_indices, width=column_count)

        # `_Pieces` cuts the entries of each row (or column) into groups of equal size.
        self.by_row = _Pieces(row_indices, column_indices, row_count)
        self.by_column = _Pieces(column_indices, row_indices, column_count)

        # Store the checked indices as JAX arrays.
        self.rows = jnp.asarray(row_indices)
        self.columns = jnp.asarray(column_indices)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.matrix_shape

    @property
    def out_shape(self) -> tuple[int, ...]:
        return (len(self.rows),)

    @property
    def dtype(self) -> DTypeLike:
        return jnp.float32

    def mv(self, x: Array) -> Array:
        return x[self.rows, self.columns]

    def adjoint(self, v: Array) -> Array:
        check_bytes("adjoint", self.matrix_shape, v.dtype, "factors, whose products need no dense matrix")
        return jnp.zeros(self.matrix_shape, v.dtype).at[self.rows, self.columns].set(v)

    def squared_row_norms(self) -> Float[Array, ""]:
        return jnp.ones(())

    @property
    def column_numbers(self) -> Int[Array, " m"]:
        return self.columns

    @property
    def count(self) -> Count:
        return len(self.rows)

    @property
    def gain(self) -> Float[Array, ""]:
        return jnp.asarray(len(self.rows) / self.size)  # a sum of ones in float32 would stop at 2²⁴

    def mv_product(self, left: Float[Array, "n1 r"], right: Float[Array, "n2 r"]) -> Float[Array, " m"]:
        # One column after the other: on a CPU 3 to 17 times as fast as gathering whole rows.
        total = jnp.zeros(len(self.rows), jnp.result_type(left, right))
        for left_column, right_column in zip(jnp.asarray(left).T, jnp.asarray(right).T, strict=True):
            left_entries = left_column.at[self.rows].get(mode=_IN_BOUNDS)
            right_entries = right_column.at[self.columns].get(mode=_IN_BOUNDS)
            total = total + left_entries * right_entries
        return total

    def backproject(self, v: Float[Array, " m"]) -> tuple[Times, Times]:
        """Return the products R ↦ E R and L ↦ Eᵀ L with the sparse matrix E that has the values v at the entries."""
        # If the entries have been grouped by row and by column, use the fast products of these groups.
        if self.by_row is not None and self.by_column is not None:
            return functools.partial(self.by_row.times, v), functools.partial(self.by_column.times, v)

        # Traced indices could not be grouped, so the products sum over all entries by segments.
        n1, n2 = self.matrix_shape

        def times(right: Array) -> Array:
            return jax.ops.segment_sum(v[:, None] * jnp.asarray(right)[self.columns], self.rows, n1)

        def transposed(left: Array) -> Array:
            return jax.ops.segment_sum(v[:, None] * jnp.asarray(left)[self.rows], self.columns, n2)

        return times, transposed


def check_once(rows: Int[np.ndarray, " m"], columns: Int[np.ndarray, " m"], width: int) -> None:
    """Refuse an entry that is listed more than once, in a matrix of `width` columns."""
    flat_indices = np.sort(rows.astype(np.int64) * width + columns)
    is_repeated = flat_indices[1:] == flat_indices[:-1]
    if np.any(is_repeated):
        duplicate = flat_indices[np.argmax(is_repeated)]
        i, j = divmod(int(duplicate), width)
        repetitions = int(np.sum(flat_indices == duplicate))
        raise InputError(
            "rows and columns", got=f"the entry ({i}, {j}) {repetitions} times", expected="each entry once"
        )
