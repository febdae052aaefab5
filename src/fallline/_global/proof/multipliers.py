"""Multipliers for many small convex problems at once, by a primal–dual interior-point method.

Each box has the problem

    min  gᵀz + Σ vᵢ² / (2hᵢ)   with   v = c + Az + e∘ξ,   z, ξ ∈ [−1, 1],

in which a row with hᵢ = 0 is the constraint vᵢ = 0. Any λ gives the lower bound

    λᵀc − eᵀ|λ| − ½ Σ hᵢλᵢ² − ‖g + Aᵀλ‖₁,

so the accuracy of this method decides how good a bound is, and never whether it holds.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

__all__ = ["ConvexRelaxation", "find_multipliers"]

_MAX_ITERATIONS = 20  # at a reduction of the gap by 5 to 10 in each, enough for a relative gap of 1e-12
_CENTERING_FRACTION = 0.1  # fraction of the mean complementarity at which a step aims
_FRACTION_TO_BOUNDARY = 0.99  # the usual one; it keeps the iterates strictly inside
_RIDGE = 1e-15  # relative; a few rounding errors, so that dependent columns give no zero pivot
_MIN_SCALE = 1e-100  # keeps the scales of an all-zero problem positive
_CONSTRAINT_SOFTNESS = 1e-10  # relative h of a constraint; the normal equations then keep five digits

_MIN_DUAL_SCALE = _MIN_SCALE**2  # the same for the dual variables, which scale like squared residuals


class ConvexRelaxation(NamedTuple):
    """The problems min gᵀz + Σ vᵢ² / (2hᵢ) with v = c + Az + e∘ξ and z, ξ ∈ [−1, 1], with a first axis of boxes.

    The residuals v are affine in z, and are known only up to the errors ±e, within which ξ chooses.
    """

    cost: np.ndarray  # g
    matrix: np.ndarray  # A
    offset: np.ndarray  # c
    error: np.ndarray  # e
    softness: np.ndarray  # h, the inverse weight of a residual; 0 makes the residual a constraint


class _Iterate(NamedTuple):
    """The variables x = (z, ξ), and the dual variables of their bounds x ≤ 1 and x ≥ −1."""

    x: np.ndarray
    upper_duals: np.ndarray
    lower_duals: np.ndarray


def _matvec(matrices: np.ndarray, vectors: np.ndarray) -> np.ndarray:
    return (matrices @ vectors[..., None])[..., 0]


def _transposed_matvec(matrices: np.ndarray, vectors: np.ndarray) -> np.ndarray:
    return (vectors[:, None] @ matrices)[:, 0]


def find_multipliers(problem: ConvexRelaxation, target_bound: np.ndarray) -> np.ndarray:
    """Find multipliers λ for each box that give a high lower bound on its convex problem, by an interior-point method.

    For each box, the problem is

        minimize costᵀz + Σ vᵢ² / (2 · softnessᵢ) over z ∈ [−1, 1]ⁿ,    with v = offset + matrix · z ± error.

    The vᵢ are called residuals. The dual value of any λ is a lower bound on the minimum, and the primal value of any z
    is an upper bound. The work on a box ends once it is clear on which side of `target_bound` its minimum lies.

    Return the best λ found, of the shape (boxes, residuals).
    """
    # Start with λ = 0, whose dual value is the minimum of costᵀz over [−1, 1]ⁿ.
    best_multipliers = np.zeros(problem.offset.shape)
    best_bound = -np.abs(problem.cost).sum(axis=1)

    # A box is active until its work ends. `active_indices`, `active_problem`, `softness` and `iterate` have entries
    # only for the active boxes.
    active_indices: np.ndarray = np.arange(len(target_bound))
    active_problem = problem
    softness, iterate = _initialize(problem, target_bound)

    for iteration in range(_MAX_ITERATIONS):
        try:
            iterate, multipliers = _take_newton_step(active_problem, softness, iterate)
        except np.linalg.LinAlgError:
            break
        bound = _dual_value(active_problem, multipliers)
        is_better = bound > best_bound[active_indices]
        improved_indices = active_indices[is_better]
        best_multipliers[improved_indices] = multipliers[is_better]
        best_bound[improved_indices] = bound[is_better]

        # A box is finished if its lower bound exceeds the target, or if its primal value shows that the target is out
        # of reach. The second test is skipped in the first iteration, because the caller can shrink the box even with a
        # bound that misses the target.
        targets = target_bound[active_indices]
        primal_value = _primal_value(active_problem, softness, iterate.x)
        is_first_iteration = iteration == 0
        is_worth_continuing = ((primal_value > targets) | is_first_iteration) & np.isfinite(primal_value)
        stays_active: np.ndarray = (best_bound[active_indices] <= targets) & is_worth_continuing
        if not stays_active.any():
            break
        if not stays_active.all():
            active_indices = active_indices[stays_active]
            active_problem = ConvexRelaxation(*(array[stays_active] for array in active_problem))
            softness = softness[stays_active]
            iterate = _Iterate(*(array[stays_active] for array in iterate))
    return best_multipliers


def _initialize(problem: ConvexRelaxation, target_bound: np.ndarray) -> tuple[np.ndarray, _Iterate]:
    """Choose the first iterate of the interior-point method, and replace each constraint by a quadratic penalty.

    A residual v adds v² / (2 · softness) to the objective. A constraint v = 0 is a residual with the softness 0. Here
    that 0 is replaced by a tiny positive number. `target_bound` only helps to estimate the objective's size.

    Return the new softness of all residuals, and the iterate at the center of the box.
    """
    num_boxes, num_residuals, num_columns = problem.matrix.shape

    # The variables are the columns of the matrix, and one further variable in [−1, 1] for each residual's ± error.
    num_variables = num_residuals + num_columns

    # The dual variables of the bounds start at the typical size of an entry of the objective's gradient.
    objective_size = _gradient_norm_at_center(problem) + np.abs(target_bound)
    initial_dual = (objective_size / num_variables + _MIN_DUAL_SCALE)[:, None]

    # Choose the softness so that a violation of the residual's full size costs far more than `initial_dual`. That cost
    # is size² / (2 · softness) = initial_dual / (2 · `_CONSTRAINT_SOFTNESS`).
    residual_sizes = np.abs(problem.matrix).sum(axis=2) + np.abs(problem.offset) + _MIN_SCALE
    constraint_softness = _CONSTRAINT_SOFTNESS * residual_sizes**2 / initial_dual
    softness = np.where(problem.softness == 0, constraint_softness, problem.softness)

    center = np.zeros((num_boxes, num_variables))
    duals = np.repeat(initial_dual, num_variables, axis=1)
    return softness, _Iterate(x=center, upper_duals=duals, lower_duals=duals)


def _gradient_norm_at_center(problem: ConvexRelaxation) -> np.ndarray:
    """Return the 1-norm of the objective's gradient at the center of each box, with the constraints left out."""
    # At the center a residual is offset ± error. Take the value in that interval that is nearest to 0.
    residuals = np.sign(problem.offset) * np.maximum(np.abs(problem.offset) - problem.error, 0)

    # These are the derivatives of the terms residual² / (2 · softness).
    is_constraint = problem.softness == 0
    derivatives = np.where(is_constraint, 0, residuals / problem.softness)

    # The gradient has one part for the box's coordinates, and one part for the variables that choose the errors.
    coordinate_gradient = problem.cost + _transposed_matvec(problem.matrix, derivatives)
    return np.abs(coordinate_gradient).sum(axis=1) + (problem.error * np.abs(derivatives)).sum(axis=1)


