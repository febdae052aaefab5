"""Many data sets as one object: the rows of an array, or the groups of a table."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Hashable, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from .data_sets import DataSet

if TYPE_CHECKING:
    pass

__all__ = ["Grouped", "Stack"]


@dataclasses.dataclass(frozen=True)
class Stack:
    """Data sets as the rows of y, which may have any number of axes before its last."""

    all_data: DataSet

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array of fits."""
        return self.all_data.y.shape[:-1]

    @property
    def labels(self) -> Sequence[Hashable]:
        """The numbers of the data sets."""
        return range(len(self))

    @property
    def lengths(self) -> np.ndarray:
        """The number of points in each data set."""
        return np.broadcast_to(self.all_data.y.shape[-1], len(self))

    def __len__(self) -> int:
        return int(np.prod(self.shape))

    def __getitem__(self, i: int | slice) -> DataSet:
        """Return one data set, or a slice of them as rows. Errors that all data sets share stay as they are."""
        whole = self.all_data

        def select(array: Any) -> Any:
            return array.reshape(-1, array.shape[-1])[i] if np.shape(array) == whole.y.shape else array

        return dataclasses.replace(whole, y=select(whole.y), sigma=select(whole.sigma), sigma_x=select(whole.sigma_x))

    def take_as_rows(self, indices: np.ndarray) -> tuple[DataSet, np.ndarray | None]:
        """Return consecutive data sets as rows, and None for the mask of their points, since all have every point."""
        return self[slice(indices[0], indices[-1] + 1)], None


@dataclasses.dataclass(frozen=True)
class Grouped:
    """Data sets as groups of the points of one table. `rows` has the indices of each group's points."""

    all_data: DataSet
    labels: Sequence[Hashable]
    rows: list[np.ndarray]

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of the array of fits."""
        return (len(self),)

    @functools.cached_property
    def lengths(self) -> np.ndarray:
        """The number of points in each data set."""
        return np.array([len(rows) for rows in self.rows])

    def __len__(self) -> int:
        return len(self.rows)

    def __getitem__(self, i: int) -> DataSet:
        return self.all_data.select_rows(self.rows[i])

    def take_as_rows(self, indices: np.ndarray) -> tuple[DataSet, np.ndarray | None]:
        """Return some data sets as rows of the greatest length, and a mask of the points that are not padding."""
        lengths = self.lengths[indices, None]
        positions = np.arange(self.lengths.max())
        table_rows = np.concatenate([self.rows[i] for i in indices])
        offsets = np.cumsum(lengths)[:, None] - lengths
        padded_rows = table_rows[offsets + np.minimum(positions, lengths - 1)]  # a short group repeats its last point
        return self.all_data.select_rows(padded_rows), positions < lengths
