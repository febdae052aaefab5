"""Confirm the verdict of a Hessian's spectrum by values: along negative curvature, and around a minimum."""

import functools
from collections.abc import Callable

import numpy as np

from ..measurements import Finding, Shape
from ..rule import NO_LOWER_VALUE, describe_saddle
from .examination import DescentStep, Examination
from .newton_step import NewtonStep, take_newton_step
from .stationarity import NegligibleGainReason, explain_negligible_gain, find_first_order_descent, report_remaining_gain
from .value_search import find_lower_point_nearby

__all__ = ["FALLS_BY_GRADIENT", "confirm_by_value_search", "judge_negative_curvature"]

_NOISE_MARGIN = 3  # since a search picks the most favorable of many rounding errors
_MIN_DEPTH_FRACTION = 1e-3  # a gain below this fraction of the depth of the valley under a saddle does not count
_FIRST_DECREASE = 1e-2  # of the value: what the first step along negative curvature aims at
_MIN_DECREASE_IN_ROUNDINGS = 100  # A value near 0 may be mere rounding error, and its step would not move the point.
_MIN_MODEL_FRACTION = 0.25  # of the decrease that the curvature predicts; a step that gains less is too long
FALLS_BY_GRADIENT = Finding(
    Shape.SLOPED, "the curvature is negative, and the gradient is not yet zero: keep minimizing"
)


def judge_negative_curvature(
    examination: Examination, v: np.ndarray, curvature: float, deflated_rows: np.ndarray | None = None
) -> Finding:
    """Search along a direction `v` with `curvature` vᵀHv < 0. Report a saddle unless the gradient explains the fall.

    The gradient is tested by Newton's step orthogonal to `deflated_rows`, such as symmetries, if these rows and all
    eigenvectors are known, and else by a gradient step. `v` is in the variables x / units. A lower point is recorded.
    """
    user_curvature = curvature / float(np.sum((v * examination.face.units) ** 2))
    saddle = Finding(Shape.CURVES_DOWN, describe_saddle(user_curvature))

    descent, has_line_minimum = _search_both_ways(examination, v, curvature)
    if not descent.decrease > examination.summation_error:
        return NO_LOWER_VALUE
    examination.record_descent(descent)

    is_due_to_slope = _is_descent_due_to_slope(examination, descent, curvature)
    spectrum = examination.spectrum
    if deflated_rows is None or spectrum is None or spectrum.eigendecomposition is None:
        return FALLS_BY_GRADIENT if is_due_to_slope or _does_gradient_step_gain(examination, descent) else saddle
    newton_step = take_newton_step(examination, spectrum, deflated_rows)
    valley_depth = descent.decrease if has_line_minimum else 0.0
    return _check_stationarity(examination, newton_step, valley_depth, is_due_to_slope=is_due_to_slope) or saddle


def _does_gradient_step_gain(examination: Examination, descent: DescentStep) -> bool:
    """Return whether the least gain of a gradient step, ‖g‖² / 2‖H‖, counts beside the value and beside a `descent`."""
    min_gain = max(examination.settings.tolerance * abs(examination.value), _MIN_DEPTH_FRACTION * descent.decrease)
    return examination.gradient_norm > np.sqrt(2 * examination.hessian_norm * min_gain) + examination.gradient_noise


def _check_stationarity(
    examination: Examination, newton_step: NewtonStep, valley_depth: float, *, is_due_to_slope: bool
) -> Finding | None:
    """Return "not stationary" if the gradient lowers the value at a suspected saddle, and None at a true saddle.

    Along the negative curvature, the value falls by `valley_depth` to a minimum; that is 0 if there is none. The
    decrease that Newton's step predicts is judged on this scale. If the fall `is_due_to_slope`, even a negligible
    prediction refutes the saddle, unless it is only a rounding error.
    """
    has_scale = valley_depth > 0
    negligible_decrease = _MIN_DEPTH_FRACTION * valley_depth

    if newton_step.predicted_decrease <= negligible_decrease:
        why_negligible = NegligibleGainReason.VALUE
    else:
        why_negligible = explain_negligible_gain(examination, newton_step, has_scale=has_scale)
    is_significant = why_negligible is None
    if is_significant or (is_due_to_slope and why_negligible is not NegligibleGainReason.ROUNDING):
        return FALLS_BY_GRADIENT

    # Newton's step leaves out the directions without curvature, so a line search covers these directions.
    descent = find_first_order_descent(examination, directions=[], newton=newton_step, has_scale=has_scale)
    if descent is not None and descent.decrease > negligible_decrease:
        examination.record_descent(descent)
        return report_remaining_gain(examination, descent.decrease)
    return None


def _search_both_ways(examination: Examination, direction: np.ndarray, curvature: float) -> tuple[DescentStep, bool]:
    """Search both ways along negative curvature. Return the best step, and whether it ends in a valley."""
    searches = (_search_ray(examination, sign * direction, curvature) for sign in (1, -1))
    return max(searches, key=lambda search: search[0].decrease)


