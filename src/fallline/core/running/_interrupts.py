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

_raises_at_once = contextvars.ContextVar("raises_at_once", default=False)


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

    At the end of the outermost block, `KeyboardInterrupt` is still raised in two cases: if Ctrl-C came within the first
    second, when little is lost, or if it has not stopped any work and would go unnoticed. `has_stopped()` tells whether
    it has stopped work; by default, that is assumed if the flag was read after Ctrl-C. `may_raise=False` suppresses the
    exception, for a command-line program that reports its result in any case.
    """
    handler = _InterruptHandler()
    is_main_thread = threading.current_thread() is threading.main_thread()
    previous_handler = signal.getsignal(signal.SIGINT) if is_main_thread else None

    # Leave Ctrl-C alone outside the main thread, inside `raising_interrupts`, and where the current handler is not
    # callable, because the signal is ignored or handled outside of Python. The flag then stays false.
    if not callable(previous_handler) or _raises_at_once.get():
        yield handler.is_pressed
        return

    began = time.perf_counter()
    signal.signal(signal.SIGINT, handler)
    try:
        yield handler.is_pressed
    finally:
        signal.signal(signal.SIGINT, previous_handler)
    if handler.pressed_at is None:
        return

    has_stopped_work = handler.has_stopped_inner_block or (has_stopped() if has_stopped else handler.was_noticed)

    # In a nested block, pass the Ctrl-C on to the enclosing block's handler, and let that block decide.
    if isinstance(previous_handler, _InterruptHandler):
        previous_handler(signal.SIGINT, None)
        previous_handler.pressed_at = handler.pressed_at
        previous_handler.has_stopped_inner_block = has_stopped_work
        return

    came_early = handler.pressed_at - began < MIN_SECONDS_FOR_PARTIAL_RESULT
    if may_raise and (came_early or not has_stopped_work):
        previous_handler(signal.SIGINT, None)  # Python's own handler raises KeyboardInterrupt


@contextmanager
def raising_interrupts() -> Generator[None]:
    """Leave Ctrl-C to Python in this block, for functions that stand in for those of another library."""
    token = _raises_at_once.set(True)
    try:
        yield
    finally:
        _raises_at_once.reset(token)
