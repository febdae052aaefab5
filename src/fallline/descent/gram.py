"""A sliding window of m vectors with its Gram matrix, and products with the inverse of their Fisher matrix.

The rows of G are the last m vectors g₁, …, g_m of d entries each, and K = G Gᵀ. The damped empirical Fisher matrix

    F = λ I + (1/m) Gᵀ G,      with M = m λ I + K, positive definite, of m × m:
    F⁻¹ x = (x − Gᵀ M⁻¹ G x) / λ      for any x (Woodbury),
    F⁻¹ Gᵀ c = m Gᵀ M⁻¹ c             for a combination of the rows (push-through).

If x is close to the span of the rows, the first form subtracts two nearly equal vectors. The second does not, so in
float32 use it for vectors of the window. F is divided by m even while some rows are still zero.

K has relative rounding errors of size ε. With nearly parallel rows the products therefore lose accuracy if λ is below
about 10 ε |g|², which is 1e-6 |g|² in float32. If rounding errors make M indefinite, a multiple of ε tr K is added to
λ.
"""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jax.typing import DTypeLike
from jaxtyping import Array, Float, Int

from ..parts._number_types import Scalar

__all__ = [
    "GramWindow",
    "damped_cholesky",
    "inverse_of_combination",
    "inverse_of_newest",
    "inverse_of_vector",
    "start_window",
    "write",
]

_FULL_PRECISION = jax.lax.Precision.HIGHEST  # accelerators would round the factors of a product to fewer bits

_DAMPING_GROWTH = 4  # the factor by which each retry of a failed factorization raises the extra damping
_ROUNDING_EPSILONS = 4  # the rounding error that is assumed for a Gram matrix K, in units of ε tr K


class GramWindow(NamedTuple):
    """The last m vectors as rows, their Gram matrix K, and the index of the oldest row, which is replaced next."""

    rows: Float[Array, "m d"]
    gram: Float[Array, "m m"]
    slot: Int[Array, ""]


def start_window(m: int, d: int, dtype: DTypeLike) -> GramWindow:
    """Create a window of m zero vectors with d entries each."""
    return GramWindow(jnp.zeros((m, d), dtype), jnp.zeros((m, m), dtype), jnp.zeros((), jnp.int32))


def write(window: GramWindow, vector: Float[Array, " d"]) -> GramWindow:
    """Replace the oldest vector, in O(dm) by one pass over the rows, and in place if the window is donated."""
    rows = window.rows.at[window.slot].set(vector)
    products = jnp.matmul(rows, vector, precision=_FULL_PRECISION)
    gram = window.gram.at[window.slot].set(products).at[:, window.slot].set(products)
    return GramWindow(rows, gram, (window.slot + 1) % len(rows))


def damped_cholesky(gram: Float[Array, "m m"], damping: Scalar) -> Float[Array, "m m"]:
    """Compute the lower Cholesky factor of K + `damping` I, where K is a Gram matrix.

    If rounding makes the factorization fail, it is repeated with extra damping. Retry k = 1, 2, … adds

        _DAMPING_GROWTH^k · rounding error,

    where the rounding error of K is a small multiple of the machine precision times the trace of K.
    """
    identity = jnp.eye(len(gram), dtype=gram.dtype)
    trace = jnp.trace(gram)

    def factorize(extra_damping: Scalar) -> Array:
        return jnp.linalg.cholesky(gram + (damping + extra_damping) * identity, symmetrize_input=False)

    def should_retry(carry: tuple[Array, Array]) -> Array:
        extra_damping, factor = carry
        has_failed = ~jnp.all(jnp.isfinite(jnp.diagonal(factor)))
        # If K has NaN or infinite entries, its trace is not finite, and more damping does not help.
        return has_failed & jnp.isfinite(trace) & (extra_damping <= trace)

    def retry(carry: tuple[Array, Array]) -> tuple[Array, Array]:
        previous_damping, _ = carry
        extra_damping = _DAMPING_GROWTH * previous_damping
        return extra_damping, factorize(extra_damping)

    first_factor = factorize(extra_damping=0)

    # The rounding error is the term k = 0 of the geometric sequence of dampings, from which the retries continue.
    rounding_error = _ROUNDING_EPSILONS * jnp.finfo(gram.dtype).eps * trace
    _, factor = jax.lax.while_loop(should_retry, retry, (rounding_error, first_factor))
    return factor


def inverse_of_combination(window: GramWindow, lam: Scalar, c: Float[Array, " m"]) -> Float[Array, " d"]:
    """Apply F⁻¹ to the combination Gᵀ c of the rows, as m Gᵀ M⁻¹ c. This takes one pass over the rows."""
    return jnp.matmul(len(c) * _solve_damped_gram(window, lam, c), window.rows, precision=_FULL_PRECISION)


def inverse_of_newest(window: GramWindow, lam: Scalar) -> Float[Array, " d"]:
    """Apply F⁻¹ to the vector that was written last. This takes one pass over the rows."""
    m = len(window.rows)
    newest = jax.nn.one_hot((window.slot - 1) % m, m, dtype=window.rows.dtype)
    return inverse_of_combination(window, lam, newest)


def inverse_of_vector(window: GramWindow, lam: Scalar, x: Float[Array, " d"]) -> Float[Array, " d"]:
    """Apply F⁻¹ to any vector x, as (x − Gᵀ M⁻¹ G x) / λ. This takes two passes over the rows."""
    weights = _solve_damped_gram(window, lam, jnp.matmul(window.rows, x, precision=_FULL_PRECISION))
    return (x - jnp.matmul(weights, window.rows, precision=_FULL_PRECISION)) / jnp.asarray(lam, x.dtype)


def _solve_damped_gram(window: GramWindow, lam: Scalar, c: Float[Array, " m"]) -> Float[Array, " m"]:
    """Compute M⁻¹ c, where M = m λ I + K is the damped Gram matrix."""
    damping = len(c) * jnp.asarray(lam, window.gram.dtype)
    return jax.scipy.linalg.cho_solve((damped_cholesky(window.gram, damping), True), c)
