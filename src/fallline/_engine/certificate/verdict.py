"""The verdict on a point, from the certificate of its face and the three conditions of the theorem, in their order."""

from __future__ import annotations

import dataclasses
import functools

import numpy as np

from ...core.results.certificate import Certificate, Verdict
from ..plan import MAX_SMALL_PROBLEM_SIZE
from ..problem.active_set import ActiveSetModel
from ..problem.linearization import linearize
from ..problem.problem import HostProblem
from .by_values.neighborhood import read_multipliers
from .by_values.value_check import check_by_values
from .by_values.witness import find_witness, require_witness
from .kkt.descent_program import solve_descent_programs
from .kkt.first_order import FirstOrderCheck
from .kkt.second_order import check_second_order
from .kkt.zero_minimum import NEGLIGIBLE_VALUE, find_accepted_decrease
from .limits import CertificateLimits
from .rule import Assessment

__all__ = ["check_kkt_conditions", "judge_point"]

_REFUTATIONS = (Verdict.NOT_STATIONARY, Verdict.STRICT_SADDLE)


def judge_point(
    problem: HostProblem, x: np.ndarray, face: Certificate, model: ActiveSetModel | None, limits: CertificateLimits
) -> Certificate:
    """Return the certificate of `x`, given that of its `face` and the quadratic `model` behind it, if there is one."""
    assessment = check_kkt_conditions(problem, x, face, model, limits)
    return check_by_values(problem, x, assessment, model, has_tested_kinks=False).conclude()


@np.errstate(all="ignore")
def check_kkt_conditions(
    problem: HostProblem, x: np.ndarray, face: Certificate, model: ActiveSetModel | None, limits: CertificateLimits
) -> Assessment:
    """Test conditions 1 and 2. Of the `model`, only the derivatives are read, since differences are costly."""
    is_stationary = face.is_minimum or Assessment(face).is_candidate
    if not (is_stationary or _may_overlook_limits(problem, face)):
        return Assessment(face)

    if model is None:
        point = linearize(problem, x, problem.objective.gradient(x), jacobian=None)
    else:
        point = linearize(problem, x, model.objective_gradient, model.constraint_jacobian)
    multipliers = read_multipliers(face, len(point.constraint_values))
    accepted_decrease = (
        find_accepted_decrease(point, multipliers, face, problem.machine_epsilon) if is_stationary else 0
    )
    check = FirstOrderCheck(problem, point, face.tolerance, accepted_decrease)

    if violation := check.describe_violation():
        return Assessment.without_proof(face, violation, Verdict.NOT_STATIONARY)
    if face.verdict is Verdict.GLOBAL_MINIMUM:  # No feasible point is below a lower bound, whatever the slopes.
        return Assessment.of_face(face)

    outcome = _find_multipliers_or_descent(check, multipliers, face)
    if isinstance(outcome, Assessment):
        return outcome
    is_unexamined = face.verdict is Verdict.INCONCLUSIVE and face.method is None
    if is_unexamined and not (model and np.isfinite(model.lagrangian_gradient).all()):
        return Assessment(face)
    assessment = check_second_order(check, outcome, face, limits.curvature_tolerance)

    # Away from all limits, "not stationary" needs no witness: it only states that the gradient is not 0.
    claims_descent = face.step is not None or problem.constraints is not None or np.min(point.bound_slacks) <= 0
    if assessment.certificate is face and face.verdict in _REFUTATIONS and claims_descent:
        return Assessment(require_witness(problem, point, face))
    return assessment


def _may_overlook_limits(problem: HostProblem, face: Certificate) -> bool:
    """Return whether a feasible point of a small problem has limits, which may block the descent on its face."""
    has_limits = problem.constraints is not None or problem.is_bounded
    is_feasible = (face.infeasibility or 0) <= face.tolerance and bool(np.isfinite(face.value))
    return has_limits and is_feasible and len(problem.lower) <= MAX_SMALL_PROBLEM_SIZE


def _find_multipliers_or_descent(
    check: FirstOrderCheck, multipliers: np.ndarray, face: Certificate
) -> np.ndarray | Assessment:
    """Return multipliers that meet condition 1, or else the final assessment of the point.

    If the given ones fail, either better ones exist or a feasible direction leads down (Farkas' lemma).
    """
    point = check.point
    failure, negligible_slopes = check.measure_residuals(multipliers)
    if not failure:
        return multipliers
    undecided = Assessment.without_proof(face, failure, Verdict.INCONCLUSIVE)
    if face.step is not None or face.verdict is Verdict.INCONCLUSIVE:
        undecided = Assessment(face)

    steps = []
    for step in solve_descent_programs(point, negligible_slopes):
        if step is None:
            return undecided
        if check.is_significant(step.decrease) and check.falls_along(step.change, point.gradient, step.multipliers):
            return _refute_by_slope(check, face, step.change) or undecided
        steps.append(step)

    # Curvature has stopped the fall in the programs' directions, which proves nothing about other directions.
    promised = max(step.decrease for step in steps)
    is_doubtful = check.is_significant(promised) and promised > NEGLIGIBLE_VALUE
    if is_doubtful and all(check.measure_residuals(step.multipliers).failure for step in steps):
        return undecided
    return steps[-1].multipliers


def _refute_by_slope(check: FirstOrderCheck, face: Certificate, direction: np.ndarray) -> Assessment | None:
    """Look for a lower point along a `direction` that the linearized limits allow, and then in any other."""
    if face.step is not None:
        return Assessment(face)

    # The face's multipliers have failed, so they may excuse no decrease.
    search = functools.partial(find_witness, check.problem, check.point, dataclasses.replace(face, multipliers={}))
    refuted = search(direction) or search(None)
    return refuted and Assessment(dataclasses.replace(refuted, multipliers=face.multipliers))
