"""The stages of a certificate in their order, cheap ones first: kinks, gradient, Hessian, spectrum, verdict."""

from __future__ import annotations

import jax.numpy as jnp
import numpy as np

from ..core.certificate import Verdict
from ..core.errors import InputError
from ..parts.kinks import Kinks
from ..parts.linalg import orthonormal_rows, row_basis
from . import nonsmooth
from .curvature import claimed, minimum, saddle
from .derivative_check import disagreement
from .examination import Examination, Finding
from .spectrum import Spectrum, dense_hessian, dense_spectrum, hessian_scale, lanczos_spectrum
from .stationarity import is_steep

__all__ = ["judge", "small_hessian"]

_SMALL = 256  # with up to so many variables the whole Hessian is computed at once, also to find its scale
_SCALE_STEPS = 16  # Lanczos steps to estimate the Hessian's scale
_DEPENDENT = 1e-9  # rows whose independent part is below this count as dependent
_NOT_FINITE = Finding(Verdict.INCONCLUSIVE, "the Hessian is not finite here")


def judge(at: Examination) -> Finding:
    """The verdict on the point of an examination."""
    if not np.isfinite(at.value):
        return Finding(Verdict.NOT_STATIONARY, "the value is not finite here", is_measured=True)
    if not np.isfinite(at.norm):
        return at.undecided("the gradient is not finite here")
    at.errors = at.problem.errors(at.point)
    at.calls += at.errors.calls
    at.facts.update(gradient_error=at.errors.gradient, product_error=at.errors.product)

    kinks = nonsmooth.kinks_around(at)
    if nonsmooth.can_cross(at, kinks):
        _estimate_scale(at)
        if early := nonsmooth.on_kinks(at, kinks):
            return early
        kinks = Kinks(kinks.radius)

    # Whether a gradient is small depends on the scale of the Hessian.
    whole = None
    if (hessian := small_hessian(at)) is not None:
        whole, _ = dense_spectrum(hessian, np.zeros((0, at.n), at.dtype))
        at.set_scale(whole.largest)
    else:
        _estimate_scale(at)
    if not np.isfinite(at.scale):
        return _NOT_FINITE
    if is_steep(at):
        return nonsmooth.sloped(at, kinks)
    _check_lower_bound(at)
    if kinks.on or kinks.unknown:
        return nonsmooth.on_a_kink(at, kinks)
    if at.settings.is_dense:
        _compute_hessian(at)
    if reason := disagreement(at, kinks.radius):
        return Finding(Verdict.INCONCLUSIVE, reason + at.way_out(at.lower_nearby()))
    return _by_curvature(at, whole, kinks.radius)


def small_hessian(at: Examination) -> np.ndarray | None:
    """The Hessian, where it is known or cheap."""
    if at.settings.is_dense and at.n <= _SMALL:
        _compute_hessian(at)
    return at.hessian


def _compute_hessian(at: Examination) -> None:
    if at.hessian is None:
        at.hessian, used = dense_hessian(at.problem, at.point, at.settings.report)
        at.calls += used


