"""A whole call with `starts`: the plain run, the search, and the certificates of the lowest ends."""

from __future__ import annotations

import collections
import dataclasses
from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np
from jaxtyping import PyTree

from ...core.arrays._keys import numpy_seed_from_key
from ...core.errors import check_count
from ...core.results._multistart import Multistart
from ...core.results.certificate import Certificate
from ...core.results.status import Ending
from ...core.running._job import current_stop_reason, current_team
from ..account import logging_stage
from ..loop import Run, metric_names_of
from ..problem.problem import HostProblem
from ..solver import MIN_RELATIVE_DECREASE, SHORT_RUN_STEPS, DefaultSolver, Solved
from .ends import STOPPED, End, EndKind, end_of_solution
from .findings import Findings
from .first_run import make_first_run, may_still_win, repeat_first_run
from .search import Search
from .starts import draw_starts, flatten_starts, make_point_comparison

__all__ = ["MAX_MINIMA", "Searched", "list_minima", "plan_search", "solve_from_starts"]

MAX_MINIMA = 10  # that are finished and certified
_MAX_VARIABLES_FOR_DRAWS = 20  # With more, a wide draw hardly ever lands in a good basin.
_MAX_ENDS_OF_STARTS = 200  # Many of them may turn out to lie in one flat valley.
_MAX_EXTRA_WORK = 0.05  # of the calls so far, for the certificates after those of the winner and the runner-up
_NEWTON_STEPS_FOR_LOSER = 15  # A settled end that needs more is no regular minimum, and not worth them.
_MAX_FAILED_LOSERS = 2  # The higher ends then mostly have dead components too, whose certificates are costly.


class Searched(NamedTuple):
    """The `best` solution of a search, the certificates of its distinct `minima`, and how far to trust it."""

    best: Solved
    minima: tuple[Certificate, ...] = ()
    record: Multistart | None = None
    warnings: tuple[str, ...] = ()


class _Plan(NamedTuple):
    """The initial point and the other `starts` as rows, and the work for chains, which is 0 if the starts are given."""

    starts: np.ndarray
    num_chain_starts: int
    seed: int

    @property
    def lists_all_minima(self) -> bool:
        """Whether there are given or drawn starts, whose minima are listed whatever their certificates cost."""
        return len(self.starts) > 1


def plan_search(solver: DefaultSolver, starts: PyTree) -> _Plan:
    """Check the user's argument `starts`, and return the plan of the search, which also identifies its checkpoints."""
    problem = solver.problem
    if not isinstance(starts, int | np.integer) or isinstance(starts, bool):
        return _Plan(flatten_starts(problem.template, starts), 0, 0)
    count = int(starts)
    check_count("starts", count, 1)
    seed = numpy_seed_from_key(0 if solver.options.key is None else solver.options.key)
    current_team().check_same("key", seed % 2**24, "the same key in all of them")  # Float32 holds this number exactly.
    is_small = np.sum(problem.lower < problem.upper) <= _MAX_VARIABLES_FOR_DRAWS
    return _Plan(draw_starts(problem, count, seed) if is_small else problem.flat_start[None], count, seed)


@np.errstate(all="ignore")
def solve_from_starts(solver: DefaultSolver, plan: _Plan) -> Searched:
    """Minimize from the problem's initial point, and search for a lower minimum as `plan_search` has planned it."""
    problem = solver.problem
    first, is_postponed = make_first_run(solver)
    if first.termination in STOPPED:
        return Searched(first)
    first_calls = problem.objective.calls.copy()
    first_end = end_of_solution(problem, first)

    is_same_point = make_point_comparison(plan.starts)
    max_ends = _MAX_ENDS_OF_STARTS if plan.lists_all_minima else MAX_MINIMA
    findings = Findings(problem, first_end, max_ends, is_same_point)
    search = Search(solver, findings, plan.starts[1:])
    if plan.num_chain_starts:
        with solver.interruptible_after(first.run) as loop:
            search.plan_chains(first_end, plan.num_chain_starts, plan.seed)
        if loop.stop_reason:
            return Searched(first)
    with logging_stage(problem, "search"):
        search_run = search.run(first.run, first_end)

    if search_run.status.ending in STOPPED:
        solutions = [first]
        best = _stop_at_best_end(problem, findings.best, first, search_run)
    else:
        solutions = _finish_ends(solver, plan, findings, first, first_calls, has_components=search.has_components)
        if is_postponed and may_still_win(solver, first.run, solutions):
            postponed = first
            first = repeat_first_run(solver, findings, postponed)
            solutions = [solved for solved in solutions if solved is not postponed]
            solutions = sorted([first, *solutions], key=_rank) if findings.first.is_valid else solutions
        best = _choose_best(solutions or [first])
        has_whole_history = is_postponed and best is first
        if not has_whole_history:
            best = _append_to_search(best, first, search_run)

    record = findings.summarize(best.run.value)
    warnings = _list_warnings(record, search, advises_starts=plan.num_chain_starts > 0)
    return Searched(best, list_minima(solutions, is_same_point), record, warnings)


