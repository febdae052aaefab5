"""Newton's method for equality constraints, with an exact augmented Lagrangian and inexact solves.

Solves min f(x) subject to c(x) = 0, for smooth f and c. Both the point x and the multipliers λ move. A step solves the
Newton system of the Lagrangian L = f + λᵀc only as exactly as it must to lower a merit function whose minimum is the
solution itself:

    M(x, λ) = L + η₁/2 ‖c‖² + η₂/2 ‖∇ₓL‖²
    [B Gᵀ; G 0] z = −[∇ₓL; c]  up to  ‖residual‖ ≤ θδ‖[∇ₓL; c]‖ / (‖Γ‖Ψ)
    until ⟨∇M, z⟩ ≤ −η₂/2 ‖[∇ₓL; c]‖²;  else η₁ ← ν²η₁, η₂ ← η₂/ν, δ ← δ/ν⁴
    (x, λ) ← (x, λ) + αz,  with the first α = 1, ½, ¼, … that gives M ≤ M + αβ⟨∇M, z⟩

| paper  | here                                                                                    |
|--------|-----------------------------------------------------------------------------------------|
| η₁, η₂ | `penalties`                                                                             |
| δ      | `accuracy`                                                                              |
| G, Γ   | the Jacobian of c; the matrix of the Newton system                                      |
| B      | ∇²ₓL, plus a multiple of the identity where it is not positive along the constraints    |
| θ      | `relaxation`; with `superlinear`, θ falls with ‖[∇ₓL; c]‖                               |

Source: I. Hong, S. Na, M. W. Mahoney and M. Kolar, *Constrained Optimization via Exact Augmented Lagrangian and
Randomized Iterative Sketching*, ICML 2023 (arXiv 2305.18379), Algorithm 1.

Guarantee: ‖[∇ₓL; c]‖ → 0 almost surely from any initial point, if the iterates stay in a compact set where the rows of
G are independent; locally linear, superlinear if θ → 0.

Departures: where the gradients of f or of a constraint are shorter than 1 at the start, these are counted in smaller
units, so that they do not pass for solved. `inner="lu"` solves the system exactly. It continues until the rows of G
are dependent to within rounding; the inexact solves end at λ_min(GGᵀ) < 0.01, as the authors' do. The line search
allows for the rounding errors of M. Without `inner` and `paper`, B is shifted only by 1.5 times the most negative
curvature along the constraints. The paper adds the Hessian's whole norm, which leaves short gradient steps.

Use it for equality constraints alone, in float64. It needs the dense Hessian, so a few thousand variables are the
limit. It may end at a saddle along the constraints, or at a maximum.
"""

from __future__ import annotations

from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree, Scalar

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_flag, check_positive
from ..core.objectives.constrained import Constrained, describe_dependent_constraints
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from ..parts._paper import check_paper
from ..parts.linalg import minres
from ..parts.line_search import backtrack
from .row_action import row_action

__all__ = ["exact_augmented_lagrangian"]

INNER_SOLVERS = ("lu", "minres", "kaczmarz", "gaussian")

_MIN_CURVATURE = 1e-6  # with less along the constraints, the Hessian of the Lagrangian is shifted
_SHIFTED_CURVATURE = 0.1  # the paper's ξ_B, the least curvature after that shift
_SHIFT_FACTOR = 1.5  # times the most negative curvature; a factor near 1 would leave the system nearly singular
_MIN_GRAM_EIGENVALUE = 1e-2  # the authors' limit of λ_min(GGᵀ); the work of an iterative solve grows as its inverse
_GRAM_ROUNDING = 100  # times ε ‖G‖²: a smaller eigenvalue of GGᵀ cannot be told from 0

_INITIAL_PENALTIES = (1.0, 0.1)
_INITIAL_ACCURACY = 0.1
_MIN_ACCURACY = 1e-6  # the theory asks for far less, which no iterative solve would reach

# Beyond these penalties one term of the merit function drowns the other, so that further changes cannot help.
_MAX_FEASIBILITY_PENALTY = 1e8
_MIN_OPTIMALITY_PENALTY = 1e-8

