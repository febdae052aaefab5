"""The filter of Wächter and Biegler's line search: a step must lower the violation or the barrier function."""

from typing import NamedTuple

import numpy as np

__all__ = ["Filter", "FilterPoint"]

# γ_θ and γ_φ, of the filter
_VIOLATION_MARGIN = 1e-5
_VALUE_MARGIN = 1e-8
_ARMIJO_FRACTION = 1e-4  # η_φ
_SWITCHING_DESCENT_EXPONENT = 2.3  # s_φ
_SWITCHING_VIOLATION_EXPONENT = 1.1  # s_θ
_NEGLIGIBLE_VIOLATION = 1e-12


class FilterPoint(NamedTuple):
    """The norm θ of a point's violation, and the value φ of the barrier function there."""

    violation: float
    value: float

    def less_margins(self) -> FilterPoint:
        """Return θ and φ, each less its margin. Later points must be below one of them."""
        return FilterPoint((1 - _VIOLATION_MARGIN) * self.violation, self.value - _VALUE_MARGIN * self.violation)


class Filter:
    """The `entries` that a trial point must improve on. The two limits of the violation are θ^max and θ^min."""

    def __init__(self, max_violation: float, small_violation: float):
        self.entries: list[FilterPoint] = []
        self._max_violation = max_violation
        self._small_violation = small_violation

    def min_step_fraction(self, violation: float, slope: float) -> float:
        """Return the fraction of a step below which the filter's margins are out of reach.

        `slope` is the derivative of the barrier function along the step. The result is α^min of Wächter and Biegler.
        """
        margin = _VIOLATION_MARGIN
        if slope < 0:
            margin = min(margin, _VALUE_MARGIN * violation / -slope)
        return max(0.05 * margin, 1e-10)

    def test_and_update(
        self,
        current: FilterPoint,
        trial: FilterPoint,
        fraction: float,
        directional_derivative: float,
        value_noise: float,
    ) -> bool:
        """Return whether the filter line search accepts a trial point, and extend the filter as that method requires.

        **Arguments:**
        - `fraction`: the fraction of the step that leads to `trial`.
        - `directional_derivative`: the derivative of the barrier function along the whole step.
        - `value_noise`: the error of the barrier function.
        """
        if self._is_forbidden(trial, value_noise):
            return False

        # From a nearly feasible point, a step that promises enough descent must meet Armijo's condition.
        promises_descent = self._meets_switching_condition(current.violation, fraction, directional_derivative)
        if promises_descent and current.violation <= self._small_violation:
            armijo_bound = current.value + _ARMIJO_FRACTION * fraction * directional_derivative
            return trial.value <= armijo_bound + value_noise

        # Any other step must lower the violation or the value by a margin. A feasible trial has no violation left to
        # lower, so its value may miss the target by a rounding error.
        target = current.less_margins()
        is_trial_feasible = trial.violation <= _NEGLIGIBLE_VIOLATION
        allowed_rise = value_noise * is_trial_feasible  # 0 for an infeasible trial
        is_accepted = trial.violation <= target.violation or trial.value <= target.value + allowed_rise
        if is_accepted:
            self.entries.append(target)
        return is_accepted

    def _is_forbidden(self, point: FilterPoint, value_noise: float) -> bool:
        """Return whether a point is out of range, or some entry is at least as low in both numbers."""
        is_in_range = np.isfinite(point.value) and point.violation <= self._max_violation
        return not is_in_range or any(
            point.violation >= violation and point.value >= value + value_noise for violation, value in self.entries
        )

    def _meets_switching_condition(self, violation: float, fraction: float, directional_derivative: float) -> bool:
        """Return whether this fraction of a step promises much descent, compared with the current violation.

        This is the switching condition of Wächter and Biegler.
        """
        if not directional_derivative < 0:
            return False

        # NumPy's powers overflow to infinity, where Python's would raise.
        descent = fraction * np.float64(-directional_derivative) ** _SWITCHING_DESCENT_EXPONENT
        return bool(descent > np.float64(violation) ** _SWITCHING_VIOLATION_EXPONENT)
