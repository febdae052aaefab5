"""Operations that are written once for NumPy's dense and SciPy's sparse matrices, and symmetric factorizations.

SciPy is imported only where a matrix is sparse or large: a small fit does not wait for it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, TypeAlias

import numpy as np

__all__ = [
    "Factor",
    "Matrix",
    "dense",
    "entries",
    "equilibrated",
    "is_dense",
    "plus_diagonal",
    "saddle_matrix",
    "scaled",
    "stacked",
    "submatrix",
    "summed",
]

Matrix: TypeAlias = Any  # a NumPy array with two axes, or a sparse array of SciPy's

_SMALL = 32  # rows up to which NumPy's eigenvalues are quicker than importing SciPy
_REFINEMENTS = 6
_SOLVED = 1e-10  # the residual of a solution, relative to the terms of its equations


def is_dense(a: Matrix) -> bool:
    """Whether a matrix is NumPy's."""
    return isinstance(a, np.ndarray)


def dense(a: Matrix) -> np.ndarray:
    """The matrix as NumPy's."""
    return a if is_dense(a) else a.toarray()


def entries(a: Matrix) -> np.ndarray:
    """The numbers that a matrix stores."""
    return a if is_dense(a) else a.data


def _rows(a: Matrix) -> Any:
    from scipy import sparse

    return a if isinstance(a, sparse.csr_array) else sparse.csr_array(a)


def scaled(a: Matrix, left: Any = None, right: Any = None) -> Matrix:
    """diag(left) · a · diag(right). A factor of 0 removes infinite entries too."""
    if is_dense(a):
        for factor in (None if left is None else left[:, None], right):
            if factor is not None:
                a = a * factor if factor.all() else np.where(factor != 0, a, 0) * factor
        return a
    a = _rows(a)
    factor = np.ones(a.nnz) if left is None else np.repeat(left, np.diff(a.indptr))
    factor = factor if right is None else factor * right[a.indices]
    return type(a)((np.where(factor != 0, a.data, 0) * factor, a.indices, a.indptr), shape=a.shape)


def submatrix(a: Matrix, rows: Any, columns: Any) -> Matrix:
    """The rows and columns that two masks select; None selects all."""
    if rows is not None and not rows.all():
        a = a[rows] if is_dense(a) else _rows(a)[np.flatnonzero(rows)]
    if columns is not None and not columns.all():
        a = a[:, columns] if is_dense(a) else _rows(a)[:, np.flatnonzero(columns)]
    return a


def plus_diagonal(a: Matrix, diagonal: Any) -> Matrix:
    """a + diag(diagonal), for a vector or a number."""
    n = a.shape[0]
    if is_dense(a):
        a = a.copy()
        a.flat[:: n + 1] += diagonal
        return a
    a = _rows(a)
    return a + type(a)((np.broadcast_to(diagonal, n).astype(float), np.arange(n), np.arange(n + 1)), shape=a.shape)


def summed(parts: Sequence[Matrix | None], n: int) -> Matrix:
    """The sum of square matrices, in which None stands for 0; sparse if all are."""
    given = [part for part in parts if part is not None]
    if not given:
        return np.zeros((n, n)) if n <= _SMALL else _rows((n, n))
    if any(map(is_dense, given)):
        given = [dense(part) for part in given]
    return sum(given[1:], start=given[0])


def stacked(parts: Sequence[Matrix]) -> Matrix:
    """Matrices below each other; sparse if any is."""
    if len(parts) == 1:
        return parts[0]
    if all(map(is_dense, parts)):
        return np.concatenate(parts)
    from scipy import sparse

    return sparse.vstack([_rows(part) for part in parts], format="csr")


def saddle_matrix(hessian: Matrix, jacobian: Matrix) -> Matrix:
    """[[H, Aᵀ], [A, 0]]; sparse if H is."""
    m, n = jacobian.shape
    if not m:
        return hessian
    if is_dense(hessian):
        whole = np.zeros((n + m, n + m))
        whole[:n, :n], whole[n:, :n] = hessian, dense(jacobian)
        whole[:n, n:] = whole[n:, :n].T
        return whole
    h, a = hessian.tocoo(), _rows(jacobian).tocoo()
    places = np.concatenate([h.row, n + a.row, a.col]), np.concatenate([h.col, a.col, n + a.row])
    return type(_rows(hessian))((np.concatenate([h.data, a.data, a.data]), places), shape=(n + m, n + m))


def equilibrated(a: Matrix, sweeps: int = 8) -> np.ndarray:
    """Factors d for which each row of diag(d) · a · diag(d) has a largest entry near 1 (Ruiz 2001); a is symmetric."""
    sizes = np.abs(a) if is_dense(a) else abs(_rows(a))
    factors = np.ones(a.shape[0])
    for _ in range(sweeps):
        if is_dense(sizes):
            largest = np.max(sizes * factors, axis=1, initial=0)
        else:
            largest = np.maximum.reduceat(np.append(sizes.data * factors[sizes.indices], 0), sizes.indptr[:-1])
            largest[np.diff(sizes.indptr) == 0] = 0
        largest *= factors
        if np.all((largest == 0) | (np.abs(largest - 1) < 0.5)):
            break
        factors /= np.sqrt(np.where(largest > 0, largest, 1))
    return factors


