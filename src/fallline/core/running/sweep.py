"""`sweep`: one problem with many solvers, keys and initial points at once.

All runs are vectorized into one compiled loop, so that a step of 64 runs costs little more than one of a
single run. A run that has ended keeps its state while the others continue.

The result of a run is bitwise independent of the others. `minimize` agrees with it up to rounding, because
the compiler may fuse a product and a sum (FMA) in one program and not in the other. Without FMA
(`XLA_FLAGS=--xla_cpu_max_isa=AVX`) the bits are equal too, on objectives without matrix products.
"""

from __future__ import annotations

import dataclasses
import functools
import math
import operator
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import closing
from itertools import zip_longest
from types import MappingProxyType
from typing import Any, cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..algorithms.solver import Solver, get_algorithm_ids, label_solvers, numbers_as_arrays
from ..arrays import trees
from ..compilation._bounded_jit import BoundedCacheJit
from ..compilation.debugging import allows_nonfinite
from ..errors import InputError
from ..objectives import model_state
from ..objectives.host_calls import reraising_callback_errors
from ..objectives.problem import Problem
from ..results.calls import Calls, true_counts_as_integers
from ..results.history import MAX_RECORDS, History
from ..results.records import format_table
from ..results.result import warn_if_diverged
from ..results.solution import Solution
from ..results.status import Ending, Status
from ..tracing._cpu_rewrites import optimized_for_cpu
from ..tracing.program import StaticPart
from . import pacing
from ._host_loop import HostLoop, ProgressView
from ._job import current_job
from .chunk import Carry, Plan, RunOutcome, Settings, finalize_run, init_carry, take_step
from .placement import move_data_to_device
from .progress import ProgressBar, check_progress_option, compile_clock
from .setup import RunSetup, as_random_key, prepare_run
from .stopping import StoppingRule

__all__ = ["Sweep", "check_metrics", "evaluate_user_metrics", "is_start_sampler", "minibatch_fraction", "sweep"]

_CHUNK_ENTRIES = 2**21  # numbers in the records of one chunk
_HISTORY_ENTRIES = 2**25  # numbers in the history of the whole sweep
_MIN_CHUNK_ROWS = 16  # with fewer records in a chunk, the calls of the compiled loop would cost more than its steps
_SETTINGS_AXES = Settings(0, None, None)  # type: ignore[arg-type]  # for `vmap`: only the key differs between runs


class Sweep(Solution):
    """The `Solution` of a sweep, with two more fields that have a number for each run.

    **Fields:**
    - `cost`: of the oracle calls that the method made itself, in gradients, as in a race; None where the problem
      has no cost weight for one of them.
    - `metrics`: by name, the value of each metric at the final point.
    """

    cost: Any = None
    metrics: dict[str, Any] = eqx.field(default_factory=dict)

    def _table(self) -> list[str]:
        """Extend each solver's line in the table by the medians of its cost and of the user's metrics."""
        columns = []
        for name, values in (("cost", self.cost), *self.metrics.items()):
            if values is not None:
                medians = np.median(np.reshape(values, (len(self.lanes), -1)), axis=1)
                columns.append([name, *(f"{median:.6g}" for median in medians)])

        added_lines = format_table(list(zip(*columns, strict=True)), text_columns=())
        return [f"{left}  {right}".rstrip() for left, right in zip_longest(super()._table(), added_lines, fillvalue="")]

    __repr__ = Solution.__repr__


