"""The records of one run of a race: when they are due, what they hold, and whether a stopping rule ends the run."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Generator, Mapping
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree
from numpy.typing import ArrayLike

from ..core._threads import has_other_user_thread
from ..core.models.tensors import is_torch_module, without_tensors
from ..core.models.torch_random import preserving_random_state
from ..core.models.torch_state import preserving_module
from ..core.results.calls import Calls
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending
from ..core.running.progress import compile_clock
from ..core.running.stopping import RunObservation, StoppingRule
from ..core.running.sweep import evaluate_user_metrics
from ._race_start import has_torch_parts

Metric = Callable[[PyTree], ArrayLike]
Reporter = Callable[[int, Mapping[str, PyTree]], bool]  # shows a step and its measures; true ends the run
Trace = dict[str, np.ndarray]  # the columns of a run's records

METRIC_PREFIX = "metric "  # keeps the user's names apart from the other columns of a trace

_MIN_INTERVALS = 4  # between the records of a short run. Each costs an evaluation of the metrics.
_MAX_INTERVALS = 50  # of a run that also records its value between them
_FINE_INTERVALS = 10  # of a federated run, of a time limit, and of a run of so many epochs
_ROUNDING = 1e-6  # of a cost, relative to an interval


class FinishedRun(NamedTuple):
    """A run's `solution`, whose point does not have the user's form yet, and its `trace`."""

    solution: Solution
    trace: Trace


class Terms(NamedTuple):
    """What all runs of a race obey. `prices` are those of one call of each oracle, and the last rule is the budget."""

    cost: float
    steps: int
    prices: Mapping[str, float]
    rules: tuple[StoppingRule, ...]
    lower_bound: PyTree
    batch_fraction: float
    metrics: Mapping[str, Metric]


class Recorder:
    """Collects the records of one run, and counts its `seconds` of training."""

    def __init__(self, terms: Terms, initial_metrics: Mapping[str, float], *, takes_one_batch: bool):
        """`takes_one_batch` says that each step reads one minibatch, however often it evaluates it."""
        self.terms = terms
        self.seconds = 0.0
        self.rows: list[dict[str, float]] = []
        self.is_only_record = True  # False if the run records its value more often
        self._initial_metrics = initial_metrics
        self._takes_one_batch = takes_one_batch
        self._rule_states = [rule.init() for rule in terms.rules]

        # The first step shows what a step costs, and so when the next record is due.
        self._next_step = 1
        self._cost_interval: float | None = None
        self._num_intervals = 0
        self._time_limit = min(float(getattr(rule, "seconds", math.inf)) for rule in terms.rules)
        self._next_seconds = self._time_limit / _FINE_INTERVALS

    @contextlib.contextmanager
    def timing(self, sign: int = 1) -> Generator[None]:
        """Add the time of a block, without compiling, to `seconds`. The `sign` −1 exempts a part of such a block."""
        began = time.perf_counter() - compile_clock.seconds
        yield
        self.seconds += sign * max(0.0, time.perf_counter() - compile_clock.seconds - began)

    def find_next_stop(self, step: int) -> int:
        """Return the step up to which the run may go before it asks `is_due` again."""
        if self.seconds <= 0 or math.isinf(self._next_seconds):
            return self._next_step
        steps_in_time = math.ceil((self._next_seconds - self.seconds) * step / self.seconds)
        return min(self._next_step, step + max(1, steps_in_time))

    def is_due(self, step: int, spent: float) -> bool:
        """Tell whether this step, which has brought the cost to `spent`, is to be recorded, and plan the next one."""
        is_late = self.seconds >= self._next_seconds
        if is_late:
            num_time_intervals = math.floor(_FINE_INTERVALS * self.seconds / self._time_limit) + 1
            self._next_seconds = self._time_limit * (num_time_intervals / _FINE_INTERVALS)
        if step < self._next_step:
            return is_late

        spent = spent or step  # Free steps are counted instead.
        step_cost = spent / step
        self._cost_interval = self._cost_interval or self._choose_interval(step_cost)
        num_earlier_intervals = self._num_intervals
        self._num_intervals = math.floor(spent / self._cost_interval + _ROUNDING)
        next_cost = (self._num_intervals + 1 - _ROUNDING / 2) * self._cost_interval
        self._next_step = step + max(1, math.ceil((next_cost - spent) / step_cost))
        return is_late or self._num_intervals > num_earlier_intervals

    def _choose_interval(self, step_cost: float) -> float:
        """Return the cost between two records: one pass over the data, or a part of it in a short run."""
        budget = min(self.terms.cost, self.terms.steps * step_cost)
        if budget >= _FINE_INTERVALS:
            return 1 if self.is_only_record else math.ceil(budget / _MAX_INTERVALS)
        if "bytes_up" in self.rows[0]:
            return budget / _FINE_INTERVALS
        return 1 / max(2, math.ceil(_MIN_INTERVALS / budget))

    def add(self, step: int, calls: Calls, values: Mapping[str, ArrayLike], get_point: Callable[[], PyTree]) -> None:
        """Record a step with these `values`, such as the loss, and with the user's metrics of its point."""
        metrics = self._initial_metrics
        if step and metrics:
            metrics = evaluate_metrics(self.terms.metrics, get_point())
        fraction = self.terms.batch_fraction
        prices = {**self.terms.prices, "minibatch": fraction, "gradient": 1, "value": 0, "hvp": 0}
        num_passes = sum(prices[oracle] * int(count) for oracle, count in calls.counts.items())
        row = {
            "step": step,
            "epochs": step * fraction if self._takes_one_batch else num_passes,
            "seconds": self.seconds,
            **{name: float(np.asarray(value)) for name, value in values.items()},
            **{f"calls.{oracle}": int(count) for oracle, count in calls.counts.items()},
            **{METRIC_PREFIX + name: value for name, value in metrics.items()},
        }
        self.rows = [*(earlier for earlier in self.rows if earlier["step"] < step), row]

    def find_ending(self, calls: Calls, measures: Mapping[str, PyTree] | None) -> tuple[Ending, int]:
        """Return how the first rule that is met ends the run, and its index. Without `measures`, only calls count."""
        terms = self.terms
        seconds: PyTree = self.seconds
        observation = RunObservation(measures or {}, terms.lower_bound, calls, calls, terms.prices, seconds)
        for index, rule in enumerate(terms.rules):
            if measures is not None or rule.counts_calls:
                is_met, self._rule_states[index] = rule(observation, self._rule_states[index])
                if is_met:
                    return Ending.CONVERGED if rule.converges else Ending.BUDGET, index
        return Ending.RUNNING, NO_STOPPING_RULE


def to_columns(rows: list[dict[str, float]]) -> Trace:
    """Turn records into an array for each of their entries."""
    return {name: np.array([row[name] for row in rows]) for name in rows[0]}


def evaluate_metrics(metrics: Mapping[str, Metric], point: PyTree) -> dict[str, float]:
    """Evaluate the user's metrics at a point. Its modules are in evaluation mode, and no change to them remains."""
    with contextlib.ExitStack() as undo:
        if has_torch_parts(point):
            undo.enter_context(preserving_random_state(None if has_other_user_thread() else 0))
        for module in filter(is_torch_module, jax.tree.leaves(point)):
            undo.enter_context(using_copies(module, in_eval_mode=True))
        detached = {name: lambda x, metric=metric: without_tensors(metric(x)) for name, metric in metrics.items()}
        return evaluate_user_metrics(detached, point)


@contextlib.contextmanager
def using_copies(module: PyTree, *, in_eval_mode: bool = False) -> Generator[None]:
    """Run a block in which a module has copies of its trainable weights and of its buffers."""
    with preserving_module(module, in_eval_mode=in_eval_mode):
        for parameter in module.parameters():
            if parameter.requires_grad:
                parameter.data = parameter.data.clone()
        yield
