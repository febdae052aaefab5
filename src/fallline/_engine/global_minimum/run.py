"""The search, the default solver and branch and bound, in turns until the gap is closed or a limit is reached."""

from __future__ import annotations

import contextlib
import dataclasses
import math
import time
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..._global.meter import Exhausted, Meter
from ..._global.proof.bounds import Bounder
from ..._global.proof.branch_and_bound import BranchAndBound
from ..._global.proof.open_boxes import MAX_BYTES
from ..._global.search import search_box
from ..._global.unit_cube import Points, Values
from ...core._proof import Proof
from ...core.certificate import Certificate, Verdict
from ...core.errors import InputError
from ...core.progress import Bar, interruptible
from ...core.status import OWN_TEST, Ending
from ...core.tracing._expression_graph import Untranslatable
from ..multistart import MAX_MINIMA
from ..problem.problem import HostProblem
from ..solver import DefaultSolver, Solved
from .forms import Sampler, bounder_of, is_compiled
from .incumbent import Incumbent

__all__ = ["GAP", "GlobalOptions", "GlobalSolved", "solve_globally"]

GAP = 1e-6  # the tolerance of a local certificate
_CALLS_PER_VARIABLE = 5000  # of a search without a proof, as in `blackbox.search`
_FIRST_CALLS_PER_VARIABLE = 300  # of the search before a proof, which finds lower points itself
_SEARCH_SHARE = 0.1  # of the time for further searches, and as much for local runs, while a proof is open
_FINISH_SHARE = 0.2  # of calls and time at most, for the default solver after a search without a proof
_NOISE_CALLS = 3  # with which the result checks whether the function is noisy
_GRACE = 1.0  # seconds that the last local run may take beyond the limit
_MIN_SHORT, _SHORT_SHARE = 0.3, 0.03  # seconds of a short local run: at least, and as a share of the time so far
_FIRST_STARTS = 3  # of local runs after a search, whose penalty and cut descents rank its points only roughly
_MAX_STUCK = 1000  # boxes too small to split, after which the gap is given up
_MAX_ROUNDING = 1000.0  # gaps; rounding errors of the value up to this size widen the tolerance
_MAX_RECORDS = 2000  # of the history; then every second one is dropped


@dataclasses.dataclass(frozen=True)
class GlobalOptions:
    """The arguments of `global_minimize`. `meter` counts the calls of the user's function by the default solver."""

    seconds: float = math.inf
    calls: int | None = None
    gap: float = GAP
    absolute_gap: float | None = None
    seed: int = 0
    progress: bool | str = "auto"
    meter: Meter | None = None


class GlobalSolved(NamedTuple):
    """The best point with its certificate and status, the distinct minima, and the proof."""

    solved: Solved
    minima: tuple[Certificate, ...]
    proof: Proof


def solve_globally(
    problem: HostProblem,
    options: GlobalOptions,
    began: float,
    *,
    objective: Callable[[Points, Callable[[], bool]], Values] | None = None,
    known: Solved | None = None,
) -> GlobalSolved:
    """The global minimum between finite bounds.

    **Arguments:** `began` — the `perf_counter` from which the time counts; `objective(points, stop)` — evaluates rows
    in the place of the problem; `known` — a local solution to begin with.
    """
    length = math.ceil(options.seconds) if math.isfinite(options.seconds) else 0
    bar = Bar("seconds", length, options.progress)
    with interruptible() as interrupted, contextlib.closing(bar), np.errstate(all="ignore"):
        return _GlobalRun(problem, options, began, interrupted, bar, objective).solve(known)