@allows_nonfinite
def sweep(
    problem: Problem | Callable[..., Any],
    x0: PyTree | Callable[[Array], PyTree],
    solvers: Solver | Sequence[Solver],
    keys: Sequence[int] | Array | None = None,
    *,
    args: tuple = (),
    has_aux: bool = False,
    steps: int = 1000,
    stop: StoppingRule | None | str = "auto",
    record: Sequence[str] | None = None,
    every: int | None = None,
    metrics: Mapping[str, Callable[[PyTree], Any]] = MappingProxyType({}),
    progress: bool | str = "auto",
) -> Sweep:
    """Run every solver with every key at the same time. Each run ends by its own stopping rules.

    **Arguments:**
    - `problem`, `args`, `has_aux`, `steps`, `record`, `every`, `progress`: as for `minimize`.
    - `x0`: the initial point of all runs, or a function that makes one from the key of a run.
    - `solvers`: a solver, or several solvers that differ only in numeric options, such as the learning rate.
    - `keys`: seeds or keys, needed where solver or problem is random. Run `(i, j)` is
      `minimize(problem, x0(keys[j]), solvers[i], key=keys[j])`.
    - `stop`: as for `minimize`. The runs share one clock, so that a `time_limit` applies to the whole sweep, compiling
      included.
    - `metrics`: further numbers to show, by name: functions of a point, such as the accuracy on held-out data. They are
      tried once on the first initial point, and computed at the end of each run.

    **Returns:** a `Solution` whose arrays have the leading axes `(len(solvers), len(keys))`. The first axis is missing
    for a single solver, and the second axis is missing without `keys`.
    - `metrics` has the final metrics of each run, by name.
    - `cost` has the cost of the solver's oracle calls in each run, measured in gradients.
    - `history["step"]` is shared by all runs. The records after the end of a run are NaN.
    - A long sweep keeps only every second record, or every fourth, and so on. The last record is always kept. With up
      to about 4,000 runs, the record with each run's lowest value is kept too.

    The first Ctrl-C returns the current points. One warning counts the runs that have diverged.

    **Raises:** `InputError` before anything is compiled where an argument cannot be used.

    **Example:** Three learning rates with four random initial points each.

    ```pycon
    >>> import jax
    >>> import jax.numpy as jnp
    >>> import optax
    >>> import fallline as fl
    >>> solvers = [fl.optimizer(optax.sgd, learning_rate=rate) for rate in (0.001, 0.1, 1.0)]
    >>> runs = fl.sweep(lambda x: jnp.sum(x**2), lambda key: jax.random.normal(key, (2,)), solvers, keys=range(4))
    >>> print(runs.x.shape, runs.status.converged.mean(axis=1))
    (3, 4, 2) [0. 1. 0.]
    ```
    """
    start_time = time.perf_counter()
    check_progress_option(progress)
    solver_list = _list_solvers(solvers)
    key_list = _list_keys(keys)
    starts = _list_starts(x0, key_list, has_keys=keys is not None)

    # The first run stands for all in the checks and in tracing.
    setup = prepare_run(
        problem,
        x0=starts[0],
        solver=solver_list[0],
        key=key_list[0],
        args=args,
        has_aux=has_aux,
        steps=steps,
        stop=stop,
        record=record,
        every=every,
    )
    _check_can_vectorize(setup, solver_list)
    batch = _stack_runs(setup, solver_list, key_list, starts, is_training=model_state.accepts_training_mode(problem))
    check_metrics(metrics, setup)

    solver_axis = () if isinstance(solvers, Solver) else (len(solver_list),)
    key_axis = () if keys is None else (len(key_list),)
    shape = (*solver_axis, *key_axis)
    line_labels = _label_table_lines(solvers if isinstance(solvers, Solver) else solver_list, has_metrics=bool(metrics))

    title = f"{batch.num_runs} × {setup.solver.name}"
    with (
        reraising_callback_errors(),
        current_job(),
        closing(ProgressBar(title, setup.steps, progress, start_time)) as bar,
    ):
        result = batch.run(start_time, shape, title, progress)
        metric_values = _evaluate_final_points(metrics, result, setup, shape, bar)
    warn_if_diverged(result.status)

    # The printed result is a table with one line, or "lane", for each solver.
    return dataclasses.replace(result, lanes=line_labels, metrics=metric_values)


def _label_table_lines(solvers: Solver | list[Solver], *, has_metrics: bool) -> tuple[str, ...]:
    """Return a label for each line of the table that a sweep prints.

    Several solvers are labeled by the options in which they differ. A single solver gets a line only if there are
    metrics to show.
    """
    if not isinstance(solvers, Solver):
        return label_solvers(solvers)
    return (solvers.name,) if has_metrics else ()


def _list_solvers(solvers: Solver | Sequence[Solver]) -> list[Solver]:
    solver_list = [solvers] if isinstance(solvers, Solver) else _as_list("solvers", solvers)
    if not solver_list:
        raise InputError("solvers", got="none", expected="at least one solver")
    return solver_list


