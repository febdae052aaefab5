"""`FirstRun`: the run of a call without `starts`, with which a search begins. It is completed only if that may pay."""

import numpy as np

from ...core.results.status import Ending
from ...core.running._job import current_stop_reason
from ..collapse import explain_failure_by_collapse
from ..loop import Pause, Run
from ..perturbations import random_direction
from ..problem.active_set import variable_sizes_of
from ..problem.problem import HostProblem
from ..solved import Solved
from ..solver import SHORT_RUN_STEPS, DefaultSolver
from .ends import STOPPED, end_of_solution, value_tolerance

__all__ = ["FirstRun"]

_MAX_FIRST_QUASI_NEWTON_STEPS = 1000  # They cost about as much as a short run of Newton's method.
_STEPS_WITH_RESTART_POINTS = 10  # the last ones; a restart point copies the memory, and a rejected step has none
_PROBE_DISTANCE = 0.01  # relative to each variable's size, at which a live variable has a clear slope
_MAX_TWIN_DIFFERENCE = 1e-11  # relative; the variables of equal components differ only by rounding errors


class FirstRun:
    """The first descent of the `solver`, which the constructor makes.

    **Attributes:**
    - `solved`, `end`: the result so far.
    - `calls`: those of the descent.
    - `is_postponed`: whether it was cut short. A run may creep along a valley for longer than the whole search takes.
    - `is_paused`: whether it is still cut short.
    - `awaits_certificate`: whether it has converged, and is still to be certified.
    """

    def __init__(self, solver: DefaultSolver):
        self._solver = solver
        problem = solver.problem
        self.is_postponed = False
        self.awaits_certificate = False
        max_steps = _MAX_FIRST_QUASI_NEWTON_STEPS if problem.route.descends_first else SHORT_RUN_STEPS
        self._pause = Pause(first_step=max_steps - _STEPS_WITH_RESTART_POINTS)
        if problem.constraints is None:
            run = solver.run_algorithm(problem.flat_start, min(solver.steps, max_steps), pause=self._pause)
            self.solved = Solved(run)
            self.is_postponed = self.solved.termination is Ending.STEP_LIMIT and solver.steps > max_steps
            self.awaits_certificate = not self.is_postponed
        else:
            self.solved = solver.solve(problem.flat_start)
        self.is_paused = self.is_postponed
        self._state = problem.export_state()
        self.calls = problem.objective.calls.copy()
        if self.solved.termination in STOPPED:
            return

        self.end = end_of_solution(problem, self.solved)
        is_regular = self.solved.termination is Ending.CONVERGED and self.end.is_valid
        if self.awaits_certificate and (not is_regular or _may_be_saddle(problem, self.solved.run)):
            self.certify(solver)

    def certify(self, solver: DefaultSolver) -> Solved:
        """Go on from the end of the descent as a call without `starts` does, within the limits of this `solver`."""
        problem = solver.problem
        run = self.solved.run
        calls = problem.count_calls()
        problem.restore_state(self._state, run.x)
        problem.earlier_calls.update(calls - problem.count_calls())

        self.awaits_certificate = False
        self.solved = solver.finish_and_certify(run)
        self.end = end_of_solution(problem, self.solved)
        return self.solved

    def may_still_win(self, solutions: list[Solved]) -> bool:
        """Return False if a paused run has a rival, and is collapsing or too slow to catch up within its steps."""
        if current_stop_reason() or any(solved.termination in STOPPED for solved in solutions):
            return False
        run = self.solved.run
        rival_values = [solved.run.value for solved in solutions if solved.run is not run]
        if not rival_values:
            return True
        if _extrapolate(run.values, self._solver.steps) > min(rival_values):
            return False
        problem = self._solver.problem
        return not explain_failure_by_collapse(problem, problem.flat_start, run.x, run.first_value)

    def go_on(self) -> None:
        """Double the steps of a paused run. It goes on from a restart point, and so takes the steps of a plain call."""
        solver = self._solver
        problem = solver.problem
        paused = self.solved.run
        steps = min(2 * paused.steps, solver.steps)
        problem.begin_descent()
        self._pause.count_other_calls(problem.count_calls())
        self._pause.first_step = steps - _STEPS_WITH_RESTART_POINTS
        run = solver.run_algorithm(problem.flat_start, steps, pause=self._pause)

        self.is_paused = run.status.ending is Ending.STEP_LIMIT and steps < solver.steps
        self.solved = Solved(run) if self.is_paused else solver.finish_and_certify(run)
        if self.solved.termination in STOPPED and self.solved.run.steps < paused.steps:
            self.solved = Solved(paused._replace(status=self.solved.run.status))
        else:
            self.end = end_of_solution(problem, self.solved)


def _may_be_saddle(problem: HostProblem, run: Run) -> bool:
    """Return whether a descent has ended with variables that are unmoved, equal to others, or without any effect.

    A descent reaches a saddle practically only along a symmetry of its start, or by losing a component.
    """
    is_free = (problem.lower < run.x) & (run.x < problem.upper)
    magnitudes = np.sort(np.abs(run.x[is_free]))
    is_unmoved = (run.x == problem.flat_start) & (problem.lower < problem.upper)
    if is_unmoved.any() or np.any(np.diff(magnitudes) <= _MAX_TWIN_DIFFERENCE * magnitudes[1:]):
        return True

    sizes = variable_sizes_of(run.x)
    nearby = problem.clip_to_bounds(run.x + _PROBE_DISTANCE * sizes * np.sign(random_direction(len(run.x))))
    changes = np.abs(problem.objective.gradient(nearby) * sizes)[is_free]
    return not np.all(changes > value_tolerance(problem, run.value, run.first_value) / len(run.x))


def _extrapolate(values: np.ndarray, steps: int) -> float:
    """Return an optimistic estimate of a run's value after so many steps.

    Each doubling of the steps gains a constant multiple of the one before: 2 at a constant pace, and at least 1.
    """
    at_quarter, at_half, at_three_quarters, latest = values[np.arange(1, 5) * (len(values) - 1) // 4]
    multiple = np.fmin(np.maximum((at_half - latest) / (at_quarter - at_half), 1), 2)
    next_gain = 4 * (at_three_quarters - latest)
    doublings = np.arange(np.log2(steps / len(values)))
    return float(latest - next_gain * np.sum(multiple**doublings))
