"""The lower level's own model, and the final test of a stochastic training run: has moving x lowered the upper loss?

That loss also falls because y is trained. So the baseline repeats the run's steps of y, on the same minibatches, at the
initial x.
"""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..core.algorithms.solver import Solver, State, init_solver_state, numbers_as_arrays
from ..core.arrays import trees
from ..core.compilation.compiling import jit_adaptive_effort, jit_run_once
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running._job import is_stop_requested
from ..parts.prox import Box
from ..parts.tuning.tuned import Tuned
from .bilevel_penalty import PenaltyState
from .coupled import CoupledBilevel
from .lv_hba import LvHba
from .problem import Bilevel, replace_fields, subtract

_LATE_FRACTIONS = (0.85, 0.9, 0.95, 1.0)  # of the run. SGD fluctuates, so the baseline is the best of these iterates.
_MAX_GROUPS = 24  # of the upper rows, whose paired differences give a standard error that is accurate to 15%
_MIN_STANDARD_ERRORS = 2.0  # a one-sided test at a level of about 3%
_MIN_RELATIVE_GAIN = 0.01  # Two nearly equal models can differ significantly, but to no purpose.
_MAX_RELATIVE_INFEASIBILITY = 1e-3  # More than a solver leaves in float32: the set has constraints that h lacks.


def with_lower_solution(solution: Solution, problem: Bilevel, solver: Solver) -> Solution:
    """Return and measure the model z of a penalty method in place of y, which was trained on the upper rows too."""
    method = solver.solver if isinstance(solver, Tuned) else solver
    point = _get_lower_solution(solution.state)
    if point is solution.state.x or getattr(method, "paper", False):
        return solution
    return _replace_point(solution, problem, point)


def needs_lower_solution(solution: Solution, solver: Solver) -> bool:
    """Whether this is a finished run of LV-HBA with the default penalty. With a given one it keeps the paper's pair."""
    method = solver.solver if isinstance(solver, Tuned) else solver
    if not isinstance(method, LvHba) or method.max_log_growth in (None, math.inf):
        return False
    has_finished = solution.status.ending in (Ending.CONVERGED, Ending.STEP_LIMIT, Ending.STALLED)
    return has_finished and int(solution.steps) > 0 and not is_stop_requested()


def with_coupled_solution(solution: Solution, problem: CoupledBilevel, y: PyTree | None) -> Solution:
    """Return and measure the lower solution `y` in place of the iterate. Warn if there is no feasible one."""
    if y is not None:
        pair = _replace_lower_variable(solution.state.x, y)
        projected = _project(problem, pair)
        if trees.norm(subtract(projected, pair)) <= _MAX_RELATIVE_INFEASIBILITY * trees.norm(solution.state.x):
            return _replace_point(solution, problem, projected)
    warning = (
        "the lower level could not be solved at the final x, so the value may be too low: "
        "y has also descended on the upper objective. Solve the lower level again before you use y"
    )
    return dataclasses.replace(solution, warnings=(*solution.warnings, warning))


@jit_run_once
def _project(problem: CoupledBilevel, pair: PyTree) -> PyTree:
    return problem.coupling_set(pair, 1.0)


def _replace_lower_variable(pair: PyTree, y: PyTree) -> PyTree:
    return jax.tree.unflatten(jax.tree.structure(pair), jax.tree.leaves((pair[0], y)))


def _replace_point(solution: Solution, problem: Bilevel, point: PyTree) -> Solution:
    x = point if problem.rebuild is None else problem.rebuild(point)
    return dataclasses.replace(solution, x=x, measures=solution.measures | _measure(problem, point))


def _get_lower_solution(state: State) -> PyTree:
    """Return the pair of x and the model that was trained on the lower level alone."""
    method_state = getattr(state, "method_state", state)
    if not isinstance(method_state, PenaltyState):
        return state.x
    return _replace_lower_variable(state.x, method_state.z)


