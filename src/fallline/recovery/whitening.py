"""Solve with orthogonal columns where a matrix of measurements has uneven, uncentered or correlated ones.

With A = QR the signal z = Rx has the same measurements under Q, so that the problem stays the same. The step sizes and
starts of the papers are those for such columns. A matrix that is as even as a random one is left as it is.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Callable

import equinox as eqx
import numpy as np
from jaxtyping import PyTree
from scipy.linalg import solve_triangular

from ..core.algorithms.solver import Solver
from ..core.errors import is_traced, warn_user
from ..core.running._job import using_point_transform
from ..parts._power_iteration import power_iteration
from ._unmeasured import flag_unmeasured_unknowns
from .operators import Dense, Operator
from .result import Recovered
from .structures import Factors

__all__ = [
    "StepSolver",
    "has_large_mean",
    "mean_shrink_factor",
    "orthogonalize_columns",
    "scale_mean",
    "shrink_equation_mean",
    "solve_with_equilibrated_factor",
    "solve_with_equilibrated_sides",
    "solve_with_orthogonal_columns",
    "warn_if_columns_uneven",
]

_MAX_NORM_RATIO = 4.0  # columns whose norms differ by more than this factor are rescaled
_MAX_EIGENVALUE_RATIO = 2.0  # the largest eigenvalue of AᴴA may be so many times that of a random matrix
_HIDING_NORM_RATIO = 1e3  # the ratio of two columns' norms from which on the smaller one is hardly measured
_POWER_STEPS = 6  # steps of the power method
_DEPENDENCE_TOLERANCE = 100.0  # a column within this many machine epsilons of the span of the others is dependent


class StepSolver(Solver):
    """A solver whose default step size is that for even measurements. With `has_defaults`, `recover` makes them so."""

    has_defaults: bool = eqx.field(static=True, default=False, kw_only=True)


def solve_with_orthogonal_columns(op: Operator, solve: Callable[[Operator], Recovered]) -> Recovered:
    """Call `solve` with an operator that has orthonormal columns, if the matrix A of `op` is badly conditioned.

    That is needed if the columns of A are correlated or differ much in norm. With A = QR, the problem is solved for z =
    Rx with the operator Q, because Qz = Ax. The result is mapped back to x.
    """
    if not isinstance(op, Dense) or op.is_complex or is_traced(op):
        return solve(op)

    # R⁻¹ is None if A needs no change, or has dependent columns.
    q_factor, inverse_triangle = orthogonalize_columns(np.asarray(op.rows))
    if inverse_triangle is None:
        return solve(op)

    def restore(z: PyTree) -> PyTree:
        """Return x = R⁻¹ z."""
        z = z if is_traced(z) else np.asarray(z)
        return (z.reshape(-1) @ inverse_triangle.T).reshape(z.shape).astype(z.dtype)

    result = _solve_and_restore(solve, Dense(q_factor, op.signal_shape), restore)

    # Look for undetermined coordinates in A. The columns of Q are independent even if those of A are nearly equal.
    return flag_unmeasured_unknowns(result, op)


def _solve_and_restore(
    solve: Callable[[Operator], Recovered], op: Operator, restore: Callable[[PyTree], PyTree]
) -> Recovered:
    """Call `solve(op)`, and map the points that it reports and returns back to the user's variables by `restore`."""
    with using_point_transform(restore):
        result = solve(op)
    return dataclasses.replace(result, x=restore(result.x))


def orthogonalize_columns(rows: np.ndarray) -> tuple[np.ndarray, np.ndarray | None]:
    """Return Q and R⁻¹ of the QR decomposition of a real matrix whose columns are uneven or correlated.

    If its columns are about as even as random ones, or are dependent, return the matrix itself and None.
    """
    if len(rows) < rows.shape[1] or not _is_uneven(rows):
        return rows, None
    basis, triangle = np.linalg.qr(rows.astype(np.float64))
    rounding_levels = _DEPENDENCE_TOLERANCE * np.finfo(float).eps * np.linalg.norm(triangle, axis=0)
    if np.any(np.abs(np.diag(triangle)) <= rounding_levels):
        return rows, None
    basis = np.where(rows.any(axis=1, keepdims=True), basis, 0)  # rows of zeros are no measurements
    return basis.astype(rows.dtype), solve_triangular(triangle, np.eye(len(triangle)))


