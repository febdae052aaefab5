"""One call of an iterative tool: its options, its clock, and whether it must stop.

A tool may run several loops, such as a second attempt in other units or the stages of training. They share one `Job`,
and so one time limit, callback and checkpoint folder. All that happens between the loops is deterministic. Therefore a
resumed call goes through the same sequence of stages, and each stage skips to its checkpoint.
"""

from __future__ import annotations

import contextvars
import dataclasses
import functools
import inspect
import math
import os
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from typing import TypedDict, cast

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays.inputs import detached
from ..checkpoints._folder_lock import folder_in_use_error, lock_folder
from ..checkpoints.checkpoint import Checkpoint, checkpoint_for_stage
from ..errors import InputError, check_positive, is_inside_jax_transform
from ..models.entry import from_jax
from ..results.solution import Solution
from ..results.status import NO_STOPPING_RULE, Ending
from ._interrupts import deferring_interrupts
from ._metric_log import MetricLog
from .hosts import ProcessTeam
from .options import WatchOptions, suggesting_keywords
from .progress import check_progress_option

__all__ = [
    "Job",
    "accepts_run_options",
    "acting_together",
    "check_interruption",
    "current_job",
    "current_stop_reason",
    "current_team",
    "is_stop_requested",
    "mark_if_stopped",
    "set_job",
    "stop_flags",
    "termination_from_flags",
    "using_point_transform",
]


_DEFAULT_OPTIONS = {"callback": None, "checkpoint": None, "progress": "auto", "seconds": None}
_current_job = contextvars.ContextVar["Job | None"]("job", default=None)


class Job:
    """The options of one call, checked. `read_arguments` returns the arguments that identify its checkpoints."""

    def __init__(self, options: WatchOptions, read_arguments: Callable[[], Mapping[str, object]] = dict):
        """Start the clock of one call, and check its options `callback`, `progress` and `seconds`.

        `read_arguments()` returns the call's other arguments, which identify its checkpoints. The default, `dict`,
        returns an empty mapping.
        """
        self.options = options
        self.read_arguments = read_arguments
        self.start_time = time.perf_counter()

        # These attributes tell whether and why the call must stop.
        self.is_interrupted: Callable[[], bool] = lambda: False  # reads the flag that Ctrl-C sets
        self.is_canceled = False  # whether the user's callback has asked to stop
        self.stop_reason: Ending | None = None
        self.check_interruption: Callable[[], None] = lambda: None  # see `HostLoop.interrupting_long_steps`
        self.team = ProcessTeam(None)  # the processes that must stop together; see `acting_together`

        # These attributes track the progress of the call.
        self.has_advanced = False  # whether a checkpoint was saved or, without checkpoints, a step was taken
        self.is_in_loop = False  # whether a loop is running
        self.num_finished_stages = 0  # a stage is a loop that saves checkpoints
        self.is_folder_available = True  # False if another call has locked the folder of the checkpoints

        # A loop may work in transformed variables. `using_point_transform` then sets these attributes.
        self.point_maps: list[Callable[[PyTree], PyTree]] = []  # from the loop's point to the user's variables
        self.export_model: Callable[[PyTree], PyTree] = from_jax  # from the user's variables to a model
        self.metrics: MetricLog | None = None  # the user's metrics of that model

        callback = options.get("callback")
        if callback is not None and not callable(callback):
            raise InputError("callback", got=repr(callback), expected="a function of a Progress, or None")
        check_progress_option(options.get("progress", "auto"))
        self._deadline = _compute_deadline(self.start_time, options.get("seconds"))

    def reason_to_stop(self) -> Ending | None:
        """Return `INTERRUPTED` after Ctrl-C or a callback's true answer, `BUDGET` after the time limit, else None.

        All processes of the `team` must ask, and get the same answer.
        """
        is_interrupted = self.is_canceled or self.is_interrupted()  # reading the flag marks Ctrl-C as noticed
        if self.stop_reason:
            return self.stop_reason
        is_interrupted, is_late = self.team.max_over_processes(is_interrupted, time.perf_counter() >= self._deadline)
        if is_interrupted:
            return Ending.INTERRUPTED
        return Ending.BUDGET if is_late else None

    @functools.cached_property
    def checkpoint(self) -> Checkpoint | None:
        """The user's folder."""
        folder = self.options.get("checkpoint")
        return None if folder is None else Checkpoint.of(folder)

    def check_folder_available(self, team: ProcessTeam) -> None:
        """Raise `InputError` if another run uses the folder. The lock of any process of the `team` serves them all."""
        (is_available,) = team.max_over_processes(self.is_folder_available)
        if self.checkpoint is not None and not is_available:
            raise folder_in_use_error(self.checkpoint.folder)

    def next_checkpoint(self) -> Checkpoint | None:
        """Folder of the next stage. After a stop there is none, since later stages start from unfinished work."""
        return (
            None
            if self.checkpoint is None or self.stop_reason
            else checkpoint_for_stage(self.checkpoint, self.num_finished_stages)
        )

    def point_exporter(self) -> Callable[[PyTree], PyTree]:
        """Return the map from a point of the current loop to the user's variables."""
        transforms = self.point_maps[::-1]  # the innermost first

        def export(point: PyTree) -> PyTree:
            for transform in transforms:
                point = transform(point)
            return point

        return export

    def refuse_host_options(self) -> None:
        """Raise `InputError` for an option that needs the host, which a call inside `jit` or `vmap` does not have."""
        for name in ("callback", "checkpoint", "seconds"):
            value = self.options.get(name)
            if value is not None:
                got = "a function" if callable(value) else value
                raise InputError(name, got, expected="None inside jit or vmap, which run without the host")


