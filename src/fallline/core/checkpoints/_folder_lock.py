"""Reserve a folder of checkpoints for one run, by a lock that the operating system releases when its process ends."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from pathlib import Path

from .._atomic_write import try_remove_file
from ..errors import InputError

__all__ = ["folder_in_use_error", "lock_folder"]

_LOCK_FILE = ".fallline-lock"


@contextlib.contextmanager
def lock_folder(folder: str | Path) -> Generator[bool]:
    """Hold the lock of a folder during a block. Yield False, without waiting, if another thread or process holds it."""
    import filelock

    path = Path(folder).absolute() / _LOCK_FILE
    lock = filelock.FileLock(path, blocking=False, fallback_to_soft=False)  # A soft lock would outlive a killed run.
    is_available = True
    try:
        lock.acquire()
    except filelock.Timeout:
        is_available = False
    except OSError:
        pass  # A folder that is read-only, or on a file system without locks, is still of use.

    try:
        yield is_available
    finally:
        if lock.is_locked:
            try_remove_file(path)  # After the release, the file could already be the lock of another run.
            lock.release()


def folder_in_use_error(folder: str | Path) -> InputError:
    """Return the error for a folder that another run has locked."""
    expected = "a folder that no other run is using at this time. Wait until that run has ended, or use a new folder"
    return InputError("checkpoint", got=folder, expected=expected)
