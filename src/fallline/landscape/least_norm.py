"""Find the matrix W of least norm with ⟨dₖzₖᵀ, W⟩ ≥ cₖ (or = cₖ), which gives attention its largest margin.

Both duals have one unknown uₖ for each constraint, and none of W's size; with G(u) = Σ uₖdₖzₖᵀ they are

    Frobenius norm   min ½ ‖G(u)‖² − cᵀu  over u ≥ 0                   W = G(u)
    nuclear norm     max cᵀu  over u ≥ 0 with largest singular value σ₁(G(u)) ≤ 1

(uₖ of an equation has any sign). The first is a quadratic program. The second is solved by Newton's method with the
barrier −μ (log det (I − GᵀG) + Σ log uₖ) for ever smaller μ; then W = 2μ G (I − GᵀG)⁻¹, and cᵀu is within μ times the
number of constraints and columns of the least norm. Few constraints matter: those that W misses are added by and by.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float

from ..core.arrays.memory import check_fits_in_memory
from ..parts.bounded_quadratic import bounded_quadratic
from .separation import find_feasible_point, find_min_norm_point

__all__ = ["BilinearConstraints", "find_min_norm_matrix"]

_MIN_ADDED_CONSTRAINTS = 64  # constraints that join the working set at a time
_RANK_TOLERANCE = 1e-12  # a smaller relative singular value is rounding error
_GRAM_TOLERANCE = 1e-13  # the same for the eigenvalues of a Gram matrix

# Violations, relative to the largest bound: what is ignored outside the working set, and what shows that a solver has
# failed inside it.
_FEASIBILITY_TOLERANCE = 1e-9
_MAX_SOLVER_VIOLATION = 1e-6

# The barrier method for the nuclear norm runs to a coarse relative gap first, which already shows the active set.
_COARSE_GAP = 1e-2
_FINAL_GAP = 1e-6
_BARRIER_REDUCTION = 10  # the customary factor
_MIN_RELATIVE_BARRIER = 1e-12  # a smaller barrier is lost in rounding
_MAX_NEWTON_STEPS = 200  # for each value of the barrier parameter
_CENTERED_DECREMENT = 1e-6  # at this squared Newton decrement a point is on the central path
_QUADRATIC_DECREMENT = 0.01  # below this, Newton's step is taken without a decrease, which rounding would hide
_ARMIJO_FRACTION = 0.1

_INITIAL_DUAL_NORM = 0.5  # The dual allows a spectral norm of up to 1, so this is well inside its feasible set.
_ALLOWED_INCREASE = 1.0  # of the barrier function, in a full Newton step near its minimum

Matrix = Float[np.ndarray, "d e"]


class BilinearConstraints(NamedTuple):
    """The constraints dₖᵀ W zₖ ≥ cₖ, with the `rows` dₖ, the `queries` zₖ and the `lower_bounds` cₖ.

    Those where `is_equality` is set are equalities.
    """

    rows: Float[np.ndarray, "m d"]
    queries: Float[np.ndarray, "m e"]
    lower_bounds: Float[np.ndarray, " m"]
    is_equality: Bool[np.ndarray, " m"]

    def apply_adjoint(self, u: Float[np.ndarray, " m"]) -> Matrix:
        """Compute the matrix G(u) = Σ uₖdₖzₖᵀ of the multipliers u."""
        return (self.rows.T * u) @ self.queries

    def evaluate_left_sides(self, W: Matrix) -> Float[np.ndarray, " m"]:
        """Compute the left-hand sides dₖᵀ W zₖ."""
        return np.einsum("kd,kd->k", self.rows, self.queries @ W.T)

    def select(self, mask: Bool[np.ndarray, " m"]) -> BilinearConstraints:
        """Keep the constraints in the mask."""
        return BilinearConstraints(self.rows[mask], self.queries[mask], self.lower_bounds[mask], self.is_equality[mask])


def find_min_norm_matrix(constraints: BilinearConstraints, norm: str) -> Matrix | None:
    """Find the matrix W of least "frobenius" or "nuclear" norm that meets the `constraints`.

    The constraints are dₖᵀ W zₖ ≥ cₖ or = cₖ, for the rows dₖ, the queries zₖ and the bounds cₖ. Return None if they
    are infeasible. If all bounds are 0, the solution is W = 0.
    """
    rows, queries, bounds, _ = constraints
    if not np.any(bounds):
        return np.zeros((rows.shape[1], queries.shape[1]))
    if norm == "frobenius":
        return _solve_by_working_set(constraints, [_minimize_frobenius])

    # The solution lies in the spans of the rows and of the queries, which may be small.
    row_basis = _orthonormal_span(rows)
    query_basis = _orthonormal_span(queries)
    reduced = constraints._replace(rows=rows @ row_basis, queries=queries @ query_basis)

    # Cheaper solvers come first, and find most of the active constraints.
    solvers = [
        _minimize_frobenius,
        functools.partial(_minimize_nuclear, relative_gap=_COARSE_GAP),
        functools.partial(_minimize_nuclear, relative_gap=_FINAL_GAP),
    ]
    W = _solve_by_working_set(reduced, solvers)
    return None if W is None else row_basis @ W @ query_basis.T


def _orthonormal_span(vectors: Float[np.ndarray, "m d"]) -> Float[np.ndarray, "d r"]:
    _, singular_values, basis = np.linalg.svd(vectors, full_matrices=False)
    return basis[singular_values > _RANK_TOLERANCE * singular_values[0]].T


def _solve_by_working_set(
    constraints: BilinearConstraints, solvers: Sequence[Callable[[BilinearConstraints], Matrix | None]]
) -> Matrix | None:
    """Solve a least-norm problem with many constraints by constraint generation.

    A solver sees only a working set of the constraints. The most violated constraints are added until the solution
    meets all constraints. The `solvers` run in turn, and each solver inherits the working set of the previous solver.

    Return the last solver's solution, or None if the constraints are infeasible.
    """
    _, _, bounds, is_equality = constraints
    largest_bound = np.max(np.abs(bounds))

    # The equalities are always in the working set.
    in_working_set = is_equality.copy()

    def add_tightest(slacks: np.ndarray) -> None:
        """Enlarge the working set by half or more, with the constraints that have the least slack."""
        outside = np.flatnonzero(~in_working_set)
        count = max(_MIN_ADDED_CONSTRAINTS, int(np.sum(in_working_set)) // 2)
        tightest = outside[np.argsort(slacks[outside])[:count]]
        in_working_set[tightest] = True

    # The sum of the constraints' coefficient matrices serves as a guess to choose the first inequalities.
    first_guess = constraints.apply_adjoint(np.ones(len(in_working_set)))
    add_tightest(constraints.evaluate_left_sides(first_guess) - bounds)

    solution = None
    for solve in solvers:
        while True:
            solution = solve(constraints.select(in_working_set))
            if solution is None:
                return None
            slacks = constraints.evaluate_left_sides(solution) - bounds
            has_violation = np.min(slacks[~in_working_set], initial=0) < -_FEASIBILITY_TOLERANCE * largest_bound
            if not has_violation:
                break

            # Inequalities with much slack leave the working set. They can be added again later.
            in_working_set &= is_equality | (slacks < largest_bound)
            add_tightest(slacks)
    return solution


def _minimize_frobenius(constraints: BilinearConstraints) -> Matrix | None:
    """Find the matrix W of least Frobenius norm that satisfies the constraints, or return None if there is none.

    Constraint k is dₖᵀ W zₖ ≥ cₖ, or dₖᵀ W zₖ = cₖ where `is_equality` is set. The solution has the form

        W = Σ uₖdₖzₖᵀ.

    The multipliers u solve a quadratic program with the Gram matrix of the dₖzₖᵀ. If the fast solver for that program
    fails, two slower and more robust methods are tried in turn.
    """
    d_vectors, z_vectors, right_sides, is_equality = constraints
    gram = (d_vectors @ d_vectors.T) * (z_vectors @ z_vectors.T)
    tolerance = _MAX_SOLVER_VIOLATION * np.max(np.abs(right_sides))

    # Minimize ½ uᵀ gram u − cᵀu. The multiplier of an inequality is at least 0, and that of an equality is free.
    min_multipliers = np.where(is_equality, -np.inf, 0.0)
    multipliers, solver_violation = bounded_quadratic(gram, right_sides, min_multipliers)
    has_failed = solver_violation > tolerance
    if not has_failed:
        return constraints.apply_adjoint(multipliers)

    # The constraints are linearly dependent or infeasible, so try non-negative least squares.
    W = constraints.apply_adjoint(_multipliers_by_nnls(gram, right_sides, is_equality))
    slacks = constraints.evaluate_left_sides(W) - right_sides
    nnls_violation = np.max(np.where(is_equality, np.abs(slacks), -slacks))
    if nnls_violation > tolerance:
        return _minimize_without_gram(constraints)
    return W


def _minimize_without_gram(constraints: BilinearConstraints) -> Matrix | None:
    """Find the matrix W of least Frobenius norm that meets the constraints, or return None if there is none.

    A constraint dᵀWz ≥ c is linear in the flattened W, with the flattened outer product dzᵀ as its coefficients. This
    method stores those coefficients, because their Gram matrix would lose small coordinates to rounding.
    """
    rows, queries, bounds, is_equality = constraints
    count = len(rows)
    entries = rows.shape[1] * queries.shape[1]
    nbytes = 32.0 * count * entries  # four copies in float64
    check_fits_in_memory("tokens", f"{count} pairs that may not be separable", nbytes, "give fewer")
    products = (rows[:, :, None] * queries[:, None, :]).reshape(count, -1)

    start = find_feasible_point(products, bounds, is_equality)
    if start is None:
        return None
    return find_min_norm_point("tokens", products, bounds, is_equality, start).reshape(rows.shape[1], -1)


def _multipliers_by_nnls(gram: np.ndarray, right_sides: np.ndarray, is_equality: np.ndarray) -> Float[np.ndarray, " m"]:
    """Find the multipliers of a least-norm problem by non-negative least squares, which needs no full rank.

    The problem is to minimize ‖w‖ subject to Aw ≥ c, with equality where `is_equality` is set. `gram` is AAᵀ, and
    `right_sides` is c. The method is least distance programming (Lawson and Hanson 1974, Chapter 23), with a factor of
    `gram` in place of A.
    """
    from scipy.optimize import nnls

    constraint_count = len(right_sides)

    # Factor the Gram matrix as scale² FᵀF, where F has full row rank and a spectral norm of 1.
    eigenvalues, eigenvectors = np.linalg.eigh(gram)
    is_nonzero = eigenvalues > _GRAM_TOLERANCE * eigenvalues[-1]
    scale = np.sqrt(eigenvalues[-1])
    factor = (eigenvectors[:, is_nonzero] * np.sqrt(eigenvalues[is_nonzero])).T / scale

    # Solve [F; cᵀ] u ≈ (0, …, 0, 1) for u ≥ 0. For an equality, u may have either sign. It is written as u⁺ − u⁻, so
    # the equality's column appears again, negated.
    system = np.vstack([factor, right_sides])
    extended_system = np.hstack([system, -system[:, is_equality]])
    last_unit_vector = np.eye(len(system))[-1]

    # Allow ten times SciPy's default of 3 iterations per variable.
    extended_u, _ = nnls(extended_system, last_unit_vector, maxiter=30 * constraint_count)
    u = extended_u[:constraint_count].copy()
    u[is_equality] -= extended_u[constraint_count:]

    # The squared residual of this fit is 1 − cᵀu. The multipliers are u / (1 − cᵀu), and scale² undoes the scaling of
    # F.
    squared_residual = max(1 - float(right_sides @ u), np.finfo(float).tiny)
    return u / squared_residual / scale**2


def _minimize_nuclear(constraints: BilinearConstraints, relative_gap: float) -> Matrix:
    """Minimize the nuclear norm of W subject to dₖᵀ W zₖ ≥ cₖ or = cₖ, to within `relative_gap`.

    The dual maximizes cᵀu over multipliers u whose matrix G = Σ uₖdₖzₖᵀ has a spectral norm of at most 1. A barrier
    method solves it, with a weight μ of the barrier that falls until the duality gap is small enough. The
    constraints must be feasible.
    """
    _, queries, c, is_equality = constraints

    # The barrier has at most one logarithm for each constraint, and one for each eigenvalue of I − GᵀG.
    constraint_count = len(c)
    eigenvalue_count = queries.shape[1]
    barrier_terms = constraint_count + eigenvalue_count

    # Begin with equal multipliers for the inequalities, scaled to be strictly feasible.
    equal_multipliers = np.where(is_equality, 0.0, 1.0)
    spectral_norm = np.linalg.norm(constraints.apply_adjoint(equal_multipliers), 2) or 1.0
    u = equal_multipliers * (_INITIAL_DUAL_NORM / spectral_norm)

    # The first μ should have the size of the optimal value. The solution of least Frobenius norm estimates that size.
    frobenius_solution = _minimize_frobenius(constraints)
    initial_mu = 1.0 if frobenius_solution is None else float(np.linalg.norm(frobenius_solution))
    mu = initial_mu

    # Follow the central path, on which the duality gap is at most μ times the number of barrier terms.
    while True:
        u = _move_to_central_path(constraints, u, mu)
        duality_gap = mu * barrier_terms
        dual_value = c @ u
        if duality_gap <= relative_gap * dual_value or mu <= _MIN_RELATIVE_BARRIER * initial_mu:
            break
        mu /= _BARRIER_REDUCTION

    # Recover the primal solution W = 2μ G (I − GᵀG)⁻¹ from the centered multipliers.
    G = constraints.apply_adjoint(u)
    return 2 * mu * G @ np.linalg.inv(np.eye(G.shape[1]) - G.T @ G)


def _move_to_central_path(constraints: BilinearConstraints, u: np.ndarray, mu: float) -> np.ndarray:
    """Minimize the barrier function with the weight μ by damped Newton steps from u, and return the minimizer.

    The barrier function is infinite outside its domain, so the backtracking also keeps u feasible.
    """
    for _ in range(_MAX_NEWTON_STEPS):
        step, squared_decrement = _newton_step(constraints, u, mu)
        value = _barrier_value(constraints, u, mu)

        # Armijo's test demands a decrease. Where Newton's method converges quadratically, rounding would hide that
        # decrease, so a small increase is allowed instead.
        needs_decrease = squared_decrement > _QUADRATIC_DECREMENT
        allowed_change = -_ARMIJO_FRACTION * squared_decrement if needs_decrease else _ALLOWED_INCREASE
        step_size = 1.0
        while _barrier_value(constraints, u + step_size * step, mu) > value + step_size * allowed_change:
            step_size /= 2
        u = u + step_size * step

        has_converged = squared_decrement <= _CENTERED_DECREMENT
        if has_converged:
            break
    return u


def _barrier_value(constraints: BilinearConstraints, u: np.ndarray, mu: float) -> float:
    """Evaluate −cᵀu/μ − log det(I − GᵀG) − Σ log uₖ, with the sum over the inequalities. It is infinite outside."""
    singular_values = np.linalg.svd(constraints.apply_adjoint(u), compute_uv=False)
    _, _, bounds, is_equality = constraints
    signed_multipliers = u[~is_equality]
    if singular_values[0] >= 1 or np.min(signed_multipliers, initial=1) <= 0:
        return np.inf
    log_determinant = np.sum(np.log1p(-(singular_values**2)))
    return -float(bounds @ u / mu + log_determinant + np.sum(np.log(signed_multipliers)))


def _newton_step(constraints: BilinearConstraints, u: np.ndarray, mu: float) -> tuple[np.ndarray, float]:
    """Compute the Newton step of the barrier function at the multipliers u, and the squared Newton decrement.

    The constraints are dₖᵀWzₖ ≥ cₖ or = cₖ. With G = Σ uₖdₖzₖᵀ, the barrier function is

        −cᵀu/μ − log det(I − GᵀG) − Σ log uₖ.

    The last sum is over the inequalities only.
    """
    from scipy.linalg import cho_factor, cho_solve

    d_vectors, z_vectors, right_sides, is_equality = constraints
    G = constraints.apply_adjoint(u)
    s_matrix = np.linalg.inv(np.eye(G.shape[1]) - G.T @ G)  # S = (I − GᵀG)⁻¹
    d_times_g = d_vectors @ G

    # The derivative of Σ log uₖ is 1/uₖ for an inequality, and 0 for an equality.
    reciprocals = np.where(is_equality, 0, 1 / np.where(is_equality, 1, u))

    # Three matrices make up the derivatives of −log det(I − GᵀG). Each comment gives the entry (k, l).
    dz_products = d_times_g @ s_matrix @ z_vectors.T  # dₖᵀGSzₗ
    dd_products = d_vectors @ d_vectors.T + d_times_g @ s_matrix @ d_times_g.T  # dₖᵀ(I + GSGᵀ)dₗ
    zz_products = z_vectors @ s_matrix @ z_vectors.T  # zₖᵀSzₗ
    gradient = 2 * np.diagonal(dz_products) - right_sides / mu - reciprocals
    hessian = 2 * (zz_products * dd_products + dz_products * dz_products.T) + np.diag(reciprocals**2)

    # Scale the system before solving it. An inequality is scaled by uₖ, which turns its Hessian term 1/uₖ² into 1. An
    # equality has no such term. It is scaled to a diagonal entry of 1, and gets a tiny ridge.
    diagonal = np.diagonal(hessian)
    scale = np.where(is_equality, 1 / np.sqrt(np.where(diagonal > 0, diagonal, 1)), u)
    ridge = np.diag(np.where(is_equality, _GRAM_TOLERANCE, 0))
    scaled_hessian = scale[:, None] * (hessian + hessian.T) / 2 * scale + ridge
    step = -scale * cho_solve(cho_factor(scaled_hessian), scale * gradient)
    return step, -float(gradient @ step)