class Factor:
    """A factorization LDLᵀ of a symmetric matrix: it solves equations and counts the eigenvalues of each sign.

    `positive` and `negative` are these counts; both are 0 where the factorization broke down. With `definite`, a dense
    matrix gets Cholesky's factorization, which breaks down unless it is positive definite. `before` is a factor of a
    matrix that may have the same pattern, whose ordering is then taken over; it must not be used afterward.
    """

    def __init__(self, matrix: Matrix, *, definite: bool = False, before: Factor | None = None):
        self.matrix, self.positive, self.negative = matrix, 0, 0
        self._solve: Any = None
        self._sparse: Any = None
        self._pivoted: Any = None
        if not np.isfinite(entries(matrix)).all():
            return
        if not is_dense(matrix):
            signs = self._by_qdldl(before)
        elif len(matrix) <= _SMALL:
            signs = self._by_eigenvalues()
        else:
            signs = self._by_cholesky() if definite else self._by_pivoting()
        if np.isfinite(signs).all():
            self.positive, self.negative = int(np.count_nonzero(signs > 0)), int(np.count_nonzero(signs < 0))

    def has_inertia(self, negative: int = 0) -> bool:
        """Whether so many eigenvalues are negative, and all others positive."""
        return self.negative == negative and self.positive == self.matrix.shape[0] - negative

    def _by_eigenvalues(self) -> np.ndarray:
        d = equilibrated(self.matrix)
        values, vectors = np.linalg.eigh(self.matrix * d * d[:, None])
        vectors = vectors * d[:, None]
        self._solve = lambda b: vectors @ ((b.T @ vectors) / values).T
        return np.where(np.abs(values) > 4 * np.finfo(float).eps * np.max(np.abs(values), initial=0), values, 0)

    def _by_cholesky(self) -> np.ndarray:
        lapack = _lapack()
        triangle, failed = lapack.dpotrf(self.matrix.T, lower=True, clean=False)
        self._solve = lambda b: lapack.dpotrs(triangle, b, lower=True)[0]
        return np.zeros(0) if failed else np.diagonal(triangle)

    def _by_pivoting(self) -> np.ndarray:
        lapack, d = _lapack(), equilibrated(self.matrix, 3)
        factors, pivots, failed = lapack.dsytrf((self.matrix * d * d[:, None]).T, lower=True, lwork=64 * len(d))
        self._solve = lambda b: (d * lapack.dsytrs(factors, pivots, (d * b.T).T, lower=True)[0].T).T
        signs = np.diagonal(factors).copy()
        pairs = np.flatnonzero(pivots < 0)  # a pivot of two rows has an eigenvalue of each sign
        signs[pairs[::2]], signs[pairs[1::2]] = 1, -1
        return np.zeros(0) if failed else signs

    def _by_qdldl(self, before: Factor | None) -> np.ndarray:
        import qdldl
        from scipy import sparse

        self.matrix = a = _rows(self.matrix)
        a.sum_duplicates()
        rows = np.repeat(np.arange(a.shape[0]), np.diff(a.indptr))
        lower = a.indices <= rows  # by rows, which is the upper triangle by columns
        if np.count_nonzero(a.indices == rows) < a.shape[0]:
            return np.zeros(0)
        starts = np.concatenate([[0], np.cumsum(np.bincount(rows[lower], minlength=a.shape[0]))])
        upper = sparse.csc_matrix((a.data[lower], a.indices[lower], starts), shape=a.shape)
        solver, pattern = (before and before._sparse) or (None, None)
        try:
            if solver and pattern and all(map(np.array_equal, pattern, (upper.indptr, upper.indices))):
                solver.update(upper, upper=True)
            else:
                solver = qdldl.Solver(upper, upper=True)
        except RuntimeError:  # a pivot is 0
            return np.zeros(0)
        self._sparse = solver, (upper.indptr, upper.indices)
        self._solve = lambda b: solver.solve(b) if b.ndim == 1 else np.stack([solver.solve(c) for c in b.T], axis=1)
        return solver.factors()[1]

    def solve(self, b: np.ndarray) -> np.ndarray:
        """The solution for a vector, or for each column of a matrix."""
        return self._solve(np.asarray(b, np.float64))

    def refined(self, b: np.ndarray) -> np.ndarray:
        """The solution for a vector, with iterative refinement.

        The sparse factorization does not pivot, and may be inexact for an indefinite matrix. Then SuperLU takes over.
        """
        solve, size = self._pivoted or self.solve, float(np.max(np.abs(b), initial=0))
        x, error = solve(b), np.inf
        for _ in range(_REFINEMENTS):
            residual = b - self.matrix @ x
            before, error = error, float(np.max(np.abs(residual), initial=0))
            if error <= _SOLVED * size or not error < 0.5 * before:
                break
            x = x + solve(residual)
        if error <= _SOLVED * size or is_dense(self.matrix) or self._pivoted:
            return x
        if error <= _SOLVED * float(np.max(abs(self.matrix) @ np.abs(x))) and error <= 1e-4 * size:
            return x
        from scipy.sparse.linalg import splu

        try:
            self._pivoted = splu(self.matrix.tocsc()).solve
        except RuntimeError:  # singular
            return x
        return self.refined(b)


def _lapack() -> Any:
    from scipy.linalg import lapack

    return lapack
