"""The compiled part of the loop: one `while_loop` over a solver's steps, with its records and stopping rules.

The loop runs in chunks of many steps, and the host is active between two chunks. All that a step passes to the next
one is a single pytree, donated whole; the host reads only a few scalars and one small array of records from it.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
from operator import attrgetter
from typing import Any, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, PyTree

from ..algorithms.solver import Solver, State, init_solver_state
from ..arrays import trees
from ..objectives._epochs import visiting_epochs
from ..objectives.problem import Problem
from ..results.calls import Calls, count_overflows, counts_as_int32, true_counts_as_floats
from ..results.status import NO_STOPPING_RULE, Ending
from .placement import Shardings, constrain_shardings
from .stopping import OwnBudget, RunObservation, StoppingRule

__all__ = [
    "LAST_CHANCE_CODE",
    "RunOutcome",
    "update_monitor",
    "Carry",
    "Plan",
    "Settings",
    "decode_status",
    "encode_status",
    "evaluate_final_point",
    "evaluate_metrics",
    "finalize_run",
    "has_aux",
    "init_carry",
    "init_rule_state",
    "run_chunk",
    "state_has_metrics",
    "take_step",
]

_MAX_UNCHANGED_CHECKS = 100  # after so many checks in a row with exactly the same metrics, a run counts as stalled
LAST_CHANCE_CODE = -_MAX_UNCHANGED_CHECKS  # of a run with one check left; the count itself never stays there
_CODE_BASE = 16  # above every `Ending`: a run that ended has the code `ending + _CODE_BASE * (rule index + 1)`


class Monitor(eqx.Module):
    """What decides whether a run continues. `metrics` are the last ones, or None if the solver's state has them.

    `code` is positive once the run has ended, see `encode_status`. Until then it is minus the number of checks since
    the metrics last changed. Both are in one integer because XLA runs a separate kernel for each scalar of a loop.
    """

    code: Array
    rule_states: tuple[Any, ...]  # one for each stopping rule
    metrics: dict[str, Array] | None

    @property
    def is_running(self) -> Array:
        """Whether the run continues. Only the code of a run that has ended is positive."""
        return self.code <= Ending.RUNNING


class Carry(eqx.Module):
    """All that one step passes to the next."""

    state: Any
    step: Array
    monitor: Monitor
    loop_calls: Calls  # oracle calls for the loop's own measurements
    record_table: Array  # (capacity + 1, quantities): the records of this chunk; the last row takes what is not kept
    last_finite: Any  # the last point known to be finite, if `keep_last_finite`; else None
    overflows: Array  # of each of the solver's 32-bit counts of oracle calls


class Plan(eqx.Module):
    """What is fixed when a run is compiled.

    **Fields:**
    - `record`: the names of the recorded quantities; `record_each_step`: whether no step is without a record.
    - `needs_key`: whether the steps get random keys.
    - `keep_last_finite`: keep the last finite point in the carry. It is needed where the host cannot compute that
      point again after a divergence: inside `jit` or `vmap`, and in a sweep.
    - `compile_quickly`: the run is so short that compiling takes longer than computing.
    - `is_mostly_products`: see `Solver`.
    - `shardings`: those of the point's arrays, if it is sharded.
    - `uses_subsample`: records are measured on a subsample of the problem's rows. The result is measured on all of
      them, unless `estimates_result`.
    - `visits_epochs`: the minibatches of the steps are drawn without replacement.
    """

    record: tuple[str, ...] = eqx.field(static=True)
    needs_key: bool = eqx.field(static=True)
    keep_last_finite: bool = eqx.field(static=True)
    record_each_step: bool = eqx.field(static=True)
    compile_quickly: bool = eqx.field(static=True, default=False)
    is_mostly_products: bool = eqx.field(static=True, default=False, kw_only=True)
    shardings: Shardings = eqx.field(static=True, default=())
    uses_subsample: bool = eqx.field(static=True, default=False)
    estimates_result: bool = eqx.field(static=True, default=False)
    visits_epochs: bool = eqx.field(static=True, default=False)

    @property
    def is_inside_transformation(self) -> bool:
        """Whether the steps run inside `jit` or `vmap`, as in a sweep. Only such runs keep their last finite point."""
        return self.keep_last_finite

    def best_metric_column(self, problem: Problem) -> int | None:
        """The column of the records in which the lowest value is the best: the problem's first measure, if recorded."""
        first = problem.measures[0]
        return self.record.index(first) if first in self.record else None


