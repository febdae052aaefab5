"""The curvature estimate of L-BFGS: its memory and its recursion, for compiled code."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

__all__ = ["Memory", "two_loop_recursion"]

_NUM_STORED_PAIRS = 20  # steps that the curvature is estimated from; the upper end of the usual range, 3 to 20


class Memory(NamedTuple):
    """The last `steps` s, the `changes` y of the gradient along them, and the `weights` 1/(sᵀy). The newest come last.

    A pair with the weight 0 has no effect.
    """

    steps: Float[Array, "memory n"]
    changes: Float[Array, "memory n"]
    weights: Float[Array, " memory"]

    @staticmethod
    def empty(template: Float[Array, " n"]) -> Memory:
        """Make a memory without any steps, for vectors of the length and dtype of `template`."""
        zeros = jnp.zeros((_NUM_STORED_PAIRS, len(template)), template.dtype)
        return Memory(steps=zeros, changes=zeros, weights=zeros[:, 0])

    def add_pair(self, step: Float[Array, " n"], change: Float[Array, " n"]) -> Memory:
        """Append a pair and drop the oldest one. A pair without positive curvature gets the weight 0."""
        curvature = jnp.vdot(step, change)
        weight = jnp.where(curvature > 0, 1 / jnp.where(curvature > 0, curvature, 1), 0)
        return Memory(
            steps=jnp.append(self.steps[1:], step[None], axis=0),
            changes=jnp.append(self.changes[1:], change[None], axis=0),
            weights=jnp.append(self.weights[1:], weight[None], axis=0),
        )

    def apply_inverse_hessian(
        self, g: Float[Array, " n"], initial_inverse: Callable[[Array], Array] | None = None
    ) -> Float[Array, " n"]:
        """Multiply the vector `g` by the estimated inverse Hessian.

        `initial_inverse` multiplies by the initial estimate. By default that is the multiple sᵀy / yᵀy of the identity,
        where s is the newest step and y its change of the gradient.
        """
        pairs = (self.steps, self.changes, self.weights)
        return two_loop_recursion(pairs, g, initial_inverse or (lambda q: self._initial_scale(g) * q))

    def _initial_scale(self, g: Float[Array, " n"]) -> Float[Array, ""]:
        """Return sᵀy / yᵀy of the newest pair. Without a usable one, the scale limits a step along `g` to length 1."""
        weight = self.weights[-1]
        change = self.changes[-1]
        return jnp.where(weight > 0, 1 / (weight * jnp.vdot(change, change)), 1 / jnp.maximum(1, jnp.linalg.norm(g)))


def two_loop_recursion(
    pairs: tuple[PyTree, PyTree, PyTree], g: Array, initial_inverse: Callable[[Array], Array]
) -> Array:
    """Multiply `g` by the inverse Hessian of L-BFGS (Nocedal and Wright, *Numerical Optimization*, Algorithm 7.4).

    The rows of `pairs` are the steps s, the changes y of the gradient, and ρ = 1 / sᵀy. The oldest row comes first.
    """

    def first_loop(vector: Array, row: Sequence[Array]) -> tuple[Array, Array]:
        s, y, rho = row
        alpha = rho * jnp.vdot(s, vector)
        return vector - alpha * y, alpha

    def second_loop(vector: Array, row: Sequence[Array]) -> tuple[Array, None]:
        s, y, rho, alpha = row
        beta = rho * jnp.vdot(y, vector)
        return vector + (alpha - beta) * s, None

    q, alphas = jax.lax.scan(first_loop, g, pairs, reverse=True)
    product, _ = jax.lax.scan(second_loop, initial_inverse(q), (*pairs, alphas))
    return product