def _list_keys(keys: Sequence[int] | Array | None) -> list[Array | None]:
    """Convert the user's seeds or keys to a list of keys. Without any, each solver has one run, whose key is None."""
    if keys is None:
        return [None]
    key_list: list[Array | None] = [as_random_key(key, "the sweep") for key in _as_list("keys", keys)]
    if not key_list:
        raise InputError("keys", got="none", expected="at least one seed or key")
    return key_list


def _list_starts(x0: PyTree, keys: list[Array | None], *, has_keys: bool) -> list[PyTree]:
    """Return an initial point for each key: `x0` itself, or `x0(key)` if it is a function."""
    if not is_start_sampler(x0):
        return [x0] * len(keys)
    if not has_keys:
        raise InputError("keys", got=None, expected="seeds or keys: x0 is a function of a key")
    return [x0(key) for key in keys]


def _check_can_vectorize(setup: RunSetup, solvers: list[Solver]) -> None:
    """Refuse a sweep inside `jit` or `vmap`, a network with running statistics, and solvers that reject the problem."""
    if setup.plan.keep_last_finite:
        raise InputError(
            "sweep", got="a traced value", expected="a call outside jit and vmap; inside, use vmap of minimize"
        )
    if model_state.has_running_statistics(setup.rebuild):
        raise InputError(
            "x0", got="a network with running statistics", expected="one in evaluation mode; or use minimize"
        )
    for solver in solvers:
        solver.check(setup.problem, setup.x)


def _stack_runs(
    setup: RunSetup, solvers: list[Solver], keys: list[Array | None], starts: list[PyTree], *, is_training: bool
) -> _RunBatch:
    """Stack the solvers, keys and initial points along one leading axis, with a run for each solver and key.

    Each key has its own start. For the solvers A, B and the keys 0, 1, the runs are A0, A1, B0, B1. `is_training` says
    whether a network among the starts may be in training mode.
    """
    # Each solver is repeated in a row: A, A, B, B.
    array_solvers = [numbers_as_arrays(solver, setup.dtype) for solver in solvers]
    stacked_solvers = _stack("solvers", array_solvers, repeats=len(keys))

    # The starts and the keys are repeated as whole lists: 0, 1, 0, 1.
    points = []
    for start in starts:
        parameters, _rebuild = model_state.split_model_state(start, training=is_training)
        points.append(parameters)
    points_of_one_solver = _stack("x0", points, repeats=1)
    stacked_points = jax.tree.map(lambda leaf: jnp.concatenate([leaf] * len(solvers)), points_of_one_solver)

    stacked_keys = None
    is_random = setup.settings.key is not None
    if is_random:
        random_keys = cast(list[Array], keys)  # No key is None in a random run.
        stacked_keys = jnp.stack(random_keys * len(solvers))
    settings = dataclasses.replace(setup.settings, key=stacked_keys)
    return _RunBatch(setup, stacked_solvers, settings, stacked_points, count=len(solvers) * len(keys))


def _evaluate_final_points(
    metrics: Mapping[str, Callable[[PyTree], Any]],
    result: Sweep,
    setup: RunSetup,
    shape: tuple[int, ...],
    bar: ProgressBar,
) -> dict[str, np.ndarray]:
    """Evaluate the user's metrics at the final point of each run. Return an array of this `shape` for each metric."""
    if not metrics:
        return {}

    values_by_run = []
    for number, index in enumerate(np.ndindex(shape), start=1):
        bar.update(int(result.steps.max()), f"metrics of run {number} of {math.prod(shape)}")
        x = jax.tree.map(operator.itemgetter(index), result.state.x)
        values_by_run.append(evaluate_user_metrics(metrics, setup.rebuild(x)))
    return {name: np.reshape([values[name] for values in values_by_run], shape) for name in metrics}


def is_start_sampler(x0: object) -> bool:
    """Whether `x0` is a function that draws an initial point from a key.

    A model is callable too, but it is a pytree. So is a bound method of an Equinox module, which counts as a function.
    """
    return callable(x0) and (jax.tree_util.all_leaves([x0]) or hasattr(x0, "__self__"))


