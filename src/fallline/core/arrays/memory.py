"""Check that an allocation fits in memory before it is made."""

from __future__ import annotations

import math
import os
import sys

import jax

from ..errors import InputError

__all__ = ["check_fits_in_memory", "device_memory_bytes", "format_bytes", "is_oversized_batch", "limit_batch_size"]

# A batch of up to so many draws is cheap, and a default size must mean the same for a few rows as for many.
_MAX_SMALL_BATCH = 4096


def device_memory_bytes() -> float:
    """Return the bytes of memory of the default device, or else of the machine; infinity if neither is known."""
    stats = jax.local_devices()[0].memory_stats() or {}
    if "bytes_limit" in stats:
        return float(stats["bytes_limit"])
    if sys.platform == "win32":
        import psutil

        return float(psutil.virtual_memory().total)
    try:
        return float(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE"))
    except AttributeError, ValueError, OSError:
        return math.inf


def format_bytes(nbytes: float) -> str:
    """A number of bytes for messages, such as `"2.3 GB"`."""
    for unit, size in (("TB", 1e12), ("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if nbytes >= size:
            return f"{nbytes / size:.3g} {unit}"
    return f"{nbytes:.0f} bytes"


def check_fits_in_memory(argument: str, value: object, nbytes: float, alternative: str) -> None:
    """Refuse what would allocate more bytes than the default device has; `alternative` says what would fit.

    **Raises:** `InputError` naming the argument that decides the size, and both figures.
    """
    available = device_memory_bytes()
    if nbytes > available:
        got = f"{value}, which takes {format_bytes(nbytes)}"
        raise InputError(argument, got, expected=f"less than the {format_bytes(available)} of memory: {alternative}")


def limit_batch_size(batch_size: int, num_rows: int) -> int:
    """Limit a large batch that is drawn with replacement to the size of the data that it would estimate."""
    return int(min(batch_size, max(num_rows, _MAX_SMALL_BATCH)))


def is_oversized_batch(batch_size: int | None, num_rows: int) -> bool:
    """Whether `limit_batch_size` would change a batch size."""
    return batch_size is not None and batch_size > limit_batch_size(batch_size, num_rows)
