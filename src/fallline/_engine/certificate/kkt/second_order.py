"""Positive curvature on the critical cone. `on_face` is the earlier finding on the *face*, a guessed active set.

The measurements on a face cover that cone if all limits that the face holds are binding. Otherwise a small problem is
tested on the cone itself, and a large one on the subspace that the binding limits leave free.
"""

import numpy as np

from ...constrained.multipliers import bound_multiplier_errors
from ...plan import MAX_SMALL_PROBLEM_SIZE, ProblemTraits
from ...problem.active_set import ActiveSetModel, max_absolute_row_sum, variable_sizes_of
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.problem import HostProblem
from ...rounding import SUM_ERROR_IN_EPSILONS
from ..at_kinks.held_kinks import locate_kinks_and_limits
from ..budget import Budget
from ..by_factorization.factorization import measure_by_factorization
from ..by_values.witness import find_witness, has_witness, refute
from ..measurements import Finding, Measurements, Shape
from ..rule import AT_VERTEX, MAX_HESSIAN_CHANGE, ON_CONE, describe_saddle, is_step_short
from .critical_cone import CriticalCone, build_critical_cone
from .first_order import FirstOrderCheck

__all__ = ["check_second_order"]

_EIGENVALUE_ERROR = 1e-12  # of the eigensolver itself, for 500 rows with entries of about 1
_UNPROVED = "the curvature is not proved positive in every feasible direction without a slope"


def check_second_order(
    check: FirstOrderCheck, multipliers: np.ndarray, measurements: Measurements, budget: Budget
) -> Finding:
    """Test the Lagrangian's curvature at a point that meets the first-order conditions with these `multipliers`.

    The finding on the face stands if nothing is active, or at a minimum of a convex QP. Otherwise the cone decides: the
    face is too lenient if one of its multipliers is really 0, and too strict if it misses an active constraint.
    """
    problem, point = check.problem, check.point
    traits = ProblemTraits(problem, point.x)
    face_multipliers = _read_all_multipliers(check, measurements)

    is_on_bound = (np.minimum(*point.bound_slacks) <= 0) & (problem.lower < problem.upper)
    has_limits = traits.is_constrained or is_on_bound.any() or face_multipliers.any()
    if not has_limits or (measurements.on_face.is_minimum and traits.is_convex_quadratic_program):
        return measurements.on_face

    # The cone needs dense linear algebra. If that is costly or impossible, try a subspace that contains the cone.
    can_build_cone = budget.has_cheap_hessian and _can_build_cone(problem, measurements)
    is_large = traits.n > MAX_DENSE_VARIABLES
    prefers_subspace = not can_build_cone or (is_large and traits.has_jax_hessians and not traits.is_float32)
    if measurements.on_face.is_minimum and prefers_subspace:
        finding = _check_subspace(check, multipliers, measurements, budget)
        if finding.is_minimum or not can_build_cone:
            return finding

    cone = build_critical_cone(problem, point, multipliers, face_multipliers != 0) if can_build_cone else None
    if cone is None:
        return _leave_unproved(measurements)
    return _check_cone(check, cone, measurements, budget.limits.curvature_tolerance)


def _read_all_multipliers(check: FirstOrderCheck, measurements: Measurements) -> np.ndarray:
    """Return the measured multipliers as one vector: first of each variable's bound, and then of each constraint."""
    of_bounds = np.zeros(len(check.point.x))
    if measurements.multipliers:  # Otherwise the names, of which there may be millions, need not be listed.
        of_bounds = [measurements.multipliers.get(name, 0.0) for name in check.problem.names]
    return np.concatenate([of_bounds, measurements.constraint_multipliers(len(check.point.constraint_values))])


def _can_build_cone(problem: HostProblem, measurements: Measurements) -> bool:
    """Return whether the problem is small and smooth, and has finite derivatives that agree with each other."""
    if len(problem.lower) > MAX_SMALL_PROBLEM_SIZE or problem.has_kinks:
        return False
    has_finite_slopes = np.isfinite([measurements.gradient_norm, *measurements.multipliers.values()]).all()
    return bool(has_finite_slopes) and not measurements.has_wrong_hessian


