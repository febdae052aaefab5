"""The run of a call without `starts`, with which a search begins. A long one is postponed until after the search."""

from __future__ import annotations

import numpy as np

from ...core.results.status import Ending
from ...core.running._job import current_stop_reason
from ..collapse import explain_failure_by_collapse
from ..loop import Run
from ..solver import SHORT_RUN_STEPS, DefaultSolver, Solved
from .ends import STOPPED, end_of_solution
from .findings import Findings

__all__ = ["make_first_run", "may_still_win", "repeat_first_run"]

_MAX_FIRST_QUASI_NEWTON_STEPS = 1000  # They cost about as much as a short run of Newton's method.


def make_first_run(solver: DefaultSolver) -> tuple[Solved, bool]:
    """Make the run of a call without `starts`. Return it, and whether it was cut short and postponed for being long.

    A run may creep along a poor valley for longer than the whole search takes.
    """
    problem = solver.problem
    max_steps = _MAX_FIRST_QUASI_NEWTON_STEPS if problem.route.descends_first else SHORT_RUN_STEPS
    if problem.constraints is not None or solver.steps <= max_steps:
        return solver.solve(problem.flat_start), False
    run = solver.run_algorithm(problem.flat_start, max_steps)
    if run.status.ending is Ending.STEP_LIMIT:
        return Solved(run), True
    return solver.finish_and_certify(run), False


def may_still_win(solver: DefaultSolver, run: Run, solutions: list[Solved]) -> bool:
    """Return False if a postponed run has a rival, and is collapsing or too slow to catch up within its steps."""
    if current_stop_reason() or any(solved.termination in STOPPED for solved in solutions):
        return False
    rival_values = [solved.run.value for solved in solutions if solved.run is not run]
    if not rival_values:
        return True
    if _extrapolate(run.values, solver.steps) > min(rival_values):
        return False
    return not explain_failure_by_collapse(solver.problem, solver.problem.flat_start, run.x, run.first_value)


def _extrapolate(values: np.ndarray, steps: int) -> float:
    """Return an optimistic estimate of a run's value after so many steps.

    Each doubling of the steps gains a constant multiple of the one before: 2 at a constant pace, and at least 1.
    """
    at_quarter, at_half, at_three_quarters, latest = values[np.arange(1, 5) * (len(values) - 1) // 4]
    multiple = np.fmin(np.maximum((at_half - latest) / (at_quarter - at_half), 1), 2)
    next_gain = 4 * (at_three_quarters - latest)
    doublings = np.arange(np.log2(steps / len(values)))
    return float(latest - next_gain * np.sum(multiple**doublings))


def repeat_first_run(solver: DefaultSolver, findings: Findings, postponed: Solved) -> Solved:
    """Make a postponed run in full. It begins anew, since only then does it take the steps of a plain call."""
    solver.problem.begin_descent()
    solved = solver.solve(solver.problem.flat_start)
    if solved.termination in STOPPED and solved.run.steps < postponed.run.steps:
        return Solved(postponed.run._replace(status=solved.run.status))
    end = end_of_solution(solver.problem, solved)
    findings.revise(findings.first, end)
    findings.first = end
    return solved