class Settings(eqx.Module):
    """The random key, the steps between two records and the stopping rules: changing their numbers never recompiles."""

    key: Any
    every: Any
    rules: tuple[StoppingRule, ...]


def encode_status(ending: Ending, rule_index: int = NO_STOPPING_RULE) -> int:
    """Pack an ending and the index of the stopping rule that caused it into one integer."""
    return int(ending) + _CODE_BASE * (rule_index - NO_STOPPING_RULE)


def decode_status(code: Any) -> tuple[Any, Any]:
    """Unpack a code into the ending and the index of the stopping rule. A run that has not ended gives `RUNNING`."""
    code = np.maximum(code, 0) if isinstance(code, int) else jnp.maximum(code, 0)
    return code % _CODE_BASE, code // _CODE_BASE + NO_STOPPING_RULE


def has_aux(problem: Problem) -> bool:
    """Whether the user's function returns `(value, aux)`."""
    return getattr(problem, "has_aux", False)


def state_has_metrics(problem: Problem, state: State) -> bool:
    """Whether the state holds all of the problem's metrics at its point, so that they cost no oracle call."""
    return all(getattr(state, name, None) is not None for name in problem.measures)


def evaluate_metrics(
    problem: Problem, state: State, dtype: DTypeLike, *, uses_subsample: bool = False
) -> tuple[dict[str, Array], Calls]:
    """Return the problem's metrics at the state's point, and the oracle calls for them: none if the state has them.

    With `uses_subsample`, a large problem is evaluated on a subsample of its data.
    """
    if state_has_metrics(problem, state):
        return {name: getattr(state, name).astype(dtype) for name in problem.measures}, Calls()

    subsample = problem.subsample_for_records(state.x) if uses_subsample else None
    if subsample is None:
        return _compute_metrics(problem, state.x, dtype), problem.measuring
    small_problem, calls = subsample
    return _compute_metrics(small_problem, state.x, dtype), calls


def _compute_metrics(problem: Problem, x: PyTree, dtype: DTypeLike) -> dict[str, Array]:
    return {name: jnp.asarray(scalar).astype(dtype) for name, scalar in problem.measure(x).items()}


def _make_record(plan: Plan, state: State, solver_calls: Calls, metrics: dict[str, Array], dtype: DTypeLike) -> Array:
    """Collect the quantities named in `plan.record` into one row: metrics, counts of calls, and fields of the state."""
    available: dict[str, Any] = metrics | {f"calls.{oracle}": count for oracle, count in solver_calls.counts.items()}
    entries = [available[name] if name in available else attrgetter(name)(state) for name in plan.record]
    if not entries:
        return jnp.zeros(0, dtype)
    return jnp.stack([entry.astype(dtype) for entry in entries])


