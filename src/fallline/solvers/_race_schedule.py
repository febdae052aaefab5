"""Where the runs of a race come from: a folder of checkpoints, the workers, or this process."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from pathlib import Path

import jax
import numpy as np
from jaxtyping import PyTree

from ..core.checkpoints._folder_lock import folder_in_use_error, lock_folder
from ..core.checkpoints._identity import hash_arguments
from ..core.checkpoints.checkpoint import Checkpoint
from ..core.models.tensors import is_torch_module
from ..core.objectives.stream import Stream
from ..core.results.records import format_metrics
from ..core.results.result import warn_if_diverged
from ..core.results.status import Ending
from ..core.running.progress import ProgressBar
from ..parts.workers import Parcel, TaskDropped, UnfitWorkers, WorkerPool, Workers, values_agree, wait_for
from ._race_folder import RunFile, pack_run
from ._race_records import FinishedRun
from ._race_runs import RaceRunner, Task, WorkerTask


class Schedule:
    """Obtains the runs of a `runner` while it is `opened`, until `must_end()`."""

    def __init__(self, runner: RaceRunner, workers: Workers, bar: ProgressBar, must_end: Callable[[], bool]):
        self.pool = WorkerPool(workers, Parcel(WorkerTask(runner.arguments), is_thread_safe=False))
        self._runner = runner
        self._bar = bar
        self._must_end = must_end
        self._files: dict[Task, RunFile] = {}
        self._num_finished = 0
        self._has_confirmed_workers = False

    @contextlib.contextmanager
    def opened(self, checkpoint: Checkpoint | str | Path | None) -> Generator[Schedule]:
        """Reserve the folder for a block, and end the workers after it."""
        with self.pool, contextlib.ExitStack() as stack:
            if checkpoint is not None:
                folder = Checkpoint.of(checkpoint).folder
                if not stack.enter_context(lock_folder(folder)):
                    raise folder_in_use_error(folder)
                self._files = self._name_files(folder)
            yield self

    def _name_files(self, folder: str | Path) -> dict[Task, RunFile]:
        """Identify all runs before a step can change the user's objects. A race may later gain solvers and keys."""
        arguments = self._runner.arguments
        names = ("problem", "args", "has_aux", "cost", "steps", "stop", "metrics")
        shared = {name: getattr(arguments, name) for name in names} | {"weights": dict(arguments.weights)}
        if isinstance(arguments.problem, Stream):
            shared["loader"] = arguments.problem.source()
        shared_hashes = hash_arguments(shared) | {"precision": str(jax.dtypes.canonicalize_dtype(float))}
        point_hashes = [hash_arguments({"x0": (point, _describe_layers(point))}) for point in arguments.points]
        files = {}
        for name, solver in self._runner.solvers.items():
            solver_hash = hash_arguments({f"solver {name!r}": solver})
            for index, key in enumerate(arguments.keys):
                files[Task(name, index)] = RunFile(folder, name, key, shared_hashes | point_hashes[index] | solver_hash)
        return files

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
            if is_new and task in self._files and run.solution.status.ending is not Ending.INTERRUPTED:
                self._files[task].save(pack_run(run))
            finished[task] = run._replace(solution=runner.export(task, run.solution))
            self._num_finished += 1
            warn_if_diverged(run.solution.status)

        def report(task: Task, step: int, measures: Mapping[str, PyTree]) -> bool:
            label = f"{task.name}, key {key_indices.index(task.key_index) + 1} of {len(key_indices)}"
            self._bar.update(self._num_finished, f"{label}: step {step}, {format_metrics(measures)}")
            return self._must_end()

        for task in tasks:
            if task in self._files and (stored := self._files[task].load()):
                finish(task, runner.unpack(task, stored), is_new=False)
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
                run = self._runner.unpack(task, reply.value)
                if reply.is_from_other_process and not self._is_confirmed(task, run):
                    self.pool.note_failure(UnfitWorkers("the loss has other values in a worker"))
                    return
                finish(task, run)

    def _is_confirmed(self, task: Task, run: FinishedRun) -> bool:
        """Tell whether the first run from another process began with the loss that it has here."""
        measure = self._runner.measure

        def evaluate() -> float:
            return self._runner.run(task, lambda *_: False, steps=0).trace[measure][0]

        epsilon = float(np.finfo(np.float32).eps)
        self._has_confirmed_workers = self._has_confirmed_workers or values_agree(
            run.trace[measure][0], evaluate, epsilon
        )
        return self._has_confirmed_workers


def _describe_layers(point: PyTree) -> list[PyTree]:
    """Describe what the weights of a point's modules leave open: their layers, modes and frozen parameters."""
    modules = filter(is_torch_module, jax.tree.leaves(point))
    return [
        (str(module), [part.training for part in module.modules()], [p.requires_grad for p in module.parameters()])
        for module in modules
    ]
