"""The last step of the method of multipliers: onto the kinks that hold the point, so that zeros are exact."""

from collections.abc import Callable

import numpy as np

from ...core.tracing._slope_sets import SubgradientSet
from ..problem.least_norm import LeastNormSolver, inverse_row_sizes
from ..problem.matrices import Matrix, as_csr, scaled, stacked, submatrix
from ..problem.problem import HostProblem
from .face import locate_kinks
from .relaxation import Relaxation
from .stage import SmoothingStage

__all__ = ["project_onto_kinks"]

_MAX_GAUSS_NEWTON_STEPS = 4  # of Gauss–Newton; one suffices for linear gaps
_CANCELLATION_FRACTION = 1e-3  # a variable that its step reduces below this fraction was moved to 0, up to rounding


def project_onto_kinks(relaxation: Relaxation, stage: SmoothingStage, tolerance: float) -> np.ndarray:
    """Return the stage's point moved exactly onto its active kinks, by Gauss–Newton steps of least norm.

    For example, an active kink |z| gives the equation z = 0, and an active max(a, b) gives a − b = 0. The constraints
    that are within `tolerance` of a limit give further equations, and variables at their bounds stay there.
    """
    problem = relaxation.problem
    x = stage.x

    # The mask has an entry for each argument of each kink.
    is_active_argument = _find_held_kinks(relaxation, stage)

    # The kinks' equations are T z(x) = 0, for a constant matrix T and the vector z of all kinks' arguments.
    kink_matrix = relaxation.layout.held_kink_equations(is_active_argument)
    num_equations, _ = kink_matrix.shape
    if num_equations == 0:
        return x
    argument_gradients = relaxation.gap_gradients(x, stage.relaxation_state, is_active_argument)
    kink_jacobian = as_csr(kink_matrix[:, np.flatnonzero(is_active_argument)] @ argument_gradients)

    def kink_residuals(point: np.ndarray) -> np.ndarray:
        return kink_matrix @ relaxation.gaps(point)

    if problem.constraints is None:
        residuals, jacobian = kink_residuals, kink_jacobian
    else:
        residuals, jacobian = _append_active_constraints(relaxation, stage, tolerance, kink_residuals, kink_jacobian)
    solution = _solve_with_fixed_jacobian(problem, x, residuals, jacobian)

    return _snap_single_variables(problem, solution, kink_jacobian, kink_residuals(solution))


def _append_active_constraints(
    relaxation: Relaxation,
    stage: SmoothingStage,
    tolerance: float,
    residuals: Callable[[np.ndarray], np.ndarray],
    jacobian: Matrix,
) -> tuple[Callable[[np.ndarray], np.ndarray], Matrix]:
    """Extend a system of equations by c(x) = limit, for each constraint c that is active at the stage's point.

    A constraint is active within `tolerance` of a limit. Return the extended residual function and Jacobian.
    """
    constraints = relaxation.problem.constraints
    smoothed_constraints = relaxation.relaxed_problem(stage.relaxation_state).constraints
    assert constraints is not None
    assert smoothed_constraints is not None

    at_lower, at_upper = constraints.find_active_limits(stage.x, tolerance)
    is_active = at_lower | at_upper
    limits = np.where(at_lower, constraints.lower_limits, constraints.upper_limits)

    def extended_residuals(point: np.ndarray) -> np.ndarray:
        violations = constraints.function.values(point) - limits
        return np.concatenate([residuals(point), violations[is_active]])

    # A constraint has no derivative on its own kinks, so the Jacobian comes from the smoothed constraints.
    constraint_jacobian = as_csr(smoothed_constraints.function.jacobian(stage.x))
    return extended_residuals, stacked([jacobian, submatrix(constraint_jacobian, rows=is_active, columns=None)])


def _solve_with_fixed_jacobian(
    problem: HostProblem, x0: np.ndarray, residuals: Callable[[np.ndarray], np.ndarray], jacobian: Matrix
) -> np.ndarray:
    """Solve residuals(x) = 0 by least-norm Gauss–Newton steps from `x0`, and return the point of least residual.

    All steps use the same `jacobian`. The variables that are at a bound of the `problem` do not move.
    """
    # Scale the largest entry of each column to 1, and then that of each row. A column scale of 0 fixes a variable.
    is_free = (x0 > problem.lower) & (x0 < problem.upper)
    column_scales = is_free * inverse_row_sizes(jacobian.T)
    row_scales = inverse_row_sizes(scaled(jacobian, right=column_scales))
    solve = LeastNormSolver(scaled(jacobian, left=row_scales, right=column_scales))

    x = x0
    best_x = x0
    best_norm = np.inf
    for _ in range(_MAX_GAUSS_NEWTON_STEPS):
        scaled_residuals = row_scales * residuals(x)
        norm = np.linalg.norm(scaled_residuals)
        if not norm < best_norm:
            break
        best_x = x
        best_norm = float(norm)
        x = problem.clip_to_bounds(x - column_scales * solve(scaled_residuals))
    return best_x


def _find_held_kinks(relaxation: Relaxation, stage: SmoothingStage) -> np.ndarray:
    """Mark the kinks that the point is on, or within whose smoothed zone it is with a slope inside its set."""
    layout = relaxation.layout
    location = locate_kinks(relaxation, stage.x)
    has_interior_slope = (
        layout.map_blocks(SubgradientSet.distance_to_boundary, stage.slopes) > 10 * relaxation.problem.machine_epsilon
    )
    is_in_zone = layout.map_blocks(SubgradientSet.distance_to_kink, location.gaps) <= stage.widths
    return location.is_on_kink | (has_interior_slope & is_in_zone)


def _snap_single_variables(problem: HostProblem, x: np.ndarray, normals: Matrix, gaps: np.ndarray) -> np.ndarray:
    """Put each variable that has a kink of its own exactly on it: at 0 for a lasso. `normals` are sparse rows."""
    normals.eliminate_zeros()
    rows = np.flatnonzero(np.diff(normals.indptr) == 1)  # those with a single entry
    positions = normals.indptr[rows]
    snapped = x.copy()
    snapped[normals.indices[positions]] -= gaps[rows] / normals.data[positions]
    return problem.clip_to_bounds(np.where(np.abs(snapped) <= _CANCELLATION_FRACTION * np.abs(x), 0, snapped))
