"""How close the best value and the lower bound of a global minimization must be for its proof to be complete.

All of its scales are measured around the best point, by steps relative to each variable. So it is proportional to the
objective's unit, and independent of the variables' units and of large values elsewhere in the box.
"""

import math

import numpy as np

from ..._global.proof.bounds import IntervalBounder
from ..._global.proof.intervals import EPS
from ..constrained.multipliers import estimate_multipliers
from ..problem.problem import HostProblem
from ..rounding import SUM_ERROR_IN_EPSILONS
from .forms import BatchEvaluator, finite_median

__all__ = ["DEFAULT_GAP", "GapTolerance"]

DEFAULT_GAP = 1e-6  # the tolerance of a local certificate
_ROUNDING_SAFETY_FACTOR = 8  # the enclosure of a small box is wider than that of a point
_MAX_ERROR_RATIO = 1000  # relative gaps; rounding errors up to this size always widen the gap
_NUM_PROBES = 16  # directions around the best point: one block of the sampler
# relative distance within which a local solver finds a zero, up to a condition number of 1e7
_LOCAL_SOLVER_ACCURACY = 1e-9
_VIOLATION_TOLERANCE = 1e-7  # ten times the relative violation that the best point may have
_UNDERFLOW_ALLOWANCE = 1e-280  # above what the enclosures allow for it
_POINT_ERROR_IN_EPSILONS = 4  # the relative rounding error of each variable
_MAX_WIDTH_RATIO = 1000  # an enclosure that is wider than this many times a nearby one is taken to contain a jump
_RESOLUTION_MARGIN = 2  # times the smallest value that a local solver can tell from 0


