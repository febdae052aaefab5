"""Global minimization: a search, local runs, and branch and bound take turns until the minimum is proved."""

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
from ..solved import Solved
from ..solver import DefaultSolver
from .forms import BatchEvaluator, is_compiled, make_interval_bounder
from .incumbent import Incumbent
from .outcome import conclude_run
from .tolerance import DEFAULT_GAP, GapTolerance

__all__ = ["GlobalOptions", "GlobalResult", "solve_globally"]

_CALLS_PER_VARIABLE = 5000  # of a search without a proof, as in `blackbox.search`
_FIRST_CALLS_PER_VARIABLE = 300  # of the search before a proof, which finds lower points itself
_SEARCH_FRACTION = 0.1  # of the time for further searches, and as much for local runs, while a proof is open
_LOCAL_SOLVER_FRACTION = 0.2  # of calls and time at most, for the default solver after a search without a proof
_FINAL_CALLS = 7  # with which the result checks whether the function is noisy, and what float32 does to its point
_OVERTIME_SECONDS = 1.0  # seconds that the last local run may take beyond the limit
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


@dataclasses.dataclass(eq=False)
class _GlobalRun:
    """One call of `solve_globally`. An obstacle is a sentence that says why there is no proof, or ""."""

    _problem: HostProblem
    _options: GlobalOptions
    _start_time: float
    _is_interrupted: Callable[[], bool]
    _progress_bar: ProgressBar
    _objective: Callable[[Points, Callable[[], bool]], Values] | None

    def __post_init__(self) -> None:
        problem, options = self._problem, self._options

        # The search for low points.
        objective = None if self._objective is None else functools.partial(self._evaluate, self._objective)
        self._evaluator = BatchEvaluator(problem, objective)
        self._incumbent = Incumbent(DefaultSolver(problem))
        self._random = np.random.default_rng(options.seed)
        self._search_calls = 0
        self._best_of_first_search: np.ndarray | None = None  # the best point of the first search, feasible or not

        # The proof.
        self._gap_tolerance = GapTolerance(options.gap, options.absolute_gap, problem, self._evaluator)
        self._gap_measured_at: np.ndarray | None = None  # the point to which that tolerance was last adapted
        self._lower_bound = -np.inf
        self._num_boxes_examined = 0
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

    def _must_stop(self, overtime: float = 0.0) -> bool:
        return self._is_interrupted() or self._elapsed_seconds > self._options.seconds + overtime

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

    def _search_without_derivatives(self, max_calls: int, max_seconds: float) -> Points:
        """Search the box without derivatives, and update the incumbent, which is the best feasible point so far.

        Return the best distinct points, the lowest first.
        """
        problem = self._problem
        incumbent = self._incumbent

        def merit(points: Points) -> Values:
            values, violations = self._evaluator(points)
            self._update_incumbent(points, values, violations)
            self._show_progress()
            return self._evaluator.add_penalties(values, violations)

        # Users often center the box on their best guess. Halving before adding avoids an overflow.
        center = problem.lower / 2 + problem.upper / 2
        starts = np.array([center if incumbent.x is None else incumbent.x])
        search = search_box(
            merit,
            problem.lower,
            problem.upper,
            seed=self._random,
            starts=starts,
            calls=max_calls,
            seconds=max_seconds,
            stop=self._must_stop,
        )
        self._search_calls += search.calls

        # The search begins with a space-filling sample. Its values show the objective's range, which the proof's
        # tolerance depends on.
        self._gap_tolerance.measure_range(search.sample_values, best_value=search.values[0])

        has_value = search.values < np.inf
        points = np.array([problem.clip_to_bounds(point) for point in search.points[has_value]])

        # This point is reported if the run finds nothing better, even if the point is infeasible.
        if len(points) and self._best_of_first_search is None:
            self._best_of_first_search = points[0]
        return points

    def _update_incumbent(self, points: Points, values: Values, violations: np.ndarray) -> None:
        values = np.where(np.isnan(values) | (violations != 0).any(axis=1), np.inf, values)
        best = int(np.argmin(values))
        if values[best] < self._incumbent.value:
            self._incumbent.keep_if_lower(self._problem.clip_to_bounds(points[best]), float(values[best]))

    def _run_short_descents(self, starts: Points) -> None:
        """Short local runs. At kinks, which the default solver is slow to prepare for, the search is enough."""
        if self._problem.constraints is not None or self._problem.objective.function.is_smooth:
            for start in starts:
                if not self._must_stop():
                    self._incumbent.run_short_descent(
                        start, max(_MIN_SHORT_RUN_SECONDS, _SHORT_RUN_TIME_FRACTION * self._elapsed_seconds)
                    )

    def _find_local_minima(self, starts: Points, main_run_seconds: float) -> None:
        """Run the local solver to the end from the best point, and then from other points, and certify each result.

        The run from the best point may take `main_run_seconds`. The other runs start from the rows of `starts`, and
        from points where the search has earlier cut off a local run after a few steps.
        """
        incumbent = self._incumbent
        if incumbent.x is not None:
            incumbent.run_and_certify(incumbent.x, main_run_seconds)

        # The other runs share a budget, which is a fraction of the time so far. No run starts after the budget has
        # passed, and no single run may take longer than the whole budget.
        budget_seconds = max(_MIN_SHORT_RUN_SECONDS, _LOCAL_SOLVER_FRACTION * self._elapsed_seconds)
        deadline = self._elapsed_seconds + budget_seconds
        for start in [*(solved.run.x for solved in incumbent.ranked_results[:MAX_MINIMA]), *starts[:MAX_MINIMA]]:
            # Until a feasible point is known, the deadline is waived, and each run is treated like the main run.
            has_feasible_point = incumbent.x is not None
            if self._must_stop() or (has_feasible_point and self._elapsed_seconds > deadline):
                return
            if not incumbent.is_near_minimum(start):
                incumbent.run_and_certify(start, budget_seconds if has_feasible_point else main_run_seconds)

    def _minimize_without_proof(self) -> None:
        """Minimize without a proof of global optimality: by one derivative-free search, and then by the local solver.

        The search gets most of the calls and of the time. The results go to the incumbent, which holds the best point.
        """
        options = self._options
        max_search_calls = self._search_budget()
        max_search_seconds = (1 - _LOCAL_SOLVER_FRACTION) * (options.seconds - self._elapsed_seconds)
        starts = self._search_without_derivatives(max_search_calls, max_search_seconds)

        # The meter counts the local solver's calls of the user's function, and raises `CallsExhausted` at its limit.
        meter = options.meter
        if meter is not None:
            meter.max_calls = math.inf if options.calls is None else options.calls - self._search_calls - _FINAL_CALLS
            meter.should_stop = lambda: self._must_stop(_OVERTIME_SECONDS)
        with contextlib.suppress(CallsExhausted):
            if self._problem.constraints is not None:  # Short runs come first, to find feasible points.
                self._run_short_descents(starts[:_NUM_FIRST_STARTS])

            # The local solver gets a little time even if the time limit has passed.
            remaining_seconds = options.seconds - self._elapsed_seconds
            self._find_local_minima(starts, max(remaining_seconds, _OVERTIME_SECONDS))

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
        reserve = (
            0 if is_compiled(self._problem) else min(_LOCAL_SOLVER_FRACTION * options.calls, 6 * n * n + 50 * n + 120)
        )
        calls_so_far = options.meter.calls if options.meter else 0
        return max(options.calls - int(reserve) - _FINAL_CALLS - calls_so_far, 1)

    # ---- the proof ---------------------------------------------------------------------------------

    def _minimize_with_proof(self, bounder: IntervalBounder) -> str:
        """Search for a low point, and prove by branch and bound that it is a global minimum up to the tolerance.

        Return a sentence that says why the proof is incomplete, or an empty string if it is complete.
        """
        max_calls = min(_FIRST_CALLS_PER_VARIABLE * len(self._problem.lower), self._options.calls or math.inf)
        starts = self._search_without_derivatives(int(max_calls), _SEARCH_FRACTION * self._options.seconds)
        self._run_short_descents(starts[:_NUM_FIRST_STARTS])

        # The proof is complete when the gap, best value − lower bound, is within the tolerance. This tolerance depends
        # on the best point, and may shrink during a pass. Boxes that were discarded under the looser tolerance then
        # leave the gap open, and another pass follows.
        while True:
            tree = BranchAndBound(bounder, *_box_widened_for_rounding(self._problem))
            why_stopped_early = self._run_branch_and_bound(tree, bounder)
            self._num_boxes_examined += tree.num_examined
            self._adapt_gap_tolerance(bounder)
            if why_stopped_early or self._is_gap_closed:
                break

        self._find_local_minima(starts, main_run_seconds=_OVERTIME_SECONDS)
        self._record_history()
        if why_stopped_early and not self._is_gap_closed:
            return why_stopped_early

        # The gap is closed, so only rounding errors can still void the proof.
        return self._find_rounding_flaw(bounder)

    @property
    def _is_gap_closed(self) -> bool:
        """Whether the lower bound is within the tolerance of the best value."""
        return self._lower_bound >= self._cutoff - _TOLERANCE_SLACK * self._allowed_gap > -np.inf

    def _run_branch_and_bound(self, branch_and_bound: BranchAndBound, bounder: IntervalBounder) -> str:
        """Run branch and bound until no box is left.

        Each step discards the boxes whose lower bound is above the cutoff, which is the best value minus the tolerance.
        Between the steps, two activities look for lower points: local runs from the midpoints of boxes, and
        derivative-free searches. Each activity may take the fraction `_SEARCH_FRACTION` of the time.

        Return the reason if the run stops early, or else an empty string.
        """
        start_time = self._elapsed_seconds
        local_run_seconds = 0.0
        search_seconds = 0.0
        while not branch_and_bound.is_empty:
            if reason := self._reason_to_stop(branch_and_bound):
                return reason
            self._adapt_gap_tolerance(bounder)
            midpoints = branch_and_bound.step(self._cutoff)
            self._lower_bound = max(self._lower_bound, branch_and_bound.lower_bound)
            self._record_history()

            allowed_seconds = _SEARCH_FRACTION * (self._elapsed_seconds - start_time)
            local_run_start = self._elapsed_seconds
            self._try_midpoints(midpoints, may_explore=local_run_seconds < allowed_seconds)
            local_run_seconds += self._elapsed_seconds - local_run_start

            # A search gets as many calls as all earlier ones together, but no more than the user's limit has left.
            call_budget = min(self._search_calls, (self._options.calls or math.inf) - self._search_calls)
            has_time = search_seconds + _MIN_SHORT_RUN_SECONDS < allowed_seconds
            if has_time and call_budget > 0 and not branch_and_bound.is_empty:
                search_start = self._elapsed_seconds
                starts = self._search_without_derivatives(int(call_budget), allowed_seconds)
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
        """Evaluate the `candidates`, which are midpoints of boxes not yet discarded, and start a short local run.

        If a midpoint lowers the best value by more than the tolerance, the run starts there. Otherwise the run starts
        at a random midpoint, but only with `may_explore`.
        """
        if not len(candidates):
            return
        value_to_beat = self._cutoff
        points = np.clip(candidates, self._problem.lower, self._problem.upper)
        values, violations = self._evaluator(points)
        self._update_incumbent(points, values, violations)

        best_point, best_value = self._incumbent.x, self._incumbent.value
        has_clearly_improved = best_value < value_to_beat
        can_fall_further = best_value > -np.inf
        if best_point is not None and has_clearly_improved and can_fall_further:
            self._run_short_descents(best_point[None])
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

    def _find_rounding_flaw(self, bounder: IntervalBounder) -> str:
        """Check that rounding errors do not void the proof. This may withdraw the lower bound, or widen the tolerance.

        The best value was computed in floating point, while the lower bound holds in exact arithmetic. So the exact
        value at the reported point is enclosed by interval arithmetic. The exact value may exceed the computed value by
        at most the tolerance.

        Return a sentence that says why the proof is void, or an empty string.
        """
        result = self._best_result()
        has_finite_best_value = np.isfinite(self._incumbent.value)
        if result is None or not has_finite_best_value:
            return ""
        x, computed_value = result.run.x, result.run.value
        _, max_exact_value = bounder.value_range(x)

        # Without constraints, no exact value can be below the lower bound. If one seems to be, the exact function is
        # undefined at x, and only rounding gave it a value. So withdraw the bound. With constraints, x may just be
        # slightly infeasible.
        if max_exact_value < self._lower_bound and self._problem.constraints is None:
            self._lower_bound = -np.inf
            return (
                "the best point contradicts the bound: it has a value in floating point, but none in exact arithmetic"
            )

        # Allow for the rounding errors that are normal at this point. This call updates `self._allowed_gap`.
        self._gap_tolerance.allow_rounding_at(x, computed_value, bounder)
        error = max_exact_value - computed_value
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

        best_solution = self._best_result() or self._make_last_resort_solution()
        has_feasible_point = incumbent.x is not None
        value = best_solution.run.value if has_feasible_point else np.inf
        lower_bound = min(self._lower_bound, incumbent.value)

        # A lower bound of +∞ is a complete proof that the problem is infeasible.
        may_be_feasible = lower_bound < np.inf
        if not has_feasible_point and may_be_feasible:
            no_proof_reason = no_proof_reason or "no feasible point was found"

        times, values, lower_bounds = np.transpose(self._history)
        history = {"seconds": times, "value": values, "lower_bound": lower_bounds}
        proof = Proof(
            lower_bound=float(lower_bound),
            value=float(value),
            tolerance=self._allowed_gap,  # the largest difference between value and bound in a complete proof
            obstacle=no_proof_reason,
            boxes=self._num_boxes_examined,
            history=history,
        )

        final_solution = conclude_run(incumbent.solver, best_solution, proof, was_interrupted=self._is_interrupted())
        return GlobalResult(final_solution, incumbent.distinct_minima(final_solution), proof)

    def _make_last_resort_solution(self) -> Solved:
        """Return the best point of the first search, feasible or not, as a solution with an unknown value.

        This is for a run in which the local solver has no result. Raise an `InputError` if the search has none either.
        """
        if self._best_of_first_search is None:
            got = f"NaN or infinity at all of the {self._search_calls} points that were tried"
            raise InputError("problem", got, expected="a function with a value somewhere between the bounds")
        return Solved(self._incumbent.result_without_steps(self._best_of_first_search, value=np.nan))


def _box_widened_for_rounding(problem: HostProblem) -> tuple[np.ndarray, np.ndarray]:
    """A box that contains the user's, whose bounds a problem in float32 has rounded."""
    margin = 0.0 if problem.dtype == np.float64 else problem.machine_epsilon
    return problem.lower - margin * np.abs(problem.lower), problem.upper + margin * np.abs(problem.upper)


def _describe_stuck_box(branch_and_bound: BranchAndBound) -> str:
    place = np.array2string(branch_and_bound.unsplittable_boxes[0], precision=6, threshold=8, separator=", ")
    return f"the bounds do not converge near the point {place}, as at a pole or a jump"
