"""Where the runs of a race come from: a folder of checkpoints, the workers, or this process."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence

from jaxtyping import PyTree

from ..core.results.records import format_metrics
from ..core.results.result import warn_if_diverged
from ..core.results.status import Ending
from ..core.running.progress import ProgressBar
from ..parts.workers import Parcel, TaskDropped, UnfitWorkers, WorkerPool, Workers, wait_for
from ._race_folder import PackedRun, RaceFolder, pack_run, unpack_run
from ._race_records import FinishedRun
from ._race_runs import RaceArguments, RaceRunner, Task
from ._race_start import has_torch_parts

_torch_generator_lock = threading.RLock()  # Threads would share the global generator, so their runs take turns.


class _WorkerTask:
    """The function of a worker, which prepares the race for itself at its first call."""

    def __init__(self, arguments: RaceArguments):
        self._arguments = arguments
        self._runner: RaceRunner | None = None
        self._caller_pid = os.getpid()

    def __call__(self, task: Task, check_wanted: Callable[[], None]) -> PackedRun | None:
        """Return a run, or None to leave it to the caller, beside whose thread NumPy's generator cannot be seeded."""
        is_in_torch = has_torch_parts(self._arguments.points[0])
        if is_in_torch and os.getpid() == self._caller_pid:
            return None
        with _torch_generator_lock if is_in_torch else contextlib.nullcontext():
            self._runner = self._runner or RaceRunner(self._arguments)
            return pack_run(self._runner.run(task, lambda *_: bool(check_wanted())))


class Schedule:
    """Obtains the runs of a `runner` until `must_end()`. The caller closes its `pool` of workers."""

    def __init__(
        self,
        runner: RaceRunner,
        workers: Workers,
        folder: RaceFolder | None,
        bar: ProgressBar,
        must_end: Callable[[], bool],
    ):
        self.pool = WorkerPool(workers, Parcel(_WorkerTask(runner.arguments), is_thread_safe=False))
        self._runner = runner
        self._folder = folder
        self._bar = bar
        self._must_end = must_end
        self._num_finished = 0
        self._has_confirmed_workers = False

    def run_all(self, names: Iterable[str], key_indices: range) -> tuple[dict[str, list[FinishedRun]], bool]:
        """Run these solvers with these keys. Return each solver's runs, and whether `must_end()` has cut them short.

        All solvers run with one key before the next key is used, so that an interrupted race still compares them.
        """
        runner = self._runner
        names = list(names)
        schedule = [Task(name, index) for index in key_indices for name in names]
        sources = {task: runner.find_equal_task(task, key_indices[0]) for task in schedule}
        tasks = list(dict.fromkeys(sources.values()))
        self._num_finished += len(schedule) - len(tasks)
        finished: dict[Task, FinishedRun] = {}

        def finish(task: Task, run: FinishedRun, *, is_new: bool = True) -> None:
            if is_new and self._folder and run.solution.status.ending is not Ending.INTERRUPTED:
                self._folder.save(task, run)
            finished[task] = run._replace(solution=runner.export(task, run.solution))
            self._num_finished += 1
            warn_if_diverged(run.solution.status)

        def report(task: Task, step: int, measures: Mapping[str, PyTree]) -> bool:
            label = f"{task.name}, key {key_indices.index(task.key_index) + 1} of {len(key_indices)}"
            self._bar.update(self._num_finished, f"{label}: step {step}, {format_metrics(measures)}")
            return self._must_end()

        for task in tasks:
            if self._folder and (stored := self._folder.load(task)):
                finish(task, stored, is_new=False)
        self._ask_workers([task for task in tasks if task not in finished], finish)
        for task in tasks:
            if task not in finished and not (tasks[0] in finished and self._must_end()):
                finish(task, runner.run(task, functools.partial(report, task)))

        # The runs of a solver go by the order of the keys, so none may follow a gap.
        was_interrupted = any(run.solution.status.ending is Ending.INTERRUPTED for run in finished.values())
        is_incomplete = was_interrupted or len(finished) < len(tasks)
        runs: dict[str, list[FinishedRun]] = {}
        for task in tasks if is_incomplete else schedule:
            if sources[task] in finished and len(runs.get(task.name, ())) == key_indices.index(task.key_index):
                runs.setdefault(task.name, []).append(finished[sources[task]])
        return runs, is_incomplete

    def _ask_workers(self, tasks: Sequence[Task], finish: Callable[[Task, FinishedRun], None]) -> None:
        """Finish as many tasks as the workers return before the end of the race or a failure."""
        if len(tasks) > 1:
            self.pool.start(len(tasks))
        if len(tasks) <= 1 or not self.pool.is_available:
            return

        def check_limits() -> None:
            self._bar.update(self._num_finished, "waiting for the workers")
            if self._must_end():
                raise TaskDropped

        with contextlib.closing(self.pool.submit(tasks)) as submitted, contextlib.suppress(TaskDropped):
            for task, future in submitted:
                reply = wait_for(future, check_limits)
                if reply.error is not None:
                    self.pool.note_failure(reply.error)
                    return
                if reply.value is None:
                    continue
                run = unpack_run(reply.value, self._runner.make_state_template(task))
                if reply.is_from_other_process and not self._has_confirmed_workers:
                    if self._runner.find_other_start(task, run, with_metrics=False):
                        self.pool.note_failure(UnfitWorkers("the loss has other values in a worker"))
                        return
                    self._has_confirmed_workers = True
                finish(task, run)
