"""The end of a run of the barrier method: find the active bounds, and move the point onto them."""

import numpy as np

from ..problem.active_set import variable_sizes_of
from .barrier import BarrierMethod

__all__ = ["find_final_point"]

# The extrapolation to μ = 0 covers the whole distance to an active bound, and half of it if the multiplier is 0.
_ACTIVE_DISTANCE_FRACTION = 0.6
_MAX_EXTRAPOLATION = 0.1  # relative to a variable; after a longer step, the path has not been near its end


def find_final_point(run: BarrierMethod) -> tuple[np.ndarray, np.ndarray]:
    """Return the final x and the constraints' multipliers, both in the user's units.

    The barrier keeps the iterates off their bounds, so x is moved onto the active ones. The multipliers of inactive
    inequalities are set to 0.
    """
    slack_problem = run.slack_problem
    problem = slack_problem.problem
    n = slack_problem.n
    path_end = _extrapolate_path(run)
    v, multipliers, is_active = path_end or (run.current.v, run.multipliers.copy(), _find_active_bounds(run))
    at_lower, at_upper = is_active  # of the n variables, and then of the slacks

    is_inactive = ~(at_lower[n:] | at_upper[n:])
    multipliers[slack_problem.inequality_indices[is_inactive]] = 0

    x = slack_problem.to_user_point(run.current.v)
    on_bounds = np.where(at_lower[:n], problem.lower, slack_problem.to_user_point(v))
    on_bounds = np.where(at_upper[:n], problem.upper, on_bounds)

    if problem.may_evaluate(on_bounds):
        x = problem.keep_if_defined(x, on_bounds)
    return x, slack_problem.unscale_multipliers(multipliers)


def _extrapolate_path(run: BarrierMethod) -> tuple[np.ndarray, np.ndarray, np.ndarray] | None:
    """Follow the tangent of the central path to μ = 0. Return None unless linear constraints have been solved.

    Moving only the active variables onto their bounds would violate the constraints. This step moves all.
    Return v, the multipliers, and two rows of masks: the active lower bounds and the active upper bounds.
    """
    has_converged = run.controls.is_subproblem_solved and not run.monitor.has_ended
    if not (has_converged and run.slack_problem.has_linear_constraints and run.slack_problem.num_bounds):
        return None
    solve = run.factorize_with_inertia_shift()
    if solve is None:
        return None

    v = run.current.v
    step = solve(-run.slack_problem.barrier_gradient(v, run.controls.barrier), np.zeros(len(run.multipliers)))
    if not np.all(np.abs(step.v) <= _MAX_EXTRAPOLATION * variable_sizes_of(v)):
        return None
    covered_fractions = np.stack([-step.v, step.v]) / run.slack_problem.distances_to_bounds(v)
    is_active = _find_touching_bounds(run) | (covered_fractions > _ACTIVE_DISTANCE_FRACTION)
    return v + step.v, run.multipliers + step.multipliers, is_active


def _find_touching_bounds(run: BarrierMethod) -> np.ndarray:
    """Return two rows of masks: the lower and the upper bounds that v has reached, with a multiplier."""
    v = run.current.v
    distances = run.slack_problem.distances_to_bounds(v)
    return (distances <= 1e-10 * (1 + np.abs(v))) & (run.bound_multipliers > distances)


def _find_active_bounds(run: BarrierMethod) -> np.ndarray:
    """Return two rows of masks: the active lower bounds and the active upper bounds of v = (x, slacks).

    As the barrier parameter μ falls, the curvature of the barrier term grows like 1/μ at an active bound, and
    shrinks at an inactive bound (Tapia's indicators).
    """
    v = run.current.v
    barrier = run.controls.barrier
    distances = run.slack_problem.distances_to_bounds(v)
    is_touching = _find_touching_bounds(run)

    # Compare the curvature with the curvature for the latest barrier parameter that was much larger.
    for past_barrier, past_curvature in reversed(run.past_barriers_and_hessians):
        if past_barrier >= 1e3 * barrier:
            has_grown = run.barrier_hessian() > np.sqrt(past_barrier / barrier) * past_curvature
            return is_touching | (has_grown & (distances <= 1e-3))
    return is_touching
