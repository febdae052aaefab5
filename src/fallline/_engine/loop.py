"""The monitor to which the default solver's algorithms report: it records each iteration and decides when to stop."""

import contextlib
import dataclasses
import time
from collections import Counter
from collections.abc import Callable, Generator, Mapping, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Array

from ..core.algorithms.solver import State
from ..core.errors import InputError, check_count
from ..core.results.calls import Calls
from ..core.results.status import NO_STOPPING_RULE, Ending, Status
from ..core.running._host_loop import HostLoop, ProgressView
from ..core.running.progress import Progress, check_progress_option
from ..core.running.setup import parse_stopping_rules
from ..core.running.stopping import RunObservation, StoppingRule
from .account import ORACLE_COSTS
from .named_arrays import NamedArrays, extract_section, join_sections
from .phases import Phases
from .problem.active_set import variable_sizes_of
from .problem.problem import HostProblem

__all__ = [
    "FinalPoint",
    "HostMethod",
    "HostState",
    "IterationMonitor",
    "Pause",
    "Restart",
    "RestartStore",
    "Run",
    "RunOptions",
    "StepCallback",
    "metric_names_of",
    "run_on_host",
    "view_of_point",
]

_STALL_WINDOW = 50  # iterations; a Newton method that converges does so within a few of them
_STALL_CHANGE = 1e-5  # relative change of the value in that window that is no progress
_STALL_REJECTED_FRACTION = 0.3  # share of rejected steps in that window; a smooth function has a tenth or so
_HOVERING_RANGE = 1e-2  # relative range of the value in a window, for a filter method that zigzags across a kink
_WINDOWS_WITHOUT_PROGRESS = 2  # without a point nearer stationary, after which a wider range counts as hovering too
# The scalars of the methods that `record` may name. One that the running method does not have is recorded as NaN.
_UNCONSTRAINED_SCALARS = ("radius", "is_new", "first_value", "first_gradient")
_CONSTRAINED_SCALARS = (
    *("radius", "barrier", "first_barrier", "penalty", "renewals"),
    *("first_value", "first_norm", "tries", "has_failed"),
)

StepCallback = Callable[[np.ndarray, float], object]
"""Called with the point and its value after every iteration; a true answer ends the run."""

Scalar = float | np.floating | np.bool_ | Array


@dataclasses.dataclass(frozen=True)
class RunOptions:
    """The arguments of `minimize` that every run takes."""

    stop: StoppingRule | None | str = "auto"
    key: Array | int | None = None
    record: Sequence[str] | None = None
    every: int | None = None
    callback: Callable[[Progress], object] | None = None
    progress: bool | str = "auto"
    seconds: float | None = None


class HostState(State):
    """The last point of a run on the host, with the `multipliers` of its constraints, if it has any."""

    multipliers: np.ndarray | None = None
    stationarity: Scalar | None = None
    infeasibility: Scalar | None = None
    radius: Scalar | None = None
    barrier: Scalar | None = None


class Run(NamedTuple):
    """The end of a run from `start`, at the flat point `x`. `history` has a row for every iteration."""

    x: np.ndarray
    measures: dict[str, np.floating]
    status: Status
    history: dict[str, np.ndarray]
    multipliers: np.ndarray | None = None
    start: np.ndarray | None = None
    scalars: Mapping[str, Scalar] = {}  # of the method, after its last iteration
    first_value: float = np.nan
    values: np.ndarray = np.zeros(0)  # at each iteration of the last algorithm, even if the history omits them

    @property
    def value(self) -> float:
        """Objective at `x`."""
        return float(self.measures["value"])

    @property
    def steps(self) -> int:
        """Number of iterations."""
        return int(self.status.step)

    @property
    def growths(self) -> np.ndarray:
        """Magnitude of each variable, in units of its size at the start."""
        return np.abs(self.x) / variable_sizes_of(self.x if self.start is None else self.start)

    def with_ending(self, ending: Ending, cause: str | None = None) -> Run:
        """Return this run with another ending. By default its `cause` stays."""
        cause = self.status.cause if cause is None else cause
        return self._replace(status=dataclasses.replace(self.status, code=np.int32(ending), cause=cause))

    def appended_to(self, previous_run: Run | None) -> Run:
        """Return this run as the continuation of `previous_run`, with their histories joined and their steps added."""
        if previous_run is None:
            return self
        renumbered = self.history | {"step": self.history["step"] + previous_run.steps}
        # The first row of this run is its initial point, which is no iteration.
        history = {name: np.concatenate([rows, renumbered[name][1:]]) for name, rows in previous_run.history.items()}
        algorithm_ids = tuple(dict.fromkeys((*previous_run.status.algorithm_ids, *self.status.algorithm_ids)))
        total_steps = np.int32(self.steps + previous_run.steps)
        status = dataclasses.replace(self.status, step=total_steps, algorithm_ids=algorithm_ids)
        return self._replace(
            status=status, history=history, start=previous_run.start, first_value=previous_run.first_value
        )


