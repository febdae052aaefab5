"""Measure a point on convex kinks, such as |z| at 0, by factorizations of the smooth problem along them."""

import dataclasses
import time

import numpy as np

from ....parts.linalg import row_basis
from ...constrained.multipliers import move_onto_nearby_bounds
from ...kinks.face import Face, locate_kinks, solve_kink_conditions
from ...kinks.relaxation import Relaxation, draw_nearby_points, rounding_length_scales
from ...problem.active_set import ActiveSetModel, variable_sizes_of
from ...problem.functions import MAX_DENSE_VARIABLES, Function, Linear
from ...problem.matrices import Matrix, as_csr, dense, submatrix
from ...problem.objectives import Scalar
from ...problem.problem import Constraints, HostProblem
from ...rounding import POINT_ERROR_IN_EPSILONS
from ..budget import Budget
from ..kkt.conditions import check_kkt_conditions
from ..limits import CertificateLimits
from ..measurements import Measurements, Shape
from ..rule import AT_LOWER_BOUND, check_lower_bound
from .factorization import measure_by_factorization

__all__ = ["measure_on_kinks"]

_MAX_COLUMNS = 3000  # free variables whose Hessian is built from products; as many as any dense Hessian may have
_RANK_TOLERANCE = 1e-8  # singular value of the unit normals that counts as 0
_GRADIENT_CHECK_DISTANCES = 10.0 ** -np.arange(3, 12)  # relative, at which values check the gradient
_MIN_REMAINDER_FRACTION = 1e-3  # of the objective's own change, below which a remainder may be an error of float32
_REMAINDER_ERROR_MARGIN = 1e3  # times the rounding error of the value; a smaller remainder shows nothing
_MAX_SLOPE_VARIATION = 0.1  # relative; slopes at different distances that differ by less count as the same
_MIN_KINK_ACCURACY = 1e-9  # relative distance within which a point always counts as being on its kinks


def measure_on_kinks(relaxation: Relaxation, x: np.ndarray, limits: CertificateLimits) -> Measurements | None:
    """Measure a point on kinks, and test conditions 1 and 2. Return None unless it is a minimum or a flat point.

    `relaxation` describes the convex kinks of the user's problem, such as |z|. Each kink is replaced by θ·z, with a
    subgradient θ that makes `x` stationary. This gives a smooth problem, which is measured subject to z = 0. The
    measurements are then translated back to the user's problem.
    """
    problem = relaxation.problem
    tolerance = limits.tolerance_for_dtype(problem.dtype)
    with np.errstate(all="ignore"):
        if problem.constraints is not None:
            x = move_onto_nearby_bounds(problem, x)

        location = locate_kinks(relaxation, x)
        solution = solve_kink_conditions(relaxation, x, location, tolerance) if location.is_on_varying_kink else None
        if solution is None:
            return None

        smooth_problem = relaxation.relaxed_problem(solution.relaxation_state)
        if not _piece_matches_problem(problem, smooth_problem, x, solution, tolerance):
            return None
        restricted_problem = _restrict_to_kinks(smooth_problem, x, solution)
        if restricted_problem is None:
            return None

        # The equations z = 0 come after the user's constraints. Their multipliers are 0, since θ·z already acts as
        # their term in the Lagrangian.
        constraints = restricted_problem.constraints
        num_constraints = 0 if constraints is None else len(constraints.lower_limits)
        num_kink_equations = num_constraints - len(solution.multipliers)
        model = ActiveSetModel(restricted_problem, x, np.pad(solution.multipliers, (0, num_kink_equations)))
        measurements = measure_by_factorization(model, tolerance, limits.curvature_tolerance)
        budget = Budget(restricted_problem, x, limits, time.perf_counter())
        measurements.on_face = check_kkt_conditions(budget, measurements, model)
        if not _holds_for_problem(measurements, relaxation, model, solution, tolerance):
            return None

    return _restate_for_problem(measurements, problem, model, solution, tolerance)


def _holds_for_problem(
    measurements: Measurements, relaxation: Relaxation, model: ActiveSetModel, face: Face, tolerance: float
) -> bool:
    """Whether the smooth piece's measurements show no descent, and carry over to the problem with its kinks."""
    if not measurements.on_face.may_be_minimum:
        return False
    if not relaxation.distance_to_other_kinks(model.x, face.relaxation_state) > (measurements.distance or 0):
        return False
    if _has_wrong_gradient(relaxation.problem, model, face):
        return False
    if not measurements.on_face.is_minimum:
        return True

    # The piece has its exact minimum about one Newton step away, so the kinks must allow a minimum there too.
    newton_point = _take_newton_step_along_kinks(model)
    return newton_point is None or _is_stationary_on_same_piece(relaxation, newton_point, face, tolerance)


