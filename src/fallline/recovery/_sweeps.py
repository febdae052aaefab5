"""The sweeps of a fit in NumPy as one run of `minimize`, with its stopping rules and its `Solution`."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar, cast

import jax
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import PyTree

from ..core.algorithms.solver import State
from ..core.errors import InputError, check_choice, check_count, check_flag
from ..core.results.calls import DEFAULT_ORACLE_COSTS, Calls
from ..core.results.solution import Solution
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._host_loop import run_host_loop
from ..core.running._job import current_stop_reason
from ..core.running.options import RecordOptions, check_options
from ..core.running.setup import parse_stopping_rules
from ..core.running.stopping import RunObservation
from .structures import Factors

__all__ = ["Sweeps", "UnrecordedSweeps"]

_S = TypeVar("_S")
_Point = np.ndarray | tuple[np.ndarray, np.ndarray]  # a signal, or two factors
_MEASURES = ("value", "gradient_norm")
_NO_RULE_MET = NO_STOPPING_RULE  # stands for the index of a stopping rule while none is met
_LOWER_BOUND = 0.0  # no fit has a negative loss


class _StageState(NamedTuple, Generic[_S]):
    """A fit's state, its measures, the memories of the stopping rules, and the index of the one that is met."""

    fit: _S
    measures: dict[str, float]
    rule_states: list[PyTree]
    met_rule_index: int = _NO_RULE_MET


