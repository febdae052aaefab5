"""Alternating ridge regressions for matrix completion: solve for the rows of one factor, then for those of the other.

Solves min ½ Σ_Ω ((L Rᵀ)ᵢⱼ − yᵢⱼ)² + (λ/2) (‖L‖² + ‖R‖²). With one factor fixed the rows of the other are independent
problems of size r, solved exactly, all at once:

    Lᵢ ← (λ I + Σ_{j: (i,j) ∈ Ω} Rⱼ Rⱼᵀ)⁻¹ Σ_{j: (i,j) ∈ Ω} yᵢⱼ Rⱼ,   then Rⱼ likewise from the new L

| paper | here                                          |
|-------|-----------------------------------------------|
| L, R  | `Factors`, the point of `TwoFactors`          |
| Ω, y  | `Entries` and the data of the `Recovery`      |
| λ     | `ridge`                                       |

Source: Y. Chi, Y. Lu and Y. Chen, *Nonconvex Optimization Meets Low-Rank Matrix Factorization: An Overview* (2019),
Section V-C (alternating minimization); P. Jain, P. Netrapalli and S. Sanghavi (2013), Algorithm 2.

Guarantee: the objective never rises. With enough entries of an incoherent matrix, from a spectral initialization, the
error falls by a constant factor in each sweep.

Departures: every half step uses all of Ω, where the analysis uses new samples each time. The structure's penalty that
balances the factors is not part of the objective: use `TwoFactors(rank, balance=0)`.

The sums of Rⱼ Rⱼᵀ are one product of the pattern of Ω with the r (r + 1)/2 different products of each row. A sweep
costs about r/2 gradients, and ten to twenty sweeps do what takes gradient descent hundreds of steps. A row with fewer
than r entries has no unique solution without a ridge: the run ends as diverged.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from ...core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State
from ...core.arrays import trees
from ...core.errors import InputError, check_nonnegative
from ...core.results.calls import Calls
from ...parts._number_types import Scalar
from ..losses import Squared
from ..operators.entries import Entries
from ..problem import Recovery
from ..structures import Factors, TwoFactors

__all__ = ["completion_least_squares"]


class CompletionLeastSquares(Solver):
    """Solves a ridge regression for each row of the left factor, and then for each row of the right one."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "measurements"})

    ridge: Scalar

    def init(self, problem: Any, x: Factors, *, key: Array | None) -> State:
        kinds = [(problem.op, Entries), (problem.structure, TwoFactors), (problem.loss, Squared)]
        for part, kind in kinds:
            if not isinstance(part, kind):
                raise InputError("problem", got=type(part).__name__, expected=f"a Recovery with {kind.__name__}")
        return self._state_at(problem, x, ONE_GRADIENT_CALL)

    def step(self, problem: Any, state: State, *, key: Array | None) -> State:
        """Solve for the left factor with the right one fixed, then for the right one."""
        op = problem.op
        dtype = trees.real_dtype(state.x)
        multiply_pattern, multiply_pattern_transposed = op.backproject(jnp.ones(op.out_shape, dtype))
        multiply_data, multiply_data_transposed = op.backproject(problem.y.astype(dtype))
        ridge = jnp.asarray(self.ridge, dtype)
        left = _solve_rows(multiply_pattern, multiply_data, state.x.right, ridge)
        right = _solve_rows(multiply_pattern_transposed, multiply_data_transposed, left, ridge)
        return self._state_at(problem, Factors(left, right), state.calls + ONE_GRADIENT_CALL)

    def _state_at(self, problem: Recovery, x: Factors, calls: Calls) -> State:
        """Return the state at `x`, with the value and the gradient norm of the loss plus the ridge penalty."""
        value, gradient = problem.value_and_gradient(x)
        weight = self.ridge / (problem.gain * problem.curvature_scale)
        gradient = jax.tree.map(lambda g, a: g + weight * a, gradient, x)
        value = value + weight / 2 * trees.norm(x) ** 2
        return State(x, calls, value=value.astype(trees.real_dtype(x)), gradient_norm=trees.norm(gradient))


def _solve_rows(
    multiply_pattern: Callable[[Array], Array],
    multiply_data: Callable[[Array], Array],
    other: Float[Array, "n2 r"],
    ridge: Array,
) -> Float[Array, "n1 r"]:
    """Return for each row of a matrix the ridge regression of its known entries on the rows of the `other` factor.

    `multiply_pattern` multiplies by the sparse matrix with ones at the known entries, and `multiply_data` by that with
    their values. The regressions are solved in an orthonormal basis, so that their Gram matrices do not square the
    condition number of `other`.
    """
    rank = other.shape[1]

    # Appending the rows √ridge · I turns the ridge penalty into further squared residuals.
    with_ridge_rows = jnp.concatenate([other, jnp.sqrt(ridge) * jnp.eye(rank, dtype=other.dtype)])
    q, r_factor = jnp.linalg.qr(with_ridge_rows)
    basis = q[:-rank]
    ridge_in_basis = q[-rank:].T @ q[-rank:]

    # Compute only the lower triangle of each row's Gram matrix, and unpack it by the position of each entry.
    i, j = np.tril_indices(rank)
    triangle_positions = np.zeros((rank, rank), int)
    triangle_positions[i, j] = triangle_positions[j, i] = np.arange(len(i))
    lower_triangles = multiply_pattern(basis[:, i] * basis[:, j])
    grams = lower_triangles[:, triangle_positions.reshape(-1)].reshape(-1, rank, rank) + ridge_in_basis

    # Solve in the orthonormal basis, and transform the coefficients back.
    coefficients = _solve_positive_definite_batch(grams, multiply_data(basis))
    return jax.scipy.linalg.solve_triangular(r_factor, coefficients.T).T


def _solve_positive_definite_batch(grams: Float[Array, "n r r"], targets: Float[Array, "n r"]) -> Float[Array, "n r"]:
    """Solve the positive definite system grams[k] x = targets[k] for each k, by a vectorized Cholesky elimination."""
    size = targets.shape[1]

    # Each system carries its right-hand side as a last column.
    augmented = jnp.concatenate([grams, targets[:, :, None]], axis=2)

    def eliminate(k: Array, augmented: Array) -> Array:
        """Divide row k by the root of its pivot, and subtract multiples of it from all rows below."""
        row = augmented[:, k] / jnp.sqrt(augmented[:, k, k])[:, None]
        multipliers = jnp.where(jnp.arange(size) > k, row[:, :size], 0)
        return (augmented - multipliers[:, :, None] * row[:, None, :]).at[:, k].set(row)

    # This leaves each system's upper Cholesky factor, beside the right-hand side after forward substitution.
    upper = jax.lax.fori_loop(0, size, eliminate, augmented)

    def substitute(step: Array, x: Array) -> Array:
        """Solve for one more unknown, from the last to the first."""
        k = size - 1 - step
        remainder = upper[:, k, size] - jnp.sum(jnp.where(jnp.arange(size) > k, upper[:, k, :size], 0) * x, axis=1)
        return x.at[:, k].set(remainder / upper[:, k, k])

    return jax.lax.fori_loop(0, size, substitute, jnp.zeros_like(targets))


def completion_least_squares(ridge: float = 0.0) -> CompletionLeastSquares:
    """Alternating ridge regressions for a `Recovery` with `Entries`, `TwoFactors` and `Squared`.

    **Arguments:** `ridge` — λ ≥ 0, in the units of the data.

    A step solves for L, then for R. It is counted as one gradient, which is computed at its end.

    **Raises:** `InputError` for a ridge below 0.
    """
    check_nonnegative("ridge", ridge)
    return CompletionLeastSquares(ridge)
