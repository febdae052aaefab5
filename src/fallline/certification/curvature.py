"""The second-order verdicts: a saddle from negative curvature, and a minimum from curvature and Newton's step."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np

from ..core.certificate import Verdict
from .examination import Examination, Finding
from .newton_step import Newton, newton
from .spectrum import Spectrum
from .stationarity import Negligible, descent, falling, has_arrived, negligible, unfinished
from .value_search import Lower

__all__ = ["claimed", "minimum", "saddle"]

_SHALLOW = 1e-3


def _newton(at: Examination, spectrum: Spectrum, deflate: np.ndarray) -> Newton:
    near, used = newton(at.problem, at.point, at.gradient, spectrum, deflate, at.gradient_noise, at.random)
    at.calls += used
    return near


def saddle(at: Examination, v: np.ndarray, curvature: float, deflate: np.ndarray | None = None) -> Finding:
    """The verdict for negative curvature along `v`: a saddle if the value falls there because of the curvature.

    With `deflate`, the directions that `at.spectrum` leaves out, the gradient is tested in all other directions too.
    """
    steps = np.concatenate([at.ladder, -at.ladder])
    falls = at.decreases(v[None], steps)[0]
    best = int(np.argmax(falls))
    step, decrease = float(steps[best]), float(falls[best])
    if not decrease > 100 * at.rounding * abs(at.value):
        reason = "negative curvature, but no step along it lowers the value by more than rounding"
        return Finding(Verdict.INCONCLUSIVE, reason)
    slope = float(np.asarray(v, np.float64) @ np.asarray(at.gradient, np.float64))
    away = abs(slope / curvature)  # the distance to the point where the slope along v would be zero
    place = max(abs(float(np.asarray(v, np.float64) @ at.flat)), float(np.min(at.subject.one)))
    is_off = decrease < -2 * slope * step or away > max(at.close, 0.1) * place
    is_measured = False
    if deflate is not None and at.spectrum is not None and at.spectrum.eigen is not None:
        near, which = _newton(at, at.spectrum, deflate), best % len(at.ladder)
        # Beside the depth of the valley below a saddle a gain is small too, if there is a valley.
        depth = decrease if which > 0 and np.isfinite(falls[best - 1]) else 0.0
        why = Negligible.VALUE if near.gain <= _SHALLOW * depth else negligible(at, near, has_scale=depth > 0)
        is_off, is_measured = why is None or (is_off and why is not Negligible.ROUNDING), why is None
        # Newton's step leaves out the flat directions.
        lower = None if is_off else descent(at, [], near, has_scale=depth > 0)
        if lower and lower.decrease > _SHALLOW * depth:
            at.way_out(lower)
            return unfinished(at, lower.decrease)
    at.way_out(Lower(v, step, decrease))
    if is_off:
        reason = "negative curvature, but the value falls because of the gradient: keep minimizing"
        return Finding(Verdict.NOT_STATIONARY, reason, is_measured)
    along = curvature / float(np.sum((v / at.subject.one) ** 2))
    return Finding(Verdict.STRICT_SADDLE, f"curvature {along:.3e} along v, and a step along it lowers the value")


def minimum(
    at: Examination,
    spectrum: Spectrum,
    deflate: np.ndarray,
    smooth: float,
    sure: str,
    objection: Callable[[], Finding | None],
) -> Finding:
    """The verdict where no curvature is negative: whether a minimum is near, and whether it is a global one.

    **Arguments:** `smooth`, the distance to the nearest kink; `sure`, what the reason adds about the curvature;
    `objection`, a last test before a local minimum is claimed.
    """
    if at.bound is not None and at.value <= at.bound:
        at.facts.update(value_tolerance=at.value_rounding(at.bound))
        return claimed(at, Verdict.GLOBAL_MINIMUM, "the value meets the declared lower bound", None, deflate)
    near = _newton(at, spectrum, deflate)
    why, is_flat = negligible(at, near), spectrum.lower <= 0
    if is_flat:
        if reason := at.endless() or falling(at):
            return Finding(Verdict.NOT_STATIONARY, reason)
        if lower := descent(at, [] if why else [near.step], near):
            at.way_out(lower)
            return unfinished(at, lower.decrease)
        least = at.settings.tolerance * abs(at.value) + at.rounding_rise(30)
        if why is None and at.value - near.value > max(least, 0.5 * near.gain):
            return unfinished(at, at.value - near.value)
    elif why is None:
        return unfinished(at, near.gain)
    if why is Negligible.ROUNDING and not near.proves:
        reason = (
            f"{at.dtype} does not suffice: rounding errors hide a decrease of {near.gain:.1e} from {at.value:.1e}; "
            "center and scale the variables"
        )
        return Finding(Verdict.INCONCLUSIVE, reason + ", or use float64" * (at.rounding > 1e-10), is_measured=True)
    if at.bound is not None:
        # Rounding errors, and what further steps could still lower the value by.
        met = min(at.value_rounding(at.bound) + 0.01 * near.gain, at.settings.most_excess)
        at.facts.update(value_tolerance=met)
        if why and has_arrived(at, near) and min(at.value, near.value) <= at.bound + met:
            return claimed(at, Verdict.GLOBAL_MINIMUM, "the value meets the declared lower bound", near, deflate)
    if is_flat:
        limit = at.facts["curvature_tolerance"]
        reason = f"no curvature is below −{limit:.1e}{sure}; higher derivatives decide along the flat directions"
        return claimed(at, Verdict.SECOND_ORDER_STATIONARY, reason, near, deflate)
    if not has_arrived(at, near):
        most = float(np.max(np.abs(near.step) / at.subject.one))
        reason = f"the gradient is small for the largest curvature, but a variable is still wrong by {most:.1e}"
        return Finding(Verdict.NOT_STATIONARY, f"{reason}: {at.endless() or 'keep minimizing'}")
    if not near.proves:
        reason = (
            f"all curvature is positive{sure}, but its relative change along Newton's step is {near.change:.2g}: "
            "it is not proved that a minimum is near"
        )
        return claimed(at, Verdict.SECOND_ORDER_STATIONARY, reason, near, deflate)
    if near.distance > smooth:
        reason = f"all curvature is positive{sure}, but there is a kink closer than the predicted minimum"
        return Finding(Verdict.INCONCLUSIVE, reason)
    verdict, where = Verdict.LOCAL_MINIMUM, ""
    if at.facts["symmetry_dimension"]:
        verdict, where = Verdict.MINIMUM_MODULO_SYMMETRY, " across the symmetry"
    return objection() or claimed(at, verdict, f"all curvature{where} is positive{sure}", near, deflate)


def claimed(at: Examination, verdict: Verdict, reason: str, near: Newton | None, deflate: np.ndarray) -> Finding:
    """The verdict, if no value around the point is lower; else "inconclusive"."""
    lower = at.lower_nearby(deflate, 0.0 if near is None else 2 * near.gain)
    if lower is not None and verdict is not Verdict.SECOND_ORDER_STATIONARY:
        return Finding(Verdict.INCONCLUSIVE, f"the derivatives indicate a {verdict}{at.way_out(lower)}", True)
    if near is not None and near.proves:
        at.facts.update(distance=near.distance)
    return Finding(verdict, reason + at.way_out(lower))
