"""Ctrl-C: it ends a long call with the result so far, and raises `KeyboardInterrupt` where that would hide it."""

from __future__ import annotations

import contextvars
import signal
import threading
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager
from types import FrameType

__all__ = ["deferring_interrupts", "raising_interrupts"]

# A call that is interrupted sooner has little to lose, and is probably one of many in a loop that should end.
MIN_SECONDS_FOR_PARTIAL_RESULT = 1.0

_is_deferring_disabled = contextvars.ContextVar("raises_at_once", default=False)


class _InterruptHandler:
    """The signal handler of one block. It notes the first Ctrl-C, and raises at the second."""

    def __init__(self) -> None:
        self.pressed_at: float | None = None
        self.was_noticed = False
        self.has_stopped_inner_block = False

    def __call__(self, signal_number: int, frame: FrameType | None) -> None:
        if self.pressed_at is not None:
            raise KeyboardInterrupt
        self.pressed_at = time.perf_counter()

    def is_pressed(self) -> bool:
        self.was_noticed = self.pressed_at is not None
        return self.was_noticed


@contextmanager
def deferring_interrupts(
    has_stopped: Callable[[], bool] | None = None, *, may_raise: bool = True
) -> Generator[Callable[[], bool]]:
    """Turn the first Ctrl-C in this block into a flag, and yield the function that reads the flag.

    The work can then stop in good order and return its result so far. A second Ctrl-C interrupts at once.

    The end of the outermost block still raises `KeyboardInterrupt` in two cases:
    - Ctrl-C came within the first second, so that little work is lost.
    - The work has ignored Ctrl-C.

    **Arguments:**
    - `has_stopped()`: tells whether the work has obeyed Ctrl-C. By default, reading the set flag counts as obeying.
    - `may_raise`: False suppresses the exception, for a command-line program that reports its result in any case.
    """
    handler = _InterruptHandler()
    is_main_thread = threading.current_thread() is threading.main_thread()
    previous_handler = signal.getsignal(signal.SIGINT) if is_main_thread else None

    # Only a Python handler in the main thread can be replaced. Otherwise the flag stays false.
    if not callable(previous_handler) or _is_deferring_disabled.get():
        yield handler.is_pressed
        return

    start_time = time.perf_counter()
    signal.signal(signal.SIGINT, handler)
    try:
        yield handler.is_pressed
    finally:
        signal.signal(signal.SIGINT, previous_handler)
    if handler.pressed_at is None:
        return
    was_obeyed = _was_interrupt_obeyed(handler, has_stopped)

    # In a nested block, forward the signal to the enclosing block, which decides whether to raise.
    if isinstance(previous_handler, _InterruptHandler):
        previous_handler(signal.SIGINT, None)
        previous_handler.pressed_at = handler.pressed_at
        previous_handler.has_stopped_inner_block = was_obeyed
        return

    came_early = handler.pressed_at - start_time < MIN_SECONDS_FOR_PARTIAL_RESULT
    if may_raise and (came_early or not was_obeyed):
        # Forward the signal to the original handler. Python's default handler raises `KeyboardInterrupt`.
        previous_handler(signal.SIGINT, None)


def _was_interrupt_obeyed(handler: _InterruptHandler, has_stopped: Callable[[], bool] | None) -> bool:
    """Tell whether Ctrl-C has stopped any work. `has_stopped` is the caller's own test of that, if there is one."""
    if handler.has_stopped_inner_block:
        return True
    if has_stopped is not None:
        return has_stopped()
    return handler.was_noticed


@contextmanager
def raising_interrupts() -> Generator[None]:
    """Leave Ctrl-C to Python in this block, for functions that stand in for those of another library."""
    with _is_deferring_disabled.set(True):
        yield