def _take_newton_step(
    problem: ConvexRelaxation, softness: np.ndarray, iterate: _Iterate
) -> tuple[_Iterate, np.ndarray]:
    """Take one damped primal–dual interior-point step for each box's convex problem in −1 ≤ x ≤ 1.

    The step aims at slack · dual = μ for all bounds, where μ is a fraction of the current mean of these products.
    `softness` holds the positive inverse weights of the problem's squared residuals.

    Return the new iterate, and the multipliers λ of the residuals after the full step.
    """
    x, upper_duals, lower_duals = iterate
    upper_slack = 1 - x
    lower_slack = 1 + x
    mu = _CENTERING_FRACTION * np.mean(upper_duals * upper_slack + lower_duals * lower_slack, axis=1, keepdims=True) / 2
    barrier_hessian = upper_duals / upper_slack + lower_duals / lower_slack
    barrier_gradient = mu / upper_slack - mu / lower_slack

    step, multipliers = _solve_newton_system(problem, softness, x, barrier_gradient, barrier_hessian)
    upper_dual_step = (mu + upper_duals * step) / upper_slack - upper_duals
    lower_dual_step = (mu - lower_duals * step) / lower_slack - lower_duals

    # Find the largest relative decrease of any slack or dual variable. At 1, the full step would make that variable 0.
    slack_decreases = np.maximum(step / upper_slack, -step / lower_slack)
    dual_decreases = np.maximum(-upper_dual_step / upper_duals, -lower_dual_step / lower_duals)
    max_decrease = np.maximum(slack_decreases, dual_decreases).max(axis=1, keepdims=True)

    # If that decrease exceeds the allowed fraction, the step is shortened in proportion.
    decrease_to_limit = max_decrease / _FRACTION_TO_BOUNDARY
    length = 1 / np.maximum(decrease_to_limit, 1)
    new_iterate = _Iterate(
        x=x + length * step,
        upper_duals=upper_duals + length * upper_dual_step,
        lower_duals=lower_duals + length * lower_dual_step,
    )
    return new_iterate, multipliers


