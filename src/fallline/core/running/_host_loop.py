"""The host loop: progress, records, callbacks, time limits, Ctrl-C and checkpoints for every iteration.

A step may compute in NumPy or PyTorch, or be a compiled chunk of JAX steps. Nothing here depends on which, and nothing
here changes a step, so that no option can change an answer. A method with a state and a step calls `run_host_loop`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Generator, Mapping
from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple, Self

import numpy as np
from jaxtyping import PyTree

from ..arrays._arrays import is_finite
from ..checkpoints._state_files import build_call_header, build_checkpoint_tree, copy_arrays, pack_state, unpack_state
from ..checkpoints.checkpoint import CheckpointManager, remove_stages_after
from ..checkpoints.saved_run import STATUS_CODE_PATH, SavedRun
from ..errors import InputError
from ..results.records import format_metrics
from ..results.status import Ending
from . import pacing
from ._job import current_job, current_team, set_job
from .hosts import ProcessTeam
from .options import WatchOptions
from .progress import Progress, ProgressBar, compile_clock

__all__ = ["HostLoop", "ProgressView", "StateLoop", "run_host_loop"]


_LONG_STEP_SECONDS = 0.8  # without compiling; a shorter step is finished, and a request to stop waits for it


class _StepAbandoned(BaseException):
    """Ends a step from within. It is no `Exception`, so that no handler of a function's errors takes it for one."""


class ProgressView(NamedTuple):
    """What the bar and the callback see of an iteration: the fields of `Progress`, and a `note` for the bar."""

    step: int
    measures: Mapping[str, float] = {}
    point: Callable[[], PyTree] = lambda: None
    state: Callable[[], object] = lambda: None
    problem: object = None
    solver: object = None
    note: str = ""


