"""Approximate nearest neighbors of many points in many columns, where trees fail and all pairs take too long.

The points are divided into the cells of a k-means clustering, and each searches the few cells nearest to it. This is an
inverted file (H. Jégou, M. Douze and C. Schmid, *Product Quantization for Nearest Neighbor Search*, 2011; from memory).
"""

from __future__ import annotations

import numpy as np
from jaxtyping import Float, Int

from ._large_k_means import cluster_large
from ._nearest_points import find_nearest

__all__ = ["find_neighbors_in_cells", "prefers_cells"]

_MIN_POINTS = 7500  # with fewer, each point would search more than a third of the cells
_MAX_TREE_COLUMNS = 15  # up to here scikit-learn searches a tree
_POINTS_PER_CELL = 250  # enough for fast matrix products
_SEARCHED_CELLS = 10  # on images they hold about 99% of the ten nearest neighbors
_LLOYD_STEPS = 5  # the cells need to be compact, not optimal


def prefers_cells(shape: tuple[int, ...]) -> bool:
    """Return whether an exact search among points of this shape is slow."""
    return shape[0] >= _MIN_POINTS and shape[1] > _MAX_TREE_COLUMNS


def find_neighbors_in_cells(
    points: Float[np.ndarray, "n d"], count: int
) -> tuple[Float[np.ndarray, "n count"], Int[np.ndarray, "n count"]]:
    """Find `count` approximate nearest neighbors of each point. Return their distances, ascending, and their indices.

    The points, which must be centered and in float32, are divided into cells by k-means. Each point searches only the
    `_SEARCHED_CELLS` cells with the nearest centers. A distance is infinite where these have too few points.
    """
    cell_count = len(points) // _POINTS_PER_CELL
    cells = cluster_large(points, None, cell_count, None, 1.0, _LLOYD_STEPS, np.random.RandomState(0))
    _, searched_cells = find_nearest(points, cells.centers.astype(np.float32), _SEARCHED_CELLS)

    # Entry [i, j] holds the best candidates of point i in the j-th cell that it searches. A point also finds itself, so
    # one more than `count` is kept.
    squared_distances = np.full((len(points), _SEARCHED_CELLS, count + 1), np.inf, np.float32)
    candidates = np.zeros(squared_distances.shape, np.int32)

    # A search is a pair (point i, slot j), encoded as the flat index i · _SEARCHED_CELLS + j. Group the searches by
    # cell, so that each cell answers all of its queries at once.
    searches_by_cell = np.argsort(searched_cells, axis=None, kind="stable")
    cell_ends = np.cumsum(np.bincount(searched_cells.ravel(), minlength=cell_count))
    for cell, searches_of_cell in enumerate(np.split(searches_by_cell, cell_ends[:-1])):
        members = np.flatnonzero(cells.labels == cell)
        query_rows, cell_slots = np.divmod(searches_of_cell, _SEARCHED_CELLS)
        if len(members) and len(query_rows):
            center = cells.centers[cell].astype(np.float32)  # distances from near the origin lose fewer digits
            cell_squared_distances, nearest = find_nearest(
                points[query_rows] - center, points[members] - center, count + 1
            )
            squared_distances[query_rows, cell_slots, : nearest.shape[1]] = cell_squared_distances
            candidates[query_rows, cell_slots, : nearest.shape[1]] = members[nearest]

    # Pool each point's candidates over its cells, exclude the point itself, and keep the nearest.
    candidates = candidates.reshape(len(points), -1)
    squared_distances = squared_distances.reshape(len(points), -1)
    squared_distances[candidates == np.arange(len(points))[:, None]] = np.inf
    best = np.argsort(squared_distances, axis=1)[:, :count]
    distances = np.sqrt(np.maximum(np.take_along_axis(squared_distances, best, axis=1), 0))
    return distances, np.take_along_axis(candidates, best, axis=1)
