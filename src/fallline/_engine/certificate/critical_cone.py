"""The curvature in the directions that leave bounds and inequalities whose multipliers are 0.

Such a limit may be left at no first-order cost, but only to one side. So the curvature counts on a cone, of which the
tests along the active limits see only one face (Nocedal and Wright, *Numerical Optimization*, 2nd ed., section 12.5).
"""

from __future__ import annotations

import dataclasses

import numpy as np

from ...core.results.certificate import Certificate, Verdict
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.linearization import Linearization
from ..problem.matrices import dense, summed
from ..problem.problem import HostProblem
from .cones import find_min_curvature_in_cone, null_space
from .neighborhood import FeasibleRay, Neighborhood, with_lower_point
from .rule import CurvatureDescent, judge_curvature_descent

__all__ = ["check_critical_cone"]


def check_critical_cone(
    problem: HostProblem, point: Linearization, multipliers: np.ndarray, certificate: Certificate
) -> Certificate:
    """Return the certificate of a stationary point of a small smooth problem, unless the value falls in its cone."""
    n = len(point.x)
    has_limits = problem.is_bounded or problem.constraints is not None
    is_smooth = all(function.is_smooth for function in problem.functions)
    if not (has_limits and is_smooth) or n > MAX_DENSE_VARIABLES:
        return certificate

    lengths = point.choose_lengths(point.gradient)
    weak_normals, strong_normals = _split_active_limits(point, multipliers, lengths, certificate.tolerance)
    if not len(weak_normals):
        return certificate

    constraint_curvature = problem.constraints and problem.constraints.function.curvature(point.x, multipliers)
    hessian = dense(summed([problem.objective.hessian(point.x), constraint_curvature], n)) * np.outer(lengths, lengths)
    if not np.isfinite(hessian).all():
        return certificate
    min_curvature = -certificate.tolerance * float(np.abs(hessian).max() + abs(point.value))
    ray = find_min_curvature_in_cone(hessian, weak_normals, null_space(strong_normals), min_curvature)
    if ray.curvature >= min_curvature:
        return certificate
    if ray.direction is None:
        reason = f"the curvature is negative beside {len(weak_normals)} limits without multipliers, too many to test"
        return dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason, distance=None)

    # A small multiplier may be real. Then the value rises before it falls, and the point is a minimum after all.
    direction = lengths * ray.direction
    neighborhood = Neighborhood(problem, point.x, point.value, certificate, point.jacobian)
    lower_point = FeasibleRay(neighborhood, direction).follow_descent()
    if lower_point is None:
        return certificate
    curvature = ray.curvature / float(direction @ direction)
    verdict, reason, _ = judge_curvature_descent(CurvatureDescent(curvature, has_lower_value=True))
    saddle = dataclasses.replace(certificate, verdict=verdict, reason=reason, rayleigh=None, lower=None, distance=None)
    return with_lower_point(saddle, problem, lower_point.x - point.x, lower_point.decrease)


def _split_active_limits(
    point: Linearization, multipliers: np.ndarray, lengths: np.ndarray, tolerance: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return the inward normals of the active limits with negligible multipliers, and the normals of the others."""
    limits = point.find_active_limits(lengths, tolerance)
    bound_multipliers = point.gradient + multipliers @ point.jacobian
    all_multipliers = np.concatenate([bound_multipliers, multipliers])[limits.indices]
    changes = np.abs(all_multipliers) * np.abs(limits.normals).sum(axis=1)
    is_weak = ~limits.is_equation & (changes <= tolerance * (abs(point.value) + np.abs(point.gradient) @ lengths))
    return limits.normals[is_weak], limits.normals[~is_weak]
