"""`RunExecutor`: the execution of one prepared run.

The compiled loop runs in chunks of about a third of a second (`pacing`). Each chunk is a step of the host loop.
Inside `jit` or `vmap` the same loop runs as one `while_loop` without the host.
"""

from __future__ import annotations

import dataclasses
import functools
import time
from collections.abc import Callable, Mapping
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..._stored.byte_counts import MEAN_BYTES_FIELD
from ..algorithms.solver import Solver, State, get_algorithm_ids
from ..arrays import trees
from ..arrays._arrays import is_finite
from ..arrays.memory import check_fits_in_memory
from ..checkpoints.checkpoint import CheckpointManager
from ..checkpoints.resume import VerifiedCheckpoint
from ..checkpoints.run_identity import build_identity_header
from ..checkpoints.saved_run import SavedRun
from ..compilation.debugging import rerun_with_nan_debugging
from ..errors import InputError
from ..objectives import model_state
from ..objectives.oracles import with_functions_as_handles
from ..results.calls import DEFAULT_ORACLE_COSTS, Calls, saturate_overflowed_counts, true_counts_as_integers
from ..results.history import History
from ..results.solution import Solution
from ..results.status import NO_STOPPING_RULE, Ending, Status
from ..tracing.program import StaticPart
from . import pacing
from ._host_loop import HostLoop, ProgressView
from ._programs import (
    compile_in_parallel,
    compiled_check_pause,
    compiled_confirm_convergence,
    compiled_final_metrics,
    compiled_init_carry,
    compiled_run,
    compiled_subsample_metrics,
    select_chunk_program,
)
from .chunk import LAST_CHANCE_CODE, Carry, decode_status, encode_status, evaluate_metrics, has_aux, state_has_metrics
from .hosts import ProcessTeam, is_sharded
from .placement import move_data_to_device, shardings_of
from .progress import compile_clock
from .setup import RunSetup

__all__ = ["RunExecutor", "copy_to_device"]

_SNAPSHOT_SECONDS = 3.0  # between copies of the state, which bounds the work that is repeated after a divergence


@dataclasses.dataclass
class _HostState:
    """What the host keeps between two chunks of a run."""

    carry: Carry
    history: History
    step: int
    start_time: float  # `time.perf_counter()` at the start of the call
    earlier_seconds: float  # the run time before the checkpoint from which this call continues
    agreed_seconds: float = 0.0  # the run time that stopping rules see, the same in all processes
    snapshot: Carry | None = None  # a recent finite state, from which steps are repeated after a divergence
    snapshot_time: float = 0.0
    checkpoint_calls: Calls = dataclasses.field(default_factory=Calls)  # to check that a saved point is finite
    final_metrics: dict[str, Array] | None = None

    @property
    def status_code(self) -> int:
        """The status code, see `Monitor`."""
        return int(self.carry.monitor.code)

    def run_seconds(self) -> float:
        """Return the run time so far, that of earlier calls included."""
        return time.perf_counter() - self.start_time + self.earlier_seconds


