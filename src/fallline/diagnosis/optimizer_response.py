"""An Optax optimizer as a linear filter: how far do its steps go for a gradient, now and later?

Near its present state, an optimizer such as SGD with momentum, Adam or RMSProp moves each coordinate by
−R Σₖ cₖ g(t − k), with c₀ = 1 and cₖ₊₁ = ρ cₖ from k = 1 on. Along an eigenvector of R^½ H R^½ with eigenvalue a, a
quadratic loss is then stable exactly where a · C ≤ 2, with C = Σₖ (−1)ᵏ cₖ = 1 − c₁/(1 + ρ). For SGD with momentum β
that is ηλ ≤ 2(1 + β), for Adam 2(1 + β₁)/(1 − β₁) = 38 in the coordinates that it preconditions.

Source: J. M. Cohen et al., *Gradient Descent on Neural Networks Typically Occurs at the Edge of Stability*, ICLR 2021
(arXiv 2103.00065), appendix B for momentum; *Adaptive Gradient Methods at the Edge of Stability*, 2022 (arXiv
2207.14484), for Adam. Measuring the filter, in place of a formula for each optimizer, is our own.
"""

from __future__ import annotations

from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Bool, Float, PyTree

from ..core.arrays import trees

__all__ = ["Response", "optimizer_response"]

_TINY_GRADIENT = 1e-12  # whose square does not change the optimizer's averages
_MIN_MOMENTUM = 1e-5  # a smaller weight of the last gradient is rounding
_COUPLING_TOLERANCE = 1e-2  # relative effect of other coordinates on a step, up to which the filter counts as diagonal


class Response(NamedTuple):
    """`rates`: R for each coordinate, 0 where it is not finite; `alternating`: C; `total`: Σₖ cₖ.

    `is_linear` is False for optimizers whose step is no such filter (Muon, Shampoo, sign descent, an idle MultiSteps).
    """

    rates: Float[Array, " n"]
    alternating: Float[Array, ""]
    total: Float[Array, ""]
    is_linear: Bool[Array, ""]


def optimizer_response(update: optax.GradientTransformation, state: PyTree, x: PyTree) -> Response:
    """Measure how an Optax optimizer's updates depend on present and past gradients, as a linear filter.

    Starting from `state` at the parameters `x`, it runs three steps with gradients near 0, and differentiates their
    updates with respect to an impulse in the gradient of one step. `_fit_linear_filter` turns these responses into a
    rate for each coordinate and the coefficients of the momentum.
    """

    def respond(impulse_step: int, impulse: Array) -> list[Array]:
        """Return the derivatives of three consecutive updates along an impulse in the gradient of one of them."""
        present_state = state
        state_tangent = jax.tree.map(jnp.zeros_like, eqx.filter(state, eqx.is_inexact_array))
        derivatives: list[Array] = []
        for step in range(3):
            gradient_tangent = impulse if step == impulse_step else jnp.zeros_like(impulse)
            derivative, present_state, state_tangent = _differentiate_update(
                update, present_state, state_tangent, x, gradient_tangent
            )
            derivatives.append(derivative)
        return derivatives

    ones = jnp.ones(trees.flat_size(x), trees.real_dtype(x))

    # An impulse of alternating signs tests whether the coordinates are updated independently.
    alternating_signs = ones.at[::2].set(-1)
    return _fit_linear_filter(respond(0, ones), respond(1, ones), respond(2, ones), respond(0, alternating_signs)[0])


@jax.jit
def _fit_linear_filter(
    response_to_impulse_0: list[Array],
    response_to_impulse_1: list[Array],
    response_to_impulse_2: list[Array],
    response_to_signs: Array,
) -> Response:
    """Fit the filter update(t) = −R Σₖ cₖ gradient(t − k), with c₀ = 1 and cₖ = c₁ ρᵏ⁻¹, to impulse responses.

    `response_to_impulse_0`, `response_to_impulse_1` and `response_to_impulse_2` each have the updates of steps 0, 1 and
    2, in response to an impulse of ones at step
    0, 1 or 2. `response_to_signs` is the update of step 0 in response to an impulse of alternating signs. The result
    has the rates R, Σ (−1)ᵏ cₖ as `alternating`, and Σ cₖ as `total`.
    """
    # R drifts between steps, since averages of squares decay without gradients. Dividing a delayed response by the
    # immediate response at the same step cancels R.
    c1 = _finite_median(response_to_impulse_0[1] / response_to_impulse_1[1])
    c2 = _finite_median(response_to_impulse_0[2] / response_to_impulse_2[2])
    c1 = jnp.where(jnp.abs(c1) < _MIN_MOMENTUM, 0, c1)
    rho = jnp.where(c1 == 0, 0, c2 / jnp.where(c1 == 0, 1, c1))

    # The immediate responses at steps 0 and 1 are −R at these steps. Extrapolate geometrically back to the present.
    rates = -(response_to_impulse_0[0] ** 2) / response_to_impulse_1[1]
    is_valid = jnp.isfinite(rates) & (rates > 0)

    # If no coordinate acts on another, the signs of an impulse do not change the size of the response.
    size_ratio = _finite_median(jnp.abs(response_to_signs / response_to_impulse_0[0]))
    is_diagonal = jnp.abs(size_ratio - 1) < _COUPLING_TOLERANCE
    return Response(
        rates=jnp.where(is_valid, rates, 0),
        alternating=1 - c1 / (1 + rho),
        total=1 + c1 / (1 - rho),
        is_linear=jnp.any(is_valid) & is_diagonal & (rho >= 0) & (rho < 1),
    )


@eqx.filter_jit
def _differentiate_update(
    update: optax.GradientTransformation, state: PyTree, state_tangent: PyTree, x: PyTree, gradient_tangent: Array
) -> tuple[Array, PyTree, PyTree]:
    """Differentiate one step, at a gradient near 0, along tangents of the optimizer's state and of the gradient.

    Return the derivative of the update, the next state, and its tangent.
    """

    def step(state: PyTree, gradient: Array) -> tuple[Array, PyTree]:
        updates, next_state = update.update(trees.unflatten(gradient, x), state, x)
        return trees.flatten(updates), next_state

    gradient = jnp.full_like(gradient_tangent, _TINY_GRADIENT)
    outputs, tangents = eqx.filter_jvp(step, (state, gradient), (state_tangent, gradient_tangent))
    _, next_state = outputs
    derivative, next_state_tangent = tangents
    if derivative is None:  # the update depends on neither
        derivative = jnp.zeros_like(gradient_tangent)
    return derivative, next_state, next_state_tangent


def _finite_median(values: Array) -> Array:
    """Return the median of the finite entries."""
    return jnp.nanmedian(jnp.where(jnp.isfinite(values), values, jnp.nan))
