"""A codec whose two ends share a key: a vector travels as its products with random directions.

    encode:   γ_k = v_k·Δ / (K σ²)          decode:   Δ̃ = Σ_k γ_k v_k

The d entries of each v_k are standard normal numbers within ±1/√d, of variance σ² and kurtosis κ ≈ 1.8. Both ends draw
one direction after another from the key, and never store them. The codec is linear and has no bias, and

    E‖Δ̃ − Δ‖² = (d + κ − 2)/K · ‖Δ‖².

A message may have several blocks, each with K_l of the directions, in its own coordinates; then their errors add up.

Source: Y. Shu, W. Hu, S.-K. Ng, B. K. H. Low and F. R. Yu, *Ferret*, ICML 2025 (arXiv 2409.06277).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int
from scipy.special import gammainc

__all__ = ["budgets", "decode", "encode", "relative_error"]


def encode(blocks: Sequence[Float[Array, " d"]], count: int, budget: Int[Any, " blocks"], key: Array) -> Array:
    """The `count` coefficients of vectors; `budget` has the K_l, which sum to `count`."""
    coefficients, ends = jnp.zeros(count, blocks[0].dtype), jnp.cumsum(budget)
    for l, block in enumerate(blocks):

        def project(k: Array, found: Array, l: int = l, block: Array = block) -> Array:
            return found.at[k].set(jnp.sum(_direction(key, k, block) * block) / _moments(block.size)[0] / budget[l])

        coefficients = jax.lax.fori_loop(ends[l] - budget[l], ends[l], project, coefficients)
    return coefficients


def decode(coefficients: Array, sizes: Sequence[int], budget: Int[Any, " blocks"], key: Array) -> list[Array]:
    """The estimate of each block; these have the lengths `sizes`."""
    ends = jnp.cumsum(budget)

    def add(k: Array, total: Array) -> Array:
        return total + coefficients[k] * _direction(key, k, total)

    zeros = [jnp.zeros(size, coefficients.dtype) for size in sizes]
    return [jax.lax.fori_loop(ends[l] - budget[l], ends[l], add, zero) for l, zero in enumerate(zeros)]


def budgets(norms: Float[Array, " blocks"], count: int) -> Int[Array, " blocks"]:
    """`count` directions divided among blocks: one for each, and the others in proportion to their norms."""
    passed = jnp.cumsum(jnp.where(jnp.any(norms > 0), norms, 1))
    return 1 + jnp.diff(jnp.round((count - len(norms)) * passed / passed[-1]).astype(jnp.int32), prepend=0)


def relative_error(size: int, count: int) -> float:
    """E‖Δ̃ − Δ‖²/‖Δ‖² for one block."""
    second, fourth = _moments(size)
    return (size + fourth / second**2 - 2) / count


def _direction(key: Array, k: Array, like: Array) -> Array:
    bound = like.size**-0.5
    return jax.random.truncated_normal(jax.random.fold_in(key, k), -bound, bound, like.shape, like.dtype)


def _moments(size: int) -> tuple[float, float]:
    """E v² and E v⁴ of an entry, in a form that does not cancel for large sizes."""
    inside, second, fourth = gammainc([0.5, 1.5, 2.5], 0.5 / size)
    return float(second / inside), float(3 * fourth / inside)