def update_monitor(
    problem: Problem,
    settings: Settings,
    monitor: Monitor,
    state: State,
    *,
    solver_calls: Calls,
    loop_calls: Calls,
    metrics: dict[str, Array],
    previous_metrics: dict[str, Array],
    seconds: Array,
    may_stall: bool = True,
) -> Monitor:
    """Decide whether the run ends at this state, and return a new monitor with the resulting status code.

    Four tests are applied in order: stalling, the stopping rules, the solver's own test, and divergence. A later test
    overrides an earlier test.

    **Arguments:**
    - `solver_calls`, `loop_calls`: the oracle calls made by the solver, and those made to evaluate the metrics.
    - `may_stall`: whether the run ends as stalled when the metrics stay exactly the same for a long time.
    """
    # A solver with its own test never counts as stalled, since it may keep a point for many steps.
    solver_is_done = state.done
    code = jnp.int32(encode_status(Ending.RUNNING))
    if solver_is_done is None and may_stall:
        # The previous status code also counts the checks without change: −n stands for n such checks in a row.
        code = _test_stalling(monitor.code, metrics, previous_metrics)

    lower_bound = problem.lower_bound
    observation = RunObservation(
        measures=metrics,
        lower_bound=None if lower_bound is None else jnp.asarray(lower_bound),
        calls=solver_calls + loop_calls,
        solver_calls=solver_calls,
        prices=problem.prices,  # the cost of one call of each oracle
        seconds=seconds,
    )
    code, new_rule_states = _apply_rules(settings.rules, observation, monitor.rule_states, code)

    # A solver that is done has either converged, or given up at a point that it cannot confirm ("uncertified").
    if solver_is_done is not None:
        solver_code = jnp.where(state.has_given_up, encode_status(Ending.UNCERTIFIED), encode_status(Ending.CONVERGED))
        code = jnp.where(solver_is_done, solver_code, code)
    code = jnp.where(trees.all_finite(metrics), code, encode_status(Ending.DIVERGED))

    # The next check compares with these metrics. They need no copy if the solver's state holds them.
    stored_metrics = None if state_has_metrics(problem, state) else metrics
    return Monitor(code.astype(jnp.int32), new_rule_states, stored_metrics)


def _test_stalling(previous_code: Array, metrics: dict[str, Array], previous_metrics: dict[str, Array]) -> Array:
    """Return the next status code, which is STALLED if the metrics have stayed unchanged for too many checks.

    While a run continues, the code −n means that the metrics were unchanged at the last n checks.
    """
    is_unchanged = functools.reduce(jnp.logical_and, [metrics[name] == previous_metrics[name] for name in metrics])
    running_code = jnp.where(is_unchanged, previous_code - 1, encode_status(Ending.RUNNING))
    return jnp.where(running_code <= -_MAX_UNCHANGED_CHECKS, encode_status(Ending.STALLED), running_code)


def _apply_rules(
    rules: tuple[StoppingRule, ...], observation: RunObservation, rule_states: tuple[PyTree, ...], code: Array
) -> tuple[Array, tuple[PyTree, ...]]:
    """Evaluate the stopping rules. Return the status code of the first that is met, or else `code`, and new states."""
    new_states = list(rule_states)
    for index in reversed(range(len(rules))):  # so that an earlier rule overrides a later one
        rule = rules[index]
        is_met, new_state = rule(observation, rule_states[index])
        ending = Ending.CONVERGED if rule.converges else Ending.BUDGET
        code = jnp.where(is_met, encode_status(ending, index), code)
        new_states[index] = trees.cast_like(new_state, rule_states[index])
    return code, tuple(new_states)


def init_rule_state(rule: StoppingRule, dtype: DTypeLike) -> PyTree:
    """Return the initial state of a stopping rule, with floats in the dtype of the run and integers in int32."""
    return jax.tree.map(lambda leaf: jnp.asarray(leaf, dtype if trees.is_floating(leaf) else jnp.int32), rule.init())