def _solve_newton_system(
    problem: ConvexRelaxation,
    softness: np.ndarray,
    x: np.ndarray,
    barrier_gradient: np.ndarray,
    barrier_hessian: np.ndarray,
) -> tuple[np.ndarray, np.ndarray]:
    """Compute Newton's step in x = (z, ξ), and the multipliers λ = v / softness after that step.

    The function to minimize is

        costᵀz + Σ vᵢ² / (2 · softnessᵢ) + barrier(x),    with the residuals v = offset + A z + error · ξ.

    Each vᵢ is known only up to ± errorᵢ, and the variable ξᵢ ∈ [−1, 1] selects a value in that range. `softness` has
    the inverse weights of the squares. `barrier_hessian` is the diagonal of a diagonal matrix.

    The first axis of every array runs over independent problems.
    """
    matrix, error = problem.matrix, problem.error
    _, num_z = problem.cost.shape
    z, xi = np.hsplit(x, [num_z])
    z_barrier_gradient, xi_barrier_gradient = np.hsplit(barrier_gradient, [num_z])
    z_barrier_hessian, xi_barrier_hessian = np.hsplit(barrier_hessian, [num_z])

    # Each ξᵢ occurs in one residual only, so its step can be eliminated. That shifts v by a term from the barrier's
    # gradient, and gives λ = weights · (shifted_residuals + A · z_step).
    error_over_hessian = error / xi_barrier_hessian
    weights = 1 / (softness + error * error_over_hessian)
    shifted_residuals = problem.offset + _matvec(matrix, z) + error * xi - error_over_hessian * xi_barrier_gradient

    # Solve the normal equations (AᵀWA + barrier's Hessian + tiny ridge) z_step = −gradient.
    normal_matrix = (matrix * weights[..., None]).transpose(0, 2, 1) @ matrix
    i = np.arange(num_z)
    normal_matrix[:, i, i] += z_barrier_hessian + _RIDGE * normal_matrix[:, i, i]
    gradient = problem.cost + z_barrier_gradient + _transposed_matvec(matrix, weights * shifted_residuals)
    z_step = -np.linalg.solve(normal_matrix, gradient[..., None])[..., 0]

    # Substitute back.
    multipliers = weights * (shifted_residuals + _matvec(matrix, z_step))
    xi_step = -(error * multipliers + xi_barrier_gradient) / xi_barrier_hessian
    return np.hstack([z_step, xi_step]), multipliers


def _dual_value(problem: ConvexRelaxation, multipliers: np.ndarray) -> np.ndarray:
    """Compute the lower bound λᵀc − eᵀ|λ| − ½ Σ hᵢλᵢ² − ‖g + Aᵀλ‖₁ that the multipliers λ give."""
    g, a, c, e, h = problem
    row_terms = np.sum(multipliers * (c - h * multipliers / 2) - e * np.abs(multipliers), axis=1)
    return row_terms - np.abs(g + _transposed_matvec(a, multipliers)).sum(axis=1)


def _primal_value(problem: ConvexRelaxation, h: np.ndarray, x: np.ndarray) -> np.ndarray:
    """Compute the objective at the z of x = (z, ξ), with the best ξ for it."""
    z = x[:, : problem.cost.shape[1]]
    residuals = np.maximum(np.abs(problem.offset + _matvec(problem.matrix, z)) - problem.error, 0)
    return np.sum(problem.cost * z, axis=1) + np.sum(residuals**2 / (2 * h), axis=1)
