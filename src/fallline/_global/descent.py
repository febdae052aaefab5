"""The local descent of a global search: L-BFGS-B with finite differences, each gradient in batches of calls."""

from __future__ import annotations

import contextlib

import numpy as np

from .unit_cube import CubeObjective, Point

__all__ = ["run_local_descent"]

_FIRST_STEP = 0.01  # of the box; a longer one leaves the basin that the start has found
_MAX_LBFGS_PAIRS = 50  # pairs of L-BFGS; up to half as many variables it converges like BFGS
_PROGRESS_WINDOW = 3  # iterations over which the progress is judged
_MIN_PROGRESS = 0.02  # of the way down to the best value; at a lower rate the descent ends in a worse minimum
_MAX_LINE_SEARCH_TRIALS = 12  # trial points; more mean a kink or noise


class _StopDescent(Exception):
    """Ends a descent from within SciPy's loop."""


def run_local_descent(objective: CubeObjective, start: Point) -> None:
    """Run L-BFGS-B from a point of the unit cube, and append its lowest (value, point) to `objective.local_minima`.

    `_DescentObjective` supplies the scaled values and the gradients by differences, and remembers the lowest point. It
    ends the run by raising `_StopDescent`, for example when it stalls above the best value of the whole search.
    """
    from scipy.optimize import Bounds

    from ..parts._private_scipy import scipy_minimize

    descent = _DescentObjective(objective, start)
    options = {
        "maxcor": min(2 * len(start) + 6, _MAX_LBFGS_PAIRS),  # the pairs in memory
        "maxls": _MAX_LINE_SEARCH_TRIALS,  # the trials of a line search
        # SciPy's own stopping tests are off; `stop_if_stalled` replaces them.
        "ftol": 0.0,
        "gtol": 0.0,
    }
    with contextlib.suppress(_StopDescent):
        scipy_minimize(
            descent.value_and_gradient,
            start,
            jac=True,
            method="L-BFGS-B",
            bounds=Bounds(0.0, 1.0),
            callback=descent.stop_if_stalled,
            options=options,
        )
    objective.local_minima.append((descent.best_value, descent.best_point))


class _DescentObjective:
    """The objective as L-BFGS-B sees it during one descent, and the descent's stopping rule."""

    def __init__(self, objective: CubeObjective, start: Point):
        self._objective = objective
        self._value_to_beat = objective.best_value
        self._scale: float | None = None
        self._history: list[float] = []
        self.best_point = start
        self.best_value = np.inf

    def value_and_gradient(self, x: Point) -> tuple[float, Point]:
        """Return the value and the gradient at a point of the unit cube for L-BFGS-B, and remember the lowest point.

        Both are divided by a scale that the first call chooses, such that the first gradient has the norm
        `_FIRST_STEP`. `_StopDescent` is raised to end the descent where there is no usable value or scale.
        """
        if not np.isfinite(x).all():
            raise _StopDescent
        x = np.clip(x, 0, 1)
        value = float(self._objective(x[None])[0])
        if value < self.best_value:
            self.best_point = x
            self.best_value = value

        if value == np.inf and self._scale is not None:
            # Replace infinity by a finite wall, from which the line search backs off.
            return self.best_value / self._scale + 1, np.zeros(len(x))
        if not np.isfinite(value):
            raise _StopDescent

        gradient = self._estimate_gradient(x, value)
        if self._scale is None:
            self._scale = float(np.linalg.norm(gradient)) / _FIRST_STEP
        if not 0 < self._scale < np.inf:
            raise _StopDescent
        return value / self._scale, gradient / self._scale

    def _estimate_gradient(self, x: Point, value: float) -> Point:
        """Take one-sided differences toward the center of the cube. A difference that is not finite counts as 0."""
        # The usual step √ε is for variables of size 1; features of a function are smaller than its box.
        step = np.sqrt(self._objective.machine_epsilon) / 16
        steps = np.where(x > 0.5, -step, step)
        shifted_values = [
            self._objective(x + steps * np.eye(len(axes), len(x), axes.start))
            for axes in self._objective.split_batch(len(x))
        ]
        gradient = (np.concatenate(shifted_values) - value) / steps
        return np.where(np.isfinite(gradient), gradient, 0)

    def stop_if_stalled(self, _: Point) -> None:
        """End the descent if its last iterations gained only rounding errors, or too little to be competitive.

        `best_value` is the lowest value of this descent. `_value_to_beat` is the lowest value that the search had
        before.
        """
        self._history.append(self.best_value)
        if len(self._history) <= _PROGRESS_WINDOW:
            return
        recent_decrease = self._history[-1 - _PROGRESS_WINDOW] - self.best_value
        total_decrease = self._history[0] - self.best_value

        # A decrease counts as noise if it is below 1000 rounding errors of the value. But with a large constant in the
        # objective, that would include real progress. So noise must also be below a millionth of the total decrease.
        rounding_error = 1000 * self._objective.machine_epsilon * abs(self.best_value)
        noise = min(rounding_error, 1e-6 * total_decrease)

        required_decrease = _MIN_PROGRESS * (self.best_value - self._value_to_beat)
        if recent_decrease <= max(required_decrease, noise):
            raise _StopDescent
