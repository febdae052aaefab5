"""Condition 2 of the theorem: the Lagrangian's curvature is positive on the critical cone.

A face contains that cone if all limits that it holds are binding. Otherwise a small problem is tested on the cone
itself, and a large one on the subspace that the binding limits leave free.
"""

from __future__ import annotations

import dataclasses

import numpy as np

from ....core.results.certificate import Certificate, Verdict
from ...constrained.multipliers import bound_multiplier_errors
from ...plan import MAX_SMALL_PROBLEM_SIZE, CurvatureSource, LinearAlgebra, ProblemTraits, choose_plan
from ...problem.active_set import ActiveSetModel, variable_sizes_of
from ..by_factorization.factorization import certify_by_factorization
from ..by_values.neighborhood import read_multipliers
from ..by_values.witness import find_witness
from ..rule import AT_VERTEX, MAX_HESSIAN_CHANGE, ON_CONE, Assessment, describe_saddle, is_step_short
from .critical_cone import CriticalCone, build_critical_cone
from .first_order import FirstOrderCheck

__all__ = ["check_second_order"]

_EIGENVALUE_ERROR = 1e-12  # of the eigensolver itself, for 500 rows with entries of about 1
_UNPROVED = "the curvature is not proved positive in every feasible direction without a slope"


def check_second_order(
    check: FirstOrderCheck, multipliers: np.ndarray, face: Certificate, curvature_tolerance: float
) -> Assessment:
    """Assess a point that has passed the first-order `check`, given the certificate of its `face`."""
    problem, point = check.problem, check.point
    of_bounds = [face.multipliers.get(name, 0.0) for name in problem.names] if face.multipliers else 0 * point.x
    held_multipliers = np.concatenate([of_bounds, read_multipliers(face, len(multipliers))])
    is_held = held_multipliers != 0
    is_on_bound = (np.minimum(*point.bound_slacks) <= 0) & (problem.lower < problem.upper)
    if problem.constraints is None and not (is_held.any() or is_on_bound.any()):
        return Assessment.of_face(face)

    traits = ProblemTraits(problem, point.x)
    if face.is_minimum and traits.is_convex_quadratic_program:
        return Assessment.of_face(face)
    plan = choose_plan(problem, point.x)
    has_hessian = plan.linear_algebra is LinearAlgebra.DENSE or CurvatureSource.FACTORIZATION in plan.curvature_sources
    has_derivatives = not traits.has_kinks and np.isfinite(held_multipliers).all()
    if has_hessian and has_derivatives and traits.n <= MAX_SMALL_PROBLEM_SIZE:
        cone = build_critical_cone(problem, point, multipliers, is_held)
        if cone is not None:
            return _check_cone(check, cone, face, curvature_tolerance)
    if not face.is_minimum:
        return Assessment(face)

    errors = bound_multiplier_errors(problem, point, held_multipliers, face.distance or 0.0)
    is_binding = (np.abs(held_multipliers) > errors) | np.isinf(held_multipliers)
    if np.all(is_binding[is_held]):
        return Assessment.of_face(face)
    if not has_hessian:
        return _leave_unproved(face)

    is_binding_bound, is_binding_constraint = np.split(is_binding, [traits.n])
    model = ActiveSetModel(problem, point.x, multipliers * is_binding_constraint, may_be_held=is_binding_bound)
    wider_face = certify_by_factorization(model, face.tolerance, curvature_tolerance)
    if wider_face.step is not None:
        return Assessment(wider_face)
    return Assessment.of_face(face) if wider_face.is_minimum else _leave_unproved(face)


def _leave_unproved(face: Certificate) -> Assessment:
    """Assess a point at which condition 2 was not shown. A minimum of its face is then a degenerate corner."""
    if not face.is_minimum:
        return Assessment(face)
    return Assessment.without_proof(dataclasses.replace(face, obstacle="corner"), _UNPROVED)


def _check_cone(check: FirstOrderCheck, cone: CriticalCone, face: Certificate, tolerance: float) -> Assessment:
    """Prove that the curvature on the cone is positive, or else look for a lower point in it."""
    coordinates = cone.coordinates

    # The face's bound on the curvature does not allow for the cancellation of the objective's with the constraints'.
    is_within_face = len(cone.sides) == 0 and cone.dimension <= face.dimension
    may_cancel = cone.dimension > 0 and coordinates.constraint_hessian.any()
    if face.is_minimum and is_within_face and not may_cancel:
        return Assessment.of_face(face)

    is_stationary = _is_stationary(check, cone, face)
    if is_stationary and cone.dimension == 0:
        return Assessment.with_proof(dataclasses.replace(face, dimension=0), AT_VERTEX)
    if cone.dimension == 0 or not np.isfinite(coordinates.hessian_errors).all():
        return _leave_unproved(face)
    if is_stationary and _has_positive_curvature(cone):
        return Assessment.of_face(face) if face.is_minimum else Assessment.with_proof(face, ON_CONE)
    return (
        Assessment(face) if face.step is not None else _search_cone(cone, face, tolerance, is_stationary=is_stationary)
    )