class FinalPoint(NamedTuple):
    """A point at which a run ends instead of at its last iterate, with its metrics and the reason."""

    x: np.ndarray
    metrics: Sequence[Scalar]
    remark: str = ""


class Restart(NamedTuple):
    """All that a run needs to continue bit for bit: its state, and the first `num_rows` of its history `rows`."""

    arrays: NamedArrays
    rows: Sequence[Sequence[Scalar]]
    num_rows: int


@dataclasses.dataclass(kw_only=True)
class RestartStore:
    """The store in which one run finds its restart point, and leaves new ones from `first_step` on."""

    restart: Restart | None = None
    first_step: int = 0
    write_checkpoint_if_due: Callable[[Callable[[], Run]], None] = lambda run_so_far: None  # at each restart point


class Pause(RestartStore):
    """The store of a run that may go on later in the same call. It writes no checkpoint."""

    def count_other_calls(self, all_calls: Counter[str]) -> None:
        """Let the run go on with `all_calls` so far, of which those outside the run count as earlier ones."""
        if self.restart is None:
            return
        other_calls = all_calls.copy()
        other_calls.subtract(
            {name: int(n) for name, n in extract_section(self.restart.arrays, "problem/calls").items()}
        )
        arrays = {**self.restart.arrays, **join_sections({"problem/earlier_calls": other_calls})}
        self.restart = self.restart._replace(arrays=arrays)


def metric_names_of(problem: HostProblem) -> tuple[str, ...]:
    """Names of the scalars by which a point is judged."""
    return ("value", "stationarity", "infeasibility") if problem.constraints else ("value", "gradient_norm")


def _recorded_names(problem: HostProblem, record: object) -> tuple[str, ...]:
    """Check the user's argument `record`, and return the names of the scalars that the run's history will have.

    The default is the problem's measures, such as the value and the gradient's norm. The method's own scalars and the
    counts of calls, such as "calls.gradient", may be named too. Anything else raises an `InputError`.
    """
    measures = metric_names_of(problem)
    if record is None:
        return measures
    if not isinstance(record, list | tuple) or not all(isinstance(name, str) for name in record):
        raise InputError("record", got=repr(record), expected="a tuple of names, such as ('value', 'gradient_norm')")

    scalars = _CONSTRAINED_SCALARS if problem.constraints else _UNCONSTRAINED_SCALARS
    valid_names = {*measures, *scalars, *(f"calls.{oracle}" for oracle in ORACLE_COSTS)}
    for name in record:
        if name not in valid_names:
            raise InputError("record", got=repr(name), expected=f"one of {', '.join(sorted(valid_names))}")
    return tuple(record)


