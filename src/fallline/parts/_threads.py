"""Threads for work in NumPy and SciPy, whose kernels release Python's global lock."""

from __future__ import annotations

import contextlib
import functools
import os
import threading
from collections.abc import Callable, Generator, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING, TypeVar

if TYPE_CHECKING:
    from threadpoolctl import ThreadpoolController

__all__ = ["count_threads", "map_in_threads", "one_blas_thread"]

_Item = TypeVar("_Item")
_Result = TypeVar("_Result")

_MAX_THREADS = 8  # more would wait for the memory, and each holds its own temporary arrays

_blas_lock = threading.Lock()
_blas_limits: dict[int, contextlib.AbstractContextManager[object]] = {}  # by thread; each restores the original limits


def count_threads() -> int:
    """Return the number of cores that this process may use, or fewer if `OMP_NUM_THREADS` says so."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    requested = os.environ.get("OMP_NUM_THREADS", "")
    limit = int(requested) if requested.isdecimal() else cores
    return max(min(cores, limit, _MAX_THREADS), 1)


@contextlib.contextmanager
def one_blas_thread() -> Generator[None]:
    """Keep matrix products on the calling thread. Small ones wait for the threads of BLAS, and these for ours."""
    thread = threading.get_ident()
    if count_threads() == 1 or thread in _blas_limits:
        yield
        return

    # The limit may hold for the whole process. Then only the first of overlapping calls has seen the original one.
    with _blas_lock:
        limit = _find_libraries().limit(limits=1, user_api="blas")
        _blas_limits[thread] = next(iter(_blas_limits.values()), limit)
    try:
        with _blas_limits[thread]:
            yield
    finally:
        with _blas_lock:
            del _blas_limits[thread]


@functools.cache
def _find_libraries() -> ThreadpoolController:
    """Find the loaded libraries that have threads, once, since that takes a twentieth of a second."""
    from threadpoolctl import ThreadpoolController

    return ThreadpoolController()


def map_in_threads(function: Callable[[_Item], _Result], items: Iterable[_Item]) -> Iterator[_Result]:
    """Yield `function(item)` in the order of the items, so that no sum depends on the number of threads."""
    thread_count = count_threads()
    if thread_count == 1:
        yield from map(function, items)
        return
    with ThreadPoolExecutor(thread_count) as threads:
        yield from threads.map(function, items)
