"""Witnesses: a refutation at a feasible point needs a lower feasible point that is reached downhill."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import numpy as np

from ....core.objectives._differences import estimate_noise
from ....core.results.certificate import Certificate, Verdict
from ...problem.active_set import variable_sizes_of
from ...problem.linearization import Linearization
from ...problem.problem import HostProblem
from .direction_search import search_descent_directions
from .neighborhood import CLEAR_DECREASE_FACTOR, FeasibleRay, Neighborhood, with_lower_point

__all__ = ["find_witness", "require_witness"]

_ERROR_MARGIN = 10  # since a search picks the most favorable of many rounding errors


def find_witness(
    problem: HostProblem,
    point: Linearization,
    certificate: Certificate,
    direction: np.ndarray | None,
    path: Callable[[float], np.ndarray] | None = None,
) -> Certificate | None:
    """Return "not stationary" with a lower point along a `direction` or its curved `path`, or None if there is none.

    Without a direction, all feasible ones are searched.
    """
    neighborhood = _make_neighborhood(problem, point, certificate, certificate.tolerance)
    if direction is None:
        lower_point = search_descent_directions(neighborhood, np.random.default_rng(0))
    else:
        lower_point = FeasibleRay(neighborhood, direction, path).follow_descent()
    if lower_point is None or not _exceeds_rounding(neighborhood, point, lower_point.x):
        return None
    if certificate.verdict is not Verdict.NOT_STATIONARY:
        reason = "the value falls along a feasible direction: keep minimizing"
        certificate = dataclasses.replace(certificate, verdict=Verdict.NOT_STATIONARY, reason=reason, distance=None)
    return with_lower_point(certificate, problem, lower_point.x - point.x, lower_point.decrease)


def require_witness(problem: HostProblem, point: Linearization, face: Certificate) -> Certificate:
    """Return the refutation of a `face` if its lower point is reached downhill, and otherwise "inconclusive"."""
    reason = "the derivatives suggest a way down, but no feasible point along it is lower by more than its errors"
    unconfirmed = dataclasses.replace(
        face, verdict=Verdict.INCONCLUSIVE, reason=reason, direction=None, step=None, decrease=None
    )
    if face.step is None:
        return unconfirmed
    move = face.step * problem.flattener.flatten(face.direction).astype(np.float64)
    neighborhood = _make_neighborhood(problem, point, face, tolerance=0.0)
    ray = FeasibleRay(neighborhood, move)

    # The face allows slight violations, and the decrease must survive their removal.
    distance = float(np.max(np.abs(move) / variable_sizes_of(point.x)))
    projected = FeasibleRay(neighborhood, move / distance).feasible_point(distance)
    if not _exceeds_rounding(neighborhood, point, ray.point_in_bounds(1.0) if projected is None else projected):
        return unconfirmed
    if ray.rises_at_first(max_slope=float(np.nan_to_num(face.gradient_norm + face.gradient_error))):
        reason = "a lower point was found only behind a rise, so this one may still be a local minimum"
        return dataclasses.replace(face, verdict=Verdict.INCONCLUSIVE, reason=reason)
    return face


def _make_neighborhood(problem: HostProblem, point: Linearization, face: Certificate, tolerance: float) -> Neighborhood:
    """Return a neighborhood in which a relative decrease of `tolerance` counts."""
    # The gradient's norm mixes the units of all variables, so it may excuse no decrease.
    strict = dataclasses.replace(
        face, gradient_norm=0.0, gradient_error=0.0, tolerance=tolerance / CLEAR_DECREASE_FACTOR
    )
    return Neighborhood(problem, point.x, point.value, strict, point.jacobian)


def _exceeds_rounding(neighborhood: Neighborhood, origin: Linearization, x: np.ndarray) -> bool:
    """Return whether the decrease at `x` exceeds the errors there, which may be far above those at the `origin`."""
    problem = neighborhood.problem

    def change_at(point: np.ndarray) -> np.ndarray:
        return np.array([neighborhood.value_change_at(point)])

    noise = estimate_noise(change_at, x, change_at(x), problem.lower, problem.upper)
    linear_terms = np.abs(origin.gradient) @ (np.abs(origin.x) + np.abs(x))
    error = _ERROR_MARGIN * (noise + problem.machine_epsilon * linear_terms)
    return neighborhood.is_clearly_lower(x) and bool(-neighborhood.value_change_at(x) > error)
