"""Distances between two sets of points, and the nearest ones by brute force, in the precision of the points."""

from __future__ import annotations

import numpy as np
from jaxtyping import Float, Int

__all__ = ["find_nearest", "nearest_points", "squared_distances"]

Queries = Float[np.ndarray, "m d"]
Points = Float[np.ndarray, "n d"]

_MAX_DISTANCES_AT_ONCE = 2**22  # 32 MB in float64


def squared_distances(queries: Queries, points: Points) -> Float[np.ndarray, "m n"]:
    """Compute the squared distance of each query from each point, by one matrix product."""
    squared_norms = np.einsum("nd,nd->n", points, points)
    return np.sum(queries**2, axis=1)[:, None] + squared_norms - 2 * queries @ points.T


def nearest_points(
    queries: Queries, points: Points, count: int, excluded: Int[np.ndarray, " m"] | None = None
) -> Int[np.ndarray, "m count"]:
    """Return only the indices that `find_nearest` finds."""
    return find_nearest(queries, points, count, excluded)[1]


def find_nearest(
    queries: Queries, points: Points, count: int, excluded: Int[np.ndarray, " m"] | None = None
) -> tuple[Float[np.ndarray, "m count"], Int[np.ndarray, "m count"]]:
    """Find the `count` nearest `points` of each query, or all of them if there are fewer.

    Return their squared distances and their indices, in no particular order within a row. `excluded` has for each query
    the index of one point to pass over, usually the query itself.
    """
    count = min(count, len(points))
    squared_norms = np.einsum("nd,nd->n", points, points)
    distances = np.empty((len(queries), count), points.dtype)
    nearest = np.empty((len(queries), count), np.intp)

    # ‖q − p‖² = ‖q‖² − 2 q·p + ‖p‖². The term ‖q‖² does not affect the ranking, so it is added only at the end.
    block_length = max(_MAX_DISTANCES_AT_ONCE // len(points), 1)
    for start in range(0, len(queries), block_length):
        block = slice(start, start + block_length)
        partial_distances = (-2 * queries[block]) @ points.T
        partial_distances += squared_norms
        if excluded is not None:
            partial_distances[np.arange(len(partial_distances)), excluded[block]] = np.inf
        if count == 1:
            nearest[block] = np.argmin(partial_distances, axis=1, keepdims=True)
        else:
            nearest[block] = np.argpartition(partial_distances, count - 1, axis=1)[:, :count]
        distances[block] = np.take_along_axis(partial_distances, nearest[block], axis=1)
    return distances + np.einsum("md,md->m", queries, queries)[:, None], nearest
