"""The curvature estimate of L-BFGS, for compiled code."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

__all__ = ["Memory"]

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
        """Multiply the vector `g` by the estimated inverse Hessian, with the two-loop recursion of L-BFGS.

        `initial_inverse` multiplies by the initial estimate. By default that is the multiple sᵀy / yᵀy of the identity,
        where s is the newest step and y its change of the gradient.
        """

        def first_loop(vector: Array, pair: Memory) -> tuple[Array, Array]:
            alpha = pair.weights * jnp.vdot(pair.steps, vector)
            return vector - alpha * pair.changes, alpha

        def second_loop(vector: Array, pair_and_alpha: tuple[Memory, Array]) -> tuple[Array, None]:
            pair, alpha = pair_and_alpha
            beta = pair.weights * jnp.vdot(pair.changes, vector)
            return vector + (alpha - beta) * pair.steps, None

        # Scanning over the memory yields one pair at a time, with `steps` = s, `changes` = y and `weights` = 1 / sᵀy.
        # The first loop runs from the newest pair to the oldest pair, and the second loop runs back.
        vector, alphas = jax.lax.scan(first_loop, g, self, reverse=True)
        vector = self._initial_scale(g) * vector if initial_inverse is None else initial_inverse(vector)
        vector, _ = jax.lax.scan(second_loop, vector, (self, alphas))
        return vector

    def _initial_scale(self, g: Float[Array, " n"]) -> Float[Array, ""]:
        """Return sᵀy / yᵀy of the newest pair. Without a usable one, the scale limits a step along `g` to length 1."""
        weight = self.weights[-1]
        change = self.changes[-1]
        return jnp.where(weight > 0, 1 / (weight * jnp.vdot(change, change)), 1 / jnp.maximum(1, jnp.linalg.norm(g)))
