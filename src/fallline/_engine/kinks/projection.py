"""The last step of the method of multipliers: onto the kinks that hold the point, so that zeros are exact."""

from __future__ import annotations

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
    """Return the stage's point moved exactly onto the kinks that hold it, by Gauss–Newton steps of least norm.

    The variables at bounds stay there, and so do the constraints that are active within `tolerance`. A gap is the
    argument of a kink, and its normal is its gradient.
    """
    problem = relaxation.problem
    x = stage.x
    is_held = _find_held_kinks(relaxation, stage)

    # The point is on these kinks if `equations @ gaps` is 0.
    equations = relaxation.layout.held_kink_equations(is_held)
    if not equations.shape[0]:
        return x
    normals = as_csr(
        equations[:, np.flatnonzero(is_held)] @ relaxation.gap_gradients(x, stage.relaxation_state, is_held)
    )

    # Add the active constraints to the equations.
    jacobian = normals
    is_active = np.zeros(0, bool)
    limits = np.zeros(0)
    if problem.constraints is not None:
        smoothed = relaxation.relaxed_problem(stage.relaxation_state).constraints
        assert smoothed is not None
        at_lower, at_upper = problem.constraints.find_active_limits(x, tolerance)
        is_active = at_lower | at_upper
        limits = np.where(at_lower, smoothed.least, smoothed.most)
        jacobian = stacked([normals, submatrix(as_csr(smoothed.function.jacobian(x)), is_active, None)])

    # Equilibrate the system. A column scale of 0 keeps a variable at its bound.
    is_free = (x > problem.lower) & (x < problem.upper)
    column_scales = is_free * inverse_row_sizes(jacobian.T)
    row_scales = inverse_row_sizes(scaled(jacobian, None, column_scales))
    solve = LeastNormSolver(scaled(jacobian, row_scales, column_scales))

    def residual_at(point: np.ndarray) -> np.ndarray:
        values = np.zeros(0) if problem.constraints is None else problem.constraints.function.values(point)
        return row_scales * np.concatenate([equations @ relaxation.gaps(point), (values - limits)[is_active]])

    # Iterate with this one Jacobian for as long as the residual falls.
    best_x = x
    best_norm = np.inf
    for _ in range(_MAX_GAUSS_NEWTON_STEPS):
        residual = residual_at(x)
        norm = np.linalg.norm(residual)
        if not norm < best_norm:
            break
        best_x = x
        best_norm = float(norm)
        x = problem.inside(x - column_scales * solve(residual))

    # A kink in a single variable, as in a lasso, can be met exactly.
    return _snap_single_variables(problem, best_x, normals, equations @ relaxation.gaps(best_x))


def _find_held_kinks(relaxation: Relaxation, stage: SmoothingStage) -> np.ndarray:
    """Mark the kinks that the point is on, or within whose smoothed zone it is with a slope inside its set."""
    layout = relaxation.layout
    location = locate_kinks(relaxation, stage.x)
    has_interior_slope = (
        layout.map_blocks(SubgradientSet.distance_to_boundary, stage.slopes) > 10 * relaxation.problem.rounding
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
    return problem.inside(np.where(np.abs(snapped) <= _CANCELLATION_FRACTION * np.abs(x), 0, snapped))
