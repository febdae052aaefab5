"""The loop for methods that the host drives: step limit, stopping rules, records, callback, progress and Ctrl-C."""

from __future__ import annotations

import dataclasses
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from typing import Any, NamedTuple

import numpy as np
from jaxtyping import Array

from ..core import pacing
from ..core.calls import COST, Calls
from ..core.errors import InputError, check_count
from ..core.progress import Bar, Progress, check_progress, interruptible, warn_if_uninterruptible
from ..core.records import in_words
from ..core.setup import check_rules
from ..core.solver import State
from ..core.status import OWN_TEST, Ending, Status
from ..core.stopping import Seen, StoppingRule
from ..parts.host.problem import HostProblem

__all__ = ["HostState", "Method", "Run", "RunOptions", "Watch", "measures_of", "run_on_host"]

_WINDOW, _STALLED = 50, 1e-5  # steps, and the relative change of the value in them that is no progress
_LONG = 10.0  # seconds after which it matters whether Ctrl-C can end a run
_PRICES = {**COST, "tangent": 1.0, "constraint": 1.0}


@dataclasses.dataclass(frozen=True)
class RunOptions:
    """The arguments of `minimize` that every run takes."""

    stop: StoppingRule | None | str = "auto"
    key: Array | int | None = None
    record: Sequence[str] | None = None
    every: int | None = None
    callback: Callable[[Progress], Any] | None = None
    progress: bool | str = "auto"


class HostState(State):
    """The last point of a run on the host, with the `multipliers` of its constraints, if it has any."""

    multipliers: Any = None
    stationarity: Any = None
    infeasibility: Any = None


class Run(NamedTuple):
    """How a run has ended: at the flat point `x`, with the multipliers of the constraints, if it has any."""

    x: np.ndarray
    measures: dict[str, Any]
    status: Status
    history: dict[str, np.ndarray]
    multipliers: np.ndarray | None = None
    state: Any = None  # of a compiled run

    @property
    def value(self) -> float:
        """The objective."""
        return float(self.measures["value"])

    @property
    def steps(self) -> int:
        """How many it has taken."""
        return int(self.status.step)

    def after(self, before: Run) -> Run:
        """This run and one that ended near its start, as one."""
        history = {name: np.concatenate([before.history[name], rows]) for name, rows in self.history.items()}
        history["step"][len(before.history["step"]) :] += before.steps
        status = dataclasses.replace(self.status, step=np.int32(self.steps + before.steps))
        return self._replace(status=status, history=history)


def measures_of(problem: HostProblem) -> tuple[str, ...]:
    """The names of the scalars by which a point is judged."""
    return ("value", "stationarity", "infeasibility") if problem.constraints else ("value", "gradient_norm")