def check_metrics(metrics: object, setup: RunSetup) -> None:
    """Try the user's metrics on the initial point, so that no run is lost to one that cannot be used."""
    if not isinstance(metrics, Mapping) or not all(isinstance(n, str) and callable(f) for n, f in metrics.items()):
        raise InputError("metrics", got=repr(metrics), expected="a dictionary of functions of a point, by name")
    if metrics:
        evaluate_user_metrics(metrics, setup.rebuild(setup.x))


def evaluate_user_metrics(metrics: Mapping[str, Callable[[PyTree], Any]], x: PyTree) -> dict[str, float]:
    """Evaluate each metric at a point. An `InputError` names one that returns no real number."""
    values = {}
    for name, metric in metrics.items():
        value = metric(x)
        try:
            values[name] = float(value)
        except TypeError, ValueError:
            raise InputError(
                f"metrics[{name!r}]", got=trees.describe_array(value), expected="one real number as its result"
            ) from None
    return values


def minibatch_fraction(problem: Any) -> float:
    """Return the fraction of the data that is in one minibatch; 1 where the problem has no minibatches."""
    batch_size = getattr(problem, "batch_size", None)
    return 1.0 if batch_size is None else batch_size / problem.size


def _as_list(argument: str, items: Iterable[Any]) -> list[Any]:
    try:
        return list(items)
    except TypeError:
        raise InputError(argument, got=repr(items), expected="a sequence") from None


def _stack(argument: str, items: list[PyTree], repeats: int) -> PyTree:
    """Stack pytrees of equal structure on a new leading axis, repeating each pytree `repeats` times in a row.

    The `items` may differ only in their arrays and numbers. `argument` is their name in error messages.
    """
    splits = [StaticPart.split(item) for item in items]
    leaves_by_item, static_parts = zip(*splits, strict=True)
    if any(static != static_parts[0] for static in static_parts):
        expected = "ones that differ only in their numbers; use a separate sweep for each of the others"
        raise InputError(argument, got=f"{len(items)} of different structure", expected=expected)

    stacked_leaves = []
    for corresponding_leaves in zip(*leaves_by_item, strict=True):
        shapes_and_dtypes = {(np.shape(leaf), jnp.result_type(leaf)) for leaf in corresponding_leaves}
        if len(shapes_and_dtypes) > 1:
            expected = "the same shapes and dtypes in all runs"
            raise InputError(argument, got="arrays of different shapes or dtypes", expected=expected)
        stacked = jnp.stack([jnp.asarray(leaf) for leaf in corresponding_leaves])
        stacked_leaves.append(jnp.repeat(stacked, repeats, axis=0))
    return static_parts[0].join(stacked_leaves)


@functools.partial(BoundedCacheJit, static=("static", "plan"))
@optimized_for_cpu
def _init_all_runs(leaves: list[PyTree], xs: PyTree, *, static: StaticPart, plan: Plan) -> tuple[Carry, Array]:
    """Initialize all runs at their points `xs`, and return their stacked carries and first records."""
    problem, solver, settings = static.join(leaves)

    def start_one(solver: Solver, settings: Settings, x: PyTree) -> tuple[Carry, Array]:
        return init_carry(problem, solver, settings, x, plan, capacity=0)  # the records go to one table for all runs

    return jax.vmap(start_one, in_axes=(0, _SETTINGS_AXES, 0))(solver, settings, xs)


