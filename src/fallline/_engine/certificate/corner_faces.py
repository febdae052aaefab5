"""Directions along the edges and faces of the feasible set, at a corner where several limits meet.

A function can be linear in nearly all directions from a corner, and still fall along one face. For example,
x + y + z − 6·max(min(x, y) − z, 0) falls from the origin only near the face z = 0.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator

import numpy as np

from ..problem.linearization import ActiveLimits, Linearization
from .cones import null_space

__all__ = ["MAX_ENUMERATED_EDGES", "find_edges", "list_faces"]

MAX_ENUMERATED_EDGES = 10  # whose 1,023 faces take about as many calls as a few Hessians by differences
_MAX_RANDOM_FACES = 256  # beside the small ones, at a corner with more edges
_MAX_BASES = 64  # that are tried at a degenerate corner; each yields some of its edges
_ZERO = 1e-8  # of a product of unit vectors; finite differences are no more accurate
_ROUNDING_ERROR = 1e-14  # of an entry of a unit vector, by which no variable should leave its bound
_MAX_SHORTENING_RATIO = 1e6  # of a steep edge; beyond it the other slopes may be mere errors


def find_edges(point: Linearization, lengths: np.ndarray, tolerance: float, random: np.random.Generator) -> np.ndarray:
    """Return the edges of the cone of feasible directions as rows, with lengths over which the value rises equally."""
    edges = _find_unit_edges(point.find_active_limits(lengths, tolerance), random) * lengths
    rises = np.abs(edges @ point.gradient)
    least_rise = np.min(rises[rises > 0], initial=np.inf)
    return edges / np.clip(rises / least_rise, 1, _MAX_SHORTENING_RATIO)[:, None]


def _find_unit_edges(limits: ActiveLimits, random: np.random.Generator) -> np.ndarray:
    """Return the directions that leave one of a set of independent limits, stay on the others, and violate none."""
    from scipy.linalg import qr

    tangents = null_space(limits.normals[limits.is_equation])
    normals = limits.normals[~limits.is_equation]
    normals = normals / np.linalg.norm(normals, axis=1, keepdims=True) @ tangents
    rank = np.count_nonzero(np.linalg.svd(normals, compute_uv=False) > _ZERO)

    edges: dict[bytes, np.ndarray] = {}
    for _ in range(1 if rank == len(normals) else _MAX_BASES):
        # Pivoting picks independent limits, and random weights make it pick other ones each time.
        pivots = qr(normals.T * random.lognormal(size=len(normals)), mode="r", pivoting=True)[-1]
        for edge in np.linalg.pinv(normals[pivots[:rank]]).T:
            edge /= np.linalg.norm(edge)
            if np.all(normals @ edge >= -_ZERO):
                limits_left = normals @ edge > _ZERO
                edges[limits_left.tobytes()] = tangents @ edge
    rows = np.reshape(list(edges.values()), (len(edges), len(tangents)))
    return np.where(np.abs(rows) > _ROUNDING_ERROR, rows, 0)


def list_faces(num_edges: int, random: np.random.Generator) -> Iterator[np.ndarray]:
    """Yield the indices of the edges of each face. Of many edges, yield all pairs, some triples and a random sample."""
    by_size = (itertools.combinations(range(num_edges), size) for size in range(1, num_edges + 1))
    num_edges_and_pairs = num_edges * (num_edges + 1) // 2
    for face in itertools.islice(itertools.chain(*by_size), 2**MAX_ENUMERATED_EDGES + num_edges_and_pairs):
        yield np.array(face)
    if num_edges > MAX_ENUMERATED_EDGES:
        for size in random.integers(3, num_edges, _MAX_RANDOM_FACES):
            yield random.permutation(num_edges)[:size]