class Watch:
    """What a method calls with its start and after each step; a true answer ends the run.

    `each_step(x, value)` is called after every step, and ends the run by a true answer too.
    """

    def __init__(
        self,
        problem: HostProblem,
        steps: int,
        options: RunOptions,
        each_step: Callable[[np.ndarray, float], Any] | None,
    ):
        check_count("steps", steps, 0)
        check_count("every", 1 if options.every is None else options.every, 1)
        check_progress(options.progress)
        if options.callback is not None and not callable(options.callback):
            raise InputError("callback", repr(options.callback), "a function of a Progress, or None")
        self.problem, self.steps, self.options, self.each_step = problem, steps, options, each_step
        self.names = measures_of(problem)
        self.rules = check_rules(options.stop, None, self.names, problem.lower_bound, "the problem")
        self.memories = [rule.init() for rule in self.rules]
        self.step, self.ending, self.test = -1, Ending.RUNNING, OWN_TEST
        self.x, self.rows = np.zeros(0), list[tuple[Any, ...]]()
        self.began = self.shown = time.perf_counter()
        self.interrupted: Callable[[], bool] = lambda: False
        self.bar = Bar("minimize", steps, options.progress)

    def __call__(self, x: np.ndarray, *measures: float | np.floating, done: Any = False) -> bool:
        self.step, self.x = self.step + 1, x
        self.rows.append(measures)
        stops = bool(self.step and self.each_step and self.each_step(x.copy(), float(measures[0])))
        if not np.isfinite(sum(measures)):
            self.ending = Ending.DIVERGED
        elif stops:
            self.ending = Ending.INTERRUPTED
        elif done or self._stalls():
            self.ending = Ending.CONVERGED
        elif not (self.rules and self._meets_rule()):
            if self.interrupted() or self._shows():
                self.ending = Ending.INTERRUPTED
            elif self.step >= self.steps:
                self.ending = Ending.STEP_LIMIT
        return self.ending is not Ending.RUNNING

    @property
    def measures(self) -> dict[str, Any]:
        """Those of the last point, by name."""
        return {name: self.problem.dtype.type(a) for name, a in zip(self.names, self.rows[-1], strict=True)}

    def _stalls(self) -> bool:
        """Whether a run by differences creeps along a kink or a jump, where each further step costs many calls."""
        if len(self.rows) <= _WINDOW or not any(function.is_approximate for function in self.problem.functions):
            return False
        values, before, now = [row[0] for row in self.rows[-_WINDOW:]], self.rows[-_WINDOW], self.rows[-1]
        is_nearer = any(later < 0.5 * earlier for earlier, later in zip(before[1:], now[1:], strict=True))
        return max(values) - min(values) <= _STALLED * abs(now[0]) and not is_nearer

    def _meets_rule(self) -> bool:
        calls, seconds = self.problem.calls(), np.float64(time.perf_counter() - self.began)
        seen = Seen(self.measures, self.problem.lower_bound, calls, calls, _PRICES, seconds)  # type: ignore[arg-type]
        for index, rule in enumerate(self.rules):
            met, self.memories[index] = rule(seen, self.memories[index])
            if met:
                self.ending, self.test = Ending.CONVERGED if rule.converges else Ending.BUDGET, index
                return True
        return False

    def _shows(self) -> bool:
        """Show the progress if it is time; whether the callback then ends the run."""
        if not self.step or time.perf_counter() - self.shown < pacing.CHUNK_SECONDS:
            return False
        if time.perf_counter() - self.began > _LONG:
            warn_if_uninterruptible()
        self.shown, problem, x = time.perf_counter(), self.problem, self.x
        measures = {name: float(a) for name, a in self.measures.items()}
        self.bar.update(self.step, in_words(measures))
        if self.options.callback is None:
            return False
        prepared = problem.traced()
        seen = Progress(
            self.step,
            self.steps,
            measures,
            self.shown - self.began,
            lambda: problem.rebuild(problem.tree(x)),
            lambda: HostState(problem.tree(x), Calls(), value=measures["value"]),
            prepared and prepared.problem,
            None,
        )
        return bool(self.options.callback(seen))


Method = Callable[[HostProblem, np.ndarray, Watch], np.ndarray | None]
"""Runs from a point until the watch ends it, and returns the multipliers of the constraints, if there are any."""


def run_on_host(
    name: str,
    method: Method,
    problem: HostProblem,
    x: np.ndarray,
    steps: int,
    options: RunOptions,
    each_step: Callable[[np.ndarray, float], Any] | None = None,
) -> Run:
    """One run of a method with this name. Far trial points may overflow, which is no reason to warn."""
    watch = Watch(problem, steps, options, each_step)
    with interruptible() as watch.interrupted, closing(watch.bar), np.errstate(all="ignore"):
        multipliers = method(problem, x, watch)
    every, table = options.every or 1, np.array(watch.rows, problem.dtype)
    recorded = watch.names if options.record is None else options.record
    history = {name: table[::every, watch.names.index(name)] for name in recorded}
    history["step"] = np.arange(0, watch.step + 1, every)
    rules = tuple(rule.describe() for rule in watch.rules)
    status = Status(np.int32(watch.ending), np.int32(watch.step), np.int32(watch.test), rules, name)
    return Run(watch.x, watch.measures, status, history, multipliers)
