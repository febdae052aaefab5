"""Certify a point on convex kinks, such as |z| at 0, by factorizations of the smooth problem along them."""

from __future__ import annotations

import dataclasses
import time

import numpy as np

from ...core.results.certificate import Certificate, Verdict
from ...parts.linalg import row_basis
from ..constrained.multipliers import move_onto_nearby_bounds
from ..kinks.face import Face, locate_kinks, solve_kink_conditions
from ..kinks.relaxation import Relaxation, draw_nearby_points, rounding_length_scales
from ..problem.active_set import ActiveSetModel, variable_sizes_of
from ..problem.functions import MAX_DENSE_VARIABLES, Function, Linear, Stacked
from ..problem.matrices import Matrix, as_csr, dense, submatrix
from ..problem.objectives import Scalar
from ..problem.problem import Constraints, HostProblem
from .factorization import certify_by_factorization
from .limits import CertificateLimits
from .rule import check_lower_bound

__all__ = ["certify_on_kinks"]

_MAX_COLUMNS = 3000  # free variables whose Hessian is built from products; as many as any dense Hessian may have
_RANK_TOLERANCE = 1e-8  # singular value of the unit normals that counts as 0
_GRADIENT_CHECK_DISTANCES = 10.0 ** -np.arange(3, 12)  # relative, at which values check the gradient
_MIN_REMAINDER_FRACTION = 1e-3  # of the objective's own change, below which a remainder may be an error of float32


def certify_on_kinks(relaxation: Relaxation, x: np.ndarray, limits: CertificateLimits) -> Certificate | None:
    """Certify a minimum or a flat point on kinks. Return None for any other point: then other tests decide.

    `relaxation` describes the convex kinks of the user's problem. If the first-order conditions hold at `x`, they give
    a `Face`: the kinks that hold the point, and their multipliers. These define a smooth problem, which is certified
    with the kinks as equality constraints.
    """
    clock = time.perf_counter()
    problem = relaxation.problem
    tolerance = limits.tolerance_for_dtype(problem.dtype)
    with np.errstate(all="ignore"):
        if problem.constraints is not None:
            x = move_onto_nearby_bounds(problem, x)

        # Find the kinks at the point, and test the first-order conditions on them.
        location = locate_kinks(relaxation, x)
        is_on_kink = np.any(location.is_on_kink & (location.term_sizes > 0))  # a constant argument makes no kink
        face = solve_kink_conditions(relaxation, x, location, tolerance) if is_on_kink else None
        if face is None:
            return None

        # Build the smooth piece, and restrict it to the kinks.
        smooth = relaxation.relaxed_problem(face.relaxation_state)
        if not _piece_matches_problem(problem, smooth, x, face, tolerance):
            return None
        piece = _restrict_to_kinks(smooth, x, face)
        if piece is None:
            return None

        # The piece has the multipliers of the user's constraints, and 0 for those of the kinks.
        num_constraints = 0 if piece.constraints is None else len(piece.constraints.least)
        model = ActiveSetModel(piece, x, np.pad(face.multipliers, (0, num_constraints - len(face.multipliers))))
        certificate = certify_by_factorization(model, limits.tolerance, limits.curvature_tolerance)
        if not _holds_for_problem(certificate, relaxation, model, face, tolerance):
            return None

    certificate = _restate_for_problem(certificate, problem, model, face, tolerance)
    return dataclasses.replace(certificate, seconds=time.perf_counter() - clock)


def _holds_for_problem(
    certificate: Certificate, relaxation: Relaxation, model: ActiveSetModel, face: Face, tolerance: float
) -> bool:
    """Whether the smooth piece's certificate finds no descent, and carries over to the problem with its kinks."""
    is_flat = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY
    if certificate.step is not None or not (certificate.is_minimum or is_flat):
        return False
    if not relaxation.distance_to_other_kinks(model.x, face.relaxation_state) > (certificate.distance or 0):
        return False
    if _has_wrong_gradient(relaxation.problem, model, face):
        return False
    return not certificate.is_minimum or _holds_after_newton_step(relaxation, model, face, tolerance)


