"""What `bo_rep()` and `bilevel_penalty()` run where the lower level can be solved: L-BFGS on x ↦ f(x, y*(x)).

Both papers follow y* by a few gradient steps, which suits minibatches. With an ill-conditioned lower level y lags so
far that x moves the wrong way. Here y is solved for each x, which is the limit of many lower steps and of σ → 0. A step
tries one x, within a radius that doubles after a success: far out, the logarithm of a penalty has no gradient left.
"""

from __future__ import annotations

import dataclasses
from typing import ClassVar, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, Int, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.compilation.compiling import jit_run_once
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls, counts_as_int32
from ..core.running.stopping import StoppingRule
from ..parts._lbfgs import Memory
from ..parts.prox import Box
from ._kinks import has_kink_at_zero
from ._lower_solution import LowerLevel, LowerSolution
from .metric import NUM_INITIAL_HESSIANS
from .problem import Bilevel

__all__ = ["try_reduced_descent"]

_MAX_PRECONDITIONED_SIZE = 1000  # entries of y, for which an eigendecomposition takes a fifth of a second
_MAX_CG_STEPS = 15  # of one system; beyond them, a new preconditioner repays its cost
_PATIENCE = 3  # steps in a row that promise next to nothing; one alone may come from a poor estimate of the curvature

_INITIAL_RADIUS_DIVISOR = 10  # the first step changes no entry by more than a tenth of max |x|, or by 1 if that is more

_MAX_PROBE_RESIDUAL = 0.01  # a larger relative residual of a random linear system shows a singular Hessian
_MAX_EIGENVALUE_ERROR = 0.1  # the eigenvalues of a regular Hessian are this close to 1 after preconditioning


class ReducedState(State):
    """The state of L-BFGS on x ↦ f(x, y*(x)). `x` is the best pair (x, y) so far."""

    z: PyTree  # solves ∇²_yy g · z = ∇_y f, as in BO-REP
    m: PyTree  # the hypergradient
    lowest_value: Float[Array, ""]
    first_value: Float[Array, ""]
    trial_step: Float[Array, " n"]
    radius: Float[Array, ""]  # bounds each entry of a step
    memory: Memory
    preconditioner_factor: Float[Array, "d d"] | None  # P, of the lower level's preconditioner P Pᵀ
    refinements_due: Int[Array, ""]  # of P, in the next step
    idle_steps: Int[Array, ""]  # in a row that promise next to nothing
    is_blocked: Bool[Array, ""]  # whether the lower level was not solved at some point since the last real gain
    count: Int[Array, ""]
    hypergradient_norm: Float[Array, ""]

    @property
    def has_given_up(self) -> Array:
        return self.is_blocked


