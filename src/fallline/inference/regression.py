"""Least squares with an intercept, and the confidence distribution of its coefficients and its noise."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Float

from ..core.errors import InputError

__all__ = ["Regression", "fit_linear_regression"]
_EPS = np.finfo(np.float64).eps
# A row lies outside the span of the training rows if it misses it by this much, relative to the size of a feature.
_SPAN_TOLERANCE = 1e-6


class Regression(NamedTuple):
    """A fit of the model y = β₀ + (x − center)·β₁: + σ noise by least squares.

    X is the design matrix, which has a column of ones and the centered features. The `inverse_gram_factor` R has
    full rank, and RᵀR = (XᵀX)⁺. The degrees of freedom are the number of rows minus the rank of X.
    """

    center: Float[np.ndarray, " p"]
    beta: Float[np.ndarray, " 1+p"]
    inverse_gram_factor: Float[np.ndarray, "rank 1+p"]
    residuals: Float[np.ndarray, " n"]
    degrees_of_freedom: int

    @property
    def sigma(self) -> float:
        """The estimate of the standard deviation σ of the noise."""
        return float(np.linalg.norm(self.residuals) / np.sqrt(self.degrees_of_freedom))

    def build_design_matrix(self, rows: Float[np.ndarray, "rows p"]) -> Float[np.ndarray, "rows 1+p"]:
        """Return the design matrix for these rows of features."""
        return np.column_stack([np.ones(len(rows)), rows - self.center])

    def compute_predictive_t_parameters(self, rows: Float[np.ndarray, "rows p"]) -> tuple[int, np.ndarray, np.ndarray]:
        """Return the degrees of freedom, the location and the scale of Student's t for a new y at each row."""
        design = self.build_design_matrix(rows)
        leverages = np.sum((design @ self.inverse_gram_factor.T) ** 2, axis=1)
        return self.degrees_of_freedom, design @ self.beta, self.sigma * np.sqrt(1 + leverages)

    def find_rows_outside_span(
        self, training_rows: Float[np.ndarray, "n p"], rows: Float[np.ndarray, "rows p"]
    ) -> np.ndarray:
        """Return the indices of the `rows` that are not in the span of the training rows `training_rows`.

        The fit does not determine a prediction for such a row.
        """
        training_design = self.build_design_matrix(training_rows)
        design = self.build_design_matrix(rows)
        R = self.inverse_gram_factor
        projection = design @ R.T @ ((training_design @ R.T).T @ training_design)
        remainders = np.abs(design - projection)[:, 1:]  # without the column of ones
        return np.flatnonzero(np.any(remainders > _SPAN_TOLERANCE * np.abs(training_rows).max(0), axis=1))

    def draw_parameters(self, num_draws: int, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
        """Draw coefficients β and noise levels σ from their joint confidence distribution.

        The results have the shapes (draws, 1 + p) and (draws, 1). Each β is drawn with its own σ.
        """
        sigmas = self.sigma * np.sqrt(self.degrees_of_freedom / rng.chisquare(self.degrees_of_freedom, (num_draws, 1)))
        unit_errors = rng.standard_normal((num_draws, len(self.inverse_gram_factor))) @ self.inverse_gram_factor
        return self.beta + sigmas * unit_errors, sigmas


def fit_linear_regression(rows: Float[np.ndarray, "n p"], y: Float[np.ndarray, " n"]) -> Regression:
    """Fit y by an intercept and the columns of `rows`, with a singular value decomposition.

    The columns may have any units. A column that the others determine costs no degree of freedom.

    **Raises:** `InputError` if there are no more rows than coefficients.
    """
    n, p = rows.shape
    center = rows.mean(0)

    # Scale the columns, so that the rank does not depend on their units. The norms are taken before centering, so that
    # the rounding errors left of a constant column stay small.
    column_norms = np.linalg.norm(rows, axis=0)
    column_norms[column_norms == 0] = 1
    left_vectors, singular_values, right_vectors = np.linalg.svd((rows - center) / column_norms, full_matrices=False)
    rank = int(np.sum(singular_values > 10 * _EPS * np.sqrt(n * p)))
    if n <= rank + 1:
        raise InputError("X", got=f"{n} samples for {p + 1} coefficients", expected="more rows than coefficients")

    # R with RᵀR = (XᵀX)⁺ is block diagonal, since the centered columns are orthogonal to the intercept.
    root = np.zeros((1 + rank, 1 + p))
    root[0, 0] = n**-0.5
    root[1:, 1:] = right_vectors[:rank] / singular_values[:rank, None] / column_norms

    # Project y on the left singular vectors. The intercept for centered columns is the mean of y.
    centered_y = y - y.mean()
    coordinates = centered_y @ left_vectors[:, :rank]
    return Regression(
        center=center,
        beta=np.append(y.mean(), coordinates @ root[1:, 1:]),
        inverse_gram_factor=root,
        residuals=centered_y - left_vectors[:, :rank] @ coordinates,
        degrees_of_freedom=n - 1 - rank,
    )
