"""The lowest ends of a search are finished by the default solver, and certified. The *losers* share a small budget."""

import dataclasses

import numpy as np

from ...core.results.status import Ending
from ...core.running._job import current_stop_reason
from ..account import count_work
from ..problem.active_set import variable_sizes_of
from ..solved import Solved
from ..solver import SHORT_RUN_STEPS, DefaultSolver
from .ends import STOPPED, End, EndKind, end_of_solution
from .findings import Findings
from .first_run import FirstRun

__all__ = ["MAX_MINIMA", "Finisher", "rank_of"]

MAX_MINIMA = 10  # that are finished and certified
_SHARE_OF_LOSERS = 0.1  # of the work of the search, so that N starts still cost about N descents
_MIN_CALLS_FOR_LOSERS = 200  # enough for the few minima of a tiny problem
_NEWTON_STEPS_FOR_LOSER = 15  # A settled end that needs more is no regular minimum, and not worth them.
_MAX_REMAINING_WAY = 0.003  # of a descent that counts as arrived; distinct minima are rarely so near each other
_MAX_FAILED_LOSERS = 2  # The higher ends then mostly have dead components too, whose certificates are costly.


@dataclasses.dataclass
class Finisher:
    """Finishes the ends among the `findings` of a search, which has begun with the run `first`.

    **Fields:**
    - `has_given_starts`: whether the user has given them, whose minima are listed whatever they cost.
    - `lists_ties`: whether minima of the same value count as distinct.
    - `search_speedup`: the number of the search's gradients that take as long as one of a finish.
    """

    solver: DefaultSolver
    findings: Findings
    first: FirstRun
    has_given_starts: bool
    lists_ties: bool
    has_components: bool
    search_speedup: float

    def finish_ends(self) -> list[Solved]:
        """Return the solutions that have not diverged, the best first."""
        work_for_losers = self._limit_work_for_losers()
        solutions, ends = self._begin()
        finishes_all = self.lists_ties and not self.has_components
        num_failed_losers = 0
        last_work = self._hessian_work  # of a finish, by which that of the next one is estimated
        for end in ends:
            is_loser = any(self._beats_or_ties(solved, end) for solved in solutions)
            if len(solutions) > MAX_MINIMA or (is_loser and last_work > work_for_losers) or current_stop_reason():
                break
            is_known = any(solved.is_flat_minimum_with_value(end.value) for solved in solutions)
            is_known |= is_loser and not self.has_given_starts and any(_approaches(end, s.run.x) for s in solutions)
            if is_known or (is_loser and not finishes_all and end.kind is not EndKind.SETTLED):
                continue

            earlier_work = self.findings.count_work()
            is_brief = is_loser and not self.has_given_starts
            solved = self._finish(end, self._limit_steps_of_loser(work_for_losers) if is_brief else None)
            if is_brief and solved.termination is Ending.STEP_LIMIT and rank_of(solved) < min(map(rank_of, solutions)):
                solved = self.solver.finish_and_certify(solved.run)  # It has turned out to be no loser.
            last_work = self.findings.count_work() - earlier_work
            work_for_losers -= is_loser * last_work

            finished = end_of_solution(self.solver.problem, solved)
            self.findings.revise(end, finished)
            if finished.kind is not EndKind.DIVERGED and (self.lists_ties or not self._repeats(finished, solutions)):
                solutions.append(solved)
            num_failed_losers += is_brief and not finishes_all and solved.termination is not Ending.CONVERGED
            if solved.termination in STOPPED or num_failed_losers == _MAX_FAILED_LOSERS:
                break
        return sorted(solutions, key=rank_of)

    def _begin(self) -> tuple[list[Solved], list[End]]:
        """Certify the first run if it may win. Return the solutions so far, and the ends that are still to finish."""
        first, findings = self.first, self.findings
        ends = [end for end in findings.ends if not np.array_equal(end.x, first.end.x)]
        if first.awaits_certificate and (first.end.value <= findings.tying_value or self.has_given_starts):
            first.certify(self.solver)
            findings.revise(findings.first, first.end)
        if first.awaits_certificate:
            return [], sorted([*ends, first.end], key=lambda end: end.rank)
        return [] if first.end.kind is EndKind.DIVERGED else [first.solved], ends

    def _finish(self, end: End, steps_of_loser: int | None) -> Solved:
        """Continue from an end, and certify the result. A loser gets only so many steps, and no restarts."""
        solver = self.solver
        is_first = end is self.first.end
        if steps_of_loser is not None:
            steps = min(solver.steps, steps_of_loser + is_first * self.first.solved.run.steps)
            solver = dataclasses.replace(solver, steps=steps, restarts_nearby=False)
        if is_first:
            return self.first.certify(solver)
        if self.has_components:  # The moves of a chain have been such restarts.
            solver = dataclasses.replace(solver, restarts_nearby=False)

        # The budgets of the certificate grow with the work of a descent, of which this is only the last part.
        solver.problem.begin_descent(credit=self.first.calls)
        return solver.continue_descent(end.x, end.start, end.first_value, has_settled=end.kind is EndKind.SETTLED)

    def _beats_or_ties(self, solved: Solved, end: End) -> bool:
        """Return whether an end cannot be expected to improve on a solution."""
        have_settled = solved.termination is Ending.CONVERGED and end.kind is EndKind.SETTLED
        is_tied = have_settled and solved.run.value <= end.value + self.findings.tolerance_at(end.value)
        return is_tied or rank_of(solved) <= end.rank

    def _repeats(self, finished: End, solutions: list[Solved]) -> bool:
        """Return whether an end has turned out to be a known minimum, perhaps with its components in another order."""
        tolerance = self.findings.tolerance_at(finished.value)
        values = (known.run.value for known in solutions if known.termination is Ending.CONVERGED)
        return any(abs(value - finished.value) <= tolerance for value in values)

    @property
    def _hessian_work(self) -> float:
        problem = self.solver.problem
        return count_work(problem, {"hvp": len(problem.lower)})

    def _limit_work_for_losers(self) -> float:
        if self.has_given_starts:
            return np.inf
        problem = self.solver.problem
        calls_per_gradient = len(problem.lower) if problem.objective.function.has_differenced_jacobian else 1
        work_so_far = self.findings.count_work() / self.search_speedup
        return max(_SHARE_OF_LOSERS * work_so_far, _MIN_CALLS_FOR_LOSERS / calls_per_gradient)

    def _limit_steps_of_loser(self, work: float) -> int:
        problem = self.solver.problem
        if problem.route.descends_first:
            return int(np.clip(work - self._hessian_work, 1, SHORT_RUN_STEPS))
        converges_quickly = not problem.has_kinks and problem.constraints is None
        max_steps = _NEWTON_STEPS_FOR_LOSER if converges_quickly else SHORT_RUN_STEPS
        return int(np.clip(work / self._hessian_work, 1, max_steps))


def _approaches(end: End, x: np.ndarray) -> bool:
    """Return whether a descent has nearly arrived at the point `x`."""
    sizes = variable_sizes_of(x)
    return bool(np.linalg.norm((end.x - x) / sizes) <= _MAX_REMAINING_WAY * np.linalg.norm((end.start - x) / sizes))


def rank_of(solved: Solved) -> tuple[bool, float]:
    """Return the key by which solutions are sorted, the best first."""
    return solved.termination is Ending.INFEASIBLE, solved.run.value
