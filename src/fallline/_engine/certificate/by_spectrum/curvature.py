"""Confirm the verdict of a Hessian's spectrum by values: along negative curvature, and around a minimum."""

from __future__ import annotations

import numpy as np

from ...._deprecated import serve_old_names
from ....core.results.certificate import Verdict
from ...rounding import SUM_ERROR_IN_EPSILONS
from ..rule import CurvatureDescent, Finding, judge_curvature_descent
from .examination import Examination
from .newton_step import NewtonStep, take_newton_step
from .spectrum import Spectrum
from .stationarity import NegligibleGainReason, explain_negligible_gain, find_first_order_descent, report_remaining_gain
from .value_search import DescentStep

__all__ = ["confirm_by_value_search", "examine_newton_step", "judge_negative_curvature", "search_negative_curvature"]

_NOISE_MARGIN = 3  # since a search picks the most favorable of many rounding errors
_MIN_DEPTH_FRACTION = 1e-3  # a gain below this fraction of the depth of the valley under a saddle does not count


def examine_newton_step(examination: Examination, spectrum: Spectrum, deflated_rows: np.ndarray) -> NewtonStep:
    """Newton's step from the examined point, orthogonal to the rows of `deflated_rows`."""
    newton_step, calls = take_newton_step(
        examination.derivatives,
        examination.point,
        examination.gradient,
        spectrum,
        deflated_rows,
        examination.gradient_noise,
        examination.random,
    )
    examination.calls += calls
    return newton_step


def judge_negative_curvature(
    examination: Examination, v: np.ndarray, curvature: float, deflated_rows: np.ndarray | None = None
) -> Finding:
    """The verdict for negative curvature along `v`."""
    return judge_curvature_descent(search_negative_curvature(examination, v, curvature, deflated_rows))


def search_negative_curvature(
    examination: Examination, v: np.ndarray, curvature: float, deflated_rows: np.ndarray | None = None
) -> CurvatureDescent:
    """Search along a direction `v` of negative curvature, and tell whether the curvature or the gradient lowers f.

    The point is a saddle only if the curvature is the cause. A lower point is recorded in `examination`.

    **Arguments:**
    - `curvature`: vᵀHv in the examination's variables, which may be rescaled.
    - `deflated_rows`: directions to ignore, such as symmetries. If they are given, Newton's step tests the gradient in
      all other directions. If they are None, the gradient is tested only along `v`.

    Return the curvature in the user's units, and whether a lower value exists. If the gradient is the cause, the
    result's `remaining_decrease` holds a `Finding` with the verdict "not stationary".
    """
    v_in_user_units = v / examination.examined.user_unit_lengths
    user_curvature = curvature / float(np.sum(v_in_user_units**2))

    descent, has_line_minimum = _search_both_ways(examination, v)
    rounding_error = SUM_ERROR_IN_EPSILONS * examination.machine_epsilon * abs(examination.value)
    is_significant = descent.decrease > rounding_error
    if not is_significant:
        return CurvatureDescent(user_curvature, has_lower_value=False)

    is_due_to_slope = _is_descent_due_to_gradient(examination, descent, curvature)
    spectrum = examination.spectrum
    if deflated_rows is not None and spectrum is not None and spectrum.eigendecomposition is not None:
        newton_step = examine_newton_step(examination, spectrum, deflated_rows)
        not_stationary_finding = _check_gradient_in_all_directions(
            examination, newton_step, descent, falls_by_slope=is_due_to_slope, has_line_minimum=has_line_minimum
        )
    else:
        examination.record_descent(descent)
        not_stationary_finding = _blame_gradient(holds_in_any_units=False) if is_due_to_slope else None
    return CurvatureDescent(user_curvature, has_lower_value=True, remaining_decrease=not_stationary_finding)


