"""Condition 1 of the theorem: the check of the Karush–Kuhn–Tucker conditions.

It reads only the problem's values and first derivatives. The multipliers λ may come from anywhere, since wrong ones can
only make it fail. With the Lagrangian L = f + λᵀc, the conditions are:

1. **Feasibility.** No constraint is violated by more than the tolerance.
2. **Signs.** A positive multiplier belongs to an upper limit, and a negative one to a lower limit.
3. **Complementarity.** |λᵢ| times the distance to that limit is a negligible decrease.
4. **Stationarity.** Each entry of ∇L is negligible beside the terms that cancel in it. Or else, when its variable moves
   downhill, a bound or the curvature stops the fall of L before the decrease counts.

Each inequality compares two quantities of the same unit. None takes a norm over variables of different units.
"""

from typing import NamedTuple

import numpy as np

from ...problem.active_set import variable_sizes_of
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.linearization import Linearization
from ...problem.matrices import dense
from ...problem.problem import HostProblem
from ...rounding import RESOLUTION_IN_EPSILONS, SUM_ERROR_IN_EPSILONS
from ..rule import is_gain_negligible, is_violation_small
from .descent_program import solve_descent_programs
from .feasibility import Feasibility
from .zero_minimum import NEGLIGIBLE_VALUE

__all__ = ["FirstOrderCheck", "Residuals"]

_MARGIN = 10  # on estimated errors and decreases, so that a point which just meets the tolerance passes
_HARMLESS_VIOLATION = 1e-5  # of a constraint's terms: about a hundred rounding errors in float32
_STEP_GROWTH = 32.0  # of a probe, which starts near the point so that it leaves no valley unnoticed
_MAX_RELATIVE_STEP = 1e12  # a variable at 0 has no size, and its unit may be this far from 1
_CONFIRMING_FRACTIONS = (0.5, 0.25, 0.125)  # of a step; rounding errors do not follow a slope over all of them


class Residuals(NamedTuple):
    """The outcome of conditions 2 to 4 for one choice of multipliers."""

    failure: str  # the first condition that fails, in words; empty if all hold
    negligible_slopes: np.ndarray  # for each variable, the entry of ∇L that has been shown not to count


class _MultiplierSearch(NamedTuple):
    """Valid multipliers, or else the condition that fails, with a feasible direction of descent if one was found."""

    multipliers: np.ndarray | None = None
    failure: str = ""
    descent_direction: np.ndarray | None = None


