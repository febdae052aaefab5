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
    """`rates`: R for each coordinate, 0 where it is not finite; `momentum_factor`: C; `coefficient_sum`: Σₖ cₖ.

    For plain momentum β these are 1 / (1 + β) and 1 / (1 − β).

    `is_linear` is False for optimizers whose step is no such filter (Muon, Shampoo, sign descent, an idle MultiSteps).
    """

    rates: Float[Array, " n"]
    momentum_factor: Float[Array, ""]
    coefficient_sum: Float[Array, ""]
    is_linear: Bool[Array, ""]


def optimizer_response(update: optax.GradientTransformation, state: PyTree, x: PyTree) -> Response:
    """Model an Optax optimizer as a linear filter of its current and past gradients.

    `update` is the optimizer. It is linearized around gradients of 0, for three steps from `state` at the parameters
    `x`. An impulse is a small gradient in one of these steps, and its response is the resulting change of each step.
    The responses determine a learning rate for each coordinate, and the coefficients of the momentum.
    """

    def compute_impulse_response(impulse: Array, *, at_step: int) -> list[Array]:
        """Return how each of the three steps changes, to first order, if step `at_step` gets the gradient `impulse`."""
        current_state = state
        state_tangent = jax.tree.map(jnp.zeros_like, eqx.filter(state, eqx.is_inexact_array))
        derivatives: list[Array] = []

        # Three steps suffice to measure the rate, the weight of the momentum, and the momentum's decay.
        for step in range(3):
            gradient_tangent = impulse if step == at_step else jnp.zeros_like(impulse)
            current_state = jax.tree.map(_hold_count, current_state, state, is_leaf=_has_count)
            derivative, current_state, state_tangent = _differentiate_update(
                update, current_state, state_tangent, x, gradient_tangent
            )
            derivatives.append(derivative)
        return derivatives

    ones = jnp.ones(trees.flat_size(x), trees.real_dtype(x))

    # An impulse of alternating signs tests whether the coordinates are updated independently. Only its effect on step 0
    # is needed.
    alternating_signs = ones.at[::2].set(-1)
    return _fit_linear_filter(
        compute_impulse_response(ones, at_step=0),
        compute_impulse_response(ones, at_step=1),
        compute_impulse_response(ones, at_step=2),
        response_to_signs=compute_impulse_response(alternating_signs, at_step=0)[0],
    )


def _has_count(node: PyTree) -> bool:
    """Whether this is the state of a schedule, or of second moments with a bias correction."""
    fields = getattr(node, "_fields", ())
    return fields == ("count",) or {"count", "nu"} <= set(fields)


def _hold_count(node: PyTree, initial: PyTree) -> PyTree:
    """Keep a schedule at its present rate, and a bias correction at that of the last step, which raised its count."""
    if not _has_count(node):
        return node
    return node._replace(count=jnp.maximum(initial.count - ("nu" in node._fields), 0))


@jax.jit
def _fit_linear_filter(
    response_to_impulse_0: list[Array],
    response_to_impulse_1: list[Array],
    response_to_impulse_2: list[Array],
    response_to_signs: Array,
) -> Response:
    """Fit a linear filter with geometric momentum to an optimizer's impulse responses.

    With a rate R(t) for each coordinate, the filter is

        update(t) = −R(t) Σₖ cₖ gradient(t − k),  where c₀ = 1 and cₖ = c₁ ρᵏ⁻¹ for k ≥ 1.

    `response_to_impulse_j` is [update(0), update(1), update(2)] if gradient(j) is all ones and the others are 0.
    `response_to_signs` is the update of step 0 after a gradient of alternating signs at step 0.

    The result has the current R as `rates`. The sum Σ (−1)ᵏ cₖ determines the largest stable rate, and
    Σ cₖ is the gain for a constant gradient.
    """
    minus_r0, minus_r1_c1, minus_r2_c2 = response_to_impulse_0  # −R(0), −R(1) c₁ and −R(2) c₂
    _, minus_r1, _ = response_to_impulse_1  # −R(1)
    _, _, minus_r2 = response_to_impulse_2  # −R(2)

    measured_c1 = _finite_median(minus_r1_c1 / minus_r1)
    c2 = _finite_median(minus_r2_c2 / minus_r2)
    c1 = jnp.where(jnp.abs(measured_c1) < _MIN_MOMENTUM, 0, measured_c1)
    rho = jnp.where(c1 == 0, 0, c2 / jnp.where(c1 == 0, 1, c1))

    # The measured steps 0, 1 and 2 lie in the future, so the current rate is R(−1). With the counts held, R changes by
    # the same factor in each step, which gives R(−1) = R(0)² / R(1) = −(−R(0))² / (−R(1)).
    rates = -(minus_r0**2) / minus_r1
    is_valid = jnp.isfinite(rates) & (rates > 0)

    # If the coordinates are independent, the signs of an impulse do not change the size of the response.
    size_ratio = _finite_median(jnp.abs(response_to_signs / minus_r0))
    is_diagonal = jnp.abs(size_ratio - 1) < _COUPLING_TOLERANCE
    return Response(
        rates=jnp.where(is_valid, rates, 0),
        momentum_factor=1 - c1 / (1 + rho),
        coefficient_sum=1 + c1 / (1 - rho),
        # The filter describes the optimizer only if it has a rate, independent coordinates, and a decaying momentum.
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