def init_carry(
    problem: Problem, solver: Solver, settings: Settings, x: PyTree, plan: Plan, capacity: int
) -> tuple[Carry, Array]:
    """Initialize the solver at `x`, and return the carry of the compiled loop and the record of step 0.

    The carry is all that one step passes to the next. A record is one row of the history, with the quantities that
    `plan.record` names. The carry has a table with room for `capacity` records.
    """
    dtype = trees.real_dtype(x)
    key = jax.random.fold_in(settings.key, 0) if plan.needs_key else None

    # The carry is donated to the compiled loop, so without the copy the caller's own arrays would be deleted.
    solver_state = init_solver_state(solver, problem, trees.copy_tree(x), key)
    state = constrain_shardings(solver_state, plan.shardings)

    # The oracle calls for the metrics are counted apart from the solver's calls.
    metrics, metric_calls = evaluate_metrics(problem, state, dtype, uses_subsample=plan.uses_subsample)
    loop_calls = counts_as_int32(metric_calls)

    # The run may end at step 0 already. The monitor holds the status code and the states of the stopping rules.
    monitor = _check_initial_point(problem, settings, state, metrics, loop_calls, dtype)

    # The table has one extra scratch row, to which the loop writes the steps that are not to be recorded.
    record_table = jnp.full((capacity + 1, len(plan.record)), jnp.nan, dtype)
    last_finite_point = trees.copy_tree(x) if plan.keep_last_finite else None
    overflow_counts = jnp.zeros(len(state.calls.counts), jnp.int32)  # one for each 32-bit counter of oracle calls
    carry = Carry(
        record_table=record_table,
        last_finite=last_finite_point,
        overflows=overflow_counts,
        step=jnp.int32(0),
        state=state,
        monitor=monitor,
        loop_calls=loop_calls,
    )
    return carry, _make_record(plan, state, state.calls, metrics, dtype)


def _check_initial_point(
    problem: Problem, settings: Settings, state: State, metrics: dict[str, Array], loop_calls: Calls, dtype: DTypeLike
) -> Monitor:
    """Initialize the stopping rules, and test whether the run ends at its initial state already.

    `loop_calls` are the oracle calls that the `metrics` have cost.
    """
    rule_states = tuple(init_rule_state(rule, dtype) for rule in settings.rules)

    # There are no previous metrics. NaN stands in for them, since it differs from every number and so signals no stall.
    no_metrics = {name: jnp.asarray(jnp.nan, dtype) for name in metrics}
    running_monitor = Monitor(jnp.int32(Ending.RUNNING), rule_states, metrics=None)
    return update_monitor(
        problem,
        settings,
        running_monitor,
        state,
        solver_calls=state.calls,
        loop_calls=loop_calls,
        metrics=metrics,
        previous_metrics=no_metrics,
        seconds=jnp.zeros((), dtype),
    )


def take_step(
    carry: Carry, problem: Problem, solver: Solver, settings: Settings, plan: Plan, step: Array, seconds: Array
) -> tuple[Carry, Array, Array | None]:
    """Take one step of the solver, and test whether the run ends there.

    **Arguments:**
    - `carry`: the loop's state after the previous step.
    - `step`: the number of the new step.
    - `seconds`: the run time that the stopping rules see.

    **Returns:** the new carry, the step's record for the history, and a flag that says whether to keep this record. The
    flag is None if every record is kept, which saves a test in the compiled loop.
    """
    dtype = trees.real_dtype(carry.state.x)
    state = _step_solver(carry.state, problem, solver, settings, plan, step)

    # The solver counts its oracle calls in 32 bits. Adding 2³² for each overflow gives the true counts.
    overflows = carry.overflows + count_overflows(carry.state.calls, state.calls)
    solver_calls = true_counts_as_floats(state.calls, overflows, dtype)

    # `is_record_due` is None if every step is recorded, and otherwise a traced boolean. `loop_calls` are the oracle
    # calls that all evaluations of the metrics have cost so far.
    is_record_due = None if plan.record_each_step else jax.lax.rem(step, settings.every) == 0
    monitor, loop_calls, metrics = _monitor_step(
        carry, problem, solver, settings, plan, state, solver_calls=solver_calls, is_due=is_record_due, seconds=seconds
    )
    new_carry = dataclasses.replace(
        carry, state=state, step=step, monitor=monitor, loop_calls=loop_calls, overflows=overflows
    )

    # If the minibatch loss is not finite, the run is marked as diverged, and this step's record is dropped.
    keeps_record = is_record_due
    if state.batch_value is not None:
        new_carry, keeps_record = _check_batch_loss(carry, new_carry, state.batch_value, plan, is_record_due)
    if plan.keep_last_finite:
        new_carry = _remember_finite_point(new_carry, problem, is_record_due)
    return new_carry, _make_record(plan, state, solver_calls, metrics, dtype), keeps_record