class ReducedDescent(Solver):
    """See the module's docstring. `calls_before_run` are the calls of the test of whether the problem suits it."""

    needs: ClassVar[frozenset[str]] = frozenset({"upper_gradient", "lower_gradient", "lower_product"})
    takes_few_steps: ClassVar[bool] = True
    small_point: ClassVar[int] = _MAX_PRECONDITIONED_SIZE

    label: str = eqx.field(static=True)
    calls_before_run: Calls

    @property
    def name(self) -> str:
        return self.label

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("reduced-l-bfgs",)

    def stopping(self) -> StoppingRule | None:
        return None

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ReducedState:
        """Build the initial state from the pair `x` of the upper and the lower variable.

        The lower level is not solved yet. The first trial step is 0, so the first call of `step` solves it at
        the initial point. Below, f is the upper objective and g is the lower objective.
        """
        upper_variable, y = x
        flat_upper_variable = trees.flatten(upper_variable)
        infinity = jnp.full((), jnp.inf, flat_upper_variable.dtype)
        max_step_length = jnp.maximum(1, jnp.max(jnp.abs(flat_upper_variable)) / _INITIAL_RADIUS_DIVISOR)
        return ReducedState(
            x=x,
            calls=counts_as_int32(
                self.calls_before_run + Calls(upper_gradient=0)
            ),  # adding 0 makes sure that this counter exists
            z=jax.tree.map(jnp.zeros_like, y),  # the solution of ∇²_yy g · z = ∇_y f
            m=jax.tree.map(jnp.zeros_like, upper_variable),  # the hypergradient
            lowest_value=infinity,
            first_value=infinity,
            trial_step=jnp.zeros_like(flat_upper_variable),
            radius=max_step_length,
            memory=Memory.empty(flat_upper_variable),  # the history of L-BFGS
            preconditioner_factor=_make_initial_preconditioner(y),
            refinements_due=jnp.int32(NUM_INITIAL_HESSIANS),
            idle_steps=jnp.int32(0),  # consecutive steps that promised only a negligible gain
            is_blocked=jnp.bool_(False),  # whether the lower level has failed to solve since the last gain
            count=jnp.int32(0),
            hypergradient_norm=infinity,
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: ReducedState, *, key: Array | None) -> ReducedState:
        """Try the next step of x: accept the step if it lowers the upper objective, and otherwise shorten the step."""
        problem = cast(Bilevel, problem)
        x, y = state.x  # The solver's point is the pair of the upper and the lower variable.
        preconditioner_factor, calls = _refine_preconditioner(problem, state)

        # Project the trial point onto the feasible set (`x` gives the pytree structure), and solve the lower level
        # there.
        flat_trial_x = _project(problem, trees.flatten(x) + state.trial_step, x)
        trial = LowerLevel(problem, trees.unflatten(flat_trial_x, x), y).solve(preconditioner_factor)
        is_better = trial.is_solved & (trial.value < state.lowest_value)

        # The radius bounds the entries of a step. After a success the radius is at least twice the step's length.
        # After a failure the step is quartered, and the radius becomes half of the failed step's length.
        step_length = jnp.max(jnp.abs(state.trial_step))
        accepted = _accept_trial(problem, state, flat_trial_x, trial, radius=jnp.maximum(state.radius, 2 * step_length))
        rejected = dataclasses.replace(state, trial_step=state.trial_step / 4, radius=step_length / 2)
        new_state = jax.tree.map(lambda a, b: jnp.where(is_better, a, b), accepted, rejected)

        # If conjugate gradients were slow, the next step refines the preconditioner once.
        was_solve_slow = trial.cg_steps > _MAX_CG_STEPS
        refinements_due = (is_better & was_solve_slow).astype(jnp.int32)

        # The run ends after several consecutive idle steps, which promise only a negligible gain. `is_blocked` records
        # whether the lower level has failed to solve since the last gain.
        idle_steps, is_blocked = _track_progress(state, new_state, trial.is_solved)
        return dataclasses.replace(
            new_state,
            calls=calls + trial.calls,
            preconditioner_factor=preconditioner_factor,
            refinements_due=refinements_due,
            idle_steps=idle_steps,
            is_blocked=is_blocked,
            count=state.count + 1,
            done=idle_steps >= _PATIENCE,
        )


def _project(problem: Bilevel, flat_x: Array, template: PyTree) -> Array:
    """Project a flat x, which has the structure of `template`, onto the problem's box."""
    return flat_x if problem.x_set is None else trees.flatten(problem.x_set(trees.unflatten(flat_x, template), 1.0))


def _refine_preconditioner(problem: Bilevel, state: ReducedState) -> tuple[Array | None, Calls]:
    """Refine the factor P of the lower level's preconditioner P Pᵀ as many times as the previous step requested.

    Return the new factor, or None if there is no preconditioner, and the state's updated count of oracle calls.
    """
    if state.preconditioner_factor is None:
        return None, state.calls

    x, y = state.x  # the upper and the lower variable
    lower_level = LowerLevel(problem, x, y)

    def refine(_: Array, old_factor: Array) -> Array:
        new_factor, _eigenvalues = lower_level.improve_preconditioner(old_factor)
        return new_factor

    # Each refinement takes one product with the lower level's Hessian for each row of the factor.
    refined_factor = jax.lax.fori_loop(0, state.refinements_due, refine, state.preconditioner_factor)
    return refined_factor, state.calls + Calls(lower_product=state.refinements_due * len(state.preconditioner_factor))


