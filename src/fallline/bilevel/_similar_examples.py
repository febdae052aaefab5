"""Improve the class probabilities of a linear model by the labels of similar examples.

A kernel ridge regression predicts each label from all the others. A class is likely if the labels that it usually gets
are near this prediction. The two kinds of evidence get the weights under which the given labels are most probable.
"""

from __future__ import annotations

import math

import numpy as np
import scipy
from jaxtyping import Float

from ._label_transitions import Labels, Probabilities

__all__ = ["combine_with_similar_examples"]

Rows = Float[np.ndarray, "n d"]

_MAX_LANDMARKS = 1000  # of Nyström's approximation, whose cost for each example is the square of this
_BLOCK_ROWS = 4000  # whose kernel values are in memory at once
_JITTER = 1e-4  # keeps the kernel matrix of repeated rows positive definite

# The weights have normal priors around the linear model alone, since separable classes would drive them to infinity.
_PRIOR_MEANS = np.array([1.0, 0.0])
_PRIOR_DEVIATIONS = np.array([0.5, 5.0])


def combine_with_similar_examples(
    probabilities: Probabilities, rows: Rows, labels: Labels, transitions: np.ndarray, rng: np.random.Generator
) -> Probabilities:
    """Return better held-out `probabilities`. `transitions[c, k]` is the probability that class c gets the label k."""
    from ..parts._private_scipy import scipy_minimize

    predicted_labels = _predict_left_out(rows, np.eye(len(transitions))[labels], rng)
    closeness = -scipy.spatial.distance.cdist(predicted_labels, transitions, "sqeuclidean") / 2
    scores = np.dstack([np.log(np.maximum(probabilities, 1e-300)), closeness])
    likelihoods = transitions.T[labels]

    def negative_log_posterior(weights: np.ndarray) -> tuple[float, np.ndarray]:
        combined = scipy.special.softmax(scores @ weights, axis=1)
        joint = combined * likelihoods
        evidence = joint.sum(axis=1, keepdims=True)
        z_scores = (weights - _PRIOR_MEANS) / _PRIOR_DEVIATIONS
        gradient = np.tensordot(combined - joint / evidence, scores) + z_scores / _PRIOR_DEVIATIONS
        return z_scores @ z_scores / 2 - np.log(evidence).sum(), gradient

    weights = scipy_minimize(negative_log_posterior, _PRIOR_MEANS, jac=True, bounds=[(0, None)] * 2).x
    return scipy.special.softmax(scores @ weights, axis=1)


def _predict_left_out(rows: Rows, targets: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    """Predict each row's targets from the other rows, by a regression with a Gaussian kernel and the ridge 1."""
    landmarks = rows[rng.permutation(len(rows))[:_MAX_LANDMARKS]].astype(np.float64)
    total_variance = rows.var(axis=0).sum()

    def compute_kernel(points: Rows) -> np.ndarray:
        points = points.astype(np.float64)
        squared_norms = np.sum(points**2, axis=1, keepdims=True) + np.sum(landmarks**2, axis=1)
        return np.exp((2 * points @ landmarks.T - squared_norms) / total_variance)

    blocks = np.array_split(np.arange(len(rows)), math.ceil(len(rows) / _BLOCK_ROWS))
    centered = targets - targets.mean(axis=0)
    gram = compute_kernel(landmarks) + _JITTER * np.eye(len(landmarks))
    moments = np.zeros((len(landmarks), targets.shape[1]))
    for block in blocks:
        kernel = compute_kernel(rows[block])
        gram += kernel.T @ kernel
        moments += kernel.T @ centered[block]

    factor = np.linalg.cholesky(gram)
    coefficients = scipy.linalg.solve_triangular(factor, moments, lower=True)
    left_out_residuals = []
    for block in blocks:
        features = scipy.linalg.solve_triangular(factor, compute_kernel(rows[block]).T, lower=True).T
        leverages = np.sum(features**2, axis=1, keepdims=True)
        left_out_residuals.append((centered[block] - features @ coefficients) / (1 - leverages))
    return targets - np.vstack(left_out_residuals)
