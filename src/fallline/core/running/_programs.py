"""The compiled programs of a run, made of the steps in `chunk`.

They take the problem, the solver and the settings as array leaves and a static part, so that equal runs share code.
"""

from __future__ import annotations

import functools
from concurrent.futures import Future, ThreadPoolExecutor

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, PyTree

from ..algorithms.solver import State
from ..arrays import trees
from ..compilation._bounded_jit import BoundedCacheJit
from ..compilation.compiling import AdaptiveEffortJit, MatmulHeavyJit, QuickCompileJit
from ..results.calls import Calls, counts_as_int32, true_counts_as_floats
from ..results.status import Ending
from ..tracing._cpu_rewrites import optimized_for_cpu
from ..tracing.program import StaticPart
from .chunk import (
    LAST_CHANCE_CODE,
    Carry,
    Plan,
    RunOutcome,
    encode_status,
    evaluate_final_point,
    evaluate_metrics,
    finalize_run,
    has_aux,
    init_carry,
    run_chunk,
    state_has_metrics,
    update_monitor,
)

__all__ = [
    "compile_in_parallel",
    "compiled_check_pause",
    "compiled_confirm_convergence",
    "compiled_final_metrics",
    "compiled_init_carry",
    "compiled_run",
    "compiled_run_chunk",
    "compiled_subsample_metrics",
    "select_chunk_program",
    "traced_programs",
]


@functools.partial(BoundedCacheJit, static=("static", "plan", "steps", "rows"))
@optimized_for_cpu
def compiled_run(
    leaves: list[PyTree], x: PyTree, *, static: StaticPart, plan: Plan, steps: int, rows: int
) -> tuple[RunOutcome, Array, Array]:
    """Run the whole loop without the host. Return its outcome, its last step, and record 0 with `rows` further ones.

    It is compiled as one program. Under `vmap` alone, JAX would otherwise compile every operation separately.
    """
    problem, solver, settings = static.join(leaves)
    carry, first_record = init_carry(problem, solver, settings, x, plan, rows)
    no_time = jnp.zeros((), trees.real_dtype(x))
    carry = run_chunk(
        carry, problem, solver, settings, plan, last_step=jnp.int32(steps), first_row=jnp.int32(1), seconds=no_time
    )
    return finalize_run(problem, carry), carry.step, jnp.concatenate([first_record[None], carry.record_table[:rows]])


def compile_in_parallel(leaves: list[PyTree], x: PyTree, *, static: StaticPart, plan: Plan, capacity: int) -> None:
    """Compile a run's initialization and its loop at the same time, so that later calls find both in JAX's cache.

    `leaves` and `static` are the arrays and the static rest of the problem, the solver and the settings. `capacity` is
    the number of records that the loop can hold.
    """
    # If an input is committed to a device, shapes and dtypes do not determine the compiled code.
    if any(isinstance(leaf, jax.Array) and leaf.committed for leaf in jax.tree.leaves((leaves, x))):
        return

    lowered_init = compiled_init_carry.lower(leaves, x, static=static, plan=plan, capacity=capacity)
    with ThreadPoolExecutor(max_workers=1) as thread:
        # Fetch and ignore any error of the compiler, since the later call raises the error again.
        thread.submit(lowered_init.compile).add_done_callback(Future.exception)

        carry_info, _ = lowered_init.out_info
        abstract_carry = jax.tree.map(lambda leaf: jax.ShapeDtypeStruct(leaf.shape, leaf.dtype), carry_info)
        loop = select_chunk_program(plan)
        loop.lower(abstract_carry, leaves, *_dummy_chunk_arguments(x), static=static, plan=plan).compile()


def traced_programs(leaves: list[PyTree], x: PyTree, *, static: StaticPart, plan: Plan, capacity: int) -> list[PyTree]:
    """Return the jaxprs of a run's initialization, loop and final evaluation. Later calls find them in JAX's cache."""
    traced_start = compiled_init_carry.trace(leaves, x, static=static, plan=plan, capacity=capacity)
    carry = jax.tree.map(_abstract_array, traced_start.out_info[0])
    traced_loop = select_chunk_program(plan).trace(carry, leaves, *_dummy_chunk_arguments(x), static=static, plan=plan)
    programs = [traced_start, traced_loop]

    problem, _, _ = static.join(leaves)
    needs_final_evaluation = not state_has_metrics(problem, carry.state) or has_aux(problem)
    if needs_final_evaluation:
        programs.append(compiled_final_metrics.trace(leaves, carry.state, static=static))
    return [program.jaxpr for program in programs]


def _dummy_chunk_arguments(x: PyTree) -> tuple[ArrayLike, ArrayLike, ArrayLike]:
    """Return zeros with the types of the arguments `until`, `first_row` and `seconds` of `run_chunk`, for tracing."""
    return np.int32(0), np.int32(0), np.zeros((), trees.real_dtype(x))