@dataclasses.dataclass(eq=False)
class IterationMonitor:
    """Records the iterations of one run, and decides when it ends.

    A method calls the monitor with its initial point and after each iteration, and returns if the answer is true.
    If it finds a `restart_state`, it continues from that. Wherever its state is complete, it calls
    `mark_restart_point`.
    """

    name: str
    problem: HostProblem
    max_steps: int
    options: RunOptions
    step_callback: StepCallback | None = None
    restart_store: RestartStore | None = None

    def __post_init__(self) -> None:
        """Begin a run of the method `name`, or resume the run from a restart point.

        A restart point is a snapshot of the run after some iteration.

        **Arguments:**
        - `step_callback`: the solver's own hook, separate from the user's `options.callback`. It is called with (x,
          value) after each iteration, and ends the run by returning True.
        - `restart_store`: keeps the run's latest restart point. If the store has one already, the run resumes there.
        """
        problem, options, max_steps = self.problem, self.options, self.max_steps
        check_count("steps", max_steps, 0)
        check_count("every", 1 if options.every is None else options.every, 1)
        check_progress_option(options.progress)

        # A row of the history has the metrics, such as the value and the gradient's norm, followed by the extras.
        # `recorded_names` lists all that the user wants to see. The extras are those of them that are no metrics, such
        # as the trust radius.
        self.metric_names = metric_names_of(problem)
        self.recorded_names = _recorded_names(problem, options.record)
        self.extra_names = tuple(name for name in self.recorded_names if name not in self.metric_names)
        self.history_rows = list[Sequence[Scalar]]()

        self.stopping_rules = parse_stopping_rules(
            options.stop,
            default=None,
            metric_names=self.metric_names,
            lower_bound=problem.lower_bound,
            label="the problem",
        )
        self.rule_states = [rule.init() for rule in self.stopping_rules]
        self.stops_on_stall = True  # whether a run with finite differences ends when its value stagnates

        self._handover_tests = list[Callable[[], bool]]()
        self.phases = Phases()
        self.array_notes = dict[str, np.ndarray]()
        self.final_point: FinalPoint | None = None
        self.algorithm_ids: tuple[str, ...] = ()  # those that have run, in their order

        self.step = -1  # the initial point will be step 0
        self.termination = Ending.RUNNING
        self.stopping_test_index = NO_STOPPING_RULE  # what ended the run: the solver's test, or one of the rules
        self.start = np.zeros(0)
        self.x = np.zeros(0)
        self.method_scalars = dict[str, Scalar]()  # the extras that the method has reported last
        self.start_time = time.perf_counter()

        self.loop = HostLoop(
            "minimize",
            max_steps,
            self._progress_view,
            display_options={"callback": options.callback, "progress": options.progress},
        )

        self.restart_state: NamedArrays | None = None  # the method's own arrays, if the run is resumed
        restart = None if self.restart_store is None else self.restart_store.restart
        if restart is not None and restart.num_rows <= max_steps:  # The history has a row for each step from 0 on.
            self._restore(restart)

    def __call__(self, x: np.ndarray, *metrics: Scalar, done: Scalar = False, **scalars: Scalar) -> bool:
        """Record an iteration at `x`, set `termination` if the run must end, and return whether it has ended.

        **Arguments:**
        - `metrics`: (value, gradient norm), or under constraints (value, stationarity, infeasibility).
        - `done`: whether the method's own test of convergence is met.
        - `scalars`: further numbers that the user may want recorded, such as the trust radius.
        """
        self.step += 1
        self.x = x
        self.method_scalars = scalars
        recorded_extras = [self._extra_value(name) for name in self.extra_names]
        self.history_rows.append((*metrics, *recorded_extras))

        is_initial_point = self.step == 0
        is_interrupted = False
        if not is_initial_point and self.step_callback is not None:
            value, *_ = metrics
            is_interrupted = bool(self.step_callback(x.copy(), float(value)))

        # The first reason that applies decides. A stall or a handover to another method counts as convergence here.
        if not np.isfinite(sum(map(float, metrics))):
            self.termination = Ending.DIVERGED
        elif is_interrupted:
            self.termination = Ending.INTERRUPTED
        elif done or (self.stops_on_stall and self._has_stalled()) or any(test() for test in self._handover_tests):
            self.termination = Ending.CONVERGED
        else:
            self.end_if_user_limit_reached()
        return self.has_ended

    def end_if_user_limit_reached(self) -> None:
        """Set `termination` if a stopping rule, an interrupt, the callback, or the time or step limit ends the run."""
        if self.stopping_rules and self.meets_stopping_rule():
            return  # A rule that is met sets `termination` itself.

        is_stop_requested = self._may_stop() and self.loop.report_and_check_stop()
        if is_stop_requested:
            self.termination = self.loop.stop_reason or Ending.INTERRUPTED
        elif self.step >= self.max_steps:
            self.termination = Ending.STEP_LIMIT

    def _may_stop(self) -> bool:
        """Whether the user or the clock may end the run now. A call takes at least one step, unless that is long."""
        return self.loop.job.stop_reason is not None or (self.step > 0 and self.may_abandon_step())

    def may_abandon_step(self) -> bool:
        """Whether the run has a point. A time limit also waits for a restart point, so that resuming makes progress."""
        job = self.loop.job
        is_waiting = job.checkpoint is not None and not job.has_advanced and job.reason_to_stop() is Ending.BUDGET
        return bool(self.history_rows) and not is_waiting

    @contextlib.contextmanager
    def handing_over_if(self, test: Callable[[], bool]) -> Generator[None]:
        """In this block, end the run after an iteration at which `test()` holds, so that another method can follow."""
        self._handover_tests.append(test)
        try:
            yield
        finally:
            self._handover_tests.pop()

    def observing(self, observe: Callable[[], None]) -> contextlib.AbstractContextManager[None]:
        """In this block, call `observe` after each iteration that the method itself does not end."""
        return self.handing_over_if(lambda: bool(observe()))

    def name_algorithm(self, algorithm_id: str) -> None:
        """Add an algorithm to those that the result names."""
        if algorithm_id not in self.algorithm_ids:
            self.algorithm_ids += (algorithm_id,)

    @property
    def has_ended(self) -> bool:
        """Whether the method must return."""
        return self.termination is not Ending.RUNNING

    def reopen(self) -> bool:
        """Let another method continue a run that has ended by its own test. Return whether it may."""
        if self.termination is Ending.CONVERGED and self.stopping_test_index == NO_STOPPING_RULE:
            self.termination = Ending.RUNNING if self.step < self.max_steps else Ending.STEP_LIMIT
        return not self.has_ended

    @property
    def first_value(self) -> float:
        """Objective at the initial point."""
        return float(self.history_rows[0][0])

    @property
    def metrics(self) -> dict[str, np.floating]:
        """Measures of the last point, by name."""
        return self._name_metrics(self.history_rows[-1])

    def _name_metrics(self, row: Sequence[Scalar]) -> dict[str, np.floating]:
        return {name: self.problem.dtype.type(a) for name, a in zip(self.metric_names, row, strict=False)}

    def _extra_value(self, name: str) -> Scalar:
        """Return the current value of a recorded scalar that is no measure; NaN if the method does not have it."""
        if name.startswith("calls."):
            return self.problem.count_calls()[name.removeprefix("calls.")]
        if name == "first_value" and self.history_rows:
            return self.first_value
        return self.method_scalars.get(name, np.nan)

    def build_run(self, multipliers: np.ndarray | None = None) -> Run:
        """Return the run so far: its last point, its status, and its history, with an array for each recorded name.

        `multipliers` are those of the constraints, if the method knows them.
        """
        table = np.array(self.history_rows, self.problem.dtype)
        column_names = (*self.metric_names, *self.extra_names)
        history = {name: table[:, column_names.index(name)] for name in self.recorded_names}
        history["step"] = np.arange(self.step + 1)

        final_point = self.final_point or FinalPoint(self.x, self.history_rows[-1])

        status = Status(
            code=np.int32(self.termination),
            step=np.int32(self.step),
            test=np.int32(self.stopping_test_index),
            rule_descriptions=tuple(rule.describe() for rule in self.stopping_rules),
            solver=self.name,
            cause=final_point.remark,
            algorithm_ids=self.algorithm_ids,
        )
        return Run(
            x=final_point.x,
            measures=self._name_metrics(final_point.metrics),
            status=status,
            history=history,
            multipliers=multipliers,
            scalars=self.method_scalars,  # what the method has reported last, such as the trust radius
            first_value=self.first_value,
            values=table[:, 0],
        )

    # ---- checkpoints -------------------------------------------------------------------------------

    def mark_restart_point(self, get_state: Callable[[], Mapping[str, np.ndarray | np.generic | float]]) -> None:
        """Make the last iteration the point from which a run resumes, and write a checkpoint if one is due.

        `get_state()` returns the arrays that the method needs in order to continue.

        The problem's own state is saved too, and depends on its latest first derivatives. So call this method before
        computing first derivatives at any other point.
        """
        if self.restart_store is None or self.step < self.restart_store.first_step:
            return

        rule_arrays = {str(i): leaf for i, leaf in enumerate(jax.tree.leaves(self.rule_states))}
        monitor_arrays = {"x": self.x, "seconds": time.perf_counter() - self.start_time}
        sections = {
            "method": get_state(),
            "monitor": monitor_arrays,
            "notes": self.phases.export(),
            "array_notes": self.array_notes,
            "rules": rule_arrays,
            "problem": self.problem.export_state(),
        }

        # The list of rows is shared and keeps growing, so `num_rows` notes how many rows belong to this restart point.
        self.restart_store.restart = Restart(
            arrays=join_sections(sections), rows=self.history_rows, num_rows=len(self.history_rows)
        )

        # There is now progress to resume from, so the time limit may end the run.
        self.loop.job.has_advanced = True

        # Pass `build_run` uncalled, so that the history is assembled only if a checkpoint is due.
        self.restart_store.write_checkpoint_if_due(self.build_run)

    def _restore(self, restart: Restart) -> None:
        """Return the monitor and the problem to their state at a restart point."""
        self.history_rows = list(restart.rows[: restart.num_rows])
        self.step = restart.num_rows - 1
        self.x = restart.arrays["monitor/x"]
        self.restart_state = extract_section(restart.arrays, "method")
        self.phases = Phases(extract_section(restart.arrays, "notes"))
        self.array_notes = dict(extract_section(restart.arrays, "array_notes"))
        self.start_time -= float(restart.arrays["monitor/seconds"])
        tree = jax.tree.structure(self.rule_states)
        self.rule_states = tree.unflatten([restart.arrays[f"rules/{i}"] for i in range(tree.num_leaves)])
        with np.errstate(all="ignore"):
            self.problem.restore_state(extract_section(restart.arrays, "problem"), self.x)

    # ---- reasons to end ----------------------------------------------------------------------------

    def _has_stalled(self) -> bool:
        """Return whether a run with finite differences has stalled, as happens along a kink or a jump.

        The test looks at the last `_STALL_WINDOW` iterations. The run has stalled in two cases:
        - No optimality error has halved, and the run is stuck: its value hardly changes, or many steps are rejected.
        - The run oscillates.
        """
        if len(self.history_rows) <= _STALL_WINDOW or not self.problem.uses_differences:
            return False

        # Column 0 has the value. The next columns have the optimality errors, such as the gradient's norm.
        recent_rows = np.array(self.history_rows[-_STALL_WINDOW:])
        values = recent_rows[:, 0]
        optimality_errors = recent_rows[:, 1 : len(self.metric_names)]
        has_halved_error = np.any(optimality_errors[-1] < 0.5 * optimality_errors[0])
        is_stagnant = np.ptp(values) <= _STALL_CHANGE * abs(values[-1])

        # A rejected step repeats the value.
        rejected_fraction = np.mean(np.diff(values) == 0)
        is_stuck = is_stagnant or rejected_fraction >= _STALL_REJECTED_FRACTION
        if is_stuck and not has_halved_error:
            return True
        return self._is_oscillating()

    def _is_oscillating(self) -> bool:
        """Return whether a constrained run oscillates about one value, while its stationarity error does not halve.

        The stationarity error is the norm of the Lagrangian's gradient. The run is divided into windows of
        `_STALL_WINDOW` iterations, and the test compares the window that has just ended with the earlier ones.
        """
        is_end_of_window = self.step % _STALL_WINDOW == 0
        has_two_windows = self.step >= 2 * _STALL_WINDOW
        if self.problem.constraints is None or not (is_end_of_window and has_two_windows):
            return False

        # The first two columns of the history are the value and the stationarity error.
        values, errors, *_ = np.array(self.history_rows).T
        window_start = len(values) - _STALL_WINDOW
        recent_values = values[window_start:]
        previous_values = values[window_start - _STALL_WINDOW : window_start]

        hovers = np.ptp(recent_values) <= _HOVERING_RANGE * abs(recent_values[-1])

        # If the smallest error lies far back, a wide range counts as hovering too, provided the median stays.
        steps_since_smallest_error = len(errors) - np.argmin(errors)
        if steps_since_smallest_error > _WINDOWS_WITHOUT_PROGRESS * _STALL_WINDOW:
            median_change = abs(np.median(recent_values) - np.median(previous_values))
            hovers |= median_change <= np.std(recent_values)

        fails_to_halve_error = errors[window_start:].min() >= 0.5 * errors[:window_start].min()
        return bool(hovers and fails_to_halve_error)

    def meets_stopping_rule(self) -> bool:
        """Update the user's stopping rules. If one is met, set the ending and return True."""
        calls = self.problem.calls()
        (seconds,) = self.loop.job.team.max_over_processes(time.perf_counter() - self.start_time)
        record = RunObservation(
            measures=self.metrics,
            lower_bound=self.problem.lower_bound,
            calls=calls,
            solver_calls=calls,
            prices=ORACLE_COSTS,
            seconds=np.float64(seconds),  # type: ignore[arg-type]
        )
        for index, rule in enumerate(self.stopping_rules):
            is_met, self.rule_states[index] = rule(record, self.rule_states[index])
            if is_met:
                self.termination = Ending.CONVERGED if rule.converges else Ending.BUDGET
                self.stopping_test_index = index
                return True
        return False

    def _progress_view(self) -> ProgressView:
        return view_of_point(self.problem, self.x.copy(), self.step, self.metrics, self.options)


