"""Threads for work in NumPy and SciPy, whose kernels release Python's global lock."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

__all__ = ["count_threads", "map_in_threads"]

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

_MAX_THREADS = 8  # more would wait for the memory, and each holds its own temporary arrays


def count_threads() -> int:
    """Return the number of cores that this process may use, or fewer if `OMP_NUM_THREADS` says so."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    requested = os.environ.get("OMP_NUM_THREADS", "")
    limit = int(requested) if requested.isdecimal() else cores
    return max(min(cores, limit, _MAX_THREADS), 1)


def map_in_threads(function: Callable[[_Item], _Result], items: Iterable[_Item]) -> Iterator[_Result]:
    """Yield `function(item)` in the order of the items, so that no sum depends on the number of threads."""
    thread_count = count_threads()
    if thread_count == 1:
        yield from map(function, items)
        return
    with ThreadPoolExecutor(thread_count) as threads:
        yield from threads.map(function, items)
