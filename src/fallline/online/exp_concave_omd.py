"""Optimistic online mirror descent for exp-concave losses, in the norm of the gradients seen.

    H_t = (1 + βG²/2) I + (β/2) Σ_{s<t} g_s g_sᵀ,   β = ½ min(1 / (4GD), α)
    x_t = Π_t(x̂_t − H_t⁻¹ M_t),   x̂_{t+1} = Π_t(x̂_t − H_t⁻¹ g_t)

Π_t(y) is the point x of the set with the least (x − y)ᵀH_t(x − y), and the rest is as in `optimistic_omd`. Squares,
`(⟨a, x⟩ − b)²`, and logistic losses are exp-concave on a bounded set, though not strongly convex.

A round costs O(d³) for the eigenvalues of Σ g_s g_sᵀ, which serve the inverse and both projections, and O(d²) for each
step of a projection. The 1 in H_t has the unit of a loss over that of a squared point, so that it matters in which unit
losses are written: choose one in which GD is at least about 1.

Source: Chen et al., as for `optimistic_omd`.
"""

from __future__ import annotations

from collections.abc import Callable

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ..core.arrays import trees
from .learner import FeasibleSet, Learner, Rounds

__all__ = ["ExpConcaveOMD"]

_MAX_PROJECTION_STEPS = 1000  # bounds the time of a round where H is badly conditioned


class ExpConcaveState(eqx.Module):
    """The point x̂_t from which both steps of a round begin, and the statistics of the earlier gradients g_s.

    `eigenvalues` and `eigenvectors` (as columns) are those of Σ_{s<t} g_s g_sᵀ.
    """

    center: PyTree
    eigenvalues: Float[Array, " d"]
    eigenvectors: Float[Array, "d d"]
    rounds: Rounds


class ExpConcaveOMD(Learner):
    """Optimistic mirror descent for exp-concave losses. `optimistic_omd(exp_concavity=...)` builds it."""

    within: FeasibleSet
    exp_concavity: float | Array
    gradient_bound: float | Array = 0.0

    def begin(self, x: PyTree) -> ExpConcaveState:
        flat = trees.flatten(x)
        rounds = Rounds.begin(x, self.within, self.gradient_bound)
        return ExpConcaveState(x, jnp.zeros_like(flat), jnp.eye(flat.size, dtype=flat.dtype), rounds)

    def play(self, state: ExpConcaveState) -> PyTree:
        return self._take_projected_step(state, state.rounds.hint, state.rounds)

    def learn(self, state: ExpConcaveState, gradient: PyTree, hint: PyTree) -> ExpConcaveState:
        """Step along this round's gradient g, and add ggᵀ to the matrix that defines the norm."""
        center = self._take_projected_step(state, gradient, state.rounds.hearing(gradient))

        g = trees.flatten(gradient)
        outer_products = (state.eigenvectors * state.eigenvalues) @ state.eigenvectors.T + jnp.outer(g, g)
        values, vectors = jnp.linalg.eigh(outer_products)
        return ExpConcaveState(center, jnp.maximum(values, 0), vectors, state.rounds.after(gradient, hint))

    def _take_projected_step(self, state: ExpConcaveState, gradient: PyTree, rounds: Rounds) -> PyTree:
        """Step from `state.center` along −H⁻¹ gradient, and project the result onto the set in the norm of H.

            H = (1 + βG²/2) I + (β/2) Σ ggᵀ,    β = ½ min(1 / (4GD), α)

        The sum runs over the earlier gradients g, and G is their largest norm. D is the diameter of the set, and α is
        the exp-concavity of the losses.
        """
        max_gradient_norm = rounds.largest
        four_gd = 4 * max_gradient_norm * rounds.diameter
        safe_four_gd = jnp.where(four_gd > 0, four_gd, 1)  # G is 0 until a nonzero gradient arrives
        beta = jnp.minimum(1 / safe_four_gd, self.exp_concavity) / 2

        # The state holds the eigendecomposition of Σ ggᵀ, and H has the same eigenvectors.
        outer_product_eigenvalues, eigenvectors = state.eigenvalues, state.eigenvectors
        eigenvalues = 1 + beta / 2 * (max_gradient_norm**2 + outer_product_eigenvalues)
        direction = eigenvectors @ ((trees.flatten(gradient) @ eigenvectors) / eigenvalues)
        unprojected = trees.flatten(state.center) - direction

        def to_pytree(flat: Array) -> PyTree:
            """Give a flat vector the structure of a point, which is also the structure of the gradient."""
            return trees.unflatten(flat, gradient)

        def project_flat(flat: Array) -> Array:
            return trees.flatten(self._project(to_pytree(flat)))

        projected = project_in_matrix_norm(project_flat, unprojected, eigenvalues, eigenvectors)
        return to_pytree(projected)


def project_in_matrix_norm(
    project: Callable[[Array], Array],
    y: Float[Array, " d"],
    eigenvalues: Float[Array, " d"],
    eigenvectors: Float[Array, "d d"],
) -> Float[Array, " d"]:
    """Find the point x of a set that minimizes (x − y)ᵀH(x − y), by accelerated projected gradients.

    `project` is the Euclidean projection onto the set, and H is given by its eigendecomposition. With the condition
    number κ of H, the error falls by the factor 1 − 1/√κ in each step.
    """
    largest_eigenvalue = jnp.max(eigenvalues)
    rate = jnp.sqrt(jnp.min(eigenvalues) / largest_eigenvalue)  # 1/√κ
    momentum = (1 - rate) / (1 + rate)
    tolerance = 4 * jnp.finfo(y.dtype).eps  # a few rounding errors

    def step(carry: tuple[Array, Array, Array, Array]) -> tuple[Array, Array, Array, Array]:
        """Take one of Nesterov's steps. The carry is (point, extrapolated point, last step's length, step count)."""
        x, extrapolated, _, count = carry
        gradient = eigenvectors @ (eigenvalues * ((extrapolated - y) @ eigenvectors))
        next_x = project(extrapolated - gradient / largest_eigenvalue)
        next_extrapolated = next_x + momentum * (next_x - x)
        step_length = jnp.linalg.norm(next_x - extrapolated)
        return next_x, next_extrapolated, step_length, count + 1

    def should_continue(carry: tuple[Array, Array, Array, Array]) -> Array:
        x, _, step_length, count = carry
        is_moving = step_length > tolerance * rate * jnp.linalg.norm(x)
        return is_moving & (count < _MAX_PROJECTION_STEPS)

    start = project(y)

    # The projection's own length stands for the first step, so that a point y inside the set needs no iteration.
    initial_carry = (start, start, jnp.linalg.norm(start - y), jnp.int32(0))
    x, _, _, _ = jax.lax.while_loop(should_continue, step, initial_carry)
    return x
