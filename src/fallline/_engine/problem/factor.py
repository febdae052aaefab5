"""Symmetric factorizations, dense or sparse, with their inertia and a measurement of their error."""

from collections.abc import Callable
from types import ModuleType
from typing import Any

import numpy as np

from .fill import MAX_DENSE_FACTOR_ROWS, has_large_fill
from .matrices import MAX_SMALL_MATRIX_ROWS, Matrix, as_csr, entries, equilibrated, is_dense

__all__ = ["Factor"]

Solve = Callable[[np.ndarray], np.ndarray]
_QdldlState = tuple[Any, tuple[np.ndarray, np.ndarray]]  # qdldl's solver, and its pattern

_MAX_REFINEMENTS = 6  # each must halve the residual, and usually gains many digits
_MAX_RESIDUAL = 1e-10  # residual of a solution, relative to the terms of its equations
_MAX_REMAINING_ERROR = 1e-9  # a mode that does not shrink starts below this with about this probability
_MAX_CONTRACTIONS = 20  # enough where each step of refinement removes two thirds of the error


def _extract_upper_triangle(matrix: Matrix) -> Matrix | None:
    """Return the upper triangle of a symmetric CSR matrix in CSC format, or None if a diagonal entry is not stored."""
    from scipy import sparse

    n = matrix.shape[0]
    entry_rows = np.repeat(np.arange(n), np.diff(matrix.indptr))
    entry_columns = matrix.indices
    if np.count_nonzero(entry_columns == entry_rows) < n:
        return None

    # By symmetry, the lower triangle stored by rows equals the upper triangle stored by columns.
    is_lower = entry_columns <= entry_rows
    column_starts = np.concatenate([[0], np.cumsum(np.bincount(entry_rows[is_lower], minlength=n))])
    return sparse.csc_matrix((matrix.data[is_lower], entry_columns[is_lower], column_starts), shape=matrix.shape)


