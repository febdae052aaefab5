"""Leave a local minimum of k-means by moving centers from where they help least to where the error is largest.

Each cycle adds some centers, runs Lloyd's algorithm, removes as many, and runs it again. This is the breathing k-means
of B. Fritzke (*Breathing K-Means*, 2020; from memory). We depart from it in three ways. The cycles run on a weighted
sample. A new center begins at a random point of its cluster, so that a failed cycle is not repeated exactly. Centers
are removed by merging clusters, which needs no pass over the points.
"""

from __future__ import annotations

import numpy as np
from jaxtyping import Float, Int

from ._annealing import Centers, Masses, Points
from ._nearest_points import find_nearest, squared_distances
from ._relaxed_lloyd import Clustering, count_step_work, draw_weighted_rows, run_lloyd

__all__ = ["relocate_centers"]

_ROWS_PER_CLUSTER = 100  # these locate a center to a tenth of its cluster's radius
_MIN_ROWS = 4096  # with fewer, the sample cannot rank two minima that differ by a percent
_MOVED_FRACTION = 0.125  # of the centers; k-means++ misplaces about one in ten
_MIN_MOVED = 5  # centers in the first cycle; with few clusters, this is nearly a new start
_STEPS_AFTER_ADDING = 3  # of Lloyd's; enough to show which centers are useful
_MAX_STEPS = 30  # of Lloyd's, in any other run; nearly all runs end earlier by their own test
_MAX_FAILURES = 7  # cycles; each makes the next one move fewer centers
_EMPTY_SIZE = 1e-100  # of the total mass; it stands for 0, and has a reciprocal

# These are fractions of the inertia. A cycle that gains less than the first has only continued Lloyd's algorithm. One
# that gains more than the second is worth its time at any size.
_MIN_GAIN = 1e-3
_LARGE_GAIN = 1e-2

_MAX_WORK = 1e10  # multiply-adds for the cycles without a large gain: about a quarter of a second
_MIN_STEPS_PER_CYCLE = 6  # of Lloyd's, with the passes that choose the centers


def relocate_centers(points: Points, masses: Masses, centers: Centers, generator: np.random.RandomState) -> Centers:
    """Return better initial centers for Lloyd's algorithm. The points must be centered, and `masses` are their weights.

    With so many clusters that one cycle would exceed the limit of work, the centers are returned as they are.
    """
    cluster_count = len(centers)
    sample_size = min(max(_ROWS_PER_CLUSTER * cluster_count, _MIN_ROWS), len(points))
    affordable_steps = _MAX_WORK / count_step_work((sample_size, points.shape[1]), cluster_count)
    if cluster_count == 1 or affordable_steps < _MIN_STEPS_PER_CYCLE:
        return centers
    if sample_size < len(points):
        rows, masses = _draw_sample(points, masses, centers, sample_size, generator)
        points = points[rows]

    best = run_lloyd(points, masses, centers, _MAX_STEPS)
    max_moved = max(_MOVED_FRACTION * cluster_count, _MIN_MOVED)
    failures = 0
    while failures < _MAX_FAILURES and affordable_steps > 0:
        moved_count = round(max_moved * (1 - failures / _MAX_FAILURES))
        added = _draw_further_centers(points, masses, best, moved_count, generator)
        enlarged = run_lloyd(points, masses, np.vstack([best.centers, added]), _STEPS_AFTER_ADDING)
        trial = run_lloyd(points, masses, _merge_clusters(enlarged, masses, len(added)), _MAX_STEPS)

        gain = best.inertia - trial.inertia
        if gain <= _MIN_GAIN * best.inertia:
            failures += 1
        if gain <= _LARGE_GAIN * best.inertia:
            affordable_steps -= _MIN_STEPS_PER_CYCLE + trial.steps
        if gain > 0:
            best = trial
    return best.centers


def _draw_sample(
    points: Points, masses: Masses, centers: Centers, size: int, generator: np.random.RandomState
) -> tuple[Int[np.ndarray, " m"], Masses]:
    """Return about `size` rows with weights. Half are spread evenly over the clusters, and half follow the errors.

    A small cluster is thus in the sample whether it has a center or lacks one.
    """
    distances, nearest = find_nearest(points, centers.astype(points.dtype), 1)
    labels = nearest[:, 0]
    errors = masses * np.maximum(distances[:, 0], 0)
    cluster_masses = np.bincount(labels, masses)
    fractions_of_cluster = masses / np.where(cluster_masses > 0, cluster_masses, 1)[labels]
    importance = fractions_of_cluster / len(centers) + errors / (errors.sum() or 1.0)
    return draw_weighted_rows(importance, masses, size, generator)


def _draw_further_centers(
    points: Points, masses: Masses, clustering: Clustering, count: int, generator: np.random.RandomState
) -> Float[np.ndarray, "m d"]:
    """Draw a point from each of the `count` clusters with the largest errors, in proportion to the points' errors."""
    residuals = points - clustering.centers[clustering.labels]
    errors = masses * np.einsum("nd,nd->n", residuals, residuals)
    cluster_errors = np.bincount(clustering.labels, errors)

    rows: list[int] = []
    for cluster in np.argsort(-cluster_errors)[:count]:
        if cluster_errors[cluster] > 0:
            members = np.flatnonzero(clustering.labels == cluster)
            rows.append(generator.choice(members, p=errors[members] / cluster_errors[cluster]))
    return points[rows]


def _merge_clusters(clustering: Clustering, masses: Masses, count: int) -> Centers:
    """Merge the two clusters whose union adds least to the inertia (Ward's criterion), `count` times in a row."""
    centers = clustering.centers.copy()
    sizes = np.bincount(clustering.labels, masses, len(centers)) / masses.sum()
    sizes = np.maximum(sizes, _EMPTY_SIZE)
    costs = squared_distances(centers, centers) / (1 / sizes + 1 / sizes[:, None])
    np.fill_diagonal(costs, np.inf)

    remains = np.ones(len(centers), bool)
    for _ in range(count):
        kept, removed = divmod(int(np.argmin(costs)), len(centers))
        sizes[kept] += sizes[removed]
        centers[kept] += sizes[removed] / sizes[kept] * (centers[removed] - centers[kept])
        remains[removed] = False

        new_costs = np.sum((centers - centers[kept]) ** 2, axis=1) / (1 / sizes + 1 / sizes[kept])
        new_costs[kept] = np.inf
        costs[kept] = costs[:, kept] = np.where(remains, new_costs, np.inf)
        costs[removed] = costs[:, removed] = np.inf
    return centers[remains]