class Sweeps:
    """The records of all stages of a fit. `options` are those of `minimize`, with `stop`."""

    def __init__(
        self, label: str = "low-rank fit", options: Mapping[str, object] = {}, identity: Mapping[str, object] = {}
    ):
        """Check the options of `minimize`, and start the clock. `label` and `identity` are as for `run_host_loop`."""
        # The option "stop" is checked separately below.
        record_options = cast(RecordOptions, {name: value for name, value in options.items() if name != "stop"})
        check_options(record_options, RecordOptions)
        check_flag("throw", record_options.get("throw", False))
        every = record_options.get("every")
        self._every = 1 if every is None else every
        check_count("every", self._every, 1)

        self._history_names = _check_names(record_options.get("record"))
        self._rules = parse_stopping_rules(
            options.get("stop"), default=None, metric_names=_MEASURES, lower_bound=_LOWER_BOUND, label=label
        )
        self._label = label
        self._identity = identity
        self._start_time = time.perf_counter()

        self._met_rule_index = _NO_RULE_MET
        self.records: list[Mapping[str, float]] = []

    @property
    def steps(self) -> int:
        """Number of sweeps so far."""
        return max(len(self.records) - 1, 0)

    @property
    def is_cut_short(self) -> bool:
        """Whether the user, the time limit or a budget has ended the fit."""
        return current_stop_reason() is not None or (
            self._met_rule_index != _NO_RULE_MET and not self._rules[self._met_rule_index].converges
        )

    def run(
        self,
        start: _S,
        sweep: Callable[[_S, int], _S],
        steps: int,
        is_done: Callable[[_S], bool],
        measure: Callable[[_S], dict[str, float]],
        point: Callable[[_S], _Point],
    ) -> _S:
        """Run one stage of a fit: repeat `fit = sweep(fit, step)` from `start`, and return the last fit.

        The stage ends after `steps` sweeps, when `is_done(fit)` is true, or when one of the user's stopping rules is
        met. `measure(fit)` is recorded after each sweep, and `point(fit)` is what callbacks see.
        """

        # The loop's state wraps the fit.
        def advance(state: _StageState[_S], step: int) -> _StageState[_S]:
            """Do one sweep, and find the first stopping rule that its measures meet."""
            fit = sweep(state.fit, step)
            new_measures = measure(fit)

            observation = self._observe(new_measures, step)

            # Each rule returns whether it is met, and its updated memory.
            rule_results = [
                rule(observation, memory) for rule, memory in zip(self._rules, state.rule_states, strict=True)
            ]
            met_indices = (index for index, (is_met, _) in enumerate(rule_results) if is_met)
            memories = [memory for _, memory in rule_results]
            return _StageState(fit, new_measures, memories, met_rule_index=next(met_indices, _NO_RULE_MET))

        def has_ended(state: _StageState[_S]) -> bool:
            return state.met_rule_index != _NO_RULE_MET or is_done(state.fit)

        loop = run_host_loop(
            self._label,
            _StageState(start, measure(start), [rule.init() for rule in self._rules]),
            advance,
            steps,
            is_done=has_ended,
            compute_metrics=lambda state: state.measures,
            get_point=lambda state: _as_pytree(point(state.fit)),
            identity=self._identity,
        )

        stage_records = list(loop.records.values())
        # Append this stage's records. A later stage would repeat the previous stage's last record, so its first record
        # is left out.
        self.records += stage_records[1:] if self.records else stage_records
        self._met_rule_index = loop.state.met_rule_index
        return loop.state.fit

    def _observe(self, measures: dict[str, float], step: int) -> RunObservation:
        """Collect what the stopping rules can read after the sweep number `step` of the current stage."""
        # Each sweep of all stages counts as one gradient evaluation, and so does the start.
        calls = Calls(gradient=np.int32(self.steps + step + 1))
        seconds = cast(jax.Array, np.float64(time.perf_counter() - self._start_time))
        return RunObservation(
            measures=jax.tree.map(np.float64, measures),
            lower_bound=_LOWER_BOUND,
            calls=calls,
            solver_calls=calls,
            prices=DEFAULT_ORACLE_COSTS,
            seconds=seconds,
        )

    def solution(self, point: Factors | np.ndarray, has_settled: bool, dtype: DTypeLike) -> Solution:
        """Build the `Solution` of the whole fit, whose final point is `point`.

        `self.records` has one record for the start and one for each sweep. `has_settled` says whether the fit's own
        test of convergence was met. Arrays get the precision of `dtype`.
        """

        def convert(array: np.ndarray) -> jax.Array:
            # A complex array gets the complex dtype of the same precision.
            return jax.device_put(
                array.astype(np.result_type(dtype, np.complex64) if np.iscomplexobj(array) else dtype)
            )

        x = jax.tree.map(convert, point)

        # Collect one series for each measure.
        series_by_name = {name: np.array([row[name] for row in self.records], dtype) for name in _MEASURES}
        final_measures = {name: series[-1] for name, series in series_by_name.items()}
        series_by_name["step"] = np.arange(len(self.records))

        # Add running counts of the oracle calls. The start and each sweep count as one gradient, and as nothing else.
        for oracle in DEFAULT_ORACLE_COSTS:
            calls_per_sweep = 1 if oracle == "gradient" else 0
            series_by_name[f"calls.{oracle}"] = (series_by_name["step"] + 1) * calls_per_sweep
        history = {name: series_by_name[name][:: self._every] for name in (*self._history_names, "step")}

        has_met_rule = self._met_rule_index != _NO_RULE_MET
        ending = Ending.CONVERGED if has_settled or has_met_rule else Ending.STEP_LIMIT
        if self.is_cut_short:
            ending = current_stop_reason() or Ending.BUDGET

        rule_descriptions = tuple(rule.describe() for rule in self._rules)
        steps = np.int32(self.steps)
        status = Status(
            code=np.int32(ending),
            step=steps,
            test=np.int32(self._met_rule_index),  # the index of the met rule in `tests`
            rule_descriptions=rule_descriptions,
            solver=self._label,
        )
        calls = Calls(gradient=steps + 1)
        seconds = time.perf_counter() - self._start_time
        return Solution(
            x=x,
            measures=final_measures,
            status=status,
            steps=steps,
            history=history,
            calls=calls,
            seconds=seconds,
            compile_seconds=0.0,
            state=State(x, calls, **final_measures),
        )


class UnrecordedSweeps(Sweeps):
    """The sweeps of a short fit that only prepares a run. Callbacks and checkpoints do not see them."""

    def run(
        self,
        start: _S,
        sweep: Callable[[_S, int], _S],
        steps: int,
        is_done: Callable[[_S], bool],
        measure: Callable[[_S], dict[str, float]],
        point: Callable[[_S], _Point],
    ) -> _S:
        """Repeat `sweep(state, step)` from `start` until `is_done(state)`, at most `steps` times."""
        state = start
        for step in range(1, steps + 1):
            if is_done(state):
                break
            state = sweep(state, step)
        self.records.append(measure(state))
        return state


def _as_pytree(point: _Point) -> PyTree:
    return point if isinstance(point, np.ndarray) else Factors._make(point)


def _check_names(record: Sequence[str] | None) -> Sequence[str]:
    """Check the option `record`, and return the names to record."""
    if record is not None and not isinstance(record, list | tuple):
        raise InputError("record", got=repr(record), expected="a tuple of names, such as ('value', 'gradient_norm')")
    for name in record or ():
        check_choice("record", name, (*_MEASURES, *(f"calls.{oracle}" for oracle in DEFAULT_ORACLE_COSTS)))
    return _MEASURES if record is None else record