_MAX_HALVINGS = 40  # of the step size, which is about 1e-12 by then
_MINRES_STEPS_PER_UNKNOWN = 10  # exact arithmetic would need one

_INVERSE_BOUND_FACTOR = 20  # the constant in the bound Ψ on the norm of the Newton system's inverse


class AugmentedLagrangianState(State):
    """The state of `exact_augmented_lagrangian`.

    - `multipliers`: the Lagrange multipliers λ.
    - `units`: the numbers by which the objective and each equation are divided.
    - `penalties`: the merit function's weights η₁ of the infeasibility and η₂ of the Lagrangian's gradient.
    - `accuracy`: δ, the relative accuracy of inexact solves.
    """

    multipliers: Float[Array, " m"]
    units: tuple[Float[Array, ""], Float[Array, " m"]]
    penalties: Float[Array, " 2"]
    accuracy: Float[Array, ""]
    stationarity: Float[Array, ""]
    infeasibility: Float[Array, ""]


class _Evaluation(NamedTuple):
    """The objective f, the constraints' violation c, and the Lagrangian's gradient ∇ₓL at a point."""

    value: Scalar
    violation: Float[Array, " m"]
    gradient: Float[Array, " n"]


class _ScaledProblem(NamedTuple):
    """A problem whose objective and equations are divided by their units. Multipliers are those of the scaled one."""

    problem: Constrained
    objective_unit: Scalar
    constraint_units: Float[Array, " m"]

    def unscale_multipliers(self, multipliers: Array) -> Array:
        return multipliers * self.objective_unit / self.constraint_units

    def evaluate(self, x: PyTree, multipliers: Array) -> _Evaluation:
        value, violation, gradient = self.problem.lagrangian_gradient(x, self.unscale_multipliers(multipliers))
        unit = self.objective_unit
        return _Evaluation(value / unit, violation / self.constraint_units, gradient / unit)

    def lagrangian_hessian(self, x: PyTree, multipliers: Array) -> Array:
        return self.problem.lagrangian_hessian(x, self.unscale_multipliers(multipliers)) / self.objective_unit

    def jacobian(self, x: PyTree) -> Array:
        return self.problem.jacobian(x) / self.constraint_units[:, None]


class System(NamedTuple):
    """The Newton system at a point, and the constants that decide how accurately it must be solved."""

    matrix: Float[Array, "n+m n+m"]
    right_side: Float[Array, " n+m"]
    hessian: Float[Array, "n n"]  # of the Lagrangian, without a shift
    jacobian: Float[Array, "m n"]  # G, of the constraints
    gram_eigenvalues: Float[Array, " m"]  # of GGᵀ, in ascending order
    inverse_bound: Float[Array, ""]  # the paper's Ψ, which bounds the norm of the matrix's inverse
    derivative_bound: Float[Array, ""]  # the paper's Υ, which bounds the norms of the Hessian and of G


class _DirectionSearch(NamedTuple):
    """The state of the search for a descent direction. `tolerance` is the relative error of an iterative solve."""

    direction: Array
    penalties: Array
    tolerance: Array
    attempts: Array


