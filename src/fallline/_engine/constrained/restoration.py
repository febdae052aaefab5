"""The restoration phase of the barrier method, which lowers only the violation, by Levenberg–Marquardt steps."""

import enum
from collections.abc import Callable

import numpy as np

from .newton_system import NewtonSystem
from .slack_problem import SlackPoint

__all__ = ["RestorationOutcome", "restore_feasibility"]

_MAX_STEPS = 200
_FIRST_DAMPING = 1e-4
_MIN_DAMPING = 1e-14
_MAX_DAMPING = 1e10  # beyond it, the steps are lost in rounding errors
_DAMPING_FACTOR = 10
_SLOW_DECREASE = 1e-5  # a step is slow if it lowers the violation by less than this fraction
_MAX_SLOW_STEPS = 4  # in a row
_TARGET_VIOLATION_RATIO = 0.1  # the phase stops at this fraction of the first violation
_SUFFICIENT_VIOLATION_RATIO = 0.9  # the phase has succeeded if it stops below this fraction


class RestorationOutcome(enum.Enum):
    SUCCEEDED = enum.auto()
    FAILED = enum.auto()
    ENDED = enum.auto()  # by the monitor


def restore_feasibility(
    system: NewtonSystem, point: SlackPoint, barrier: float, report: Callable[[SlackPoint], bool]
) -> tuple[SlackPoint, RestorationOutcome]:
    """Lower the violation from `point` until it reaches a target, or until the steps no longer make progress.

    `report` records an iterate, and returns whether the monitor ends the run.

    Return the last point and the outcome. A success needs a much smaller fall than the target asks for.
    """
    first_violation = point.violation_norm
    damping = _FIRST_DAMPING
    num_slow_steps = 0
    for _ in range(_MAX_STEPS):
        trial = _take_damped_step(system, point, barrier, damping)
        if trial is None:
            damping *= _DAMPING_FACTOR
            if damping > _MAX_DAMPING:
                break
            continue

        num_slow_steps = num_slow_steps + 1 if _is_slow_step(point, trial) else 0
        point = trial
        damping = max(damping / _DAMPING_FACTOR, _MIN_DAMPING)
        has_reached_target = trial.violation_norm <= _TARGET_VIOLATION_RATIO * first_violation
        if has_reached_target or num_slow_steps > _MAX_SLOW_STEPS:
            break
        has_ended = report(point)
        if has_ended:
            return point, RestorationOutcome.ENDED

    if point.violation_norm <= _SUFFICIENT_VIOLATION_RATIO * first_violation:
        return point, RestorationOutcome.SUCCEEDED
    return point, RestorationOutcome.FAILED


def _is_slow_step(point: SlackPoint, trial: SlackPoint) -> bool:
    """Return whether the step to `trial` hardly lowers the 2-norm of the violation, which such steps minimize."""
    return bool(np.linalg.norm(trial.violation) > (1 - _SLOW_DECREASE) * np.linalg.norm(point.violation))


def _take_damped_step(system: NewtonSystem, point: SlackPoint, barrier: float, damping: float) -> SlackPoint | None:
    """Take a damped Gauss–Newton step that lowers the violation of the constraints.

    With the violation h, its Jacobian J, and a diagonal matrix D ≥ `damping`, the step d minimizes

        ‖h + J d‖² + dᵀD d.

    Return the new point with its derivatives. Return None if the point is not finite or the violation is not lower.
    """
    slack_problem = system.slack_problem
    to_lower, to_upper = slack_problem.distances_to_bounds(point.v)
    violation_gradient = slack_problem.constraint_gradient(point, point.violation)  # Jᵀh

    # A variable that is pushed toward a near bound is damped more (Coleman and Li 1996).
    diagonal = damping + np.abs(violation_gradient) / np.where(violation_gradient > 0, to_lower, to_upper)

    # The minimizer solves [[D, Jᵀ], [J, −I]] (d, λ) = (0, −h), which is a Newton system without Hessian and
    # gradient. If the factorization fails, the step is 0, and is rejected below.
    solve = system.factorize_without_hessian(point.jacobian, diagonal, dual_regularization=1.0)
    zero_vector = np.zeros_like(violation_gradient)
    step = zero_vector if solve is None else solve(zero_vector, point.violation).v

    interior_step = np.clip(step, -0.99 * to_lower, 0.99 * to_upper)

    trial = slack_problem.evaluate(point.v + interior_step)
    is_lower = np.linalg.norm(trial.violation) < np.linalg.norm(point.violation)
    if not (is_lower and np.isfinite(slack_problem.barrier_value(trial, barrier))):
        return None
    new_point = slack_problem.with_derivatives(trial)
    return new_point if new_point.is_finite else None