class HostLoop:
    """A context for one iteration of the current job. `view` describes the iteration as it is now.

    `run` takes the steps. An algorithm that keeps its own control flow calls `report_and_check_stop` after each step
    instead. `shown` replaces the job's options `callback` and `progress`. A loop inside a step of another one only
    obeys requests to stop: it shows and saves nothing.
    """

    def __init__(
        self,
        label: str,
        steps: int | None,
        get_view: Callable[[], ProgressView],
        *,
        display_options: WatchOptions | None = None,
        hosts: ProcessTeam | None = None,
    ):
        self.label = label
        self.steps = steps
        self.stop_reason: Ending | None = None
        self._get_progress = get_view
        self._display_options = display_options
        self._hosts = hosts or current_team()
        self._checkpoint_manager: CheckpointManager | None = None
        self._reported_step = -1
        self._save: Callable[[], None] = lambda: None

    def __enter__(self) -> Self:
        """Join the current job, and set up the progress bar, the callback and the user's metrics.

        A job is one call of the library. All loops of the call share the job's options and clock.
        """
        self._exit_stack = ExitStack()
        self.job = self._exit_stack.enter_context(current_job())

        # A loop that runs inside a step of another loop shows nothing by default, and records no metrics.
        self._is_inner = self.job.is_in_loop
        self.job.is_in_loop = True

        inherited_options: WatchOptions = {"progress": False} if self._is_inner else self.job.options
        display_options = self._display_options or inherited_options
        self.metrics = None if self._is_inner else self.job.metrics

        # Of several processes, only the primary one shows a bar.
        progress_mode = display_options.get("progress", "auto") if self._hosts.is_primary else False
        bar = ProgressBar(self.label, self.steps, progress_mode, self.job.start_time)
        self._bar = self._exit_stack.enter_context(closing(bar))

        self._callback = None if self.job.stop_reason else display_options.get("callback")
        self._last_shown = time.perf_counter()
        self._last_checked = _seconds_without_compiling()
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self.job.is_in_loop = self._is_inner
        if self._checkpoint_manager is not None and error_type is None:
            self.job.num_finished_stages += 1
        self._exit_stack.close()

    def enable_checkpoints(
        self, build_header: Callable[[], Mapping[str, object]], save: Callable[[], None]
    ) -> CheckpointManager | None:
        """Make this loop the next stage of the job's checkpoints, and return their keeper; None if the job has none.

        `build_header()` returns the header that identifies the run. `save()` is called when a checkpoint is due, and
        must call `write`.
        """
        checkpoint = None if self._is_inner else self.job.next_checkpoint()
        if checkpoint is not None:
            self.job.check_folder_available(self._hosts)
            self._checkpoint_manager = CheckpointManager(checkpoint, build_header())
            self._save = save
        return self._checkpoint_manager

    def write(self, step: int, tree: PyTree, header: Mapping[str, object] = {}, point: PyTree = None) -> None:
        """Write a checkpoint. Those of later stages are removed, since they began from an earlier end of this one."""
        assert self._checkpoint_manager is not None and self.job.checkpoint is not None
        if self._hosts.is_primary:
            remove_stages_after(self.job.checkpoint, self.job.num_finished_stages)
        if self.metrics is not None:
            header = {**header, **self.metrics.as_header()}
        self._checkpoint_manager.save(step, tree, is_writer=self._hosts.is_primary, header=header, point=point)
        self.job.has_advanced = True

    def run(self, advance: Callable[[], None], is_running: Callable[[], bool]) -> None:
        """Call `advance` until `is_running()` is false, or until Ctrl-C, the callback or the time limit stops the loop.

        After each call, the user's metrics are recorded, progress is shown, and a checkpoint is saved if one is due. If
        the loop is stopped early, `self.stop_reason` holds the reason.
        """
        self._record_metrics()
        has_ended = not is_running()

        if not has_ended and self._may_stop_before_first_step():
            self._agree_on_stop_and_checkpoint(is_last=False)  # This may set `self.stop_reason`.

        while not (has_ended or self.stop_reason):
            advance()
            self._record_metrics()
            has_ended = not is_running()
            self.report_and_check_stop(is_last=has_ended)

    def _may_stop_before_first_step(self) -> bool:
        """Tell whether the user's call (the job) has already made progress or been stopped, in an earlier loop.

        Otherwise this loop must take at least one step, so that a run which is resumed again and again gets ahead.
        """
        return bool(self.job.has_advanced or self.job.stop_reason)

    def report_and_check_stop(self, *, is_last: bool = False) -> bool:
        """Report the progress after a step, save a checkpoint if one is due, and return whether to stop.

        `is_last` says that the iteration has ended by itself with this step.
        """
        # The job is the user's whole call, which may run further loops inside a step. If one of these loops was
        # stopped, the step is incomplete, and its state must not be saved.
        is_step_complete = not self.job.stop_reason
        self._last_checked = _seconds_without_compiling()
        if not is_last:
            self._report_if_due()

        # All processes must stop at the same step. This call agrees on a reason, and stores it in `self.stop_reason`.
        is_checkpoint_due = self._agree_on_stop_and_checkpoint(is_last=is_last and is_step_complete)
        must_stop = self.stop_reason is not None

        loop_saves_checkpoints = self._checkpoint_manager is not None
        if loop_saves_checkpoints:
            should_save = is_checkpoint_due or is_last or must_stop
            if is_step_complete and should_save:
                self._save()
        elif self.job.checkpoint is None:
            # `has_advanced` notes that the job has made progress. If the user has asked for checkpoints, it is set only
            # when one is saved. Here the user has asked for none, so any step counts.
            self.job.has_advanced = True
        return must_stop

    @contextmanager
    def interrupting_long_steps(self, may_stop: Callable[[], bool] = lambda: True) -> Generator[None]:
        """Let Ctrl-C, the callback and the time limit end this block wherever it calls `check_interruption`.

        `stop_reason` then holds the reason. During a long step, the callback sees the last finished one again.
        """

        def check() -> None:
            (step_seconds,) = self.job.team.max_over_processes(_seconds_without_compiling() - self._last_checked)
            if step_seconds < _LONG_STEP_SECONDS or not may_stop():
                return
            self._reported_step = -1
            self._report_if_due()
            self._last_checked = _seconds_without_compiling()
            if reason := self.job.reason_to_stop():
                self.stop_reason = self.job.stop_reason = reason
                raise _StepAbandoned

        outer_check = self.job.check_interruption
        self.job.check_interruption = check
        try:
            yield
        except _StepAbandoned:
            pass
        finally:
            self.job.check_interruption = outer_check

    def _report_if_due(self) -> None:
        """Update the progress bar and call the callback, at most a few times a second."""
        if time.perf_counter() - self._last_shown >= pacing.CHUNK_SECONDS:
            view = self._get_progress()
            self._last_shown = time.perf_counter()
            self._bar.update(view.step, view.note + format_metrics(view.measures))
            self._call_back(view)

    def report_final_progress(self) -> None:
        """Show the end of the iteration to the user's metrics and to the callback."""
        self._record_metrics(is_last=True)
        if self._callback is not None:
            self._call_back(self._get_progress())
        self.job.team.max_over_processes()  # The others learn of an error in the callback before they compute on.

    def _agree_on_stop_and_checkpoint(self, *, is_last: bool) -> bool:
        """Agree with the other processes on `stop_reason`, and return whether a checkpoint is due."""
        is_due = self._checkpoint_manager is not None and self._checkpoint_manager.is_due()
        reason, is_due = self._hosts.max_over_processes(int(self.job.reason_to_stop() or 0), is_due)
        if reason and not is_last:
            self.stop_reason = self.job.stop_reason = Ending(int(reason))
        return bool(is_due)

    def _record_metrics(self, *, is_last: bool = False) -> None:
        """Evaluate the user's metrics if they are due, unless the run has diverged."""
        if self.metrics is None:
            return
        progress = self._get_progress()
        if not self.metrics.is_due(progress.step, is_last=is_last):
            return
        point = progress.point()
        if not is_finite(point):
            return

        # The loop may work in transformed variables, whereas the metrics take the user's model.
        to_user_variables = self.job.point_exporter()
        user_variables = to_user_variables(point)
        model = self.job.export_model(user_variables)

        # A metric may call the library itself. Such a call must not inherit this call's options, so they are hidden.
        with set_job(None):
            self.metrics.record(progress.step, model)

    def _call_back(self, view: ProgressView) -> None:
        """Call the user's callback, at most once for each step. If it returns a true value, the job is canceled."""
        if self._callback is None or self.job.is_canceled or view.step == self._reported_step:
            return
        self._reported_step = view.step

        # The loop may run in other variables than the user's. `export` maps its point back to those, and `export_model`
        # then builds the user's model.
        export = self.job.point_exporter()
        progress = Progress(
            step=view.step,
            steps=view.step if self.steps is None else self.steps,
            measures=dict(view.measures),
            seconds=time.perf_counter() - self.job.start_time,
            point=lambda: self.job.export_model(export(view.point())),
            state=view.state,
            problem=view.problem,
            solver=view.solver,
        )

        # The callback may call the library itself, and such a call must not join this job.
        with set_job(None):
            self.job.is_canceled = bool(self._callback(progress))


