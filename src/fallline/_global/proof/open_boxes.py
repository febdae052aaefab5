"""The boxes that branch and bound has yet to examine, in one table of limited size."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

__all__ = ["MAX_BYTES", "Batch", "OpenBoxes"]

MAX_BYTES = 256 * 2**20  # of the table; growing it needs half as much again


class Batch(NamedTuple):
    """Corners of boxes as rows, a lower bound on each, and the number of bisections that made it."""

    lower: np.ndarray
    upper: np.ndarray
    bounds: np.ndarray
    depths: np.ndarray

    def at(self, rows: np.ndarray) -> Batch:
        return Batch(*(field[rows] for field in self))


class OpenBoxes:
    """A priority queue of boxes that gives and takes thousands at once."""

    def __init__(self, first: Batch):
        self._table = first
        self._capacity = MAX_BYTES // (8 * (2 * first.lower.shape[1] + 2))
        self.count = len(first.bounds)

    @property
    def lowest(self) -> float:
        """The lowest bound; infinite without a box."""
        return float(self._table.bounds[: self.count].min(initial=np.inf))

    def has_room(self, count: int) -> bool:
        """Whether so many more boxes stay within the limit of memory."""
        return self.count + count <= self._capacity

    def take(self, count: int, *, by_size: bool) -> Batch:
        """Remove the boxes with the lowest bounds, or the largest ones. The last rows fill their places."""
        count = min(count, self.count)
        priorities = self._table.depths if by_size else self._table.bounds
        rows = np.argpartition(priorities[: self.count], count - 1)[:count]
        taken = self._table.at(rows)
        last = np.setdiff1d(np.arange(self.count - count, self.count), rows)
        self.count -= count
        for field in self._table:
            field[rows[rows < self.count]] = field[last]
        return taken

    def put(self, batch: Batch) -> None:
        end = self.count + len(batch.bounds)
        if end > len(self._table.bounds):
            length = max(min(2 * end, self._capacity), end)
            self._table = Batch(*(np.resize(field, (length, *field.shape[1:])) for field in self._table))
        for field, rows in zip(self._table, batch, strict=True):
            field[self.count : end] = rows
        self.count = end
