"""Global minimization: a search, local runs, and branch and bound take turns until the minimum is proved."""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import math
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..._global.meter import CallsExhausted, CountedFunction
from ..._global.proof.bounds import IntervalBounder
from ..._global.proof.branch_and_bound import BranchAndBound
from ..._global.proof.open_boxes import MAX_TABLE_BYTES
from ..._global.search import search_box
from ..._global.unit_cube import Points, Values
from ...core.errors import InputError
from ...core.results._proof import Proof
from ...core.results.certificate import Certificate
from ...core.running.progress import ProgressBar, deferring_interrupts
from ...core.tracing._expression_graph import Untranslatable
from ..multistart import MAX_MINIMA
from ..problem.problem import HostProblem
from ..solver import DefaultSolver, Solved
from .forms import BatchEvaluator, is_compiled, make_interval_bounder
from .incumbent import Incumbent
from .outcome import conclude_run
from .tolerance import DEFAULT_GAP, GapTolerance

__all__ = ["GlobalOptions", "GlobalResult", "solve_globally"]

_CALLS_PER_VARIABLE = 5000  # of a search without a proof, as in `blackbox.search`
_FIRST_CALLS_PER_VARIABLE = 300  # of the search before a proof, which finds lower points itself
_SEARCH_FRACTION = 0.1  # of the time for further searches, and as much for local runs, while a proof is open
_FINISH_FRACTION = 0.2  # of calls and time at most, for the default solver after a search without a proof
_NOISE_CALLS = 3  # with which the result checks whether the function is noisy
_GRACE_SECONDS = 1.0  # seconds that the last local run may take beyond the limit
# seconds of a short local run: at least, and as a fraction of the time so far
_MIN_SHORT_RUN_SECONDS = 0.3
_SHORT_RUN_TIME_FRACTION = 0.03
_NUM_FIRST_STARTS = 3  # of local runs after a search, whose penalty and cut descents rank its points only roughly
_MAX_UNSPLITTABLE_BOXES = 1000  # boxes too small to split, after which the gap is given up
_TOLERANCE_SLACK = 0.1  # of the tolerance, which changes a little with the value
_ZERO_THRESHOLDS = 0.1 ** np.arange(1, 17)  # fractions of the box, down to its rounding error
_MAX_HISTORY_RECORDS = 2000  # of the history; then every second one is dropped


@dataclasses.dataclass(frozen=True)
class GlobalOptions:
    """The arguments of `global_minimize`. `meter` counts the calls of the user's function by the default solver."""

    seconds: float = math.inf
    calls: int | None = None
    gap: float = DEFAULT_GAP
    absolute_gap: float | None = None
    seed: int = 0
    progress: bool | str = "auto"
    meter: CountedFunction | None = None


class GlobalResult(NamedTuple):
    """The best point with its certificate and status, the distinct minima, and the proof."""

    solved: Solved
    minima: tuple[Certificate, ...]
    proof: Proof


def solve_globally(
    problem: HostProblem,
    options: GlobalOptions,
    start_time: float,
    *,
    objective: Callable[[Points, Callable[[], bool]], Values] | None = None,
    known_point: Solved | None = None,
) -> GlobalResult:
    """The global minimum between finite bounds.

    **Arguments:** `start_time` — the `perf_counter` from which the time counts; `objective(points, stop)` — evaluates
    rows in the place of the problem; `known_point` — a local solution to begin with.
    """
    length = math.ceil(options.seconds) if math.isfinite(options.seconds) else None
    bar = ProgressBar("seconds", length, options.progress)
    with deferring_interrupts() as interrupted, contextlib.closing(bar), np.errstate(all="ignore"):
        return _GlobalRun(problem, options, start_time, interrupted, bar, objective).solve(known_point)


