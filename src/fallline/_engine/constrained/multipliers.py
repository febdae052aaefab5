"""Lagrange multipliers at a point that comes without them, as in `certify`, and bounds on their errors."""

from collections.abc import Callable

import numpy as np

from ..loop import RunOptions, run_on_host
from ..problem.active_set import snap_to_nearby_bounds, variable_sizes_of
from ..problem.derivative_errors import bound_gradient_error
from ..problem.functions import MAX_DENSE_VARIABLES, Function, Linear
from ..problem.least_norm import LeastNormSolver, inverse_row_sizes
from ..problem.linearization import Linearization, Slacks, linearize
from ..problem.matrices import Matrix, dense, entries, plus_diagonal, scaled, submatrix, summed
from ..problem.objectives import Scalar
from ..problem.problem import Constraints, HostProblem
from ..rounding import POINT_ERROR_IN_EPSILONS
from .barrier_host import barrier_on_host

__all__ = [
    "bound_multiplier_errors",
    "estimate_multipliers",
    "fit_multipliers",
    "move_onto_nearby_bounds",
]

_MAX_STEPS = 200  # a convex quadratic program takes a few dozen
_NUM_ERROR_SAMPLES = 3  # the largest of three is below a tenth of the typical error once in 2,000 times
_ERROR_MARGIN = 10
_RIDGE = 1e-10  # keeps huge multipliers from fitting the gradient with the rounding errors of dependent normals


def move_onto_nearby_bounds(problem: HostProblem, x: np.ndarray) -> np.ndarray:
    """The point on the bounds beside which a barrier method has left it, as far as the objective is defined there."""
    return problem.keep_if_defined(x, snap_to_nearby_bounds(problem, x)[0])


def estimate_multipliers(problem: HostProblem, x: np.ndarray, tolerance: float) -> np.ndarray:
    """Estimate the constraints' multipliers at `x` by least squares: minimize ‖∇L‖, subject to the right signs.

    They are the multipliers of the projection of −∇f onto the cone of feasible directions d:

        min ½‖d + ∇f‖², subject to the active bounds and the linearized active constraints.

    A constraint is active if it is within `tolerance` of a limit. An inactive constraint gets the multiplier 0.
    """
    constraints = problem.constraints
    assert constraints is not None
    at_lower, at_upper = constraints.find_active_limits(x, tolerance)
    is_active = at_lower | at_upper
    jacobian = constraints.function.jacobian(x)
    multipliers = np.zeros(len(is_active))

    variable_sizes = np.minimum(variable_sizes_of(x), problem.upper - problem.lower)
    gradient = np.nan_to_num(problem.objective.gradient(x) * variable_sizes, posinf=0, neginf=0)
    active_jacobian = scaled(submatrix(jacobian, rows=is_active, columns=None), right=variable_sizes)
    gradient_norm = float(np.max(np.abs(gradient)))
    if not is_active.any() or gradient_norm == 0 or not np.isfinite(entries(active_jacobian)).all():
        return multipliers

    if max(active_jacobian.shape) <= MAX_DENSE_VARIABLES:
        values = constraints.function.values(x)
        slacks = Slacks(
            below=np.where(at_lower, values - constraints.lower_limits, np.inf)[is_active],
            above=np.where(at_upper, constraints.upper_limits - values, np.inf)[is_active],
        )
        bound_slacks = Slacks(np.where(x <= problem.lower, 0, np.inf), np.where(x >= problem.upper, 0, np.inf))
        multipliers[is_active], _ = fit_multipliers(gradient, dense(active_jacobian), slacks, bound_slacks)
        return multipliers

    # Describe the cone. A direction d must not lower a constraint that is at its lower limit, nor raise a constraint
    # that is at its upper limit.
    lower_limits = np.where(at_lower, 0, -np.inf)[is_active]
    upper_limits = np.where(at_upper, 0, np.inf)[is_active]
    keep_feasible = np.zeros(len(lower_limits), bool)  # The projection may visit points outside the cone.
    cone = Constraints(Linear(active_jacobian), lower_limits, upper_limits, keep_feasible)

    # The multipliers are proportional to the gradient, so the projection is computed for a gradient of the norm 1.
    unit_multipliers = _find_projection_multipliers(-gradient / gradient_norm, cone, problem, x)
    multipliers[is_active] = gradient_norm * unit_multipliers
    return multipliers


def fit_multipliers(
    gradient: np.ndarray, jacobian: np.ndarray, constraint_slacks: Slacks, bound_slacks: Slacks
) -> tuple[np.ndarray, np.ndarray]:
    """Return the multipliers λ of the constraints and z of the bounds that minimize ‖∇f + Jᵀλ + z‖² + gap².

    The gap is the sum of each multiplier times the slack of its limit. A limit with an infinite slack gets none. The
    method of Lawson and Hanson leaves the other unneeded multipliers at exactly 0, which a barrier method does not.
    """
    from scipy.optimize import nnls  # takes as long to import as all of fallline

    normals = np.vstack([jacobian, np.eye(len(gradient))])
    slacks = np.concatenate([constraint_slacks.above, bound_slacks.above, constraint_slacks.below, bound_slacks.below])
    columns = np.vstack([np.hstack([normals.T, -normals.T]), slacks.clip(0)])
    norms = np.linalg.norm(columns, axis=0)
    is_used = np.isfinite(norms) & (norms > 0)
    gradient_norm = np.linalg.norm(gradient)

    weights = np.zeros(len(slacks))
    if is_used.any() and 0 < gradient_norm < np.inf:
        matrix = np.vstack([columns[:, is_used] / norms[is_used], _RIDGE * np.eye(len(norms[is_used]))])
        target = np.pad(-gradient / gradient_norm, (0, len(matrix) - len(gradient)))
        solution, _ = nnls(matrix, target, maxiter=_MAX_STEPS * len(slacks))
        weights[is_used] = gradient_norm * solution / norms[is_used]
    of_upper_limits, of_lower_limits = np.split(weights, 2)
    of_constraints, of_bounds = np.split(of_upper_limits - of_lower_limits, [len(jacobian)])
    return of_constraints, of_bounds