def _restate_for_problem(
    measurements: Measurements, problem: HostProblem, model: ActiveSetModel, solution: Face, tolerance: float
) -> Measurements:
    """Restate the measurements along the kinks for the user's nonsmooth `problem`: the reason, value and multipliers.

    The quadratic `model` of the smooth problem has the user's constraints, and then equations z = 0 for the kinks.
    The `solution` of the first-order conditions has multipliers for the user's constraints only.
    """
    finding = measurements.on_face
    has_direction_along_kinks = bool(measurements.dimension)
    num_kinks_with_rising_sides, _ = solution.normals.shape
    if finding.shape is Shape.RISES and not has_direction_along_kinks:
        finding = finding._replace(reason="the value rises across the kinks in all feasible directions")
    elif finding.is_minimum or num_kinks_with_rising_sides > 0:
        finding = finding._replace(reason=f"{finding.reason}, and the value rises across the kinks at this point")

    value = problem.objective.uncounted_value(model.x)
    value_error = solution.value_rounding_error
    if problem.lower_bound is not None and value <= problem.lower_bound + value_error:
        check_lower_bound(value, problem.lower_bound, tolerance, value_error)
        finding = AT_LOWER_BOUND

    # The multipliers of the equations for kinks are not reported.
    kink_constraints = {f"constraint {i}" for i in range(len(solution.multipliers), len(model.multipliers))}
    multipliers = {name: number for name, number in measurements.multipliers.items() if name not in kink_constraints}
    return dataclasses.replace(
        measurements,
        on_face=finding,
        value=value,
        lower_bound=problem.lower_bound,
        multipliers=multipliers,
        infeasibility=None if problem.constraints is None else problem.infeasibility(model.x),
    )


def _piece_matches_problem(
    problem: HostProblem, smooth_problem: HostProblem, x: np.ndarray, face: Face, tolerance: float
) -> bool:
    """Whether the point is feasible, and the piece has the Lagrangian of the problem there."""
    value = smooth_problem.objective.uncounted_value(x)
    excess = problem.objective.uncounted_value(x) - value
    if problem.constraints is not None and smooth_problem.constraints is not None:
        if not problem.infeasibility(x) <= tolerance:
            return False
        differences = problem.constraints.function.values(x) - smooth_problem.constraints.function.values(x)
        excess += face.multipliers @ differences
    return bool(abs(excess) <= tolerance * abs(value) + face.value_rounding_error)


def _restrict_to_kinks(smooth_problem: HostProblem, x: np.ndarray, face: Face) -> HostProblem | None:
    """Return `smooth_problem`, restricted to the tangent space of the kinks at `x`.

    The rows of `face.normals` are the gradients of the kinks' arguments z. The objective of `smooth_problem`
    contains the terms θ·z, and thus the curvature of the kinks. So linear equations suffice for the restriction:

        normals · (x' − x) = 0.

    Return None if the Hessian would be too large.
    """
    # A kink in a single variable is handled by fixing that variable, which keeps the matrices small.
    normals = as_csr(face.normals)
    normals.eliminate_zeros()
    entries_per_row = np.diff(normals.indptr)
    row_starts = normals.indptr[:-1]

    fixed_variables = normals.indices[row_starts[entries_per_row == 1]]
    smooth_problem = smooth_problem.with_fixed_variables(np.isin(np.arange(len(x)), fixed_variables), x)
    remaining_normals = submatrix(normals, entries_per_row > 1, None)

    objective = smooth_problem.objective
    if not objective.function.has_matrices(x):
        is_free = smooth_problem.lower < smooth_problem.upper
        if np.count_nonzero(is_free) > _MAX_COLUMNS:
            return None
        objective = Scalar(_FreeBlockCurvature(objective.function, is_free), objective.calls)
        smooth_problem = smooth_problem.with_objective(objective)

    constraints = smooth_problem.constraints
    if remaining_normals.shape[0]:
        equations = _make_tangent_equations(remaining_normals, x)
        constraints = equations if constraints is None else Constraints.join([constraints, equations])
    return dataclasses.replace(smooth_problem, constraints=constraints)


def _make_tangent_equations(normals: Matrix, x: np.ndarray) -> Constraints:
    """Return the linear equations normals · x' = normals · x. In a small problem, redundant equations are removed."""
    if len(x) <= MAX_DENSE_VARIABLES:
        rows = dense(normals)
        column_sizes = np.max(np.abs(rows), axis=0)  # The rank must not depend on the units of the variables.
        normals = row_basis(rows / np.where(column_sizes > 0, column_sizes, 1), _RANK_TOLERANCE) * column_sizes
    right_side = normals @ x
    return Constraints(Linear(normals), right_side, right_side, keep_feasible=np.zeros(len(right_side), bool))