class ExactAugmentedLagrangian(Solver):
    """The solver that `exact_augmented_lagrangian` builds and describes."""

    needs: ClassVar[frozenset[str]] = frozenset({"gradient", "hvp", "constraint"})
    takes_few_steps: ClassVar[bool] = True

    tolerance: float
    relaxation: float  # θ
    armijo: float  # β
    growth: float  # ν
    linear_solver: str = eqx.field(static=True)
    superlinear: bool = eqx.field(static=True)
    _has_small_shift: bool = eqx.field(static=True, default=False, kw_only=True)

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("exact-augmented-lagrangian",) if self.random else ("unsketched-newton",)

    @property
    def random(self) -> bool:  # type: ignore[override]
        return self.linear_solver in ("kaczmarz", "gaussian")

    def stopping(self) -> StoppingRule | None:
        return None  # the state's own test `done` ends a run

    def check(self, problem: Problem, x: PyTree) -> None:
        assert isinstance(problem, Constrained)
        if problem.inequalities:
            expected = "equality constraints c(x) = 0 alone; fallline.minimize without a solver takes inequalities"
            raise InputError("constraints", got=f"{len(problem.inequalities)} inequalities", expected=expected)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> AugmentedLagrangianState:
        """Start with multipliers of 0, and choose the units in which the objective and each equation are measured.

        The solver divides each function by a scale, called its unit. The unit is the length of the function's gradient,
        rounded to a power of ten and at most 1.
        """
        assert isinstance(problem, Constrained)
        dtype = trees.real_dtype(x)
        jacobian = problem.jacobian(x)
        multipliers = jnp.zeros(len(jacobian), dtype)
        value, violation, gradient = problem.lagrangian_gradient(x, multipliers)

        # The objective's gradient may vanish at x by chance. So also count how much it can change over a distance of
        # max(‖x‖, 1).
        hessian_norm = jnp.linalg.norm(problem.lagrangian_hessian(x, multipliers))
        typical_gradient = jnp.linalg.norm(gradient) + hessian_norm * jnp.maximum(trees.norm(x), 1)
        return AugmentedLagrangianState(
            x=x,
            calls=counts_as_int32(Calls(gradient=1, constraint=2, hvp=trees.flat_size(x))),
            multipliers=multipliers,
            units=(_choose_unit(typical_gradient), _choose_unit(jnp.linalg.norm(jacobian, axis=1))),
            penalties=jnp.array(_INITIAL_PENALTIES, dtype),  # the two weights of the merit function
            accuracy=jnp.asarray(_INITIAL_ACCURACY, dtype),  # the relative tolerance of iterative linear solves
            stationarity=jnp.linalg.norm(gradient),
            infeasibility=jnp.linalg.norm(violation),
            value=value,
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: AugmentedLagrangianState, *, key: Array | None) -> AugmentedLagrangianState:
        """Take a Newton step on the KKT conditions, with a line search on the merit function.

        Nearly dependent constraints end the run with the value NaN. With the linear solver "lu", that happens only if
        they are dependent up to rounding errors.
        """
        allow_correlated = self.linear_solver == "lu"

        # Work with the objective and the equations divided by their scales. The state's multipliers are unscaled.
        objective_unit, constraint_units = state.units
        scaled_problem = _ScaledProblem(cast(Constrained, problem), objective_unit, constraint_units)
        multipliers = state.multipliers * constraint_units / objective_unit
        current = scaled_problem.evaluate(state.x, multipliers)
        system = _build_system(scaled_problem, state.x, multipliers, current, has_small_shift=self._has_small_shift)

        # Adapt the merit function's weights (`penalties`) and the linear solver's tolerance (`accuracy`), until the
        # Newton direction descends on the merit function. Then search along that direction.
        direction, penalties, accuracy = self._find_direction(system, current, state, key)
        slope = jnp.vdot(_merit_gradient(system, current, penalties), direction)
        x, multipliers, new_evaluation, trials = self._search_line(
            scaled_problem, state, multipliers, current, direction, slope, penalties
        )

        kkt_residual = jnp.concatenate([new_evaluation.gradient, new_evaluation.violation])

        # The constraints are dependent if the smallest eigenvalue of GGᵀ, for their Jacobian G, is too small.
        is_singular = system.gram_eigenvalues[0] < _singularity_threshold(system.gram_eigenvalues, allow_correlated)
        return AugmentedLagrangianState(
            x=x,
            calls=state.calls + Calls(gradient=trials + 1, constraint=trials + 2, hvp=trees.flat_size(x)),
            multipliers=scaled_problem.unscale_multipliers(multipliers),
            units=state.units,
            penalties=penalties,
            accuracy=accuracy,
            stationarity=jnp.linalg.norm(new_evaluation.gradient) * objective_unit,
            infeasibility=jnp.linalg.norm(new_evaluation.violation * constraint_units),
            value=jnp.where(is_singular, jnp.nan, new_evaluation.value * objective_unit),
            done=(jnp.linalg.norm(kkt_residual) <= self.tolerance) & ~is_singular,
        )

    def _search_line(
        self,
        problem: _ScaledProblem,
        state: AugmentedLagrangianState,
        multipliers: Array,
        current: _Evaluation,
        direction: Array,
        slope: Scalar,
        penalties: Array,
    ) -> tuple[PyTree, Array, _Evaluation, Array]:
        """Halve the step along `direction` until the merit function passes Armijo's test.

        The first n entries of `direction` move the flattened point, and the others the multipliers. `slope` is the
        merit function's derivative in that direction, and `current` the evaluation at the start. Return the new point,
        the new multipliers, their evaluation, and the number of trials. If no trial passes, the last one is returned.
        """
        flat_x = trees.flatten(state.x)
        n = len(flat_x)
        merit = _merit(current, multipliers, penalties)

        # Near a solution a step gains less than the rounding error of the merit, so allow for that error.
        max_merit = merit + 10 * jnp.finfo(merit.dtype).eps * jnp.abs(merit)

        def move(step_size: Array) -> tuple[PyTree, Array]:
            x = trees.unflatten(flat_x + step_size * direction[:n], state.x)
            return x, multipliers + step_size * direction[n:]

        def try_step(step_size: Array) -> tuple[Array, tuple[Array, _Evaluation]]:
            x, trial_multipliers = move(step_size)
            evaluation = problem.evaluate(x, trial_multipliers)
            trial_merit = _merit(evaluation, trial_multipliers, penalties)
            return trial_merit <= max_merit + step_size * self.armijo * slope, (step_size, evaluation)

        # Under `vmap` a finished run is stepped too. It must not search, or all others would wait for it.
        max_trials = jnp.where(state.done, 1, _MAX_HALVINGS + 1)
        _, (step_size, evaluation), trials = backtrack(try_step, jnp.ones_like(max_merit), max_trials)
        x, new_multipliers = move(step_size)
        return x, new_multipliers, evaluation, trials

    def _find_direction(
        self, system: System, current: _Evaluation, state: AugmentedLagrangianState, key: Array | None
    ) -> tuple[Array, Array, Array]:
        """Solve the Newton system, and adapt the merit function's penalties until the solution is a descent direction.

        `penalties` is (η₁, η₂): the weights of the squared infeasibility and of the squared gradient of the Lagrangian.
        A direction descends if the merit function's slope is at most −η₂/2 times the squared KKT residual. After each
        failure, the paper's rule with the growth factor ν > 1 adapts the penalties and the tolerance δ of the solve:

            η₁ ← ν² η₁,   η₂ ← η₂ / ν,   δ ← δ / ν⁴

        δ, which the state calls `accuracy`, is also capped by what the penalties require, and never falls below
        `_MIN_ACCURACY`.

        Return the direction, the penalties, and the relative tolerance δ.
        """
        kkt_norm = jnp.linalg.norm(system.right_side)  # the right-hand side is the negative KKT residual
        is_iterative = self.linear_solver != "lu"

        def needs_attempt(search: _DirectionSearch) -> Array:
            penalties = search.penalties
            slope = jnp.vdot(_merit_gradient(system, current, penalties), search.direction)
            feasibility_penalty = penalties[0]
            optimality_penalty = penalties[1]
            descends = slope <= -optimality_penalty / 2 * kkt_norm**2
            may_adapt = (feasibility_penalty <= _MAX_FEASIBILITY_PENALTY) & (
                optimality_penalty >= _MIN_OPTIMALITY_PENALTY
            )

            # A run that is `done` is still stepped under `vmap`, and must not keep the others waiting.
            should_retry = ~descends & may_adapt & ~state.done
            is_first_attempt = search.attempts == 0
            return is_first_attempt | should_retry

        def make_attempt(search: _DirectionSearch) -> _DirectionSearch:
            direction, penalties, tolerance, attempt = search

            # The first attempt uses ν = 1, and so keeps the penalties of the previous step.
            nu = jnp.where(attempt == 0, 1, self.growth).astype(direction.dtype)
            penalties = penalties * jnp.stack([nu**2, 1 / nu])
            if is_iterative:
                tolerance = jnp.minimum(tolerance / nu**4, self._required_accuracy(system, penalties))
                tolerance = jnp.maximum(tolerance, _MIN_ACCURACY)
                direction = self._solve_iteratively(system, direction, tolerance, key, attempt)
            return _DirectionSearch(direction, penalties, tolerance, attempts=attempt + 1)

        # A direct solve is needed only once. An iterative one starts from 0, and is refined in each attempt.
        direction = (
            jnp.zeros_like(system.right_side) if is_iterative else jnp.linalg.solve(system.matrix, system.right_side)
        )
        start = _DirectionSearch(direction, state.penalties, tolerance=state.accuracy, attempts=jnp.int32(0))
        final = jax.lax.while_loop(needs_attempt, make_attempt, start)
        return final.direction, final.penalties, final.tolerance

    def _required_accuracy(self, system: System, penalties: Array) -> Scalar:
        """Compute the paper's δ^trial, the relative accuracy at which full steps are accepted near a solution."""
        margin = (0.5 - self.armijo) * penalties[1] / (1 + jnp.sum(penalties))
        return margin / (system.derivative_bound * system.inverse_bound) ** 2

    def _solve_iteratively(
        self, system: System, start: Array, accuracy: Scalar, key: Array | None, attempt: Array
    ) -> Array:
        """Solve the Newton system from `start` by MINRES or by random projections, and return the solution.

        The solve ends when

            ‖residual‖ ≤ relaxation · accuracy · ‖right-hand side‖ / (bound on the condition number).

        `accuracy` is the tolerance that the outer method has adapted, and the relaxation is a setting of the solver.
        For superlinear convergence, the relaxation shrinks with the right-hand side, which is the KKT residual.
        `attempt` counts the solves within one step, so that each solve gets its own random numbers.
        """
        right_side_norm = jnp.linalg.norm(system.right_side)
        relaxation = self.relaxation * (jnp.minimum(1, right_side_norm) if self.superlinear else 1)

        condition_bound = jnp.linalg.norm(system.matrix, 2) * system.inverse_bound
        tolerance = relaxation * accuracy * right_side_norm / condition_bound

        if self.linear_solver == "minres":
            max_steps = _MINRES_STEPS_PER_UNKNOWN * start.size
            return minres(lambda v: system.matrix @ v, system.right_side, start, tolerance, max_steps)

        assert key is not None
        attempt_key = jax.random.fold_in(key, attempt)
        is_gaussian = self.linear_solver == "gaussian"

        solution, _ = row_action(system.matrix, system.right_side, start, tolerance, attempt_key, gaussian=is_gaussian)
        return solution

    def cause(self, problem: Problem, state: AugmentedLagrangianState, *, key: Array | None) -> str:
        """Return the cause of a diverged run if its constraints are linearly dependent, and otherwise "".

        The constraints count as dependent if GGᵀ has a small eigenvalue, where G is their scaled Jacobian.
        """
        assert isinstance(problem, Constrained)

        # The solver divides the objective and each constraint by a scale of its own.
        objective_scale, constraint_scales = state.units
        jacobian = _ScaledProblem(problem, objective_scale, constraint_scales).jacobian(state.x)
        eigenvalues = _gram_eigenvalues(jacobian)
        smallest_eigenvalue = float(eigenvalues[0])

        # A direct solver copes with nearly dependent constraints, which would make an iterative solver too slow.
        has_direct_solver = self.linear_solver == "lu"
        threshold = float(_singularity_threshold(eigenvalues, allow_correlated=has_direct_solver))
        is_singular = smallest_eigenvalue < threshold
        if not is_singular:
            return ""

        # Exactly dependent constraints can be named. For nearly dependent constraints, the eigenvalue is reported.
        right_sides = problem.lower_limits  # An equation's lower bound is its right-hand side.
        violation = (problem.constraint(state.x) - right_sides) / constraint_scales
        explanation = describe_dependent_constraints(jacobian, violation)
        if not explanation:
            explanation = f"the smallest eigenvalue of GGᵀ is {smallest_eigenvalue:.2g}, below {threshold:.2g}"
        return f"singular: {explanation}"