class _GlobalRun:
    def __init__(
        self,
        problem: HostProblem,
        options: GlobalOptions,
        began: float,
        interrupted: Callable[[], bool],
        bar: Bar,
        objective: Callable[[Points, Callable[[], bool]], Values] | None,
    ):
        self._problem, self._options, self._began = problem, options, began
        self._interrupted, self._bar = interrupted, bar
        self._sampler = Sampler(problem, objective and (lambda points: objective(points, self._must_stop)))
        self._incumbent = Incumbent(DefaultSolver(problem))
        self._random = np.random.default_rng(options.seed)
        self._searched, self._least_seen = 0, np.inf
        self._spread = np.inf  # between typical values and the best one
        self._rounding = 0.0  # of the value at the incumbent
        self._lower_bound = -np.inf
        self._history: list[tuple[float, float, float]] = []
        self._fallback: tuple[np.ndarray, float] | None = None

    def solve(self, known: Solved | None) -> GlobalSolved:
        if known is not None:
            self._incumbent.record(known)
        try:
            bounder = bounder_of(self._problem)
        except Untranslatable as error:
            self._search_alone()
            return self._result(str(error), 0)
        tree = BranchAndBound(bounder, *_unrounded_box(self._problem))
        obstacle = self._prove(tree, bounder)
        return self._result(obstacle or self._doubt(bounder), tree.examined)

    # ---- limits ------------------------------------------------------------------------------------

    @property
    def _elapsed(self) -> float:
        return time.perf_counter() - self._began

    def _must_stop(self) -> bool:
        return self._interrupted() or self._elapsed > self._options.seconds

    def _is_overdue(self) -> bool:
        return self._elapsed > self._options.seconds + _GRACE

    @property
    def _tolerance(self) -> float:
        """The gap that counts as closed.

        It is relative to the value, or to the variation of the objective where a constant makes the value larger. A
        value of nearly 0 has no digits to be relative to, and gets an absolute gap.
        """
        gap, size = max(self._options.gap, 100 * self._problem.rounding), abs(self._incumbent.value)
        absolute = self._options.absolute_gap
        if absolute is None:
            floor = gap * min(1.0, self._spread)
            absolute = floor if size <= floor else 0.0
        tolerance = max(gap * min(size, self._spread), absolute, 100 * self._problem.rounding * size)
        return max(tolerance, min(self._rounding, _MAX_ROUNDING * tolerance))

    @property
    def _cutoff(self) -> float:
        value = self._incumbent.value
        return value - self._tolerance if np.isfinite(value) else value

    def _show(self) -> None:
        value = min(self._incumbent.value, self._least_seen if self._problem.constraints is None else np.inf)
        gap = f", gap {value - self._lower_bound:.2g}" if np.isfinite(self._lower_bound) else ""
        self._bar.update(int(self._elapsed), f"value {value:.8g}{gap}")

    # ---- the search --------------------------------------------------------------------------------

    def _search(self, calls: int, seconds: float) -> Points:
        """Search, and return the best distinct points."""
        problem, incumbent = self._problem, self._incumbent

        def merit(points: Points) -> Values:
            values = self._sampler.penalized(points)
            self._least_seen = float(np.fmin.reduce(values, initial=self._least_seen))
            self._show()
            return values

        center = problem.lower / 2 + problem.upper / 2  # users often put their guess there
        starts = np.array([center if incumbent.x is None else incumbent.x])
        limits = {"calls": calls, "seconds": seconds, "stop": self._must_stop}
        found = search_box(merit, problem.lower, problem.upper, seed=self._random, starts=starts, **limits)
        self._searched += found.calls
        if np.isinf(self._spread) and (differences := found.sample - found.values[0]).size:
            usable = differences[(differences > 0) & np.isfinite(differences)]
            self._spread = float(np.median(usable)) if len(usable) else np.inf
        points = np.array([problem.inside(point) for point in found.points[found.values < np.inf]])
        if len(points):
            self._fallback = self._fallback or (points[0], found.values[0] if problem.constraints is None else np.nan)
            if problem.constraints is None:
                incumbent.offer(points[0], found.values[0])
        return points

    def _descend(self, starts: Points) -> None:
        """Short local runs. At kinks, which the default solver is slow to prepare for, the search is enough."""
        if self._problem.constraints is not None or self._problem.objective.function.is_smooth:
            for start in starts:
                if not self._must_stop():
                    self._incumbent.descend(start, max(_MIN_SHORT, _SHORT_SHARE * self._elapsed))

    def _finish(self, starts: Points, seconds: float) -> None:
        """Certify the best point within `seconds`, and other minima while that adds little to the time."""
        incumbent = self._incumbent
        if incumbent.x is not None:
            incumbent.finish(incumbent.x, seconds)
        began, allowance = self._elapsed, max(_MIN_SHORT, _FINISH_SHARE * self._elapsed)
        others = [*incumbent.other_starts()[:MAX_MINIMA], *starts[:MAX_MINIMA]]
        for start in others:
            is_needed = incumbent.x is None
            if self._must_stop() or (self._elapsed > began + allowance and not is_needed):
                return
            if not incumbent.is_near_minimum(start):
                incumbent.finish(start, seconds if is_needed else allowance)

    def _search_alone(self) -> None:
        """One search with nearly all calls and time, and local runs with the rest."""
        options, meter, n = self._options, self._options.meter, len(self._problem.lower)
        calls = _CALLS_PER_VARIABLE * n
        if options.calls is not None:
            # Differences for a few Newton steps and a certificate take about 6n² + 50n + 120 calls.
            reserve = 0 if is_compiled(self._problem) else min(_FINISH_SHARE * options.calls, 6 * n * n + 50 * n + 120)
            calls = max(options.calls - int(reserve) - _NOISE_CALLS - (meter.calls if meter else 0), 1)
        starts = self._search(calls, (1 - _FINISH_SHARE) * (options.seconds - self._elapsed))
        if meter is not None:
            meter.limit = math.inf if options.calls is None else options.calls - self._searched - _NOISE_CALLS
            meter.stop = lambda: self._interrupted() or self._is_overdue()
        with contextlib.suppress(Exhausted):
            if self._problem.constraints is not None:
                self._descend(starts[:_FIRST_STARTS])
            self._finish(starts, max(options.seconds - self._elapsed, _GRACE))
        if meter is not None:
            meter.limit, meter.stop = math.inf, lambda: False
        self._record()

    # ---- the proof ---------------------------------------------------------------------------------

    def _prove(self, tree: BranchAndBound, bounder: Bounder) -> str:
        """Run branch and bound to its end; the obstacle, if there is one."""
        budget = self._options.calls or math.inf
        calls = _FIRST_CALLS_PER_VARIABLE * len(self._problem.lower)
        starts = self._search(int(min(calls, budget)), _SEARCH_SHARE * self._options.seconds)
        self._descend(starts[:_FIRST_STARTS])
        proof_began, descending, searching, measured_at = self._elapsed, 0.0, 0.0, None
        while not (obstacle := self._obstacle(tree)) and not tree.is_empty:
            if self._incumbent.x is not measured_at and (measured_at := self._incumbent.x) is not None:
                lower, upper = bounder.value_range(measured_at)
                self._rounding = 4 * (upper - lower)
            candidates = tree.step(self._cutoff)
            self._lower_bound = tree.lower_bound
            self._record()

            before, allowance = self._elapsed, _SEARCH_SHARE * (self._elapsed - proof_began)
            self._examine(candidates, may_explore=descending < allowance)
            descending += self._elapsed - before
            if searching + _MIN_SHORT < allowance and self._searched < budget and not tree.is_empty:
                before, calls = self._elapsed, 2 * calls
                self._descend(self._search(int(min(calls, budget - self._searched)), allowance)[:_FIRST_STARTS])
                searching += self._elapsed - before
        self._lower_bound = tree.lower_bound
        self._finish(starts, _GRACE)
        self._record()
        if self._lower_bound >= self._cutoff or (tree.is_empty and not tree.stuck):
            return ""
        return obstacle or _stuck_at(tree)

    def _examine(self, candidates: Points, *, may_explore: bool) -> None:
        """Look for a lower value at midpoints of open boxes, and descend from one."""
        if not len(candidates):
            return
        problem, incumbent = self._problem, self._incumbent
        candidates = np.array([problem.inside(point) for point in candidates])
        values, violations = self._sampler(candidates)
        values = np.where(np.isnan(values) | (violations != 0).any(axis=1), np.inf, values)
        best = int(np.argmin(values))
        is_clearly_lower = values[best] < self._cutoff
        incumbent.offer(candidates[best], float(values[best]))
        if is_clearly_lower and np.isfinite(values[best]):
            self._descend(candidates[[best]])
        elif may_explore:
            self._descend(candidates[self._random.integers(len(candidates), size=1)])

    def _obstacle(self, tree: BranchAndBound) -> str:
        if self._interrupted():
            return "the run was interrupted"
        if self._elapsed > self._options.seconds:
            return f"the time limit of {self._options.seconds:g} s was reached"
        if self._incumbent.value == -np.inf:
            return "the objective is −∞ at a point"
        if tree.is_full:
            return f"the open boxes have reached their limit of {MAX_BYTES // 2**20} MB of memory"
        return _stuck_at(tree) if len(tree.stuck) > _MAX_STUCK else ""

    def _doubt(self, bounder: Bounder) -> str:
        """Why a closed gap proves nothing about the best point: its computed value may be far below its exact one."""
        if (best := self._best()) is None or not np.isfinite(self._incumbent.value):
            return ""
        excess = bounder.value_range(best.run.x)[1] - best.run.value
        return "" if excess <= self._tolerance else f"rounding errors may have lowered the value by {excess:.2g}"

    def _record(self) -> None:
        if len(self._history) >= _MAX_RECORDS:
            del self._history[1::2]
        value = self._incumbent.value
        self._history.append((self._elapsed, value, min(self._lower_bound, value)))
        self._show()

    # ---- the result --------------------------------------------------------------------------------

    def _best(self) -> Solved | None:
        return self._incumbent.best(self._tolerance / 10 if np.isfinite(self._incumbent.value) else 0.0)

    def _result(self, obstacle: str, boxes: int) -> GlobalSolved:
        incumbent = self._incumbent
        if (best := self._best()) is None:
            if self._fallback is None:
                got = f"NaN or infinity at all of the {self._searched} points that were tried"
                raise InputError("problem", got, "a function with a value somewhere between the bounds")
            best = Solved(incumbent.unsolved(*self._fallback))
        is_feasible = incumbent.x is not None
        value = best.run.value if is_feasible else np.inf
        lower_bound = min(self._lower_bound, incumbent.value)
        if not is_feasible and lower_bound < np.inf:
            obstacle = obstacle or "no feasible point was found"
        columns = np.transpose(self._history)
        history = dict(zip(("seconds", "value", "lower_bound"), columns, strict=True))
        tolerance = self._tolerance if np.isfinite(value) else 0.0
        proof = Proof(float(lower_bound), float(value), float(tolerance), obstacle, boxes, history)

        ending, cause = best.ending, best.run.status.cause
        if not is_feasible:
            ending, cause = Ending.INFEASIBLE, "no feasible point was found"
        elif proof.is_complete:
            best, ending, cause = _with_proof(incumbent.solver, best, proof), Ending.CONVERGED, ""
        elif ending is Ending.INTERRUPTED:  # by the clock, unless by Ctrl-C
            ending, cause = Ending.UNCERTIFIED, "the time limit has ended the default solver"
        if self._interrupted() and not proof.is_complete:
            ending, cause = Ending.INTERRUPTED, ""
        status = dataclasses.replace(best.run.status, code=np.int32(ending), cause=cause, test=np.int32(OWN_TEST))
        best = best._replace(run=best.run._replace(status=status))
        return GlobalSolved(best, incumbent.minima(best), proof)


def _unrounded_box(problem: HostProblem) -> tuple[np.ndarray, np.ndarray]:
    """A box that contains the user's, whose bounds a problem in float32 has rounded."""
    margin = 0.0 if problem.dtype == np.float64 else problem.rounding
    return problem.lower - margin * np.abs(problem.lower), problem.upper + margin * np.abs(problem.upper)


def _stuck_at(tree: BranchAndBound) -> str:
    place = np.array2string(tree.stuck[0], precision=6, threshold=8, separator=", ")
    return f"the bounds do not converge near the point {place}, as at a pole or a jump"


def _with_proof(solver: DefaultSolver, best: Solved, proof: Proof) -> Solved:
    """The solution with the verdict of a complete proof, beside the local evidence."""
    best = best if best.certificate is not None else solver.certify(best.run)
    assert best.certificate is not None
    certificate = dataclasses.replace(
        best.certificate,
        verdict=Verdict.GLOBAL_MINIMUM,
        reason="interval arithmetic excludes a lower value, up to the gap",
        lower_bound=proof.lower_bound,
        value_tolerance=proof.tolerance,
        direction=None,
        step=None,
        decrease=None,
    )
    return best._replace(certificate=certificate)