def _step_solver(state: State, problem: Problem, solver: Solver, settings: Settings, plan: Plan, step: Array) -> State:
    """Take step number `step` of the solver. The new state keeps the dtypes and shardings, as a compiled loop needs."""
    key = jax.random.fold_in(settings.key, step) if plan.needs_key else None
    with visiting_epochs(key, step, settings.key) if plan.visits_epochs else contextlib.nullcontext():
        new_state = solver.step(problem, state, key=key)
    _check_same_oracles(solver, state, new_state)
    return constrain_shardings(trees.cast_like(new_state, state), plan.shardings)


def _check_batch_loss(
    before: Carry, after: Carry, batch_loss: Array, plan: Plan, is_record_due: Array | None
) -> tuple[Carry, Array]:
    """Mark the run as diverged if the minibatch loss at the beginning of a step is not finite.

    `before` and `after` are the loop's states around the step. A step that began at such a loss is neither counted nor
    recorded. `is_record_due` is None if a record is due at every step.

    **Returns:** the corrected state after the step, and whether to keep the step's record.
    """
    began_finite = jnp.isfinite(batch_loss)
    code = jnp.where(began_finite, after.monitor.code, encode_status(Ending.DIVERGED)).astype(jnp.int32)
    monitor = dataclasses.replace(after.monitor, code=code)
    step = jnp.where(began_finite, after.step, before.step)
    keeps_record = began_finite if is_record_due is None else began_finite & is_record_due
    last_finite = select_tree(began_finite, before.state.x, before.last_finite) if plan.keep_last_finite else None
    return dataclasses.replace(after, monitor=monitor, step=step, last_finite=last_finite), keeps_record


def _remember_finite_point(carry: Carry, problem: Problem, is_record_due: Array | None) -> Carry:
    """Store the current point as the fallback after a divergence, if its metrics are known to be finite.

    Unless the solver's state holds the metrics, they are evaluated only when a record is due. `is_record_due` is None
    if a record is due at every step.
    """
    is_known_finite = carry.monitor.code != encode_status(Ending.DIVERGED)
    if is_record_due is not None and not state_has_metrics(problem, carry.state):
        is_known_finite = is_known_finite & is_record_due
    return dataclasses.replace(carry, last_finite=select_tree(is_known_finite, carry.state.x, carry.last_finite))


def _check_same_oracles(solver: Solver, old_state: State, new_state: State) -> None:
    """Refuse a step that counts an oracle which `init` did not, since a compiled loop needs a fixed structure."""
    new_oracles = new_state.calls.counts.keys() - old_state.calls.counts.keys()
    if new_oracles:
        name = min(new_oracles)
        raise TypeError(f"{solver.name}.step counts the oracle {name!r}: let its init begin with Calls({name}=0)")