def _estimate_scale(at: Examination) -> None:
    scale, used = hessian_scale(at.problem, at.point, at.random, min(_SCALE_STEPS, at.n, at.settings.max_hvp // 2))
    at.calls += used
    at.set_scale(scale)


def _check_lower_bound(at: Examination) -> None:
    if at.bound is None or at.value >= at.bound:
        return
    # The declared bound may be less exact than the value.
    if at.bound - at.value > max(at.settings.tolerance * abs(at.bound), at.value_rounding(at.bound), at.value_noise):
        expected = f"a number that the objective never goes below; here it is {at.value}"
        raise InputError("lower_bound", at.bound, expected)


def _by_curvature(at: Examination, whole: Spectrum | None, smooth: float) -> Finding:
    """The verdict at a stationary point. `whole` is the spectrum of the Hessian, where that is known."""
    settings, facts, held = at.settings, at.facts, at.conditions
    deflate = _tangent_basis(at)
    symmetries = len(deflate)
    facts.update(symmetry_dimension=symmetries, failure_probability=settings.failure_probability)
    facts.update(dimension=at.n - symmetries)
    if symmetries == at.n:
        facts.update(symmetry_residual=0.0)
        return claimed(at, Verdict.MINIMUM_MODULO_SYMMETRY, "every direction is a symmetry", None, deflate)
    if held is not None:
        deflate = _basis_of([deflate, held.normals, held.asleep])
        facts.update(dimension=at.n - len(deflate))
        if len(deflate) == at.n:
            reason = "the value rises across kinks in all directions"
            return nonsmooth.units_asleep(at) or claimed(at, Verdict.LOCAL_MINIMUM, reason, None, deflate)

    if (hessian := at.hessian) is not None:
        spectrum, tangent = (whole, 0.0) if whole and not len(deflate) else dense_spectrum(hessian, deflate)
        for is_first in (True, False):
            if not abs(spectrum.rayleigh) <= settings.curvature_tolerance * at.scale:
                break
            free = nonsmooth.free_directions(at, hessian) if is_first else nonsmooth.shared_directions(at, spectrum)
            if len(free):
                deflate = _basis_of([deflate, free])
                symmetries = len(deflate) - (0 if held is None else len(_basis_of([held.normals, held.asleep])))
                facts.update(dimension=at.n - len(deflate), symmetry_dimension=symmetries)
                if len(deflate) == at.n:
                    reason = "every direction is a symmetry, or the value rises across a kink"
                    return claimed(at, Verdict.MINIMUM_MODULO_SYMMETRY, reason, None, deflate)
                spectrum, tangent = dense_spectrum(hessian, deflate)
    else:
        left = settings.max_hvp - int(at.calls.hvp)
        numbers = (at.scale, settings.curvature_tolerance, settings.failure_probability, left, settings.report)
        spectrum, tangent, used = lanczos_spectrum(at.problem, at.point, deflate, at.random, *numbers)
        at.calls += used
    if not spectrum.is_finite:
        return _NOT_FINITE

    limit = _record(at, spectrum)
    if symmetries and held is None:
        facts.update(symmetry_residual=tangent / at.scale)
        if tangent > limit + settings.tolerance * at.scale:
            got = f"tangents with ‖Ht‖/‖H‖ = {tangent / at.scale:.1e}"
            raise InputError("symmetry", got, "directions along which the objective is constant")
    if spectrum.rayleigh < -limit and spectrum.direction is not None:
        return saddle(at, spectrum.direction, spectrum.rayleigh, deflate)
    if spectrum.lower < -limit:
        reason = f"no negative curvature was found, but λ_min may be as low as {spectrum.lower:.2e}; raise max_hvp"
        return Finding(Verdict.INCONCLUSIVE, reason)
    beside = nonsmooth.beside_kinks(at, limit)
    if beside and beside.verdict is not Verdict.SECOND_ORDER_STATIONARY:
        return beside
    sure = "" if settings.is_dense else f" with probability at least {1 - settings.failure_probability:g}"
    found = minimum(at, spectrum, deflate, smooth, sure + at.where, lambda: nonsmooth.units_asleep(at))
    if beside and found.verdict is not Verdict.NOT_STATIONARY:
        facts.update(distance=None)
        return beside
    return found


def _record(at: Examination, spectrum: Spectrum) -> float:
    """Put a spectrum into the examination, and return the curvature that counts as zero."""
    at.set_scale(max(at.scale, abs(spectrum.largest), abs(spectrum.rayleigh)))
    limit = at.settings.curvature_tolerance * at.scale + at.errors.product
    spectrum.lower -= at.errors.product
    at.spectrum = spectrum
    names = ("rayleigh", "residual", "lower", "largest", "spread", "method")
    at.facts.update({name: getattr(spectrum, name) for name in names})
    at.facts.update(curvature_tolerance=limit, lanczos_steps=spectrum.steps or None)
    return limit


def _tangent_basis(at: Examination) -> np.ndarray:
    """Orthonormal real rows that span the declared tangents; shape (0, n) if there are none."""
    rows = None if at.subject.tangents is None else at.subject.tangents()
    if rows is None or not len(rows):
        return np.zeros((0, at.n), at.dtype)
    return np.asarray(orthonormal_rows(jnp.asarray(rows, at.dtype), float(np.sqrt(np.finfo(at.dtype).eps))))


def _basis_of(rows: list[np.ndarray]) -> np.ndarray:
    """Orthonormal rows that span all given ones."""
    return row_basis(np.concatenate([np.asarray(part, np.float64) for part in rows]), _DEPENDENT)