def _choose_unit(length: Array) -> Array:
    """Round a length between 0 and 1 to the nearest power of ten. Other lengths get the unit 1."""
    return 10 ** jnp.round(jnp.log10(jnp.where(length > 0, jnp.minimum(length, 1), 1)))


def _gram_eigenvalues(jacobian: Array) -> Array:
    return jnp.linalg.eigvalsh(jacobian @ jacobian.T)


def _singularity_threshold(gram_eigenvalues: Array, allow_correlated: bool) -> Array | float:
    """Return the smallest eigenvalue of GGᵀ, for the Jacobian G, with which the Newton system counts as regular."""
    if not allow_correlated:
        return _MIN_GRAM_EIGENVALUE
    return _GRAM_ROUNDING * jnp.finfo(gram_eigenvalues.dtype).eps * jnp.maximum(gram_eigenvalues[-1], 1)


def _build_system(
    problem: _ScaledProblem, x: PyTree, multipliers: Array, current: _Evaluation, *, has_small_shift: bool
) -> System:
    """Assemble the Newton system of the Lagrangian L, for the constraints c with the Jacobian G.

        [B Gᵀ; G 0] z = −[∇ₓL; c]

    B is the Hessian of L, plus a multiple of the identity if the Hessian is not positive along the constraints.
    """
    jacobian = problem.jacobian(x)
    hessian = problem.lagrangian_hessian(x, multipliers)
    m, n = jacobian.shape
    dtype = current.gradient.dtype

    reduced_hessian = _restrict_to_null_space(hessian, jacobian)
    is_positive_along_constraints = _is_positive(reduced_hessian, dtype)
    if has_small_shift and n > m:
        # As in Levenberg and Marquardt's method, the margin bounds the step, and vanishes near a solution.
        kkt_norm = jnp.linalg.norm(jnp.concatenate([current.gradient, current.violation]))
        margin = jnp.clip(kkt_norm, 2 * _MIN_CURVATURE, _SHIFTED_CURVATURE)
        shift = margin - _SHIFT_FACTOR * jnp.linalg.eigvalsh(reduced_hessian)[0]
    else:  # All eigenvalues of B rise to at least ξ, on which the bound below relies.
        shift = _SHIFTED_CURVATURE + jnp.linalg.norm(hessian)
    shift = jnp.where(is_positive_along_constraints, 0, shift)
    B = hessian + shift * jnp.eye(n, dtype=dtype)

    # An iterative solve chooses its tolerance from two bounds of the paper. The first bounds the system's inverse:
    #     inverse_bound = constant · max(‖B‖², 1) / (ξ · min(λ_min(GGᵀ), 1))
    gram_eigenvalues = _gram_eigenvalues(jacobian)
    smallest_gram_eigenvalue = gram_eigenvalues[0]
    numerator = _INVERSE_BOUND_FACTOR * jnp.maximum(jnp.linalg.norm(B, 2) ** 2, 1)
    inverse_bound = numerator / (jnp.minimum(smallest_gram_eigenvalue, 1) * _SHIFTED_CURVATURE)

    # The second bounds the norms of the Jacobian and the Hessian, and is at least 1.
    derivative_norm = jnp.maximum(jnp.linalg.norm(jacobian, 2), jnp.linalg.norm(hessian, 2))
    return System(
        matrix=jnp.block([[B, jacobian.T], [jacobian, jnp.zeros((m, m), dtype)]]),
        right_side=-jnp.concatenate([current.gradient, current.violation]),
        hessian=hessian,
        jacobian=jacobian,
        gram_eigenvalues=gram_eigenvalues,
        inverse_bound=inverse_bound,
        derivative_bound=jnp.maximum(derivative_norm, 1),
    )


