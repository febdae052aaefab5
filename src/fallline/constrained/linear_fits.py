"""Objectives Σ ℓ(a_iᵀx, y_i) for `graph_sto_iht`, where A is an array, a sparse matrix or a linear operator."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any, Protocol, cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, Scalar
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_float64
from ..core.errors import InputError, summarize_error

__all__ = [
    "LeastSquares",
    "LinearObjective",
    "SmoothLoss",
    "Vector",
    "as_matrix",
    "divide_columns",
    "equilibrate_system",
    "frobenius_norm",
    "norm",
]

Vector = Float[np.ndarray, " p"]


class Matrix(Protocol):
    """An array, a sparse matrix or a `LinearOperator`. SciPy has no common type for them, nor for their products."""

    @property
    def shape(self) -> Any: ...

    @property
    def T(self) -> Any: ...

    def __matmul__(self, other: Any, /) -> Any: ...

    def __truediv__(self, other: Any, /) -> Any: ...


_MAX_IMBALANCE = 3.0  # A is used as it is while its column norms, and its means against chance, differ by less
_CONSTANT_TOLERANCE = 1e-12  # a column whose deviation is smaller, relative to its mean, varies only by rounding
_PROBES = 256  # products that estimate an operator's column norms: exact up to so many rows, else within 5%

_DIVERGENCE_FACTOR = 1e3  # an iterate this many times larger than a solution's natural size has diverged
_MIN_RESIDUAL_DECREASE = 0.99  # a residual must fall below this fraction of the last one to count as progress
_MIN_LOSS_DECREASE = 1e-3  # the same for a loss, as a fraction of all decrease so far


def as_matrix(A: Matrix | ArrayLike) -> Matrix:
    """Check the user's measurement matrix, and return it as a float64 array, a CSR array or a `LinearOperator`."""
    from scipy import sparse
    from scipy.sparse.linalg import LinearOperator

    is_real_matrix = getattr(A, "ndim", None) == 2 and not np.iscomplexobj(cast(ArrayLike, A))
    if sparse.issparse(A) and is_real_matrix:
        matrix = sparse.csr_array(A, dtype=float)
    elif isinstance(A, LinearOperator) and np.dtype(A.dtype).kind != "c":  # pyright: ignore[reportCallIssue, reportArgumentType]
        matrix = cast(Matrix, A)
        try:
            A.rmatvec(np.ones(A.shape[0]))
        except NotImplementedError:
            raise InputError(
                "A", got="an operator without rmatvec", expected="one that has the transposed product"
            ) from None
    else:
        matrix = as_float64("A", A, "real numbers in an array with 2 axes, a sparse matrix or an operator", ndim=2)

    matrix_norm = frobenius_norm(matrix)
    if matrix_norm == 0:
        raise InputError("A", got="a matrix of zeros", expected="finite measurements")
    if not math.isfinite(matrix_norm):
        raise InputError("A", got="NaN or infinity", expected="finite measurements")
    return matrix


def norm(a: np.ndarray) -> float:
    """Compute the Euclidean norm without overflow."""
    largest = float(np.max(np.abs(a)))
    return largest * float(np.linalg.norm(a / largest)) if 0 < largest < np.inf else largest


def frobenius_norm(A: Matrix) -> float:
    """Compute the Frobenius norm. That of a large operator is an estimate."""
    return norm(A if isinstance(A, np.ndarray) else _column_norms(A))