def _monitor_step(
    carry: Carry,
    problem: Problem,
    solver: Solver,
    settings: Settings,
    plan: Plan,
    state: State,
    solver_calls: Calls,
    is_due: Array | None,
    seconds: Array,
) -> tuple[Monitor, Calls, dict[str, Array]]:
    """Evaluate the metrics at the new `state` after a step from `carry`, and test whether the run ends there.

    If the solver's state holds the metrics, every step is tested. Otherwise the metrics cost oracle calls, so only the
    recorded steps are tested.

    `is_due` says whether this step is recorded. It is None if every step is recorded.

    **Returns:** the new monitor, the total oracle calls that the loop has spent on metrics, and the latest metrics.
    """
    dtype = trees.real_dtype(state.x)
    may_stall = _can_detect_stall(solver, state, plan)
    previous_metrics = _read_last_metrics(problem, carry, dtype)
    check_termination = functools.partial(
        update_monitor,
        problem,
        settings,
        carry.monitor,
        state,
        solver_calls=solver_calls,
        previous_metrics=previous_metrics,
        seconds=seconds,
        may_stall=may_stall,
    )
    if state_has_metrics(problem, state):
        metrics, _ = evaluate_metrics(problem, state, dtype)
        return check_termination(metrics=metrics, loop_calls=carry.loop_calls), carry.loop_calls, metrics

    def evaluate_and_check() -> tuple[Monitor, Calls]:
        metrics, calls = evaluate_metrics(problem, state, dtype, uses_subsample=plan.uses_subsample)
        loop_calls = counts_as_int32(carry.loop_calls + calls)
        return check_termination(metrics=metrics, loop_calls=loop_calls), loop_calls

    if is_due is None:
        monitor, loop_calls = evaluate_and_check()
    else:
        should_test_now = is_due
        if plan.uses_subsample or any(isinstance(rule, OwnBudget) for rule in settings.rules):
            # A run could overshoot a budget of oracle calls between two records. That matters with a subsample, whose
            # records are rare, and in a race. So also test the run as soon as that budget is spent.
            observation = RunObservation(
                measures=previous_metrics,
                lower_bound=None,
                calls=solver_calls + carry.loop_calls,
                solver_calls=solver_calls,
                prices=problem.prices,
                seconds=seconds,
            )
            should_test_now = _is_due_or_over_budget(is_due, settings.rules, observation)
        monitor, loop_calls = jax.lax.cond(
            should_test_now, evaluate_and_check, lambda: (carry.monitor, carry.loop_calls)
        )

    latest_metrics = monitor.metrics or {}
    return monitor, loop_calls, latest_metrics


def _can_detect_stall(solver: Solver, state: State, plan: Plan) -> bool:
    """Tell whether metrics that stay unchanged may end the run as stalled.

    Some solvers keep their point fixed on purpose, as during a burn-in. Python code tells such a pause from a stall,
    but no Python code can run inside `jit` or `vmap`.
    """
    if plan.is_inside_transformation:
        return not solver.may_pause(state)
    return True


def _read_last_metrics(problem: Problem, carry: Carry, dtype: DTypeLike) -> dict[str, Array]:
    """Return the latest metrics without any oracle call. Either the monitor or the solver's state holds them."""
    metrics = carry.monitor.metrics
    if metrics is None:
        metrics, _ = evaluate_metrics(problem, carry.state, dtype)
    return metrics


def _is_due_or_over_budget(is_due: Array, rules: tuple[StoppingRule, ...], observation: RunObservation) -> Array:
    """Tell whether a record is due, or whether any stopping rule that limits the oracle calls is met."""
    for rule in rules:
        is_over_budget = False
        if rule.counts_calls:
            is_over_budget, _ = rule(observation, ())  # Such a rule has no state.
        is_due |= is_over_budget
    return is_due


def run_chunk(
    carry: Carry,
    problem: Problem,
    solver: Solver,
    settings: Settings,
    plan: Plan,
    last_step: Array,
    first_row: Array,
    seconds: Array,
) -> Carry:
    """Run steps in one `while_loop` until step number `last_step` or the end of the run, and return the new carry.

    Every `settings.every` steps, a record of the metrics is written to `carry.record_table`. The record of step t has
    the number t / every.

    **Arguments:**
    - `plan`: the options that are fixed at compile time. `plan.record_each_step` says that every step is recorded.
    - `first_row`: the number of the record that goes to row 0 of the table.
    - `seconds`: the run time that the stopping rules see.
    """
    # Every step writes a record, since that is cheaper than a branch. A record that is not to be kept goes to the last
    # row of the table, which is never read.
    scratch_row = carry.record_table.shape[0] - 1

    def should_continue(carry: Carry) -> Array:
        return (carry.step < last_step) & carry.monitor.is_running

    def step_and_record(carry: Carry) -> Carry:
        step = carry.step + 1
        new_carry, record, keeps_record = take_step(carry, problem, solver, settings, plan, step, seconds)

        record_number = step if plan.record_each_step else jax.lax.div(step, settings.every)
        row = record_number - first_row

        # `keeps_record` is a traced boolean, or None if every record is kept.
        if keeps_record is not None:
            row = jnp.where(keeps_record, row, scratch_row)
        table = jax.lax.dynamic_update_slice(new_carry.record_table, record[None], (row, jnp.int32(0)))
        return dataclasses.replace(new_carry, record_table=table)

    return jax.lax.while_loop(should_continue, step_and_record, carry)