def _find_projection_multipliers(
    target: np.ndarray, cone: Constraints, problem: HostProblem, x: np.ndarray
) -> np.ndarray:
    """Project the direction `target` onto a cone by the barrier method, and return the multipliers of the `cone`.

    The projection must also not point out of the `problem`'s bounds that are active at `x`.
    """
    origin = np.zeros(len(x))
    projection = HostProblem(
        objective=Scalar(_HalfSquaredDistance(target)),
        lower=np.where(x <= problem.lower, 0, -np.inf),
        upper=np.where(x >= problem.upper, 0, np.inf),
        template=origin,
        constraints=cone,
    )
    run = run_on_host("InteriorPoint", barrier_on_host, projection, origin, _MAX_STEPS, RunOptions(progress=False))
    assert run.multipliers is not None
    return run.multipliers


def bound_multiplier_errors(
    problem: HostProblem, point: Linearization, multipliers: np.ndarray, distance: float
) -> np.ndarray:
    """Estimate the errors of the `multipliers` of the bounds and then the constraints, by random perturbations.

    The point moves by its rounding error and its `distance` from the exact solution, and the gradient by its error.
    Refitting the multipliers then shows their change. An equation gets the error 0, since its sign does not matter.
    """
    of_bounds, of_constraints = np.split(multipliers, [len(point.x)])
    is_free = (of_bounds == 0) & (problem.lower < problem.upper)
    is_equation = point.constraint_slacks.below + point.constraint_slacks.above == 0
    is_active_inequality = (of_constraints != 0) & ~is_equation
    errors = np.zeros(len(multipliers))
    if not (of_bounds.any() or is_active_inequality.any()):
        return errors

    fit_constraints = _prepare_multiplier_fit(point.jacobian, is_equation | is_active_inequality, is_free)
    balanced_by_bounds = np.where(is_free, 0, point.gradient + of_constraints @ point.jacobian)
    gradient_error = bound_gradient_error(problem, point, hessian_terms=None)
    random = np.random.default_rng(0)
    for move_signs, error_signs in random.choice([-1.0, 1.0], (_NUM_ERROR_SAMPLES, 2, len(point.x))):
        moved = _perturb_point(problem, point, distance, free_signs=move_signs * is_free)
        imbalance = moved.gradient + of_constraints @ moved.jacobian - balanced_by_bounds
        imbalance = _ERROR_MARGIN * imbalance + error_signs * gradient_error

        # The constraints absorb the imbalance in the free variables, and the bounds absorb the rest.
        constraint_changes = fit_constraints(imbalance)
        bound_changes = imbalance - constraint_changes @ point.jacobian
        errors = np.maximum(errors, np.abs(np.concatenate([bound_changes, constraint_changes * ~is_equation])))
    return errors


def _perturb_point(
    problem: HostProblem, point: Linearization, distance: float, free_signs: np.ndarray
) -> Linearization:
    """Move a point by `distance` along `free_signs`, and by its rounding. A variable with the sign 0 moves inward."""
    inward_signs = np.where(point.bound_slacks.below <= point.bound_slacks.above, 1, -1)
    signs = np.where(free_signs != 0, free_signs, inward_signs)
    rounding = POINT_ERROR_IN_EPSILONS * problem.machine_epsilon * np.abs(point.x)
    step = signs * rounding + distance * free_signs / max(float(np.linalg.norm(free_signs)), 1)
    x = problem.clip_to_bounds(point.x + step)
    return linearize(problem, x, problem.objective.gradient(x), jacobian=None)


def _prepare_multiplier_fit(
    jacobian: Matrix, is_active: np.ndarray, is_free: np.ndarray
) -> Callable[[np.ndarray], np.ndarray]:
    """Return the map from a vector g to the weights of the active rows of `jacobian` that fit its free entries."""
    if not (is_active.any() and is_free.any()):
        return lambda _: np.zeros(len(is_active))
    normals = submatrix(jacobian, None, is_free)
    row_scales = inverse_row_sizes(normals) * is_active
    solve = LeastNormSolver(scaled(normals, row_scales).T)
    return lambda gradient: row_scales * solve(gradient[is_free])


class _HalfSquaredDistance(Function):
    """½‖d − target‖²."""

    def __init__(self, target: np.ndarray):
        self.target = target

    def values(self, x: np.ndarray) -> np.ndarray:
        return np.array([np.sum((x - self.target) ** 2) / 2])

    def jacobian(self, x: np.ndarray) -> Matrix:
        return (x - self.target)[None]

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        return plus_diagonal(summed([], len(x)), weights[0])