def _search_ray(examination: Examination, direction: np.ndarray, curvature: float) -> tuple[DescentStep, bool]:
    """Run a line search along a `direction` of negative `curvature`, over a grid of step lengths that double.

    Return the best step, and whether it ends in a valley: the next longer step has a finite value, which is no lower.
    """
    steps = examination.trial_steps

    @functools.cache
    def decrease_at(index: int) -> float:
        return examination.measure_decrease(steps[index] * direction) if 0 <= index < len(steps) else -np.inf

    # From a first guess, move to the better neighbor on the grid for as long as that lowers the value.
    best = _backtrack(examination, decrease_at, float(direction @ examination.gradient), curvature)
    while True:
        neighbor = max(best + 1, best - 1, key=decrease_at)
        if decrease_at(neighbor) <= max(decrease_at(best), 0):
            break
        best = neighbor
    ends_in_valley = bool(np.isfinite(decrease_at(best + 1)))
    return DescentStep(direction, float(steps[best]), decrease_at(best)), ends_in_valley


def _backtrack(examination: Examination, decrease_at: Callable[[int], float], slope: float, curvature: float) -> int:
    """Shorten a step t until the value falls by about −curvature · t² / 2. Return the index of the best trial step."""
    steps = examination.trial_steps  # ascending by factors of 2
    predicted = -curvature * steps**2 / 2
    is_unmeasurable = predicted < examination.summation_error + max(slope, 0) * steps

    # Begin with the longest step whose predicted decrease is a small fraction of the value.
    min_target = _MIN_DECREASE_IN_ROUNDINGS * examination.rise_from_rounding()
    target = max(_FIRST_DECREASE * abs(examination.value), min_target) if examination.value else np.inf
    is_short = (predicted <= target) & (steps <= examination.point_scale)
    first = max(int(np.count_nonzero(is_short)) - 1, 0)

    best = first
    for index in range(first, -1, -2):
        best = max(best, index, key=decrease_at)
        falls_as_predicted = decrease_at(index) >= _MIN_MODEL_FRACTION * predicted[index]
        if falls_as_predicted or is_unmeasurable[index]:
            break
    if decrease_at(best) <= 0 and examination.settings.has_cheap_hessian:  # Noise may hide short steps: try long ones.
        return max(range(first, len(steps)), key=decrease_at)
    return best


def _is_descent_due_to_slope(examination: Examination, descent: DescentStep, curvature: float) -> bool:
    """Return whether the gradient, rather than the negative `curvature`, causes the decrease along a direction.

    That is so if the slope explains half of the decrease, or if the stationary point along the direction is far.
    """
    direction = descent.direction
    slope = float(direction @ examination.gradient)
    min_size = 1 / float(np.max(examination.face.units))
    point_size = max(abs(float(direction @ examination.flat_point)), min_size)

    is_stationary_point_far = abs(slope / curvature) > max(examination.step_tolerance, 0.1) * point_size
    explains_half = descent.decrease < -2 * slope * descent.step
    return explains_half or is_stationary_point_far


def confirm_by_value_search(
    examination: Examination, finding: Finding, newton_step: NewtonStep | None, symmetries: np.ndarray | None
) -> Finding:
    """Confirm a finding by a search for lower values around the point.

    A lower value turns "minimum" into "inconclusive", but up to twice the decrease that `newton_step` predicts is
    expected. The search includes the rows of `symmetries`. A proved minimum also gets a bound on its distance.
    """
    if not np.isfinite(examination.rise_from_rounding()):  # No decrease could then count as significant.
        return Finding(Shape.UNKNOWN, "the point is so large that its errors overflow: there may be no minimum")
    known_gain = 0.0 if newton_step is None else 2 * newton_step.predicted_decrease
    is_smooth = examination.kink_state is None
    lower_point = find_lower_point_nearby(examination, symmetries, known_gain, trusts_curvature=is_smooth)
    if lower_point is None:
        lower_point = _search_weak_curvature(examination)
    descent_note = examination.record_descent(lower_point)
    if lower_point is not None and finding.is_minimum:
        return Finding(Shape.UNKNOWN, f"the derivatives indicate a minimum{descent_note}")

    if newton_step is not None and newton_step.proves_minimum:
        examination.measurements.distance = newton_step.distance_to_minimum * float(np.max(examination.face.units))
    return finding._replace(reason=finding.reason + descent_note)


def _search_weak_curvature(examination: Examination) -> DescentStep | None:
    """Return a step along a negative curvature within the tolerance, if it lowers the value clearly.

    Such saddles are common in factorizations of raw data.
    """
    spectrum = examination.spectrum
    if spectrum is None or spectrum.direction is None or spectrum.least_curvature >= -spectrum.rounding_error:
        return None
    descent, _ = _search_both_ways(examination, spectrum.direction, spectrum.least_curvature)
    value_error = examination.rise_from_rounding(1) + examination.value_noise
    min_decrease = examination.settings.tolerance * abs(examination.value) + _NOISE_MARGIN * value_error
    return descent if descent.decrease > min_decrease else None
