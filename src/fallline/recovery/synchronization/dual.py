"""How far a synchronization may be from the best one, by its dual matrix.

For X of n orthogonal d × d blocks (phases and signs: d = 1) and the Hermitian C of pairs, the dual matrix is

    S = diag(Λ₁, …, Λₙ) − C,      Λᵢ = the Hermitian part of (CX)ᵢ Xᵢᴴ.

Each other Z of such blocks has tr(ZᴴCZ) ≤ tr(XᴴCX) + n d max(0, −λ_min(S)).
"""

from __future__ import annotations

import math
from collections.abc import Callable

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Inexact

from ...core.arrays import trees
from ...core.compilation.compiling import QuickCompileJit
from ...parts.linalg import Lanczos, extend_lanczos, max_ritz_error, tridiagonal_eigh

__all__ = ["compute_dual_bound"]

_FAILURE_PROBABILITY = 1e-6  # that the true λ_min is lower than the bound
_FIRST_LANCZOS_STEPS = 20  # their number is doubled until the bound is good enough
_MAX_LANCZOS_STEPS = 320
_MAX_RELATIVE_SLACK = 0.1  # a negative bound proves nothing, so it need not be tighter

_Blocks = Inexact[Array, "n d d"]
_Product = Callable[[Array], Array]


def compute_dual_bound(matrix: _Product, x: _Blocks, rng: np.random.Generator) -> tuple[float, float]:
    """Return the value tr(XᴴCX) for the `matrix` C, and a lower bound of the least eigenvalue of the dual matrix S.

    X spans the kernel of S where X is stationary. So S is first bounded by μ on the complement of X, where a maximum
    has μ > 0. With the residual ρ = ‖SX‖/√n it follows that λ_min(S) ≥ (μ − √(μ² + 4ρ²)) / 2.
    """
    with jax.default_matmul_precision("highest"):  # Accelerators would round the factors to 10 bits or fewer.
        mu, value, rho = _bound_on_complement(matrix, x, rng)
    root = math.hypot(mu, 2 * rho)
    if root == 0:
        return value, 0.0
    if mu > 0:  # the same formula, without cancellation
        return value, -2 * rho**2 / (mu + root)
    return value, (mu - root) / 2


def _bound_on_complement(matrix: _Product, x: _Blocks, rng: np.random.Generator) -> tuple[float, float, float]:
    """Bound the dual matrix S = Λ − C from below on the orthogonal complement of X, by Lanczos' method.

    The function `matrix` multiplies by C. `x` holds X as n blocks, in an array of shape (n, d, d). Λ is block diagonal
    with the Lagrange multipliers at X. The bound holds with high probability over the random start. The number of steps
    doubles until the bound is positive or tight.

    Return the bound, the value tr(XᴴCX), and the residual ‖SX‖/√n for n blocks.
    """
    # Lanczos' method works on real vectors of the size of one column of X.
    vector_length = trees.flat_size(x[:, :, :1])
    max_steps = min(_MAX_LANCZOS_STEPS, vector_length)
    lanczos = _start_lanczos(rng.standard_normal(vector_length).astype(trees.real_dtype(x)), max_steps)

    steps = _FIRST_LANCZOS_STEPS
    while True:
        # The value and the residual are by-products of computing Λ, and are the same in each round.
        lanczos, value, residual = _compiled_extend_lanczos(matrix, x, lanczos, np.int32(min(steps, max_steps)))
        ritz_values, _, _ = tridiagonal_eigh(lanczos)
        least_ritz_value = float(ritz_values[0])

        error = max_ritz_error(lanczos, ritz_values, vector_length, _FAILURE_PROBABILITY)
        bound = least_ritz_value - error

        is_good_enough = bound > 0 or error <= _MAX_RELATIVE_SLACK * abs(least_ritz_value)
        if is_good_enough or steps >= max_steps:
            return bound, float(value), float(residual)
        steps *= 2


def _start_lanczos(start: np.ndarray, max_steps: int) -> Lanczos:
    """Return the state of a Lanczos run from a vector, before its first step."""
    coefficients = np.zeros(max_steps, start.dtype)
    return Lanczos(*map(jnp.asarray, (0 * start, start, coefficients, coefficients, np.int32(0), np.bool_(True))))


def _extend_lanczos(matrix: _Product, x: _Blocks, run: Lanczos, steps: Array) -> tuple[Lanczos, Array, Array]:
    """Continue a Lanczos run of the dual matrix S = Λ − C on the orthogonal complement of X, up to `steps` steps.

    C is `matrix`, and Λ is block diagonal with the Lagrange multipliers, the Hermitian parts of (CX)ᵢ Xᵢᴴ. Return the
    run, the value tr(XᴴCX), and the residual ‖SX‖/√n for n blocks.
    """
    n, d, _ = x.shape

    # Compute Λ, which also gives the value and the residual. Each einsum here multiplies the matrices block by block.
    matrix_times_x = matrix(x)
    raw_multipliers = jnp.einsum("nab,ncb->nac", matrix_times_x, jnp.conj(x))
    multipliers = (raw_multipliers + jnp.conj(jnp.swapaxes(raw_multipliers, 1, 2))) / 2
    value = jnp.sum(jnp.real(jnp.trace(raw_multipliers, axis1=1, axis2=2)))
    residual = trees.norm(jnp.einsum("nab,nbc->nac", multipliers, x) - matrix_times_x) / math.sqrt(n)

    # Lanczos' method stores flat real vectors. `unflatten` gives them the shape and dtype of one column of X.
    one_column = x[:, :, :1]
    lanczos_vector = run.current

    # Only a run without any steps gets a new start vector: its current vector, projected and normalized.
    start = trees.flatten(_project_out(x, trees.unflatten(lanczos_vector, one_column)))
    run = run._replace(current=jnp.where(run.steps > 0, lanczos_vector, start / jnp.linalg.norm(start)))

    # With the projection P on the complement, Lanczos' method runs on P S P + c (I − P), where c is the mean
    # multiplier. Without the second term, rounding errors in the span of X would make 0 appear as the least eigenvalue.
    mean_multiplier = value / (n * d)

    def apply_dual_matrix(flat: Float[Array, " m"]) -> Float[Array, " m"]:
        vector = trees.unflatten(flat, one_column)
        in_complement = _project_out(x, vector)
        in_span = vector - in_complement
        dual_image = jnp.einsum("nab,nbc->nac", multipliers, in_complement) - matrix(in_complement)
        return trees.flatten(_project_out(x, dual_image) + (mean_multiplier * in_span).astype(in_complement.dtype))

    return extend_lanczos(apply_dual_matrix, run, steps), value, residual


def _project_out(x: _Blocks, v: Inexact[Array, "n d 1"]) -> Inexact[Array, "n d 1"]:
    """Return the part of a vector that is orthogonal to the columns of X."""
    return v - jnp.einsum("nab,bc->nac", x, jnp.einsum("nab,nac->bc", jnp.conj(x), v)) / len(x)


_compiled_extend_lanczos = QuickCompileJit(_extend_lanczos, ())
