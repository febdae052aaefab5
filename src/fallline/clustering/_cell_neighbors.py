"""Approximate nearest neighbors of many points in many columns, where trees fail and all pairs take too long.

The points are divided into the cells of a k-means clustering, and each searches the few cells nearest to it. This is an
inverted file (H. Jégou, M. Douze and C. Schmid, *Product Quantization for Nearest Neighbor Search*, 2011; from memory).
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Int

from ..parts._threads import map_in_threads, one_blas_thread
from ._large_k_means import run_large_k_means
from ._nearest_points import find_nearest

__all__ = ["find_neighbors_in_cells", "is_exact_search_slow"]

Points = Float[np.ndarray, "n d"]
Indices = Int[np.ndarray, " m"]

_MIN_POINTS = 7500  # with fewer, each point would search more than a third of the cells
_MAX_TREE_COLUMNS = 15  # up to here scikit-learn searches a tree
_POINTS_PER_CELL = 250  # enough for fast matrix products
_SEARCHED_CELLS = 10  # on images they hold about 99% of the ten nearest neighbors
_LLOYD_STEPS = 1  # the cells need to be compact, not optimal
_BLOCK_SIZE = 2**18  # distances, which stay in the processor's cache
_MIN_BLOCK_LENGTH = 64  # queries; shorter blocks make slow matrix products


class _Pairs(NamedTuple):
    """Points, a candidate for a neighbor of each, and their squared distances in float32."""

    queries: Indices
    candidates: Indices
    squared_distances: Float[np.ndarray, " m"]


def is_exact_search_slow(shape: tuple[int, ...]) -> bool:
    """Return whether an exact search among points of this shape is slow."""
    return shape[0] >= _MIN_POINTS and shape[1] > _MAX_TREE_COLUMNS


@one_blas_thread()
def find_neighbors_in_cells(
    points: Points, count: int
) -> tuple[Float[np.ndarray, "n count"], Int[np.ndarray, "n count"]]:
    """Find `count` approximate nearest neighbors of each point. Return their distances, ascending, and their indices.

    The points, which must be centered and in float32, are divided into cells by k-means. Each point searches only the
    `_SEARCHED_CELLS` cells with the nearest centers. A distance is infinite where these have too few points.
    """
    cell_count = len(points) // _POINTS_PER_CELL
    cells = run_large_k_means(
        points,
        masses=None,
        cluster_count=cell_count,
        max_steps=_LLOYD_STEPS,
        generator=np.random.RandomState(0),
    )
    centers = cells.centers.astype(np.float32)
    members = _group_by(cells.labels, cell_count)

    # Row p of `searched_cells` has the cells that point p searches. Invert that table, to list the points that search
    # each cell. A position in the flattened table, divided by the row length, gives the point.
    _, searched_cells = find_nearest(points, centers, _SEARCHED_CELLS)
    cells_per_point = searched_cells.shape[1]
    flat_positions_by_cell = _group_by(searched_cells.ravel(), cell_count)
    searchers = [positions // cells_per_point for positions in flat_positions_by_cell]

    # Each point first searches its own cell, which sets its bound: the squared distance of its `count`-th neighbor
    # there. The second search, in the other cells, keeps only candidates below that bound.
    bounds = np.full(len(points), np.inf, np.float32)

    def search_from_inside(cell: int) -> _Pairs:
        """Find the neighbors of the cell's points among each other, and set their entries of `bounds`."""
        rows = members[cell]
        shifted = points[rows] - centers[cell]  # distances from near the origin lose fewer digits
        own_indices = np.arange(len(rows))  # a point is not its own neighbor
        distances, nearest = find_nearest(shifted, shifted, min(count, len(rows) - 1), excluded=own_indices)
        if len(rows) > count:
            bounds[rows] = distances.max(axis=1)
        return _Pairs(np.repeat(rows, nearest.shape[1]), rows[nearest.ravel()], distances.ravel())

    def search_from_outside(cell: int) -> list[_Pairs]:
        """Find candidates in this cell for the points of other cells that search it."""
        queries = searchers[cell]
        queries = queries[cells.labels[queries] != cell]
        return list(_find_within_bounds(points, queries, members[cell], centers[cell], bounds))

    candidate_batches = list(
        map_in_threads(search_from_inside, [cell for cell, rows in enumerate(members) if len(rows) > 1])
    )
    for pairs in map_in_threads(search_from_outside, range(cell_count)):
        candidate_batches += pairs

    # Join the batches field by field, and keep the nearest candidates of each point.
    return _keep_nearest(_Pairs(*map(np.concatenate, zip(*candidate_batches, strict=True))), len(points), count)


def _group_by(labels: Indices, label_count: int) -> list[Indices]:
    """Return the positions at which each label occurs."""
    ends = np.cumsum(np.bincount(labels, minlength=label_count))
    return np.split(np.argsort(labels, kind="stable"), ends[:-1])


def _find_within_bounds(
    points: Points, queries: Indices, members: Indices, center: np.ndarray, bounds: Float[np.ndarray, " n"]
) -> Iterator[_Pairs]:
    """Yield the pairs of a query and a member of a cell whose squared distance is below the query's bound.

    `queries` and `members` are indices of `points`. The cell's `center` is subtracted from all points, because
    distances near the origin lose fewer digits.
    """
    shifted_members = points[members] - center
    squared_member_norms = np.einsum("nd,nd->n", shifted_members, shifted_members)
    block_length = max(_BLOCK_SIZE // max(len(members), 1), _MIN_BLOCK_LENGTH)
    for start in range(0, len(queries), block_length):
        block = queries[start : start + block_length]
        shifted_queries = points[block] - center
        squared_query_norms = np.einsum("md,md->m", shifted_queries, shifted_queries)

        # ‖q − m‖² = (‖m‖² − 2 q·m) + ‖q‖². The last term is subtracted from the bound instead, which is cheaper.
        partial_distances = shifted_queries @ (-2 * shifted_members.T)
        partial_distances += squared_member_norms
        is_near = partial_distances < (bounds[block] - squared_query_norms)[:, None]

        # This is a faster form of `np.nonzero(is_near)`.
        i, j = np.divmod(np.flatnonzero(is_near), max(len(members), 1))
        yield _Pairs(block[i], members[j], partial_distances[i, j] + squared_query_norms[i])


def _keep_nearest(pairs: _Pairs, point_count: int, count: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the distances, ascending, and the indices of each point's `count` nearest candidates."""
    # The bits of floats that are not negative sort as their values do, so one integer sorts by query and by distance.
    squared_distances = np.abs(pairs.squared_distances)  # rounding can change the sign of 0
    order = np.argsort(pairs.queries.astype(np.int64) << 32 | squared_distances.view(np.int32))

    candidate_counts = np.bincount(pairs.queries, minlength=point_count)
    firsts = np.cumsum(candidate_counts) - candidate_counts
    nearest = order.take(firsts[:, None] + np.arange(count), mode="clip")
    exists = np.arange(count) < candidate_counts[:, None]
    return np.where(exists, np.sqrt(squared_distances[nearest]), np.inf), pairs.candidates[nearest]
