"""The search for kinks on the edges and faces of the feasible set, at a corner where several limits meet.

A function can be linear in nearly all directions from a corner, and still fall along one face. For example,
x + y + z − 6·max(min(x, y) − z, 0) falls from the origin only near the face z = 0.
"""

import collections
import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ...problem.differences import Numerical
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.linearization import ActiveLimits, Linearization, linearize
from ..kkt.cones import null_space
from ..measurements import LowerPoint, Measurements
from .differentiability import PROBE_DISTANCES, is_differentiable_along
from .direction_search import search_descent_directions
from .neighborhood import FeasibleRay, Neighborhood

__all__ = ["FaceSearch", "find_shortening_ratios", "search_faces"]

_MAX_LISTED_FACES = 1023  # those of ten bounds, which take about as many calls as a few Hessians by differences
_MAX_FURTHER_RAYS = 256  # off the middles of these faces, or else into a sample of the unlisted faces
_MAX_FAN_SIZE = 14  # rays in one face, between which the ratio of two edges then changes by a factor of 1.6
_MAX_FAN_RATIO = 30.0  # a ray with a larger ratio is within two degrees of an edge
_MAX_BASES = 64  # that are tried at a degenerate corner; each yields some of its edges
_ZERO = 1e-8  # of a product of unit vectors; finite differences are no more accurate
_ROUNDING_ERROR = 1e-14  # of an entry of a unit vector, by which no variable should leave its bound
_MAX_SHORTENING_RATIO = 1e6  # of a steep edge; beyond it the other slopes may be mere errors
_MIN_RELATIVE_SHORTFALL = 0.01  # of a face's value below its linear model; curvature explains less at so short a step
_MAX_SEARCHED_FACES = 3  # each search takes hundreds of calls


class FaceSearch(NamedTuple):
    """Whether all faces were tested, whether one of them has a kink, and a lower point on it."""

    is_complete: bool
    has_kinks: bool = False
    lower_point: LowerPoint | None = None


def search_faces(
    neighborhood: Neighborhood, gradient: np.ndarray, measurements: Measurements, random: np.random.Generator
) -> FaceSearch:
    """Search the faces at the point of a certificate, unless JAX has traced all functions and so knows their kinks."""
    problem = neighborhood.problem
    is_untraced = any(isinstance(part, Numerical) or part.uses_differences for part in problem.unstacked_functions)
    is_at_limit = neighborhood.is_at_bound.any()
    if problem.constraints is not None:
        is_inequality = problem.constraints.lower_limits < problem.constraints.upper_limits
        is_at_limit |= np.any(neighborhood.is_constraint_active & is_inequality)
    if problem.is_declared_smooth or not (is_untraced and is_at_limit):
        return FaceSearch(is_complete=True)
    if len(neighborhood.x) > MAX_DENSE_VARIABLES:
        return FaceSearch(is_complete=False)

    point = linearize(problem, neighborhood.x, gradient, neighborhood.constraint_jacobian)
    edges = _find_edges(point.find_active_limits(neighborhood.length_scales, measurements.tolerance), random)
    directions = edges.directions * neighborhood.length_scales
    directions /= find_shortening_ratios(np.abs(directions @ point.gradient))[:, None]

    faces = list(itertools.islice(_list_faces(edges.limits_left), _MAX_LISTED_FACES + 1))
    is_complete = len(faces) <= _MAX_LISTED_FACES
    if is_complete:
        mixtures = faces + _fan_out(faces, random)
    else:
        sizes = random.integers(3, len(directions), _MAX_FURTHER_RAYS)
        mixtures = faces[:_MAX_LISTED_FACES] + [random.permutation(len(directions)) < size for size in sizes]
    rays = _find_rays_with_kinks(neighborhood, point, [weights @ directions for weights in mixtures])
    for ray in rays:
        if lower_point := ray.follow_descent() or _search_face(ray, measurements, random):
            return FaceSearch(is_complete, has_kinks=True, lower_point=lower_point)
    return FaceSearch(is_complete, has_kinks=bool(rays))


def find_shortening_ratios(rises: np.ndarray) -> np.ndarray:
    """Return the divisors of steps with these rises of the value, after which all rise as little as the gentlest."""
    is_rising = (rises > 0) & np.isfinite(rises)
    least_rise = np.min(rises[is_rising], initial=np.inf)
    return np.where(is_rising, np.minimum(rises / least_rise, _MAX_SHORTENING_RATIO), 1)


class _Edges(NamedTuple):
    """For each edge of the cone of feasible directions, a unit vector and the mask of the limits that it leaves."""

    directions: np.ndarray
    limits_left: np.ndarray