class GapTolerance:
    """The options `gap` and `absolute_gap`, with what has been measured at the best point."""

    def __init__(self, gap: float, absolute_gap: float | None, problem: HostProblem, evaluator: BatchEvaluator):
        """Raise the relative `gap` to the rounding error of the value, and draw the directions of the probes."""
        self._relative_gap = max(gap, SUM_ERROR_IN_EPSILONS * problem.machine_epsilon)
        self._absolute_gap = absolute_gap
        self._problem = problem
        self._evaluator = evaluator
        random = np.random.default_rng(0)
        shape = _NUM_PROBES, len(problem.lower)
        self._directions = random.uniform(0.5, 1, shape) * random.choice([-1, 1], shape)

        # These are measured during the run.
        self._global_variation = math.inf  # how much the objective varies over the whole box
        self._local_variation = math.inf  # how much the objective varies around the best point
        self._rounding_error = 0.0  # the rounding error of the best value
        self._tolerance_near_zero = 0.0  # an absolute tolerance, which is set only if the best value is about 0

    def measure_range(self, sample: np.ndarray, best_value: float) -> None:
        """Take the objective's range from the first sample that has one."""
        differences = sample - best_value
        variation = finite_median(differences[differences > 0])
        if variation and self._global_variation == math.inf:
            self._global_variation = variation
            if self._local_variation == math.inf:  # a search without a proof measures no other
                self._local_variation = self._global_variation

    def measure_scales_at(self, x: np.ndarray, value: float, bounder: IntervalBounder) -> None:
        """Adapt the tolerance to a new best point `x`, whose objective is `value`."""
        box_widths = self._problem.upper - self._problem.lower
        variable_sizes = np.minimum(np.abs(x), box_widths)
        nearby_values, _violations = self._evaluator(self._points_around(x, variable_sizes))
        self._local_variation = finite_median(np.abs(nearby_values - value))

        self._rounding_error = 0.0  # Forget the error at the previous best point.
        self.allow_rounding_at(x, value, bounder)
        self._tolerance_near_zero = self._choose_tolerance_near_zero(x, value, variable_sizes)

    def _choose_tolerance_near_zero(self, x: np.ndarray, value: float, variable_sizes: np.ndarray) -> float:
        """Return an absolute tolerance if the best `value` at `x` cannot be told from 0, and otherwise return 0.

        A relative tolerance is useless at the value 0. What counts instead is the accuracy of a local solver, which
        misses both the minimum and the constraints slightly.
        """
        error_from_point = self._smallest_change(x, steps=_LOCAL_SOLVER_ACCURACY * variable_sizes)
        error_from_constraints = self._effect_of_violations(x, variable_sizes)
        solver_error = error_from_point + error_from_constraints
        is_about_zero = abs(value) <= solver_error + self._rounding_error
        if not is_about_zero:
            return 0.0

        # A variable that is exactly 0 has added no error so far. Move it by the rounding error of the box.
        box_widths = self._problem.upper - self._problem.lower
        error_from_zero_variables = self._typical_change(x, steps=np.where(x == 0, EPS * box_widths, 0))
        return _RESOLUTION_MARGIN * solver_error + error_from_zero_variables

    def allow_rounding_at(self, x: np.ndarray, value: float, bounder: IntervalBounder) -> None:
        """Increase `_rounding_error`, if need be, so that it covers the error of the `value` computed at `x`.

        That error has two parts: the effect of rounding `x`, and the rounding errors of evaluating the objective.
        """
        machine_epsilon = self._problem.machine_epsilon
        error_from_x = self._typical_change(x, steps=_POINT_ERROR_IN_EPSILONS * machine_epsilon * np.abs(x))
        evaluation_error = self._estimate_evaluation_error(x, value, bounder, error_from_x)
        if np.isfinite(evaluation_error):
            total_error = _ROUNDING_SAFETY_FACTOR * float(evaluation_error + error_from_x)
            self._rounding_error = max(self._rounding_error, total_error)

    def _estimate_evaluation_error(
        self, x: np.ndarray, value: float, bounder: IntervalBounder, error_from_x: float
    ) -> float:
        """Estimate the rounding error of the `value` at `x`, as the width of an interval that encloses the exact value.

        If the objective jumps at `x`, that interval is as wide as the jump, which is no rounding error. So the width is
        capped at

            _MAX_WIDTH_RATIO · (width at a nearby point + error_from_x).

        `error_from_x` is the error of the value that comes from the inaccuracy of `x` itself.
        """
        problem = self._problem
        min_value, max_value = bounder.value_range(x)

        tiny_steps = _LOCAL_SOLVER_ACCURACY * (problem.upper - problem.lower)
        nearby_point, *_ = self._points_around(x, tiny_steps)
        nearby_width = np.ptp(bounder.value_range(nearby_point))
        capped_width = np.fmin(max_value - min_value, _MAX_WIDTH_RATIO * (nearby_width + error_from_x))
        if problem.dtype == np.float64:
            return capped_width

        # The interval is computed in float64, so a value in lower precision may lie outside of it.
        distance_to_interval = max(min_value - value, value - max_value, 0)
        return capped_width + distance_to_interval

    def _smallest_change(self, x: np.ndarray, steps: np.ndarray) -> float:
        """Return the change of the objective over the step of the variable that matters least.

        That of a sensitive variable, such as a phase, would excuse too large a gap.
        """
        axes = np.flatnonzero(steps)[:_NUM_PROBES]
        rises = (self._typical_change(x, steps * (np.arange(len(x)) == axis)) for axis in axes)
        return min((rise for rise in rises if rise > 0), default=0.0)

    def _points_around(self, x: np.ndarray, steps: np.ndarray) -> np.ndarray:
        """Points at about these distances in each variable, on the other side where a bound is in the way."""
        problem = self._problem
        points = x + steps * self._directions
        is_inside = (problem.lower <= points) & (points <= problem.upper)
        return np.clip(np.where(is_inside, points, x - steps * self._directions), problem.lower, problem.upper)

    def _typical_change(self, x: np.ndarray, steps: np.ndarray) -> float:
        """The typical change of the objective over these steps, without a jump at the point itself."""
        near = self._evaluator(self._points_around(x, steps))[0]
        far = self._evaluator(self._points_around(x, 2 * steps))[0]
        return finite_median(np.abs(far - near))

    def _effect_of_violations(self, x: np.ndarray, sizes: np.ndarray) -> float:
        """The change of the minimum when the active constraints move by their tolerance."""
        problem = self._problem
        if problem.constraints is None:
            return 0.0
        terms = abs(problem.constraints.function.jacobian(x)) @ sizes
        if not (np.isfinite(terms).all() and np.isfinite(problem.objective.gradient(x)).all()):
            return 0.0
        multipliers = estimate_multipliers(
            problem, x, max(DEFAULT_GAP, SUM_ERROR_IN_EPSILONS * problem.machine_epsilon)
        )
        return max(_VIOLATION_TOLERANCE, 10 * problem.machine_epsilon) * float(np.abs(multipliers) @ terms)

    def allowed_gap(self, value: float) -> float:
        """Return how far the lower bound may lie below this best `value` in a complete proof."""
        if not math.isfinite(value):
            return 0.0
        relative_allowance = self._apply_relative_tolerance(value)
        error_allowance = self._capped_value_error(relative_allowance)
        absolute_allowance = self._absolute_gap or 0.0
        return float(max(relative_allowance, error_allowance, absolute_allowance, _UNDERFLOW_ALLOWANCE))

    def _apply_relative_tolerance(self, value: float) -> float:
        """Return the relative tolerance times |value|, but at least the rounding error of the value.

        Adding a large constant to the objective must not loosen the proof. So |value| is replaced by the objective's
        variation around the best point, if that is smaller.
        """
        scale = min(abs(value), self._local_variation)
        rounding_error = SUM_ERROR_IN_EPSILONS * self._problem.machine_epsilon * abs(value)
        return max(self._relative_gap * scale, rounding_error)

    def _capped_value_error(self, relative_allowance: float) -> float:
        """Return the measured error of the best value, capped so that a very inexact objective gets no proof.

        The cap is a large multiple of `relative_allowance`, the gap that the relative tolerance allows. It is at least
        the relative tolerance times the objective's variation over the whole box.
        """
        # An absolute tolerance from the user replaces the automatic one for values near 0.
        tolerance_near_zero = self._tolerance_near_zero if self._absolute_gap is None else 0.0
        error = self._rounding_error + tolerance_near_zero
        cap = max(self._relative_gap * self._global_variation, _MAX_ERROR_RATIO * relative_allowance)
        return min(error, cap)
