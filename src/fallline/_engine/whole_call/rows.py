"""Solve a problem in shuffled blocks of rows, and go on without them if they turn out to change its objective."""

import dataclasses
from collections.abc import Callable

import numpy as np

from ...core.results.status import Ending
from ..answer import Answer, continue_run
from ..kinks.relaxation import draw_nearby_points
from ..problem.active_set import variable_sizes_of
from ..problem.interacting_rows import BlockedRows, find_blocked_rows
from ..problem.problem import HostProblem
from ..problem.row_sums import RowSum
from ..solver import DefaultSolver

__all__ = ["join_if_rows_interact", "solve_on_all_rows"]

_PROBE_DISTANCE = 0.1  # relative, from the start, at which weights of 0 may hide that rows interact
_INTERACTION = "the loss of a row depends on other rows"
_JOINED_WARNING = f"{_INTERACTION}, as under batch normalization, so the loss got all rows at once instead of batches"
_TOO_LARGE = (
    f"{_INTERACTION}, but all rows at once do not fit into memory, so this is the result for shuffled blocks; "
    "make each group of dependent rows one example, or call eval() on a module with batch normalization"
)


def join_if_rows_interact(problem: HostProblem) -> tuple[HostProblem, tuple[str, ...]]:
    """Test the rows near the start, which may save a wasted run. Return the problem to solve, and warnings."""
    rows = None if isinstance(problem.objective.function, RowSum) else find_blocked_rows(problem)  # It has been tested.
    if rows is None or not rows.fit_in_memory:
        return problem, ()
    start = problem.flat_start
    nearby = next(draw_nearby_points(problem, start, _PROBE_DISTANCE * variable_sizes_of(start)))
    if not rows.interact_at(nearby if problem.may_evaluate(nearby) else start):
        return problem, ()
    return rows.join(), _list_warnings(rows)


def solve_on_all_rows(solver: DefaultSolver, solve: Callable[[DefaultSolver], Answer]) -> Answer:
    """Return `solve(solver)`, or if the rows interact at its end, the answer that all rows at once give from there."""
    answer = solve(solver)
    run = answer.best.run
    rows = find_blocked_rows(solver.problem)
    if rows is None or not rows.interact_at(run.x):
        return answer
    if not rows.fit_in_memory:
        return answer.without_success(_TOO_LARGE)

    problem = rows.join()
    joined = dataclasses.replace(solver, problem=problem)
    is_stopped = run.status.ending in (Ending.INTERRUPTED, Ending.BUDGET)
    if answer.record is not None and not is_stopped:  # The search has compared the wrong values.
        return solve(joined).with_warnings(*_list_warnings(rows))
    with np.errstate(all="ignore"):
        has_gained = problem.objective.value(run.x) <= problem.objective.value(problem.flat_start)
    solved = continue_run(joined, run, run.x if has_gained else problem.flat_start)
    return Answer(joined, solved, warnings=_list_warnings(rows))


def _list_warnings(rows: BlockedRows) -> tuple[str, ...]:
    return () if rows.is_promised_all else (_JOINED_WARNING,)
