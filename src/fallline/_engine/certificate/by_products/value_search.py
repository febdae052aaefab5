"""The search for lower values around a point.

Derivatives may be wrong: at a jump, with `stop_gradient`, by a custom rule. Values are not. So the objective is
computed along rays from the point, at growing distances. If the first value that differs is lower, the point is not a
minimum.
"""

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...rounding import POINT_ERROR_IN_EPSILONS, SUM_ERROR_IN_EPSILONS
from ..measurements import Finding, Shape
from ..rule import AT_LOWER_BOUND
from .examination import MAX_ORDINARY_POINT_NORM, DescentStep, Examination, draw_unit_vector
from .face import deflate

__all__ = ["MAX_AXES_SEARCHED", "find_lower_point_nearby", "judge_by_values"]

MAX_AXES_SEARCHED = 64  # with up to so many variables, the coordinate axes are searched at kinks
_NUM_DIRECTIONS = 3  # of each kind, where values are cheap: random ones, symmetries, and eigenvectors
_DISTANCE_RATIO = 8.0  # between two points on a ray
_MAX_FIRST_DISTANCE = 1e-3  # relative to the point; a ray without curvature begins here, where a cubic term shows

# The noise of the value is a multiple of a typical change over the shortest distances, or of its measured scatter.
_NUM_NOISE_DISTANCES = 2
_NOISE_QUANTILE = 0.4
_NOISE_MARGIN = 30
_SCATTER_MARGIN = 10


class _Ray(NamedTuple):
    """A unit vector, a bound on the curvature along it, and the cached decrease at a distance."""

    direction: np.ndarray
    max_curvature: float
    decrease_at: Callable[[float], float]


def judge_by_values(examination: Examination, reason: str) -> Finding:
    """Return the finding where derivatives prove nothing, for this `reason`, after a search for lower values."""
    descent = find_lower_point_nearby(examination, trusts_curvature=False)
    if examination.lower_bound is not None and examination.value <= examination.lower_bound and descent is None:
        return AT_LOWER_BOUND
    return Finding(Shape.UNKNOWN, reason + examination.record_descent(descent))


def find_lower_point_nearby(
    examination: Examination, symmetries: np.ndarray | None = None, known_gain: float = 0.0, *, trusts_curvature: bool
) -> DescentStep | None:
    """Search rays from the point. Among those whose first change beyond the noise is a fall, return the lowest step.

    The rays include the rows of `symmetries`. A decrease up to `known_gain` is expected, and counts as noise.
    `trusts_curvature` says that the Hessian describes the function, which it does not at a kink.
    """
    distances = _choose_distances(examination)
    rays = _choose_rays(examination, symmetries, searches_axes=not trusts_curvature)
    if trusts_curvature:
        measured_noise = _SCATTER_MARGIN * examination.value_noise
    else:  # The shortest steps are near the rounding of the point, so their changes measure the noise.
        shortest_distances = distances[:_NUM_NOISE_DISTANCES]
        nearest_changes = [abs(ray.decrease_at(distance)) for ray in rays for distance in shortest_distances]
        measured_noise = _NOISE_MARGIN * float(np.quantile(nearest_changes, _NOISE_QUANTILE, method="lower"))
    noise = max(known_gain + _bound_rounding_error(examination), measured_noise)

    # Far along a symmetry, large terms cancel. Their rounding errors grow with the distance, as a slope does.
    term_slope = np.sqrt(np.nan_to_num(examination.hessian_norm) * abs(examination.value))
    noise_slope = _SCATTER_MARGIN * examination.machine_epsilon * term_slope

    descents = []
    for ray in rays:
        # Skip the distances t at which the change ½ · curvature · t² is below the noise.
        measurable_distance = np.sqrt(2 * np.float64(noise) / ray.max_curvature) if trusts_curvature else 0.0
        first_distance = np.fmin(measurable_distance, _MAX_FIRST_DISTANCE * examination.point_scale)
        searched_distances = distances[distances >= first_distance]
        downhill_slope = max(-float(ray.direction @ np.nan_to_num(examination.gradient)), 0)
        if _falls_first(ray, searched_distances, noise, downhill_slope + noise_slope):
            distance = float(max(searched_distances, key=ray.decrease_at))
            descents.append(DescentStep(ray.direction, distance, ray.decrease_at(distance)))
    return max(descents, key=lambda descent: descent.decrease, default=None)