@contextmanager
def set_job(job: Job | None) -> Generator[None]:
    """Make this the job of the loops in a block; with None each of them has its own."""
    with _current_job.set(job):
        yield


@contextmanager
def _start(job: Job) -> Generator[Job]:
    """Make this the current job for a block, in which Ctrl-C asks it to stop."""
    with set_job(job), deferring_interrupts(lambda: job.stop_reason is Ending.INTERRUPTED) as is_interrupted:
        job.is_interrupted = is_interrupted
        yield job


@contextmanager
def _reserve_folder(job: Job) -> Generator[None]:
    """Try to lock the folder of a job's checkpoints for a block, before anything is read from it.

    A failure is only noted. The lock may be held by another process of this very run, which only its loops can tell.
    """
    if job.checkpoint is None:
        yield
        return

    # A tool may pass its folder on to another tool, with other options.
    outer_job = _current_job.get()
    outer = None if outer_job is None or outer_job.is_in_loop else outer_job.checkpoint
    if outer_job is not None and outer is not None and os.path.samefile(outer.folder, job.checkpoint.folder):
        job.is_folder_available = outer_job.is_folder_available
        yield
        return

    with lock_folder(job.checkpoint.folder) as job.is_folder_available:
        yield


@contextmanager
def current_job() -> Generator[Job]:
    """The job of the enclosing `accepts_run_options`, or else a new one with the default options."""
    job = _current_job.get()
    if job is not None:
        yield job
        return
    with _start(Job({})) as job:
        yield job


@contextmanager
def acting_together(team: ProcessTeam) -> Generator[None]:
    """Run a block in which the processes of a team stop together, for whichever reason one of them has."""
    if not team.is_multiprocess:
        yield
        return
    with current_job() as job, team.failing_together():
        outer_team = job.team
        job.team = team
        try:
            yield
        finally:
            job.team = outer_team


def current_team() -> ProcessTeam:
    """The processes that make the current call together."""
    job = _current_job.get()
    return ProcessTeam(None) if job is None else job.team


