"""Changes of PyTorch's global settings, which threads that overlap cannot leave behind."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Generator

__all__ = ["restoring", "shared_by_threads"]

_Context = contextlib.AbstractContextManager[object]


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

    @contextlib.contextmanager
    def share() -> Generator[None]:
        block = object()

        def leave() -> None:
            with lock:
                blocks.discard(block)
                if not blocks:
                    undo.close()

        with restoring(leave):
            with lock:
                blocks.add(block)
                if len(blocks) == 1:
                    undo.enter_context(change())
            yield

    return share
