"""A codec whose two ends share a key: a vector travels as its products with random directions.

    encode:   γ_k = v_k·Δ / (K σ²)          decode:   Δ̃ = Σ_k γ_k v_k

The d entries of each v_k are uniform in (−1, 1), of variance σ² = 1/3 and kurtosis κ = 1.8. Both ends compute one
direction after another by an integer hash, and never store them. The codec is linear and has no bias, and

    E‖Δ̃ − Δ‖² = (d + κ − 2)/K · ‖Δ‖².

A message may have several blocks, each with K_l of the directions, in its own coordinates; then their errors add up.

Source: Y. Shu, W. Hu, S.-K. Ng, B. K. H. Low and F. R. Yu, *Ferret*, ICML 2025 (arXiv 2409.06277).
"""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from ...parts._number_types import Count

__all__ = ["budgets", "decode", "encode", "generate_direction", "relative_error"]

_VARIANCE = 1 / 3
_KURTOSIS = 1.8


@jax.jit(static_argnames="count")
def encode(blocks: Sequence[Float[Array, " d"]], count: int, budget: Int[Array, " blocks"], key: Array) -> Array:
    """Compress a vector that is split into blocks to `count` inner products with random directions.

    Block i gets `budget[i]` directions, and these numbers sum to `count`. For a direction u of block i,

        coefficient = ⟨u, block⟩ / (variance of an entry of u) / budget[i].
    """
    ends = jnp.cumsum(budget)

    def encode_block(index: int, block: Array, coefficients: Array) -> Array:
        """Fill in the coefficients that belong to one block."""

        def project(k: Array, coefficients: Array) -> Array:
            product = jnp.vdot(generate_direction(key, k, block), block, precision="highest")
            return coefficients.at[k].set(product / _VARIANCE / budget[index])

        return jax.lax.fori_loop(ends[index] - budget[index], ends[index], project, coefficients)

    coefficients = jnp.zeros(count, blocks[0].dtype)
    for index, block in enumerate(blocks):
        coefficients = encode_block(index, block, coefficients)
    return coefficients


def decode(coefficients: Array, sizes: Sequence[int], budget: Int[Array, " blocks"], key: Array) -> list[Array]:
    """Estimate each block as the combination of its directions. The blocks have the lengths `sizes`."""
    ends = jnp.cumsum(budget)

    def add(k: Array, total: Array) -> Array:
        return total + coefficients[k] * generate_direction(key, k, total)

    zeros = [jnp.zeros(size, coefficients.dtype) for size in sizes]
    return [jax.lax.fori_loop(ends[i] - budget[i], ends[i], add, zero) for i, zero in enumerate(zeros)]


def budgets(norms: Float[Array, " blocks"], count: int) -> Int[Array, " blocks"]:
    """Divide `count` directions among blocks: one for each, and the others in proportion to their norms."""
    # Rounding the cumulative sums keeps the total.
    cumulative_norms = jnp.cumsum(jnp.where(jnp.any(norms > 0), norms, 1))
    cumulative_counts = jnp.round((count - len(norms)) * cumulative_norms / cumulative_norms[-1]).astype(jnp.int32)
    return 1 + jnp.diff(cumulative_counts, prepend=0)


def relative_error(size: PyTree, count: PyTree) -> PyTree:
    """Return the expected relative squared error of a block of this size with so many directions."""
    return (size + _KURTOSIS - 2) / count


def generate_direction(key: Array, k: Count, template: Array) -> Array:
    """Generate the random direction number k, in the shape and dtype of the vector `template`.

    The entry j is the finalizer of MurmurHash3 at a j + b, for a random odd a and a random b. It is the same on every
    device, and many times faster than `jax.random`.
    """
    a, b = jax.random.bits(jax.random.fold_in(key, k), (2,), jnp.uint32)
    h = jnp.arange(template.size, dtype=jnp.uint32) * (a | 1) + b
    h = (h ^ (h >> 16)) * jnp.uint32(0x85EBCA6B)
    h = (h ^ (h >> 13)) * jnp.uint32(0xC2B2AE35)
    signed = jax.lax.bitcast_convert_type(h, jnp.int32) >> 9  # its last step would change only the lower bits
    return (signed.astype(template.dtype) + 0.5) / 2**22
