"""`WorkerPool`: the workers of one call, whose failures leave the work to the caller."""

from __future__ import annotations

import collections
import concurrent.futures
import functools
import threading
from collections.abc import Callable, Generator, Iterable
from concurrent.futures import Future
from typing import Self

import numpy as np

from ...core.errors import InputError, check_count, summarize_error
from .parcel import Parcel, Reply, UnfitWorkers
from .processes import Processes, may_start_processes
from .user_map import submit_to_map

__all__ = ["WorkerPool", "Workers", "check_workers", "count_workers", "submit_ahead", "wait_for"]


type Workers = int | Callable[..., Iterable[object]]
"""A number of processes, −1 for one on each core, or a function like `map`."""

_POLL_SECONDS = 0.05  # between two checks of the user's limits while the caller waits for a worker
_MAX_FAILURES = 3  # of workers, after which the next ones would probably fail too


def check_workers(workers: Workers) -> None:
    """Raise an `InputError` unless this is a valid argument `workers`."""
    is_integer = isinstance(workers, int | np.integer) and not isinstance(workers, bool)
    if not callable(workers) and not (is_integer and (workers >= 1 or workers == -1)):
        raise InputError(
            "workers", got=repr(workers), expected="a number of processes, -1 for all cores, or a function like map"
        )
    if is_integer:
        check_count("workers", workers, -1)  # It refuses a number beyond 64 bits.


def count_workers(workers: int) -> int:
    """Return the number of workers, which for −1 is that of the cores."""
    if workers != -1:
        return int(workers)
    from joblib import cpu_count  # It knows the limits of containers.

    return cpu_count()


class WorkerPool[Item, Result]:
    """Runs the tasks of a `parcel` on the user's `workers`. Use it in a `with` block, which no process outlives.

    The caller does the work itself unless the pool `is_available`. After a failed task it calls `note_failure` and
    repeats the task itself, so that an error of the user's function comes with its own traceback.
    """

    def __init__(self, workers: Workers, parcel: Parcel[Item, Result]):
        self._user_map = workers if callable(workers) else None
        self._num_processes = 0 if callable(workers) or not may_start_processes() else count_workers(workers)
        self._parcel = parcel
        self._processes: Processes[Item, Result] | None = None
        self._startups: list[Future[object]] = []
        self._failures: list[BaseException] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def has_given_up(self) -> bool:
        """Whether the workers are unfit, or have failed too often."""
        return self._reason_for_unfitness is not None or len(self._failures) >= _MAX_FAILURES

    @property
    def is_available(self) -> bool:
        """Whether there are workers that may take tasks."""
        has_workers = self._user_map is not None or self._num_processes > 1
        return has_workers and not self.has_given_up

    @property
    def is_starting(self) -> bool:
        """Whether processes were started ahead, and none of them is ready yet."""
        return bool(self._startups) and not any(startup.done() for startup in self._startups)

    @property
    def warnings(self) -> tuple[str, ...]:
        """A warning if workers have failed."""
        if self._reason_for_unfitness is not None:
            return (f"the calling process did the work of the workers, since {self._reason_for_unfitness}",)
        if self._failures:
            error = summarize_error(self._failures[0])
            return (f"a worker failed, so its work was repeated here; the error was {error}",)
        return ()

    @property
    def _reason_for_unfitness(self) -> UnfitWorkers | None:
        return next((error for error in self._failures if isinstance(error, UnfitWorkers)), None)

    def start(self, num_tasks: int) -> None:
        """Prepare for so many tasks, which lets processes import their libraries. Afterward, check `is_available`."""
        if self._processes is not None or not self.is_available:
            return
        try:
            # Later, the caller may be inside the function. But a `map` of threads may need no pickle at all.
            if self._user_map is None or not self._parcel.is_thread_safe:
                self._parcel.pack()
        except UnfitWorkers as error:
            self.note_failure(error)
            return

        if self._user_map is None:
            self._processes = Processes(self._num_processes, self._parcel)
            count = min(self._num_processes, num_tasks, count_workers(-1))  # More would only delay the first ones.
            self._startups = [self._processes.start_one() for _ in range(count)]

    def submit(self, items: Iterable[Item]) -> Generator[tuple[Item, Future[Reply[Result]]]]:
        """Yield the items in order, each with the future of its reply. Closing this drops the remaining tasks.

        A user's `map` gets all items at once, and our processes take them as they need them. Call `start` first.
        """
        if self._user_map is not None:
            yield from submit_to_map(self._user_map, self._parcel, list(items))
            return

        assert self._processes is not None
        is_dropped = threading.Event()
        submit_item = functools.partial(self._processes.submit, is_dropped=is_dropped)
        try:
            yield from submit_ahead(submit_item, items, self._num_processes)
        finally:
            is_dropped.set()

    def note_failure(self, error: BaseException) -> None:
        """End the processes after a failed task. New ones may follow, unless it is `UnfitWorkers`."""
        self._failures.append(error)
        self.close()

    def close(self) -> None:
        """End the processes."""
        if self._processes is not None:
            self._processes.close()
        self._processes = None
        self._startups = []


def submit_ahead[Item, Result](
    submit: Callable[[Item], Future[Result]], items: Iterable[Item], num_workers: int
) -> Generator[tuple[Item, Future[Result]]]:
    """Submit items ahead of the one that is awaited: enough to bridge a long task, but few to be dropped."""
    pending = collections.deque[tuple[Item, Future[Result]]]()
    try:
        for item in items:
            pending.append((item, submit(item)))
            if len(pending) >= 2 * num_workers:
                yield pending.popleft()
        while pending:
            yield pending.popleft()
    finally:
        for _, future in pending:
            future.cancel()


def wait_for[Result](future: Future[Reply[Result]], check_limits: Callable[[], None]) -> Reply[Result]:
    """Return a task's reply, which has the error if its worker was lost. `check_limits` may end the wait by raising."""
    while not concurrent.futures.wait([future], _POLL_SECONDS).done:
        check_limits()
    error = future.exception()
    return future.result() if error is None else Reply(error=error)
