"""Interaction with a run: a progress bar, and what a callback receives."""

from __future__ import annotations

import collections
import dataclasses
import html
import math
import sys
import threading
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from contextlib import closing, contextmanager
from typing import Any

import jax

from ..errors import InputError
from ._interrupts import deferring_interrupts

__all__ = ["Progress", "ProgressBar", "check_progress_option", "compile_clock", "deferring_interrupts"]


_BAR_DELAY_SECONDS = 1.0  # a shorter call shows no bar
_CELL_INTERVAL_SECONDS = 0.2  # Jupyter drops the output of a cell that sends too often
_MAX_NESTED_EVENTS = 10_000  # More functions are seldom traced directly within one.


class _CompileClock:
    """Seconds that JAX has spent on tracing, lowering and compiling in this process, as its monitoring reports."""

    def __init__(self) -> None:
        self.seconds = 0.0
        self._recent_events: collections.deque[tuple[float, float]] = collections.deque(maxlen=_MAX_NESTED_EVENTS)
        self._lock = threading.Lock()
        jax.monitoring.register_event_duration_secs_listener(self._listen)

    def _listen(self, event: str, duration_secs: float, **_: object) -> None:
        if not event.startswith("/jax/core/compile/"):
            return
        start = time.perf_counter() - duration_secs
        with self._lock:
            # The tracing of a function includes that of the jitted functions which it calls.
            while self._recent_events and self._recent_events[-1][0] >= start:
                _nested_start, nested_seconds = self._recent_events.pop()
                self.seconds -= nested_seconds
            self._recent_events.append((start, duration_secs))
            self.seconds += duration_secs

    @contextmanager
    def in_parallel(self) -> Generator[None]:
        """Count the elapsed time, not the sum, while several programs are compiled at the same time."""
        before = self.seconds
        began = time.perf_counter()
        yield
        self.seconds = min(self.seconds, before + time.perf_counter() - began)


compile_clock = _CompileClock()


@dataclasses.dataclass(frozen=True)
class Progress:
    """What a callback receives a few times a second, and at the end of a run.

    `measures` has the problem's metrics at the current point by name; `value` and `gradient_norm` are also attributes.
    They are known already and cost nothing; `point()` copies the point to the host, and `state()` the solver's state.
    `problem` and `solver` are those of the run; they take the point as arrays only: `state().x`.
    """

    step: int
    steps: int
    measures: dict[str, float]
    seconds: float
    point: Callable[[], Any]
    state: Callable[[], Any]
    problem: Any
    solver: Any

    @property
    def value(self) -> float:
        """The objective; NaN where the problem does not measure it."""
        return self.measures.get("value", math.nan)

    @property
    def gradient_norm(self) -> float:
        """The norm of the gradient; NaN where the problem does not measure it."""
        return self.measures.get("gradient_norm", math.nan)


def check_progress_option(show: object) -> None:
    """Refuse anything but True, False and "auto"."""
    if not isinstance(show, bool) and not (isinstance(show, str) and show == "auto"):
        raise InputError("progress", got=repr(show), expected='True, False or "auto"')


def _has_stderr() -> bool:
    """Whether there is a stderr; a program without a console has None."""
    return sys.stderr is not None and not getattr(sys.stderr, "closed", False)


def _is_terminal() -> bool:
    return _has_stderr() and hasattr(sys.stderr, "isatty") and sys.stderr.isatty()


def _is_notebook() -> bool:
    """Whether this process is the kernel of a Jupyter notebook."""
    ipython = sys.modules.get("IPython")
    return ipython is not None and hasattr(ipython.get_ipython(), "kernel")


class ProgressBar:
    """A progress bar on stderr, or in the output of a notebook's cell; with "auto" only there or in a terminal.

    It appears one second after the time `start`, by default that of its creation.
    """

    def __init__(self, label: str, steps: int | None, show: bool | str, start: float | None = None):
        """Decide whether to show a bar at all. It is opened only later, by `update`.

        `show` is True, False or "auto", which means only in a terminal or a notebook. The bar appears one second after
        the time `start`, by default now.
        """
        self._label = label
        self._steps = steps

        # In a terminal: Rich's progress display, and the id of its task.
        self._bar: Any = None
        self._task: Any = None

        # In a notebook: the function that redraws the cell's output, and the earliest time for the next redraw.
        self._update_cell: Callable[..., None] | None = None
        self._next_in_cell = 0.0

        self._start = time.perf_counter() if start is None else start

        if isinstance(show, str):  # "auto"
            self._is_enabled = _is_terminal() or _is_notebook()
        else:
            self._is_enabled = bool(show) and _has_stderr()

    def update(self, step: int, text: str) -> None:
        """Show the step, and `text` beside it."""
        if not self._is_enabled:
            return
        if self._bar is None and time.perf_counter() - self._start < _BAR_DELAY_SECONDS:
            return

        if _is_notebook():
            self._show_in_cell(step, text)
            return
        if self._bar is None:
            self._bar, self._task = self._open_in_terminal()
        self._bar.update(self._task, completed=step, text=text)

    def _open_in_terminal(self) -> tuple[Any, int]:
        """Start a bar of Rich on stderr, and return it with its task. Rich is imported late: most calls show no bar."""
        from rich.console import Console
        from rich.progress import BarColumn, MofNCompleteColumn, TextColumn, TimeRemainingColumn
        from rich.progress import Progress as RichProgress
        from rich.table import Column

        # The bar and the text share the width that the step and the remaining time do not need.
        columns = (
            TextColumn("{task.description}", markup=False),
            BarColumn(bar_width=None, table_column=Column(ratio=1)),
            MofNCompleteColumn(),
            TimeRemainingColumn(),
            TextColumn("{task.fields[text]}", markup=False, table_column=Column(ratio=4, no_wrap=True)),
        )
        bar = RichProgress(*columns, console=Console(stderr=True), transient=True, expand=True)
        bar.start()
        return bar, bar.add_task(self._label, total=self._steps, text="")

    def _show_in_cell(self, step: int, words: str) -> None:
        """Show the bar as HTML in a notebook's cell. Rich would need widgets for this, which many notebooks lack."""
        if time.perf_counter() < self._next_in_cell:
            return
        self._next_in_cell = time.perf_counter() + _CELL_INTERVAL_SECONDS

        text = f"{self._label} {step}/{self._steps or '?'} {words}"
        attributes = f' value="{step}" max="{self._steps}"' if self._steps else ""
        content = {"text/plain": text, "text/html": f"<progress{attributes}></progress> {html.escape(text)}"}
        if self._update_cell is None:
            self._update_cell = sys.modules["IPython.display"].display(content, raw=True, display_id=True).update
        else:
            self._update_cell(content, raw=True)

    def close(self) -> None:
        """Remove the bar from the screen."""
        if self._update_cell is not None:
            self._update_cell({"text/plain": ""}, raw=True)
        if self._bar is not None:
            self._bar.stop()


def iterate_with_progress[T](label: str, items: Iterable[T], total: int | None, show: bool | str) -> Iterator[T]:
    """Yield the items with a bar, for work that has no result before its end."""
    with closing(ProgressBar(label, total, show)) as bar:
        for done, item in enumerate(items):
            bar.update(done, "")
            yield item
