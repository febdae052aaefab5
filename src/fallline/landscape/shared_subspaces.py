"""What two layers share beyond single units: predictions from few units, and clusters with units of both."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence

import jax
import numpy as np
from jaxtyping import Float, Int

from ..core.results._outcome import Outcome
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
class SparsePrediction(Outcome):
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
    """Predict one layer's units from another layer's units by the lasso, and measure the errors on held-out examples.

    **Arguments:**
    - `full_covariance`: the covariance matrix of all units of both layers, on all examples.
    - `training_covariance`: the same on the training examples, which are the `training_fraction` of all examples.
    - `num_predictors`: the number of units that are predictors. These units come first, and the targets follow.
    - `penalties`: the penalties of the lasso. There is one fit for each penalty.
    - `one_to_one`: the error of predicting each unit from a single partner. It is only stored in the result.
    """
    # These are second moments of standardized units. So predicting 0 has an error of about 1.
    training_moments, test_moments = _split_second_moments(full_covariance, training_covariance, training_fraction)
    predictors = slice(None, num_predictors)
    targets = slice(num_predictors, None)

    # The weights have the axes (penalty, predictor, target).
    weights = solve_lasso_path(
        training_moments[predictors, predictors], training_moments[predictors, targets], penalties
    )

    # For a target y and predictors x, the error is E (y − wᵀx)² = E y² − wᵀ(2 E xy − E xxᵀ w).
    test_gram = test_moments[predictors, predictors]
    explained = np.sum(weights * (2 * test_moments[predictors, targets] - test_gram @ weights), axis=1)

    # `deviations` is a pair of equal arrays, for the rows and the columns. A constant target gets the error 1.
    deviations, _ = full_covariance.deviations
    errors = np.where(deviations[targets] > 0, np.diagonal(test_moments)[targets] - explained, 1.0)
    return SparsePrediction(
        penalties=np.asarray(penalties, float), errors=errors, weights=weights, one_to_one=one_to_one
    )


def _split_second_moments(
    full: Covariance, training: Covariance, training_fraction: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return the second moments of the standardized neurons on the training examples and on the held-out examples.

    `full` and `training` hold the means, deviations and covariance matrix on all examples and on the training examples.
    The neurons are standardized with the statistics in `full`.

    `full` and `training` hold the statistics of one layer paired with itself, on all examples and on the training
    examples. So each of their pairs of means or deviations has two equal entries, and the first is used.
    """
    # Means and deviations come in pairs, for the matrix's rows and for its columns. Here both items are equal.
    full_means, _ = full.means
    training_means, _ = training.means
    deviations, _ = full.deviations

    # Dividing by infinity sets the moments of a constant neuron to 0.
    scales = np.where(deviations > 0, deviations, np.inf)
    scale_products = np.outer(scales, scales)

    # The second moment about the overall mean is the covariance plus the outer product of the shift of the mean.
    mean_shift = training_means - full_means
    training_moments = (training.covariance + np.outer(mean_shift, mean_shift)) / scale_products

    # The moments on all examples are a weighted mean of the training moments and the held-out moments.
    full_moments = full.covariance / scale_products
    held_out_moments = (full_moments - training_fraction * training_moments) / (1 - training_fraction)
    return training_moments, held_out_moments


def solve_lasso_path(
    gram: Float[np.ndarray, "p p"], cross_moments: Float[np.ndarray, "p q"], penalties: Sequence[float]
) -> Float[np.ndarray, "l p q"]:
    """Solve the lasso for each of the penalties λ, and stack the solutions.

    `gram` has the second moments of the predictors, and `cross_moments` has their mean products with the targets. The
    weights W minimize

        ½ tr(Wᵀ gram W) − tr(Wᵀ cross_moments) + λ ‖W‖₁.

    For λ = 0 the weights are the least-squares solution, which is computed with the pseudoinverse of `gram`.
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
class UnitClusters(Outcome):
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
    leading_vectors = eigenvectors[:, -k:]
    unit_rows = leading_vectors / np.linalg.norm(leading_vectors, axis=1, keepdims=True)
    embedding = unit_rows.astype(jax.dtypes.canonicalize_dtype(float))

    problem = KMeans(embedding)
    runs = []
    for first_row in np.linspace(0, len(embedding) - 1, _KMEANS_STARTS).astype(int):
        centers = _choose_orthogonal_rows(embedding, first_row, k)
        runs.append(loop.run(problem, centers, lloyd(), steps=_MAX_KMEANS_STEPS))

    best_run = min(runs, key=lambda run: float(run.value))

    # Number the clusters from 0 without gaps, in case one is empty.
    _, consecutive_labels = np.unique(np.asarray(best_run.state.labels), return_inverse=True)
    return consecutive_labels


def _choose_orthogonal_rows(unit_rows: np.ndarray, first_index: int, count: int) -> np.ndarray:
    """Greedily choose `count` rows that are as orthogonal to each other as possible, beginning with a given row."""
    chosen = [first_index]
    while len(chosen) < count:
        largest_cosines = np.max(np.abs(unit_rows @ unit_rows[chosen].T), axis=1)
        chosen.append(int(np.argmin(largest_cosines)))
    return unit_rows[chosen]