class Factor:
    """A factorization LDLᵀ of a symmetric matrix: it solves equations and counts the eigenvalues of each sign.

    `positive` and `negative` are these counts; both are 0 where the factorization broke down. With `definite`, a dense
    matrix gets Cholesky's factorization, which breaks down unless it is positive definite. `before` is a factor of a
    matrix that may have the same pattern, whose ordering is then taken over; it must not be used afterward.
    """

    def __init__(self, matrix: Matrix, *, definite: bool = False, before: Factor | None = None):
        """Factorize a symmetric matrix by the method that suits its size and sparsity, and find its inertia.

        The attributes `positive` and `negative` count the eigenvalues of each sign. Both stay 0 if the matrix is not
        finite or the factorization breaks down.

        **Arguments:**
        - `definite`: whether a large dense matrix gets Cholesky's method, which needs a positive definite matrix.
        - `before`: an earlier factor whose sparse ordering may be reused.
        """
        self.matrix = matrix
        self.positive = 0
        self.negative = 0
        self._solve: Solve = lambda b: np.full_like(b, np.nan)
        self._qdldl_state: _QdldlState | None = None
        self._pivoted_solve: Solve | None = None  # SuperLU's solver, once a refinement has needed it
        if not np.isfinite(entries(matrix)).all():
            return

        # A sparse matrix whose factor would fill in is quicker as a dense one.
        previous_state = None if before is None else before._qdldl_state
        may_become_dense = not is_dense(matrix) and previous_state is None and matrix.shape[0] <= MAX_DENSE_FACTOR_ROWS
        if may_become_dense and has_large_fill(matrix.dot, matrix.shape[0]):
            self.matrix = matrix.toarray()

        # Each method sets `self._solve`, and returns numbers with the signs of the eigenvalues, or none on a breakdown.
        if not is_dense(self.matrix):
            pivots = self._factorize_by_qdldl(previous_state)
        elif len(self.matrix) <= MAX_SMALL_MATRIX_ROWS:
            pivots = self._factorize_by_eigenvalues()
        elif definite:
            pivots = self._factorize_by_cholesky()
        else:
            pivots = self._factorize_by_bunch_kaufman()

        if np.isfinite(pivots).all():
            self.positive = int(np.count_nonzero(pivots > 0))
            self.negative = int(np.count_nonzero(pivots < 0))

    def has_inertia(self, negative: int = 0) -> bool:
        """Whether so many eigenvalues are negative, and all others positive."""
        return self.negative == negative and self.positive == self.matrix.shape[0] - negative

    def has_reliable_inertia(self) -> bool:
        """Whether the counted inertia is that of the matrix K itself, not only of F = K + E, which was factorized.

        Iterative refinement multiplies an error by I − F⁻¹K. If that removes a random vector, this matrix has a
        spectral radius below 1. Then no matrix between F and K is singular, and both have the same inertia.
        """
        error = np.random.default_rng(0).standard_normal(self.matrix.shape[0])
        for _ in range(_MAX_CONTRACTIONS):
            error = error - self.solve(self.matrix @ error)
            size = float(np.max(np.abs(error), initial=0))
            if not size > _MAX_REMAINING_ERROR:
                return bool(size <= _MAX_REMAINING_ERROR)  # False for NaN
        return False

    def _factorize_by_eigenvalues(self) -> np.ndarray:
        """Diagonalize the equilibrated matrix. Return its eigenvalues, with 0 for those that are rounding errors."""
        scales = equilibrated(self.matrix)
        values, vectors = np.linalg.eigh(self.matrix * scales * scales[:, None])
        vectors = vectors * scales[:, None]
        self._solve = lambda b: vectors @ ((b.T @ vectors) / values).T
        return np.where(np.abs(values) > 4 * np.finfo(float).eps * np.max(np.abs(values), initial=0), values, 0)

    def _factorize_by_cholesky(self) -> np.ndarray:
        """Factorize by Cholesky's method. Return the pivots, or none if it breaks down."""
        lapack = _import_lapack()
        triangle, failed = lapack.dpotrf(self.matrix.T, lower=True, clean=False)
        self._solve = lambda b: lapack.dpotrs(triangle, b, lower=True)[0]
        return np.zeros(0) if failed else np.diagonal(triangle)

    def _factorize_by_bunch_kaufman(self) -> np.ndarray:
        """Equilibrate the dense matrix, factorize it by Bunch and Kaufman's method, and set `_solve`.

        Return numbers with the signs of its eigenvalues, or an empty array if the factorization fails.
        """
        lapack = _import_lapack()
        scales = equilibrated(self.matrix, sweeps=3)
        matrix = self.matrix * scales * scales[:, None]
        factors, pivots, failed = lapack.dsytrf(matrix.T, lower=True, lwork=64 * len(scales))

        def solve(b: np.ndarray) -> np.ndarray:
            # The transposes let `b` be a vector or a matrix of columns.
            solution, _ = lapack.dsytrs(factors, pivots, (scales * b.T).T, lower=True)
            return (scales * solution.T).T

        self._solve = solve

        # A 1 × 1 pivot has its own sign. LAPACK marks both rows of a 2 × 2 pivot by negative indices, and such a block
        # has one eigenvalue of each sign.
        signs = np.diagonal(factors).copy()
        block_rows = np.flatnonzero(pivots < 0)
        signs[block_rows[::2]] = 1
        signs[block_rows[1::2]] = -1
        return np.zeros(0) if failed else signs

    def _factorize_by_qdldl(self, previous_state: _QdldlState | None) -> np.ndarray:
        """Factorize the sparse matrix as LDLᵀ without pivoting, by the library qdldl, and set `_solve`.

        If `previous_state` has the same sparsity pattern, its solver is overwritten, which saves the ordering.

        Return the diagonal of D, or an empty array if the factorization breaks down.
        """
        import qdldl

        self.matrix = as_csr(self.matrix)
        self.matrix.sum_duplicates()
        upper = _extract_upper_triangle(self.matrix)
        if upper is None:  # qdldl needs every diagonal entry.
            return np.zeros(0)
        pattern = upper.indptr, upper.indices

        solver, previous_pattern = previous_state or (None, ())
        try:
            if solver is not None and all(map(np.array_equal, previous_pattern, pattern)):
                solver.update(upper, upper=True)
            else:
                solver = qdldl.Solver(upper, upper=True)
        except RuntimeError:  # A pivot is 0.
            return np.zeros(0)

        self._qdldl_state = solver, pattern
        self._solve = lambda b: solver.solve(b) if b.ndim == 1 else np.stack([solver.solve(c) for c in b.T], axis=1)
        _, pivots, _ = solver.factors()
        return pivots

    def solve(self, b: np.ndarray) -> np.ndarray:
        """The solution for a vector, or for each column of a matrix."""
        return self._solve(np.asarray(b, np.float64))

    def solve_with_refinement(self, b: np.ndarray) -> np.ndarray:
        """Solve `self.matrix @ x = b` for a vector `b`, with iterative refinement.

        The sparse factorization does not pivot, and may be inexact for an indefinite matrix. If refinement is not
        enough, SuperLU factorizes the matrix with pivoting, for this call and all later calls.
        """
        b_norm = float(np.max(np.abs(b), initial=0))
        x, residual_norm = self._solve_and_refine(b, tolerance=_MAX_RESIDUAL * b_norm)

        has_used_pivoting = is_dense(self.matrix) or self._pivoted_solve is not None
        if residual_norm <= _MAX_RESIDUAL * b_norm or has_used_pivoting:
            return x

        is_backward_stable = residual_norm <= _MAX_RESIDUAL * float(np.max(abs(self.matrix) @ np.abs(x)))
        if is_backward_stable and residual_norm <= 1e-4 * b_norm:
            return x

        from scipy.sparse.linalg import splu

        try:
            self._pivoted_solve = splu(self.matrix.tocsc()).solve
        except RuntimeError:  # The matrix is singular.
            return x
        return self.solve_with_refinement(b)

    def _solve_and_refine(self, b: np.ndarray, tolerance: float) -> tuple[np.ndarray, float]:
        """Solve `self.matrix @ x = b`, and refine x until the residual is within `tolerance` or stops halving.

        Return x, and the maximum norm of the last residual that was computed.
        """
        solve = self._pivoted_solve or self.solve
        x = solve(b)
        residual_norm = np.inf
        for _ in range(_MAX_REFINEMENTS):
            residual = b - self.matrix @ x
            previous_norm = residual_norm
            residual_norm = float(np.max(np.abs(residual), initial=0))
            has_halved = residual_norm < 0.5 * previous_norm
            if residual_norm <= tolerance or not has_halved:
                break
            x = x + solve(residual)
        return x, residual_norm


def _import_lapack() -> ModuleType:
    from scipy.linalg import lapack

    return lapack
