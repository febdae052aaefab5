"""Bounds on the errors of a problem's derivatives, entry by entry: of rounding their terms, and of differences."""

import numpy as np

from ..rounding import POINT_ERROR_IN_EPSILONS
from .active_set import variable_sizes_of
from .differences import Numerical
from .functions import Function
from .linearization import Linearization
from .matrices import dense
from .objectives import Squares
from .problem import HostProblem

__all__ = ["bound_gradient_error", "bound_hessian_error", "bound_jacobian_error"]

_TERM_ERROR_IN_EPSILONS = 10  # of a derivative, which comes from a chain of several rounded operations
_FIRST_DIFFERENCE_MARGIN = 10  # on their estimated error; a one-sided stencil amplifies noise by about this factor
_COMPARISON_MARGIN = 3  # on the difference of two estimates, whose errors may have the same sign
_STENCIL_WIDTH = 4  # in steps, of five points on one side
_SECOND_DIFFERENCE_MARGIN = 2  # on their estimated error, which at a bound is just the true one


def _bound_rounding_error(problem: HostProblem, x: np.ndarray, gradients: np.ndarray) -> np.ndarray:
    """Bound the rounding errors of a gradient, or of several as rows.

    An entry near 0 may come from terms that cancel. They are assumed to change the value, over their variable's size,
    by as much as the steepest variable does over its size.
    """
    widths = problem.upper - problem.lower
    sizes = np.minimum(variable_sizes_of(x), widths)
    largest_change = np.max(np.abs(gradients) * sizes, axis=-1, keepdims=True)
    hidden_terms = largest_change / np.where(sizes > 0, sizes, np.inf)
    return problem.machine_epsilon * (_TERM_ERROR_IN_EPSILONS * np.abs(gradients) + 2 * hidden_terms)


def bound_gradient_error(problem: HostProblem, point: Linearization, hessian_terms: np.ndarray | None) -> np.ndarray:
    """Bound the error of the objective's gradient. The rounding of x acts through the `hessian_terms` |H|, if given."""
    objective = problem.objective
    function = objective.function
    errors = _FIRST_DIFFERENCE_MARGIN * objective.gradient_error(point.x)
    if errors.any():  # That estimate is for the latest finite differences, whose steps may differ from the point's.
        errors += np.abs(objective.gradient(point.x) - point.gradient)

    if hessian_terms is not None:
        stencil_sizes = _STENCIL_WIDTH * function.difference_steps if isinstance(function, Numerical) else 0
        x_errors = POINT_ERROR_IN_EPSILONS * problem.machine_epsilon * (np.abs(point.x) + stencil_sizes)
        errors += hessian_terms @ x_errors

    if isinstance(function, Numerical) and function.is_scalar and function.given_jacobian is None:
        errors += _measure_truncation_error(function, point, other_errors=errors)
    return errors + _bound_rounding_error(problem, point.x, point.gradient)


def _measure_truncation_error(function: Numerical, point: Linearization, other_errors: np.ndarray) -> np.ndarray:
    """Bound the truncation error of a gradient by finite differences, from its change when the steps are shortened."""
    change = function.short_step_jacobian(point.x)[0] - point.gradient

    # A slope that more than doubles toward its bound is infinite there, as that of √x, so its sign is certain.
    is_on_bound = np.minimum(*point.bound_slacks) <= 0
    is_resolved = np.abs(point.gradient) > other_errors
    has_doubled = change * np.sign(point.gradient) > np.abs(point.gradient)
    return _COMPARISON_MARGIN * np.where(is_on_bound & is_resolved & has_doubled, 0, np.abs(change))


def bound_jacobian_error(problem: HostProblem, point: Linearization) -> np.ndarray:
    """Bound the error of the constraints' Jacobian, as a dense matrix."""
    jacobian = dense(point.jacobian)
    if problem.constraints is None or problem.constraints.function.is_linear:
        return _TERM_ERROR_IN_EPSILONS * problem.machine_epsilon * np.abs(jacobian)

    function = problem.constraints.function
    column_errors = function.jacobian_error(point.x)  # the norm of each column's error; 0 for exact derivatives
    of_differences = _FIRST_DIFFERENCE_MARGIN * _error_fractions_by_row(point)[:, None] * column_errors
    if of_differences.any():  # Three points cannot show the truncation error at an inflection, such as that of x³ at 0.
        change = dense(function.short_step_jacobian(point.x)) - jacobian
        of_differences = of_differences + _COMPARISON_MARGIN * np.abs(change)
    return _bound_rounding_error(problem, point.x, jacobian) + of_differences


def _error_fractions_by_row(point: Linearization) -> np.ndarray:
    """Return each constraint's part of an error of which only the norm was measured, in proportion to its terms."""
    terms = np.abs(point.constraint_values) + abs(point.jacobian) @ variable_sizes_of(point.x)
    return terms / (np.linalg.norm(terms) or 1)


def bound_hessian_error(
    problem: HostProblem, point: Linearization, multipliers: np.ndarray, terms: np.ndarray
) -> np.ndarray:
    """Bound the error of the Lagrangian's Hessian. `terms` is |∇²f| + |Σ λᵢ ∇²cᵢ|, since the two may cancel."""
    x, objective, constraints = point.x, problem.objective, problem.constraints

    # Finite differences have a truncation error, which is None for an exact Hessian, and noise on the diagonal.
    truncation_errors = [objective.hessian_error(x)]
    noise = _second_difference_noise(objective.function, x)
    if isinstance(objective, Squares):  # The residuals are differenced, and then weighted by the loss's derivatives.
        noise *= np.linalg.norm(objective.loss_derivatives(x))
    if constraints is not None and multipliers.any():
        truncation_errors.append(constraints.function.curvature_error(x, multipliers))
        noise_weight = np.abs(multipliers) @ _error_fractions_by_row(point)
        noise += noise_weight * _second_difference_noise(constraints.function, x)

    truncation_error = sum(np.abs(dense(error)) for error in truncation_errors if error is not None)
    rounding_error = _TERM_ERROR_IN_EPSILONS * problem.machine_epsilon * terms
    return rounding_error + _SECOND_DIFFERENCE_MARGIN * (np.diag(noise) + truncation_error)


def _second_difference_noise(function: Function, x: np.ndarray) -> np.ndarray:
    """Return the noise of each variable's second difference, summed over the function's parts that take all of x."""
    parts = [part for part, part_x in function.parts_at(x) if isinstance(part, Numerical) and part_x is x]
    return sum((part.second_difference_noise(x) for part in parts), start=np.zeros(len(x)))