def _falls_first(ray: _Ray, distances: np.ndarray, noise: float, downhill_slope: float) -> bool:
    """Return whether the first change beyond the noise, and beyond twice what the slope explains, is a decrease."""
    for distance in distances:
        decrease = ray.decrease_at(distance)
        if abs(decrease) > noise + 2 * downhill_slope * distance:
            return decrease > 0
    return False


def _bound_rounding_error(examination: Examination) -> float:
    """Return the change of the value that rounding can cause, in the value's terms and in the point."""
    # The value may be a sum of canceling terms as large as ½‖H‖‖x‖². Here ‖x‖ is capped, because shifting the origin
    # makes ‖x‖ large without making the terms large.
    hessian_norm = float(np.nan_to_num(examination.hessian_norm))
    capped_point_norm = min(examination.point_scale, MAX_ORDINARY_POINT_NORM)
    term_size = max(abs(examination.value), 0.5 * hessian_norm * capped_point_norm**2)

    # A point that misses a minimum by δ has a value that is too high by up to ½‖H‖δ².
    point_error = POINT_ERROR_IN_EPSILONS * examination.machine_epsilon * examination.point_scale
    rise = 0.5 * hessian_norm * float(np.square(point_error))  # Python's power would raise an error at an overflow.
    return SUM_ERROR_IN_EPSILONS * examination.machine_epsilon * term_size + rise


def _choose_distances(examination: Examination) -> np.ndarray:
    """Return ascending distances, from somewhat above the rounding of the point up to several times its size."""
    longest = _DISTANCE_RATIO * max(examination.point_norm, 1.0)
    distances = longest / _DISTANCE_RATIO ** np.arange(-np.log(np.finfo(float).eps ** 2) // np.log(_DISTANCE_RATIO))
    shortest = SUM_ERROR_IN_EPSILONS * np.finfo(examination.dtype).eps * examination.point_scale
    return distances[distances >= shortest][::-1]


def _choose_rays(examination: Examination, symmetries: np.ndarray | None, *, searches_axes: bool) -> list[_Ray]:
    """Return the rays ±d, each with a bound on its curvature: for random d, symmetries, axes and low eigenvectors."""
    are_values_cheap = examination.settings.has_cheap_hessian and examination.settings.uses_dense_hessian
    count = _NUM_DIRECTIONS if are_values_cheap else 1
    normals = examination.face.normals
    directions = [deflate(draw_unit_vector(examination.random, examination.n), normals) for _ in range(count)]
    if symmetries is not None:
        directions += list(symmetries[:_NUM_DIRECTIONS])
    if searches_axes and are_values_cheap and examination.n <= MAX_AXES_SEARCHED:
        directions += list(np.eye(examination.n))
    curvatures = [examination.hessian_norm] * len(directions)

    spectrum = examination.spectrum
    if spectrum is not None and spectrum.eigendecomposition is not None:
        eigenvalues, eigenvectors = spectrum.eigendecomposition
        directions += list(eigenvectors.T[:count])
        curvatures += list(np.abs(eigenvalues[:count]))

    def make_ray(direction: np.ndarray, curvature: float) -> _Ray:
        decrease_at = functools.cache(lambda distance: examination.measure_decrease(distance * direction))
        return _Ray(direction, curvature, decrease_at)

    pairs = zip(directions, curvatures, strict=True)
    return [make_ray(sign * direction, curvature) for direction, curvature in pairs for sign in (1, -1)]