@jit_run_once
def _measure(problem: Bilevel, point: PyTree) -> dict[str, Array]:
    return problem.measure(point)


def compare_with_baseline(solution: Solution, problem: Bilevel, x0: PyTree, solver: Solver, key: Array) -> Solution:
    """Set `is_final` to whether the upper loss is measurably below the baseline's. A stopped call gets no verdict."""
    late_states = _train_at_initial_x(problem, x0, solver, key, int(solution.steps))
    candidates = [np.asarray(_evaluate_groups(problem, state)) for state in late_states]
    if is_stop_requested() or not candidates:
        return solution
    baseline = min(candidates, key=np.mean)
    gains = baseline - np.asarray(_evaluate_groups(problem, solution.state))
    standard_error = np.std(gains) / math.sqrt(max(len(gains) - 1, 1))
    min_gain = max(_MIN_STANDARD_ERRORS * standard_error, _MIN_RELATIVE_GAIN * abs(baseline.mean()))
    if gains.mean() > min_gain and solution.value < baseline.mean():
        return dataclasses.replace(solution, is_final=True)

    warning = (
        f"the upper loss is not measurably below the {baseline.mean():.4g} that the same training reaches with the "
        f"initial x: the gain is {gains.mean():.2g} ± {standard_error:.2g}. Take more steps, or keep the initial x"
    )
    if jax.tree.all(jax.tree.map(np.array_equal, solution.state.x[0], x0[0])):
        warning = "x has not moved: check that the losses depend on it, and do not detach it"
    return dataclasses.replace(solution, is_final=False, warnings=(*solution.warnings, warning))


def _train_at_initial_x(problem: Bilevel, x0: PyTree, solver: Solver, key: Array, steps: int) -> Iterator[State]:
    """Repeat a run with x held fixed, and yield some late states. A constant upper level spares most of its work."""
    x = x0[0] if problem.x_set is None else problem.x_set(x0[0], 1.0)
    fixed = replace_fields(problem, upper=_constant_level, x_set=Box(x, x))
    fixed = jax.tree.map(lambda leaf: jnp.asarray(leaf) if eqx.is_array(leaf) else leaf, fixed)  # copies the data once
    solver = numbers_as_arrays(solver, trees.real_dtype(x0))
    late_steps = {math.ceil(fraction * steps) for fraction in _LATE_FRACTIONS}

    state = _init_state(solver, problem, x0, jax.random.fold_in(key, 0))
    for step in range(1, steps + 1):
        if is_stop_requested():
            return
        state = jax.block_until_ready(_take_step(solver, fixed, state, jax.random.fold_in(key, step)))
        if step in late_steps:
            yield state


def _constant_level(*_: PyTree) -> Array:
    return jnp.zeros(())


_init_state = jit_run_once(init_solver_state)


@jit_adaptive_effort
def _take_step(solver: Solver, problem: Bilevel, state: State, key: Array) -> State:
    return trees.cast_like(solver.step(problem, state, key=key), state)


@jit_run_once
def _evaluate_groups(problem: Bilevel, state: State) -> Float[Array, " groups"]:
    """Compute the upper loss on disjoint groups of rows."""
    point = _get_lower_solution(state)
    if problem.upper_data is None:
        return problem.value(point)[None]
    axis = 1 if "blocks" in problem.oracles else 0
    row_count = jax.tree.leaves(problem.upper_data)[0].shape[axis]
    group_count = min(_MAX_GROUPS, math.isqrt(row_count))  # Batch normalization needs several rows in a group.
    groups = np.random.default_rng(0).choice(row_count, (group_count, row_count // group_count), replace=False)

    def evaluate(indices: Array) -> Array:
        rows = jax.tree.map(lambda array: jnp.take(array, indices, axis), problem.upper_data)
        return replace_fields(problem, upper_data=rows).value(point)

    return jax.lax.map(evaluate, groups)