def _restrict_to_null_space(hessian: Array, jacobian: Array) -> Array:
    """Return ZᵀHZ for the Hessian H and an orthonormal basis Z of the Jacobian's null space."""
    orthogonal, _ = jnp.linalg.qr(jacobian.T, mode="complete")
    null_basis = orthogonal[:, len(jacobian) :]
    return null_basis.T @ hessian @ null_basis


def _is_positive(hessian: Array, dtype: jnp.dtype) -> Array:
    """Test whether all eigenvalues of `hessian` exceed `_MIN_CURVATURE`."""
    excess_curvature = hessian - _MIN_CURVATURE * jnp.eye(len(hessian), dtype=dtype)

    # A Cholesky factor is finite only for a positive definite matrix.
    return jnp.all(jnp.isfinite(jnp.linalg.cholesky(excess_curvature)))


def _merit(evaluation: _Evaluation, multipliers: Array, penalties: Array) -> Scalar:
    """Compute the exact augmented Lagrangian f + λᵀc + η₁/2 ‖c‖² + η₂/2 ‖∇ₓL‖², with the penalties (η₁, η₂)."""
    value, violation, gradient = evaluation
    squares = penalties[0] * jnp.sum(violation**2) + penalties[1] * jnp.sum(gradient**2)
    return value + jnp.vdot(multipliers, violation) + squares / 2


