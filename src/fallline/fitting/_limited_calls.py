"""Limit the calls of a model at trial parameters, where an adaptive solver inside it may never return.

The limit is a number of Python calls rather than a time, so that a fit is the same on every run and in any thread.
"""

from __future__ import annotations

import gc
import inspect
import sys
from collections.abc import Callable
from types import FrameType

import numpy as np

__all__ = ["CallLimit", "try_limited_call"]


_MAX_CALLS_PER_TRIAL = 100_000  # about a third of a second of `solve_ivp`
_SETUP_PACKAGES = ("importlib", "jax", "numba")  # whose work is done once, and must not be left half done


class _CallLimitExceeded(BaseException):
    """Ends a call. It is no `Exception`, so that the model's own handlers pass it on."""


class CallLimit:
    """Runs a function that may make at most `limit` Python calls. `calls` is the count of the last run."""

    def __init__(self, limit: int):
        self.limit = limit
        self.calls = 0
        self._caller: FrameType | None = None

    def __call__[T](self, function: Callable[..., T], *args: object) -> T:
        """Return `function(*args)`, but abort it once it has made more than `limit` Python calls.

        The calls are counted in `self.calls`, by Python's hook for tracing or else by that for profiling. If a debugger
        and a profiler occupy both hooks, the function runs without a limit.

        **Raises:** `TimeoutError` beyond the limit.
        """
        self.calls = 0
        if sys.gettrace() is None:
            set_hook = sys.settrace
        elif sys.getprofile() is None:
            set_hook = sys.setprofile
        else:
            return function(*args)

        # A garbage collection calls Python functions too, such as a callback of JAX. They would make the count differ
        # from run to run, so that a plain model would be taken for one with an adaptive solver.
        was_collecting = gc.isenabled()

        # The hook inspects the stack up to this frame, and raises `_CallLimitExceeded` inside the function.
        self._caller = inspect.currentframe()
        try:
            gc.disable()
            set_hook(self._count_call)
            return function(*args)
        except _CallLimitExceeded:
            raise TimeoutError(f"no result after {self.limit} Python calls") from None
        finally:
            set_hook(None)
            self._caller = None
            if was_collecting:
                gc.enable()

    def _count_call(self, frame: FrameType, event: str, _: object) -> None:
        """Count an event of Python's tracing hook, and end the run if it has made too many calls."""
        if event == "call":
            self.calls += 1
        if self.calls <= self.limit:
            return

        # Search the stack up to the frame that began the run. An import or a compilation must not be left half done, so
        # inside one the count restarts instead.
        enclosing: FrameType | None = frame
        while enclosing is not None and enclosing is not self._caller:
            module_name = str(enclosing.f_globals.get("__name__"))
            if module_name.startswith(_SETUP_PACKAGES):
                self.calls = 0
                return
            enclosing = enclosing.f_back
        raise _CallLimitExceeded


def try_limited_call[T](function: Callable[..., T], *args: object) -> T | None:
    """Call a function once, and return None if it fails or takes too long."""
    try:
        with np.errstate(all="ignore"):
            return CallLimit(_MAX_CALLS_PER_TRIAL)(function, *args)
    except Exception:  # the fit itself will name what is wrong with the model
        return None
