"""Witnesses: a refutation at a feasible point needs a lower feasible point that is reached downhill."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import numpy as np

from ....core.results.certificate import Certificate, Verdict
from ...problem.linearization import Linearization
from ...problem.problem import HostProblem
from .neighborhood import CLEAR_DECREASE_FACTOR, FeasibleRay, Neighborhood, with_lower_point

__all__ = ["find_witness", "require_witness"]


def find_witness(
    problem: HostProblem,
    point: Linearization,
    certificate: Certificate,
    direction: np.ndarray,
    path: Callable[[float], np.ndarray] | None = None,
) -> Certificate | None:
    """Return "not stationary" with a lower point along a `direction`, or along a `path` that starts in it; or None."""
    # The gradient's norm mixes the units of all variables, so it may excuse no decrease.
    strict = dataclasses.replace(
        certificate, gradient_norm=0.0, gradient_error=0.0, tolerance=certificate.tolerance / CLEAR_DECREASE_FACTOR
    )
    neighborhood = Neighborhood(problem, point.x, point.value, strict, point.jacobian)
    lower_point = FeasibleRay(neighborhood, direction, path).follow_descent()
    if lower_point is None:
        return None
    if certificate.verdict is not Verdict.NOT_STATIONARY:
        reason = "the value falls along a feasible direction: keep minimizing"
        certificate = dataclasses.replace(certificate, verdict=Verdict.NOT_STATIONARY, reason=reason, distance=None)
    return with_lower_point(certificate, problem, lower_point.x - point.x, lower_point.decrease)


def require_witness(problem: HostProblem, point: Linearization, face: Certificate) -> Certificate:
    """Return the refutation of a `face` if its lower point is reached downhill, and otherwise "inconclusive"."""
    if face.step is None:
        reason = f"no lower feasible point was found, although the derivatives say: {face.reason}"
        return dataclasses.replace(face, verdict=Verdict.INCONCLUSIVE, reason=reason)
    move = face.step * problem.flattener.flatten(face.direction).astype(np.float64)
    neighborhood = Neighborhood(problem, point.x, point.value, face, point.jacobian)
    if not FeasibleRay(neighborhood, move).rises_at_first():
        return face
    reason = "a lower point was found only behind a rise, so this one may still be a local minimum"
    return dataclasses.replace(face, verdict=Verdict.INCONCLUSIVE, reason=reason)