def _abstract_array(a: jax.ShapeDtypeStruct) -> jax.ShapeDtypeStruct:
    """Return the type of an array: its shape and dtype, and with explicit mesh axes its sharding too."""
    is_explicit = isinstance(a.sharding, jax.sharding.NamedSharding) and a.sharding.mesh.explicit_axes
    return jax.ShapeDtypeStruct(a.shape, a.dtype, sharding=a.sharding if is_explicit else None)


@optimized_for_cpu
def _init_carry_from_leaves(
    leaves: list[PyTree], x: PyTree, *, static: StaticPart, plan: Plan, capacity: int
) -> tuple[Carry, Array]:
    """`init_carry`, where problem, solver and settings come as array leaves and a static part."""
    problem, solver, settings = static.join(leaves)
    return init_carry(problem, solver, settings, x, plan, capacity)


compiled_init_carry = AdaptiveEffortJit(_init_carry_from_leaves, ("static", "plan", "capacity"), runs_once=True)


@optimized_for_cpu
def _run_chunk_from_leaves(
    carry: Carry,
    leaves: list[PyTree],
    last_step: Array,
    first_row: Array,
    seconds: Array,
    *,
    static: StaticPart,
    plan: Plan,
) -> Carry:
    """`run_chunk`, where problem, solver and settings come as array leaves and a static part."""
    problem, solver, settings = static.join(leaves)
    return run_chunk(carry, problem, solver, settings, plan, last_step, first_row, seconds)


compiled_run_chunk = AdaptiveEffortJit(_run_chunk_from_leaves, ("static", "plan"), donate="carry")
_matmul_heavy_run_chunk = MatmulHeavyJit(_run_chunk_from_leaves, ("static", "plan"), donate="carry")
_quick_run_chunk = QuickCompileJit(_run_chunk_from_leaves, ("static", "plan"), donate="carry")


def select_chunk_program(plan: Plan) -> BoundedCacheJit:
    """Return the compiled form of `run_chunk` whose compiler options suit the plan. It donates the carry."""
    if plan.is_mostly_products:
        return _matmul_heavy_run_chunk
    return _quick_run_chunk if plan.compile_quickly else compiled_run_chunk


@functools.partial(BoundedCacheJit, static=("static", "plan"))
def compiled_check_pause(leaves: list[PyTree], state: State, step: Array, *, static: StaticPart, plan: Plan) -> Array:
    """Ask the solver whether a run that seems stalled after `step` only pauses, and return the new status code.

    If it pauses, the count of checks with unchanged metrics starts again. If not, one more check follows before the
    run ends as stalled, since a pause may end with the next step.
    """
    problem, solver, settings = static.join(leaves)
    key = jax.random.fold_in(settings.key, step + 1) if plan.needs_key else None
    is_paused = solver.is_paused(problem, state, key=key)
    return jnp.where(is_paused, encode_status(Ending.RUNNING), LAST_CHANCE_CODE).astype(jnp.int32)


@functools.partial(BoundedCacheJit, static=("static",))
@optimized_for_cpu
def compiled_confirm_convergence(
    leaves: list[PyTree], carry: Carry, seconds: Array, *, static: StaticPart
) -> tuple[Array, Calls]:
    """Repeat the stopping test on all data, for a run that has converged by metrics estimated on a subsample.

    `static.join(leaves)` rebuilds the problem, the solver and the settings. Return the new status code, and the oracle
    calls that the loop has spent on measuring, including this evaluation.
    """
    problem, _, settings = static.join(leaves)
    state = carry.state
    dtype = trees.real_dtype(state.x)
    metrics, calls = evaluate_metrics(problem, state, dtype)

    solver_calls = true_counts_as_floats(state.calls, carry.overflows, dtype)
    loop_calls = counts_as_int32(carry.loop_calls + calls)

    # No step was taken, so there are no previous metrics to compare with, and the test for a stall is off.
    monitor = update_monitor(
        problem,
        settings,
        carry.monitor,
        state,
        solver_calls=solver_calls,
        loop_calls=loop_calls,
        metrics=metrics,
        previous_metrics=metrics,
        seconds=seconds,
        may_stall=False,
    )
    return monitor.code, loop_calls


@functools.partial(AdaptiveEffortJit, static=("static",), runs_once=True)
@optimized_for_cpu
def compiled_final_metrics(
    leaves: list[PyTree], state: PyTree, *, static: StaticPart
) -> tuple[dict[str, Array], PyTree, Calls]:
    """`evaluate_final_point`, where the problem comes as array leaves and a static part."""
    return evaluate_final_point(static.join(leaves)[0], state)


@functools.partial(AdaptiveEffortJit, static=("static",), runs_once=True)
@optimized_for_cpu
def compiled_subsample_metrics(
    leaves: list[PyTree], state: PyTree, *, static: StaticPart
) -> tuple[dict[str, Array], None, Calls]:
    """`evaluate_final_point` on the subsample of the records, for a problem without `aux`."""
    measures, calls = evaluate_metrics(static.join(leaves)[0], state, trees.real_dtype(state.x), uses_subsample=True)
    return measures, None, counts_as_int32(calls)
