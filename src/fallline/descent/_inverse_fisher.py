"""The inverse Fisher matrix of M-FAC: products, entries and the diagonal, for a fixed set of gradients."""

from __future__ import annotations

import functools
import math

import equinox as eqx
import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Float

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.arrays.memory import check_fits_in_memory
from ..core.errors import (
    InputError,
    check_count,
    check_positive,
    is_traced,
)
from ..parts._number_types import Count, Scalar
from ._leaves import at_least_float32_dtype
from .gram import damped_cholesky

__all__ = [
    "DEFAULT_DAMPING",
    "InverseFisher",
    "check_fisher_memory",
    "inverse_fisher",
    "invert_fisher",
    "resolve_block_size",
]

DEFAULT_DAMPING = 1e-5  # that of the official code
_FULL_PRECISION = jax.lax.Precision.HIGHEST  # accelerators would round the factors of a product to fewer bits


class InverseFisher(eqx.Module):
    """The inverse of the damped Fisher matrix F of m gradients, or of its block diagonal; made by `inverse_fisher`.

    If `dense`, the blocks have at most m variables, and `factors` holds their inverses. Otherwise it holds a matrix V
    for each block, whose inverse is (I − Vᵀ V)/λ. The last block is padded with zeros. `min_diagonal` has 1/F_pp, a
    lower bound of the diagonal of F⁻¹.
    """

    factors: Float[Array, "blocks rows size"]
    min_diagonal: Float[Array, "blocks size"]
    lam: Float[Array, ""]
    d: int = eqx.field(static=True)
    dense: bool = eqx.field(static=True)

    def times(self, x: Float[Array, " d"]) -> Float[Array, " d"]:
        """Compute F⁻¹ x, in O(dm)."""
        if jnp.shape(x) != (self.d,):
            raise InputError("x", got=trees.describe_array(x), expected=f"a vector of {self.d} entries")

        multiply_blocks = jax.vmap(functools.partial(jnp.matmul, precision=_FULL_PRECISION))
        blocks = jnp.pad(x, (0, self.min_diagonal.size - self.d)).reshape(self.min_diagonal.shape)
        products = multiply_blocks(self.factors, blocks)
        if not self.dense:
            products = (blocks - multiply_blocks(products, self.factors)) / self.lam  # (x − Vᵀ V x)/λ
        return products.reshape(-1)[: self.d]

    def element(self, k: Count, l: Count) -> Float[Array, ""]:
        """Compute the entry of F⁻¹ in row k and column l, which is zero if k and l are in different blocks.

        This takes O(m) time for a Fisher matrix F of m gradients.
        """
        for name, index in (("k", k), ("l", l)):
            check_count(name, index, 0)
            if not is_traced(index) and index >= self.d:
                raise InputError(name, got=index, expected=f"below the number of variables, {self.d}")

        _num_blocks, block_size = self.min_diagonal.shape
        block = k // block_size
        row = k % block_size
        column = l % block_size
        is_diagonal = k == l
        if self.dense:
            inverse_blocks = self.factors  # Dense storage holds the inverse of each block itself.
            value = inverse_blocks[block, row, column]
        else:
            V = self.factors[block]  # Low-rank storage holds V, and the inverse of the block is (I − Vᵀ V)/λ.
            identity_entry = is_diagonal  # as a number, this boolean is the entry of I
            value = (identity_entry - jnp.dot(V[:, row], V[:, column], precision=_FULL_PRECISION)) / self.lam

        # Rounding must not take a diagonal entry below its bound.
        value = jnp.where(is_diagonal, jnp.maximum(value, self.min_diagonal[block, row]), value)
        return jnp.where(block == l // block_size, value, 0)

    def diagonal(self) -> Float[Array, " d"]:
        """Compute the diagonal of F⁻¹, in O(dm)."""
        if self.dense:
            diagonals = jnp.diagonal(self.factors, axis1=1, axis2=2)
        else:
            diagonals = (1 - jnp.sum(self.factors**2, axis=1)) / self.lam
        return jnp.maximum(diagonals, self.min_diagonal).reshape(-1)[: self.d]


def inverse_fisher(
    gradients: Float[Array, "m d"], lam: float = DEFAULT_DAMPING, block: int | None = None
) -> InverseFisher:
    """Invert the damped empirical Fisher matrix F of m gradients with d entries, in O(dm²) time and O(dm) memory.

    **Arguments:** `gradients` — a real matrix, a gradient a row; `lam`: λ, above 0; `block`: the size of a block, at
    least 1; by default one block of all.

    **Raises:** `InputError` for anything else, and where the factors are larger than memory.
    """
    gradients = as_floats("gradients", gradients, "a real matrix, a gradient a row", ndim=2)
    check_positive("lam", lam)
    m, d = gradients.shape
    size = resolve_block_size(block, d)
    check_fisher_memory(m, d, size, gradients.dtype)
    return invert_fisher(gradients, lam, size)


@functools.partial(jax.jit, static_argnames="block_size")
def invert_fisher(gradients: Array, lam: Scalar, block_size: int) -> InverseFisher:
    """Invert the diagonal blocks of the damped Fisher matrix of m gradients.

        F = λ I + Gᵀ G / m, where the rows of G are the gradients.

    A small block is stored as its inverse. A large block is stored as a matrix V, and its inverse is (I − Vᵀ V)/λ.
    """
    m, d = gradients.shape
    gradients = gradients.astype(at_least_float32_dtype(gradients))
    lam = jnp.asarray(lam, gradients.dtype)

    # Pad the last block with zeros, and arrange the axes as (block, gradient, variable).
    block_count = math.ceil(d / block_size)
    padded = jnp.pad(gradients, ((0, 0), (0, block_count * block_size - d)))
    blocks = padded.reshape(m, block_count, block_size).swapaxes(0, 1)

    # A block with no more variables than gradients is cheaper to invert directly.
    is_dense = block_size <= m
    factorize = _block_inverse if is_dense else _block_factor
    factors = jax.vmap(factorize, (0, None))(blocks, lam)
    fisher_diagonal = lam + jnp.mean(blocks**2, axis=1)
    return InverseFisher(factors=factors, min_diagonal=1 / fisher_diagonal, lam=lam, d=d, dense=is_dense)


def _block_factor(g: Float[Array, "m size"], lam: Array) -> Float[Array, "m size"]:
    """Compute V = L⁻¹ G for a block G of the gradients, where L is the Cholesky factor of m λ I + G Gᵀ."""
    lower = damped_cholesky(jnp.matmul(g, g.T, precision=_FULL_PRECISION), len(g) * lam)
    return jax.scipy.linalg.solve_triangular(lower, g, lower=True)


def _block_inverse(g: Float[Array, "m size"], lam: Array) -> Float[Array, "size size"]:
    """Compute (λ I + Gᵀ G/m)⁻¹ for a block G of the gradients."""
    lower = damped_cholesky(jnp.matmul(g.T, g, precision=_FULL_PRECISION) / len(g), lam)
    return jax.scipy.linalg.cho_solve((lower, True), jnp.eye(g.shape[1], dtype=g.dtype))


def resolve_block_size(block: int | None, d: int) -> int:
    if block is None:
        return d
    check_count("block", block, 1)
    return min(int(block), d)


def check_fisher_memory(m: int, d: int, block_size: int, dtype: DTypeLike) -> None:
    """Check that memory suffices for m gradients of d entries (twice), their factors, and a Gram matrix per block."""
    rank = min(m, block_size)
    entries = d * (2 * m + rank) + math.ceil(d / block_size) * rank**2
    check_fits_in_memory("gradients", f"[{m},{d}]", entries * jnp.dtype(dtype).itemsize, "fewer gradients")