def shrink_equation_mean(op: Operator, y: PyTree) -> tuple[Operator, PyTree]:
    """Shrink the mean of the linear equations `op`(x) = `y` to the size that the mean of random equations has.

    The exact solutions stay the same. Unlike `orthogonalize_columns` this does not transform the signal, which keeps
    its rank.
    """
    if not isinstance(op, Dense) or is_traced(y) or np.shape(y) != op.out_shape or not has_large_mean(op):
        return op, y
    if not np.isfinite(y).all():
        return op, y
    rows = np.asarray(op.rows)
    share = mean_shrink_factor(rows, 0, _MAX_NORM_RATIO**2)
    return Dense(scale_mean(rows, 0, share), op.signal_shape), scale_mean(np.asarray(y), 0, share)


def has_large_mean(op: Operator) -> bool:
    """Return whether the operator is a real matrix whose mean row is far larger than that of random rows."""
    if not isinstance(op, Dense) or op.is_complex or is_traced(op):
        return False
    rows = np.asarray(op.rows)
    return bool(rows.any(axis=1).all()) and mean_shrink_factor(rows, 0, _MAX_NORM_RATIO**2) != 1


def mean_shrink_factor(rows: np.ndarray, axis: int, max_ratio: float) -> float:
    """Return the factor that makes the mean of a matrix along an axis as small as that of centered random numbers.

    The factor is 1 unless the squared norm of the mean is more than `max_ratio` times that of such numbers.
    """
    count = rows.shape[axis]
    mean = rows.mean(axis=axis, dtype=np.float64)
    squared_mean_norm = float(np.sum(mean**2))
    squared_norm = float(np.einsum("i,i->", rows.ravel(), rows.ravel(), dtype=np.float64))
    # The mean of centered random numbers has the squared norm `squared_norm / count**2`.
    if count**2 * squared_mean_norm <= max_ratio * squared_norm:
        return 1.0
    centered_norm = float(np.linalg.norm(rows - np.expand_dims(mean, axis)))
    factor = centered_norm / math.sqrt(squared_mean_norm) / count
    return factor or 1.0  # a matrix that consists of its mean alone keeps it


def scale_mean(rows: np.ndarray, axis: int, factor: float) -> np.ndarray:
    """Return the array with its mean along an axis multiplied by `factor`."""
    return (rows - (1 - factor) * rows.mean(axis=axis, dtype=np.float64, keepdims=True)).astype(rows.dtype)


def solve_with_equilibrated_sides(op: Operator, solve: Callable[[Operator], Recovered]) -> Recovered:
    """Call `solve` for an unknown matrix X = L Rᵀ, after a change of variables that evens out the operator.

    The operator may be far more sensitive to some rows and columns of X than to others. In that case `solve` gets an
    operator on the new unknown

        X' = diag(row_scales) X diag(column_scales),

    which has the same rank. The factors of X' are divided by the scales to give those of X.
    """
    even_op, scales = _find_equilibrating_scales(op)
    if scales is None:  # the operator is even enough
        return solve(op)
    row_scales, column_scales = scales

    def restore(x: Factors) -> Factors:
        left, right = x
        return Factors(
            left / row_scales[:, None].astype(left.dtype), right / column_scales[:, None].astype(right.dtype)
        )

    result = _solve_and_restore(solve, even_op, restore)

    # Warn if the original operator measures some entries of X far less than others.
    issued_warnings = warn_if_columns_uneven(op)
    return dataclasses.replace(result, warnings=(*result.warnings, *issued_warnings))


