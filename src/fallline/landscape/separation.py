"""Find the shortest vector w with Zw ≥ c, and Zw = c in some rows, for columns of Z in any units.

Whether there is one does not depend on the units, so that a linear program decides it on an orthonormal basis of the
columns. From its answer an active-set method goes to the shortest w, by QR factorizations: ZZᵀ is never formed.
Source: J. Nocedal and S. J. Wright, *Numerical Optimization* (2006), Algorithm 16.3.
"""

from __future__ import annotations

import numpy as np
from jaxtyping import Bool, Float
from scipy.linalg import solve_triangular
from scipy.optimize import linprog

from ..core.errors import InputError

__all__ = ["find_feasible_point", "find_min_norm_point", "make_bad_scaling_error"]

_EPS = np.finfo(float).eps
_MAX_ACTIVE_SET_CHANGES = 50  # of the active set, for each row and each column; more mean that rounding makes it cycle
_FEASIBILITY_TOLERANCE = 1e-10  # relative to the largest bound

Rows = Float[np.ndarray, "n d"]

Vector = Float[np.ndarray, " d"]


def find_feasible_point(
    rows: Rows, lower_bounds: Float[np.ndarray, " n"], is_equality: Bool[np.ndarray, " n"]
) -> Vector | None:
    """Find some w with rows @ w ≥ `lower_bounds`, and equality where `is_equality` is set. Return None if none exists.

    A linear program without an objective decides this on an orthonormal basis of the scaled columns, so that the units
    of the columns do not matter. A matrix of zeros counts as infeasible.
    """
    magnitudes = np.abs(rows)
    if not magnitudes.any():
        return None

    # Scale the columns so that their typical entries are 1, and the rows so that none outweighs the others.
    column_scales = np.array([np.median(column[column > 0]) if column.any() else 1.0 for column in magnitudes.T])
    row_scales = np.maximum(np.max(magnitudes / column_scales, axis=1), 1)
    left_vectors, singular_values, right_vectors = np.linalg.svd(
        rows / column_scales / row_scales[:, None], full_matrices=False
    )
    is_significant = singular_values > max(rows.shape) * _EPS * singular_values[0]
    basis = left_vectors[:, is_significant]

    # The bounds should be divided by the row scales too, but could then fall below the solver's tolerance. If all
    # equalities have the right side 0, skip that division. A multiple of a solution then solves the scaled problem,
    # too.
    are_equalities_homogeneous = not lower_bounds[is_equality].any()
    lp_bounds = lower_bounds if are_equalities_homogeneous else lower_bounds / row_scales
    solution = linprog(
        c=np.zeros(basis.shape[1]),
        A_ub=-basis[~is_equality],
        b_ub=-lp_bounds[~is_equality],
        A_eq=basis[is_equality],
        b_eq=lp_bounds[is_equality],
        bounds=(None, None),  # The variables are free.
    )
    if not solution.success:
        return None

    # Map the coordinates in the basis back to w, by undoing the decomposition and the scaling of the columns.
    scaled_w = (solution.x / singular_values[is_significant]) @ right_vectors[is_significant]
    return scaled_w / column_scales


def find_min_norm_point(
    argument_name: str,
    rows: Rows,
    lower_bounds: Float[np.ndarray, " n"],
    is_equality: Bool[np.ndarray, " n"],
    w: Vector,
) -> Vector:
    """Minimize ‖w‖ subject to rows @ w ≥ `lower_bounds`, by a primal active-set method from the feasible point `w`.

    The rows where `is_equality` is set are equalities, and must be linearly independent.

    **Raises:** `InputError` for the `argument_name` that the rows came from, if rounding errors keep the method from
    ending.
    """
    # Sort the columns by size, since QR is accurate for small ones too if the large ones come first.
    column_order = np.argsort(-np.max(np.abs(rows), axis=0))
    rows = rows[:, column_order]
    w = w[column_order]
    is_active = is_equality.copy()

    for _ in range(_MAX_ACTIVE_SET_CHANGES * sum(rows.shape)):
        # Find the target: the shortest point that meets the active constraints with equality. Give up if these have
        # become linearly dependent.
        if np.count_nonzero(is_active) > rows.shape[1]:
            break
        basis, triangle = np.linalg.qr(rows[is_active].T)
        if not np.diagonal(triangle).all():
            break
        coordinates = solve_triangular(triangle, lower_bounds[is_active], trans=1)
        target = basis @ coordinates

        # The multipliers of equalities may have any sign. Setting them to 0 keeps these from being released.
        multipliers = np.where(is_equality[is_active], 0, solve_triangular(triangle, coordinates))

        blocking_row, step_size = _find_blocking_constraint(rows, lower_bounds, is_active, w, target)
        if blocking_row is not None:
            # Go as far as the first constraint in the way, and activate that constraint.
            w = w + step_size * (target - w)
            is_active[blocking_row] = True
        elif np.min(multipliers, initial=0) < 0:
            # Go to the target, and release the constraint with the most negative multiplier.
            w = target
            active_rows = np.flatnonzero(is_active)
            is_active[active_rows[np.argmin(multipliers)]] = False
        else:
            # The target is optimal.
            return target[np.argsort(column_order)]
    raise make_bad_scaling_error(argument_name)


def _find_blocking_constraint(
    rows: Rows, lower_bounds: Float[np.ndarray, " n"], is_active: Bool[np.ndarray, " n"], w: Vector, target: Vector
) -> tuple[int | None, float]:
    """Find the first inactive constraint of rows @ w ≥ `lower_bounds` that blocks the way from `w` to `target`.

    Return the constraint's index and the fraction of the way at which it is met, or None and 1 if the way is free.
    """
    slack = np.maximum(rows @ w - lower_bounds, 0)
    target_slack = rows @ target - lower_bounds

    # The active constraints should hold exactly at the target, so their largest slack measures the solver's error.
    active_residual = np.max(np.abs(target_slack[is_active]), initial=0)

    # Add the rounding error of rows @ target, which is about ε |rows| |target|. The 16 and the 4 are safety factors.
    slack_error = 16 * _EPS * np.abs(rows) @ np.abs(target) + 4 * active_residual

    # A constraint blocks the way only if the target violates it by more than this error plus the accepted
    # infeasibility.
    is_violated = target_slack < -slack_error - _FEASIBILITY_TOLERANCE * np.max(lower_bounds)
    blocking = np.flatnonzero(~is_active & is_violated)
    if len(blocking) == 0:
        return None, 1.0

    step_sizes = slack[blocking] / (slack[blocking] - target_slack[blocking])
    return int(blocking[np.argmin(step_sizes)]), np.min(step_sizes)


def make_bad_scaling_error(argument_name: str) -> InputError:
    """Build the error for a problem that has a solution, which rounding errors have hidden."""
    description = "separable data whose best margin float64 does not resolve"
    return InputError(argument_name, got=description, expected="centered and scaled columns")
