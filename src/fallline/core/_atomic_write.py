"""Replace a file as a whole or not at all."""

from __future__ import annotations

import contextlib
import os
import secrets
from collections.abc import Generator
from pathlib import Path
from typing import BinaryIO

__all__ = ["PARTIAL_FILE_SUFFIX", "try_remove_file", "write_atomically"]

PARTIAL_FILE_SUFFIX = ".part"
_MAX_NAME_CHARACTERS = 50  # of the target in a temporary name, which must fit in 255 bytes


@contextlib.contextmanager
def write_atomically(path: Path) -> Generator[BinaryIO]:
    """Yield a temporary file, which replaces `path` once it is on the disk. Of several writers, the last one wins.

    **Raises:** `OSError`, and leaves nothing half-written.
    """
    temporary = path.with_name(f"{path.name[:_MAX_NAME_CHARACTERS]}.{secrets.token_hex(8)}{PARTIAL_FILE_SUFFIX}")
    try:
        with temporary.open("xb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        os.replace(temporary, path)
    except BaseException:
        try_remove_file(temporary)
        raise
    _sync_folder(path.parent)


def try_remove_file(path: Path) -> None:
    """Remove a file if that is possible; it does no harm if it stays."""
    with contextlib.suppress(OSError):
        path.unlink()


def _sync_folder(folder: Path) -> None:
    """Make sure that a renamed file keeps its new name after a power failure, where the system supports it."""
    with contextlib.suppress(OSError):
        descriptor = os.open(folder, os.O_RDONLY)
        try:
            os.fsync(descriptor)
        finally:
            os.close(descriptor)
