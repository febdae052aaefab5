"""The lowest feasible point so far, and the local minima that the default solver has met on the way."""

import time

import numpy as np

from ...core.results.certificate import Certificate
from ...core.results.status import NO_STOPPING_RULE, Ending, Status
from ...core.running.progress import compile_clock
from ..loop import Run, metric_names_of
from ..multistart import list_minima
from ..solved import Solved
from ..solver import DefaultSolver

__all__ = ["Incumbent"]

_SHORT_RUN_STEPS = 200  # enough to follow the curved valley of an exponential fit
# of the box, or of a variable's size if that is less: two minima that are this close count as one
_SAME_POINT_TOLERANCE = 1e-4
_MIN_LENGTH = 1e-3  # of the box, as the size of a variable near 0
# of a certificate's tolerance; at the tolerance itself the value could be off by the whole gap
_FEASIBILITY_FRACTION = 0.01


class Incumbent:
    """`x` and `value` of the best feasible point; `value` is infinite while there is none."""

    def __init__(self, solver: DefaultSolver):
        self.solver = solver
        self.x: np.ndarray | None = None
        self.value = np.inf
        self._feasible_results: list[Solved] = []
        self._infeasible_results: list[Solved] = []

    def keep_if_lower(self, x: np.ndarray, value: float) -> None:
        """Keep a feasible point if it is lower."""
        if value < self.value:
            self.x = x
            self.value = value

    def run_short_descent(self, start: np.ndarray, seconds: float) -> None:
        """A short run of the default solver without a certificate, which only looks for a lower value."""
        self.record(Solved(self._solver_with_time_limit(seconds).run_algorithm(start, _SHORT_RUN_STEPS)))

    def run_and_certify(self, start: np.ndarray, seconds: float) -> None:
        """A whole run of the default solver, with its certificate."""
        if not any(solved.certificate and np.array_equal(start, solved.run.x) for solved in self._feasible_results):
            self.record(self._solver_with_time_limit(seconds).solve(start))

    def _solver_with_time_limit(self, seconds: float) -> DefaultSolver:
        """The solver with a limit on its time, in which compiling does not count."""

        def spent() -> float:
            return time.perf_counter() - compile_clock.seconds

        deadline = spent() + seconds
        return DefaultSolver(self.solver.problem, step_callback=lambda *_: spent() > deadline)

    @property
    def ranked_results(self) -> list[Solved]:
        """The feasible results of the local runs, the lowest first."""
        return sorted(self._feasible_results, key=lambda solved: solved.run.value)

    def record(self, result: Solved) -> None:
        """Remember the result of a local run with a finite value. A feasible one may become the best point."""
        problem = self.solver.problem
        run = result.run
        if not np.isfinite(run.value):
            return

        tolerance = max(_FEASIBILITY_FRACTION * problem.tolerance, 10 * problem.machine_epsilon)
        if problem.infeasibility(run.x) <= tolerance:
            self._feasible_results.append(result)
            self.keep_if_lower(run.x, run.value)
        else:
            self._infeasible_results.append(result)

    def is_near_minimum(self, x: np.ndarray) -> bool:
        """Whether a point is one of the minima that are already known."""
        return any(self._is_same_point(x, solved.run.x) for solved in self._feasible_results if solved.certificate)

    def _is_same_point(self, x: np.ndarray, other: np.ndarray) -> bool:
        widths = self.solver.problem.upper - self.solver.problem.lower
        lengths = np.clip(np.abs(x), _MIN_LENGTH * widths, widths)
        return bool(np.all(np.abs(x - other) <= _SAME_POINT_TOLERANCE * lengths))

    def best_result(self, value_slack: float, *, accepts_same_point: bool) -> Solved | None:
        """Return the best solution that the local runs have found.

        A solution with a certificate is preferred to `self.x` if it is nearly as good. The first of these is returned:

        1. A certified solution whose value is within `value_slack` of `self.value`.
        2. Only if `accepts_same_point`: a certified solution that is very close to `self.x`, whatever its value.
        3. The point `self.x` itself, without a certificate.
        4. The least infeasible solution.
        5. None.

        Among certified solutions, one that has converged is preferred.
        """
        certified = [solved for solved in self._feasible_results if solved.certificate]
        candidates = [solved for solved in certified if solved.run.value <= self.value + value_slack]
        if not candidates and accepts_same_point and self.x is not None:
            candidates = [solved for solved in certified if self._is_same_point(self.x, solved.run.x)]

        if candidates:
            converged = [solved for solved in candidates if solved.termination is Ending.CONVERGED]
            return (converged or candidates)[0]
        if self.x is not None:
            return Solved(self.result_without_steps(self.x, self.value))
        return min(
            self._infeasible_results, key=lambda solved: float(solved.run.measures["infeasibility"]), default=None
        )

    def result_without_steps(self, x: np.ndarray, value: float) -> Run:
        """Describe a point of the search as a run without steps. The measures that need derivatives are NaN."""
        problem = self.solver.problem
        known = {"value": value, "infeasibility": 0.0 if x is self.x else np.nan}
        measures = {name: problem.dtype.type(known.get(name, np.nan)) for name in metric_names_of(problem)}
        history = {name: np.array([measure]) for name, measure in measures.items()} | {"step": np.zeros(1, int)}

        cause = "the default solver has not finished at the lowest point of the search"
        status = Status(np.int32(Ending.UNCERTIFIED), np.int32(0), np.int32(NO_STOPPING_RULE), (), "search", cause)
        return Run(x, measures, status, history)

    def distinct_minima(self, best: Solved) -> tuple[Certificate, ...]:
        """The certificates of the distinct minima: that of `best`, and then the lowest first."""
        return list_minima([best, *self.ranked_results], self._is_same_point)