def _column_norms(A: Matrix) -> Vector:
    """Compute the norm of each column. For an operator with many rows, estimate it from products with random signs."""
    if isinstance(A, np.ndarray):
        column_maxima = np.where(A.any(axis=0), np.max(np.abs(A), axis=0), 1)  # dividing by them avoids overflow
        return column_maxima * np.linalg.norm(A / column_maxima, axis=0)

    elementwise_power = getattr(A, "power", None)  # only a sparse matrix has it
    if elementwise_power is not None:
        return np.sqrt(elementwise_power(2).sum(axis=0))

    # An operator offers only products. With unit vectors as probes, the sum of (Aᵀ probe)² is exactly that of the
    # squared rows. With random signs scaled by 1/√count, it is so in expectation.
    rows = A.shape[0]
    if rows <= _PROBES:
        probes = np.eye(rows)
    else:
        rng = np.random.default_rng(0)
        probes = (rng.choice([-1, 1], rows) / math.sqrt(_PROBES) for _ in range(_PROBES))
    return np.sqrt(sum((A.T @ probe) ** 2 for probe in probes))


def divide_columns(A: Matrix, units: Vector) -> Matrix:
    """Divide each column of A by its entry of `units`."""
    from scipy import sparse
    from scipy.sparse.linalg import aslinearoperator

    if isinstance(A, np.ndarray):
        return A / units
    diagonal = sparse.diags_array(1 / units)
    return A @ (diagonal if sparse.issparse(A) else aslinearoperator(diagonal))


def _subtract_row(A: Matrix, row: Vector) -> Matrix:
    """Subtract one row from all rows of A. A sparse matrix becomes an operator, so that it needs no more memory."""
    from scipy.sparse.linalg import aslinearoperator

    if isinstance(A, np.ndarray):
        return A - row
    return aslinearoperator(A) - aslinearoperator(np.ones((A.shape[0], 1))) @ aslinearoperator(row[None])


def equilibrate_system(A: Matrix, y: np.ndarray, may_center: bool) -> tuple[Matrix, np.ndarray, Vector]:
    """Precondition the system Ax = y, so that its columns have small means and equal norms.

    Return the new matrix, the new right-hand side, and the numbers by which the columns were divided.

    With `may_center`, large column means are shrunk to the size that they would have in a random matrix. To do so, most
    of the mean row of [A, y] is subtracted from every row. A part remains, because fully centered rows would be
    linearly dependent. This step preserves exact solutions, but would change the minimum of a general loss.
    """
    matrix = A
    needs_centering = False
    if may_center:
        means, mean_to_chance_ratio = _measure_column_means(A)
        needs_centering = mean_to_chance_ratio > _MAX_IMBALANCE
        if needs_centering:
            remaining_means = means / mean_to_chance_ratio
            remaining_y_mean = y.mean() / mean_to_chance_ratio
            matrix = _subtract_row(A, means - remaining_means)
            y = y - y.mean() + remaining_y_mean

    norms = _column_norms(matrix)
    max_norm_ratio = _MAX_IMBALANCE  # Means and norms are both tolerated up to this factor.
    if not needs_centering and norms.max() <= max_norm_ratio * norms[norms > 0].min():
        column_scales = np.ones_like(norms)
    else:
        column_scales = np.where(norms > 0, norms, 1)
    return divide_columns(matrix, column_scales), y, column_scales


def _measure_column_means(A: Matrix) -> tuple[Vector, float]:
    """Return the columns' means, and the root mean square of their z-scores, which is about 1 for a random matrix."""
    rows = A.shape[0]
    means = A.T @ np.full(rows, 1 / rows)
    deviations = _column_norms(_subtract_row(A, means)) / math.sqrt(rows)
    varies = deviations > _CONSTANT_TOLERANCE * np.abs(means)
    if not varies.any():
        return means, 0.0
    return means, math.sqrt(rows * np.mean((means[varies] / deviations[varies]) ** 2))


