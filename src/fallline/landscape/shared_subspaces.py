"""What two layers share beyond single units: predictions from few units, and clusters with units of both."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import jax
import numpy as np
from jaxtyping import Float, Int

from .._deprecated import serve_old_names
from ..core.running import loop
from ..parts.k_means import KMeans, lloyd
from .activations import Covariance

__all__ = ["SparsePrediction", "UnitClusters", "cluster_units", "predict_units_by_lasso", "solve_lasso_path"]

_MAX_PROXIMAL_STEPS = 5000
_GRADIENT_TOLERANCE = 1e-4  # the gradient's entries are correlations, which no sample determines more exactly
_MIN_RELATIVE_EIGENVALUE = 1e-6  # smaller ones are rounding errors of activations in float32
_MIN_USED_WEIGHT = 0.02  # a smaller weight of normalized units explains too little to count
_KMEANS_STARTS = 5
_MAX_KMEANS_STEPS = 300


@dataclasses.dataclass(frozen=True, eq=False)
class SparsePrediction:
    """How well units of one network are predicted from few of the other, on examples that were not fitted.

    **Fields:**
    - `penalties`: λ.
    - `errors`: the mean squared error for each λ and unit, in units of the unit's variance; 1 is that of its mean.
    - `weights`: of normalized units, for each λ, predicting and predicted unit.
    - `one_to_one`: the mean error with the unit's partner of the one-to-one matching alone.
    """

    penalties: Float[np.ndarray, " l"]
    errors: Float[np.ndarray, "l q"]
    weights: Float[np.ndarray, "l p q"] = dataclasses.field(repr=False)
    one_to_one: float

    @property
    def error(self) -> Float[np.ndarray, " l"]:
        """The mean error for each λ."""
        return np.mean(self.errors, axis=1)

    @property
    def used(self) -> Float[np.ndarray, " l"]:
        """How many weights above 0.02 a prediction has, on average."""
        return np.mean(np.sum(np.abs(self.weights) > _MIN_USED_WEIGHT, axis=1), axis=1)

    def __str__(self) -> str:
        rows = zip(self.penalties, self.error, self.used, strict=True)
        lines = [f"{penalty:<10.4g}{error:<10.3f}{used:.1f}" for penalty, error, used in rows]
        return "\n".join(["penalty   error     units used", f"partner   {self.one_to_one:<10.3f}1", *lines])


def predict_units_by_lasso(
    full_covariance: Covariance,
    training_covariance: Covariance,
    training_fraction: float,
    num_predictors: int,
    penalties: Sequence[float],
    one_to_one: float,
) -> SparsePrediction:
    """Predict the later units from the first `num_predictors` by a lasso for each penalty, and measure held-out errors.

    `full_covariance` is the covariance of all units on all examples, and `training_covariance` that on the training
    examples, which are the fraction `training_fraction` of them. `one_to_one` is an error to compare with, which is
    only passed on.
    """
    # Second moments of the standardized units. Those of the held-out examples follow by subtraction.
    deviations = np.where(full_covariance.deviations[0] > 0, full_covariance.deviations[0], np.inf)
    mean_shift = training_covariance.means[0] - full_covariance.means[0]
    train = (training_covariance.covariance + np.outer(mean_shift, mean_shift)) / np.outer(deviations, deviations)
    test = (full_covariance.covariance / np.outer(deviations, deviations) - training_fraction * train) / (
        1 - training_fraction
    )

    weights = solve_lasso_path(
        train[:num_predictors, :num_predictors], train[:num_predictors, num_predictors:], penalties
    )
    explained = np.sum(
        weights * (2 * test[:num_predictors, num_predictors:] - test[:num_predictors, :num_predictors] @ weights),
        axis=1,
    )
    errors = np.where(deviations[num_predictors:] < np.inf, np.diagonal(test)[num_predictors:] - explained, 1.0)
    return SparsePrediction(np.asarray(penalties, float), errors, weights, one_to_one)


def solve_lasso_path(
    gram: Float[np.ndarray, "p p"], cross_moments: Float[np.ndarray, "p q"], penalties: Sequence[float]
) -> Float[np.ndarray, "l p q"]:
    """Solve the lasso min_W ½ tr(Wᵀ gram W) − tr(Wᵀ products) + λ ‖W‖₁ for each penalty λ, and stack the solutions.

    `gram` has the second moments of the predictors, and `cross_moments` their mean products with the targets. For λ = 0
    the solution is that of least squares, by the pseudoinverse of `gram`.
    """
    eigenvalues, eigenvectors = np.linalg.eigh(gram)
    lipschitz = max(float(eigenvalues[-1]), np.finfo(float).tiny)
    in_range = eigenvalues > _MIN_RELATIVE_EIGENVALUE * lipschitz
    basis = eigenvectors[:, in_range]

    # Go from the largest penalty to the smallest, so that each solution is the start of the next.
    solutions = np.empty((len(penalties), *cross_moments.shape))
    weights = np.zeros_like(cross_moments)
    for index in np.argsort(penalties)[::-1]:
        penalty = float(penalties[index])
        if penalty == 0:
            solutions[index] = basis @ ((basis.T @ cross_moments) / eigenvalues[in_range, None])
        else:
            weights = _fista(gram, cross_moments, penalty, lipschitz, start=weights)
            solutions[index] = weights
    return solutions


def _fista(
    gram: np.ndarray, cross_moments: np.ndarray, penalty: float, lipschitz: float, start: np.ndarray
) -> np.ndarray:
    """Minimize ½ wᵀ gram w − wᵀp + penalty ‖w‖₁ for each column p of `cross_moments`, by FISTA.

    `lipschitz` is the largest eigenvalue of `gram`, whose inverse is the step size. Each column has its own momentum.
    """
    weights = start
    extrapolated = start
    momentum = np.ones(cross_moments.shape[1])
    for _ in range(_MAX_PROXIMAL_STEPS):
        # Take a gradient step and soft-threshold it. Stop when that hardly moves the point.
        gradient_step = extrapolated - (gram @ extrapolated - cross_moments) / lipschitz
        new_weights = np.sign(gradient_step) * np.maximum(np.abs(gradient_step) - penalty / lipschitz, 0)
        if np.max(np.abs(new_weights - extrapolated), initial=0) * lipschitz <= _GRADIENT_TOLERANCE:
            return new_weights

        # Restart the momentum of each column whose last move went uphill, against the proximal gradient step.
        restarts = np.sum((extrapolated - new_weights) * (new_weights - weights), axis=0) > 0
        new_momentum = np.where(restarts, 1, (1 + np.sqrt(1 + 4 * momentum**2)) / 2)
        extrapolated = new_weights + np.where(restarts, 0, (momentum - 1) / new_momentum) * (new_weights - weights)
        weights = new_weights
        momentum = new_momentum
    return weights


@dataclasses.dataclass(frozen=True, eq=False)
class UnitClusters:
    """The cluster of each unit of both networks, −1 for those that are constant."""

    first: Int[np.ndarray, " p"]
    second: Int[np.ndarray, " q"]

    @property
    def counts(self) -> Int[np.ndarray, "k 2"]:
        """How many units of each network a cluster has."""
        k = 1 + max(np.max(self.first), np.max(self.second))
        return np.stack([np.bincount(labels[labels >= 0], minlength=k) for labels in (self.first, self.second)], axis=1)

    @property
    def mixed(self) -> float:
        """The fraction of clusters with units of both."""
        return float(np.mean(np.all(self.counts > 0, axis=1)))

    def __str__(self) -> str:
        sizes = ", ".join(f"{a} + {b}" for a, b in sorted(self.counts.tolist(), key=sum, reverse=True))
        return f"{self.mixed:.0%} of {len(self.counts)} clusters have units of both networks: {sizes}"


def cluster_units(similarity: Float[np.ndarray, "m m"], k: int) -> Int[np.ndarray, " m"]:
    """Assign each unit to one of `k` clusters, by the spectral clustering of Ng, Jordan and Weiss (2001).

    The units are embedded by the `k` leading eigenvectors of the normalized similarity matrix, and the embedded rows,
    scaled to length 1, are clustered by the best of several runs of k-means.
    """
    inverse_root_degrees = 1 / np.sqrt(np.sum(similarity, axis=1))
    _, eigenvectors = np.linalg.eigh(similarity * inverse_root_degrees[:, None] * inverse_root_degrees)
    embedding = eigenvectors[:, -k:]
    embedding = embedding / np.linalg.norm(embedding, axis=1, keepdims=True)
    embedding = embedding.astype(jax.dtypes.canonicalize_dtype(float))

    # Each run of k-means starts from rows that are as orthogonal to each other as possible.
    problem = KMeans(embedding)
    runs = []
    for first_row in np.linspace(0, len(embedding) - 1, _KMEANS_STARTS).astype(int):
        center_rows = [first_row]
        while len(center_rows) < k:
            largest_cosines = np.max(np.abs(embedding @ embedding[center_rows].T), axis=1)
            center_rows.append(np.argmin(largest_cosines))
        runs.append(loop.run(problem, embedding[center_rows], lloyd(), steps=_MAX_KMEANS_STEPS))

    best_run = min(runs, key=lambda run: float(run.value))

    # Number the clusters from 0 without gaps, in case one is empty.
    _, consecutive_labels = np.unique(np.asarray(best_run.state.labels), return_inverse=True)
    return consecutive_labels


serve_old_names(__name__)