def _restate_for_problem(
    certificate: Certificate, problem: HostProblem, model: ActiveSetModel, face: Face, tolerance: float
) -> Certificate:
    """Return the certificate of the smooth piece, restated for the user's `problem` with its kinks.

    The reason mentions the kinks. The value, the lower bound and the infeasibility become those of `problem`. `model`
    is the piece's quadratic model at the point, and `face` describes the kinks that hold the point.
    """
    verdict = certificate.verdict
    reason = certificate.reason
    if verdict is Verdict.LOCAL_MINIMUM and not certificate.dimension:  # no direction is left along the kinks
        reason = "the value rises across the kinks in all feasible directions"
    elif certificate.is_minimum or face.normals.shape[0]:
        reason += ", and the value rises across the kinks at this point"

    value = problem.objective.uncounted_value(model.x)
    if problem.lower_bound is not None and value <= problem.lower_bound + face.value_rounding_error:
        # This raises an error if the value is clearly below the bound.
        check_lower_bound(value, problem.lower_bound, tolerance, face.value_rounding_error)
        verdict = Verdict.GLOBAL_MINIMUM
        reason = "the value meets the declared lower bound"

    # The piece has the kinks as further constraints, after the user's. Their multipliers are not reported.
    kink_constraints = {f"constraint {i}" for i in range(len(face.multipliers), len(model.multipliers))}
    multipliers = {name: number for name, number in certificate.multipliers.items() if name not in kink_constraints}
    return dataclasses.replace(
        certificate,
        verdict=verdict,
        reason=reason,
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
        excess += face.multipliers @ (
            problem.constraints.function.values(x) - smooth_problem.constraints.function.values(x)
        )
    return bool(abs(excess) <= tolerance * abs(value) + face.value_rounding_error)


def _restrict_to_kinks(smooth_problem: HostProblem, x: np.ndarray, face: Face) -> HostProblem | None:
    """Return the problem `smooth_problem`, restricted to the tangent space of the kinks that hold `x`.

    The rows of `face.normals` are the gradients of these kinks. Their curvature is part of the smooth problem already,
    so the linear equations normals · (x' − x) = 0 suffice. Return None if the Hessian would be too large.
    """
    # A kink in a single variable fixes that variable, which keeps the matrices small.
    normals = as_csr(face.normals)
    normals.eliminate_zeros()
    entries_per_row = np.diff(normals.indptr)
    single_entry_columns = normals.indices[normals.indptr[:-1][entries_per_row == 1]]
    is_fixed = np.isin(np.arange(len(x)), single_entry_columns)
    lower = np.where(is_fixed, x, smooth_problem.lower)
    upper = np.where(is_fixed, x, smooth_problem.upper)
    normals = submatrix(normals, entries_per_row > 1, None)

    # If the objective offers only Hessian products, build its Hessian from one product for each free variable.
    objective = smooth_problem.objective
    if not objective.function.has_matrices(x):
        if np.count_nonzero(lower < upper) > _MAX_COLUMNS:
            return None
        objective = Scalar(_FreeBlockCurvature(objective.function, lower < upper))
        objective.calls = smooth_problem.objective.calls

    # The remaining kinks become equations, which have equal lower and upper limits.
    constraints = smooth_problem.constraints
    if normals.shape[0]:
        if len(x) <= MAX_DENSE_VARIABLES:
            normals = _independent_rows(dense(normals))
        equations = Constraints(Linear(normals), normals @ x, normals @ x, kept=np.zeros(normals.shape[0], bool))
        constraints = equations if constraints is None else _join_constraints(constraints, equations)
    return dataclasses.replace(smooth_problem, objective=objective, lower=lower, upper=upper, constraints=constraints)


def _independent_rows(rows: np.ndarray) -> np.ndarray:
    """Independent rows with the same span. The columns are equilibrated, so that their units do not matter."""
    sizes = np.max(np.abs(rows), axis=0)
    return row_basis(rows / np.where(sizes > 0, sizes, 1), _RANK_TOLERANCE) * sizes


def _join_constraints(first: Constraints, second: Constraints) -> Constraints:
    function = Stacked([first.function, second.function], [len(first.least), len(second.least)])
    fields = ((getattr(first, name), getattr(second, name)) for name in ("least", "most", "kept"))
    return Constraints(function, *map(np.concatenate, fields))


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
    """Return whether the piece's values have a slope that its gradient lacks, as with `stop_gradient` or a custom rule.

    The remainder of the Lagrangian's linear model is then proportional to the distance, until it is lost in rounding
    errors. So the answer is True if remainder / distance stays the same over at least two of the shrinking distances.
    `model` is the piece's quadratic model, and `face.value_rounding_error` the rounding error of its value.
    """
    x = model.x
    at_x = model.lagrangian(x)
    noise = 1e3 * (problem.rounding * abs(at_x) + face.value_rounding_error)
    missing_slopes = list[float]()
    for distance in _GRADIENT_CHECK_DISTANCES:
        point = next(draw_nearby_points(problem, x, distance * variable_sizes_of(x)))  # the same direction each time
        remainder = model.lagrangian(point) - at_x - float(model.lagrangian_gradient @ (point - x))

        # Stop once the remainder is lost in the errors.
        if not abs(remainder) > noise + _MIN_REMAINDER_FRACTION * abs(problem.objective.value(point) - model.value):
            break
        missing_slopes.append(remainder / distance)
        if abs(missing_slopes[-1] - missing_slopes[0]) > 0.1 * abs(missing_slopes[0]):  # not proportional
            return False
    return len(missing_slopes) > 1


def _holds_after_newton_step(relaxation: Relaxation, model: ActiveSetModel, face: Face, tolerance: float) -> bool:
    """Return whether the first-order conditions on the kinks also hold at the end of Newton's step on the smooth piece.

    `model` is the quadratic model of the piece, and `face` describes the kinks that hold its point.
    `solve_kink_conditions` returns None where the conditions fail. Without a step, or with a negligible one, there is
    nothing to test.
    """
    problem = relaxation.problem
    factor = model.factorize_shifted(problem.rounding) if model.num_free else None
    if factor is None:
        return True
    step, _ = model.newton_step(factor)
    change = model.step_to_user_units(step)

    kink_accuracy = max(1e-9, 30 * problem.rounding) * rounding_length_scales(model.x)
    if np.all(np.abs(change) <= kink_accuracy):
        return True

    minimum = problem.inside(model.x + change)
    location = locate_kinks(relaxation, minimum)
    if not location.is_on_kink.any() or solve_kink_conditions(relaxation, minimum, location, tolerance) is None:
        return False

    # If the piece still matches the problem there, the step has crossed no other kink.
    return _piece_matches_problem(problem, relaxation.relaxed_problem(face.relaxation_state), minimum, face, tolerance)