class LinearObjective:
    """An objective of the predictions Ax for the data y."""

    exact_fit_level = -np.inf  # at this misfit, nothing is left to explain
    divergence_limit = np.inf  # an iterate with a larger entry has diverged

    def __init__(self, A: Matrix, y: np.ndarray):
        self.A = A
        self.y = y

    def value(self, x: Vector) -> float:
        """Evaluate the objective."""
        raise NotImplementedError

    def is_progress(self, new: float, old: float) -> bool:
        """Say whether a new misfit is clearly below an old one."""
        raise NotImplementedError

    def refit_on_support(self, support: np.ndarray) -> tuple[Vector, float]:
        """Find the best point that is 0 outside the mask `support`, and return it with its misfit."""
        raise NotImplementedError

    def scaled_loss_derivatives(self, predictions: np.ndarray, y: np.ndarray) -> np.ndarray:
        """Compute the derivative of each row's loss, divided by the loss's curvature."""
        raise NotImplementedError

    def make_block_gradient(self, rows: np.ndarray) -> Callable[[Vector], Vector]:
        """Build the function that maps x to the scaled gradient of the losses of the rows with these indices.

            scaled gradient = Σ_i a_i ℓ′(a_iᵀx, y_i) / curvature of ℓ

        The sum runs over the selected rows a_i of A, and ℓ′ is the derivative of the loss in its prediction.
        """
        y = self.y[rows]
        can_select_rows = hasattr(self.A, "__getitem__")
        if can_select_rows:
            block = cast(np.ndarray, self.A)[rows]
            return lambda x: block.T @ self.scaled_loss_derivatives(block @ x, y)

        # An operator cannot be sliced, so apply all of it and keep only the derivatives of these rows.
        def operator_gradient(x: Vector) -> Vector:
            derivatives = self.scaled_loss_derivatives((self.A @ x)[rows], y)

            # Put each derivative at the index of its row, and 0 at all other indices.
            padded = np.bincount(rows, weights=derivatives, minlength=len(self.y))
            return self.A.T @ padded

        return operator_gradient

    def extract_columns(self, support: np.ndarray) -> np.ndarray:
        """Extract the columns of A in the mask `support`, as an array."""
        if isinstance(self.A, np.ndarray):
            return self.A[:, support]
        unit_vectors = (np.eye(1, len(support), int(index))[0] for index in np.flatnonzero(support))
        columns = [self.A @ unit_vector for unit_vector in unit_vectors]
        return np.reshape(columns, (-1, len(self.y))).T


class LeastSquares(LinearObjective):
    """The residual norm ‖Ax − y‖, for data y of norm 1."""

    exact_fit_level = 1e-7  # about the rounding error of data that were computed in float32
    divergence_limit = _DIVERGENCE_FACTOR

    def value(self, x: Vector) -> float:
        return float(np.linalg.norm(self.A @ x - self.y))

    def is_progress(self, new: float, old: float) -> bool:
        return new < _MIN_RESIDUAL_DECREASE * old

    def refit_on_support(self, support: np.ndarray) -> tuple[Vector, float]:
        x = np.zeros(len(support))
        x[support] = np.linalg.lstsq(self.extract_columns(support), self.y)[0]
        return x, self.value(x)

    def scaled_loss_derivatives(self, predictions: np.ndarray, y: np.ndarray) -> np.ndarray:
        return predictions - y


RowLoss = Callable[[Array, Array], Array]
"""A JAX function `loss(predictions, y)` that returns one loss for each row."""