def _merit_gradient(system: System, evaluation: _Evaluation, penalties: Array) -> Array:
    """Compute the gradient of the exact augmented Lagrangian in the point, followed by that in the multipliers."""
    _, violation, gradient = evaluation
    in_point = gradient + penalties[0] * violation @ system.jacobian + penalties[1] * system.hessian @ gradient
    in_multipliers = violation + penalties[1] * system.jacobian @ gradient
    return jnp.concatenate([in_point, in_multipliers])


def exact_augmented_lagrangian(
    *,
    inner: str | None = None,
    tolerance: float = 1e-4,
    relaxation: float = 1.0,
    superlinear: bool = False,
    armijo: float = 0.1,
    growth: float = 1.5,
    paper: bool = False,
) -> ExactAugmentedLagrangian:
    """Newton's method for equality constraints with an exact augmented Lagrangian (Hong et al. 2023).

    The problem is to minimize f(x) subject to c(x) = 0. With the Lagrangian L = f + λᵀc, the KKT residual is
    ‖[∇ₓL; c]‖.

    **Arguments:**
    - `inner`: how the Newton system is solved: `"lu"` exactly, `"minres"` by Krylov's method, `"kaczmarz"` from
      single rows, `"gaussian"` from random combinations of them. The last two need a random key. All four shift an
      indefinite Hessian as the paper does. The default solves exactly, with a smaller shift.
    - `tolerance`: the run ends when the KKT residual is at most this. The residual is that of a scaled problem: f and
      c are scaled so that their gradients at the start have a norm of about 1 or more.
    - `relaxation`: θ, how inexact the solves may be.
    - `superlinear`: whether θ is multiplied by the KKT residual once that residual is below 1.
    - `armijo`: β, below ½, the fraction of the predicted decrease that a step must achieve.
    - `growth`: ν, above 1, the factor by which the penalties of the merit function are adapted.
    - `paper`: whether the system is solved by random sketches. The default of `inner` is then `"kaczmarz"`.

    **Returns:** a solver for `minimize`.

    **Raises:** `InputError` for numbers outside these ranges, and for a problem that is not `Constrained`.

    If some constraints are linearly dependent, the run ends as diverged, and its message names these constraints.

    **Example:** Minimize x₀ + x₁ on the circle x₀² + x₁² = 2.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> problem = fl.constrained.Constrained(jnp.sum, lambda x: x @ x - 2)
    >>> solution = fl.minimize(problem, jnp.array([-2.0, -0.5]), fl.constrained.exact_augmented_lagrangian())
    >>> print(solution.x.round(2), solution.success)
    [-1. -1.] True
    ```
    """
    check_flag("paper", paper)
    has_small_shift = inner is None and not paper
    if inner is None:
        inner = "kaczmarz" if paper else "lu"
    check_choice("inner", inner, INNER_SOLVERS)
    check_paper(paper, "the paper solves by random sketches", inner=inner in ("lu", "minres"))
    check_positive("tolerance", tolerance)
    check_positive("relaxation", relaxation)
    check_flag("superlinear", superlinear)
    check_positive("armijo", armijo)
    if armijo >= 0.5:
        raise InputError("armijo", got=armijo, expected="a number below 0.5")
    check_positive("growth", growth)
    if growth <= 1:
        raise InputError("growth", got=growth, expected="a number above 1")
    if inner == "lu":
        warn_of_ignored_options(
            'with inner="lu"', relaxation=differs_from_default(relaxation, 1.0), superlinear=superlinear
        )
    return ExactAugmentedLagrangian(
        tolerance=tolerance,
        relaxation=relaxation,
        armijo=armijo,
        growth=growth,
        linear_solver=inner,
        superlinear=superlinear,
        _has_small_shift=has_small_shift,
    )
