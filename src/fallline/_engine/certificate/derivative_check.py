"""Does the Hessian describe the function? Its product with a random direction is compared with differences."""

from __future__ import annotations

import numpy as np

from ...core.results.calls import Calls
from .examination import Examination
from .newton_step import shifted_value_and_gradient
from .spectrum import draw_unit_vectors

__all__ = ["describe_hessian_mismatch"]

_STEP_FACTOR = 1 / 32  # each further length of differences, relative to the one before
_MAX_DIFFERENCE_LENGTHS = 10


def describe_hessian_mismatch(examination: Examination, kink_distance: float) -> str:
    """Compare the Hessian with finite differences of the gradient, and describe any mismatch.

    The differences stay within `kink_distance`, the distance to the nearest known kink.

    Return a sentence for the certificate, or an empty string if the Hessian matches.
    """
    # The error of a Hessian–vector product is nonzero only if the Hessian itself comes from finite differences.
    product_error = examination.derivative_errors.product
    if product_error > 0.1 * examination.hessian_norm:
        return (
            f"differences of the gradient are off by {product_error:.1e}: a kink at this point, or functions "
            "too inexact for second derivatives"
        )
    if product_error:
        return ""

    mismatch = _measure_hessian_mismatch(examination, kink_distance)
    if not mismatch:
        return ""

    # If the spacing of floats at the point exceeds the step tolerance, the precision is to blame, and not a kink.
    float_spacing = examination.machine_epsilon * examination.point_norm
    if float_spacing > examination.step_tolerance * np.min(examination.examined.user_unit):
        return (
            f"{examination.dtype} does not resolve a point of size {examination.point_norm:.1e} finely enough: "
            "shift the origin"
        )
    return (
        f"Hessian and differences of the gradient disagree by {mismatch:.1e}: a kink at this point, or a formula "
        "such as abs(z)**2 at z = 0 that JAX differentiates wrongly (write z.real**2 + z.imag**2)"
    )


def _measure_hessian_mismatch(examination: Examination, kink_distance: float) -> float:
    """Compare the Hessian's product with a random direction to a central difference of the gradient.

    The step h of the difference stays below half of `kink_distance`, the distance to the nearest kink.

    Return the norm of the mismatch, or 0 if rounding errors and higher derivatives explain the mismatch at some h.
    """
    eps = examination.machine_epsilon
    hessian_norm = examination.hessian_norm
    relative_step = eps ** (1 / 3)  # This relative step is the best for a central difference.
    h = min(relative_step * examination.point_scale, kink_distance / 2)

    (direction,) = draw_unit_vectors(examination.random, 1, examination.n, examination.dtype)
    would_cross_bound = examination.examined.bound_distance <= h * np.abs(direction)
    direction[would_cross_bound] = 0
    if not direction.any():
        return 0.0
    product = examination.hessian_times(direction) if examination.hessian is None else examination.hessian @ direction

    def mismatch_at(h: float) -> float:
        return float(np.linalg.norm(_differentiate_gradient(examination, direction, h) - product))

    def rounding_error_at(h: float, point_size: float) -> float:
        return (4 * eps * hessian_norm * point_size + examination.derivative_errors.gradient) / h

    # For a smooth gradient the error of the difference falls like h². At a kink the error does not fall.
    mismatch = mismatch_at(h)
    tolerance = 30 * relative_step * max(hessian_norm, eps)
    is_within_tolerance = mismatch <= tolerance + rounding_error_at(h, examination.point_scale)
    if is_within_tolerance or mismatch_at(h / 2) <= 0.5 * mismatch:
        return 0.0

    # The Hessian may change over much shorter distances than the size of the point, so try shorter steps.
    capped_mismatch = min(mismatch, hessian_norm) if np.isfinite(mismatch) else hessian_norm
    for _ in range(_MAX_DIFFERENCE_LENGTHS):
        h *= _STEP_FACTOR
        rounding_error = rounding_error_at(h, examination.point_norm)
        can_resolve_mismatch = rounding_error < 0.1 * capped_mismatch
        if not can_resolve_mismatch:
            break
        if mismatch_at(h) <= min(tolerance + rounding_error, 0.5 * capped_mismatch):
            return 0.0
    return mismatch


def _differentiate_gradient(examination: Examination, direction: np.ndarray, h: float) -> np.ndarray:
    """Return the central difference (∇f(x + h · direction) − ∇f(x − h · direction)) / 2h at the examined point x."""

    def gradient_at(length: float) -> np.ndarray:
        step = examination.dtype.type(length) * direction
        _, gradient, _ = shifted_value_and_gradient(examination.problem, examination.point, step)
        return np.asarray(gradient)

    forward = gradient_at(h)
    backward = gradient_at(-h)
    examination.calls += Calls(gradient=2)
    return (forward.astype(np.float64) - backward) / (2 * h)