class SmoothLoss(LinearObjective):
    """The mean of `loss(Ax, y)`. Steps are in units of the loss's largest curvature at x = 0."""

    def __init__(self, A: Matrix, y: np.ndarray, loss: RowLoss):
        """Check and compile the user's loss, and measure its value and its curvature at predictions of 0.

        This sets `initial_loss`, the mean loss of x = 0; `curvature`, the estimated largest second derivative of a
        row's loss; and `divergence_limit`, the size of an entry of x at which a run counts as diverged.
        """
        super().__init__(A, y)
        _check_loss(loss, y)

        def total_loss(predictions: Array, y: Array) -> Scalar:
            return jnp.sum(jnp.asarray(loss(predictions, y)))

        self._compiled_loss = jax.jit(jax.value_and_grad(total_loss))
        total, derivatives = self._total_and_derivatives(np.zeros(len(y)), y)
        if not (np.isfinite(total) and np.isfinite(derivatives).all()):
            expected = "a loss that is finite at predictions of 0, with its derivative"
            raise InputError("loss", got="NaN or infinity", expected=expected)

        self.initial_loss = total / len(y)
        self.curvature = self._estimate_curvature(derivatives)

        # ‖derivatives‖ / curvature is the length of a Newton step, and so the natural size of a solution.
        self.divergence_limit = _DIVERGENCE_FACTOR * (norm(derivatives) or 1.0) / self.curvature

    def _total_and_derivatives(self, predictions: np.ndarray, y: np.ndarray) -> tuple[float, np.ndarray]:
        with jax.enable_x64(True):
            total, derivatives = self._compiled_loss(predictions, y)
        return float(total), np.asarray(derivatives)

    def _estimate_curvature(self, derivatives: np.ndarray) -> float:
        """Estimate the largest second derivative of the rows' losses near 0, where the first ones are `derivatives`.

        The units are unknown, so ever longer downhill steps are tried until one changes a derivative by a tenth.
        """
        noticeable_change = 0.1 * np.mean(np.abs(derivatives))
        for length in 4.0 ** np.arange(-25, 26):
            _, new_derivatives = self._total_and_derivatives(-length * np.sign(derivatives), self.y)
            largest_change = np.abs(new_derivatives - derivatives).max()
            if noticeable_change < largest_change < np.inf:
                return float(largest_change / length)
        return 1.0

    def value(self, x: Vector) -> float:
        total, _ = self._total_and_derivatives(self.A @ x, self.y)
        return total / len(self.y)

    def is_progress(self, new: float, old: float) -> bool:
        return old - new > _MIN_LOSS_DECREASE * abs(self.initial_loss - new)  # a loss has no known least value

    def refit_on_support(self, support: np.ndarray) -> tuple[Vector, float]:
        """Minimize the loss by BFGS over the x that are 0 outside the mask `support`. Return x and its mean loss."""
        from ..parts._private_scipy import scipy_minimize

        columns = self.extract_columns(support)

        # BFGS has an absolute tolerance, so scale the variables and the loss to about 1. The constructor's estimate of
        # the size of x is stored only as `divergence_limit`, which is a fixed multiple of it.
        x_scale = self.divergence_limit / _DIVERGENCE_FACTOR
        loss_scale = self.curvature * x_scale**2

        def scaled_objective(z: np.ndarray) -> tuple[float, np.ndarray]:
            """Return the scaled change of the total loss from x = 0, and its gradient, at x = x_scale · z."""
            total, derivatives = self._total_and_derivatives(columns @ (x_scale * z), self.y)
            total_at_zero = len(self.y) * self.initial_loss
            return (total - total_at_zero) / loss_scale, x_scale * (columns.T @ derivatives) / loss_scale

        x = np.zeros(len(support))
        if support.any():
            solution = scipy_minimize(scaled_objective, x[support], jac=True, method="BFGS", tol=1e-9)
            x[support] = x_scale * solution.x
        return x, self.value(x)

    def scaled_loss_derivatives(self, predictions: np.ndarray, y: np.ndarray) -> np.ndarray:
        _, derivatives = self._total_and_derivatives(predictions, y)
        return derivatives / self.curvature


def _check_loss(loss: RowLoss, y: np.ndarray) -> None:
    """Trace the user's loss, and raise an `InputError` unless it returns one number for each row."""
    if not callable(loss):
        raise InputError("loss", got=repr(loss), expected="a function loss(predictions, y)")
    try:
        with jax.enable_x64(True):
            output = jax.eval_shape(loss, np.zeros(len(y)), y)
    except Exception as error:
        failure = f"a function that fails with {summarize_error(error)}"
        raise InputError("loss", got=failure, expected="loss(predictions, y), written with jax.numpy") from error
    if getattr(output, "shape", None) != y.shape:
        raise InputError(
            "loss", got=f"a function that returns {trees.describe_array(output)}", expected="one loss for each row"
        )
