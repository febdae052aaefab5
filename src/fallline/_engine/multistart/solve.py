"""A whole call with `starts`: the plain run, the search, and the certificates of the lowest ends."""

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
from ...core.running._job import current_team
from ..account import count_work, logging_stage
from ..answer import Answer
from ..loop import Run, metric_names_of
from ..problem.problem import HostProblem
from ..solved import Solved
from ..solver import MIN_RELATIVE_DECREASE, DefaultSolver
from .chains import Chains
from .ends import STOPPED, End
from .findings import Findings
from .finish import MAX_MINIMA, Finisher, rank_of
from .first_run import FirstRun
from .given_starts import GivenStarts
from .rounds import Rounds
from .search import Search
from .starts import draw_starts, flatten_starts, make_point_comparison

__all__ = ["MAX_MINIMA", "list_minima", "plan_search", "solve_from_starts"]

_MAX_VARIABLES_FOR_DRAWS = 20  # With more, a wide draw hardly ever lands in a good basin.
_MAX_DRAWS = 20_000  # They are held in memory. A longer search goes on with chains, which also draw their starts.
_MAX_ENDS_OF_STARTS = 200  # Many of them may turn out to lie in one flat valley.


class _Plan(NamedTuple):
    """The initial point and the other `starts` as rows, and the work for chains, which is 0 if the starts are given."""

    starts: np.ndarray
    num_chain_starts: int
    seed: int

    @property
    def has_other_starts(self) -> bool:
        """Whether there are given or drawn starts, whose minima are listed even if they have the same value."""
        return len(self.starts) > 1

    @property
    def num_starts(self) -> int:
        """The number of starts that the user has asked for."""
        return self.num_chain_starts or len(self.starts) - 1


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
    rows = draw_starts(problem, min(count, _MAX_DRAWS), seed) if is_small else problem.flat_start[None]
    return _Plan(rows, count, seed)


@np.errstate(all="ignore")
def solve_from_starts(solver: DefaultSolver, plan: _Plan, rounds: Rounds) -> Answer:
    """Minimize from the problem's initial point, and search for a lower minimum as `plan_search` has planned it."""
    problem = solver.problem
    first = FirstRun(solver)
    before_search = first.solved
    if before_search.termination in STOPPED:
        return Answer(solver, before_search)

    is_same_point = make_point_comparison(plan.starts)
    max_ends = _MAX_ENDS_OF_STARTS if plan.has_other_starts else MAX_MINIMA
    findings = Findings(problem, first.end, max_ends, is_same_point)
    chains = None
    if plan.num_chain_starts:
        first_work = count_work(problem, first.calls)
        with solver.interruptible_after(before_search.run) as loop:
            chains = Chains(
                rounds.forms, findings, first_work, plan.starts[1:], plan.num_starts, solver.steps, plan.seed
            )
        if loop.stop_reason:
            return Answer(solver, before_search)
    source = chains or GivenStarts(findings, plan.starts[1:], solver.steps)
    with logging_stage(problem, "search"):
        search_run = Search(solver, findings, source, rounds, plan.num_starts).run(before_search.run)

    if search_run.status.ending in STOPPED:
        solutions = [before_search]
        best = _stop_at_best_end(problem, findings.best, before_search, search_run)
    else:
        solutions = Finisher(
            solver,
            findings,
            first,
            has_given_starts=chains is None,
            lists_ties=plan.has_other_starts,
            has_components=chains is not None and chains.has_components,
            search_speedup=1.0 if chains is None else chains.budget.bonus,
        ).finish_ends()
        while first.is_paused and first.may_still_win(solutions):
            solutions = [solved for solved in solutions if solved is not first.solved]
            first.go_on()
            findings.revise(findings.first, first.end)
            solutions = sorted([first.solved, *solutions], key=rank_of) if first.end.is_valid else solutions
        best = _choose_best(solutions or [first.solved], findings)
        if first.solved.termination in STOPPED:  # It might still have won.
            status = dataclasses.replace(first.solved.run.status, step=best.run.status.step)
            best = best if best is first.solved else best._replace(run=best.run._replace(status=status))
        if best is not first.solved:
            best = best._replace(run=best.run.appended_to(search_run))
        elif not first.is_postponed:
            best = best._replace(run=_drop_steps(best.run, before_search.run.steps).appended_to(search_run))

    record = findings.summarize(best.run.value, plan.num_starts)
    warnings = _list_warnings(record, chains) + rounds.warnings
    return Answer(solver, best, list_minima(solutions, is_same_point), record, warnings)


def _choose_best(solutions: list[Solved], findings: Findings) -> Solved:
    """Return the first of the sorted solutions, or one of the same value that has converged."""
    lowest = solutions[0]
    value = lowest.run.value
    max_tied_value = value + max(MIN_RELATIVE_DECREASE * abs(value), findings.tolerance_at(value))
    converged = (solved for solved in solutions if solved.termination is Ending.CONVERGED)
    return next((solved for solved in converged if solved.run.value <= max_tied_value), lowest)


def _drop_steps(run: Run, count: int) -> Run:
    """Return a run without its first steps, with which the history of the search begins already."""
    history = {name: rows[count:] for name, rows in run.history.items()}
    history["step"] = history["step"] - count
    return run._replace(status=dataclasses.replace(run.status, step=np.int32(run.steps - count)), history=history)


def _stop_at_best_end(problem: HostProblem, end: End | None, first: Solved, search_run: Run) -> Solved:
    """Return the answer of a stopped search, which has a certificate only if it is that of the first run."""
    if end is None or np.array_equal(end.x, first.run.x):
        return first._replace(run=first.run._replace(status=search_run.status, history=search_run.history))
    measures = dict(zip(metric_names_of(problem), end.metrics.astype(problem.dtype), strict=True))
    return Solved(search_run._replace(x=end.x, measures=measures))


def _list_warnings(record: Multistart, chains: Chains | None) -> tuple[str, ...]:
    warnings = []
    if record.num_diverged:
        descents = "1 descent" if record.num_diverged == 1 else f"{record.num_diverged} descents"
        warnings.append(
            f"the search discarded {descents} that collapsed or diverged; if the loss has no lower bound, "
            "bounds or a penalty would rule such points out"
        )
    if chains is not None and record.num_reached == 1:
        warnings.append("only one chain of the search reached this value, so more `starts` may find a lower one")
    if chains is not None and chains.moves.has_equal_start and not record.first_value <= record.best_value:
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
