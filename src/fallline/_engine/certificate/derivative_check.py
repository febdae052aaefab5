"""Does the Hessian describe the function? Its product with a random direction is compared with differences."""

from __future__ import annotations

import numpy as np

from ...core.results.calls import Calls
from .examination import Examination
from .newton_step import shifted_value_and_gradient
from .spectrum import draw_unit_vectors

__all__ = ["describe_hessian_mismatch"]

_STEP_SHRINK_FACTOR = 1 / 32  # each further length of differences, relative to the one before
_MAX_DIFFERENCE_LENGTHS = 10
_MAX_RELATIVE_PRODUCT_ERROR = 0.1  # of the Hessian's norm; products with a larger error are useless
_GRADIENT_ERROR_IN_EPSILONS = 4  # the gradient's rounding error, relative to ‖H‖·‖x‖
_TRUNCATION_ALLOWANCE = 30  # times the relative step: the relative mismatch that higher derivatives may explain
_MAX_ROUNDING_FRACTION = 0.1  # of a mismatch; a difference with a larger rounding error cannot show whether it is gone


def describe_hessian_mismatch(examination: Examination, kink_distance: float) -> str:
    """Compare the Hessian with finite differences of the gradient, and describe any mismatch.

    The differences stay within `kink_distance`, the distance to the nearest known kink.

    Return a sentence for the certificate, or an empty string if the Hessian matches.
    """
    hvp_error = examination.derivative_errors.product  # the error of a Hessian–vector product; 0 with exact derivatives
    if hvp_error > _MAX_RELATIVE_PRODUCT_ERROR * examination.hessian_norm:
        return (
            f"differences of the gradient are off by {hvp_error:.1e}: a kink at this point, or functions "
            "too inexact for second derivatives"
        )

    # A Hessian that comes from finite differences cannot be checked against finite differences.
    is_hessian_from_differences = hvp_error != 0
    if is_hessian_from_differences:
        return ""

    mismatch = _measure_hessian_mismatch(examination, kink_distance)
    if not mismatch:
        return ""

    # If neighboring floats are farther apart than the required accuracy, the precision is to blame, and not a kink.
    float_spacing = examination.machine_epsilon * examination.point_norm
    unit_lengths = examination.examined.user_unit  # what a length of 1 in the user's variables is after rescaling
    required_accuracy = examination.step_tolerance * np.min(unit_lengths)
    if float_spacing > required_accuracy:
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

    The step of the difference stays below half of `kink_distance`, the distance to the nearest kink.

    Return the norm of the mismatch, or 0 if rounding errors and higher derivatives explain the mismatch at some step.
    """
    eps = examination.machine_epsilon
    hessian_norm = examination.hessian_norm
    norm_at_least_one = examination.point_scale
    relative_step = eps ** (1 / 3)  # This relative step is the best for a central difference.
    first_step = min(relative_step * norm_at_least_one, kink_distance / 2)

    (direction,) = draw_unit_vectors(examination.random, 1, examination.n, examination.dtype)
    distances_to_bounds = examination.examined.bound_distance
    would_cross_bound = distances_to_bounds <= first_step * np.abs(direction)
    direction[would_cross_bound] = 0
    if not direction.any():
        return 0.0
    product = examination.hessian_times(direction) if examination.hessian is None else examination.hessian @ direction

    def mismatch_at(h: float) -> float:
        return float(np.linalg.norm(_differentiate_gradient(examination, direction, h) - product))

    # For a smooth gradient, halving the step more than halves the mismatch. At a kink the mismatch does not fall.
    mismatch = mismatch_at(first_step)
    tolerance = _TRUNCATION_ALLOWANCE * relative_step * max(hessian_norm, eps)
    is_within_tolerance = mismatch <= tolerance + _estimate_gradient_error(examination, norm_at_least_one) / first_step
    if is_within_tolerance or mismatch_at(first_step / 2) <= 0.5 * mismatch:
        return 0.0

    # The Hessian may change over much shorter distances, so try shorter steps, with the true size of the point. A step
    # must halve the mismatch. The cap at ‖H‖ keeps a huge first mismatch from making that easy.
    mismatch_to_halve = min(mismatch, hessian_norm) if np.isfinite(mismatch) else hessian_norm
    gradient_error = _estimate_gradient_error(examination, examination.point_norm)
    step = first_step
    for _ in range(_MAX_DIFFERENCE_LENGTHS):
        step *= _STEP_SHRINK_FACTOR
        rounding_error = gradient_error / step
        can_resolve_mismatch = rounding_error < _MAX_ROUNDING_FRACTION * mismatch_to_halve
        if not can_resolve_mismatch:
            break
        if mismatch_at(step) <= min(tolerance + rounding_error, 0.5 * mismatch_to_halve):
            return 0.0
    return mismatch


def _estimate_gradient_error(examination: Examination, point_norm: float) -> float:
    """Estimate the gradient's error at a point of this norm, from rounding the point and from finite differences."""
    rounding_error = _GRADIENT_ERROR_IN_EPSILONS * examination.machine_epsilon * examination.hessian_norm * point_norm
    return rounding_error + examination.derivative_errors.gradient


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