def view_of_point(
    problem: HostProblem, x: np.ndarray, step: int, metrics: Mapping[str, Scalar], options: RunOptions
) -> ProgressView:
    """Return an iterate as the progress bar and the user's callback see it."""
    measures = {name: float(metric) for name, metric in metrics.items()}

    # Only a callback needs the traced problem. The point and the state are built on demand.
    prepared = None if options.callback is None else problem.traced()
    return ProgressView(
        step=step,
        measures=measures,
        point=lambda: problem.rebuild(problem.tree(x)),
        state=lambda: HostState(problem.tree(x), Calls(), value=measures["value"]),
        problem=None if prepared is None else prepared.problem,
    )


HostMethod = Callable[[HostProblem, np.ndarray, IterationMonitor], np.ndarray | None]
"""Runs from a point until the monitor ends it, and returns the multipliers of the constraints, if it knows them."""


def run_on_host(
    name: str,
    method: HostMethod,
    problem: HostProblem,
    x: np.ndarray,
    steps: int,
    options: RunOptions,
    step_callback: StepCallback | None = None,
    restart_store: RestartStore | None = None,
    start_time: float | None = None,
) -> Run:
    """Run a `method` from `x` for at most `steps` iterations. The status shows it under this `name`.

    Stopping rules count the time from `start_time`, by default from now. Far trial points may overflow,
    which is no reason to warn.
    """
    monitor = IterationMonitor(name, problem, steps, options, step_callback, restart_store)
    monitor.start = x
    if start_time is not None:
        monitor.start_time = min(monitor.start_time, start_time)  # That of a resumed run may be earlier.
    with monitor.loop, np.errstate(all="ignore"):
        multipliers = None
        with monitor.loop.interrupting_long_steps(monitor.may_abandon_step):
            multipliers = method(problem, x, monitor)
        monitor.termination = monitor.loop.stop_reason or monitor.termination
        monitor.loop.report_final_progress()
        return monitor.build_run(multipliers)._replace(start=x)
