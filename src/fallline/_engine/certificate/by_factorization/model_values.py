"""Values around the point of a factorized model: do they rise as it predicts, and is a feasible point lower?"""

import numpy as np

from ...problem.active_set import ActiveSetModel, variable_sizes_of
from ...problem.factor import Factor

__all__ = ["NOISE_MARGIN_FOR_SEARCHES", "cancellation_over", "find_lowest_point", "rises_as_predicted"]

NOISE_MARGIN_FOR_SEARCHES = 10  # times the value's noise, which a measured decrease must exceed
_MAX_RISE_ERROR = 0.3  # of the measured rise relative to the model's; a kink or a wrong derivative is off by far more
_MAX_CHORD_STEPS = 8  # back to the constraints; each gains as many digits as the step is short
_LINE_SEARCH_STEPS = [4.0**-k for k in range(16)]  # relative to the variables: from 1 down to a billionth
_MAX_RELATIVE_VIOLATION = 1e-9  # of a constraint at a trial point that counts as feasible
_SIZE_OF_ZERO = 1e-6  # in that test, which then allows a variable at 0 a few rounding errors of a variable at 1


def rises_as_predicted(
    model: ActiveSetModel, factor: Factor, lowest_direction: np.ndarray, target_rises: list[float]
) -> bool:
    """Return whether the Lagrangian rises as the quadratic model predicts, which it does not at a kink.

    Two directions are tested: the direction of least curvature, and a pseudorandom direction. Each direction must
    match the prediction for at least one of several step lengths. Return True also if no test is possible.
    """
    if model.problem.must_stay_feasible:  # The trial points may be infeasible.
        return True

    pseudorandom = np.cos(np.arange(model.num_free) ** 2.0)  # The sequence cos(k²) has no regular pattern.
    if model.num_active:  # The solutions of a system with the KKT matrix are tangent to the constraints.
        pseudorandom = model.inverse_iteration(factor, pseudorandom)

    lagrangian_at_x = model.lagrangian(model.x)
    for direction in (lowest_direction, pseudorandom):
        if not any(_matches_predicted_rise(model, direction, rise, lagrangian_at_x) for rise in target_rises):
            return False
    return True


def _matches_predicted_rise(
    model: ActiveSetModel, v: np.ndarray, predicted_rise: float, lagrangian_at_x: float
) -> bool:
    """Step along ±v until the quadratic model predicts this rise, and return whether the Lagrangian agrees.

    A step that leaves the bounds is not tested.
    """
    curvature = v @ (model.hessian @ v)
    step = model.step_to_user_units(v) * np.sqrt(2 * predicted_rise / curvature)
    for point in (model.x + step, model.x - step):
        is_within_bounds = np.all((point >= model.problem.lower) & (point <= model.problem.upper))
        if not is_within_bounds:
            continue
        measured_rise = model.lagrangian(point) - lagrangian_at_x
        if not abs(measured_rise / predicted_rise - 1) <= _MAX_RISE_ERROR:
            return False
    return True


def cancellation_over(model: ActiveSetModel, step: np.ndarray) -> float:
    """Return the rounding error of the value's change over a step along the constraints, where slopes cancel."""
    balanced_slopes = np.abs(model.objective_gradient - model.lagrangian_gradient)
    return model.problem.machine_epsilon * float(np.nan_to_num(balanced_slopes, posinf=0) @ np.abs(step))


def find_lowest_point(
    model: ActiveSetModel, factor: Factor, directions: list[np.ndarray], merit_to_beat: float
) -> np.ndarray | None:
    """Search along each of the `directions`, and return the lowest feasible point below `merit_to_beat`, or None."""
    problem = model.problem
    lagrangian_offset = model.value - model.lagrangian(model.x)

    best_point = None
    for direction in directions:
        direction = direction / np.max(np.abs(direction) / variable_sizes_of(model.x))
        for step_length in _LINE_SEARCH_STEPS:
            clipped_point = problem.clip_to_bounds(model.x + direction * step_length)
            x = _restore_feasibility(model, factor, clipped_point)
            if x is None:
                continue
            merit = problem.objective.value(x)

            # A slight violation of the constraints can lower the objective, but not the Lagrangian. So judge by the
            # larger of the two. The offset makes the Lagrangian equal to the objective at `model.x`.
            if problem.constraints is not None:
                merit = max(merit, model.lagrangian(x) + lagrangian_offset)
                merit += NOISE_MARGIN_FOR_SEARCHES * cancellation_over(model, direction * step_length)
            if merit < merit_to_beat:
                best_point = x
                merit_to_beat = merit
    return best_point


def _restore_feasibility(model: ActiveSetModel, factor: Factor, x: np.ndarray) -> np.ndarray | None:
    """Move `x` back to the active constraints, and return it. Return None if any constraint stays violated.

    The chord method makes a fixed number of Newton corrections, all with the factorization at `model.x`.
    """
    constraints = model.problem.constraints
    if constraints is None:
        return x

    active_limits = constraints.function.values(model.x)[model.is_active] - model.constraint_residuals
    for _ in range(_MAX_CHORD_STEPS):
        residuals = constraints.function.values(x)[model.is_active] - active_limits
        if np.isfinite(residuals).all():
            scaled_correction, _ = model.newton_step(factor, residuals)
            correction = model.step_to_user_units(scaled_correction)
            x = model.problem.clip_to_bounds(x + correction)

    # Compare each violation with the change of its constraint when all variables move by their own sizes.
    sizes = np.abs(x) + np.abs(model.x) + _SIZE_OF_ZERO
    typical_changes = abs(model.constraint_jacobian) @ sizes
    violations = np.abs(constraints.excess(x))
    return x if np.all(violations <= _MAX_RELATIVE_VIOLATION * typical_changes) else None