@functools.partial(BoundedCacheJit, static=("static", "plan"), donate=("carry", "table"))
@optimized_for_cpu
def _advance_all_runs(
    carry: Carry,
    table: Array,
    leaves: list[PyTree],
    step: Array,
    until: Array,
    first_record_number: Array,
    seconds: Array,
    *,
    static: StaticPart,
    plan: Plan,
) -> tuple[Carry, Array, Array]:
    """Advance all runs together from `step` to `until`, or until all runs have ended.

    **Arguments:**
    - `carry`: the states of all runs, stacked on a leading axis.
    - `table`: receives the records, in the shape (rows, runs, quantities). Row 0 gets record `first_record_number`.
    - `leaves`, `static`: the arrays and the static rest of the problem, the stacked solvers and the settings.
    - `seconds`: the run time that the stopping rules see.

    **Returns:** the new states of the runs, the table, and the step reached.
    """
    problem, all_solvers, all_settings = static.join(leaves)
    scratch_row = table.shape[0] - 1  # The last row receives the records that are not kept.

    def step_one(solver: Solver, settings: Settings, run: Carry, number: Array) -> tuple[Carry, Array, Array | None]:
        return take_step(run, problem, solver, settings, plan, number, seconds)

    # Each run has its own solver, key and state. The other settings and the step number are shared.
    step_all = jax.vmap(step_one, in_axes=(0, _SETTINGS_AXES, 0, None))

    def should_continue(loop_variables: tuple[Carry, Array, Array]) -> Array:
        runs, _, steps_taken = loop_variables
        return (steps_taken < until) & jnp.any(runs.monitor.is_running)

    def step_and_record(loop_variables: tuple[Carry, Array, Array]) -> tuple[Carry, Array, Array]:
        runs, old_table, steps_taken = loop_variables
        step_number = steps_taken + 1
        is_running = runs.monitor.is_running
        stepped_runs, records, keeps_record = step_all(all_solvers, all_settings, runs, step_number)

        # A run that has ended, or has no record at this step, gets NaN. `keeps_record` is None if all records are kept.
        has_record = is_running if keeps_record is None else is_running & keeps_record
        valid_records = jnp.where(has_record[:, None], records, jnp.nan)
        row = _find_record_row(step_number, all_settings, plan, first_record_number, scratch_row)
        new_table = jax.lax.dynamic_update_slice(old_table, valid_records[None], (row, jnp.int32(0), jnp.int32(0)))

        # A run that has ended keeps its state.
        new_runs = jax.tree.map(lambda new, old: _select_by_run(is_running, new, old), stepped_runs, runs)
        return new_runs, new_table, step_number

    return jax.lax.while_loop(should_continue, step_and_record, (carry, table, step))


def _find_record_row(step: Array, settings: Settings, plan: Plan, first_row: Array, scratch_row: int) -> Array:
    """Return the row of the table for the record of `step`, or `scratch_row` if this step is not recorded.

    Record number k belongs to step k · every, and goes to row k − `first_row`.
    """
    row_if_all_recorded = step - first_row
    if plan.record_each_step:
        return row_if_all_recorded
    is_due = jax.lax.rem(step, settings.every) == 0
    return jnp.where(is_due, jax.lax.div(step, settings.every) - first_row, scratch_row)


def _select_by_run(mask: Array, a: Array, b: Array) -> Array:
    """`jnp.where` with a mask along the leading axis."""
    return jnp.where(mask.reshape(mask.shape + (1,) * (a.ndim - 1)), a, b)


@functools.partial(BoundedCacheJit, static=("static",))
@optimized_for_cpu
def _finalize_all_runs(leaves: list[PyTree], carry: Carry, *, static: StaticPart) -> RunOutcome:
    """Evaluate the final point of each run, or its last finite one."""
    problem = static.join(leaves)[0]
    return jax.vmap(lambda carry: finalize_run(problem, carry))(carry)