def _seconds_without_compiling() -> float:
    return time.perf_counter() - compile_clock.seconds


class StateLoop[S](HostLoop):
    """A host loop that holds the `state` of its iteration after `step` steps, records it, and resumes it.

    The arguments are those of `run_host_loop`.
    """

    def __init__(
        self,
        label: str,
        state: S,
        steps: int | None,
        compute_metrics: Callable[[S], Mapping[str, float]],
        get_point: Callable[[S], PyTree],
    ):
        super().__init__(label, steps, self._view_state)
        self.state = state
        self.step = 0
        self.has_ended = False
        self._compute_metrics = compute_metrics
        self._get_point = get_point
        self.records: dict[int, Mapping[str, float]] = {0: compute_metrics(state)}
        self._seconds_before = 0.0

    @property
    def history(self) -> dict[str, np.ndarray]:
        """An array for each measure, and for the steps at which they were recorded."""
        columns = {name: np.array([row[name] for row in self.records.values()], float) for name in self.records[0]}
        return columns | {"step": np.array(list(self.records))}

    def resume_from_checkpoint(
        self, identity: Mapping[str, object] | None = None, template: Callable[[], S] | None = None
    ) -> None:
        """Turn on checkpoints if the user has given a folder, and continue from the latest checkpoint, if any.

        A checkpoint is recognized by the arguments of the call that wrote it.

        **Arguments:**
        - `identity`: substitutes for some of these arguments, by name. For example, batches can stand for a loader.
        - `template()`: returns a pytree with the structure of the stored state. By default the current state is used.

        **Raises:** `InputError` if the checkpoint belongs to another call.
        """
        manager = self.enable_checkpoints(lambda: self._build_header(identity or {}), self._save_state)
        if manager is None:
            return
        saved = manager.load()
        if saved is None:
            return

        state_template = self.state if template is None else template()
        self.state = unpack_state(saved, manager.run_header, state_template)
        self._restore_records(saved)
        if self.metrics is not None:
            stored_header = saved.about
            self.metrics.restore(stored_header)

    def _build_header(self, substitutes: Mapping[str, object]) -> Mapping[str, object]:
        """Build the header that identifies this loop's checkpoints. `substitutes` replace arguments of the call."""
        # One call may run several loops in a row. Comparing the arguments in the first loop is enough.
        arguments = self.job.read_arguments() if self.job.num_finished_stages == 0 else {}

        initial_record = self.records[0]
        recorded_names = list(initial_record.keys())
        return build_call_header(self.label, {**arguments, **substitutes}, recorded_names)

    def record(self, state: S, step: int) -> None:
        """Set the state after a step, and add its measures to the history."""
        self.state = state
        self.step = step
        self.records[step] = self._compute_metrics(state)

    def _view_state(self) -> ProgressView:
        state = self.state
        measures = self.records[self.step]
        return ProgressView(
            self.step, measures, lambda: copy_arrays(self._get_point(state)), lambda: copy_arrays(state)
        )

    def _save_state(self) -> None:
        arrays, header = pack_state(self.state)
        point = self.job.point_exporter()(self._get_point(self.state))
        seconds = self._seconds_before + time.perf_counter() - self.job.start_time
        code = Ending.CONVERGED if self.has_ended else Ending.RUNNING
        self.write(self.step, build_checkpoint_tree(self.step, point, code, arrays, self.history, seconds), header)

    def _restore_records(self, saved: SavedRun) -> None:
        """Take the step count, the run time and the history from a checkpoint."""
        if self.steps is not None and saved.steps > self.steps:
            raise InputError(
                "steps", got=self.steps, expected=f"at least {saved.steps}, the steps already taken in the checkpoint"
            )
        self.step = saved.steps
        self.has_ended = int(saved.arrays[STATUS_CODE_PATH]) != Ending.RUNNING
        self._seconds_before = saved.seconds
        names = list(self.records[0])
        steps = saved.history["step"].tolist()
        self.records = {t: {name: float(saved.history[name][i]) for name in names} for i, t in enumerate(steps)}


