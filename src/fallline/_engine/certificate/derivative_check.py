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
    """Return a sentence for the certificate if the Hessian does not match differences of the gradient, and else "".

    `examination.derivative_errors.product` is the estimated error of a Hessian–vector product, which is 0 for exact
    derivatives. The differences stay within `kink_distance`, the distance to the nearest known kink.
    """
    if examination.derivative_errors.product > 0.1 * examination.hessian_norm:
        return (
            f"differences of the gradient are off by {examination.derivative_errors.product:.1e}: "
            "a kink at this point, or functions "
            "too inexact for second derivatives"
        )
    if examination.derivative_errors.product:  # the Hessian itself comes from differences, whose error was just tested
        return ""

    mismatch = _measure_hessian_mismatch(examination, kink_distance)
    if not mismatch:
        return ""

    # If the spacing of floats at the point exceeds the step tolerance, the precision is to blame, and not a kink.
    if examination.machine_epsilon * examination.point_norm > examination.step_tolerance * np.min(
        examination.examined.user_unit
    ):
        return (
            f"{examination.dtype} does not resolve a point of size {examination.point_norm:.1e} finely enough: "
            "shift the origin"
        )
    return (
        f"Hessian and differences of the gradient disagree by {mismatch:.1e}: a kink at this point, or a formula "
        "such as abs(z)**2 at z = 0 that JAX differentiates wrongly (write z.real**2 + z.imag**2)"
    )


def _measure_hessian_mismatch(examination: Examination, kink_distance: float) -> float:
    """Compare the Hessian's product with a random direction to a central difference of the gradient, with step h.

    Return the norm of their difference, or 0 if rounding and higher derivatives explain it at some h.
    `examination.machine_epsilon`
    is the machine epsilon, and `examination.point_scale` the size of the point. h stays below half of `kink_distance`,
    the distance to the nearest kink.
    """
    direction = draw_unit_vectors(examination.random, 1, examination.n, examination.dtype)[0]
    relative_step = examination.machine_epsilon ** (1 / 3)  # the best relative step of a central difference
    h = min(relative_step * examination.point_scale, kink_distance / 2)
    direction[examination.examined.bound_distance <= h * np.abs(direction)] = 0  # differences would cross a bound
    if not direction.any():
        return 0.0
    product = examination.hessian_times(direction) if examination.hessian is None else examination.hessian @ direction

    def error_at(h: float) -> float:
        """Return the distance between the product and the central difference of the gradient over ±h."""
        steps = (examination.dtype.type(length) * direction for length in (h, -h))
        forward, backward = (
            np.asarray(shifted_value_and_gradient(examination.problem, examination.point, step)[1]) for step in steps
        )
        examination.calls += Calls(gradient=2)
        return float(np.linalg.norm((forward.astype(np.float64) - backward) / (2 * h) - product))

    def rounding_at(h: float, point_size: float) -> float:
        """Return the rounding error of a difference over h, at a point of this size."""
        return (
            4 * examination.machine_epsilon * examination.hessian_norm * point_size
            + examination.derivative_errors.gradient
        ) / h

    # For a smooth gradient the error of the difference falls like h². At a kink it does not fall.
    mismatch = error_at(h)
    tolerance = 30 * relative_step * max(examination.hessian_norm, examination.machine_epsilon)
    if mismatch <= tolerance + rounding_at(h, examination.point_scale) or error_at(h / 2) <= 0.5 * mismatch:
        return 0.0

    # The Hessian may change over much shorter distances than the size of the point, so try shorter steps.
    unexplained_error = min(mismatch, examination.hessian_norm) if np.isfinite(mismatch) else examination.hessian_norm
    for _ in range(_MAX_DIFFERENCE_LENGTHS):
        h *= _STEP_FACTOR
        rounding_error = rounding_at(h, examination.point_norm)
        if not rounding_error < 0.1 * unexplained_error:  # rounding would now hide the mismatch
            break
        if error_at(h) <= min(tolerance + rounding_error, 0.5 * unexplained_error):
            return 0.0
    return mismatch
