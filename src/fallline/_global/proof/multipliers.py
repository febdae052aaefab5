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


class ConvexRelaxation(NamedTuple):
    """The problems min gᵀz + Σ vᵢ² / (2hᵢ) with v = c + Az + e∘ξ and z, ξ ∈ [−1, 1], with a first axis of boxes."""

    g: np.ndarray
    a: np.ndarray
    c: np.ndarray
    e: np.ndarray
    h: np.ndarray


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

    The problem of a box is

        minimize gᵀz + Σ vᵢ² / (2hᵢ), where v = c + Az + e∘ξ and z, ξ ∈ [−1, 1].

    The dual value of any λ is a valid lower bound. The work on a box ends once it is clear whether the minimum is above
    or below the box's `target_bound`.

    Return the best λ found, of the shape (boxes, rows).
    """
    best_multipliers = np.zeros(problem.c.shape)
    best_bound = -np.abs(problem.g).sum(axis=1)  # that of λ = 0
    active: np.ndarray = np.arange(len(target_bound))  # the indices of the boxes that are still worked on

    # A row with h = 0 is a constraint, which the iteration treats as a stiff penalty.
    penalized_h, iterate = _initialize(problem, target_bound)
    for iteration in range(_MAX_ITERATIONS):
        try:
            iterate, multipliers = _take_newton_step(problem, penalized_h, iterate)
        except np.linalg.LinAlgError:
            break
        bound = _dual_value(problem, multipliers)
        is_better = bound > best_bound[active]
        best_multipliers[active[is_better]] = multipliers[is_better]
        best_bound[active[is_better]] = bound[is_better]

        # A primal value below the target shows that no bound can reach it. Such a box still gets a second iteration,
        # whose bound helps to contract it.
        value = _primal_value(problem, penalized_h, iterate.x)
        may_reach_target = (value > target_bound[active]) | (iteration == 0)
        stays_active: np.ndarray = (best_bound[active] <= target_bound[active]) & may_reach_target & np.isfinite(value)
        if not stays_active.any():
            break
        if not stays_active.all():
            active = active[stays_active]
            penalized_h = penalized_h[stays_active]
            problem = ConvexRelaxation(*(array[stays_active] for array in problem))
            iterate = _Iterate(*(array[stays_active] for array in iterate))
    return best_multipliers


def _initialize(problem: ConvexRelaxation, target_bound: np.ndarray) -> tuple[np.ndarray, _Iterate]:
    """Choose the starting point of the interior-point method, and replace each constraint by a stiff penalty.

    The problem is to minimize gᵀz + Σ vᵢ² / (2hᵢ), where v = c + Az + e∘ξ. A row with h = 0 is the constraint vᵢ = 0.

    Return h with a small positive number for each constraint, and the first iterate, at x = (z, ξ) = 0.
    """
    g, a, c, e, h = problem
    _, num_rows, num_columns = a.shape
    variable_count = num_rows + num_columns
    is_constraint = h == 0

    # The dual variables start at the size of the objective's gradient at z = 0. The multipliers there are v / h.
    multipliers = np.where(is_constraint, 0, np.sign(c) * np.maximum(np.abs(c) - e, 0) / h)
    gradient_norm = np.abs(g + _transposed_matvec(a, multipliers)).sum(axis=1) + (e * np.abs(multipliers)).sum(axis=1)
    dual_scale = ((gradient_norm + np.abs(target_bound)) / variable_count + _MIN_SCALE**2)[:, None]

    row_magnitude = np.abs(a).sum(axis=2) + np.abs(c) + _MIN_SCALE
    penalized_h = np.where(is_constraint, _CONSTRAINT_SOFTNESS * row_magnitude**2 / dual_scale, h)
    x = np.zeros((len(a), variable_count))
    return penalized_h, _Iterate(x, upper_duals=x + dual_scale, lower_duals=x + dual_scale)


def _take_newton_step(problem: ConvexRelaxation, h: np.ndarray, iterate: _Iterate) -> tuple[_Iterate, np.ndarray]:
    """Take one damped primal–dual interior-point step for each box's convex problem in −1 ≤ x ≤ 1.

    `h` replaces the problem's own, with stiff penalties for its constraints. The step aims at slack · dual = μ for all
    bounds, where μ is a fraction of the current mean of these products. Return the new iterate, and the multipliers λ
    of the problem's rows after the full step.
    """
    x, upper_duals, lower_duals = iterate
    upper_slack = 1 - x
    lower_slack = 1 + x
    mu = _CENTERING_FRACTION * np.mean(upper_duals * upper_slack + lower_duals * lower_slack, axis=1, keepdims=True) / 2
    barrier_hessian = upper_duals / upper_slack + lower_duals / lower_slack
    barrier_gradient = mu / upper_slack - mu / lower_slack

    step, multipliers = _solve_newton_system(problem, h, x, barrier_gradient, barrier_hessian)
    upper_dual_step = (mu + upper_duals * step) / upper_slack - upper_duals
    lower_dual_step = (mu - lower_duals * step) / lower_slack - lower_duals

    # Shorten the step, so that no slack and no dual variable loses more than a fixed fraction of itself.
    slack_loss = np.maximum(step / upper_slack, -step / lower_slack).max(axis=1, keepdims=True)
    dual_loss = np.maximum(-upper_dual_step / upper_duals, -lower_dual_step / lower_duals).max(axis=1, keepdims=True)
    length = 1 / np.maximum(np.maximum(slack_loss, dual_loss) / _FRACTION_TO_BOUNDARY, 1)
    new_iterate = _Iterate(
        x=x + length * step,
        upper_duals=upper_duals + length * upper_dual_step,
        lower_duals=lower_duals + length * lower_dual_step,
    )
    return new_iterate, multipliers


def _solve_newton_system(
    problem: ConvexRelaxation, h: np.ndarray, x: np.ndarray, barrier_gradient: np.ndarray, barrier_hessian: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Compute Newton's step in x = (z, ξ) for gᵀz + Σ vᵢ² / (2hᵢ) plus a barrier, where v = c + Az + e∘ξ.

    `barrier_hessian` is the diagonal of the barrier's Hessian, so ξ and the multipliers λ = v / h can be eliminated.
    That leaves weighted normal equations for z. Return the step and the λ after it. All arrays have the boxes on their
    first axis.
    """
    g, a, c, e, _ = problem
    z_part = np.s_[:, : g.shape[1]]
    xi_part = np.s_[:, g.shape[1] :]

    # Eliminate ξ, which gives λ = weights · (residual + A · z_step).
    scaled_e = e / barrier_hessian[xi_part]
    weights = 1 / (h + e * scaled_e)
    residual = c + _matvec(a, x[z_part]) + e * x[xi_part] - scaled_e * barrier_gradient[xi_part]

    # Solve the normal equations (AᵀWA + barrier's Hessian) z_step = −gradient.
    normal_matrix = (a * weights[..., None]).transpose(0, 2, 1) @ a
    diagonal = np.einsum("bii->bi", normal_matrix)  # a view, so the next line changes the matrix
    diagonal += barrier_hessian[z_part] + _RIDGE * diagonal
    gradient = g + barrier_gradient[z_part] + _transposed_matvec(a, weights * residual)
    z_step = -np.linalg.solve(normal_matrix, gradient[..., None])[..., 0]

    # Substitute back.
    multipliers = weights * (residual + _matvec(a, z_step))
    xi_step = -(e * multipliers + barrier_gradient[xi_part]) / barrier_hessian[xi_part]
    return np.hstack([z_step, xi_step]), multipliers


def _dual_value(problem: ConvexRelaxation, multipliers: np.ndarray) -> np.ndarray:
    """Compute the lower bound λᵀc − eᵀ|λ| − ½ Σ hᵢλᵢ² − ‖g + Aᵀλ‖₁ that the multipliers λ give."""
    g, a, c, e, h = problem
    row_terms = np.sum(multipliers * (c - h * multipliers / 2) - e * np.abs(multipliers), axis=1)
    return row_terms - np.abs(g + _transposed_matvec(a, multipliers)).sum(axis=1)


def _primal_value(problem: ConvexRelaxation, h: np.ndarray, x: np.ndarray) -> np.ndarray:
    """Compute the objective at the z of x = (z, ξ), with the best ξ for it."""
    z = x[:, : problem.g.shape[1]]
    residuals = np.maximum(np.abs(problem.c + _matvec(problem.a, z)) - problem.e, 0)
    return np.sum(problem.g * z, axis=1) + np.sum(residuals**2 / (2 * h), axis=1)
