"""State that threads share: global settings, borrowed objects, and whether the user runs another thread."""

from __future__ import annotations

import contextlib
import contextvars
import functools
import sys
import threading
import time
import traceback
from collections.abc import Callable, Generator, Set

from ._closures import is_installed

__all__ = ["borrowing", "has_other_user_thread", "restoring", "shared_by_threads"]

_Context = contextlib.AbstractContextManager[object]

_POLL_SECONDS = 0.01  # A thread that begins to wait sends no notice, so its stack is read again this often.
_MAX_WAIT_SECONDS = 10.0  # A thread that waits by a raw lock or by polling shows it only in how long it takes.
_WAITING_FUNCTIONS = ("wait", "join", "_wait_for_tstate_lock")  # of `threading`, on which futures and queues build

_loans: dict[object, tuple[int, Set[int]]] = {}  # the borrowing thread, and the ids of the objects
_loans_changed = threading.Condition()


@contextlib.contextmanager
def restoring(restore: Callable[[], object]) -> Generator[None]:
    """Call `restore` at the end of a block, and once more if Ctrl-C interrupts that call."""
    try:
        yield
    finally:
        try:
            restore()
        except KeyboardInterrupt:
            restore()
            raise


def shared_by_threads(change: Callable[[], _Context]) -> Callable[[], contextlib.AbstractContextManager[None]]:
    """Decorate a context that changes a global setting. The first block enters it, and the last to end leaves it.

    No lock is held during a block, in which the user's function may wait for another thread.
    """
    lock = threading.RLock()
    undo = contextlib.ExitStack()
    blocks = set[object]()
    variables = contextvars.Context()  # A context variable must be reset where it was set, whichever thread ends last.

    @contextlib.contextmanager
    def share() -> Generator[None]:
        block = object()

        def leave() -> None:
            with lock:
                blocks.discard(block)
                if not blocks:
                    variables.run(undo.close)

        with restoring(leave):
            with lock:
                blocks.add(block)
                if len(blocks) == 1:
                    variables.run(lambda: undo.enter_context(change()))
            yield

    return share


@contextlib.contextmanager
def borrowing(ids: Set[int], *, waits: bool = True, preempts: bool = False) -> Generator[bool]:
    """Reserve the objects with these ids for this thread, and yield whether that has succeeded. Blocks may be nested.

    Unless it `waits`, the block begins at once. If it `preempts`, it also takes objects from a thread that is itself
    waiting, perhaps for this one.
    """
    loan = object()
    thread = threading.get_ident()
    deadline = time.monotonic() + _MAX_WAIT_SECONDS

    def are_available() -> bool:
        holders = {holder for holder, held in _loans.values() if holder != thread and not ids.isdisjoint(held)}
        return not holders or (preempts and (all(map(_is_waiting, holders)) or time.monotonic() > deadline))

    def release() -> None:
        with _loans_changed:
            _loans.pop(loan, None)
            _loans_changed.notify_all()

    with restoring(release):
        with _loans_changed:
            while not (is_granted := are_available()) and waits:
                _loans_changed.wait(_POLL_SECONDS)
            if is_granted:
                _loans[loan] = thread, ids
        yield is_granted


def _is_waiting(thread: int) -> bool:
    frame = sys._current_frames().get(thread)  # pyright: ignore[reportPrivateUsage]
    return frame is None or (frame.f_globals is threading.__dict__ and frame.f_code.co_name in _WAITING_FUNCTIONS)


def has_other_user_thread() -> bool:
    """Tell whether another thread is inside the user's own code. Those of Jupyter and of idle pools are not."""
    if threading.active_count() == 1:
        return False
    current = threading.current_thread()
    ignored = {thread.ident for thread in threading.enumerate() if thread is current or thread.name == "fallline"}
    frames = sys._current_frames()  # pyright: ignore[reportPrivateUsage]
    stacks = (traceback.walk_stack(frame) for thread, frame in frames.items() if thread not in ignored)
    count = sum(any(_is_user_module(frame.f_globals.get("__name__")) for frame, _ in stack) for stack in stacks)

    # XLA may run a callback in a thread of its own, for which the user's thread is waiting.
    is_foreign_thread = current.name.startswith("Dummy-")
    return count > is_foreign_thread


@functools.cache
def _is_user_module(name: str | None) -> bool:
    return not (str(name).partition(".")[0] == "fallline" or is_installed(name))