class RunExecutor:
    """One call of `minimize` with checked inputs. `plain_objective` is the user's objective, which JAX can debug."""

    def __init__(self, setup: RunSetup, plain_objective: Callable[[PyTree], Any]):
        """Store a prepared run, after placing its data on the device.

        `plain_objective` is the user's objective as a plain Python function, which is called again after a divergence
        if `jax.debug_nans` is on.
        """
        plan = dataclasses.replace(setup.plan, shardings=shardings_of(setup.x))

        # Outside of `jit` and `vmap`, the compiled loop is called many times, and each call would copy NumPy data anew.
        problem = setup.problem if plan.is_inside_transformation else move_data_to_device(setup.problem)

        self.setup = dataclasses.replace(setup, plan=plan, problem=problem)

        # `self.setup` keeps the user's functions, which identify a checkpoint. A caller's `jit` must hold them too.
        loop_problem = problem if plan.is_inside_transformation else with_functions_as_handles(problem)
        self.loop_arguments = loop_problem, setup.solver, setup.settings
        self.problem, self.solver, self.settings = self.loop_arguments
        self.plan = plan
        self.plain_objective = plain_objective
        self.x = setup.x
        self.rebuild = setup.rebuild  # converts arrays like `x` to the type of the user's x0
        self.steps = setup.steps
        self.rule_names = setup.rule_descriptions
        self.dtype = setup.dtype

    def run_inside_jit(self) -> Solution:
        """Execute the whole run as one `while_loop`, as `jit` and `vmap` require."""
        has_time_limit = any("seconds" in rule.needs for rule in self.settings.rules)
        if has_time_limit:
            raise InputError("stop", got="time_limit", expected="a rule that needs no clock, inside jit or vmap")

        # The steps 0, every, 2 · every, ... are recorded in a table, which must be allocated in advance. It has a
        # column for each name in `plan.record`.
        every = self._record_interval
        num_records_after_start = self.steps // every
        num_records = num_records_after_start + 1
        nbytes = num_records * len(self.plan.record) * self.dtype.itemsize
        check_fits_in_memory("steps", self.steps, nbytes, f"fewer steps, or a larger interval than {every=}")

        # The problem, the solver and the settings are passed as their arrays (`leaves`) and their static rest. `rows`
        # does not count the record of step 0.
        leaves, static = self.leaves_and_static
        outcome, final_step, records = compiled_run(
            leaves, self.x, static=static, plan=self.plan, steps=self.steps, rows=num_records_after_start
        )
        history = {name: records[:, i] for i, name in enumerate(self.plan.record)}
        history["step"] = jnp.arange(num_records) * every

        status = Status(
            code=outcome.ending,
            step=final_step,
            test=outcome.rule_index,
            rule_descriptions=self.rule_names,
            solver=self.solver.name,
            algorithm_ids=get_algorithm_ids(self.solver),
        )
        model = self._export_model(outcome.state)

        # The solver's 32-bit counters of oracle calls may have overflowed. Report the largest int32 for such a count.
        total_calls = saturate_overflowed_counts(
            outcome.calls, solver_calls=outcome.state.calls, overflows=outcome.overflows
        )
        return Solution(
            x=model,
            measures=outcome.metrics,
            status=status,
            steps=final_step,
            history=history,
            calls=total_calls,
            state=outcome.state,
            aux=outcome.aux,
        )

    def run_in_chunks(self, start_time: float) -> Solution:
        """Execute the run in compiled chunks of steps, and return its solution.

        Between chunks, Python (the host) shows progress, saves checkpoints and reacts to Ctrl-C. If there is a
        checkpoint, the run continues from it. `start_time` is the `time.perf_counter()` at the start of the call.
        """
        compile_seconds_before = compile_clock.seconds

        pace = self._compile_and_get_pace()

        # If the point or an array of the problem, solver or settings is spread over processes, these must act together.
        leaves, _ = self.leaves_and_static
        processes = ProcessTeam((leaves, self.x))

        # These two callbacks use variables that are assigned in the `with` block below, before either is called.
        def view_progress() -> ProgressView:
            return self._progress_view(host_state)

        def save_checkpoint() -> None:
            self._save(host_state, loop)

        with HostLoop(self.solver.name, self.steps, view_progress, hosts=processes) as loop:
            checkpoint_manager = loop.enable_checkpoints(lambda: build_identity_header(self.setup), save_checkpoint)
            resumed = self._load_checkpoint(checkpoint_manager, loop)
            host_state = self._init_host_state(resumed, start_time)
            self._run_chunks(host_state, loop, processes, pace)

        # If Ctrl-C, the callback or the time limit has stopped the loop, that reason replaces the run's own status.
        status_code = encode_status(loop.stop_reason) if loop.stop_reason else host_state.status_code
        return self._finalize(host_state, loop, resumed, status_code, compile_seconds_before)

    def _init_host_state(self, resumed: VerifiedCheckpoint | None, start_time: float) -> _HostState:
        """Return the run's state before the first chunk, restored from the checkpoint `resumed` if there is one."""
        carry, history, earlier_seconds = self._restore_or_start(resumed)
        step = int(carry.step)
        if step > self.steps:
            expected = f"at least {step}, the steps already taken in the checkpoint"
            raise InputError("steps", got=self.steps, expected=expected)
        return _HostState(carry, history, step=step, start_time=start_time, earlier_seconds=earlier_seconds)

    @property
    def _record_interval(self) -> int:
        """The number of steps between two records."""
        return int(self.settings.every)

    def _compile_and_get_pace(self) -> pacing.ChunkPace:
        """Compile the run's programs unless an earlier run has used them, and return what is known of their speed."""
        leaves, static = self.leaves_and_static
        _, static_with_functions = StaticPart.split(self.setup.loop_arguments)  # They decide how long a step takes.
        pace = pacing.get_chunk_pace(static_with_functions, self.plan, trees.shapes_and_dtypes((leaves, self.x)))
        if pace.seconds_per_step is None and self.steps:
            with compile_clock.in_parallel():
                compile_in_parallel(
                    leaves, self.x, static=static, plan=self.plan, capacity=pacing.MAX_RECORDS_PER_CHUNK
                )
        return pace

    def _load_checkpoint(
        self, checkpoint_manager: CheckpointManager | None, loop: HostLoop
    ) -> VerifiedCheckpoint | None:
        """Read and verify the latest checkpoint, if there is one."""
        saved = None if checkpoint_manager is None else checkpoint_manager.load()
        if checkpoint_manager is None or saved is None:
            return None

        resumed = self._verify_checkpoint(saved, checkpoint_manager.run_header)
        if loop.metrics is not None:
            loop.metrics.restore(saved.about)
        return resumed

    def _is_running(self, host_state: _HostState) -> bool:
        return host_state.status_code <= Ending.RUNNING and host_state.step < self.steps

    def _is_evaluated(self, host_state: _HostState) -> bool:
        """Whether the compiled loop has computed the metrics of the current point, and so has seen if it is finite."""
        return state_has_metrics(self.problem, host_state.carry.state) or host_state.step % self._record_interval == 0

    def _run_chunks(
        self, host_state: _HostState, loop: HostLoop, processes: ProcessTeam, pace: pacing.ChunkPace
    ) -> None:
        """Run compiled chunks of steps until the run ends or is stopped, and update `host_state` in place.

        `loop.run` calls `take_chunk` repeatedly. Each call advances the iterator `chunks`, which runs
        `pace.chunk_steps` steps through `advance` and adds their records to the history.
        """

        def advance(last_step: int, _first_record_number: int) -> tuple[int, np.ndarray]:
            """Run up to `last_step`, and return the step reached and the table of the chunk's records."""
            host_state.carry = self._advance(host_state.carry, last_step, seconds=host_state.agreed_seconds)
            return int(host_state.carry.step), np.array(host_state.carry.record_table)

        _prepare_first_chunk(host_state, processes, pace)
        chunks = pacing.iterate_chunks(
            advance,
            step=host_state.step,
            steps=self.steps,
            every=self._record_interval,
            max_rows=pacing.MAX_RECORDS_PER_CHUNK,
            history=host_state.history,
            pace=pace,
        )

        def take_chunk() -> None:
            if loop.metrics is not None:
                steps_until_metrics = loop.metrics.every - host_state.step % loop.metrics.every
                pace.chunk_steps = min(pace.chunk_steps, steps_until_metrics)
            host_state.step = next(chunks)
            self._finish_chunk(host_state, processes, pace)

        loop.run(take_chunk, lambda: self._is_running(host_state))

    def _finish_chunk(self, host_state: _HostState, processes: ProcessTeam, pace: pacing.ChunkPace) -> None:
        """Synchronize the processes after a chunk of steps, and take a snapshot of the state every few seconds.

        The snapshot is a copy of the loop's state (`carry`), to which the run can return after a divergence.
        `host_state` is what Python keeps between two chunks in this process.
        """
        wants_snapshot = time.perf_counter() - host_state.snapshot_time > _SNAPSHOT_SECONDS

        # All processes must agree on three things: whether to take a snapshot, the run time, and the number of steps in
        # the next chunk. For each of them, take the maximum over the processes.
        is_snapshot_due, host_state.agreed_seconds, agreed_chunk_steps = processes.max_over_processes(
            wants_snapshot, host_state.run_seconds(), pace.chunk_steps
        )
        pace.chunk_steps = int(agreed_chunk_steps)

        # A snapshot must be finite. That is certain if the metrics were evaluated at this step, and the run goes on.
        if is_snapshot_due and self._is_running(host_state) and self._is_evaluated(host_state):
            host_state.snapshot = _to_host(host_state.carry)
            host_state.snapshot_time = time.perf_counter()

    def _save(self, host_state: _HostState, loop: HostLoop) -> None:
        """Write a checkpoint of the run, provided that the current point is known to be finite."""
        if not self._confirm_finite_point(host_state, loop):
            return

        x = host_state.carry.state.x

        # The history is stored as the pair (record numbers, table of records).
        content = {
            "carry": host_state.carry,
            "history": host_state.history.numbers_and_rows(),
            "seconds": np.float64(host_state.run_seconds()),
        }

        # If the loop runs in transformed variables, also store the point in the user's variables, as "exported".
        to_user_variables = loop.job.point_exporter()
        x_in_user_variables = to_user_variables(x)
        if not _are_same_arrays(x_in_user_variables, x):
            content["exported"] = x_in_user_variables

        loop.write(host_state.step, content, self._extra_header_fields(x) | {MEAN_BYTES_FIELD: True}, x)

    def _confirm_finite_point(self, host_state: _HostState, loop: HostLoop) -> bool:
        """Tell whether the current point is known to be finite, so that it may go into a checkpoint.

        A point that the loop has not evaluated is evaluated here only if no later checkpoint will follow.
        """
        if host_state.status_code == encode_status(Ending.DIVERGED):
            return False
        if self._is_evaluated(host_state):
            return True

        is_last_checkpoint = loop.stop_reason or not self._is_running(host_state)
        if not is_last_checkpoint:
            return False
        metrics, _, calls = self._evaluate_final_point(host_state.carry.state)
        host_state.checkpoint_calls += calls
        return is_finite(metrics)

    def _finalize(
        self,
        host_state: _HostState,
        loop: HostLoop,
        resumed: VerifiedCheckpoint | None,
        status_code: int,
        compile_seconds_before: float,
    ) -> Solution:
        """Evaluate the point at which the loop has ended, and assemble the solution.

        After a divergence, the run is first rolled back to its last finite point. `resumed` is the checkpoint that the
        run continued from, if any.
        """
        # Read the counts of oracle calls now, since a rollback would lower them. The solver's 32-bit counts are
        # corrected for their overflows.
        last_carry = host_state.carry
        solver_calls = true_counts_as_integers(last_carry.state.calls, last_carry.overflows)

        # Further calls were made to evaluate the metrics in the loop, and to check each point before it was saved.
        all_calls = [solver_calls, last_carry.loop_calls, host_state.checkpoint_calls]

        def evaluate_current_point() -> tuple[dict[str, Array], PyTree]:
            # Evaluate the point that `host_state` holds now, which a rollback changes. Add the calls to `all_calls`.
            metrics, aux, calls = self._evaluate_final_point(host_state.carry.state)
            all_calls.append(calls)
            return metrics, aux

        # The loop may not have evaluated its last point, so a divergence can still show up here.
        metrics, aux = None, None
        has_diverged = status_code == encode_status(Ending.DIVERGED)
        if not has_diverged:
            metrics, aux = evaluate_current_point()
            has_diverged = not is_finite(metrics)

        if has_diverged:
            self._return_to_finite_point(host_state, resumed)
            metrics, aux = evaluate_current_point()
            cause = self._diagnose_divergence(host_state)
            status = self._make_status(encode_status(Ending.DIVERGED), host_state.step, cause)
        else:
            status = self._make_status(status_code, host_state.step, cause="")
        host_state.final_metrics = metrics
        loop.report_final_progress()

        # The total lists every standard oracle, even if it was never called.
        zero_calls = Calls(**dict.fromkeys(DEFAULT_ORACLE_COSTS, np.int32(0)))
        total_calls = sum(all_calls, start=zero_calls)
        return self._build_solution(host_state, status, aux, solver_calls, total_calls, compile_seconds_before)

    def _diagnose_divergence(self, host_state: _HostState) -> str:
        """Return the cause of a divergence in words. `host_state` has been set back to the last finite point.

        If the user has turned on `jax.debug_nans`, the objective is also evaluated at the diverged point, so that JAX
        names the operation that failed.
        """

        def find_diverged_point() -> PyTree:
            return self._replay(host_state.carry, host_state.step).state.x

        cause = self._explain_divergence(host_state.carry, host_state.step)
        rerun_with_nan_debugging(find_diverged_point, self.plain_objective, self.problem.measure)
        return cause

    def _make_status(self, code: int, step: int, cause: str) -> Status:
        """Build the status of a finished run from the loop's status code."""
        # If nothing has ended the run, then the run has used up its steps.
        final_code = encode_status(Ending.STEP_LIMIT) if code <= Ending.RUNNING else code
        ending, rule_index = decode_status(final_code)
        return Status(
            code=np.int32(ending),
            step=np.int32(step),
            test=np.int32(rule_index),
            rule_descriptions=self.rule_names,
            solver=self.solver.name,
            algorithm_ids=get_algorithm_ids(self.solver),
            cause=cause,
        )

    def _build_solution(
        self,
        host_state: _HostState,
        status: Status,
        aux: PyTree,
        solver_calls: Calls,
        total_calls: Calls,
        compile_seconds_before: float,
    ) -> Solution:
        """Assemble the solution of a run whose final point has been evaluated.

        **Arguments:**
        - `solver_calls`: the solver's oracle calls, corrected for overflows.
        - `total_calls`: all oracle calls, including those for records and checkpoints.
        - `compile_seconds_before`: the reading of `compile_clock` when the run began.
        """
        final_metrics = host_state.final_metrics
        assert final_metrics is not None

        record_numbers, table = host_state.history.numbers_and_rows()
        columns = {name: table[:, i] for i, name in enumerate(self.plan.record)}
        recorded_steps = record_numbers * self._record_interval
        seconds = time.perf_counter() - host_state.start_time

        # If a 32-bit count in the solver's state has overflowed, replace the counts by the true counts.
        state = host_state.carry.state
        if np.any(np.asarray(host_state.carry.overflows)):
            state = eqx.tree_at(lambda state: state.calls, state, solver_calls)

        return Solution(
            x=self._export_model(state),
            measures=final_metrics,
            status=status,
            steps=status.step,
            history={**columns, "step": recorded_steps},
            calls=total_calls,
            seconds=seconds,
            compile_seconds=min(seconds, compile_clock.seconds - compile_seconds_before),
            state=state,
            aux=aux,
            warnings=_warnings_if_value_rose(final_metrics, columns, are_estimates=self.plan.uses_subsample),
        )

    def _return_to_finite_point(self, host_state: _HostState, resumed: VerifiedCheckpoint | None) -> None:
        """After a divergence, set `host_state` to the last finite state, and its step to the first one that is not."""
        if host_state.step and self.steps:
            snapshot = host_state.snapshot or _to_host(self._restore_or_start(resumed)[0])
            host_state.carry, host_state.step = self._before_loss(snapshot, host_state.step)
        elif host_state.carry.state.batch_value is not None:  # a first step that did not count has moved the point
            host_state.carry, _, _ = self._restore_or_start(resumed)

    def _export_model(self, state: State) -> PyTree:
        """Return the final point in the user's form. A network gets its running statistics."""
        statistics = self.problem.statistics(state.x) if model_state.has_running_statistics(self.rebuild) else None
        return model_state.with_statistics(self.rebuild(state.x), statistics)

    def _verify_checkpoint(self, saved: SavedRun, run_header: Mapping[str, Any]) -> VerifiedCheckpoint:
        """Verify that a checkpoint belongs to this run, whose header is `run_header`."""
        return VerifiedCheckpoint(saved, run_header, self.setup, self._init_carry, self._advance)

    def _extra_header_fields(self, x: PyTree) -> dict[str, object]:
        """Return the fields that the header of a checkpoint at `x` has besides the identity of the run."""
        return {}

    def _restore_or_start(self, resumed: VerifiedCheckpoint | None) -> tuple[Carry, History, float]:
        """Return the loop's state, the history and the run time so far, from a checkpoint or else at the start."""
        if resumed is not None:
            return resumed.restore_loop_state()
        carry, first_record = self._init_carry(self.x)
        carry = self._confirm_convergence(carry, 0.0)
        return carry, History(np.asarray(first_record)[None], self.plan.best_metric_column(self.problem)), 0.0

    def _init_carry(self, x: PyTree) -> tuple[Carry, Array]:
        leaves, static = self.leaves_and_static
        return compiled_init_carry(leaves, x, static=static, plan=self.plan, capacity=pacing.MAX_RECORDS_PER_CHUNK)

    @functools.cached_property
    def leaves_and_static(self) -> tuple[list[Any], StaticPart]:
        """Problem, solver and settings in the form that the compiled functions take."""
        return StaticPart.split(self.loop_arguments)

    def _advance(self, carry: Carry, last_step: int, seconds: float = 0.0) -> Carry:
        """Run the compiled loop up to the step `last_step`, or until the run ends, and return the loop's new state.

        The compiled loop reports a stall when the metrics stay unchanged for a long time. But a solver may keep its
        point fixed on purpose, as during a burn-in. If the solver confirms such a pause, the loop is resumed.

        `seconds` is the run time so far.
        """
        leaves, static = self.leaves_and_static
        next_record_number = np.int32(int(carry.step) // self._record_interval + 1)

        while True:
            # After a last chance, a stall is final. The code holds that fact, since a chunk may end in between.
            is_last_chance = int(carry.monitor.code) == LAST_CHANCE_CODE
            next_checked_step = (int(carry.step) // self._record_interval + 1) * self._record_interval

            # Run the loop. If its metrics are only estimates, this call confirms a stop with exact metrics.
            carry = self._run_with_exact_stopping(carry, last_step, next_record_number, seconds)

            has_stalled = int(carry.monitor.code) == Ending.STALLED
            if not has_stalled:
                return carry
            has_missed_last_chance = is_last_chance and int(carry.step) <= next_checked_step
            if has_missed_last_chance or not self.solver.may_pause(carry.state):
                return carry

            # This solver is of a kind that can pause, so test whether it is pausing now. If so, the new status code is
            # RUNNING. If not, the new code lets the loop run only until its next check of the metrics.
            new_status_code = compiled_check_pause(leaves, carry.state, carry.step, static=static, plan=self.plan)
            carry = eqx.tree_at(lambda carry: carry.monitor.code, carry, new_status_code)

    def _run_with_exact_stopping(
        self, carry: Carry, last_step: int, next_record_number: np.int32, seconds: float
    ) -> Carry:
        """Run the compiled loop up to `last_step` or the end of the run, and return the loop's new state.

        The loop may estimate its metrics on a subsample of the data. If an estimate meets a stopping rule but the exact
        metrics do not, the loop is resumed.

        `next_record_number` is the number of the chunk's first record, and `seconds` is the run time so far.
        """
        leaves, static = self.leaves_and_static
        run_time = np.asarray(seconds, self.dtype)
        run_loop = functools.partial(select_chunk_program(self.plan), static=static, plan=self.plan)
        while True:
            unconfirmed = run_loop(carry, leaves, np.int32(last_step), next_record_number, run_time)
            carry = self._confirm_convergence(unconfirmed, seconds)

            was_convergence_refuted = _has_ended(unconfirmed) and not _has_ended(carry)
            if not was_convergence_refuted:
                return carry

    def _replay(self, carry: Carry, last_step: int) -> Carry:
        """Run up to the step `last_step` from a copy of the carry, which itself stays valid."""
        return self._advance(copy_to_device(_to_host(carry)), last_step)

    def _confirm_convergence(self, carry: Carry, seconds: float) -> Carry:
        """Test the stopping rules again on all data if estimates have met one. Else return the carry itself."""
        if not self.plan.uses_subsample:
            return carry
        ending, rule_index = decode_status(int(carry.monitor.code))
        if ending != Ending.CONVERGED or rule_index == NO_STOPPING_RULE:
            return carry

        leaves, static = self.leaves_and_static
        code_and_calls = compiled_confirm_convergence(leaves, carry, np.asarray(seconds, self.dtype), static=static)
        return eqx.tree_at(lambda carry: (carry.monitor.code, carry.loop_calls), carry, code_and_calls)

    def _evaluate_final_point(self, state: State) -> tuple[dict[str, Array], PyTree, Calls]:
        """Return the metrics at the state's point, the user's `aux` there, and the oracle calls for both."""
        if state_has_metrics(self.problem, state) and not has_aux(self.problem):
            metrics, _ = evaluate_metrics(self.problem, state, self.dtype)
            return metrics, None, Calls()

        leaves, static = self.leaves_and_static
        evaluate = compiled_subsample_metrics if self.plan.estimates_result else compiled_final_metrics
        return evaluate(leaves, state, static=static)

    def _explain_divergence(self, carry: Carry, diverged_step: int) -> str:
        """Ask the solver why the run diverged in the step after `carry`, or in the next. Empty if it cannot tell."""

        def ask_solver(state: State, step: int) -> str:
            key = jax.random.fold_in(self.settings.key, step) if self.plan.needs_key else None
            return self.solver.cause(self.problem, state, key=key)

        can_explain = type(self.solver).cause is not Solver.cause
        if not can_explain:
            return ""
        cause = ask_solver(carry.state, diverged_step)
        return cause or ask_solver(self._replay(carry, diverged_step).state, diverged_step + 1)

    def _before_loss(self, snapshot: Carry, diverged_step: int) -> tuple[Carry, int]:
        """Find the last finite point before a divergence, by repeating steps from an earlier finite `snapshot`.

        The repeated steps use the same compiled code, and so give the same results.

        **Returns:** the loop's state at the last finite point, and the first step whose point is not finite.
        """

        def repeat_steps(carry: Carry, last_step: int) -> Carry:
            return self._advance(copy_to_device(carry), last_step)

        def has_diverged(carry: Carry) -> bool:
            # These steps have run before without meeting a stopping rule, so an ending can only be the divergence.
            if _has_ended(carry):
                return True
            metrics, _, _ = self._evaluate_final_point(carry.state)
            return not is_finite(metrics)

        # A solver that computes the metrics itself is tested after every step. The step before `diverged_step` was
        # therefore still finite.
        if state_has_metrics(self.problem, snapshot.state):
            return repeat_steps(snapshot, diverged_step - 1), diverged_step

        # Other solvers are tested only at recorded steps. Bisect between the last of these and `diverged_step`.
        last_recorded_step = (diverged_step - 1) // self._record_interval * self._record_interval
        finite_carry = _to_host(repeat_steps(snapshot, last_recorded_step))
        nonfinite_step = diverged_step
        while nonfinite_step - int(finite_carry.step) > 1:
            finite_step = int(finite_carry.step)
            middle_carry = repeat_steps(finite_carry, (finite_step + nonfinite_step) // 2)
            if has_diverged(middle_carry):
                # The run may have stopped without counting the step that failed. Then `middle_carry.step` can equal
                # `finite_step`, and the first nonfinite step is the next one.
                nonfinite_step = max(int(middle_carry.step), finite_step + 1)
            else:
                finite_carry = _to_host(middle_carry)
        return copy_to_device(finite_carry), nonfinite_step

    def _progress_view(self, host_state: _HostState) -> ProgressView:
        """Describe the current state of the run for the progress bar and the callback, without any oracle call."""
        state = host_state.carry.state
        metrics = self._read_latest_metrics(host_state)
        return ProgressView(
            step=host_state.step,
            measures={name: float(metrics[name]) for name in self.problem.measures},
            point=lambda: self.rebuild(_to_host(state.x)),
            state=lambda: _to_host(state),
            problem=self.setup.problem,
            solver=self.solver,
            note=self._describe_batch_loss(state),
        )

    def _read_latest_metrics(self, host_state: _HostState) -> dict[str, Array]:
        """Return the final metrics if the run has ended, and otherwise the last metrics that the loop has seen."""
        if host_state.final_metrics:
            return host_state.final_metrics

        monitored_metrics = host_state.carry.monitor.metrics
        if monitored_metrics:
            return monitored_metrics

        # The monitor keeps no metrics if the solver's state holds them. Reading them there costs no oracle call.
        metrics, _ = evaluate_metrics(self.problem, host_state.carry.state, self.dtype)
        return metrics

    def _describe_batch_loss(self, state: State) -> str:
        """Return the loss of the last minibatch as a text that precedes the metrics in the progress bar, or "".

        The minibatch loss is shown only if the metrics are not updated at every step.
        """
        if state.batch_value is None or state_has_metrics(self.problem, state):
            return ""
        batch_loss = float(state.batch_value)
        if batch_loss == 0:  # The state holds 0 until the first step.
            return ""
        return f"batch loss {batch_loss:.3g}, "


def _warnings_if_value_rose(
    final_metrics: dict[str, Array], records: dict[str, np.ndarray], *, are_estimates: bool
) -> tuple[str, ...]:
    """Return a warning if the value of a run without constraints has risen by more than its initial magnitude."""
    if "value" not in records or "infeasibility" in final_metrics:
        return ()
    initial = float(records["value"][0])
    final = float(final_metrics["value"])

    # An estimate may lack the rows with the largest losses, so a fall of the records outweighs the final value.
    has_last_record_fallen = len(records["value"]) > 1 and records["value"][-1] < initial
    if final > initial + abs(initial) and not (are_estimates and has_last_record_fallen):
        return (f"the value rose from {initial:.3g} to {final:.3g}: the step size may be too large for its scale",)
    return ()


def _to_host(tree: PyTree) -> PyTree:
    """Return a copy that stays valid when the original is donated. It is in host memory unless it is sharded."""
    # NumPy cannot hold a key of `jax.random`, which an optimizer's state may contain.
    return jax.tree.map(
        lambda leaf: leaf.copy() if trees.is_random_key(leaf) or is_sharded(leaf) else np.array(leaf), tree
    )


def copy_to_device(tree: PyTree) -> PyTree:
    """Return a copy on the device, which a compiled function may take over (donation)."""
    return jax.tree.map(lambda leaf: leaf.copy() if is_sharded(leaf) else jax.device_put(leaf.copy()), tree)


def _has_ended(carry: Carry) -> bool:
    """Tell whether the compiled loop has ended the run. Only the status code of such a run is positive."""
    return int(carry.monitor.code) > Ending.RUNNING


def _prepare_first_chunk(host_state: _HostState, processes: ProcessTeam, pace: pacing.ChunkPace) -> None:
    """Make all processes agree on the run time and on the length of the first chunk, by taking the maxima."""
    pace.plan_first_chunk()
    run_seconds, chunk_steps = processes.max_over_processes(host_state.run_seconds(), pace.chunk_steps)
    host_state.agreed_seconds = run_seconds
    pace.chunk_steps = int(chunk_steps)

    # A copy of the state is taken every few seconds, in case the run diverges. Start that timer now.
    host_state.snapshot_time = time.perf_counter()


def _are_same_arrays(first: PyTree, second: PyTree) -> bool:
    """Tell whether corresponding leaves of two pytrees are the very same objects."""
    return all(a is b for a, b in zip(jax.tree.leaves(first), jax.tree.leaves(second), strict=False))
