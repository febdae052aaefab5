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
from ..core.running._job import current_job
from ..core.running.stopping import StoppingRule
from ..parts._lbfgs import Memory
from ..parts.prox import Box
from ..parts.released_runs import is_resuming_legacy_run
from ._kinks import has_kink_at_zero
from ._lower_solution import LowerLevel, LowerSolution
from .metric import NUM_INITIAL_HESSIANS
from .problem import Bilevel

__all__ = ["try_reduced_descent"]

_MAX_PRECONDITIONED_SIZE = 1000  # entries of y, for which an eigendecomposition takes a fifth of a second
_MAX_CG_STEPS = 15  # of one system; beyond them, a new preconditioner repays its cost
_PATIENCE = 3  # steps in a row that promise next to nothing; one alone may come from a poor estimate of the curvature


class ReducedState(State):
    """The state of L-BFGS on x ↦ f(x, y*(x)). `x` is the best pair (x, y) so far."""

    z: PyTree  # solves ∇²_yy g · z = ∇_y f, as in BO-REP
    m: PyTree  # the hypergradient
    least: Float[Array, ""]  # the value of f
    first_value: Float[Array, ""]
    move: Float[Array, " n"]  # the step to try next
    radius: Float[Array, ""]  # bounds each entry of a step
    memory: Memory
    root: Float[Array, "d d"] | None  # the factor P of the lower level's preconditioner P Pᵀ
    stages_due: Int[Array, ""]  # improvements of it that the next step makes
    idle_steps: Int[Array, ""]  # in a row that promise next to nothing
    is_blocked: Bool[Array, ""]  # whether the lower level was not solved at some point since the last real gain
    count: Int[Array, ""]
    hypergradient_norm: Float[Array, ""]

    @property
    def has_given_up(self) -> Array:
        return self.is_blocked


class ReducedDescent(Solver):
    """See the module's docstring. `spent` are the calls of the test of whether the problem suits it."""

    needs: ClassVar[frozenset[str]] = frozenset({"upper_gradient", "lower_gradient", "lower_product"})
    takes_few_steps: ClassVar[bool] = True
    small_point: ClassVar[int] = _MAX_PRECONDITIONED_SIZE

    label: str = eqx.field(static=True)
    spent: Calls

    @property
    def name(self) -> str:
        return self.label

    def stopping(self) -> StoppingRule | None:
        return None

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> ReducedState:
        """Build the initial state from the pair `x` of the upper and the lower variable.

        The first step has the length 0, and so only solves the lower level at the start. These fields need explanation:
        - `least`: the lowest value so far. It is infinite, so that the first step is accepted.
        - `m`: the hypergradient.
        - `z`: the solution of ∇²_yy g · z = ∇_y f, for the upper objective f and the lower objective g.
        - `root`: the factor of the lower level's preconditioner, which the next step improves `stages_due` times.
        """
        outer, y = x
        flat_outer = trees.flatten(outer)
        infinity = jnp.full((), jnp.inf, flat_outer.dtype)
        return ReducedState(
            x=x,
            calls=counts_as_int32(self.spent + Calls(upper_gradient=0)),
            z=jax.tree.map(jnp.zeros_like, y),
            m=jax.tree.map(jnp.zeros_like, outer),
            least=infinity,
            first_value=infinity,
            move=jnp.zeros_like(flat_outer),
            radius=jnp.maximum(1, jnp.max(jnp.abs(flat_outer)) / 10),
            memory=Memory.empty(flat_outer),
            root=_make_initial_preconditioner(y),
            stages_due=jnp.int32(NUM_INITIAL_HESSIANS),
            idle_steps=jnp.int32(0),
            is_blocked=jnp.bool_(False),
            count=jnp.int32(0),
            hypergradient_norm=infinity,
            done=jnp.bool_(False),
        )

    def step(self, problem: Problem, state: ReducedState, *, key: Array | None) -> ReducedState:
        """Try the next step of x: accept the step if it lowers the upper objective, and otherwise shorten the step.

        In the state, `move` is the step to try, `radius` bounds the entries of a step, and `least` is the lowest value
        so far. `root` is the factor of the lower level's preconditioner, or None.
        """
        problem = cast(Bilevel, problem)
        x, y = state.x

        # Improve the preconditioner as many times as the previous step requested.
        root = state.root
        calls = state.calls
        if root is not None:
            level = LowerLevel(problem, x, y)

            def improve(_: Array, root: Array) -> Array:
                improved_root, _eigenvalues = level.improve_preconditioner(root)
                return improved_root

            root = jax.lax.fori_loop(0, state.stages_due, improve, root)
            calls += Calls(lower_product=state.stages_due * len(root))

        trial_x = _project(problem, trees.flatten(x) + state.move, x)
        trial = LowerLevel(problem, trees.unflatten(trial_x, x), y).solve(root)
        is_better = trial.is_solved & (trial.value < state.least)

        # After a success the radius is at least twice the step. After a failure both shrink.
        step_length = jnp.max(jnp.abs(state.move))
        accepted = _accept_trial(problem, state, trial_x, trial, radius=jnp.maximum(state.radius, 2 * step_length))
        rejected = dataclasses.replace(state, move=state.move / 4, radius=step_length / 2)
        new_state = jax.tree.map(lambda a, b: jnp.where(is_better, a, b), accepted, rejected)

        # Slow conjugate gradients request one improvement of the preconditioner.
        needs_improvement = is_better & (trial.cg_steps > _MAX_CG_STEPS)
        idle_steps, is_blocked = _track_progress(state, new_state, trial.is_solved)
        return dataclasses.replace(
            new_state,
            calls=calls + trial.calls,
            root=root,
            stages_due=needs_improvement.astype(jnp.int32),
            idle_steps=idle_steps,
            is_blocked=is_blocked,
            count=state.count + 1,
            done=idle_steps >= _PATIENCE,
        )


