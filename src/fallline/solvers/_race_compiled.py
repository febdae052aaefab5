"""A run of a race in the compiled loop, which pauses for the records."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Mapping

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.algorithms.solver import State
from ..core.arrays import trees
from ..core.arrays._arrays import is_finite
from ..core.objectives import model_state
from ..core.results.status import Ending
from ..core.running._job import accepts_run_options
from ..core.running.chunk import Carry, encode_status, state_has_metrics
from ..core.running.execution import RunExecutor
from ..core.running.loop import execute_run
from ..core.running.progress import Progress
from ..core.running.setup import RunSetup
from ._race_records import FinishedRun, Recorder, Reporter, to_columns

NO_RECORDS = 2**31 - 1  # as the interval of the loop's own records

_MIN_RECORDS = 20  # of a run over cheap minibatches, if that is more than one for each pass over the data

# A pass over so few entries of data in JAX, with so few products of an entry and a parameter, takes microseconds. That
# is less than a pause would add to the seconds.
_MAX_CHEAP_ENTRIES = 10_000
_MAX_CHEAP_PRODUCTS = 10**6


def choose_record_interval(setup: RunSetup, state: State, num_batches: float, *, is_in_jax: bool) -> int:
    """Choose the number of steps between the loop's own records, for a budget of so many minibatches.

    A costly pass over the data is left to the pauses, where its time does not count as training. But only the loop's
    own records notice a solver's own test, and the lowest value of a run on all data.
    """
    if state_has_metrics(setup.problem, state):
        return 1
    steps_per_pass = int(setup.settings.every)
    num_entries = sum(map(np.size, jax.tree.leaves(setup.problem)))
    is_cheap = num_entries <= min(_MAX_CHEAP_ENTRIES, _MAX_CHEAP_PRODUCTS / trees.flat_size(setup.x))
    if is_in_jax and is_cheap:
        batches_per_step = getattr(setup.solver, "local_steps", None) or 1  # A step may be a federated round.
        return max(1, int(np.fmin(steps_per_pass, num_batches / batches_per_step / _MIN_RECORDS)))
    is_judged_by_end = setup.problem.random or hasattr(state, "bytes_up")
    return NO_RECORDS if is_judged_by_end and state.done is None else steps_per_pass


def rebuild_point(setup: RunSetup, x: PyTree) -> PyTree:
    """Return the arrays `x` in the form of a run's start. A network gets its running statistics."""
    statistics = setup.problem.statistics(x) if model_state.has_running_statistics(setup.rebuild) else None
    return model_state.with_statistics(setup.rebuild(x), statistics)


class CompiledRun(RunExecutor):
    """One prepared run, whose points `export` turns into those of the user's metrics."""

    def __init__(self, setup: RunSetup, recorder: Recorder, export: Callable[[PyTree], PyTree]):
        super().__init__(setup, setup.problem.value)
        self._recorder = recorder
        self._export = export
        self._last_step = 0
        self._calls_for_records = 0
        recorder.is_only_record = self._record_interval == NO_RECORDS

    def run(self, report: Reporter) -> FinishedRun:
        """Take steps until the run ends."""
        recorder = self._recorder

        def show(progress: Progress) -> bool:
            latest = {name: recorder.rows[-1][name] for name in self.problem.measures}
            return report(progress.step, latest if recorder.is_only_record else progress.measures)

        @accepts_run_options
        def execute(**_: object) -> PyTree:
            return execute_run(self, time.perf_counter(), throw=False, is_key_secret=False)

        solution = execute(callback=show, progress=False)
        if solution.status.ending is not Ending.DIVERGED and recorder.rows[-1]["step"] < solution.steps:
            self._record(int(solution.steps), solution.state, solution.measures)

        trace = to_columns(recorder.rows)
        history = {name: trace[name] for name in solution.history} if recorder.is_only_record else solution.history
        calls = sum([self.problem.measuring] * self._calls_for_records, start=solution.calls)
        seconds = recorder.seconds + solution.compile_seconds
        return FinishedRun(dataclasses.replace(solution, history=history, calls=calls, seconds=seconds), trace)

    def _init_carry(self, x: PyTree) -> tuple[Carry, Array]:
        carry, first_record = super()._init_carry(x)
        if not self._recorder.rows:
            measures = dict(zip(self.plan.record, np.asarray(first_record), strict=True))
            self._record(0, carry.state, measures)
        return carry, first_record

    def _advance(self, carry: Carry, last_step: int, seconds: float = 0.0) -> Carry:
        """Run up to `last_step` or the next record. The stopping rules see only the time of training."""
        recorder = self._recorder
        first_step = int(carry.step)
        if first_step < self._last_step or last_step <= self._last_step:  # It repeats steps, after a divergence.
            return super()._advance(carry, last_step)

        with recorder.timing():
            carry = super()._advance(carry, min(last_step, recorder.find_next_stop(first_step)), recorder.seconds)
        self._last_step = step = int(carry.step)
        calls = jax.device_get(carry.state.calls)
        is_running = int(carry.monitor.code) <= Ending.RUNNING and step < self.steps
        if not (is_running and recorder.is_due(step, float(calls.cost(recorder.terms.prices)))):
            return carry

        measures, _, evaluations = self._evaluate_final_point(carry.state)
        self._calls_for_records += bool(evaluations.as_dict())
        code = encode_status(Ending.DIVERGED)
        if is_finite(measures):
            self._record(step, carry.state, measures)
            if not recorder.is_only_record:
                return carry
            code = encode_status(*recorder.find_ending(calls, measures))
        return eqx.tree_at(lambda carry: carry.monitor.code, carry, jnp.int32(code))

    def _record(self, step: int, state: State, measures: Mapping[str, PyTree]) -> None:
        values = {name: measures[name] for name in self.problem.measures}
        values |= {name: getattr(state, name) for name in ("bytes_up", "bytes_down") if hasattr(state, name)}
        self._recorder.add(step, state.calls, values, lambda: self._export(self._export_model(state)))