def _check_subspace(
    check: FirstOrderCheck, multipliers: np.ndarray, measurements: Measurements, budget: Budget
) -> Finding:
    """Test whether a minimum remains one without the active bounds and constraints whose multipliers may be 0.

    Return the earlier finding if it does, a refutation if a feasible lower point turns up, and else "unproved".
    """
    problem, point = check.problem, check.point
    if _may_curvatures_cancel(check, measurements, budget):
        return _leave_unproved(measurements)

    face_multipliers = _read_all_multipliers(check, measurements)
    errors = bound_multiplier_errors(problem, point, face_multipliers, measurements.distance or 0.0)
    is_binding = (np.abs(face_multipliers) > errors) | np.isinf(face_multipliers)
    must_be_released = (face_multipliers != 0) & ~is_binding
    if not must_be_released.any():
        return measurements.on_face

    # At kinks, the spectral method has already tested the critical cone of each smooth piece.
    if measurements.method != "factorization" and locate_kinks_and_limits(problem, point.x) is not None:
        return measurements.on_face
    if not budget.has_cheap_hessian:
        return _leave_unproved(measurements)

    # Factorize again, with only the binding bounds and constraints active.
    is_binding_bound, is_binding_constraint = np.split(is_binding, [len(point.x)])
    model = ActiveSetModel(problem, point.x, multipliers * is_binding_constraint, may_be_held=is_binding_bound)
    after_release = measure_by_factorization(model, measurements.tolerance, budget.limits.curvature_tolerance)
    if after_release.on_face.is_minimum:
        return measurements.on_face
    return after_release.on_face if has_witness(problem, point, after_release) else _leave_unproved(measurements)


def _may_curvatures_cancel(check: FirstOrderCheck, measurements: Measurements, budget: Budget) -> bool:
    """Return whether the proved curvature may be the rounding error of ∇²f + Σ λᵢ∇²cᵢ, whose terms can cancel."""
    problem = check.problem
    if problem.constraints is None or problem.constraints.function.is_linear or not measurements.dimension:
        return False
    if budget.has_cheap_hessian:
        term_size = max_absolute_row_sum(problem.objective.hessian(budget.x))
    else:  # A product with random signs has about the Euclidean norm of each row.
        signs = np.random.default_rng(0).choice([-1.0, 1.0], len(budget.x))
        term_size = float(np.max(np.abs(problem.objective.products(budget.x)(signs))))
    return (measurements.lower or 0) < SUM_ERROR_IN_EPSILONS * problem.machine_epsilon * term_size


def _leave_unproved(measurements: Measurements) -> Finding:
    """Return the finding on the face, unless that is a minimum, which is then only flat in the feasible directions."""
    on_face = measurements.on_face
    return Finding(Shape.FLAT, _UNPROVED, obstacle="corner") if on_face.is_minimum else on_face


def _check_cone(
    check: FirstOrderCheck, cone: CriticalCone, measurements: Measurements, curvature_tolerance: float
) -> Finding:
    """Prove a minimum by positive curvature on the critical cone, or else look for a lower point in that cone."""
    if _is_minimum_on_whole_cone(measurements, cone):
        return measurements.on_face

    is_stationary = _is_stationary(check, cone, measurements)
    is_vertex = cone.dimension == 0
    if is_vertex and is_stationary:
        measurements.dimension = 0
        return AT_VERTEX
    if is_vertex or not np.isfinite(cone.coordinates.hessian_errors).all():
        return _leave_unproved(measurements)
    if is_stationary and _has_positive_curvature(cone):
        return measurements.on_face if measurements.on_face.is_minimum else ON_CONE

    has_slope = measurements.on_face.shape is Shape.SLOPED and cone.newton_step.any()
    if has_slope and (refutation := _refute_along(cone, cone.newton_step, measurements, is_saddle=False)):
        return refutation
    return _search_lowest_ray(cone, measurements, curvature_tolerance, is_stationary=is_stationary)


def _is_minimum_on_whole_cone(measurements: Measurements, cone: CriticalCone) -> bool:
    """Return whether the measurements prove positive curvature on a subspace that contains the cone."""
    is_contained = cone.is_subspace and cone.dimension <= measurements.dimension

    # That proof's error bound does not allow for cancellation between the curvatures of objective and constraints.
    coordinates = cone.coordinates
    may_cancel = cone.dimension > 0 and coordinates.constraint_hessian.any()
    max_error = coordinates.problem.tolerance * max_absolute_row_sum(coordinates.hessian_terms)
    exceeds_error = measurements.product_error == 0 and (measurements.lower or 0) > max_error
    return measurements.on_face.is_minimum and is_contained and (exceeds_error or not may_cancel)