def run_host_loop[S](
    label: str,
    state: S,
    advance: Callable[[S, int], S],
    steps: int | None,
    *,
    chunk: int = 1,
    count: Callable[[S], int] | None = None,
    is_done: Callable[[S], bool] = lambda state: False,
    compute_metrics: Callable[[S], Mapping[str, float]] = lambda state: {},
    get_point: Callable[[S], PyTree] = lambda state: state,
    identity: Mapping[str, object] | None = None,
    template: Callable[[], S] | None = None,
    verify: Callable[[StateLoop[S]], None] = lambda loop: None,
) -> StateLoop[S]:
    """Run an iteration in Python, with a progress bar, a callback, a time limit and checkpoints.

    These options come from the enclosing call of a function that is decorated with `accepts_run_options`.

    **Arguments:**
    - `state`: all that a step reads and changes: a pytree of NumPy arrays, JAX arrays, PyTorch tensors, numbers and
      NumPy generators. Its structure must stay the same, but shapes may change.
    - `advance(state, t)`: continues the iteration until `t` steps have been taken in total, and returns the new state.
    - `steps`: the step limit, or None.
    - `chunk`: the number of steps for each call of `advance`. With `chunk=10`, `t` is 10, 20, 30, and so on.
    - `count(state)`: returns the total number of steps taken. It is needed only if `advance` can stop early.
    - `is_done(state)`: the method's stopping test.
    - `compute_metrics(state)`: returns cheap numbers for the bar, the callback and the history.
    - `get_point(state)`: returns the current solution.
    - `identity`: a checkpoint is recognized by the arguments of the call. This mapping gives substitutes for some
      arguments, by name. For example, batches can stand for a loader.
    - `template()`: returns the structure of the state after a step. It is needed if the first step creates the state.
    - `verify(loop)`: sees a loop that was restored from a checkpoint, and raises an error if that is of another run.

    **Returns:** the finished loop, with its last `state`, `step`, `history` and `stop_reason`.
    """
    loop = StateLoop(label, state, steps, compute_metrics, get_point)

    def take_chunk() -> None:
        """Advance by up to `chunk` steps and record the result. Taking fewer steps than asked ends the loop."""
        target_step = loop.step + chunk if steps is None else min(loop.step + chunk, steps)
        new_state = advance(loop.state, target_step)
        reached_step = target_step if count is None else min(count(new_state), target_step)
        loop.record(new_state, reached_step)
        loop.has_ended = loop.step < target_step

    def is_running() -> bool:
        return not (loop.has_ended or loop.step == steps or is_done(loop.state))

    with loop:
        loop.resume_from_checkpoint(identity, template)
        if loop.state is not state:
            verify(loop)
        loop.run(take_chunk, is_running)
        loop.report_final_progress()

    # Only a decorated caller reports an early stop in its result. Any other caller gets Ctrl-C as an exception.
    has_decorated_caller = bool(loop.job.options)
    if loop.stop_reason and not has_decorated_caller:
        raise KeyboardInterrupt
    return loop