def _check_gradient_in_all_directions(
    examination: Examination,
    newton_step: NewtonStep,
    descent: DescentStep,
    *,
    falls_by_slope: bool,
    has_line_minimum: bool,
) -> Finding | None:
    """Return "not stationary" if the gradient lowers the value at a suspected saddle, and None at a true saddle.

    In both cases a lower point is recorded in `examination`. The gradient is tested by Newton's step, by the slope
    along the negative curvature, and by a line search in the directions of zero curvature.

    **Arguments:**
    - `descent`: the best step along the direction of negative curvature.
    - `falls_by_slope`: whether the slope along that direction explains the decrease.
    - `has_line_minimum`: whether `descent` ends at a minimum along its line. If so, decreases that are much smaller
      than `descent.decrease` are ignored.
    """
    negligible_decrease = _MIN_DEPTH_FRACTION * descent.decrease if has_line_minimum else 0.0

    # Find a reason to ignore the decrease (gain) that Newton's step predicts. VALUE means that the decrease is too
    # small to matter, and ROUNDING that rounding errors explain it. None means that there is no such reason.
    if newton_step.predicted_decrease <= negligible_decrease:
        reason_to_ignore = NegligibleGainReason.VALUE
    else:
        reason_to_ignore = explain_negligible_gain(examination, newton_step, has_scale=has_line_minimum)
    is_newton_decrease_significant = reason_to_ignore is None
    is_slope_above_rounding = reason_to_ignore is not NegligibleGainReason.ROUNDING
    if is_newton_decrease_significant or (falls_by_slope and is_slope_above_rounding):
        examination.record_descent(descent)
        return _blame_gradient(holds_in_any_units=is_newton_decrease_significant)

    # Newton's step leaves out the directions without curvature, so a line search covers these directions.
    zero_curvature_descent = find_first_order_descent(
        examination, directions=[], newton=newton_step, has_scale=has_line_minimum
    )
    if zero_curvature_descent is not None and zero_curvature_descent.decrease > negligible_decrease:
        examination.record_descent(zero_curvature_descent)
        return report_remaining_gain(examination, zero_curvature_descent.decrease)

    examination.record_descent(descent)
    return None


def _blame_gradient(*, holds_in_any_units: bool) -> Finding:
    """Return the finding for a point that has negative curvature, but is no saddle because its gradient is not 0."""
    reason = "negative curvature, but the value falls because of the gradient: keep minimizing"
    return Finding(Verdict.NOT_STATIONARY, reason, holds_in_any_units=holds_in_any_units)


def _search_both_ways(examination: Examination, direction: np.ndarray) -> tuple[DescentStep, bool]:
    """Try steps of both signs along a direction. Return the best step, and whether that step ends in a valley.

    The step ends in a valley if the next longer step has a finite value, which is then no lower.
    """
    trial_steps = examination.trial_steps  # They run from long to short.
    steps = np.concatenate([trial_steps, -trial_steps])
    (decreases,) = examination.measure_decreases(direction[None], steps)
    best = int(np.argmax(decreases))

    has_longer_step = best % len(trial_steps) > 0
    has_valley = has_longer_step and bool(np.isfinite(decreases[best - 1]))
    return DescentStep(direction, step=float(steps[best]), decrease=float(decreases[best])), has_valley


def _is_descent_due_to_gradient(examination: Examination, descent: DescentStep, curvature: float) -> bool:
    """Return whether the gradient, rather than the negative `curvature`, causes the decrease along a direction.

    That is so if the slope explains half of the decrease, or if the stationary point along the direction is far.
    """
    direction = np.asarray(descent.direction, np.float64)
    slope = float(direction @ np.asarray(examination.gradient, np.float64))
    min_size = float(np.min(examination.examined.user_unit_lengths))
    point_size = max(abs(float(direction @ examination.flat_point)), min_size)

    is_stationary_point_far = abs(slope / curvature) > max(examination.step_tolerance, 0.1) * point_size
    explains_half = descent.decrease < -2 * slope * descent.step
    return explains_half or is_stationary_point_far


def confirm_by_value_search(
    examination: Examination, verdict: Verdict, reason: str, newton_step: NewtonStep | None, deflated_rows: np.ndarray
) -> Finding:
    """Confirm a verdict by a search for lower values around the point.

    A lower value makes the verdict of a minimum "inconclusive". A decrease of up to twice the prediction of
    `newton_step` is expected, and does not count. The search includes the directions in `deflated_rows`.
    """
    known_gain = 0.0 if newton_step is None else 2 * newton_step.predicted_decrease
    lower_point = examination.find_lower_point_nearby(deflated_rows, known_gain) or _search_weak_curvature(examination)
    descent_note = examination.record_descent(lower_point)
    if lower_point is not None and verdict is not Verdict.SECOND_ORDER_STATIONARY:
        contradiction = f"the derivatives indicate a {verdict}{descent_note}"
        return Finding(Verdict.INCONCLUSIVE, contradiction, holds_in_any_units=True)

    if newton_step is not None and newton_step.proves_minimum:
        examination.certificate_fields.update(distance=newton_step.distance_to_minimum)
    return Finding(verdict, reason + descent_note)


def _search_weak_curvature(examination: Examination) -> DescentStep | None:
    """Return a step along a negative curvature within the tolerance, if it lowers the value clearly.

    Such saddles are common in factorizations of raw data. A small problem leaves them by its restarts nearby.
    """
    spectrum = examination.spectrum
    if examination.host is None or spectrum is None or spectrum.direction is None or spectrum.least_curvature >= 0:
        return None
    descent, _ = _search_both_ways(examination, spectrum.direction)
    value_error = examination.rise_from_rounding(1) + examination.value_noise
    min_decrease = examination.settings.tolerance * abs(examination.value) + _NOISE_MARGIN * value_error
    return descent if descent.decrease > min_decrease else None


serve_old_names(__name__)
