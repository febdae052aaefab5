"""The linear program whose solution is a feasible direction of descent, and whose dual solution are multipliers.

    minimize ∇fᵀd + eᵀ|d|  subject to the bounds, the linearized constraints, and |d| ≤ a radius.

The term eᵀ|d| cancels the slopes that are known to be negligible. All constraints take part with their slacks, so no
threshold has to decide which of them are active.
"""

from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ...problem.least_norm import inverse_row_sizes
from ...problem.linearization import Linearization
from ...problem.matrices import as_csr, scaled

__all__ = ["LinearStep", "solve_descent_programs"]

# Relative to the variables' lengths. A small radius finds the steepest descent, and a large one a long, gentle slope.
_RADII = (1e-2, 1.0, 1e2)
_HIGHS_OPTIONS = {
    "primal_feasibility_tolerance": 1e-10,  # the least that HiGHS accepts
    "dual_feasibility_tolerance": 1e-10,
    "maxiter": 20_000,  # simplex steps, which take seconds for the largest sparse problems
}


class LinearStep(NamedTuple):
    """A step d, the decrease −∇fᵀd − eᵀ|d|, and the multipliers λ of the Lagrangian f + λᵀc."""

    change: np.ndarray
    decrease: float
    multipliers: np.ndarray


def solve_descent_programs(point: Linearization, negligible_slopes: np.ndarray) -> Iterator[LinearStep | None]:
    """Yield the solutions for growing radii, or None where HiGHS finds none."""
    significant_gradient = np.where(np.abs(point.gradient) > negligible_slopes, point.gradient, 0)
    lengths = point.choose_lengths(significant_gradient)
    for radius in _RADII:
        yield _solve_within(point, negligible_slopes, radius * lengths)


def _solve_within(point: Linearization, negligible_slopes: np.ndarray, lengths: np.ndarray) -> LinearStep | None:
    """Solve the program for d = lengths · (p − q), with p and q between 0 and 1."""
    from scipy import sparse
    from scipy.optimize import linprog

    costs = np.concatenate([negligible_slopes + point.gradient, negligible_slopes - point.gradient])
    costs *= np.tile(lengths, 2)
    cost_unit = -costs.min() if costs.min() < 0 else 1.0
    bound_slacks = np.concatenate([point.bound_slacks.above, point.bound_slacks.below])
    upper_bounds = np.nan_to_num(bound_slacks / np.tile(lengths, 2)).clip(0, 1)

    jacobian = scaled(as_csr(point.jacobian), right=lengths)
    row_scales = inverse_row_sizes(jacobian)
    jacobian = scaled(jacobian, row_scales)
    rows = as_csr(sparse.block_array([[jacobian, -jacobian], [-jacobian, jacobian]]))
    slacks = np.concatenate([point.constraint_slacks.above, point.constraint_slacks.below])
    slacks = slacks.clip(0) * np.tile(row_scales, 2)
    has_limit = np.isfinite(slacks)
    if not np.isfinite(costs / cost_unit).all():
        return None

    bounds = np.column_stack([np.zeros(len(costs)), upper_bounds])
    result = linprog(costs / cost_unit, rows[has_limit], slacks[has_limit], bounds=bounds, options=_HIGHS_OPTIONS)
    if not result.success:
        return None

    marginals = np.zeros(len(slacks))
    marginals[has_limit] = result.ineqlin.marginals
    of_upper_limits, of_lower_limits = np.split(marginals, 2)
    p, q = np.split(result.x, 2)
    multipliers = cost_unit * row_scales * (of_lower_limits - of_upper_limits)
    return LinearStep(lengths * (p - q), -cost_unit * result.fun, multipliers)