def accepts_run_options[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Decorate a function so that its keywords `progress`, `callback`, `checkpoint` and `seconds` govern all its loops.

    Each call runs as a `Job`, which holds these options in a context variable, where the loops find them.
    Tensors among the arguments are data, so they are detached and moved to the host. They keep their device if the
    function takes `args`, since it then passes its arguments on to the user's code.
    """
    as_data = functools.partial(detached, keeps_device="args" in inspect.signature(function).parameters)

    @functools.wraps(function)
    def run_job(*args: P.args, **kwargs: P.kwargs) -> T:
        options = {name: kwargs.get(name, default) for name, default in _DEFAULT_OPTIONS.items()}
        call = functools.partial(function, *map(as_data, args), **{name: as_data(a) for name, a in kwargs.items()})
        if _continues_current_job(options):
            return call()

        def read_arguments() -> Mapping[str, object]:
            """Return the call's other arguments by name, with defaults filled in. They identify its checkpoints."""
            other_keywords = {name: value for name, value in kwargs.items() if name not in options}
            bound = inspect.signature(function).bind(*args, **other_keywords)
            bound.apply_defaults()
            return bound.arguments

        job = Job(cast(WatchOptions, options), read_arguments)

        # Inside `jit` or `vmap` no Python runs between the steps, so refuse a callback, a checkpoint or a time limit.
        if is_inside_jax_transform():
            job.refuse_host_options()

        # Steps mix integer counters with real numbers, which JAX's strict promotion would refuse.
        with (
            _reserve_folder(job),
            _start(job),
            jax.numpy_dtype_promotion("standard"),
            suggesting_keywords(function, kwargs),
        ):
            return call()

    return run_job


def _continues_current_job(options: Mapping[str, object]) -> bool:
    """Tell whether a call with these options is a part of an enclosing call, and so shares its clock and checkpoints.

    This is the case if the enclosing call has forwarded its own options, and is not in the middle of a loop.
    """
    outer_job = _current_job.get()
    if outer_job is None or outer_job.is_in_loop:
        return False

    # Forwarded options are the very same objects.
    return all(outer_job.options.get(name) is value for name, value in options.items())


def _compute_deadline(start_time: float, seconds: float | None) -> float:
    """Check the time limit `seconds`, and return the time at which it expires. Without a limit, return infinity."""
    is_infinite = isinstance(seconds, float) and seconds == math.inf
    if seconds is None or is_infinite:
        return math.inf
    check_positive("seconds", seconds)
    return start_time + float(seconds)


@contextmanager
def using_point_transform(
    transform: Callable[[PyTree], PyTree],
    export: Callable[[PyTree], PyTree] | None = None,
    metrics: MetricLog | None = None,
) -> Generator[None]:
    """Declare that the loops in this block work in other variables than the user's variables.

    **Arguments:**
    - `transform`: maps a loop's point to the user's variables, for callbacks and for `read_checkpoint`.
    - `export`: builds the user's model from the user's variables, for callbacks.
    - `metrics`: the metrics of the model that the loops record.
    """
    with current_job() as job:
        job.point_maps.append(transform)
        job.export_model = export or job.export_model
        outer_metrics = job.metrics
        job.metrics = metrics or outer_metrics
        try:
            yield
        finally:
            job.point_maps.pop()
            job.metrics = outer_metrics


def current_stop_reason() -> Ending | None:
    """The reason for which the current call has left work undone, `INTERRUPTED` or `BUDGET`; else None."""
    job = _current_job.get()
    return None if job is None else job.stop_reason


def mark_if_stopped[AnySolution: Solution](solution: AnySolution) -> AnySolution:
    """Give a solution the status of the whole call if that was stopped, so that it left some attempt unfinished."""
    stopped = current_stop_reason()
    if stopped is None:
        return solution
    status = dataclasses.replace(solution.status, code=np.int32(stopped), test=np.int32(NO_STOPPING_RULE))
    return dataclasses.replace(solution, status=status)


def is_stop_requested() -> bool:
    """Whether work outside the loops is to be skipped, after Ctrl-C or the time limit. The call is then stopped."""
    job = _current_job.get()
    if job is not None and (job.has_advanced or job.checkpoint is None):
        job.stop_reason = job.reason_to_stop()
    return current_stop_reason() is not None


def check_interruption() -> None:
    """Give the current loop a chance to abandon a long step, which it does by an exception."""
    job = _current_job.get()
    if job is not None:
        job.check_interruption()


class _StopFlags(TypedDict):
    interrupted: bool
    out_of_time: bool


def stop_flags() -> _StopFlags:
    """`current_stop_reason` as fields of a result: whether the call was stopped, and whether by its time limit."""
    return {"interrupted": current_stop_reason() is not None, "out_of_time": current_stop_reason() is Ending.BUDGET}


def termination_from_flags(interrupted: bool, out_of_time: bool) -> Ending | None:
    """Return the ending that the two flags of `stop_flags` stand for, or None if the call was not stopped."""
    if out_of_time:
        return Ending.BUDGET
    return Ending.INTERRUPTED if interrupted else None