def _project(problem: Bilevel, flat_x: Array, template: PyTree) -> Array:
    """Project a flat x, which has the structure of `template`, onto the problem's box."""
    return flat_x if problem.x_set is None else trees.flatten(problem.x_set(trees.unflatten(flat_x, template), 1.0))


def _accept_trial(
    problem: Bilevel, state: ReducedState, trial_x: Array, trial: LowerSolution, radius: Array
) -> ReducedState:
    """Move the state to the flat point `trial_x`, update the L-BFGS memory, and choose the next step within `radius`.

    `trial` holds the solution of the lower level at `trial_x`, the upper objective's value, and the hypergradient.
    In the state, `m` is the hypergradient, `least` is the lowest value, and `move` is the next step to try.
    """
    x, y = state.x

    # An entry is fixed if it lies on a bound of the box and the descent direction points outward.
    # The projection undoes a long descent step in exactly these entries. All other entries are free.
    long_step = jnp.sign(trial.hypergradient) * (radius + jnp.abs(trial_x))
    is_free = _project(problem, trial_x - long_step, x) != trial_x

    # L-BFGS works on the free entries only.
    gradient = is_free * trial.hypergradient
    x_change = trial_x - trees.flatten(x)
    gradient_change = gradient - is_free * trees.flatten(state.m)
    memory = state.memory.add_pair(x_change, gradient_change)
    return dataclasses.replace(
        state,
        x=(trees.unflatten(trial_x, x), trees.unflatten(trial.y, y)),
        z=trees.unflatten(trial.z, y),
        m=trees.unflatten(trial.hypergradient, x),
        least=trial.value,
        first_value=jnp.where(state.count == 0, trial.value, state.first_value),
        move=is_free * _choose_move(memory, gradient, radius),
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
    predicted_gain = jnp.abs(jnp.vdot(hypergradient, new.move))
    promises_gain = predicted_gain > negligible_gain  # This is false for NaN.
    idle_steps = jnp.where(~promises_gain, old.idle_steps + 1, 0)

    has_gained = old.least - new.least > negligible_gain
    return idle_steps, ~is_lower_solved | (old.is_blocked & ~has_gained)


def _choose_move(memory: Memory, gradient: Array, radius: Array) -> Array:
    """Return the step of L-BFGS, cut to the radius. Without positive curvature, go down the gradient to the radius."""
    is_convex = memory.weights[-1] > 0
    direction = -jnp.where(is_convex, memory.apply_inverse_hessian(gradient), gradient)
    length = jnp.max(jnp.abs(direction))
    return jnp.where((is_convex & (length <= radius)) | (length == 0), direction, direction / length * radius)


def _estimate_negligible_gain(state: ReducedState) -> Array:
    """Return the rounding error of f, plus a fraction of its size or decrease: 2e-5 in float32, 4e-11 in float64."""
    eps = jnp.finfo(state.least.dtype).eps
    magnitude = jnp.abs(state.least)
    decrease = state.first_value - state.least
    return eps * magnitude + eps ** (2 / 3) * jnp.minimum(decrease, magnitude + eps * decrease)


def _make_initial_preconditioner(y: PyTree) -> Array | None:
    """Return the identity as the first factor of a preconditioner, or None if y is too large for one."""
    size = trees.flat_size(y)
    return jnp.eye(size, dtype=trees.real_dtype(y)) if size <= _MAX_PRECONDITIONED_SIZE else None


def try_reduced_descent(solver: Solver, problem: Bilevel, point: PyTree) -> Solver | None:
    """Return L-BFGS on x ↦ f(x, y*(x)) as a replacement for `solver`, or None if L-BFGS does not suit the problem.

    The problem must be a plain `Bilevel` without minibatches, all in float32 or all in float64. Its only set may be a
    box for x. The lower level must have a smooth, strict minimum, which is tested at the initial `point` (x, y).
    """
    x, y = point
    dtypes = {leaf.dtype.name for leaf in jax.tree.leaves(point)}
    if type(problem) is not Bilevel or problem.random or dtypes not in ({"float32"}, {"float64"}):
        return None
    has_at_most_box = problem.y_set is None and isinstance(problem.x_set, Box | None)
    if not has_at_most_box:
        return None

    # A checkpoint of an older release continues with the original solver.
    if is_resuming_legacy_run():
        return None

    # Newton's method may solve a lasso at the first x, and fail later when an entry of y reaches the kink at 0.
    # But a run that is resumed from a checkpoint keeps its solver.
    if has_kink_at_zero(problem, x, y, problem.lower_data) and not _resumes_reduced_descent():
        return None

    probe = np.random.default_rng(0).standard_normal(trees.flat_size(y)).astype(dtypes.pop())
    is_suited, calls = _test_lower_level(problem, point, probe)
    return ReducedDescent(solver.name, calls) if is_suited else None


def _resumes_reduced_descent() -> bool:
    """Return whether the checkpoint holds a run of `ReducedDescent`, which release 0.4.0 also chose despite kinks."""
    with current_job() as job:
        checkpoint = job.next_checkpoint()
    saved = None if checkpoint is None else checkpoint.load()
    return saved is not None and any(".spent" in path or ".label" in path for path in saved.about.get("settings", {}))


@jit_run_once
def _test_lower_level(problem: Bilevel, point: PyTree, probe: Array) -> tuple[Array, Calls]:
    """Test whether the lower level's Hessian is positive definite and Newton's method converges at the pair `point`.

    `probe` is a random vector with the size of y. Return the result of the test, and the oracle calls that it made.
    """
    x, y = point
    feasible_x = x if problem.x_set is None else problem.x_set(x, 1.0)
    level = LowerLevel(problem, feasible_x, y)
    factor = _make_initial_preconditioner(y)
    if factor is None:
        # A large y has no preconditioner, so solve a system with the probe as its right-hand side.
        # If the Hessian is singular, the probe's components in the null space remain in the residual.
        solution, products = level.solve_system(level.start, probe, None)
        residual = level.multiply_hessian(level.start, solution) - probe
        is_definite = trees.norm(residual) < 0.01 * trees.norm(probe)
    else:
        # For a small y, build the dense preconditioner in stages.
        # Unless the Hessian is singular, the preconditioned Hessian ends with eigenvalues near 1.
        factor, eigenvalues_by_stage = jax.lax.scan(
            lambda factor, _: level.improve_preconditioner(factor), factor, length=NUM_INITIAL_HESSIANS
        )
        products = NUM_INITIAL_HESSIANS * len(factor)
        is_definite = jnp.all(jnp.abs(eigenvalues_by_stage[-1] - 1) < 0.1)

    newton = level.minimize(factor)
    return is_definite & newton.is_solved, Calls(lower_gradient=newton.trials, lower_product=products + newton.products)
