"""Connect the search for initial values to the host loop: it shows a bar, and a stop leaves the best point so far."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Generator

import numpy as np

from ...core.running._host_loop import HostLoop, ProgressView

__all__ = ["SearchMonitor"]


class _SearchStopped(BaseException):
    """Ends the search. It is no `Exception`, since the search takes those for failures of the model."""


class SearchMonitor:
    """The best point of a search so far, its objective value, and whether the search `was_stopped`."""

    def __init__(self) -> None:
        self.best_point = np.zeros(0)
        self.best_value = math.inf
        self.was_stopped = False
        self._calls = 0
        self._loop: HostLoop | None = None

    @contextlib.contextmanager
    def until_stopped(self) -> Generator[None]:
        """Run a block that a time limit or Ctrl-C may end, once the search has found a finite value."""
        loop = HostLoop("search for starts", None, lambda: ProgressView(self._calls, note="calls of the model"))
        self._loop = loop
        with loop, contextlib.suppress(_SearchStopped):
            yield
        self._loop = None
        if loop.stop_reason and not loop.job.options:  # without a driver, no result would say that it is unfinished
            raise KeyboardInterrupt

    def count_call(self) -> bool:
        """Count a call of the model, and return whether the search must stop."""
        self._calls += 1
        return self._loop is not None and self._loop.report_and_check_stop()

    def record(self, points: np.ndarray, values: np.ndarray) -> None:
        """Keep the best of these points, and leave the block if the search must stop."""
        if values.min(initial=math.inf) < self.best_value:
            self.best_point = points[np.argmin(values)].copy()
            self.best_value = float(values.min())
        if self._loop is not None and self._loop.report_and_check_stop() and self.best_value < math.inf:
            self.was_stopped = True
            raise _SearchStopped
