"""A problem with constraints as the barrier method sees it: with slacks, and in units in which all has size 1."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ..certification.active_set import relative_gaps
from ..parts.host.matrices import Matrix, entries, scaled, summed
from ..parts.host.problem import HostProblem

__all__ = ["Point", "Slacked"]

_INSIDE = 1e-2  # how far from its bounds a start is moved, relative to its size or to the distance of both


class Point(NamedTuple):
    """v = (x, s) with f and h(v), and perhaps with the gradient by v and the Jacobian by x."""

    place: np.ndarray
    value: float
    violation: np.ndarray
    gradient: np.ndarray = np.zeros(0)
    jacobian: Matrix = np.zeros(0)

    @property
    def norm(self) -> float:
        """The sum of the violations."""
        return float(np.abs(self.violation).sum())

    @property
    def is_finite(self) -> bool:
        """Whether all its numbers are."""
        return bool(np.isfinite(self.value + self.norm + self.gradient.sum() + entries(self.jacobian).sum()))


class Slacked:
    """The problem in the units that it has at the point `x`.

    `sizes`: the unit of each variable, 0 for a fixed one; `weight` and `weights`: one over that of the objective and of
    each constraint; `bounded`: which lower and upper bounds v has, of shape (2, len(v)), `count` in all.
    """

    def __init__(self, problem: HostProblem, x: np.ndarray):
        assert problem.constraints is not None
        self.problem, self.rows, self.n = problem, problem.constraints, len(x)
        self.inequalities = np.flatnonzero(self.rows.least < self.rows.most)
        self.sizes, self.weight, self.weights = self._units(self._pushed(x))
        units = np.concatenate([np.where(self.sizes > 0, self.sizes, 1), 1 / self.weights[self.inequalities]])
        ends = (problem.lower, self.rows.least), (problem.upper, self.rows.most)
        self.limits = np.array([np.concatenate([own, rows[self.inequalities]]) for own, rows in ends]) / units
        self.bounded = np.isfinite(self.limits) & (self.limits[0] < self.limits[1])
        self.count, self.kept = int(self.bounded.sum()), np.flatnonzero(self.rows.kept[self.inequalities])

    def _pushed(self, x: np.ndarray) -> np.ndarray:
        """The point off its bounds, as far as constraints that must hold allow."""
        moved = _inside(x, self.problem.lower, self.problem.upper)
        nearer = (self.problem.inside(x + (moved - x) * 10.0**-k) for k in range(8))
        return next((point for point in nearer if self.admits(point)), x)

    def admits(self, x: np.ndarray) -> bool:
        """Whether the constraints that must always hold do."""
        return not self.rows.kept.any() or not self.rows.excess(x)[self.rows.kept].any()

    def _units(self, x: np.ndarray) -> tuple[np.ndarray, float, np.ndarray]:
        problem = self.problem
        sizes = np.minimum(np.maximum(np.abs(x), 1), problem.upper - problem.lower)
        value, gradient = problem.objective.first_order(x)
        steepest = float(np.max(np.abs(np.nan_to_num(gradient, posinf=0, neginf=0)) * sizes))
        steepest = max(steepest, 1e-6 * abs(value) / len(x)) if np.isfinite(value) else 1.0
        jacobian = abs(scaled(self.rows.function.jacobian(x), None, sizes)).max(axis=1)
        changes = np.nan_to_num(jacobian if isinstance(jacobian, np.ndarray) else jacobian.toarray(), posinf=0).ravel()
        changes = np.fmax(changes, 1e-2 * np.abs(self.rows.excess(x)))
        return sizes, 10 / steepest if steepest > 0 else 1.0, 1 / np.where(changes > 0, changes, 1)

    def is_stale(self, x: np.ndarray, factor: float) -> bool:
        """Whether the variables at another point are so many times smaller than their units."""
        return bool(np.any(self.sizes > factor * np.maximum(np.abs(x), 1)))

    def start(self, x: np.ndarray) -> np.ndarray:
        """v for a point, off all bounds."""
        x, (low, high) = self._pushed(x), self.limits[:, self.n :]
        rows = (self.rows.function.values(x) * self.weights)[self.inequalities]
        slacks = _inside(rows, low, high)
        slacks[self.kept] = np.clip(rows, low + 1e-8, high - 1e-8)[self.kept]
        return np.concatenate([x / np.where(self.sizes > 0, self.sizes, 1), slacks])

    def point(self, place: np.ndarray) -> np.ndarray:
        """x in the user's units."""
        return self.problem.inside(place[: self.n] * np.where(self.sizes > 0, self.sizes, 1))

    def unscaled(self, multipliers: np.ndarray) -> np.ndarray:
        """The multipliers in the user's units."""
        return multipliers * self.weights / self.weight

    def gaps(self, place: np.ndarray) -> np.ndarray:
        """The distances to the lower and to the upper bounds; infinite where there is none."""
        return np.where(self.bounded, [place - self.limits[0], self.limits[1] - place], np.inf)

    def barrier_gradient(self, place: np.ndarray, barrier: float) -> np.ndarray:
        """That of the logarithms; with a slight pull toward a bound that is alone, which the barrier would flee."""
        below, above = self.gaps(place)
        return barrier * (1 / above - 1 / below + 1e-5 * (1.0 * self.bounded[0] - self.bounded[1]))

    def at(self, place: np.ndarray) -> Point:
        """The values at v. The slack of a constraint that must hold is its value, and f is not asked beyond it."""
        if not np.isfinite(place).all():
            return Point(place, np.inf, np.full(len(self.weights), np.inf))
        x = self.point(place)
        self.problem.objective.calls["constraint"] += 1
        rows, wanted = self.rows.function.values(x) * self.weights, self.rows.least * self.weights
        if self.kept.size:
            own, (low, high) = rows[self.inequalities[self.kept]], self.limits[:, self.n + self.kept]
            place = place.copy()
            place[self.n + self.kept] = np.where((own > low) & (own < high), own, place[self.n + self.kept])
        wanted[self.inequalities] = place[self.n :]
        value = self.weight * self.problem.objective.value(x) if self.admits(x) else np.inf
        return Point(place, value, rows - wanted)

    def with_derivatives(self, point: Point) -> Point:
        """The same point with its first derivatives."""
        x = self.point(point.place)
        gradient = np.where(self.sizes > 0, self.problem.objective.gradient(x), 0) * self.weight * self.sizes
        jacobian = scaled(self.rows.function.jacobian(x), self.weights, self.sizes)
        return point._replace(gradient=np.concatenate([gradient, np.zeros(len(self.inequalities))]), jacobian=jacobian)

    def pull(self, point: Point, multipliers: np.ndarray) -> np.ndarray:
        """The gradient of λᵀh by v."""
        return np.concatenate([multipliers @ point.jacobian, -multipliers[self.inequalities]])

    def hessian(self, point: Point, multipliers: np.ndarray) -> Matrix:
        """That of the scaled f + λᵀh, by x in the user's units."""
        x = self.point(point.place)
        bent = self.rows.function.curvature(x, self.unscaled(multipliers))
        return self.weight * summed([self.problem.objective.hessian(x), bent], self.n)

    def noise(self, point: Point) -> float:
        """The error of the scaled value beyond its own rounding."""
        return self.weight * self.problem.objective.noise(self.point(point.place))

    def gap(self, point: Point) -> float:
        """The largest violation, relative to the change of its constraint when each variable moves by its size."""
        x = self.point(point.place)
        return float(np.max(relative_gaps(point.violation / self.weights, self.rows.function.jacobian(x), x)))

    def measures_at(self, point: Point, multipliers: np.ndarray, forces: np.ndarray) -> tuple[float, float, float]:
        """Value, stationarity and infeasibility in the user's units."""
        slope = (point.gradient + self.pull(point, multipliers) - forces[0] + forces[1])[: self.n]
        stationarity = np.linalg.norm(slope / np.where(self.sizes > 0, self.sizes, 1)) / self.weight
        excess = self.rows.excess(self.point(point.place))
        return point.value / self.weight, float(stationarity), float(np.linalg.norm(excess))

    def measures(self, x: np.ndarray, multipliers: np.ndarray) -> tuple[float, float, float]:
        """The same for a point and multipliers in the user's units."""
        value, gradient = self.problem.objective.first_order(x)
        slope = gradient + multipliers @ self.rows.function.jacobian(x)
        held = ((x <= self.problem.lower) & ~(slope < 0)) | ((x >= self.problem.upper) & ~(slope > 0))
        return value, float(np.linalg.norm(slope[~held])), float(np.linalg.norm(self.rows.excess(x)))


def _inside(place: np.ndarray, low: np.ndarray, high: np.ndarray) -> np.ndarray:
    """The place, moved off its bounds."""
    place = np.clip(place, low, high)
    gap = _INSIDE * np.minimum(high - low, np.maximum(np.abs(place), 1))
    return np.clip(place, low + gap, high - gap)
