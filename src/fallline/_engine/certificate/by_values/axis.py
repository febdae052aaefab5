"""`Axis`: the values of the objective as a single variable moves, however far."""

from typing import NamedTuple

import numpy as np

from ...problem.differences import Numerical
from ...problem.feasible_moves import FeasibleMoves

__all__ = ["MIN_FAR_POSITION", "Axis", "Stretch"]

MIN_FAR_POSITION = 5.0  # Nearer to 0, even a logarithm causes neither overflow nor much cancellation.

_MAX_ONSET_RATIO = 10  # of a change to the negligible one; up to here the leading term of an asymptote dominates
_MAX_BISECTIONS = 20  # They locate a position to about five digits.

# Rounding noise gives a few values large second differences of both signs, unlike a steep wall or a kink.
_NOISE_OFFSETS = 3e-3 * np.arange(6)  # relative, toward 0, so that a kink at the position itself is not crossed
_NOISE_SHIFTS = (0, 1e-3, 2e-3)  # of the offsets; noise of few levels may give five equal values by chance
_MIN_NOISE_FRACTION = 0.05  # of the values' range; a smooth inflection has far less
_HARMLESS_NOISE = 0.003  # of the negligible change


class Stretch(NamedTuple):
    """The farthest position on one side at which the value is `level`, and the next one `beyond`, if there is one."""

    level: float
    beyond: float | None


class Axis:
    """The points that differ from `moves.x` in the variable `index`. Changes up to `negligible` count as *level*."""

    def __init__(self, moves: FeasibleMoves, index: int, value: float, negligible: float):
        self.moves = moves
        self.problem = moves.problem
        self.index = index
        self.position = float(moves.x[index])
        self.value = value
        self.negligible = negligible
        self._changes = {self.position: 0.0}

    def point_at(self, position: float) -> np.ndarray:
        """Return the point with the variable at this position, or at the bound before it."""
        point = self.moves.x.copy()
        point[self.index] = position
        return self.problem.clip_to_bounds(point)

    def is_feasible(self, position: float) -> bool:
        """Return whether the constraints let the variable move to this position."""
        return self.moves.may_reach(self.point_at(position))

    def change_at(self, position: float) -> float:
        """Return the change of the value, or NaN where the position is infeasible."""
        if position not in self._changes:
            self._changes[position] = self.moves.value_if_feasible(self.point_at(position)) - self.value
        return self._changes[position]

    def derivative_at(self, position: float) -> float:
        """Return the derivative along the axis. By differences, it takes none of the other derivatives."""
        objective = self.problem.objective
        function = objective.function
        if isinstance(function, Numerical) and function.is_scalar and function.has_differenced_jacobian:
            return function.differentiate_along_axis(self.point_at(position), self.index)[0]
        return objective.gradient(self.point_at(position))[self.index]

    def is_level(self, position: float) -> bool:
        """Return whether the move to this position changes the value negligibly."""
        return abs(self.change_at(position)) <= self.negligible

    def follow(self, positions: list[float]) -> Stretch:
        """Visit positions on one side, the nearest first, for as long as the value stays level."""
        level = self.position
        for position in sorted(positions, key=lambda position: abs(position - self.position)):
            if not self.is_level(position):
                return Stretch(level, position)
            level = position
        return Stretch(level, None)

    def locate_onset(self, level: float, beyond: float) -> float:
        """Return a position between these two at which the value has only just ceased to be level."""
        for _ in range(_MAX_BISECTIONS):
            if abs(self.change_at(beyond)) <= _MAX_ONSET_RATIO * self.negligible:
                break
            middle = self.midpoint(level, beyond)
            if self.is_level(middle):
                level = middle
            else:
                beyond = middle
        return beyond

    @staticmethod
    def midpoint(first: float, second: float) -> float:
        """Return a mean of two positions, which is arithmetic near 0 and geometric far from it."""
        return float(np.sinh((np.arcsinh(first) + np.arcsinh(second)) / 2))

    def is_noisy(self, position: float) -> bool:
        """Return whether the values near a position are not finite, or scatter by an amount that matters."""
        for shift in _NOISE_SHIFTS:
            positions = position * (1 - shift - _NOISE_OFFSETS)
            changes = np.array([self.change_at(nearby) for nearby in positions.tolist()])
            if not np.isfinite(changes).all():
                return True
            second_differences = np.diff(changes, n=2)
            min_scatter = max(_HARMLESS_NOISE * self.negligible, _MIN_NOISE_FRACTION * np.ptp(changes))
            bends_up = second_differences.max() > min_scatter
            bends_down = second_differences.min() < -min_scatter

            # A jump at one end bends only one way, as a wall does. Values between these tell the two apart.
            if bends_up == bends_down:
                return bool(bends_up)
        return False
