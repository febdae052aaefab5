"""Bounds on the errors of a problem's derivatives, entry by entry: of rounding their terms, and of differences."""

from __future__ import annotations

import numpy as np

from ..rounding import POINT_ERROR_IN_EPSILONS
from .active_set import variable_sizes_of
from .linearization import Linearization
from .matrices import dense
from .problem import HostProblem

__all__ = ["bound_gradient_error", "bound_hessian_error", "bound_jacobian_error"]

_TERM_ERROR_IN_EPSILONS = 10  # of a derivative, which comes from a chain of several rounded operations
_FIRST_DIFFERENCE_MARGIN = 10  # on their estimated error; a one-sided stencil amplifies noise by about this factor
_SECOND_DIFFERENCE_MARGIN = 2  # on their estimated error, which at a bound is just the true one


def _bound_rounding_error(problem: HostProblem, x: np.ndarray, gradients: np.ndarray) -> np.ndarray:
    """Bound the rounding errors of a gradient, or of several as rows.

    An entry near 0 may be what is left of terms as large as the other entries, each taken over its variable's size.
    """
    widths = problem.upper - problem.lower
    sizes = np.minimum(variable_sizes_of(x), widths)
    largest_change = np.max(np.abs(gradients) * sizes, axis=-1, keepdims=True)
    hidden_terms = largest_change / np.where(sizes > 0, sizes, np.inf)
    return problem.machine_epsilon * (_TERM_ERROR_IN_EPSILONS * np.abs(gradients) + 2 * hidden_terms)


def bound_gradient_error(problem: HostProblem, point: Linearization, linear_terms: np.ndarray | float) -> np.ndarray:
    """Bound the error of the objective's gradient. `linear_terms` is |H||x|, through which the rounding of x acts."""
    of_point = POINT_ERROR_IN_EPSILONS * problem.machine_epsilon * linear_terms
    of_differences = _FIRST_DIFFERENCE_MARGIN * problem.objective.gradient_error(point.x)
    return _bound_rounding_error(problem, point.x, point.gradient) + of_point + of_differences


def bound_jacobian_error(problem: HostProblem, point: Linearization) -> np.ndarray:
    """Bound the error of the constraints' Jacobian, as a dense matrix."""
    jacobian = dense(point.jacobian)
    if problem.constraints is None or problem.constraints.function.is_linear:
        return _TERM_ERROR_IN_EPSILONS * problem.machine_epsilon * np.abs(jacobian)

    # Differences measure the norm of each column's error. The rows share it in proportion to their terms.
    column_errors = _FIRST_DIFFERENCE_MARGIN * problem.constraints.function.jacobian_error(point.x)
    terms = np.abs(point.constraint_values) + np.abs(jacobian) @ variable_sizes_of(point.x)
    fractions = terms / (np.linalg.norm(terms) or 1)
    return _bound_rounding_error(problem, point.x, jacobian) + fractions[:, None] * column_errors


def bound_hessian_error(problem: HostProblem, x: np.ndarray, multipliers: np.ndarray, terms: np.ndarray) -> np.ndarray:
    """Bound the error of the Lagrangian's Hessian. `terms` is |∇²f| + |Σ λᵢ ∇²cᵢ|, since the two may cancel."""
    estimates = [problem.objective.hessian_error(x)]
    if problem.constraints is not None and multipliers.any():
        estimates.append(problem.constraints.function.curvature_error(x, multipliers))
    of_differences = sum(np.abs(dense(estimate)) for estimate in estimates if estimate is not None)
    return _TERM_ERROR_IN_EPSILONS * problem.machine_epsilon * terms + _SECOND_DIFFERENCE_MARGIN * of_differences
