"""Solve many small linear systems at once."""

from __future__ import annotations

import numpy as np

__all__ = ["solve_positive_definite"]


def solve_positive_definite(matrices: np.ndarray, right_sides: np.ndarray) -> np.ndarray:
    """Solve each system `matrices[k] @ x = right_sides[k]`. The solution is NaN unless the matrix is positive definite.

    Gauss–Jordan elimination runs over all systems at once, which for a few unknowns is much quicker than LAPACK.
    """
    # The augmented matrices [A | B] are stored with the shape (rows, columns, systems).
    augmented = np.concatenate([matrices, right_sides], axis=2).transpose(1, 2, 0).copy()
    size = len(augmented)
    for i in range(size):
        pivots = np.where(augmented[i, i] > 0, augmented[i, i], np.nan)
        pivot_row = augmented[i, i + 1 :] / pivots
        augmented[:, i + 1 :] -= augmented[:, i, None] * pivot_row
        augmented[i, i + 1 :] = pivot_row
    return augmented[:, size:].transpose(2, 0, 1)
