"""The least-squares loss of an order of variables, in which each is regressed on those that come before it.

For an order π of the variables, S their covariance and S permuted by π = RᵀR with R upper triangular,

    min { (1/2n) ‖X − XW‖² : W_ij = 0 unless i comes before j } = ½ Σ_p R_pp²

since R_pp² is what remains of the variance of the p-th variable once those before it are known. So no regression is
solved in order to compare orders:

- Where the variables of an interval change places, the rest of the sum stays. With B the interval's block of R, its
  part of the new sum comes from the Cholesky factor of BᵀB, with the columns of B in the new order.
- With R the factor of all variables but j, and z = R⁻ᵀ S_·j, the loss with j at position p is
  ½ (Σ_k R_kk² + r_p − Σ_{k≥p} z_k² R_kk² / r_k) with r_p = S_jj − Σ_{k<p} z_k². This gives all positions at once. z
  comes with the factor: it is its last column where j is the last variable.

Guarantee: the sums are those of the regressions, but for rounding. Everything is computed by NumPy in float64.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Int
from numpy.typing import ArrayLike
from scipy.linalg import solve_triangular
from scipy.special import stdtr

from ..core.arrays import trees
from ..core.arrays.inputs import check_finite, detached
from ..core.errors import InputError

__all__ = ["Move", "OrderLoss", "as_order", "find_dependent_variables"]

Order = Int[np.ndarray, " d"]

_MIN_EIGENVALUE = 1e-10  # of the correlations; below it the columns are linearly dependent but for rounding
_MIN_RELATIVE_COEFFICIENT = 1e-3  # a variable with a smaller coefficient is not named as part of a linear relation


class Move(NamedTuple):
    """A rearrangement of an interval of an order.

    The interval begins at the position `first`, and is filled with the variables from the `old_positions`.
    """

    first: int
    old_positions: Int[np.ndarray, " m"]


class OrderLoss:
    """The linear score of orders of d variables. An order is a permutation of the numbers 0 … d − 1.

    **Arguments:** `covariance`, of shape (d, d).

    **Raises:** `InputError` for anything but a positive definite matrix.
    """

    batch: int | None = None  # the number of moves that a search evaluates together; None means all
    rounding = 1e-10  # a smaller relative difference between two losses is rounding error

    def __init__(self, covariance: ArrayLike):
        """Check that the covariance is a finite, symmetric and positive definite matrix, and store it in float64."""
        expected = "a covariance matrix of shape (d, d)"
        try:
            matrix = np.asarray(detached(covariance), float)
        except Exception:  # NumPy refuses rows of different lengths, text, and JAX's tracers
            raise InputError("covariance", got=trees.describe_array(covariance), expected=expected) from None

        is_square = matrix.ndim == 2 and matrix.shape[0] == matrix.shape[1]
        if not is_square or matrix.size == 0:
            raise InputError("covariance", got=trees.describe_array(covariance), expected=expected)
        check_finite("covariance", matrix)

        is_symmetric = np.allclose(matrix, matrix.T)
        has_positive_variances = np.all(np.diagonal(matrix) > 0)
        if not is_symmetric or not has_positive_variances or find_dependent_variables(matrix):
            raise InputError(
                "covariance", got="a matrix that is not symmetric and positive definite", expected=expected
            )
        self.covariance = matrix

    def factor(self, order: Order) -> Float[np.ndarray, "d d"]:
        """Compute the upper triangular Cholesky factor R of the covariance, with the variables in this order."""
        return np.linalg.cholesky(self.covariance[np.ix_(order, order)]).T

    def errors(self, order: Order) -> Float[np.ndarray, " d"]:
        """Compute half the residual variance of each variable. The result is indexed by variable, not by position."""
        errors = np.empty(len(order))
        errors[order] = np.diagonal(self.factor(order)) ** 2 / 2
        return errors

    def loss(self, order: ArrayLike) -> float:
        """Compute the loss of an order, which is half the sum of the residual variances: ½ Σ R_pp².

        **Raises:** `InputError` for anything but an order.
        """
        order = as_order("order", order, len(self.covariance))
        return float(np.sum(self.errors(order)))

    def changes(self, order: Order, moves: Sequence[Move]) -> Float[np.ndarray, " moves"]:
        """Compute how much each move would add to the loss. The changes of moves in disjoint intervals add up.

        A move (first, positions) permutes an interval of the order: the variables at `positions` go to the places from
        `first` on. Only the residual variances in that interval change, so only that block is factorized again.
        """
        factor = self.factor(order)
        residual_variances = np.diagonal(factor) ** 2

        variance_changes = np.empty(len(moves))
        for k, (first, positions) in enumerate(moves):
            interval = slice(first, first + len(positions))
            permuted_block = factor[interval, positions]
            new_factor = np.linalg.cholesky(permuted_block.T @ permuted_block)
            new_variances = np.diagonal(new_factor) ** 2
            variance_changes[k] = np.sum(new_variances) - np.sum(residual_variances[interval])
        return variance_changes / 2

    def places(self, order: Order, variable: int) -> Float[np.ndarray, " d"]:
        """Compute the loss with `variable` inserted at each position among the other variables, which keep their order.

        The loss is half the sum of the residual variances. All positions use one upper Cholesky factor R of the
        covariance, in which `variable` comes last. Let z be the last column of R. Then the k-th other variable has the
        residual variance R_kk², and explains the part z_k² of the variance of `variable`.
        """
        others = order[order != variable]
        cholesky = self.factor(np.append(others, variable))
        residual_variances_of_others = np.diagonal(cholesky)[:-1] ** 2

        # At position p, the variable has the residual variance r_p = its variance − Σ_{k<p} z_k².
        explained = cholesky[:-1, -1] ** 2
        explained_before = np.concatenate([[0.0], np.cumsum(explained)])
        variance_by_position = self.covariance[variable, variable] - explained_before

        # As a predictor, the variable lowers the residual variance of each successor k by z_k² R_kk² / r_k.
        reductions = explained * residual_variances_of_others / variance_by_position[:-1]

        # At position p, its successors are all k ≥ p. So sum the reductions from the end.
        reductions_after = np.concatenate([np.cumsum(reductions[::-1])[::-1], [0.0]])
        return (np.sum(residual_variances_of_others) + variance_by_position - reductions_after) / 2

    def weights(self, order: Order) -> Float[np.ndarray, "d d"]:
        """Compute the regression weights W, indexed by variable: W_ij is the coefficient of i in the fit of j.

        With R the Cholesky factor and D its diagonal, the residuals X − XW are X R⁻¹ D, so that W = I − R⁻¹ D.
        """
        factor = self.factor(order)
        residual_map = solve_triangular(factor, np.diag(np.diagonal(factor)), check_finite=False)
        weights = np.zeros_like(factor)
        weights[np.ix_(order, order)] = np.triu(np.eye(len(order)) - residual_map, 1)
        return weights

    def by_chance(self, order: Order, rows: int, threshold: float) -> float:
        """Compute the expected number of weights of at least `threshold` in `rows` samples, if all true weights are 0.

        With R the Cholesky factor, the weight from position i to position p follows Student's t distribution, and has
        the standard error R_pp √(Σ_{k<p} (R⁻¹)_ik² / (rows − p − 1)).
        """
        factor = self.factor(order)
        d = len(order)
        i, p = np.triu_indices(d, 1)

        squared_inverse = solve_triangular(factor, np.eye(d), check_finite=False) ** 2
        partial_sums = (np.cumsum(squared_inverse, axis=1) - squared_inverse)[i, p]
        degrees_of_freedom = rows - 1.0 - p
        standard_errors = factor[p, p] * np.sqrt(partial_sums / degrees_of_freedom)

        lower_tails = stdtr(degrees_of_freedom, -threshold / standard_errors)
        return float(2 * np.sum(lower_tails))

    def slopes(self, order: Order) -> Float[np.ndarray, "d d"]:
        """Compute the absolute gradient |∂Q/∂W| of the loss Q at the fitted weights. It is 0 on all forward edges."""
        positions = np.argsort(order)
        is_forward = positions[:, None] < positions
        gradient = self.covariance @ (self.weights(order) - np.eye(len(order)))
        return np.where(is_forward, 0, np.abs(gradient))


def as_order(argument: str, order: ArrayLike, d: int) -> Order:
    """Convert the user's order of d variables to an array. Errors name it as `argument`.

    **Raises:** `InputError` for anything but the numbers 0 … d − 1, each once.
    """
    expected = f"the numbers from 0 to {d - 1}, each once"
    try:
        indices = np.asarray(detached(order))
        has_integers = indices.dtype.kind in "iu"
        is_permutation = has_integers and np.array_equal(np.sort(indices), np.arange(d))
    except Exception:  # NumPy refuses rows of different lengths, and JAX's tracers
        raise InputError(argument, got=trees.describe_array(order), expected=expected) from None
    if not is_permutation:
        raise InputError(argument, got=trees.describe_array(indices), expected=expected)
    return indices


def find_dependent_variables(covariance: Float[np.ndarray, "d d"]) -> list[int]:
    """List the variables of an exact linear relation. The list is empty if the variables are linearly independent."""
    deviations = np.sqrt(np.diagonal(covariance))
    correlations = covariance / deviations / deviations[:, None]
    eigenvalues, eigenvectors = np.linalg.eigh(correlations)
    if eigenvalues[0] > _MIN_EIGENVALUE:
        return []
    coefficients = np.abs(eigenvectors[:, 0])
    return np.flatnonzero(coefficients > _MIN_RELATIVE_COEFFICIENT * np.max(coefficients)).tolist()
