"""Losses ℓ(p, y) of a prediction p that are convex, and what their proximal steps and their duals need.

| name     | targets | ℓ(p, y)             | θ ∈ ∂ℓ(p)                 | −ℓ*(−ν), with ν = −θ              |
|----------|---------|---------------------|---------------------------|-----------------------------------|
| squares  | numbers | (p − y)² / 2        | p − y                     | νy − ν²/2                         |
| hinge    | ±1      | max(1 − yp, 0)      | −y t, with t ∈ [0, 1]     | t, where ν = yt                   |
| logistic | ±1      | log(1 + exp(−yp))   | −y t, with t = σ(−yp)     | −t log t − (1 − t) log(1 − t)     |
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.scipy.linalg import cho_factor, cho_solve
from jax.scipy.special import entr
from jaxtyping import Array, Float

from ...parts._number_types import Count, Scalar

__all__ = [
    "LOSS_NAMES",
    "evaluate_dual_terms",
    "evaluate_loss_derivatives",
    "evaluate_losses",
    "make_loss_derivative_solver",
]

LOSS_NAMES = ("squares", "hinge", "logistic")

_NEWTON_STEPS = 12  # for one example of the logistic loss; they approach the root from one side

# For the hinge, coordinate descent ends after so many passes, or once a pass changes θ this much less than the first.
_MAX_HINGE_PASSES = 30
_PASS_TOLERANCE = 0.01

_Vector = Float[Array, " n"]


@functools.partial(jax.jit, static_argnames="loss")
def evaluate_losses(loss: str, p: _Vector, y: _Vector) -> _Vector:
    """Evaluate the loss ℓ of each prediction p for its target y."""
    if loss == "squares":
        return (p - y) ** 2 / 2
    if loss == "hinge":
        return jnp.maximum(1 - y * p, 0)
    return jax.nn.softplus(-y * p)


@functools.partial(jax.jit, static_argnames="loss")
def evaluate_loss_derivatives(loss: str, p: _Vector, y: _Vector) -> _Vector:
    """Evaluate the derivative θ of each loss by its prediction p. At the kink of the hinge it is 0."""
    if loss == "squares":
        return p - y
    if loss == "hinge":
        return -y * (y * p < 1)
    return -y * jax.nn.sigmoid(-y * p)


@functools.partial(jax.jit, static_argnames="loss")
def evaluate_dual_terms(loss: str, nu: _Vector, y: _Vector) -> _Vector:
    """Evaluate each example's term −ℓ*(−ν) of the dual objective, where ℓ* is the convex conjugate of its loss."""
    if loss == "squares":
        return nu * y - nu**2 / 2
    if loss == "hinge":
        return y * nu
    return entr(y * nu) + entr(1 - y * nu)


def make_loss_derivative_solver(
    loss: str, kernel: Float[Array, "n n"], y: _Vector
) -> Callable[[_Vector, _Vector], _Vector]:
    """Return a function `(p, guess)` that solves θ ∈ ∂ℓ(p − Kθ) for the loss's derivatives θ, where K is `kernel`.

    For squares this is a linear system, whose factor is computed once. Other losses use coordinate descent.
    """
    if loss == "squares":
        factor = cho_factor(kernel + jnp.eye(len(y), dtype=y.dtype))
        return lambda p, guess: cho_solve(factor, p - y)
    diagonal = jnp.maximum(jnp.diagonal(kernel), jnp.finfo(y.dtype).tiny)
    return functools.partial(_run_coordinate_descent, loss, kernel, diagonal, y)


class _CoordinateDescentState(NamedTuple):
    """The state of coordinate descent: θ, the predictions p − Kθ, and how far the last and the first pass moved θ."""

    num_passes: Count
    predictions: _Vector
    theta: _Vector
    last_change: Scalar
    first_change: Scalar


def _run_coordinate_descent(
    loss: str, kernel: Float[Array, "n n"], diagonal: _Vector, y: _Vector, p: _Vector, guess: _Vector
) -> _Vector:
    """Solve θ ∈ ∂ℓ(p − Kθ) approximately by coordinate descent, for the hinge or the logistic loss ℓ.

    The unknown θ has the derivative of the loss at each example, and starts at `guess`. The vector p has the
    predictions for θ = 0. K is `kernel`, and `diagonal` is its diagonal, made positive. A pass visits the examples in
    turn, and solves exactly for each θ_k. For labels y = ±1, θ_k = −y_k t with t in [0, 1].
    """

    def update_example(k: Array, carry: tuple[_Vector, _Vector]) -> tuple[_Vector, _Vector]:
        """Solve for θ_k with the others fixed, and keep the predictions p − Kθ up to date."""
        predictions, theta = carry

        # As a function of t, the example's margin is y_k (p − Kθ)_k = margin_from_others + K_kk t.
        margin_from_others = y[k] * (predictions[k] + diagonal[k] * theta[k])
        if loss == "hinge":
            # Solve for the margin 1, where the hinge has its kink, and clip t to its range.
            t = jnp.clip((1 - margin_from_others) / diagonal[k], 0, 1)
        else:
            t = _solve_logistic_example(margin_from_others, diagonal[k])
        change = -y[k] * t - theta[k]
        return predictions - change * kernel[k], theta.at[k].add(change)

    def run_pass(state: _CoordinateDescentState) -> _CoordinateDescentState:
        predictions, theta = jax.lax.fori_loop(0, len(y), update_example, (state.predictions, state.theta))
        change = jnp.max(jnp.abs(theta - state.theta))
        first_change = jnp.where(state.num_passes == 0, change, state.first_change)
        return _CoordinateDescentState(state.num_passes + 1, predictions, theta, change, first_change)

    # One pass is enough for the logistic loss. The hinge needs several passes, or ADMM stalls above the minimum.
    max_passes = _MAX_HINGE_PASSES if loss == "hinge" else 1

    def should_continue(state: _CoordinateDescentState) -> Array | bool:
        """Go on until a pass changes θ much less than the first did."""
        return (state.num_passes < max_passes) & (state.last_change > _PASS_TOLERANCE * state.first_change)

    # The initial changes 1 and 0 only make sure that the first pass runs.
    start = _CoordinateDescentState(
        num_passes=0, predictions=p - kernel @ guess, theta=guess, last_change=1.0, first_change=0.0
    )
    return jax.lax.while_loop(should_continue, run_pass, start).theta


def _solve_logistic_example(base_margin: Array, gain: Array) -> Array:
    """Solve t = σ(−margin) with margin = `base_margin` + `gain` t, by Newton's method in the margin."""
    # Start between the root and the inflection at 0, from where Newton's method converges monotonically.
    has_positive_root = base_margin + gain / 2 >= 0
    margin = jnp.where(has_positive_root, jnp.maximum(base_margin, 0), jnp.minimum(base_margin + gain, 0))
    for _ in range(_NEWTON_STEPS):
        t = jax.nn.sigmoid(-margin)
        margin -= (margin - base_margin - gain * t) / (1 + gain * t * (1 - t))
    return jax.nn.sigmoid(-margin)
