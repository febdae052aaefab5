"""A line search for the trust-region steps of a function whose Hessian jumps.

The model knows nothing of a narrow zone of high curvature ahead, and a shorter radius rarely ends a step inside it. The
minimum along the step does, and the next model then has that curvature.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from .step import Iterate, Oracle, TrialStep

__all__ = ["shorten_step"]

_GOOD_REDUCTION_RATIO = 0.25  # of actual to predicted reduction: the ratio at which the radius is kept
_MAX_DERIVATIVE_FRACTION = 0.2  # fraction of the first slope at which the search ends
_MAX_TRIALS = 20  # even by bisection, enough for a zone that is a millionth of the step
_MAX_RADIUS_GROWTH = 1000.0  # of the next radius, in lengths of this step: the model has failed in one direction only

_MIN_REDUCTION_ROUNDINGS = 1e3  # a search needs a predicted reduction of this many rounding errors of the value
_PARABOLA_TOLERANCE = 0.05  # the tangents of a near-parabola cross within this part of the bracket from its middle
_MIN_DISTANCE_TO_ENDS = 1e-3  # of a new trial point, relative to the bracket, so that the bracket shrinks


class _LinePoint(NamedTuple):
    """The value and the directional derivative at a fraction of the step."""

    fraction: float
    value: float
    derivative: float


def shorten_step(oracle: Oracle, current: Iterate, trial: TrialStep) -> tuple[TrialStep, float]:
    """If a trial step gains far less than its model predicts, shorten it to the minimum of the objective along it.

    Return the trial, and the fraction of its step that is left, which is 1 if it is unchanged.
    """

    def evaluate(fraction: float) -> _LinePoint:
        """Return the value and the derivative along the step at this fraction of it."""
        point_in_working_precision = oracle.rounded(current.x + fraction * trial.step)
        # The oracle skips the gradient if the value exceeds `above`, so an infinite limit always gives the gradient.
        value, gradient = oracle.first_order(point_in_working_precision, above=np.inf)
        return _LinePoint(fraction, float(value), float(gradient @ trial.step))

    start = _LinePoint(fraction=0.0, value=float(current.value), derivative=float(current.gradient @ trial.step))
    is_measurable = trial.predicted_reduction > _MIN_REDUCTION_ROUNDINGS * oracle.machine_epsilon * abs(current.value)
    if not (start.derivative < 0 and is_measurable):
        return trial, 1.0

    end = evaluate(1.0)
    is_good = current.value - end.value >= _GOOD_REDUCTION_RATIO * trial.predicted_reduction
    brackets_minimum = end.derivative > 0
    if is_good or not brackets_minimum:
        return trial, 1.0

    best = _minimize_in_bracket(evaluate, start, end)
    if best.fraction == 0:
        return trial, 1.0

    max_radius = _MAX_RADIUS_GROWTH * best.fraction * trial.scaled_length

    # The prediction becomes the measured decrease, so that the shorter step is accepted.
    shorter_trial = trial._replace(
        step=best.fraction * trial.step,
        radius=min(trial.radius, max_radius),
        predicted_reduction=np.float64(start.value - best.value),
        on_boundary=np.False_,
    )
    return shorter_trial, best.fraction


def _minimize_in_bracket(evaluate: Callable[[float], _LinePoint], start: _LinePoint, end: _LinePoint) -> _LinePoint:
    """Narrow the bracket from `start` to `end` around a minimum along a line, and return the lowest point found.

    The derivative must be negative at `start`. The search ends at a new lowest point whose derivative is a small
    fraction of the derivative at `start`.
    """
    low = start
    high = end
    best = min(low, high, key=lambda point: point.value)
    for _ in range(_MAX_TRIALS):
        point = evaluate(_interpolate_minimum(low, high))
        if point.value < best.value:
            best = point
            if abs(point.derivative) <= _MAX_DERIVATIVE_FRACTION * -start.derivative:
                break

        # Keep the minimum between `low`, where the value still falls, and `high`.
        if point.derivative < 0 and point.value <= low.value:
            low = point
        else:
            high = point
    return best


def _interpolate_minimum(low: _LinePoint, high: _LinePoint) -> float:
    """Estimate the step length of the minimum between the two ends of a bracket, from their values and derivatives.

    The estimate is the vertex of a parabola if a parabola fits, and otherwise the point where the tangents cross.
    """
    width = high.fraction - low.fraction
    derivative_change = high.derivative - low.derivative
    are_both_finite = np.isfinite(high.value + derivative_change)  # A sum is finite only if both terms are.
    can_interpolate = high.derivative > 0 and are_both_finite
    if not can_interpolate:
        return low.fraction + width / 2

    # The coordinate t runs from 0 at `low` to 1 at `high`. The tangents of a parabola cross at t = 0.5.
    t_crossing = (low.value - high.value + high.derivative * width) / (derivative_change * width)
    is_parabola = abs(t_crossing - 0.5) < _PARABOLA_TOLERANCE
    t_minimum = -low.derivative / derivative_change if is_parabola else t_crossing
    t_inside = float(np.clip(t_minimum, _MIN_DISTANCE_TO_ENDS, 1 - _MIN_DISTANCE_TO_ENDS))
    return low.fraction + width * t_inside
