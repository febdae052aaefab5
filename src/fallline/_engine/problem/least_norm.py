"""`LeastNormSolver`: least-squares solutions of least norm, for one matrix of any rank and many right-hand sides."""

import numpy as np

from .factor import Factor
from .matrices import Matrix, as_csr, dense, plus_diagonal
from .sparsity import MAX_SPARSE_DENSITY

__all__ = ["LeastNormSolver", "inverse_row_sizes"]

_MAX_SVD_WORK = 2e8  # rows times columns times the smaller of both, up to which the SVD takes a fifth of a second
_RANK_CUTOFF = 1e-10  # relative singular value that counts as 0
_DIAGONAL_SHIFT = 1e-11  # of the normal equations, whose entries are about 1: far above their rounding errors


def inverse_row_sizes(matrix: Matrix) -> np.ndarray:
    """The factors that make the largest magnitude in each row 1; 0 for a row of zeros."""
    sizes = dense(abs(as_csr(matrix)).max(axis=1)).ravel()
    return np.divide(1, sizes, out=np.zeros(len(sizes)), where=sizes > 0)


class LeastNormSolver:
    """b ↦ A⁺b for a matrix whose rows and columns have about unit length.

    A small matrix gets the singular value decomposition, a large one the regularized normal equations of its shorter
    side. `is_unique`: whether the columns are independent.
    """

    def __init__(self, matrix: Matrix, rank_cutoff: float = _RANK_CUTOFF):
        """Prepare least-norm solutions for a matrix A, and set `is_unique` to whether its columns are independent.

        A small matrix gets its pseudoinverse. For a large one, the smaller of AᵀA and AAᵀ is factorized, with a tiny
        shift of its diagonal that allows for any rank.
        """
        rows, columns = matrix.shape
        self._pseudoinverse = None
        self._factor = None
        if rows * columns * min(rows, columns) <= _MAX_SVD_WORK:
            self._pseudoinverse = np.linalg.pinv(dense(matrix), rank_cutoff)
        else:
            matrix = as_csr(matrix)
            if matrix.nnz > MAX_SPARSE_DENSITY * rows * columns:  # too many entries for sparse algebra to pay
                matrix = dense(matrix)
            gram = matrix.T @ matrix if columns <= rows else matrix @ matrix.T
            self._factor = Factor(plus_diagonal(gram, _DIAGONAL_SHIFT), definite=True)
        self._matrix = matrix

        # The columns are independent if a generic vector is recovered from its image.
        probe = np.cos(np.arange(columns) ** 2.0)
        self.is_unique = bool(np.max(np.abs(self(matrix @ probe) - probe), initial=0) <= 1e-6)

    def __call__(self, b: np.ndarray) -> np.ndarray:
        if self._factor is None:
            return self._pseudoinverse @ b
        x = self._solve_regularized(b)
        return x + self._solve_regularized(b - self._matrix @ x)  # removes the bias of the shift

    def _solve_regularized(self, b: np.ndarray) -> np.ndarray:
        assert self._factor is not None
        rows, columns = self._matrix.shape
        return self._factor.solve(b @ self._matrix) if columns <= rows else self._factor.solve(b) @ self._matrix