def _accept_trial(
    problem: Bilevel, state: ReducedState, trial_x: Array, trial: LowerSolution, radius: Array
) -> ReducedState:
    """Move the state to the flat point `trial_x`, update the L-BFGS memory, and choose the next step within `radius`.

    `trial` holds the solution of the lower level at `trial_x`, the upper objective's value, and the hypergradient.
    """
    x, y = state.x  # the upper and the lower variable, which also serve as pytree templates

    # Find the entries that a bound of the box blocks. Move every entry downhill, and project the point onto the box. A
    # blocked entry returns to where it was, and a free entry does not.
    probe_length = radius + jnp.abs(trial_x)  # long enough not to be lost in rounding
    downhill_point = trial_x - jnp.sign(trial.hypergradient) * probe_length
    is_free_entry = _project(problem, downhill_point, x) != trial_x

    # L-BFGS works on the free entries only.
    gradient = is_free_entry * trial.hypergradient
    x_change = trial_x - trees.flatten(x)
    old_hypergradient = trees.flatten(state.m)
    gradient_change = gradient - is_free_entry * old_hypergradient
    memory = state.memory.add_pair(x_change, gradient_change)
    next_step = is_free_entry * _choose_move(memory, gradient, radius)

    adjoint_solution = trees.unflatten(trial.z, y)
    hypergradient = trees.unflatten(trial.hypergradient, x)
    lowest_value = trial.value
    return dataclasses.replace(
        state,
        x=(trees.unflatten(trial_x, x), trees.unflatten(trial.y, y)),
        z=adjoint_solution,
        m=hypergradient,
        lowest_value=lowest_value,
        first_value=jnp.where(state.count == 0, trial.value, state.first_value),
        trial_step=next_step,
        radius=radius,
        memory=memory,
        hypergradient_norm=trees.norm(gradient),
    )


def _track_progress(old: ReducedState, new: ReducedState, is_lower_solved: Array) -> tuple[Array, Array]:
    """Return the number of idle steps in a row, and whether the descent is blocked, after a step from `old` to `new`.

    A step is idle if the next move promises only a negligible gain. The descent is blocked if the lower level could
    not be solved at some trial since the last real gain.
    """
    negligible_gain = _estimate_negligible_gain(new)
    hypergradient = trees.flatten(new.m)
    predicted_gain = jnp.abs(jnp.vdot(hypergradient, new.trial_step))
    promises_gain = predicted_gain > negligible_gain  # This is false for NaN.
    idle_steps = jnp.where(~promises_gain, old.idle_steps + 1, 0)

    has_gained = old.lowest_value - new.lowest_value > negligible_gain
    return idle_steps, ~is_lower_solved | (old.is_blocked & ~has_gained)


def _choose_move(memory: Memory, gradient: Array, radius: Array) -> Array:
    """Return the step of L-BFGS, cut to the radius. Without positive curvature, go down the gradient to the radius."""
    is_convex = memory.weights[-1] > 0
    direction = -jnp.where(is_convex, memory.apply_inverse_hessian(gradient), gradient)
    length = jnp.max(jnp.abs(direction))
    return jnp.where((is_convex & (length <= radius)) | (length == 0), direction, direction / length * radius)


def _estimate_negligible_gain(state: ReducedState) -> Array:
    """Return the rounding error of f, plus a fraction of its size or decrease: 2e-5 in float32, 4e-11 in float64."""
    eps = jnp.finfo(state.lowest_value.dtype).eps
    magnitude = jnp.abs(state.lowest_value)
    decrease = state.first_value - state.lowest_value
    return eps * magnitude + eps ** (2 / 3) * jnp.minimum(decrease, magnitude + eps * decrease)


