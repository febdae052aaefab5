"""Copositivity: whether a quadratic form is positive for all vectors with entries of at least 0."""

from __future__ import annotations

import itertools

import numpy as np
from jaxtyping import Float

__all__ = ["falling_ray"]


def falling_ray(matrix: Float[np.ndarray, "r r"], zero: float) -> tuple[Float[np.ndarray, " r"] | None, float]:
    """Find the ray t ≥ 0 along which the quadratic form tᵀAt falls fastest, or rises most slowly.

    This minimizes tᵀAt subject to t ≥ 0 and ‖t‖ = 1.

    The minimizer is a positive eigenvector of a principal submatrix of A, padded with zeros (W. Kaplan, *A test for
    copositive matrices*, Linear Algebra and its Applications 313, 2000). All 2^r − 1 principal submatrices are tried.

    **Arguments:**
    - `matrix`: the symmetric matrix A.
    - `zero`: the tolerance up to which a negative entry of an eigenvector counts as zero.

    **Returns:** the minimizer and the minimum, or None and infinity if no eigenvector is positive.
    """
    sign_tolerance = zero
    size = len(matrix)
    best_ray = None
    best_value = np.inf

    for support_size in range(1, size + 1):
        for support in itertools.combinations(range(size), support_size):
            eigenvalues, eigenvectors = np.linalg.eigh(matrix[np.ix_(support, support)])
            for eigenvalue, eigenvector in zip(eigenvalues, eigenvectors.T, strict=True):
                # The sign of an eigenvector is arbitrary, so choose the sign that can make all entries positive.
                candidate = eigenvector if eigenvector.sum() > 0 else -eigenvector
                if eigenvalue < best_value and (candidate > -sign_tolerance).all():
                    best_value = float(eigenvalue)
                    best_ray = np.zeros(size)
                    best_ray[list(support)] = np.maximum(candidate, 0)
    return best_ray, best_value
