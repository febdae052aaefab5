"""Permutations that can be learnt by gradients.

The best assignment of a matrix of scores with Gumbel noise added is a random permutation. Sinkhorn's scaling of the
exponential of the same matrix is a smooth stand-in for it, and tends to it as the matrix is multiplied by a growing
number. A straight-through estimate computes with the first and differentiates the second; it is biased.

Source: G. Mena, D. Belanger, S. Linderman and J. Snoek, *Learning Latent Permutations with Gumbel-Sinkhorn Networks*,
ICLR 2018.
"""

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, Int

__all__ = ["best_permutation", "soft_permutation", "straight_through"]

_ROUNDS = 20


def best_permutation(scores: Float[Array, "n n"]) -> Int[Array, " n"]:
    """The column of each row in the assignment with the largest sum. Scores that are not finite count as 0."""
    costs = jnp.where(jnp.isfinite(scores), -scores, 0)
    rows, columns = optax.assignment.hungarian_algorithm(jax.lax.stop_gradient(costs))
    return jnp.zeros(len(scores), jnp.int32).at[rows].set(columns.astype(jnp.int32))


def soft_permutation(scores: Float[Array, "n n"]) -> Float[Array, "n n"]:
    """exp(scores) after 20 rounds of dividing rows and then columns by their sums."""
    # After one round in logarithms no row or column sums to less than 1/n, and the others need no exponential.
    kernel = jax.nn.softmax(jax.nn.log_softmax(scores, axis=1), axis=0)

    def scaled(_: int, factors: tuple[Array, Array]) -> tuple[Array, Array]:
        rows = 1 / (kernel @ factors[1])
        return rows, 1 / (rows @ kernel)

    rows, columns = jax.lax.fori_loop(1, _ROUNDS, scaled, (jnp.ones_like(kernel[0]),) * 2)
    return rows[:, None] * kernel * columns


def straight_through(hard: Array, soft: Array) -> Array:
    """Exactly `hard`, with the derivatives of `soft`."""
    return hard + (soft - jax.lax.stop_gradient(soft))
