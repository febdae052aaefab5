"""The objective of a search as a function on the unit cube, with its budget and the best points that it has seen."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Iterator

import numpy as np
from jaxtyping import Float

__all__ = ["BudgetSpent", "CubeObjective", "Point", "Points", "Values", "reflect_into_cube"]

Point = Float[np.ndarray, " n"]
Points = Float[np.ndarray, "m n"]
Values = Float[np.ndarray, " m"]

# Batches with a point for each variable would take memory that grows with its square. So larger ones are split.
_MAX_BATCH_ENTRIES = 2**20


class BudgetSpent(Exception):
    """Ends a search from within any of its methods."""


def reflect_into_cube(points: Points) -> Points:
    """Mirror points into the unit cube. Projecting them could leave a whole population stuck on a face."""
    folded = np.mod(points, 2)
    return np.minimum(folded, 2 - folded)


class CubeObjective:
    """The function `values` on the unit cube of those variables whose bounds differ. NaN counts as infinity.

    **Attributes:** `calls` — the number of points evaluated; `max_calls` — the number at which `BudgetSpent` is raised;
    `best_point`, `best_value` — the lowest so far; `local_minima` — the final value and point of each descent.
    """

    def __init__(
        self,
        evaluate: Callable[[Points], Values],
        lower: Point,
        upper: Point,
        max_calls: int,
        should_stop: Callable[[], bool],
    ):
        """Wrap `evaluate`, which takes rows of points between `lower` and `upper`, as a function on the unit cube.

        Variables whose bounds are equal stay fixed, and are no axes of the cube. A call raises `BudgetSpent` after
        `max_calls` points, or once `should_stop()` is true.
        """
        self._evaluate = evaluate
        self._should_stop = should_stop
        self._lower = lower
        self._upper = upper
        self._is_free = lower < upper
        self._fits_float32 = True  # whether all values so far were exact in float32

        self.dimension = int(self._is_free.sum())
        self.calls = 0
        self.max_calls = max_calls
        self.best_point = np.full(self.dimension, 0.5)
        self.best_value = np.inf
        self.local_minima: list[tuple[float, Point]] = []  # the last value and point of each descent

    @property
    def machine_epsilon(self) -> float:
        """The machine epsilon of the values: that of float32 as long as all of them were exact in it."""
        return float(np.finfo(np.float32 if self._fits_float32 else np.float64).eps)

    @contextlib.contextmanager
    def stopping_when(self, condition: Callable[[], bool]) -> Generator[None]:
        """Within this block, also raise `BudgetSpent` once `condition()` is true."""
        should_stop = self._should_stop
        self._should_stop = lambda: should_stop() or condition()
        try:
            yield
        finally:
            self._should_stop = should_stop

    def split_batch(self, count: int) -> Iterator[range]:
        """Split the indices of `count` points into batches that fit into a few megabytes."""
        size = max(_MAX_BATCH_ENTRIES // len(self._lower), 1)
        return (range(first, min(first + size, count)) for first in range(0, count, size))

    def to_box(self, points: Points) -> Points:
        """Convert points of the unit cube to the caller's coordinates."""
        fractions = np.zeros((len(points), len(self._lower)))
        fractions[:, self._is_free] = points
        return np.clip((1 - fractions) * self._lower + fractions * self._upper, self._lower, self._upper)

    def from_box(self, points: Points) -> Points:
        """Convert points in the caller's coordinates to the unit cube."""
        lower = self._lower[self._is_free]
        upper = self._upper[self._is_free]
        return np.clip((points[:, self._is_free] - lower) / (upper - lower), 0, 1)

    def __call__(self, points: Points) -> Values:
        """Return the values at rows of points of the unit cube, with infinity for NaN, and keep the best point so far.

        `BudgetSpent` is raised if `_should_stop()` is true, or if the limit of calls does not cover all points. In that
        case those that it covers are evaluated first.
        """
        affordable = points[: self.max_calls - self.calls]
        is_first_batch = self.calls == 0  # always evaluated, so that a search has a result
        if len(affordable) == 0 or (not is_first_batch and self._should_stop()):
            raise BudgetSpent

        values = np.asarray(self._evaluate(self.to_box(affordable)), np.float64)
        values = np.where(np.isnan(values), np.inf, values)
        self.calls += len(affordable)

        # Values that are all exact in float32 suggest that the function computes in that precision.
        if self._fits_float32:
            self._fits_float32 = np.array_equal(values, values.astype(np.float32))

        lowest = int(np.argmin(values))
        if values[lowest] < self.best_value:
            self.best_point = affordable[lowest].copy()
            self.best_value = float(values[lowest])
        if len(affordable) < len(points):
            raise BudgetSpent
        return values
