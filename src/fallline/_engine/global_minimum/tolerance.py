"""How close the best value and the lower bound of a global minimization must be for its proof to be complete.

All of its scales are measured around the best point, by steps relative to each variable. So it is proportional to the
objective's unit, and independent of the variables' units and of large values elsewhere in the box.
"""

from __future__ import annotations

import math

import numpy as np

from ..._global.proof.bounds import IntervalBounder
from ..._global.proof.intervals import EPS
from ..constrained.multipliers import estimate_multipliers
from ..problem.problem import HostProblem
from .forms import BatchEvaluator

__all__ = ["DEFAULT_GAP", "GapTolerance"]

DEFAULT_GAP = 1e-6  # the tolerance of a local certificate
_MIN_GAP_IN_EPSILONS = 100  # machine epsilons, as the rounding error of a long sum
_ROUNDING_SAFETY_FACTOR = 8  # the enclosure of a small box is wider than that of a point
_MAX_ROUNDING_IN_GAPS = 1000  # relative gaps; rounding errors up to this size always widen the gap
_NUM_PROBES = 16  # directions around the best point: one block of the sampler
_SOLVER_RESOLUTION = 1e-9  # relative distance within which a local solver finds a zero, up to a condition number of 1e7
_VIOLATION_TOLERANCE = 1e-7  # ten times the relative violation that the best point may have
_UNDERFLOW_ALLOWANCE = 1e-280  # above what the enclosures allow for it


class GapTolerance:
    """The options `gap` and `absolute_gap`, with what has been measured at the best point."""

    def __init__(self, gap: float, absolute_gap: float | None, problem: HostProblem, evaluator: BatchEvaluator):
        """Store the options, and draw the directions in which the objective is probed."""
        self._relative_gap = max(gap, _MIN_GAP_IN_EPSILONS * problem.rounding)
        self._absolute_gap = absolute_gap
        self._problem = problem
        self._evaluator = evaluator
        random = np.random.default_rng(0)
        shape = _NUM_PROBES, len(problem.lower)
        self._directions = random.uniform(0.5, 1, shape) * random.choice([-1, 1], shape)

        # These scales are measured during the run.
        self._value_range = math.inf  # the difference between typical values and the best value
        self._typical_variation = math.inf  # the change of the value when each variable moves by its size
        self._rounding_error = 0.0  # the rounding error of the best value
        self._zero_gap = 0.0  # the absolute gap for a best value that cannot be told from 0

    def measure_range(self, sample: np.ndarray, best_value: float) -> None:
        """Take the objective's range from the first sample that has one."""
        differences = sample - best_value
        differences = differences[(differences > 0) & np.isfinite(differences)]
        if len(differences) and self._value_range == math.inf:
            self._value_range = float(np.median(differences))
            if self._typical_variation == math.inf:  # a search without a proof measures no other
                self._typical_variation = self._value_range

    def measure_scales_at(self, x: np.ndarray, value: float, bounder: IntervalBounder) -> None:
        """Measure the scales of the gap's tolerance around a new best point `x`, whose objective is `value`.

        This sets `_typical_variation`, the typical change of the objective when the variables move by their sizes, and
        `_rounding_error`, the value's rounding error. If the value cannot be told from 0, it also sets `_zero_gap`, an
        absolute tolerance that stands in for the relative one. `bounder` encloses exact values by interval arithmetic.
        """
        problem = self._problem
        widths = problem.upper - problem.lower
        sizes = np.minimum(np.abs(x), widths)
        values, _ = self._evaluator(self._points_around(x, sizes))
        self._typical_variation = _finite_median(np.abs(values - value))

        self._rounding_error = 0.0
        self.allow_rounding_at(x, value, bounder)

        # A local solver cannot tell a value below this from 0, since it finds the point and meets the constraints only
        # to some accuracy.
        resolution = self._smallest_change(x, _SOLVER_RESOLUTION * sizes) + self._effect_of_violations(x, sizes)
        self._zero_gap = 0.0
        if abs(value) <= resolution + self._rounding_error:
            # A homogeneous function has no scale at the origin. There the rounding error of the bounds is the step.
            self._zero_gap = 2 * resolution + self._typical_change(x, np.where(x == 0, EPS * widths, 0))

    def allow_rounding_at(self, x: np.ndarray, value: float, bounder: IntervalBounder) -> None:
        """Raise `_rounding_error`, the tolerance's part for rounding errors, to cover the `value` computed at `x`.

        The error is estimated as the width of the interval in which `bounder` encloses the exact value, plus the effect
        of rounding `x` itself.
        """
        problem = self._problem
        point_error = self._typical_change(x, 4 * problem.rounding * np.abs(x))
        lower, upper = bounder.value_range(x)

        # At a jump, the enclosure at a point is as wide as the jump. So cap it by a multiple of the width beside the
        # point.
        nearby = self._points_around(x, _SOLVER_RESOLUTION * (problem.upper - problem.lower))[0]
        nearby_width = np.ptp(bounder.value_range(nearby))
        error = np.fmin(upper - lower, _MAX_ROUNDING_IN_GAPS * (nearby_width + point_error))
        if problem.dtype != np.float64:  # the enclosure is in float64, and the value may lie outside it
            error += max(lower - value, value - upper, 0)

        if np.isfinite(error):
            self._rounding_error = max(self._rounding_error, _ROUNDING_SAFETY_FACTOR * float(error + point_error))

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
        return _finite_median(np.abs(far - near))

    def _effect_of_violations(self, x: np.ndarray, sizes: np.ndarray) -> float:
        """The change of the minimum when the active constraints move by their tolerance."""
        problem = self._problem
        if problem.constraints is None:
            return 0.0
        terms = abs(problem.constraints.function.jacobian(x)) @ sizes
        if not (np.isfinite(terms).all() and np.isfinite(problem.objective.gradient(x)).all()):
            return 0.0
        multipliers = estimate_multipliers(problem, x, max(DEFAULT_GAP, _MIN_GAP_IN_EPSILONS * problem.rounding))
        return max(_VIOLATION_TOLERANCE, 10 * problem.rounding) * float(np.abs(multipliers) @ terms)

    def allowed_gap(self, value: float) -> float:
        """Return how far the lower bound may lie below this best `value` in a complete proof."""
        if not math.isfinite(value):
            return 0.0

        # The gap is relative to the value. If a constant inflates the value, the objective's variation counts instead.
        size = abs(value)
        min_gap = _MIN_GAP_IN_EPSILONS * self._problem.rounding * size
        scaled_gap = max(self._relative_gap * min(size, self._typical_variation), min_gap)

        # The errors of the value widen the gap. They are capped, so that lost digits cannot excuse a wide gap.
        errors = self._rounding_error + (self._zero_gap if self._absolute_gap is None else 0.0)
        max_errors = max(self._relative_gap * self._value_range, _MAX_ROUNDING_IN_GAPS * scaled_gap)
        return float(max(scaled_gap, min(errors, max_errors), self._absolute_gap or 0.0, _UNDERFLOW_ALLOWANCE))


def _finite_median(values: np.ndarray) -> float:
    """The median of the finite values; 0 without any."""
    finite = values[np.isfinite(values)]
    return float(np.median(finite)) if len(finite) else 0.0
