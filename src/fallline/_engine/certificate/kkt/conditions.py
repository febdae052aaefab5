"""The KKT conditions. A *face* is a guessed active set, and a *witness* a feasible lower point reached downhill."""

import dataclasses

import numpy as np

from ...plan import MAX_SMALL_PROBLEM_SIZE
from ...problem.active_set import ActiveSetModel
from ...problem.functions import MAX_DENSE_VARIABLES
from ...problem.linearization import linearize
from ...problem.problem import HostProblem
from ..budget import Budget
from ..by_values.witness import explain_missing_witness, find_witness, has_witness, refute
from ..measurements import Finding, Measurements, Shape
from .first_order import FirstOrderCheck
from .second_order import check_second_order
from .zero_minimum import find_accepted_decrease

__all__ = ["check_kkt_conditions"]


@np.errstate(all="ignore")
def check_kkt_conditions(budget: Budget, measurements: Measurements, model: ActiveSetModel | None) -> Finding:
    """Test the conditions of first and second order at `budget.x`, and return the finding for all feasible directions.

    `measurements.on_face` is the finding along the face only, which may be too favorable or too harsh. `model` holds
    the derivatives at the point, if they were computed already.
    """
    on_face = measurements.on_face
    if not _may_differ_from_face(budget.problem, measurements):
        return on_face
    check = _prepare_first_order_check(budget, measurements, model)

    if violation := check.describe_violation():
        return on_face._replace(shape=Shape.SLOPED, reason=violation)
    if on_face.shape is Shape.AT_LOWER_BOUND:  # No feasible point is below a lower bound, whatever the slopes.
        return on_face
    if has_witness(budget.problem, check.point, measurements):
        return on_face
    if on_face.shape in (Shape.SLOPED, Shape.CURVES_DOWN):
        return _check_unwitnessed_descent(check, measurements, budget)
    return _check_slopes_and_curvature(check, measurements, budget)


def _may_differ_from_face(problem: HostProblem, measurements: Measurements) -> bool:
    """Return whether the conditions need a test: if the face suggests a minimum, or where it may mislead."""
    on_face = measurements.on_face
    if on_face.may_be_minimum:
        return True
    if not (measurements.is_feasible and np.isfinite(measurements.value)):
        return False
    if len(problem.lower) > MAX_SMALL_PROBLEM_SIZE:  # Only a given step to a lower point is cheap to test.
        return problem.constraints is not None and on_face.lower_point is not None

    # A bound or constraint may block the way down, and the negative curvature of a saddle may be a rounding error.
    is_smooth_saddle = on_face.shape is Shape.CURVES_DOWN and problem.objective.function.is_smooth
    return problem.has_limits or is_smooth_saddle


def _prepare_first_order_check(
    budget: Budget, measurements: Measurements, model: ActiveSetModel | None
) -> FirstOrderCheck:
    """Linearize the problem at its point. The `model`'s derivatives are reused, since finite differences are costly."""
    problem = budget.problem
    gradient = problem.objective.gradient(budget.x) if model is None else model.objective_gradient
    jacobian = None if model is None else model.constraint_jacobian
    point = linearize(problem, budget.x, gradient, jacobian)

    may_be_minimum = measurements.on_face.may_be_minimum
    accepted_decrease = find_accepted_decrease(point, measurements, problem.machine_epsilon) if may_be_minimum else 0.0
    max_single_probes = MAX_DENSE_VARIABLES if budget.has_cheap_hessian else 0
    return FirstOrderCheck(problem, point, measurements.tolerance, accepted_decrease, max_single_probes)


def _check_unwitnessed_descent(check: FirstOrderCheck, measurements: Measurements, budget: Budget) -> Finding:
    """Return the finding on a point where the derivatives along the face show a descent that no witness confirms."""
    problem = check.problem
    point = check.point
    on_face = measurements.on_face

    # The face may be the wrong active set, so first test the KKT conditions without trusting its descent.
    without_lower_point = dataclasses.replace(measurements, on_face=on_face._replace(lower_point=None))
    finding = _check_slopes_and_curvature(check, without_lower_point, budget)
    measurements.dimension = without_lower_point.dimension  # It is 0 if the point has turned out to be a vertex.
    if finding.is_minimum or finding.lower_point is not None:
        return finding
    if finding.may_be_minimum and on_face.lower_point is None:  # The point is flat, and neither test saw a lower one.
        return finding

    # In the interior, a slope only states that the gradient is not 0, which needs no witness.
    is_interior = problem.constraints is None and np.min(point.bound_slacks) > 0
    if is_interior and on_face.shape is Shape.SLOPED:
        return on_face

    # At kinks the derivatives may point the wrong way, so search for a witness without a given direction.
    witness = find_witness(problem, point, measurements, direction=None) if problem.has_kinks else None
    return explain_missing_witness(problem, point, measurements) if witness is None else refute(on_face, witness)


def _check_slopes_and_curvature(check: FirstOrderCheck, measurements: Measurements, budget: Budget) -> Finding:
    """Test a feasible point: by its curvature if Lagrange multipliers exist, and else by a search for a lower one."""
    problem = check.problem
    point = check.point
    on_face = measurements.on_face
    outcome = check.find_multipliers(guess=measurements.constraint_multipliers(len(point.constraint_values)))
    if outcome.multipliers is not None:
        return check_second_order(check, outcome.multipliers, measurements, budget)

    if outcome.descent_direction is not None:
        # The recorded multipliers are wrong. Drop them, or the search would ignore the decreases that they explain.
        without_multipliers = dataclasses.replace(measurements, multipliers={})
        witness = find_witness(problem, point, without_multipliers, outcome.descent_direction)
        witness = witness or find_witness(problem, point, without_multipliers, direction=None)
        if witness is not None:
            return refute(on_face, witness)
    return on_face if on_face.shape is Shape.UNKNOWN else on_face._replace(shape=Shape.UNKNOWN, reason=outcome.failure)