class _RunBatch:
    """The `num_runs` runs of a sweep, with their solvers, settings and `initial_points` stacked on a leading axis."""

    def __init__(self, setup: RunSetup, solver: Solver, settings: Settings, xs: PyTree, count: int):
        self.setup = setup
        self.initial_points = xs
        self.num_runs = count
        self.plan = dataclasses.replace(setup.plan, keep_last_finite=True)
        self.leaves, self.static = StaticPart.split((move_data_to_device(setup.problem), solver, settings))
        self.record_size = count * max(len(self.plan.record), 1)  # numbers in one record of all runs

    def run(self, start_time: float, shape: tuple[int, ...], title: str, progress: bool | str) -> Sweep:
        """Execute all runs, and return their results with the leading axes `shape`.

        `start_time` is the `time.perf_counter()` at the start of the call, and `title` labels the progress bar.
        """
        compile_seconds_before = compile_clock.seconds
        carry, first_record = _init_all_runs(self.leaves, self.initial_points, static=self.static, plan=self.plan)
        history = self._new_history(np.asarray(first_record))

        final_carry, stop_reason = self._run_chunks(carry, history, start_time, title, progress)
        result = self._collect_results(final_carry, history, shape, stop_reason)

        seconds = time.perf_counter() - start_time
        compile_seconds = min(seconds, compile_clock.seconds - compile_seconds_before)
        return dataclasses.replace(result, seconds=seconds, compile_seconds=compile_seconds)

    def _run_chunks(
        self, carry: Carry, history: History, start_time: float, title: str, progress: bool | str
    ) -> tuple[Carry, Ending | None]:
        """Advance all runs in compiled chunks of steps, and add their records to `history`.

        **Returns:** the final loop state of all runs, and the reason for an early stop, such as Ctrl-C, or None.
        """
        setup = self.setup

        # A chunk writes its records as the rows of a table. One record has `record_size` numbers. Take as many records
        # as fit into `_CHUNK_ENTRIES` numbers, within a lower and an upper limit.
        records_per_chunk = max(_MIN_CHUNK_ROWS, min(_CHUNK_ENTRIES // self.record_size, pacing.MAX_RECORDS_PER_CHUNK))
        runner = _ChunkRunner(self, carry, records_per_chunk, start_time)

        # `pace` chooses the number of steps in a chunk from the measured speed. It is looked up for this compiled
        # program, which is identified by its static arguments (`static`, `plan`) and the shapes of its arrays.
        input_shapes = trees.shapes_and_dtypes((self.leaves, self.initial_points))
        pace = pacing.get_chunk_pace(self.static, self.plan, input_shapes)
        pace.plan_first_chunk()

        chunks = pacing.iterate_chunks(
            runner.advance,
            step=0,
            steps=setup.steps,
            every=int(setup.settings.every),
            max_rows=records_per_chunk,
            history=history,
            pace=pace,
        )

        def take_chunk() -> None:
            next(chunks)

        with HostLoop(title, setup.steps, runner.view_progress, display_options={"progress": progress}) as loop:
            loop.run(take_chunk, runner.is_running)
        return runner.carry, loop.stop_reason

    def _new_history(self, first_record: np.ndarray) -> History:
        """Start a history whose memory is bounded, however many runs there are."""
        max_records = max(pacing.MAX_RECORDS_PER_CHUNK, min(MAX_RECORDS, _HISTORY_ENTRIES // self.record_size))
        # Each run may need one more record, that of its lowest value.
        can_keep_best = self.num_runs * self.record_size <= _HISTORY_ENTRIES
        best_column = self.plan.best_metric_column(self.setup.problem) if can_keep_best else None
        return History(first_record[None], best_column, max_records)

    def _collect_results(
        self, carry: Carry, history: History, shape: tuple[int, ...], stop_reason: Ending | None
    ) -> Sweep:
        """Evaluate the final point of each run, and return all results with the axis of runs reshaped to `shape`.

        `stop_reason` is the reason for which the whole sweep was cut short, such as Ctrl-C, or None.
        """

        def reshape_runs(tree: PyTree) -> PyTree:
            return jax.tree.map(lambda leaf: leaf.reshape(shape + leaf.shape[1:]), tree)

        setup = self.setup

        outcome = _finalize_all_runs(self.leaves, carry, static=self.static)
        endings = np.array(outcome.ending)

        # A run that was cut short has been reported as reaching the step limit. Give it the real reason.
        if stop_reason:
            was_cut_short = (endings == Ending.STEP_LIMIT) & ~_find_ended_runs(carry)
            endings[was_cut_short] = stop_reason

        steps = reshape_runs(np.asarray(carry.step))

        status = Status(
            code=reshape_runs(endings),
            step=steps,
            test=reshape_runs(np.asarray(outcome.rule_index)),
            rule_descriptions=setup.rule_descriptions,
            solver=setup.solver.name,
            algorithm_ids=get_algorithm_ids(setup.solver),
        )

        # The table has the shape (records, runs, quantities).
        record_numbers, table = history.numbers_and_rows()
        history_by_name = {name: reshape_runs(table[:, :, i].T) for i, name in enumerate(self.plan.record)}
        history_by_name["step"] = record_numbers * int(setup.settings.every)

        total_calls, solver_cost = self._count_calls(outcome)
        return Sweep(
            x=setup.rebuild(reshape_runs(outcome.state.x)),
            measures=reshape_runs(outcome.metrics),  # the problem's own metrics, such as the value
            status=status,
            steps=steps,
            history=history_by_name,
            calls=jax.tree.map(np.asarray, reshape_runs(total_calls)),
            state=reshape_runs(outcome.state),
            aux=reshape_runs(outcome.aux),
            cost=reshape_runs(solver_cost),
        )

    def _count_calls(self, outcome: RunOutcome) -> tuple[Calls, np.ndarray | None]:
        """Return the total oracle calls of each run, and the cost of the solver's calls in each run.

        The cost is None if the solver has called an oracle that has no price.
        """
        problem = self.setup.problem

        # The solver's 32-bit counters may have overflowed, so its calls are corrected before the other calls are added.
        solver_calls = true_counts_as_integers(outcome.state.calls, outcome.overflows)
        total_calls = solver_calls + _count_calls_for_metrics(outcome)

        are_all_priced = solver_calls.counts.keys() <= problem.prices.keys()
        if not are_all_priced:
            return total_calls, None
        cost = solver_calls.cost(problem.prices, minibatch_fraction(problem))
        return total_calls, np.zeros(self.num_runs) + cost  # The sum broadcasts the cost to all runs.


class _ChunkRunner:
    """Runs the compiled loop of a sweep chunk by chunk, and holds the state of all runs in between."""

    def __init__(self, batch: _RunBatch, carry: Carry, records_per_chunk: int, start_time: float):
        """Start at step 0 with the states `carry`."""
        self.carry = carry
        self._step = 0
        self._batch = batch
        self._start_time = start_time

        # The table holds the records of one chunk. Its extra last row receives the records that are not kept.
        table_shape = (records_per_chunk + 1, batch.num_runs, len(batch.plan.record))
        self._table = jnp.full(table_shape, jnp.nan, batch.setup.dtype)

    def advance(self, last_step: int, first_record_number: int) -> tuple[int, np.ndarray]:
        """Advance all runs of the sweep up to `last_step`, in one call of the compiled loop.

        The metrics of the recorded steps are written to a table. Its row 0 gets the record with the number
        `first_record_number`. Return the step reached and a copy of that table.
        """
        batch = self._batch
        seconds = np.asarray(time.perf_counter() - self._start_time, batch.setup.dtype)

        self.carry, self._table, reached_step = _advance_all_runs(
            self.carry,
            self._table,
            batch.leaves,
            np.int32(self._step),
            np.int32(last_step),
            np.int32(first_record_number),
            seconds,
            static=batch.static,
            plan=batch.plan,
        )
        self._step = int(reached_step)
        return self._step, np.array(self._table)

    def is_running(self) -> bool:
        """Tell whether steps are left and some run has not ended."""
        return self._step < self._batch.setup.steps and self._count_ended() < self._batch.num_runs

    def view_progress(self) -> ProgressView:
        """Describe the sweep for the progress bar."""
        return ProgressView(self._step, note=f"{self._count_ended()} of {self._batch.num_runs} runs have ended")

    def _count_ended(self) -> int:
        return int(np.sum(_find_ended_runs(self.carry)))


def _find_ended_runs(carry: Carry) -> np.ndarray:
    """Return the mask of the runs that have ended. Only the status code of such a run is positive."""
    return np.asarray(carry.monitor.code) > Ending.RUNNING


def _count_calls_for_metrics(outcome: RunOutcome) -> Calls:
    """Return the oracle calls that evaluated the metrics: all calls minus the solver's calls.

    Both counts have 32 bits and overflow together, so their difference is correct.
    """
    all_counts = outcome.calls.counts
    solver_counts = outcome.state.calls.counts
    metric_counts = {oracle: np.asarray(count - solver_counts.get(oracle, 0)) for oracle, count in all_counts.items()}
    return Calls(**metric_counts)