def _search_cone(cone: CriticalCone, face: Certificate, tolerance: float, *, is_stationary: bool) -> Assessment:
    """Look for a lower point along Newton's step or the lowest ray, and otherwise leave the point without a proof."""
    if face.verdict is Verdict.NOT_STATIONARY and not is_stationary and cone.newton_step.any():
        return Assessment(_refute_along(cone, cone.newton_step, face, is_saddle=False) or face)

    # With the errors added to the curvature, a ray below the tolerance is certainly negative.
    ray = cone.find_lowest_ray(-cone.coordinates.hessian_errors, threshold=tolerance)
    is_negative = ray.curvature < -tolerance
    if ray.direction is not None and (is_negative or face.is_minimum or len(cone.sides) > 0):
        for direction in filter(cone.contains, (ray.direction, -ray.direction)):
            if refutation := _refute_along(cone, cone.scales * direction, face, is_saddle=is_negative):
                return Assessment(refutation)

    # The face ignores limits without a multiplier, so its negative curvature may point out of the cone.
    is_face_undecided = face.verdict is Verdict.INCONCLUSIVE and face.obstacle is None
    if is_face_undecided and is_stationary and len(cone.sides) > 0 and not is_negative:
        return Assessment.without_proof(face, _UNPROVED)
    return _leave_unproved(face)


def _is_stationary(check: FirstOrderCheck, cone: CriticalCone, face: Certificate) -> bool:
    """Return whether the point is as good as the stationary point on all its active limits."""
    coordinates = cone.coordinates
    if not is_step_short(coordinates.axes @ cone.newton_step, check.point.x, check.tolerance):
        return False

    # A face that has missed a binding limit has wrong multipliers, which no certificate of a minimum may report.
    if face.verdict is Verdict.NOT_STATIONARY:
        reported = read_multipliers(face, len(coordinates.multipliers))
        errors = np.abs(coordinates.to_multipliers(coordinates.slope_errors))
        if np.any(np.abs(reported - coordinates.multipliers) > check.tolerance**0.5 * np.abs(reported) + errors):
            return False
    return face.is_minimum or _predict_decrease(cone) <= check.negligible_decrease


def _predict_decrease(cone: CriticalCone) -> float:
    """Return the decrease that the slopes promise beyond their errors: over Newton's step, and then into the cone."""
    coordinates = cone.coordinates
    step, errors = cone.newton_step, coordinates.slope_errors
    gain = np.abs(step) @ np.maximum(np.abs(coordinates.slopes) - errors, 0)

    # Along an axis with the slope g and the curvature h, the value can fall by g²/2h.
    slopes = np.maximum(np.abs(cone.downhill_slopes) - errors, 0)
    return float(gain + np.sum(slopes**2 / (2 * np.abs(coordinates.hessian.diagonal())), where=slopes > 0))


def _has_positive_curvature(cone: CriticalCone) -> bool:
    """Return whether the curvature on the cone exceeds its error, and its change on the way to the exact minimum."""
    errors = cone.coordinates.hessian_errors
    min_curvature = cone.find_lowest_ray(errors, _EIGENVALUE_ERROR).curvature
    if not min_curvature > _EIGENVALUE_ERROR:
        return False
    try:
        change = cone.measure_hessian_change(cone.bound_step_to_minimum(min_curvature))
    except np.linalg.LinAlgError:  # The limits become dependent on the way.
        return False
    errors = errors + np.maximum(change - errors, 0) / MAX_HESSIAN_CHANGE
    return bool(
        np.isfinite(errors).all() and cone.find_lowest_ray(errors, _EIGENVALUE_ERROR).curvature > _EIGENVALUE_ERROR
    )


def _refute_along(cone: CriticalCone, ray: np.ndarray, face: Certificate, *, is_saddle: bool) -> Certificate | None:
    """Follow a `ray` in z along the binding limits. Return the certificate with a lower point, if one is found."""
    coordinates = cone.coordinates
    point = coordinates.point
    ray = ray / np.max(np.abs(coordinates.axes @ ray) / variable_sizes_of(point.x))
    direction = coordinates.axes @ ray
    refuted = find_witness(coordinates.problem, point, face, direction, lambda t: coordinates.move(t * ray))
    if refuted is None or not is_saddle:
        return refuted
    reason = describe_saddle(float(ray @ coordinates.hessian @ ray / (direction @ direction)))
    return dataclasses.replace(refuted, verdict=Verdict.STRICT_SADDLE, reason=reason, rayleigh=None, lower=None)
