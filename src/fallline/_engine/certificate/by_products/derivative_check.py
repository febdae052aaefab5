"""Does the Hessian describe the function? Its product with a random direction is compared with differences."""

import numpy as np

from .examination import Examination, draw_unit_vector
from .face import deflate

__all__ = ["describe_hessian_mismatch"]

_STEP_SHRINK_FACTOR = 1 / 32  # each further length of differences, relative to the one before
_MAX_DIFFERENCE_LENGTHS = 10
_MAX_RELATIVE_PRODUCT_ERROR = 0.1  # of the Hessian's norm; products with a larger error are useless
_GRADIENT_ERROR_IN_EPSILONS = 4  # the gradient's rounding error, relative to ‖H‖·‖x‖
_TRUNCATION_ALLOWANCE = 30  # times the relative step: the relative mismatch that higher derivatives may explain
_MAX_ROUNDING_FRACTION = 0.1  # of a mismatch; a difference with a larger rounding error cannot show whether it is gone


def describe_hessian_mismatch(examination: Examination, kink_distance: float) -> str:
    """Compare the Hessian with finite differences of the gradient, and describe any mismatch.

    The differences stay within `kink_distance`, the distance to the nearest known kink. If the Hessian itself comes
    from finite differences, only its estimated error is checked.

    Return a sentence for the certificate, or an empty string if the Hessian matches.
    """
    # The error of a Hessian–vector product is nonzero only if the product comes from finite differences.
    if examination.product_error > _MAX_RELATIVE_PRODUCT_ERROR * examination.hessian_norm:
        return (
            f"differences of the gradient are off by {examination.product_error:.1e}: a kink at this point, or "
            "functions too inexact for second derivatives"
        )

    # A Hessian that comes from finite differences cannot be checked against finite differences.
    if examination.product_error != 0:
        return ""

    mismatch = _measure_hessian_mismatch(examination, kink_distance)
    if not mismatch:
        return ""

    # If neighboring floats are farther apart than the required accuracy, the precision is to blame, and not a kink.
    float_spacing = examination.machine_epsilon * examination.point_norm
    required_accuracy = examination.step_tolerance / np.max(examination.face.units)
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

    Return the norm of the mismatch, or 0 if rounding errors and higher derivatives explain the mismatch at some step.
    """
    hessian_norm = examination.hessian_norm
    point_scale = examination.point_scale
    relative_step = examination.machine_epsilon ** (1 / 3)  # This relative step is the best for a central difference.
    first_step = min(relative_step * point_scale, kink_distance / 2)

    face = examination.face
    direction = draw_unit_vector(examination.random, examination.n)
    would_cross_bound = face.distances_to_bounds <= first_step * np.abs(direction)
    direction = deflate(np.where(would_cross_bound, 0, direction), face.normals)
    if not direction.any():
        return 0.0
    product = deflate(examination.hessian_times(direction), face.normals)

    def measure_mismatch(h: float) -> float:
        _, forward = examination.smooth_face.value_and_gradient(h * direction)
        _, backward = examination.smooth_face.value_and_gradient(-h * direction)
        return float(np.linalg.norm((forward - backward) / (2 * h) - product))

    # Accept a small mismatch, or a mismatch that halves with the step. At a kink, the mismatch would not fall.
    first_mismatch = measure_mismatch(first_step)
    crosses_weak_constraint = face.problem.constraints is not None and np.isnan(first_mismatch)
    if crosses_weak_constraint:  # It has no multiplier, so the face does not hold it.
        return 0.0
    tolerance = _TRUNCATION_ALLOWANCE * relative_step * max(hessian_norm, examination.machine_epsilon)
    is_within_tolerance = first_mismatch <= tolerance + _estimate_gradient_error(examination, point_scale) / first_step
    if is_within_tolerance or measure_mismatch(first_step / 2) <= 0.5 * first_mismatch:
        return 0.0

    # The Hessian may vary too fast for the first step, so try shorter steps. Accept a step whose mismatch is small and
    # at most half of the first mismatch. A huge first mismatch would be too easy to halve, so it is capped at ‖H‖.
    reference_mismatch = min(first_mismatch, hessian_norm) if np.isfinite(first_mismatch) else hessian_norm
    gradient_error = _estimate_gradient_error(examination, examination.point_norm)
    step = first_step
    for _ in range(_MAX_DIFFERENCE_LENGTHS):
        step *= _STEP_SHRINK_FACTOR
        rounding_error = gradient_error / step
        can_resolve_mismatch = rounding_error < _MAX_ROUNDING_FRACTION * reference_mismatch
        if not can_resolve_mismatch:
            break
        if measure_mismatch(step) <= min(tolerance + rounding_error, 0.5 * reference_mismatch):
            return 0.0
    return first_mismatch


def _estimate_gradient_error(examination: Examination, point_norm: float) -> float:
    """Estimate the gradient's error at a point of this norm, from rounding the point and from finite differences."""
    terms = examination.hessian_norm * point_norm + examination.face.gradient_terms
    return _GRADIENT_ERROR_IN_EPSILONS * examination.machine_epsilon * terms + examination.gradient_error
