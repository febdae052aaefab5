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
        """Build the initial state, whose first step has the length 0 and so only solves the lower level at the start.

        `x` is the pair of the upper and the lower variable. The best value so far (`least`) is infinite, so that this
        first trial is accepted. `m` will hold the hypergradient and `z` the solution of ∇²_yy g · z = ∇_y f. `root` is
        the factor of the lower level's preconditioner, which the first step improves `stages_due` times.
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
        """Solve the lower level at the next trial x. Accept it if f is lower there, and otherwise shorten the step.

        In the state, `move` is the step to try, `radius` bounds its entries, `least` is the best value of f, and `m` is
        the hypergradient there. The run is done after `_PATIENCE` steps in a row that promise a negligible gain.
        `is_blocked` records that the lower level could not be solved at some trial since the last real gain.
        """
        problem = cast(Bilevel, problem)
        x, y = state.x

        # Improve the factor of the lower level's preconditioner as often as the previous step asked for. It asks for
        # one improvement if its conjugate gradients were slow.
        root = state.root
        calls = state.calls
        if root is not None:
            level = LowerLevel(problem, x, y)
            root = jax.lax.fori_loop(0, state.stages_due, lambda _, root: level.improve_preconditioner(root)[0], root)
            calls += Calls(lower_product=state.stages_due * len(root))

        trial_x = _project(problem, trees.flatten(x) + state.move, x)
        trial = LowerLevel(problem, trees.unflatten(trial_x, x), y).solve(root)
        is_better = trial.is_solved & (trial.value < state.least)

        # After a success the radius is at least twice the step. After a failure both shrink.
        step_length = jnp.max(jnp.abs(state.move))
        accepted = _accept_trial(problem, state, trial_x, trial, radius=jnp.maximum(state.radius, 2 * step_length))
        rejected = dataclasses.replace(state, move=state.move / 4, radius=step_length / 2)
        new_state = jax.tree.map(lambda a, b: jnp.where(is_better, a, b), accepted, rejected)

        # The comparison is negated so that a predicted gain of NaN counts as none.
        negligible_gain = _estimate_negligible_gain(new_state)
        predicted_gain = jnp.abs(jnp.vdot(trees.flatten(new_state.m), new_state.move))
        idle_steps = jnp.where(~(predicted_gain > negligible_gain), state.idle_steps + 1, 0)
        has_gained = state.least - new_state.least > negligible_gain
        return dataclasses.replace(
            new_state,
            calls=calls + trial.calls,
            root=root,
            stages_due=(is_better & (trial.cg_steps > _MAX_CG_STEPS)).astype(jnp.int32),
            idle_steps=idle_steps,
            is_blocked=~trial.is_solved | (state.is_blocked & ~has_gained),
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

    `trial` is the solution of the lower level there, with the value and the hypergradient of the upper one. In the
    state, `m` is the hypergradient, `least` the best value, and `move` the next step to try.
    """
    x, y = state.x

    # An entry is not free if it lies on a bound of the box and the descent direction points outward. Then the
    # projection undoes a long step in that direction.
    long_step = jnp.sign(trial.hypergradient) * (radius + jnp.abs(trial_x))
    is_free = _project(problem, trial_x - long_step, x) != trial_x

    # L-BFGS works on the free entries only. Its memory gets the changes of the point and of the gradient.
    gradient = is_free * trial.hypergradient
    memory = state.memory.add_pair(trial_x - trees.flatten(x), gradient - is_free * trees.flatten(state.m))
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
    """Return L-BFGS on x ↦ f(x, y*(x)) as a replacement for a solver with default settings, or None if it does not fit.

    It needs a plain `Bilevel` problem without minibatches, in float32 or float64 throughout, with no set but a box for
    x. The lower level must have a smooth, strict minimum, which is tested at the initial `point` (x, y).
    """
    x, y = point
    dtypes = {leaf.dtype.name for leaf in jax.tree.leaves(point)}
    if type(problem) is not Bilevel or problem.random or dtypes not in ({"float32"}, {"float64"}):
        return None
    has_at_most_box = problem.y_set is None and isinstance(problem.x_set, Box | None)
    if (
        not has_at_most_box or is_resuming_legacy_run()
    ):  # a checkpoint of an older release goes on with the paper's steps
        return None

    # Refuse a kink at y = 0: Newton's method may solve a lasso at the first x, and fail at the x where an entry of y
    # reaches 0. A run that is resumed from a checkpoint keeps the solver that it had.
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

    Return the verdict and the oracle calls that it took. For a small y, the Hessian is tested by building its dense
    preconditioner, whose factor is `root`. For a large y, a system with the random right side `probe` must be solvable.
    """
    x, y = point
    level = LowerLevel(problem, x if problem.x_set is None else problem.x_set(x, 1.0), y)
    root = _make_initial_preconditioner(y)
    if root is None:
        solution, products = level.solve_system(level.start, probe, None)

        # If the Hessian is singular, the probe's components in its null space remain in the residual.
        residual = level.multiply_hessian(level.start, solution) - probe
        is_definite = trees.norm(residual) < 0.01 * trees.norm(probe)
    else:
        root, eigenvalues = jax.lax.scan(
            lambda root, _: level.improve_preconditioner(root), root, length=NUM_INITIAL_HESSIANS
        )
        products = NUM_INITIAL_HESSIANS * len(root)

        # These are the last stage's eigenvalues of the preconditioned Hessian. They are near 1 unless it is singular.
        is_definite = jnp.all(jnp.abs(eigenvalues[-1] - 1) < 0.1)

    newton = level.minimize(root)
    return is_definite & newton.is_solved, Calls(lower_gradient=newton.trials, lower_product=products + newton.products)
