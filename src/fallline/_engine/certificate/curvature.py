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
    """Search along a direction `v` of negative curvature, and tell whether that or the gradient lowers the value.

    `curvature` is vᵀHv in the examination's variables. With `deflated_rows`, the rows that the spectrum leaves out, the
    gradient is tested in all other directions too. A lower point is recorded in `examination`.

    The result has the curvature in the user's units. Its `remaining_decrease` is a "not stationary" finding if the
    gradient is the cause, and None at a true saddle.
    """
    user_curvature = curvature / float(np.sum((v / examination.examined.user_unit) ** 2))

    # Try steps of both signs. The trial steps run from long to short.
    steps = np.concatenate([examination.trial_steps, -examination.trial_steps])
    decreases = examination.measure_decreases(v[None], steps)[0]
    best = int(np.argmax(decreases))
    step = float(steps[best])
    decrease = float(decreases[best])
    if not decrease > 100 * examination.machine_epsilon * abs(examination.value):
        return CurvatureDescent(user_curvature, has_lower_value=False)

    # The gradient is the cause if it explains half of the decrease, or if the stationary point along v is far.
    slope = float(np.asarray(v, np.float64) @ np.asarray(examination.gradient, np.float64))
    size_along_v = max(
        abs(float(np.asarray(v, np.float64) @ examination.flat_point)), float(np.min(examination.examined.user_unit))
    )
    is_far = abs(slope / curvature) > max(examination.step_tolerance, 0.1) * size_along_v
    falls_by_gradient = decrease < -2 * slope * step or is_far

    is_measured = False
    if (
        deflated_rows is not None
        and examination.spectrum is not None
        and examination.spectrum.eigendecomposition is not None
    ):
        # If the next longer step is less good, there is a valley below the saddle. A gain that is small beside the
        # valley's depth does not count.
        has_valley = best % len(examination.trial_steps) > 0 and bool(np.isfinite(decreases[best - 1]))
        min_gain = _MIN_DEPTH_FRACTION * decrease if has_valley else 0.0
        newton_step = examine_newton_step(examination, examination.spectrum, deflated_rows)

        # Newton's step shows what the gradient gains in all directions. `excuse` says why that gain is negligible, and
        # is None if it counts.
        excuse = (
            NegligibleGainReason.VALUE
            if newton_step.predicted_decrease <= min_gain
            else explain_negligible_gain(examination, newton_step, has_scale=has_valley)
        )
        is_measured = excuse is None
        falls_by_gradient = excuse is None or (falls_by_gradient and excuse is not NegligibleGainReason.ROUNDING)

        # Newton's step leaves out the flat directions, so they are searched by values.
        lower = (
            None if falls_by_gradient else find_first_order_descent(examination, [], newton_step, has_scale=has_valley)
        )
        if lower is not None and lower.decrease > min_gain:
            examination.record_descent(lower)
            return CurvatureDescent(
                user_curvature,
                has_lower_value=True,
                remaining_decrease=report_remaining_gain(examination, lower.decrease),
            )

    examination.record_descent(DescentStep(v, step, decrease))
    if not falls_by_gradient:
        return CurvatureDescent(user_curvature, has_lower_value=True)
    reason = "negative curvature, but the value falls because of the gradient: keep minimizing"
    return CurvatureDescent(
        user_curvature, has_lower_value=True, remaining_decrease=Finding(Verdict.NOT_STATIONARY, reason, is_measured)
    )


def confirm_by_value_search(
    examination: Examination, verdict: Verdict, reason: str, newton_step: NewtonStep | None, deflated_rows: np.ndarray
) -> Finding:
    """Confirm a verdict by a search for lower values around the point. A minimum with one becomes "inconclusive"."""
    lower = examination.find_lower_point_nearby(
        deflated_rows, 0.0 if newton_step is None else 2 * newton_step.predicted_decrease
    )
    descent_note = examination.record_descent(lower)
    if lower is not None and verdict is not Verdict.SECOND_ORDER_STATIONARY:
        return Finding(
            Verdict.INCONCLUSIVE, f"the derivatives indicate a {verdict}{descent_note}", rests_on_values=True
        )
    if newton_step is not None and newton_step.proves_minimum:
        examination.certificate_fields.update(distance=newton_step.distance_to_minimum)
    return Finding(verdict, reason + descent_note)


serve_old_names(__name__)
