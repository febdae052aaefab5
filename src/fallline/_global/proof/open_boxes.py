"""The boxes that branch and bound has yet to examine, in one table of limited size."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

__all__ = ["MAX_TABLE_BYTES", "BoxBatch", "OpenBoxes"]

MAX_TABLE_BYTES = 256 * 2**20  # of the table; growing it needs half as much again


class BoxBatch(NamedTuple):
    """Boxes with their `lower` and `upper` corners as rows, a lower bound on each, and its number of bisections."""

    lower: np.ndarray
    upper: np.ndarray
    value_bounds: np.ndarray
    depths: np.ndarray

    def select(self, rows: np.ndarray) -> BoxBatch:
        """Return some of the boxes, by indices or a mask."""
        return BoxBatch(*(field[rows] for field in self))


class OpenBoxes:
    """A priority queue of boxes that gives and takes thousands at once. They are the first `count` rows of a table."""

    def __init__(self, first_batch: BoxBatch):
        self._table = first_batch
        bytes_per_box = 8 * (2 * first_batch.lower.shape[1] + 2)  # two corners, the bound and the depth
        self._capacity = MAX_TABLE_BYTES // bytes_per_box
        self.count = len(first_batch.value_bounds)

    @property
    def lowest_bound(self) -> float:
        """The lowest bound of all boxes; infinite without a box."""
        return float(self._table.value_bounds[: self.count].min(initial=np.inf))

    def has_capacity_for(self, count: int) -> bool:
        """Tell whether so many more boxes stay within the limit of memory."""
        return self.count + count <= self._capacity

    def take(self, count: int, *, largest_first: bool) -> BoxBatch:
        """Remove and return up to `count` open boxes: those of lowest bound, or with `largest_first` the largest.

        The open boxes are the first `self.count` rows of `_table`. The largest are those of the least depth, the number
        of bisections.
        """
        count = min(count, self.count)
        priorities = self._table.depths if largest_first else self._table.value_bounds
        rows = np.argpartition(priorities[: self.count], count - 1)[:count]
        batch = self._table.select(rows)

        # Fill the holes with the boxes that remain at the end of the table.
        new_count = self.count - count
        holes = rows[rows < new_count]
        rows_to_move = np.setdiff1d(np.arange(new_count, self.count), rows)
        for field in self._table:
            field[holes] = field[rows_to_move]
        self.count = new_count
        return batch

    def put(self, batch: BoxBatch) -> None:
        """Add boxes. A table that is too short doubles its length, up to the limit of memory."""
        new_count = self.count + len(batch.value_bounds)
        if new_count > len(self._table.value_bounds):
            length = max(min(2 * new_count, self._capacity), new_count)
            self._table = BoxBatch(*(np.resize(field, (length, *field.shape[1:])) for field in self._table))
        for field, new_rows in zip(self._table, batch, strict=True):
            field[self.count : new_count] = new_rows
        self.count = new_count