class _FreeBlockCurvature(Function):
    """A function whose curvature is known on the free variables only, from one product for each."""

    def __init__(self, function: Function, free: np.ndarray):
        self.function = function
        self.free_indices = np.flatnonzero(free)

    def values(self, x: np.ndarray) -> np.ndarray:
        return self.function.values(x)

    def jacobian(self, x: np.ndarray) -> Matrix:
        return self.function.jacobian(x)

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        """Return the Hessian's block for the free variables, within a sparse matrix for all variables."""
        from scipy import sparse

        product = self.function.products(x, weights)
        num_free = len(self.free_indices)
        columns = [product(np.eye(1, len(x), i)[0])[self.free_indices] for i in self.free_indices.tolist()]
        block = np.array(columns).reshape(num_free, num_free)
        self.num_products += num_free
        embedding = as_csr(sparse.eye_array(len(x)))[self.free_indices]
        return as_csr(embedding.T @ as_csr((block + block.T) / 2) @ embedding)


def _has_wrong_gradient(problem: HostProblem, model: ActiveSetModel, face: Face) -> bool:
    """Return whether the values of a Lagrangian show a slope that its gradient lacks, as with `stop_gradient`.

    `model` has the Lagrangian L of the smooth problem along the kinks. The test probes L at shrinking distances:

        missing slope = (L(x + d) − L(x) − ∇L·d) / distance.

    With a correct gradient, the missing slope shrinks with the distance. With a wrong gradient, it stays the same. So
    return True if it is measurable at two or more distances, and is about the same at all of them.
    """
    x = model.x
    lagrangian_at_x = model.lagrangian(x)
    rounding_error = problem.machine_epsilon * abs(lagrangian_at_x) + face.value_rounding_error
    missing_slopes = list[float]()
    for distance in _GRADIENT_CHECK_DISTANCES:
        # `draw_nearby_points` has a fixed seed, so its first point lies in the same direction at every distance.
        point = next(draw_nearby_points(problem, x, distance * variable_sizes_of(x)))
        remainder = model.lagrangian(point) - lagrangian_at_x - float(model.lagrangian_gradient @ (point - x))

        # A gradient in low precision leaves a remainder too, but only a small fraction of the objective's change.
        objective_change = abs(problem.objective.value(point) - model.value)
        min_remainder = _REMAINDER_ERROR_MARGIN * rounding_error + _MIN_REMAINDER_FRACTION * objective_change
        if not abs(remainder) > min_remainder:  # At shorter distances it would not be measurable either.
            break

        missing_slopes.append(remainder / distance)
        first_slope, latest_slope = missing_slopes[0], missing_slopes[-1]
        if abs(latest_slope - first_slope) > _MAX_SLOPE_VARIATION * abs(first_slope):
            return False
    return len(missing_slopes) > 1


def _take_newton_step_along_kinks(model: ActiveSetModel) -> np.ndarray | None:
    """Return the end of the model's Newton step, or None if there is no such step or it is negligible."""
    machine_epsilon = model.problem.machine_epsilon
    factor = model.factorize_shifted(machine_epsilon) if model.num_free else None
    if factor is None:
        return None
    scaled_step, _ = model.newton_step(factor)
    step = model.step_to_user_units(scaled_step)

    # A step that is shorter than the accuracy of the kinks' location is negligible.
    relative_accuracy = max(_MIN_KINK_ACCURACY, POINT_ERROR_IN_EPSILONS * machine_epsilon)
    is_negligible = np.all(np.abs(step) <= relative_accuracy * rounding_length_scales(model.x))
    return None if is_negligible else model.x + step


def _is_stationary_on_same_piece(relaxation: Relaxation, x: np.ndarray, face: Face, tolerance: float) -> bool:
    """Return whether `x` is on kinks, meets their first-order conditions, and lies on the smooth piece of `face`."""
    problem = relaxation.problem
    x = problem.clip_to_bounds(x)

    location = locate_kinks(relaxation, x)
    if not location.is_on_kink.any():
        return False
    if solve_kink_conditions(relaxation, x, location, tolerance) is None:
        return False

    # Beyond another kink, the piece no longer agrees with the problem.
    smooth_problem = relaxation.relaxed_problem(face.relaxation_state)
    return _piece_matches_problem(problem, smooth_problem, x, face, tolerance)
