"""Weighted least squares for all rows of a factor at once, given the other factor.

Symmetric r × r matrices, of which there is one for each row, are stored as flattened lower triangles.
"""

from __future__ import annotations

import numpy as np
from jaxtyping import Float
from scipy import sparse

__all__ = [
    "Matrix",
    "Ridges",
    "form_normal_equations",
    "orthonormalize",
    "solve_rows",
    "solve_weighted_rows",
    "unpack_triangles",
]

Matrix = np.ndarray | sparse.csr_array | sparse.csc_array
Factor = Float[np.ndarray, "n r"]
Triangles = Float[np.ndarray, "n r*(r+1)/2"]
Ridges = Float[np.ndarray, " r"] | float

_MAX_ELIMINATED_RANK = 6  # with more unknowns, a call of LAPACK for each row is worth its overhead
_NEGLIGIBLE = 1e-14  # relative size that the rounding errors of float64 reach in a sum of many terms


def solve_weighted_rows(weights: Matrix, targets: Matrix, other: Factor, ridges: Ridges = 0.0) -> Factor:
    """Return the factor L that minimizes Σ weights · (data − L otherᵀ)², where `targets` is weights · data.

    `ridges` penalize the squared norm of the fit along each singular vector of `other`, the strongest first.
    """
    basis, to_factor = orthonormalize(other)  # An orthonormal basis does not square the condition number.
    return solve_rows(*form_normal_equations(weights, targets, basis), ridges) @ to_factor


def orthonormalize(other: Factor) -> tuple[Factor, Float[np.ndarray, "r r"]]:
    """Return the singular vectors of `other`, and the matrix that turns their coefficients into those of its columns.

    Directions that `other` lacks get the coefficient 0.
    """
    basis, singular_values, rotation = np.linalg.svd(other, full_matrices=False)
    is_nonzero = singular_values > _NEGLIGIBLE * singular_values[0]
    inverse_values = np.divide(1, singular_values, out=np.zeros_like(singular_values), where=is_nonzero)
    return basis, inverse_values[:, None] * rotation


def form_normal_equations(weights: Matrix, targets: Matrix, other: Factor) -> tuple[Triangles, Factor]:
    """Return both sides of each row's normal equations for fitting `targets / weights` by the columns of `other`."""
    i, j = np.tril_indices(other.shape[1])
    return weights @ (other[:, i] * other[:, j]), targets @ other


def solve_rows(grams: Triangles, targets: Factor, ridges: Ridges = 0.0) -> Factor:
    """Solve the normal equations of each row in float64, with `ridges` added to the diagonal."""
    rank = targets.shape[1]
    matrices = _add_ridges(grams, rank, ridges)
    if rank > _MAX_ELIMINATED_RANK:
        return np.linalg.solve(matrices, targets[..., None])[..., 0]

    # Gauss–Jordan elimination runs on all rows at once. The matrices are positive definite, and so need no pivoting.
    systems = np.empty((rank, rank + 1, len(targets)))  # each matrix, with its right side as a last column
    systems[:, :rank] = matrices.transpose(1, 2, 0)
    systems[:, rank] = targets.T
    for k in range(rank):
        pivot_equation = systems[k, k:] / systems[k, k]
        systems[:, k:] -= systems[:, k, None] * pivot_equation
        systems[k, k:] = pivot_equation
    return systems[:, rank].T


def _add_ridges(grams: Triangles, rank: int, ridges: Ridges) -> Float[np.ndarray, "n r r"]:
    """Return the full matrices of the normal equations in float64, with `ridges` added to the diagonal."""
    matrices = unpack_triangles(grams.astype(np.float64, copy=False), rank)

    # A further ridge at the level of the rounding errors keeps rows with few entries solvable.
    rounding = max(10 * float(np.finfo(grams.dtype).eps), _NEGLIGIBLE)
    least_ridges = rounding * np.trace(matrices, axis1=1, axis2=2) + 1e-300
    matrices[:, range(rank), range(rank)] += least_ridges[:, None] + ridges
    return matrices


def unpack_triangles(triangles: np.ndarray, rank: int) -> np.ndarray:
    """Build symmetric matrices from their lower triangles, which are stored along the last axis."""
    i, j = np.tril_indices(rank)
    positions = np.zeros((rank, rank), int)
    positions[i, j] = positions[j, i] = np.arange(len(i))
    return triangles[..., positions]