def _search_lowest_ray(
    cone: CriticalCone, measurements: Measurements, curvature_tolerance: float, *, is_stationary: bool
) -> Finding:
    """Look for a lower point along the cone's direction of least curvature, where no minimum could be proved."""
    ray = cone.find_lowest_ray(cone.coordinates.hessian_errors, curvature_tolerance, is_upper_bound=True)
    is_negative = ray.curvature < -curvature_tolerance
    is_saddle = is_negative and is_stationary
    if ray.direction is not None:
        for direction in filter(cone.contains, (ray.direction, -ray.direction)):
            if refutation := _refute_along(cone, cone.scales * direction, measurements, is_saddle=is_saddle):
                return refutation

    # The face may show a tiny gradient beside a flat minimum, or curvature outside of the cone.
    objects_to_slope = measurements.on_face.shape is Shape.SLOPED
    is_undecided = measurements.on_face.shape is Shape.UNKNOWN and measurements.on_face.obstacle is None
    objects_to_curvature = is_undecided and not cone.is_subspace
    if (objects_to_slope or objects_to_curvature) and is_stationary and not is_negative:
        return measurements.on_face._replace(shape=Shape.FLAT, reason=_UNPROVED)
    return _leave_unproved(measurements)


def _is_stationary(check: FirstOrderCheck, cone: CriticalCone, measurements: Measurements) -> bool:
    """Return whether Newton's step onto and along all active limits is short, and lowers the value negligibly."""
    coordinates = cone.coordinates
    step_in_x = coordinates.axes @ cone.newton_step
    if not is_step_short(step_in_x, check.point.x, check.tolerance):
        return False
    if measurements.on_face.is_minimum:
        return True

    # The certificate reports the multipliers of the face, which are wrong if a binding limit was overlooked.
    if measurements.on_face.shape is Shape.SLOPED:
        reported = measurements.constraint_multipliers(len(coordinates.multipliers))
        errors = np.abs(coordinates.to_multipliers(coordinates.slope_errors))
        if not np.allclose(coordinates.multipliers, reported, rtol=check.tolerance**0.5, atol=errors):
            return False
    return cone.predict_decrease() <= check.negligible_decrease


def _has_positive_curvature(cone: CriticalCone) -> bool:
    """Return whether the curvature on the cone exceeds its error, and its change on the way to the exact minimum."""
    errors = cone.coordinates.hessian_errors
    min_curvature = cone.find_lowest_ray(errors, _EIGENVALUE_ERROR).curvature
    if not min_curvature > _EIGENVALUE_ERROR:
        return False
    try:
        change = cone.measure_hessian_change(cone.bound_step_to_minimum(min_curvature))
    except np.linalg.LinAlgError:  # The active limits become linearly dependent on the way.
        return False

    # By Kantorovich's theorem, the change may be only the fraction `MAX_HESSIAN_CHANGE` of the curvature.
    true_change = np.maximum(change - errors, 0)
    margins = errors + true_change / MAX_HESSIAN_CHANGE
    if not np.isfinite(margins).all():
        return False
    return cone.find_lowest_ray(margins, _EIGENVALUE_ERROR).curvature > _EIGENVALUE_ERROR


def _refute_along(cone: CriticalCone, dz: np.ndarray, measurements: Measurements, *, is_saddle: bool) -> Finding | None:
    """Search for a lower point along the direction `dz` of the cone's coordinates, which follow curved constraints.

    Return a refutation, or None. It blames the curvature if `is_saddle`, and otherwise the slope.
    """
    coordinates = cone.coordinates
    point = coordinates.point
    relative_length = np.max(np.abs(coordinates.axes @ dz) / variable_sizes_of(point.x))
    dz = dz / relative_length
    dx = coordinates.axes @ dz
    witness = find_witness(coordinates.problem, point, measurements, dx, path=lambda t: coordinates.move(t * dz))
    if witness is None:
        return None
    if not is_saddle:
        return refute(measurements.on_face, witness)
    return Finding(Shape.CURVES_DOWN, describe_saddle(float(dz @ coordinates.hessian @ dz / (dx @ dx))), witness)
