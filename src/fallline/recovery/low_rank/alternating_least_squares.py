"""Alternating least squares: solve for one factor with the other one fixed, in turn.

Solves min ½ ‖A(L Rᵀ) − y‖²; each half of a step is a linear least-squares problem, with L, and then R, orthonormal:

    R ← argmin ‖A(L Rᵀ) − y‖²,   L ← argmin ‖A(L Rᵀ) − y‖²

| paper        | here                                                                     |
|--------------|--------------------------------------------------------------------------|
| Û, V̂         | `Factors(L, R)`, balanced between two steps: L = U √Σ, R = V √Σ           |
| argmin       | conjugate gradients on Lᵀ A*A(L Rᵀ) = Lᵀ A*(y), from the factor before    |

Source: P. Jain, P. Netrapalli and S. Sanghavi, *Low-rank Matrix Completion using Alternating Minimization*, STOC 2013,
Algorithm 1 (matrix sensing).

Guarantee: with restricted isometry constants δ_{2r} ≲ (σ_r/σ_1)² / r, from a spectral initialization, ‖L Rᵀ − M‖ falls
by a constant factor in each step.

Departures: the least-squares problems are solved approximately, until their gradient has fallen by the factor
`tolerance`. The fixed factor is made orthonormal first, which does not change L Rᵀ and makes the problem well
conditioned.

A step takes about ten to twenty products with A and A*, each pair counted as one gradient. There is no step size.
"""

from __future__ import annotations

from typing import Any, ClassVar

import jax.numpy as jnp
from jaxtyping import Array

from ...core.algorithms.solver import ONE_GRADIENT_CALL, Solver, State, evaluate
from ...core.arrays import trees
from ...core.errors import InputError, check_count, check_fraction, check_positive
from ...core.results.calls import Calls
from ...parts._number_types import Count, Scalar
from ...parts.linalg import conjugate_gradient
from ..losses import Squared
from ..problem import Recovery
from ..structures import Factors, TwoFactors

__all__ = ["alternating_least_squares"]


class AlternatingLeastSquares(Solver):
    """Solves for each factor in turn, by at most `max_cg_steps` steps of conjugate gradients down to `tolerance`."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "measurements"})

    tolerance: Scalar
    max_cg_steps: Count

    def init(self, problem: Any, x: Factors, *, key: Array | None) -> State:
        if not (isinstance(problem.structure, TwoFactors) and isinstance(problem.loss, Squared)):
            kinds = f"{type(problem.structure).__name__} and {type(problem.loss).__name__}"
            raise InputError(
                "problem", got=kinds, expected="a Recovery whose structure is TwoFactors and whose loss is Squared"
            )
        return State(**evaluate(problem, x), calls=ONE_GRADIENT_CALL)

    def step(self, problem: Any, state: State, *, key: Array | None) -> State:
        """Solve for the right factor and then for the left one, each with the other made orthonormal."""
        # Factors in half precision are converted to the precision of the computation.
        left, right = (factor.astype(trees.real_dtype(factor)) for factor in state.x)

        # Each solve starts from the current product L Rᵀ, expressed in the orthonormal basis of the fixed factor. It
        # also returns its number of products with the operator.
        left_basis, left_triangle = jnp.linalg.qr(left)
        new_right, right_product_count = self._solve(
            problem, for_left=False, basis=left_basis, guess=right @ left_triangle.T
        )
        right_basis, right_triangle = jnp.linalg.qr(new_right)
        new_left, left_product_count = self._solve(
            problem, for_left=True, basis=right_basis, guess=left_basis @ right_triangle.T
        )

        # Balance the product new_left · right_basisᵀ, by giving each factor the roots of its singular values.
        u, singular_values, vt = jnp.linalg.svd(new_left, full_matrices=False)
        x = Factors(u * jnp.sqrt(singular_values), right_basis @ vt.T * jnp.sqrt(singular_values))

        evaluated = evaluate(problem, trees.cast_like(x, state.x))
        calls = state.calls + ONE_GRADIENT_CALL + Calls(gradient=right_product_count + left_product_count)
        return State(**evaluated, calls=calls)

    def _solve(self, problem: Recovery, for_left: bool, basis: Array, guess: Array) -> tuple[Array, Array]:
        """Solve the normal equations for one factor by conjugate gradients, with the orthonormal `basis` as the other.

        `for_left` selects the left factor, and `guess` is its starting value.

        **Returns:** the factor, and the number of pairs of products with the operator and its adjoint.
        """
        op = problem.op

        def measure(factor: Array) -> Array:
            """Apply the operator A to the matrix L Rᵀ that this factor forms with `basis`."""
            return op.mv_product(factor, basis) if for_left else op.mv_product(basis, factor)

        def back_project(measurements: Array) -> Array:
            """Apply the adjoint of `measure`, divided by `problem.gain`, the mean eigenvalue of A*A."""
            # These two functions multiply by the matrix A*(measurements / gain) and by its transpose.
            multiply, multiply_transposed = op.backproject(measurements / problem.gain)
            return multiply(basis) if for_left else multiply_transposed(basis)

        residual = back_project(problem.y - measure(guess))

        factor, iterations = conjugate_gradient(
            lambda factor: back_project(measure(factor)), guess, residual, self.tolerance, self.max_cg_steps
        )

        # The initial residual took one more pair of products.
        return factor, iterations + 1


def alternating_least_squares(tolerance: float = 1e-2, *, products: int = 50) -> AlternatingLeastSquares:
    """Alternating least squares (Jain, Netrapalli and Sanghavi 2013) for a `Recovery` with the structure `TwoFactors`.

    **Arguments:**
    - `tolerance`: the factor, below 1, by which the gradient of each least-squares problem must fall.
    - `products`: the largest number of conjugate-gradient iterations for each.

    **Raises:** `InputError` for values out of range.
    """
    check_positive("tolerance", tolerance)
    check_fraction("tolerance", tolerance)
    check_count("products", products, 1)
    return AlternatingLeastSquares(tolerance, products)