class _GlobalRun:
    """One call of `solve_globally`. An obstacle is a sentence that says why there is no proof, or ""."""

    def __init__(
        self,
        problem: HostProblem,
        options: GlobalOptions,
        start_time: float,
        is_interrupted: Callable[[], bool],
        progress_bar: ProgressBar,
        objective: Callable[[Points, Callable[[], bool]], Values] | None,
    ):
        """Set up a global run of search and proof, whose time counts from `start_time`, read from `time.perf_counter`.

        `is_interrupted()` says whether the user has stopped it, and `progress_bar` shows its progress.
        `objective(points, stop)`, if given, evaluates many points at once in the place of the problem.
        """
        self._problem = problem
        self._options = options
        self._start_time = start_time
        self._is_interrupted = is_interrupted
        self._progress_bar = progress_bar

        # The search for low points.
        self._evaluator = BatchEvaluator(
            problem, None if objective is None else functools.partial(self._evaluate, objective)
        )
        self._incumbent = Incumbent(DefaultSolver(problem))  # the best feasible point so far
        self._random = np.random.default_rng(options.seed)
        self._search_calls = 0
        self._fallback_point: np.ndarray | None = None  # the best point of the first search, feasible or not

        # The proof.
        self._gap_tolerance = GapTolerance(options.gap, options.absolute_gap, problem, self._evaluator)
        self._gap_measured_at: np.ndarray | None = None  # the point to which that tolerance was last adapted
        self._lower_bound = -np.inf
        self._num_boxes_examined = 0  # how many branch and bound has examined
        self._history: list[tuple[float, float, float]] = []  # seconds, best value and lower bound

    def solve(self, known_point: Solved | None) -> GlobalResult:
        """Search with a proof if the problem has interval bounds, and otherwise without one."""
        if known_point is not None:
            self._incumbent.record(known_point)
        try:
            bounder = make_interval_bounder(self._problem)
        except Untranslatable as error:
            self._minimize_without_proof()
            return self._assemble_result(str(error))
        return self._assemble_result(self._minimize_with_proof(bounder))

    # ---- limits ------------------------------------------------------------------------------------

    @property
    def _elapsed_seconds(self) -> float:
        return time.perf_counter() - self._start_time

    def _must_stop(self) -> bool:
        return self._is_interrupted() or self._elapsed_seconds > self._options.seconds

    def _is_overdue(self) -> bool:
        return self._elapsed_seconds > self._options.seconds + _GRACE_SECONDS

    @property
    def _allowed_gap(self) -> float:
        return self._gap_tolerance.allowed_gap(self._incumbent.value)

    @property
    def _cutoff(self) -> float:
        """A box whose lower bound is above this value is discarded."""
        return self._incumbent.value - self._allowed_gap

    def _show_progress(self) -> None:
        value = self._incumbent.value
        gap = f", gap {value - self._lower_bound:.2g}" if np.isfinite(self._lower_bound) else ""
        self._progress_bar.update(int(self._elapsed_seconds), f"value {value:.8g}{gap}")

    # ---- the search --------------------------------------------------------------------------------

    def _evaluate(self, objective: Callable[[Points, Callable[[], bool]], Values], points: Points) -> Values:
        """Return the values at rows of points, or infinity once the time is up.

        A result needs one value, so the first point is evaluated even if preparing the function took all the time.
        """
        values = objective(points, self._must_stop)
        if not self._search_calls and self._incumbent.x is None and self._must_stop() and np.all(values == np.inf):
            values[:1] = objective(points[:1], lambda: False)
        return values

    def _search_without_derivatives(self, calls: int, seconds: float) -> Points:
        """Search the box without derivatives, for at most these `calls` and `seconds`.

        The search updates the incumbent, which is the best feasible point so far.

        Return the best distinct points, the lowest first.
        """
        problem = self._problem
        incumbent = self._incumbent

        def merit(points: Points) -> Values:
            """Return the values with a penalty for violations, and offer the best feasible point to the incumbent."""
            values, violations = self._evaluator(points)
            self._update_incumbent(points, values, violations)
            self._show_progress()
            return self._evaluator.add_penalties(values, violations)

        center = problem.lower / 2 + problem.upper / 2  # users often put their guess there
        starts = np.array([center if incumbent.x is None else incumbent.x])
        search = search_box(
            merit,
            problem.lower,
            problem.upper,
            seed=self._random,
            starts=starts,
            calls=calls,
            seconds=seconds,
            stop=self._must_stop,
        )

        self._search_calls += search.calls
        self._gap_tolerance.measure_range(search.sample_values, search.values[0])

        # Keep only the points that have a value.
        points = np.array([problem.inside(point) for point in search.points[search.values < np.inf]])
        if len(points) and self._fallback_point is None:
            self._fallback_point = points[0]
        return points

    def _update_incumbent(self, points: Points, values: Values, violations: np.ndarray) -> None:
        """Offer the lowest feasible one of some points to the incumbent."""
        values = np.where(np.isnan(values) | (violations != 0).any(axis=1), np.inf, values)
        best = int(np.argmin(values))
        if values[best] < self._incumbent.value:
            self._incumbent.keep_if_lower(self._problem.inside(points[best]), float(values[best]))

    def _run_short_descents(self, starts: Points) -> None:
        """Short local runs. At kinks, which the default solver is slow to prepare for, the search is enough."""
        if self._problem.constraints is not None or self._problem.objective.function.is_smooth:
            for start in starts:
                if not self._must_stop():
                    self._incumbent.run_short_descent(
                        start, max(_MIN_SHORT_RUN_SECONDS, _SHORT_RUN_TIME_FRACTION * self._elapsed_seconds)
                    )

    def _run_certified_descents(self, starts: Points, seconds: float) -> None:
        """Run and certify the local solver from the best point, for at most `seconds`, and then from other points.

        The other points are the ends of earlier short runs and the rows of `starts`. A point at a known minimum is
        skipped. These further runs may add only a fraction to the time so far. The incumbent records all results.
        """
        incumbent = self._incumbent
        if incumbent.x is not None:
            incumbent.run_and_certify(incumbent.x, seconds)

        extra_seconds = max(_MIN_SHORT_RUN_SECONDS, _FINISH_FRACTION * self._elapsed_seconds)
        deadline = self._elapsed_seconds + extra_seconds
        for start in [*incumbent.short_run_endpoints()[:MAX_MINIMA], *starts[:MAX_MINIMA]]:
            has_feasible_point = incumbent.x is not None  # until there is one, the runs get all the time
            if self._must_stop() or (has_feasible_point and self._elapsed_seconds > deadline):
                return
            if not incumbent.is_near_minimum(start):
                incumbent.run_and_certify(start, extra_seconds if has_feasible_point else seconds)

    def _minimize_without_proof(self) -> None:
        """Minimize without a proof: one derivative-free search gets most calls and time, and local runs get the rest.

        The results go to the incumbent, which holds the best point.
        """
        options = self._options
        search_calls = self._search_budget()
        search_seconds = (1 - _FINISH_FRACTION) * (options.seconds - self._elapsed_seconds)
        starts = self._search_without_derivatives(search_calls, search_seconds)

        # The meter counts the calls of the user's function. At its limit it ends a local run by raising
        # `CallsExhausted` from within that function. A few calls are kept for the result's check of noise.
        meter = options.meter
        if meter is not None:
            meter.max_calls = math.inf if options.calls is None else options.calls - self._search_calls - _NOISE_CALLS
            meter.should_stop = lambda: self._is_interrupted() or self._is_overdue()
        with contextlib.suppress(CallsExhausted):
            if self._problem.constraints is not None:  # short runs first, to find feasible points
                self._run_short_descents(starts[:_NUM_FIRST_STARTS])
            self._run_certified_descents(starts, max(options.seconds - self._elapsed_seconds, _GRACE_SECONDS))

        # Lift the meter's limits again.
        if meter is not None:
            meter.max_calls = math.inf
            meter.should_stop = lambda: False
        self._record_history()

    def _search_budget(self) -> int:
        """Return the calls for a search without a proof: the user's limit, less a reserve for the local runs."""
        options = self._options
        n = len(self._problem.lower)
        if options.calls is None:
            return _CALLS_PER_VARIABLE * n

        # Differences for a few Newton steps and a certificate take about 6n² + 50n + 120 calls.
        reserve = 0 if is_compiled(self._problem) else min(_FINISH_FRACTION * options.calls, 6 * n * n + 50 * n + 120)
        calls_so_far = options.meter.calls if options.meter else 0
        return max(options.calls - int(reserve) - _NOISE_CALLS - calls_so_far, 1)

    # ---- the proof ---------------------------------------------------------------------------------

    def _minimize_with_proof(self, bounder: IntervalBounder) -> str:
        """Search for a low point, prove by branch and bound that none is lower beyond the gap, and certify it.

        `bounder` gives lower bounds of the objective on boxes. Return a sentence that says why the proof is incomplete,
        or an empty string if it is complete.
        """
        calls = min(_FIRST_CALLS_PER_VARIABLE * len(self._problem.lower), self._options.calls or math.inf)
        starts = self._search_without_derivatives(int(calls), _SEARCH_FRACTION * self._options.seconds)
        self._run_short_descents(starts[:_NUM_FIRST_STARTS])

        # An earlier, higher value may have had a wider tolerance, with which boxes were discarded. The gap is then
        # still open when no box is left, and branch and bound starts again.
        while True:
            tree = BranchAndBound(bounder, *_unrounded_box(self._problem))
            obstacle = self._run_branch_and_bound(tree, bounder)
            self._num_boxes_examined += tree.num_examined
            self._adapt_gap_tolerance(bounder)
            if obstacle or self._is_gap_closed:
                break

        self._run_certified_descents(starts, _GRACE_SECONDS)
        self._record_history()
        if obstacle and not self._is_gap_closed:
            return obstacle
        return self._check_rounding(bounder)

    @property
    def _is_gap_closed(self) -> bool:
        """Whether the lower bound is within the tolerance of the best value."""
        return self._lower_bound >= self._cutoff - _TOLERANCE_SLACK * self._allowed_gap > -np.inf

    def _run_branch_and_bound(self, branch_and_bound: BranchAndBound, bounder: IntervalBounder) -> str:
        """Run branch and bound until no box is left.

        Each step discards the boxes whose lower bound is above the cutoff, which is the best value minus the tolerance.
        Between the steps, local runs and further searches look for lower points. Each of these two activities gets a
        fixed fraction of the time.

        Return the reason if the run stops early, or else an empty string.
        """
        start_time = self._elapsed_seconds
        descent_seconds = 0.0
        search_seconds = 0.0
        while not branch_and_bound.is_empty:
            if obstacle := self._reason_to_stop(branch_and_bound):
                return obstacle
            self._adapt_gap_tolerance(bounder)
            midpoints = branch_and_bound.step(self._cutoff)
            self._lower_bound = max(self._lower_bound, branch_and_bound.lower_bound)
            self._record_history()

            allowed_seconds = _SEARCH_FRACTION * (self._elapsed_seconds - start_time)
            descent_start = self._elapsed_seconds
            self._try_midpoints(midpoints, may_explore=descent_seconds < allowed_seconds)
            descent_seconds += self._elapsed_seconds - descent_start

            # A further search doubles the number of calls so far, within the user's limit.
            calls = min(self._search_calls, (self._options.calls or math.inf) - self._search_calls)
            has_time = search_seconds + _MIN_SHORT_RUN_SECONDS < allowed_seconds
            if has_time and calls > 0 and not branch_and_bound.is_empty:
                search_start = self._elapsed_seconds
                starts = self._search_without_derivatives(int(calls), allowed_seconds)
                self._run_short_descents(starts[:_NUM_FIRST_STARTS])
                search_seconds += self._elapsed_seconds - search_start

        # Some boxes may be too small to split, although their bounds are still too low.
        if branch_and_bound.unsplittable_boxes and not self._is_gap_closed:
            return _describe_stuck_box(branch_and_bound)
        return ""

    def _adapt_gap_tolerance(self, bounder: IntervalBounder) -> None:
        """Adapt the gap to a new best point. Its smallest variables are tried at 0, which solvers only approach."""
        problem = self._problem
        incumbent = self._incumbent
        if incumbent.x is None or incumbent.x is self._gap_measured_at:
            return
        is_small = np.abs(incumbent.x) <= _ZERO_THRESHOLDS[:, None] * (problem.upper - problem.lower)
        points = np.clip(np.where(is_small, 0, incumbent.x), problem.lower, problem.upper)
        self._update_incumbent(points, *self._evaluator(points))
        self._gap_measured_at = incumbent.x
        self._gap_tolerance.measure_scales_at(incumbent.x, incumbent.value, bounder)

    def _try_midpoints(self, candidates: Points, *, may_explore: bool) -> None:
        """Evaluate the `candidates`, which are midpoints of open boxes, and start a short local run.

        If a midpoint lowers the best value by more than the tolerance, the run starts there. Otherwise the run starts
        at a random midpoint, but only with `may_explore`.
        """
        if not len(candidates):
            return
        incumbent = self._incumbent
        previous_cutoff = self._cutoff
        points = np.clip(candidates, self._problem.lower, self._problem.upper)
        values, violations = self._evaluator(points)
        self._update_incumbent(points, values, violations)

        if incumbent.x is not None and -np.inf < incumbent.value < previous_cutoff:
            self._run_short_descents(incumbent.x[None])
        elif may_explore:
            self._run_short_descents(points[self._random.integers(len(points), size=1)])

    def _reason_to_stop(self, branch_and_bound: BranchAndBound) -> str:
        """Return the reason why branch and bound must stop now, or an empty string."""
        if self._is_interrupted():
            return "the run was interrupted"
        if self._elapsed_seconds > self._options.seconds:
            return f"the time limit of {self._options.seconds:g} s was reached"
        if self._incumbent.value == -np.inf:
            return "the objective is −∞ at a point"
        if branch_and_bound.is_full:
            return f"the open boxes have reached their limit of {MAX_TABLE_BYTES // 2**20} MB of memory"
        if len(branch_and_bound.unsplittable_boxes) > _MAX_UNSPLITTABLE_BOXES:
            return _describe_stuck_box(branch_and_bound)
        return ""

    def _check_rounding(self, bounder: IntervalBounder) -> str:
        """Check that rounding errors do not void the proof.

        The best value was computed in floating point, while the lower bound holds in exact arithmetic. So the exact
        value at the best point is enclosed by interval arithmetic. The exact value may exceed the computed value by at
        most the tolerance.

        Return a sentence that says why the proof is void, or an empty string.
        """
        best = self._best_result()
        if best is None or not np.isfinite(self._incumbent.value):
            return ""

        _, max_exact_value = bounder.value_range(best.run.x)

        # An exact value below the lower bound is a contradiction, so the bound is withdrawn.
        if max_exact_value < self._lower_bound and self._problem.constraints is None:
            self._lower_bound = -np.inf
            return (
                "the best point contradicts the bound: it has a value in floating point, but none in exact arithmetic"
            )

        self._gap_tolerance.allow_rounding_at(best.run.x, best.run.value, bounder)
        error = max_exact_value - best.run.value
        return "" if error <= self._allowed_gap else f"rounding errors may have lowered the value by {error:.2g}"

    def _record_history(self) -> None:
        """Append the time, the best value and the lower bound to the history, which is thinned out if it is full."""
        if len(self._history) >= _MAX_HISTORY_RECORDS:
            del self._history[1::2]
        value = self._incumbent.value
        self._history.append((self._elapsed_seconds, value, min(self._lower_bound, value)))
        self._show_progress()

    # ---- the result --------------------------------------------------------------------------------

    def _best_result(self) -> Solved | None:
        return self._incumbent.best_result(self._allowed_gap / 10, accepts_same_point=not self._is_gap_closed)

    def _assemble_result(self, no_proof_reason: str) -> GlobalResult:
        """Assemble the best solution, the distinct local minima, and the proof.

        `no_proof_reason` is a sentence that says why the proof is incomplete, or is empty. Raise an `InputError` if no
        point had a finite value.
        """
        incumbent = self._incumbent
        best = self._best_result()

        # Without any solution of the local solver, report the best point of the first search, feasible or not.
        if best is None:
            if self._fallback_point is None:
                got = f"NaN or infinity at all of the {self._search_calls} points that were tried"
                raise InputError("problem", got, expected="a function with a value somewhere between the bounds")
            best = Solved(incumbent.result_without_steps(self._fallback_point, np.nan))

        is_feasible = incumbent.x is not None  # the incumbent keeps only feasible points
        value = best.run.value if is_feasible else np.inf
        lower_bound = min(self._lower_bound, incumbent.value)
        if not is_feasible and lower_bound < np.inf:  # an infinite bound would prove that none exists
            no_proof_reason = no_proof_reason or "no feasible point was found"

        seconds, values, bounds = np.transpose(self._history)
        history = {"seconds": seconds, "value": values, "lower_bound": bounds}
        proof = Proof(
            lower_bound=float(lower_bound),
            value=float(value),
            tolerance=self._allowed_gap,
            obstacle=no_proof_reason,
            boxes=self._num_boxes_examined,
            history=history,
        )

        best = conclude_run(incumbent.solver, best, proof, was_interrupted=self._is_interrupted())
        return GlobalResult(best, incumbent.distinct_minima(best), proof)


def _unrounded_box(problem: HostProblem) -> tuple[np.ndarray, np.ndarray]:
    """A box that contains the user's, whose bounds a problem in float32 has rounded."""
    margin = 0.0 if problem.dtype == np.float64 else problem.rounding
    return problem.lower - margin * np.abs(problem.lower), problem.upper + margin * np.abs(problem.upper)


def _describe_stuck_box(branch_and_bound: BranchAndBound) -> str:
    place = np.array2string(branch_and_bound.unsplittable_boxes[0], precision=6, threshold=8, separator=", ")
    return f"the bounds do not converge near the point {place}, as at a pole or a jump"
