"""Witnesses: a refutation at a feasible point needs a lower feasible point that is reached downhill."""

import dataclasses
from collections.abc import Callable

import numpy as np

from ...problem.active_set import variable_sizes_of
from ...problem.linearization import Linearization
from ...problem.problem import HostProblem
from ..measurements import Finding, LowerPoint, Measurements, Shape
from .direction_search import search_descent_directions
from .neighborhood import CLEAR_DECREASE_FACTOR, FeasibleRay, Neighborhood

__all__ = ["explain_missing_witness", "find_witness", "has_witness", "refute"]

_ERROR_MARGIN = 10  # since a search picks the most favorable of many rounding errors
_STEP_FRACTIONS = 4.0 ** np.arange(-15, 1)  # A rise is missed only if it lies between two of these.


def find_witness(
    problem: HostProblem,
    point: Linearization,
    measurements: Measurements,
    direction: np.ndarray | None,
    path: Callable[[float], np.ndarray] | None = None,
) -> LowerPoint | None:
    """Search for a feasible lower point, and return it, or else None.

    The search follows `direction`, or the curve `path(t)` that has this tangent. Without a direction, it tries many.
    """
    neighborhood = _make_neighborhood(problem, point, measurements, min_relative_decrease=measurements.tolerance)
    if direction is None:
        lower_point = search_descent_directions(neighborhood, np.random.default_rng(0))
    else:
        lower_point = FeasibleRay(neighborhood, direction, path).follow_descent()
    return lower_point if lower_point and _is_certainly_lower(neighborhood, point, lower_point.x) else None


def refute(finding: Finding, witness: LowerPoint) -> Finding:
    """Return the finding that the value falls to a `witness`. One that has already seen a slope keeps its reason."""
    has_slope = finding.shape is Shape.SLOPED
    reason = finding.reason if has_slope else "the value falls along a feasible direction: keep minimizing"
    return Finding(Shape.SLOPED, reason, witness, finding.obstacle)


def has_witness(problem: HostProblem, point: Linearization, measurements: Measurements) -> bool:
    """Return whether the face has a feasible lower point, and the value falls on the way before it rises."""
    ray = _find_ray_to_lower_point(problem, point, measurements)
    if ray is None:
        return False
    neighborhood = ray.neighborhood

    # Rounding moves the points off the ray, which can raise the value.
    rounded_x = problem.clip_to_bounds(point.x * (1 + problem.machine_epsilon))
    value_error = neighborhood.value_error + _ERROR_MARGIN * np.nan_to_num(abs(neighborhood.value_change_at(rounded_x)))

    # At a saddle, a change counts only if it is twice what the small remaining gradient can cause.
    is_saddle = measurements.on_face.shape is Shape.CURVES_DOWN
    ignored_slope = 2 * (measurements.gradient_norm + measurements.gradient_error) if is_saddle else 0.0

    for fraction in _STEP_FRACTIONS:
        x = ray.feasible_point(fraction)
        if x is None:
            return False
        change = neighborhood.value_change_at(x)
        threshold = value_error + ignored_slope * np.linalg.norm(x - point.x) + neighborhood.gain_from_constraints(x)
        if change > threshold:
            return False
        if change < -threshold and _is_certainly_lower(neighborhood, point, x):
            return True
    return True  # Nothing has risen before the lower point.


def explain_missing_witness(problem: HostProblem, point: Linearization, measurements: Measurements) -> Finding:
    """Return the finding on a descent without a witness. A lower point behind a rise is kept, for the solver's use."""
    undecided = measurements.on_face._replace(shape=Shape.UNKNOWN)
    if _find_ray_to_lower_point(problem, point, measurements) is not None:
        reason = "a lower point was found, but no downhill path to it, so this one may still be a local minimum"
        return undecided._replace(reason=reason)
    reason = "the derivatives suggest a way down, but no feasible point along it is lower by more than its errors"
    return undecided._replace(reason=reason, lower_point=None)


def _find_ray_to_lower_point(
    problem: HostProblem, point: Linearization, measurements: Measurements
) -> FeasibleRay | None:
    """Return the ray that reaches the lower point of the face at t = 1, or None if that point is not lower."""
    if measurements.on_face.lower_point is None:
        return None
    move = measurements.on_face.lower_point.x - point.x
    neighborhood = _make_neighborhood(problem, point, measurements, min_relative_decrease=0.0)

    # The point may violate constraints slightly, and its decrease must survive the projection onto them.
    relative_length = float(np.max(np.abs(move) / variable_sizes_of(point.x)))
    endpoint = FeasibleRay(neighborhood, move / relative_length).feasible_point(relative_length)
    if endpoint is None:  # Far from its origin, the projection may not converge.
        endpoint = problem.clip_to_bounds(point.x + move)
    return FeasibleRay(neighborhood, move) if _is_certainly_lower(neighborhood, point, endpoint) else None


def _make_neighborhood(
    problem: HostProblem, point: Linearization, measurements: Measurements, min_relative_decrease: float
) -> Neighborhood:
    """Return a neighborhood of the point in which every decrease above this fraction of the value counts."""
    # The gradient's norm mixes the units of all variables, so it may excuse no decrease.
    tolerance = min_relative_decrease / CLEAR_DECREASE_FACTOR
    strict = dataclasses.replace(measurements, gradient_norm=0.0, gradient_error=0.0, tolerance=tolerance)
    return Neighborhood(problem, point.x, point.value, strict, point.jacobian)


def _is_certainly_lower(neighborhood: Neighborhood, origin: Linearization, x: np.ndarray) -> bool:
    """Return whether f(origin) − f(x) exceeds the errors of f at both points. Those at `x` may be far larger."""
    if not neighborhood.is_clearly_lower(x):
        return False
    change = neighborhood.value_change_at(x)
    noise_at_x = neighborhood.measure_noise(x, change)
    rounding_error = neighborhood.problem.machine_epsilon * np.abs(origin.gradient) @ (np.abs(origin.x) + np.abs(x))
    return bool(-change > _ERROR_MARGIN * (noise_at_x + rounding_error))
