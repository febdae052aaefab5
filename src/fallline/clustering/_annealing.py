"""The annealing of the estimator `PowerKMeans`: the steps of `power_k_means` on the host, on a sample of the points.

Distances come from one matrix product in float64 on centered points, which is exact enough and compiles nothing.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

import numpy as np
from jaxtyping import Float
from scipy import sparse
from sklearn.cluster import kmeans_plusplus
from sklearn.metrics import pairwise_distances_argmin

__all__ = ["Annealing", "Centers", "Masses", "Points", "anneal_centers", "power_k_means_step"]

Points = Float[np.ndarray, "n d"]
Centers = Float[np.ndarray, "k d"]
Masses = Float[np.ndarray, " n"]

_LAST_POWER = -30.0  # from here on the steps are nearly Lloyd's, which are cheaper

# So many sampled points locate a center to a sixteenth of its cluster's radius.
_SAMPLE_SIZE_PER_CLUSTER = 256
_MIN_SAMPLE_SIZE = 4096

# By the size of a float in bytes:
_MIN_SQUARED_DISTANCE = {4: 1e-30, 8: 1e-300}  # keeps the logarithm finite where a center lies on a point
_MIN_EXPONENT = {4: -80, 8: -700}  # below it, exp returns subnormal numbers, which are slow
_MIN_LOG_WEIGHT = -50  # relative to the largest weight; a smaller one is lost in rounding


class Annealing(NamedTuple):
    """The first exponent `s0` < 0 of the power mean, and the factor `eta` > 1 by which each step multiplies it."""

    s0: float
    eta: float

    def exponents(self) -> Iterator[float]:
        """Yield the exponent of each step. There is at least one, even if `s0` is already past the last exponent."""
        s = self.s0
        yield s
        while (s := self.eta * s) > _LAST_POWER:
            yield s


def power_k_means_step(
    points: Points, squared_norms: Float[np.ndarray, " n"], centers: Centers, s: float, masses: Masses | None = None
) -> Centers:
    """Return the centers after one step of power k-means with the exponent `s` < 0.

    Each center becomes a weighted mean of the points. With D the squared distance of a point from the center, and M the
    power mean of its squared distances from all centers, its weight is (M / D)^(1 − s) times its sample weight in
    `masses`. `squared_norms` has ‖point‖² for each point. The work arrays have the shape (centers, points).
    """
    squared_distances = squared_norms + np.sum(centers**2, axis=1)[:, None] - 2 * centers @ points.T

    # Divide each point's distances by its smallest one: M / D stays the same, and no power overflows. The floors, which
    # depend on the float size, avoid log(0) and slow subnormal numbers.
    log_ratios = np.log(np.maximum(squared_distances, _MIN_SQUARED_DISTANCE[points.itemsize]))
    log_ratios -= log_ratios.min(axis=0)
    powers = np.exp(np.maximum(s * log_ratios, _MIN_EXPONENT[points.itemsize]))
    log_power_means = np.log(np.mean(powers, axis=0)) / s

    log_weights = (1 - s) * (log_power_means - log_ratios)
    if masses is not None:
        log_weights += np.log(masses)

    # Scale each center's weights so that the largest is 1; the factor cancels in the weighted mean.
    log_weights -= log_weights.max(axis=1, keepdims=True)
    weights = np.exp(np.maximum(log_weights, _MIN_LOG_WEIGHT))
    return weights @ points / weights.sum(axis=1, keepdims=True)


def anneal_centers(
    points: Points,
    cluster_count: int,
    annealing: Annealing,
    max_steps: int,
    generator: np.random.RandomState,
    masses: Masses | None = None,
    *,
    paper: bool = False,
) -> tuple[Centers, int]:
    """Find initial centers for Lloyd's algorithm by power k-means. Return them and the number of steps taken.

    `masses` are the positive weights of the points, by default all equal. With `paper` no sample is drawn, and the
    annealed centers are returned even if their seeds are better.
    """
    # Work on centered points within [−1, 1], and anneal on a sample of them.
    mean = points.mean(axis=0)
    scale = np.max(np.abs(points - mean)) or 1.0
    points = (points - mean) / scale

    sample, sample_masses = (points, masses) if paper else _draw_sample(points, masses, cluster_count, generator)
    squared_norms = np.sum(sample**2, axis=1)

    # Seed by k-means++ on all points, which also reaches small, distant clusters. The sample may miss those, so the
    # unannealed seeds are a candidate too. A candidate is a pair (centers, steps taken).
    seeds, _ = kmeans_plusplus(points, cluster_count, sample_weight=masses, random_state=generator)
    exponents = list(islice(annealing.exponents(), max_steps))
    centers = seeds
    for s in exponents:
        centers = power_k_means_step(sample, squared_norms, centers, s, sample_masses)

    annealed = (centers, len(exponents))
    candidates = [annealed] if paper else [(seeds, 0), annealed]
    centers, steps = min(candidates, key=lambda candidate: _k_means_objective(points, candidate[0], masses))
    return centers * scale + mean, steps


def _draw_sample(
    points: Points, masses: Masses | None, cluster_count: int, generator: np.random.RandomState
) -> tuple[Points, Masses | None]:
    """Draw enough points to locate the centers, and return them with their weights. A small set is returned whole."""
    sample_size = max(_SAMPLE_SIZE_PER_CLUSTER * cluster_count, _MIN_SAMPLE_SIZE)
    if len(points) <= sample_size:
        return points, masses

    # Points that are drawn in proportion to their masses all count alike.
    probabilities = None if masses is None else masses / masses.sum()
    rows = generator.choice(len(points), sample_size, replace=masses is not None, p=probabilities)
    return points[rows], None


def _k_means_objective(points: Points, centers: Centers, masses: Masses | None) -> float:
    """Return the weighted k-means objective after the centers have moved to the means of their nearest points."""
    if masses is None:
        masses = np.ones(len(points))
    labels = pairwise_distances_argmin(points, centers)

    # Row j holds the masses of the points of cluster j.
    membership = sparse.csr_array((masses, (labels, np.arange(len(points)))), (len(centers), len(points)))
    cluster_masses = membership.sum(axis=1)
    means = membership @ points / np.where(cluster_masses > 0, cluster_masses, 1)[:, None]
    return float(np.sum(masses[:, None] * (points - means[labels]) ** 2))
