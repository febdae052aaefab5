"""Run tasks by a user's function like `map`, such as that of a pool or of a Dask, Ray or MPI executor."""

from __future__ import annotations

import queue
import threading
import uuid
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future

from .parcel import Parcel, Reply, TaskDropped

__all__ = ["submit_to_map"]


def submit_to_map[Item, Result](
    user_map: Callable[..., Iterable[object]], parcel: Parcel[Item, Result], items: Sequence[Item]
) -> Generator[tuple[Item, Future[Reply[Result]]]]:
    """Yield each item with its future. The `map` is read in a thread, so that the caller can watch its limits.

    Each result is read only on demand, since a lazy `map` would otherwise call the function beside the caller.
    """
    runner = _TaskRunner(parcel)
    requests = queue.SimpleQueue[Future[Reply[Result]] | None]()

    def read_replies() -> Iterator[Reply[Result]]:
        for result in user_map(runner, [_Task(item) for item in items]):
            yield result if isinstance(result, Reply) else result.result()  # pyright: ignore[reportAttributeAccessIssue]

    def serve_requests() -> None:
        replies = read_replies()
        while future := requests.get():
            try:
                future.set_result(next(replies))
            except BaseException as error:  # A lost worker raises what its library likes, also a cancellation.
                future.set_exception(error)

    reader = threading.Thread(target=serve_requests, daemon=True)
    reader.start()
    future = None
    try:
        for item in items:
            future = Future[Reply[Result]]()
            requests.put(future)
            yield item, future
    finally:
        requests.put(None)
        runner.drop()

        # The iterator of a `map` may still talk to its cluster when it is released, which must happen before the
        # user closes that cluster. Only a thread that waits for a dropped task is left behind.
        if future is None or future.done():
            reader.join()


class _Task[Item]:
    """An item that equals no other. Dask would run equal calls only once, although they serve to measure noise."""

    def __init__(self, item: Item):
        self.item = item
        self.token = uuid.uuid4().hex


class _TaskRunner[Item, Result]:
    """The function that the `map` gets. Its calls in this process end when it is dropped."""

    def __init__(self, parcel: Parcel[Item, Result]):
        self._parcel = parcel
        self._is_dropped = False
        self._num_running = 0
        self._condition = threading.Condition()

    def __reduce__(self) -> tuple[type, tuple[Parcel[Item, Result]]]:
        return _TaskRunner, (self._parcel,)

    def __call__(self, task: _Task[Item]) -> Reply[Result]:
        with self._condition:
            self._num_running += 1
        try:
            return self._parcel.run(task.item, self._check_wanted)
        finally:
            with self._condition:
                self._num_running -= 1
                self._condition.notify_all()

    def _check_wanted(self) -> None:
        if self._is_dropped:
            raise TaskDropped

    def drop(self) -> None:
        """Wait until no thread of this process calls the user's function for these tasks any more."""
        with self._condition:
            self._is_dropped = True
            self._condition.wait_for(lambda: not self._num_running)