def solve_with_equilibrated_factor(op: Operator, solve: Callable[[Operator], Recovered]) -> Recovered:
    """Call `solve` for an unknown matrix X Xᵀ, after rescaling the rows of X if the operator is badly scaled.

    The operator may have far larger coefficients for some entries of X Xᵀ than for others. If some scales s make the
    coefficients similar, `solve` gets an operator for the new factor diag(s) X. The result holds the original X.
    """
    if not isinstance(op, Dense) or op.is_complex or is_traced(op):
        return solve(op)

    # The operator's matrix has one column for each entry of X Xᵀ. Call the norm of that column the entry's sensitivity.
    # The entries (i, j) and (j, i) are equal, so their columns count together.
    coefficients = np.asarray(op.rows)
    squared_norms = _sum_column_squares(coefficients).reshape(op.shape)
    sensitivities = np.sqrt(squared_norms + squared_norms.T)

    is_each_entry_measured = sensitivities.min() > 0
    is_uneven = sensitivities.max() > _MAX_NORM_RATIO * sensitivities.min()
    if not (is_each_entry_measured and is_uneven):
        return solve(op)

    # Scaling row i of X by sᵢ divides the sensitivity of entry (i, j) by sᵢ sⱼ. Choose sᵢ so that entry (i, i) gets 1.
    row_scales = np.sqrt(np.diag(sensitivities))
    entry_scales = np.outer(row_scales, row_scales)
    log_sensitivities = np.log(sensitivities / entry_scales)  # after the scaling
    stays_uneven = log_sensitivities.max() - log_sensitivities.min() > np.log(_MAX_NORM_RATIO)
    if stays_uneven:
        return solve(op)

    even_op = Dense((coefficients / entry_scales.ravel()).astype(coefficients.dtype), op.signal_shape)
    return _solve_and_restore(solve, even_op, lambda x: x / row_scales[:, None].astype(x.dtype))


def _sum_column_squares(rows: np.ndarray) -> np.ndarray:
    """Return the squared norm of each column in float64, without copying the matrix."""
    return np.einsum("mn,mn->n", rows, rows, dtype=np.float64)


def _find_equilibrating_scales(op: Operator) -> tuple[Operator, tuple[np.ndarray, np.ndarray] | None]:
    """Find scales a and b such that all rows and columns of diag(a) X diag(b) are measured equally strongly.

    **Returns:** the operator on that matrix and (a, b); or `op` and None, if it measures X evenly enough.
    """
    if not isinstance(op, Dense) or op.is_complex or is_traced(op) or len(op.shape) != 2:
        return op, None
    rows = np.asarray(op.rows)
    squared_norms = _sum_column_squares(rows).reshape(op.shape)  # one for each entry of X
    a = np.sqrt(squared_norms.mean(axis=1))
    b = np.sqrt(np.mean(squared_norms / np.where(a > 0, a, 1)[:, None] ** 2, axis=0))
    is_all_measured = a.min() > 0 and b.min() > 0
    if not (is_all_measured and a.max() * b.max() > _MAX_NORM_RATIO * a.min() * b.min()):
        return op, None
    return Dense((rows / np.outer(a, b).ravel()).astype(rows.dtype), op.signal_shape), (a, b)


def warn_if_columns_uneven(op: Operator) -> tuple[str, ...]:
    """Warn if a real matrix measures some coordinates of a signal far less than others, and return the warnings."""
    if not isinstance(op, Dense) or op.is_complex or is_traced(op):
        return ()
    norms = np.sqrt(_sum_column_squares(np.asarray(op.rows)))
    if not norms.max() > _HIDING_NORM_RATIO * norms[norms > 0].min():
        return ()
    largest = [int(k) for k in np.unravel_index(np.argmax(norms), op.shape)]
    message = f"op: by its units or an outlier, entry {largest} hides others, which a small misfit says little about"
    warn_user(message)
    return (message,)


def _is_uneven(rows: np.ndarray) -> bool:
    """Return whether the columns of a matrix differ in norm, or correlate, much more than those of a random one.

    A matrix with a column of zeros does not count as uneven, since no change of variables can mend it.
    """
    column_norms = np.sqrt(_sum_column_squares(rows))
    if not column_norms.min() > 0:
        return False
    if column_norms.max() > _MAX_NORM_RATIO * column_norms.min():
        return True
    typical_norm = math.sqrt(np.mean(column_norms**2))

    def gram_product(v: np.ndarray) -> np.ndarray:
        """Multiply by AᵀA, for the matrix A scaled so that its typical column has the norm 1."""
        return ((rows @ (v / typical_norm).astype(rows.dtype)) @ rows).astype(np.float64) / typical_norm

    # Correlated columns show as an eigenvalue of AᵀA far above the largest that a random matrix of this shape has.
    column_count = rows.shape[1]
    nonzero_row_count = np.count_nonzero(rows.any(axis=1))
    largest_eigenvalue = power_iteration(
        gram_product, np.random.default_rng(0).standard_normal(column_count), _POWER_STEPS
    )[1]
    marchenko_pastur_edge = (1 + math.sqrt(column_count / nonzero_row_count)) ** 2
    return float(largest_eigenvalue) > _MAX_EIGENVALUE_RATIO * marchenko_pastur_edge