def _make_initial_preconditioner(y: PyTree) -> Array | None:
    """Return the identity as the first factor of a preconditioner, or None if y is too large for one."""
    size = trees.flat_size(y)
    return jnp.eye(size, dtype=trees.real_dtype(y)) if size <= _MAX_PRECONDITIONED_SIZE else None


def try_reduced_descent(solver: Solver, problem: Bilevel, point: PyTree) -> Solver | None:
    """Return L-BFGS on x ↦ f(x, y*(x)) as a replacement for `solver`, or None if L-BFGS does not suit the problem.

    L-BFGS suits the problem if all of these hold:
    - The problem is a plain `Bilevel` without minibatches, all in float32 or all in float64.
    - y is unconstrained, and x is unconstrained or lies in a box.
    - The lower level has a smooth, strict minimum. This is tested at the initial `point` (x, y).
    """
    x, y = point
    dtypes = {leaf.dtype.name for leaf in jax.tree.leaves(point)}
    has_one_float_dtype = dtypes in ({"float32"}, {"float64"})
    if type(problem) is not Bilevel:
        return None
    if problem.random or not has_one_float_dtype:
        return None
    has_at_most_box = problem.y_set is None and isinstance(problem.x_set, Box | None)
    if not has_at_most_box:
        return None

    # Refuse a lower level with a kink at y = 0, such as a lasso: it may pass the test below, and fail later when an
    # entry of y reaches 0.
    if has_kink_at_zero(problem, x, y, problem.lower_data):
        return None

    probe = np.random.default_rng(0).standard_normal(trees.flat_size(y)).astype(dtypes.pop())
    is_suited, calls = _test_lower_level(problem, point, probe)
    return ReducedDescent(solver.name, calls) if is_suited else None


@jit_run_once
def _test_lower_level(problem: Bilevel, point: PyTree, probe: Array) -> tuple[Array, Calls]:
    """Test whether the lower level's Hessian is positive definite and Newton's method converges at the pair `point`.

    `probe` is a random vector with the size of y. Return the result of the test, and the oracle calls that it made.
    """
    x, y = point
    feasible_x = x
    if problem.x_set is not None:
        feasible_x = problem.x_set(x, 1.0)  # The proximal map of a set is its projection, for any step size.
    lower_level = LowerLevel(problem, feasible_x, y)
    preconditioner_factor = _make_initial_preconditioner(y)
    if preconditioner_factor is None:
        # y has too many entries for a dense preconditioner. Solve H s = probe by conjugate gradients without one. They
        # reach a small residual if the Hessian H is positive definite. If H is singular, the probe's components in the
        # null space remain in the residual.
        flat_y = lower_level.start  # y as a flat vector
        solution, product_count = lower_level.solve_system(flat_y, probe, None)
        residual = lower_level.multiply_hessian(flat_y, solution) - probe
        is_definite = trees.norm(residual) < _MAX_PROBE_RESIDUAL * trees.norm(probe)
    else:
        # y has few entries, so build the dense preconditioner by refining it several times.
        # Unless the Hessian is singular, the preconditioned Hessian ends with eigenvalues near 1.
        preconditioner_factor, eigenvalues_by_stage = jax.lax.scan(
            lambda preconditioner_factor, _: lower_level.improve_preconditioner(preconditioner_factor),
            preconditioner_factor,
            length=NUM_INITIAL_HESSIANS,
        )
        product_count = NUM_INITIAL_HESSIANS * len(preconditioner_factor)
        is_definite = jnp.all(jnp.abs(eigenvalues_by_stage[-1] - 1) < _MAX_EIGENVALUE_ERROR)

    newton = lower_level.minimize(preconditioner_factor)
    calls = Calls(lower_gradient=newton.gradient_calls, lower_product=product_count + newton.hessian_products)
    return is_definite & newton.is_solved, calls
