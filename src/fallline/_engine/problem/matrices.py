"""Operations that are written once for NumPy's dense and SciPy's sparse matrices.

SciPy is imported only where a matrix is sparse or large: a small fit does not wait for it.
"""

from collections.abc import Sequence
from typing import Any

import numpy as np

__all__ = [
    "MAX_SMALL_MATRIX_ROWS",
    "Matrix",
    "as_csr",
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
    "unit_diagonal_block",
]

type Matrix = Any  # a NumPy array with two axes, or a sparse array of SciPy's

MAX_SMALL_MATRIX_ROWS = 32  # rows up to which NumPy's eigenvalues are quicker than importing SciPy


def is_dense(a: Matrix) -> bool:
    """Whether a matrix is NumPy's."""
    return isinstance(a, np.ndarray)


def dense(a: Matrix) -> np.ndarray:
    """The matrix as NumPy's."""
    return a if is_dense(a) else a.toarray()


def entries(a: Matrix) -> np.ndarray:
    """The numbers that a matrix stores."""
    return a if is_dense(a) else a.data


def as_csr(a: Matrix) -> Matrix:
    """The matrix, or an empty one of this shape, in compressed sparse rows."""
    from scipy import sparse

    return a if isinstance(a, sparse.csr_array) else sparse.csr_array(a)


def scaled(a: Matrix, left: np.ndarray | None = None, right: np.ndarray | None = None) -> Matrix:
    """diag(left) · a · diag(right). A factor of 0 removes infinite entries too."""
    if is_dense(a):
        for factor in (None if left is None else left[:, None], right):
            if factor is not None:
                a = a * factor if factor.all() else np.where(factor != 0, a, 0) * factor
        return a
    a = as_csr(a)
    factor = np.ones(a.nnz) if left is None else np.repeat(left, np.diff(a.indptr))
    factor = factor if right is None else factor * right[a.indices]
    return type(a)((np.where(factor != 0, a.data, 0) * factor, a.indices, a.indptr), shape=a.shape)


def submatrix(a: Matrix, rows: np.ndarray | None, columns: np.ndarray | None) -> Matrix:
    """The rows and columns that two masks select; None selects all."""
    if rows is not None and not rows.all():
        a = a[rows] if is_dense(a) else as_csr(a)[np.flatnonzero(rows)]
    if columns is not None and not columns.all():
        a = a[:, columns] if is_dense(a) else as_csr(a)[:, np.flatnonzero(columns)]
    return a


def unit_diagonal_block(a: np.ndarray, mask: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return the units that give the masked block of a symmetric matrix a unit diagonal, and the block in them."""
    units = a.diagonal()[mask] ** -0.5
    return units, units[:, None] * a[np.ix_(mask, mask)] * units


def plus_diagonal(a: Matrix, diagonal: np.ndarray | float) -> Matrix:
    """a + diag(diagonal), for a vector or a number."""
    n = a.shape[0]
    if is_dense(a):
        a = a.copy()
        a.flat[:: n + 1] += diagonal
        return a
    a = as_csr(a)
    return a + type(a)((np.broadcast_to(diagonal, n).astype(float), np.arange(n), np.arange(n + 1)), shape=a.shape)


def summed(parts: Sequence[Matrix | None], n: int) -> Matrix:
    """The sum of square matrices, in which None stands for 0; sparse if all are."""
    terms = [part for part in parts if part is not None]
    if not terms:
        return np.zeros((n, n)) if n <= MAX_SMALL_MATRIX_ROWS else as_csr((n, n))
    if any(map(is_dense, terms)):
        terms = [dense(part) for part in terms]
    return sum(terms[1:], start=terms[0])


def stacked(parts: Sequence[Matrix]) -> Matrix:
    """Matrices below each other; sparse if any is."""
    if len(parts) == 1:
        return parts[0]
    if all(map(is_dense, parts)):
        return np.concatenate(parts)
    from scipy import sparse

    return sparse.vstack([as_csr(part) for part in parts], format="csr")


def saddle_matrix(hessian: Matrix, jacobian: Matrix) -> Matrix:
    """Return the KKT matrix [[H, Aᵀ], [A, 0]] of a Hessian H and a Jacobian A. It is sparse if H is."""
    m, n = jacobian.shape
    if m == 0:
        return hessian

    if is_dense(hessian):
        kkt = np.zeros((n + m, n + m))
        kkt[:n, :n] = hessian
        kkt[n:, :n] = dense(jacobian)
        kkt[:n, n:] = kkt[n:, :n].T
        return kkt

    from scipy import sparse

    hessian = hessian.tocoo()
    jacobian = as_csr(jacobian).tocoo()
    rows = np.concatenate([hessian.row, n + jacobian.row, jacobian.col])
    columns = np.concatenate([hessian.col, jacobian.col, n + jacobian.row])
    data = np.concatenate([hessian.data, jacobian.data, jacobian.data])
    return sparse.csr_array((data, (rows, columns)), shape=(n + m, n + m))


def equilibrated(a: Matrix, sweeps: int = 8) -> np.ndarray:
    """Return factors d for which each row of diag(d) · a · diag(d) has a largest entry near 1 (Ruiz 2001).

    The matrix `a` must be symmetric.
    """
    magnitudes = np.abs(a) if is_dense(a) else abs(as_csr(a))
    factors = np.ones(a.shape[0])
    for _ in range(sweeps):
        row_maxima = _row_maxima(magnitudes, factors) * factors
        if np.all((row_maxima == 0) | (np.abs(row_maxima - 1) < 0.5)):
            break
        factors /= np.sqrt(np.where(row_maxima > 0, row_maxima, 1))
    return factors


def _row_maxima(a: Matrix, factors: np.ndarray) -> np.ndarray:
    """Return the largest entry in each row of a · diag(factors), for a nonnegative dense or CSR matrix."""
    if is_dense(a):
        return np.max(a * factors, axis=1, initial=0)
    # `reduceat` needs an entry at each start, and returns that for an empty row.
    maxima = np.maximum.reduceat(np.append(a.data * factors[a.indices], 0), a.indptr[:-1])
    maxima[np.diff(a.indptr) == 0] = 0
    return maxima
