"""The trust-region step for many variables, from products with the Hessian, for NumPy's arrays or JAX's."""

from collections.abc import Callable

import numpy as np

from ...parts.backends import backend_of
from ...parts.trust_region import truncated_step
from .step import Array, Box, Iterate, TrialStep, smallest_normal

__all__ = ["equilibrating_scale", "truncated_cg_step"]

_MAX_CG_STEPS = 500  # of conjugate gradients for one step; beyond, a new model is worth more
_NUM_PROBES = 4  # random vectors that estimate the norms of the rows to about a third
_MAX_CG_TOLERANCE = 0.1  # the relative residual at which conjugate gradients stop far from a solution
_FINAL_CG_TOLERANCE = 1e-3  # It shows a slope with a millionth of the largest curvature, the limit of float32.


def equilibrating_scale(hessian_product: Callable[[Array], Array], scale: Array, sweeps: int) -> tuple[Array, int]:
    """Improve the variables' `scale` D, so that the rows of D⁻¹HD⁻¹ get equal norms (Bradley and Murray 2011).

    Each of the `sweeps` estimates the row norms from a few products of the Hessian H with random signs. It then
    multiplies D by the square roots of the norms. Every call uses the same signs, so that D converges if H does.

    Return D and the number of products.
    """
    xp, select, _, while_loop = backend_of(scale)
    signs = xp.asarray(np.random.default_rng(0).choice(np.array([-1, 1], np.int8), (_NUM_PROBES, len(scale))))
    num_products = sweeps * _NUM_PROBES

    def has_products_left(state: tuple[Array, Array, Array]) -> Array:
        count, _, _ = state
        return count < num_products

    def add_product(state: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        """Add one squared product to the sums. At the end of a sweep, update the scale and clear the sums."""
        count, old_scale, old_sums = state
        sums = old_sums + (hessian_product(signs[count % _NUM_PROBES] / old_scale) / old_scale) ** 2

        row_norms = xp.sqrt(sums / _NUM_PROBES)
        improved_scale = old_scale * xp.sqrt(xp.where((row_norms > 0) & xp.isfinite(row_norms), row_norms, 1))
        ends_sweep = count % _NUM_PROBES == _NUM_PROBES - 1
        next_count = count + 1
        next_scale, next_sums = select(ends_sweep, (improved_scale, xp.zeros_like(sums)), (old_scale, sums))
        return next_count, next_scale, next_sums

    _, final_scale, _ = while_loop(has_products_left, add_product, (xp.int32(0), scale, xp.zeros_like(scale)))
    return final_scale, num_products


def truncated_cg_step(
    box: Box, current: Iterate, hessian_product: Callable[[Array], Array], scale: Array, min_gain: Array = 0.0
) -> tuple[TrialStep, Array]:
    """Compute a trust-region step by Steihaug's truncated conjugate gradients, and project it onto the bounds.

    The trust region is a ball in the variables multiplied by `scale`. A step is solved accurately if the gradient alone
    promises less than `min_gain`: a loose one would only remove the rounding errors across a valley, and end the run.

    Return the trial step and the number of products with the Hessian.
    """
    backend = backend_of(current.x)
    xp = backend.xp
    is_free = box.is_free(current.x, current.gradient)
    projected_gradient = box.projected_gradient(current.x, current.gradient)
    scaled_gradient = projected_gradient / scale

    def scaled_product(v: Array) -> Array:
        return is_free * hessian_product(is_free * v / scale) / scale

    gradient_norm = xp.linalg.norm(scaled_gradient)
    has_radius = current.radius > 0  # The radius is 0 before the first step.
    radius = backend.select(has_radius, current.radius, gradient_norm)

    # This relative residual gives superlinear convergence (Nocedal and Wright, Theorem 7.2).
    relative_gradient_norm = xp.linalg.norm(projected_gradient) / current.first_gradient_norm
    max_tolerance = xp.where(gradient_norm**2 < min_gain, _FINAL_CG_TOLERANCE, _MAX_CG_TOLERANCE)
    relative_tolerance = xp.minimum(max_tolerance, xp.sqrt(relative_gradient_norm))
    scaled_step, reduction_without_bounds, on_boundary, num_products = truncated_step(
        scaled_product, scaled_gradient, radius, relative_tolerance, _MAX_CG_STEPS
    )

    reduction = reduction_without_bounds
    if box.has_bounds:
        scaled_step = (xp.clip(current.x + scaled_step / scale, box.lower, box.upper) - current.x) * scale
        reduction = -scaled_step @ (scaled_gradient + scaled_product(scaled_step) / 2)
        num_products = num_products + 1

    def newton_reduction_for(other_gradient: Array) -> Array:
        """Estimate the reduction of Newton's step for another gradient, in proportion to its squared norm."""
        squared_norm = ((other_gradient / scale) ** 2).sum()
        return reduction_without_bounds * squared_norm / xp.maximum(gradient_norm**2, smallest_normal(current.x))

    trial = TrialStep(
        step=scaled_step / scale,
        radius=radius,
        scaled_length=xp.linalg.norm(scaled_step),
        directional_derivative=scaled_step @ scaled_gradient,
        predicted_reduction=reduction,
        predicted_without_bounds=reduction_without_bounds,
        on_boundary=on_boundary,
        is_convex=~on_boundary,  # An interior step has met no negative curvature.
        # The test for convergence needs the reduction of a full Newton step. The computed step stands in for that step.
        newton_gain=reduction_without_bounds,
        newton_gain_for=newton_reduction_for,
    )
    return trial, num_products