def _find_edges(limits: ActiveLimits, random: np.random.Generator) -> _Edges:
    """Return the directions that leave one of a set of independent limits, stay on the others, and violate none."""
    from scipy.linalg import qr

    tangents = null_space(limits.normals[limits.is_equation])
    normals = limits.normals[~limits.is_equation]
    normals = normals / np.linalg.norm(normals, axis=1, keepdims=True) @ tangents
    rank = np.count_nonzero(np.linalg.svd(normals, compute_uv=False) > _ZERO)

    edges: dict[bytes, np.ndarray] = {}
    for _ in range(1 if rank == len(normals) else _MAX_BASES):
        # Pivoting picks independent limits, and random weights make it pick other ones each time.
        pivots = np.asarray(qr(normals.T * random.lognormal(size=len(normals)), mode="r", pivoting=True)[-1], int)
        for edge in np.linalg.pinv(normals[pivots[:rank]]).T:
            edge /= np.linalg.norm(edge)
            if np.all(normals @ edge >= -_ZERO):
                limits_left = normals @ edge > _ZERO
                edges[limits_left.tobytes()] = tangents @ edge
    rows = np.reshape(list(edges.values()), (len(edges), len(tangents)))
    return _Edges(np.where(np.abs(rows) > _ROUNDING_ERROR, rows, 0), rows @ tangents @ normals.T > _ZERO)


def _list_faces(limits_left: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the mask of the edges of each face, from the smallest up. A face is known by the limits that it leaves."""
    queue = collections.deque([np.zeros(limits_left.shape[1], bool)])
    seen: set[bytes] = set()
    while queue:
        for left_by_face in queue.popleft() | limits_left:
            if left_by_face.tobytes() not in seen:
                seen.add(left_by_face.tobytes())
                queue.append(left_by_face)
                yield np.all(limits_left <= left_by_face, axis=1)


def _fan_out(faces: list[np.ndarray], random: np.random.Generator) -> list[np.ndarray]:
    """Return unequal weights for the edges of the smallest faces. Each face gets a Latin hypercube of ratios."""
    mixed_faces = [face for face in faces if face.sum() > 1]
    fan_size = int(np.clip(_MAX_FURTHER_RAYS // max(len(mixed_faces), 1), 2, _MAX_FAN_SIZE))
    ratios = np.geomspace(1 / _MAX_FAN_RATIO, _MAX_FAN_RATIO, fan_size + 2)[1:-1]

    mixtures = []
    for face in mixed_faces[: _MAX_FURTHER_RAYS // fan_size]:
        weights = random.permuted(np.outer(ratios, face), axis=0)
        weights[:, np.argmax(face)] = 1
        mixtures += list(weights / weights.max(axis=1, keepdims=True))
    return mixtures


def _find_rays_with_kinks(
    neighborhood: Neighborhood, corner: Linearization, directions: list[np.ndarray]
) -> list[FeasibleRay]:
    """Return the rays on which the Lagrangian is below its linear model because of a kink, the lowest first."""
    constraints = neighborhood.problem.constraints
    suspects: list[tuple[float, FeasibleRay]] = []
    for direction in directions:
        ray = FeasibleRay(neighborhood, direction)
        point = ray.point_in_bounds(PROBE_DISTANCES[0])
        step = point - corner.x
        predicted_change = float(corner.gradient @ step)
        shortfall = predicted_change - neighborhood.value_change_at(point)
        if constraints is not None and not constraints.function.is_linear:
            remainders = neighborhood.constraint_changes_at(point) - corner.jacobian @ step
            shortfall -= float(neighborhood.multipliers @ remainders)
        if shortfall > _MIN_RELATIVE_SHORTFALL * abs(predicted_change) + neighborhood.value_rounding_error:
            suspects.append((shortfall / (abs(predicted_change) + shortfall), ray))

    suspects.sort(key=lambda suspect: suspect[0], reverse=True)
    with_kinks = (ray for _, ray in suspects if not is_differentiable_along(ray, corner.gradient))
    return list(itertools.islice(with_kinks, _MAX_SEARCHED_FACES))


def _search_face(ray: FeasibleRay, measurements: Measurements, random: np.random.Generator) -> LowerPoint | None:
    """Search for a direction of descent in which the variables that the `ray` leaves on their bounds stay there."""
    neighborhood = ray.neighborhood
    is_fixed = neighborhood.is_at_bound & (ray.direction == 0)
    if not is_fixed.any() or np.count_nonzero(~is_fixed) < 2:  # The search of all directions or the ray covers it.
        return None
    face = neighborhood.problem.with_fixed_variables(is_fixed, neighborhood.x)
    on_face = Neighborhood(face, neighborhood.x, neighborhood.value, measurements, neighborhood.constraint_jacobian)
    return search_descent_directions(on_face, random)