def _finish_ends(
    solver: DefaultSolver,
    plan: _Plan,
    findings: Findings,
    first: Solved,
    first_calls: collections.Counter[str],
    *,
    has_components: bool,
) -> list[Solved]:
    """Finish and certify the lowest ends. Return the solutions that have not diverged, the best first."""
    problem = solver.problem
    solutions = [first] if findings.first.kind is not EndKind.DIVERGED else []
    max_calls = np.inf if plan.lists_all_minima else (1 + _MAX_EXTRA_WORK) * problem.count_calls().total()
    finishes_all = plan.lists_all_minima and not has_components
    takes_newton_steps = not problem.route.descends_first
    converges_quickly = takes_newton_steps and not problem.has_kinks and problem.constraints is None
    steps_for_loser = _NEWTON_STEPS_FOR_LOSER if converges_quickly else SHORT_RUN_STEPS
    num_failed_losers = 0
    for end in findings.ends:
        num_lower = sum(_rank(solved) <= end.rank for solved in solutions)
        has_enough = len(solutions) > MAX_MINIMA or (num_lower >= 2 and problem.count_calls().total() > max_calls)
        if has_enough or current_stop_reason():
            break
        is_known = np.array_equal(end.x, first.run.x) or any(s.is_flat_minimum_with_value(end.value) for s in solutions)
        is_loser = num_lower > 0 and not finishes_all
        if is_known or (is_loser and end.kind is not EndKind.SETTLED):
            continue

        # The budgets of the certificate grow with the work of a descent, of which this is only the last part.
        problem.begin_descent(credit=first_calls)
        steps = min(solver.steps, steps_for_loser) if is_loser else solver.steps
        restarts_nearby = not (is_loser or has_components)  # The moves of a chain have been such restarts.
        finisher = dataclasses.replace(solver, steps=steps, restarts_nearby=restarts_nearby)
        solved = finisher.continue_descent(end.x, end.start, end.first_value)
        finished = end_of_solution(problem, solved)
        findings.revise(end, finished)

        # An end that had not quite settled may turn out to be a known minimum with its components in another order.
        tolerance = findings.tolerance_at(finished.value)
        is_tied = any(
            abs(known.run.value - finished.value) <= tolerance
            for known in solutions
            if known.termination is Ending.CONVERGED
        )
        is_permutation = is_tied and not plan.lists_all_minima
        if finished.kind is not EndKind.DIVERGED and not is_permutation:
            solutions.append(solved)
        num_failed_losers += is_loser and solved.termination is not Ending.CONVERGED
        if solved.termination in STOPPED or num_failed_losers == _MAX_FAILED_LOSERS:
            break
    return sorted(solutions, key=_rank)


def _rank(solved: Solved) -> tuple[bool, float]:
    return solved.termination is Ending.INFEASIBLE, solved.run.value


def _choose_best(solutions: list[Solved]) -> Solved:
    """Return the first of the sorted solutions, or one of the same value that has converged."""
    lowest = solutions[0]
    max_tied_value = lowest.run.value + MIN_RELATIVE_DECREASE * abs(lowest.run.value)
    converged = (solved for solved in solutions if solved.termination is Ending.CONVERGED)
    return next((solved for solved in converged if solved.run.value <= max_tied_value), lowest)


def _append_to_search(best: Solved, first: Solved, search_run: Run) -> Solved:
    """Give the best solution the history of the whole call. That of the search begins with the first run."""
    if best is not first:
        return best._replace(run=best.run.appended_to(search_run))
    ids = search_run.status.algorithm_ids
    status = dataclasses.replace(first.run.status, step=search_run.status.step, algorithm_ids=ids)
    return first._replace(run=first.run._replace(status=status, history=search_run.history))


def _stop_at_best_end(problem: HostProblem, end: End | None, first: Solved, search_run: Run) -> Solved:
    """Return the answer of a stopped search, which has a certificate only if it is that of the first run."""
    if end is None or np.array_equal(end.x, first.run.x):
        return first._replace(run=first.run._replace(status=search_run.status, history=search_run.history))
    measures = dict(zip(metric_names_of(problem), end.metrics.astype(problem.dtype), strict=True))
    return Solved(search_run._replace(x=end.x, measures=measures))


def _list_warnings(record: Multistart, search: Search, *, advises_starts: bool) -> tuple[str, ...]:
    warnings = []
    if record.num_diverged:
        descents = "1 descent" if record.num_diverged == 1 else f"{record.num_diverged} descents"
        warnings.append(
            f"the search discarded {descents} that collapsed or diverged; if the loss has no lower bound, "
            "bounds or a penalty would rule such points out"
        )
    if advises_starts and record.num_reached == 1:
        warnings.append("only one chain of the search reached this value, so more `starts` may find a lower one")
    if search.has_equal_start and not record.first_value <= record.best_value:
        warnings.append("the components of x0 are all equal; the search may do better if they are spread over the data")
    return tuple(warnings)


def list_minima(
    solutions: Iterable[Solved], is_same_point: Callable[[np.ndarray, np.ndarray], bool]
) -> tuple[Certificate, ...]:
    """Return the certificates of the distinct minima among the solutions, in order, and at most `MAX_MINIMA` of them.

    A flat minimum is not isolated: it may lie in a valley of equally good points. So a later solution that has the
    value of a flat minimum counts as the same minimum, even at another point.
    """

    def repeats(candidate: Solved, known: Solved) -> bool:
        is_in_same_valley = known.is_flat_minimum_with_value(candidate.run.value)
        return is_in_same_valley or is_same_point(candidate.run.x, known.run.x)

    minima: list[Solved] = []
    for candidate in solutions:
        is_minimum = candidate.is_flat_minimum or candidate.passes_tests_of_minimum
        if is_minimum and not any(repeats(candidate, known) for known in minima):
            minima.append(candidate)
    return tuple(minimum.certificate for minimum in minima[:MAX_MINIMA] if minimum.certificate is not None)
