"""Confirm the verdict of a Hessian's spectrum by values: along negative curvature, and around a minimum."""

from __future__ import annotations

import numpy as np

from ..._deprecated import serve_old_names
from ...core.results.certificate import Verdict
from .examination import Examination
from .newton_step import NewtonStep, take_newton_step
from .rule import CurvatureDescent, Finding, judge_curvature_descent
from .spectrum import Spectrum
from .stationarity import NegligibleGainReason, explain_negligible_gain, find_first_order_descent, report_remaining_gain
from .value_search import DescentStep

__all__ = ["confirm_by_value_search", "examine_newton_step", "judge_negative_curvature", "search_negative_curvature"]

_MIN_DEPTH_FRACTION = 1e-3  # a gain below this fraction of the depth of the valley under a saddle does not count


def examine_newton_step(examination: Examination, spectrum: Spectrum, deflated_rows: np.ndarray) -> NewtonStep:
    """Newton's step from the examined point, orthogonal to the rows of `deflated_rows`."""
    newton_step, calls = take_newton_step(
        examination.problem,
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

    `curvature` is vᵀHv in the examination's variables. `deflated_rows` are the directions that the spectrum leaves
    out. If they are given, the gradient is tested in all other directions too. A lower point is recorded in
    `examination`.

    The result has the curvature in the user's units. Its `remaining_decrease` is a "not stationary" finding if the
    gradient is the cause, and None at a true saddle.
    """
    user_curvature = curvature / float(np.sum((v / examination.examined.user_unit) ** 2))
    descent, has_valley = _search_both_ways(examination, v)
    is_significant = descent.decrease > 100 * examination.machine_epsilon * abs(examination.value)
    if not is_significant:
        return CurvatureDescent(user_curvature, has_lower_value=False)

    falls_by_gradient = _is_descent_due_to_gradient(examination, descent, curvature)
    has_newton_gain = False
    spectrum = examination.spectrum
    if deflated_rows is not None and spectrum is not None and spectrum.eigendecomposition is not None:
        # Newton's step shows what the gradient gains in all directions. A gain far below a valley's depth is ignored.
        newton_step = examine_newton_step(examination, spectrum, deflated_rows)
        min_gain = _MIN_DEPTH_FRACTION * descent.decrease if has_valley else 0.0
        if newton_step.predicted_decrease <= min_gain:
            why_negligible = NegligibleGainReason.VALUE
        else:
            why_negligible = explain_negligible_gain(examination, newton_step, has_scale=has_valley)
        has_newton_gain = why_negligible is None
        is_lost_in_rounding = why_negligible is NegligibleGainReason.ROUNDING
        falls_by_gradient = has_newton_gain or (falls_by_gradient and not is_lost_in_rounding)

        # Newton's step leaves out the flat directions, so these directions are searched by values.
        if not falls_by_gradient:
            flat_descent = find_first_order_descent(examination, [], newton_step, has_scale=has_valley)
            if flat_descent is not None and flat_descent.decrease > min_gain:
                examination.record_descent(flat_descent)
                finding = report_remaining_gain(examination, flat_descent.decrease)
                return CurvatureDescent(user_curvature, has_lower_value=True, remaining_decrease=finding)

    examination.record_descent(descent)
    if not falls_by_gradient:
        return CurvatureDescent(user_curvature, has_lower_value=True)
    reason = "negative curvature, but the value falls because of the gradient: keep minimizing"
    finding = Finding(Verdict.NOT_STATIONARY, reason, rests_on_values=has_newton_gain)
    return CurvatureDescent(user_curvature, has_lower_value=True, remaining_decrease=finding)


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
    min_size = float(np.min(examination.examined.user_unit))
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
    lower_point = examination.find_lower_point_nearby(deflated_rows, known_gain)
    descent_note = examination.record_descent(lower_point)
    if lower_point is not None and verdict is not Verdict.SECOND_ORDER_STATIONARY:
        contradiction = f"the derivatives indicate a {verdict}{descent_note}"
        return Finding(Verdict.INCONCLUSIVE, contradiction, rests_on_values=True)

    if newton_step is not None and newton_step.proves_minimum:
        examination.certificate_fields.update(distance=newton_step.distance_to_minimum)
    return Finding(verdict, reason + descent_note)


serve_old_names(__name__)