class FirstOrderCheck:
    """The conditions at one `point` of a `problem`, with the relative `tolerance` of a certificate.

    Near a minimum of value 0 no decrease is small beside the value. So `accepted_decrease`, which Newton's step
    predicts and the test of its length has accepted, does not count either. Up to `max_single_probes` variables are
    moved one by one, and more of them together.
    """

    def __init__(
        self,
        problem: HostProblem,
        point: Linearization,
        tolerance: float,
        accepted_decrease: float,
        max_single_probes: int = MAX_DENSE_VARIABLES,
    ):
        self.max_single_probes = max_single_probes
        self.problem = problem
        self.point = point
        self.tolerance = tolerance
        term_size = abs(point.value) + float(np.abs(point.gradient) @ np.abs(point.x))
        self.value_error = SUM_ERROR_IN_EPSILONS * problem.machine_epsilon * term_size
        self.value_error += _MARGIN * (problem.objective.noise(point.x) + accepted_decrease)
        self.negligible_decrease = tolerance * abs(point.value) + self.value_error

    def is_significant(self, linear_decrease: float) -> bool:
        """Return whether a decrease of the linear model counts. Curvature may take half of it away."""
        return linear_decrease > 2 * self.negligible_decrease

    def describe_violation(self) -> str:
        """Test condition 1. Return a phrase that names a violated constraint, or an empty string."""
        point = self.point
        feasibility = Feasibility(point.constraint_slacks, point.jacobian, point.x, self.problem.machine_epsilon)
        if violation := feasibility.describe_violation(self.tolerance):
            return violation

        # That measure depends on units and origins. A violation beyond the rounding of the constraint's own terms may
        # be a solver's error at 0, or a real one. Only the latter changes the value.
        violations = point.constraint_slacks.violations
        is_doubtful = ~is_violation_small(violations, abs(point.jacobian) @ np.abs(point.x), _HARMLESS_VIOLATION)
        for row in np.flatnonzero(is_doubtful)[:MAX_DENSE_VARIABLES]:
            normal = dense(point.jacobian[[row]])[0]
            if self._does_correction_count(normal, row):
                return feasibility.describe_row(row)
        return ""

    def _does_correction_count(self, normal: np.ndarray, row: int) -> bool:
        """Return whether the shortest step onto a violated constraint raises the value by much of its size."""
        slacks = self.point.constraint_slacks
        change = -slacks.below[row] if slacks.below[row] < 0 else slacks.above[row]
        step = change * normal / (normal @ normal)
        if not np.isfinite(step).all():
            return False
        corrected_value = self.problem.objective.value(self.problem.clip_to_bounds(self.point.x + step))
        rise = abs(corrected_value - self.point.value)
        is_zero_there = abs(corrected_value) <= self.tolerance**0.5 * rise
        if is_zero_there or is_gain_negligible(rise, self.point.value, self.tolerance**0.5, self.value_error):
            return False
        return not self._is_error_at_zero(step, corrected_value, rise)

    def _is_error_at_zero(self, step: np.ndarray, corrected_value: float, rise: float) -> bool:
        """Return whether a correction is tiny because its variables are at 0, and not because their units are small."""
        x, value = self.point.x, self.point.value
        resolution = RESOLUTION_IN_EPSILONS * self.problem.machine_epsilon
        if np.max(np.abs(step)) > resolution or rise > self.tolerance**0.5:
            return False
        at_zero = np.where((step != 0) & (np.abs(x) <= resolution), 0, x)
        value_at_zero = self.problem.objective.value(self.problem.clip_to_bounds(at_zero))
        return not value_at_zero > max(value, corrected_value) + rise

    def find_multipliers(self, guess: np.ndarray) -> _MultiplierSearch:
        """Find multipliers that meet the first-order conditions, or a feasible direction along which the value falls.

        By Farkas' lemma, one of the two exists. If the `guess` fails, the linearized problem is minimized within
        growing radii. The solution of each linear program is a direction, and its dual solution are multipliers.
        """
        failure, negligible_slopes = self.measure_residuals(guess)
        if not failure:
            return _MultiplierSearch(multipliers=guess)

        steps = []
        for step in solve_descent_programs(self.point, negligible_slopes):
            if step is None:  # The linear program was not solved.
                return _MultiplierSearch(failure=failure)
            predicts_descent = self.is_significant(step.decrease)
            if predicts_descent and self.falls_along(step.change, self.point.gradient, step.multipliers):
                return _MultiplierSearch(failure=failure, descent_direction=step.change)
            steps.append(step)

        # If only curvature has prevented a predicted decrease, another direction may still lead down.
        max_decrease = max(step.decrease for step in steps)
        may_descend = self.is_significant(max_decrease) and max_decrease > NEGLIGIBLE_VALUE
        if may_descend and all(self.measure_residuals(step.multipliers).failure for step in steps):
            return _MultiplierSearch(failure=failure)
        return _MultiplierSearch(multipliers=steps[-1].multipliers)

    def measure_residuals(self, multipliers: np.ndarray) -> Residuals:
        """Test conditions 2 to 4 for these multipliers of the constraints. Those of the bounds are the rest of ∇L."""
        point = self.point
        gaps = np.abs(multipliers) * point.constraint_slacks.toward(multipliers)
        slopes = point.gradient + multipliers @ point.jacobian
        terms = np.abs(point.gradient) + np.abs(multipliers) @ abs(point.jacobian)
        distances = point.bound_slacks.toward(-slopes)

        # Huge multipliers of dependent constraints can cancel each other. They must not widen the tolerance.
        if multipliers.any():
            lengths = point.choose_lengths(point.gradient)
            max_terms = _MARGIN * np.max(np.abs(point.gradient) * lengths) / lengths
            if np.any(self.problem.machine_epsilon**0.5 * terms > max_terms):  # Half of the digits of ∇L are lost.
                return self.measure_residuals(np.zeros_like(multipliers))
            terms = np.fmin(terms, max_terms)

        # Values are measured only along the variables for which the derivatives leave a doubt.
        largest_decreases = np.abs(slopes) * distances
        is_blocked = is_gain_negligible(largest_decreases, point.value, self.tolerance, self.value_error)
        is_canceled = np.abs(slopes) <= self.tolerance * terms
        is_doubtful = ~(is_blocked | is_canceled)
        is_falling = self._find_falling_variables(np.where(is_doubtful, slopes, 0), multipliers)
        negligible_slopes = np.where(is_doubtful & ~is_falling, np.abs(slopes), 0) + self.tolerance * terms

        if np.isinf(gaps).any():
            failure = f"the multiplier of constraint {np.argmax(gaps)} has the wrong sign"
        elif not np.all(is_gain_negligible(gaps, point.value, self.tolerance, self.value_error)):
            failure = f"constraint {np.argmax(gaps)} has a multiplier, but is not at its limit"
        elif is_falling.any():
            failure = f"no bound or constraint balances the slope in {self.problem.names[np.argmax(is_falling)]}"
        else:
            failure = ""
        return Residuals(failure, negligible_slopes)

    def _find_falling_variables(self, slopes: np.ndarray, multipliers: np.ndarray) -> np.ndarray:
        """Return the mask of the variables along which L falls by what counts."""
        indices = np.flatnonzero(slopes)
        groups = indices[:, None] if len(indices) <= self.max_single_probes else [indices]
        sizes = variable_sizes_of(self.point.x)
        is_falling = np.zeros(len(slopes), bool)
        for group in groups:
            direction = np.zeros(len(slopes))
            direction[group] = -slopes[group] * sizes[group] ** 2
            is_falling[group] = self.falls_along(direction, slopes, multipliers)
        return is_falling

    def falls_along(self, direction: np.ndarray, slopes: np.ndarray, multipliers: np.ndarray) -> bool:
        """Return whether a function with these `slopes` and the curvature of L falls by what counts along a direction.

        On a parabola, the decrease is more than half of the linear prediction up to the minimum, and less beyond it.
        """
        x = self.point.x
        direction = direction / np.max(np.abs(direction) / variable_sizes_of(x))
        last_step = max(
            2 * self.negligible_decrease / -(slopes @ direction), RESOLUTION_IN_EPSILONS * self.problem.machine_epsilon
        )
        if not last_step <= _MAX_RELATIVE_STEP:
            return False

        step = self.tolerance**0.5
        while step < last_step:
            predicted, measured = self._measure_decrease(step * direction, slopes, multipliers)
            if not measured >= predicted / 2 - self.value_error:
                return False
            step *= _STEP_GROWTH

        for fraction in (1.0, *_CONFIRMING_FRACTIONS):
            predicted, measured = self._measure_decrease(fraction * last_step * direction, slopes, multipliers)
            if not measured > max(predicted / 2, fraction * self.negligible_decrease):
                return False
        return True

    def _measure_decrease(self, step: np.ndarray, slopes: np.ndarray, multipliers: np.ndarray) -> tuple[float, float]:
        """Return the linear prediction of the decrease over a step, and that prediction less the remainder of L."""
        point = self.point
        constraints = self.problem.constraints
        trial = self.problem.clip_to_bounds(point.x + step)
        step = trial - point.x
        predicted = -float(slopes @ step)

        remainder = 0.0
        if constraints is not None:
            changes = constraints.function.values(trial) - point.constraint_values
            remainder += float(multipliers @ (changes - point.jacobian @ step))
        if self.problem.may_evaluate(trial):
            remainder += self.problem.objective.value(trial) - point.value - float(point.gradient @ step)
        return predicted, predicted - remainder