def select_tree(condition: Array, a: PyTree, b: PyTree) -> PyTree:
    """Return the pytree `a` where the scalar `condition` is true, else `b`."""
    return jax.tree.map(lambda a, b: jnp.where(condition, a, b), a, b)


def evaluate_final_point(problem: Problem, state: State) -> tuple[dict[str, Array], PyTree, Calls]:
    """Return the problem's metrics at the final point, the user's `aux` there, and the oracle calls for both."""
    metrics, calls = evaluate_metrics(problem, state, trees.real_dtype(state.x))
    if has_aux(problem):
        calls = calls + Calls(value=1)
    return metrics, problem.aux(state.x), counts_as_int32(calls)


class RunOutcome(NamedTuple):
    """The result of a run without the host. `rule_index` indexes the stopping rules."""

    state: PyTree
    metrics: dict[str, Array]
    aux: PyTree
    calls: Calls
    ending: Array
    rule_index: Array
    overflows: Array


def finalize_run(problem: Problem, carry: Carry) -> RunOutcome:
    """Turn the carry of a finished loop into the run's outcome: its final state, metrics, oracle calls and ending.

    If the run has diverged, the final point is replaced by the last finite point, which the carry has kept.
    """
    final_metrics, final_aux, final_calls = evaluate_final_point(problem, carry.state)

    # One branch of the `cond` below adds the calls of the metrics. Both branches must return counters for the same
    # oracles, so add any missing counter now, at 0.
    cost_of_metrics = problem.measuring
    zero_counts = dict.fromkeys(cost_of_metrics.counts, 0)
    final_calls = final_calls + Calls(**zero_counts)

    # A loop that has finished while its status is still RUNNING has reached the step limit.
    loop_ending, rule_index = decode_status(carry.monitor.code)
    ending = jnp.where(loop_ending == Ending.RUNNING, Ending.STEP_LIMIT, loop_ending)
    has_diverged = (ending == Ending.DIVERGED) | ~trees.all_finite(final_metrics)
    x = select_tree(has_diverged, carry.last_finite, carry.state.x)

    def evaluate_last_finite() -> tuple[dict[str, Array], PyTree, Calls]:
        # Compute the metrics anew, since any that the state holds belong to the point that is not finite.
        metrics = _compute_metrics(problem, x, trees.real_dtype(x))
        return metrics, problem.aux(x), counts_as_int32(final_calls + cost_of_metrics)

    def keep_final() -> tuple[dict[str, Array], PyTree, Calls]:
        return final_metrics, final_aux, counts_as_int32(final_calls)

    metrics, aux, calls_after_loop = jax.lax.cond(has_diverged, evaluate_last_finite, keep_final)
    calls_in_loop = carry.state.calls + carry.loop_calls  # made by the solver, and for the records
    return RunOutcome(
        state=eqx.tree_at(lambda state: state.x, carry.state, x),
        metrics=metrics,
        aux=aux,
        calls=calls_in_loop + calls_after_loop,
        ending=jnp.where(has_diverged, Ending.DIVERGED, ending),
        rule_index=rule_index,
        overflows=carry.overflows,
    )
