"""Restart the default solver near the end of a run, where the certificate has found neither a minimum nor a descent."""

from __future__ import annotations

import dataclasses
from typing import Protocol

import numpy as np

from ..core.results.certificate import Verdict
from ..core.results.status import Ending
from .certificate.examine import ExaminedPoint
from .collapse import explain_failure_by_collapse
from .growing_samples import MIN_BLOCKS
from .loop import Run
from .perturbations import find_dead_moves, perturb, random_direction
from .plan import ProblemTraits
from .problem.active_set import variable_sizes_of
from .problem.compiled import Compiled
from .problem.problem import HostProblem

__all__ = ["MIN_RELATIVE_DECREASE", "SHORT_RUN_STEPS", "Restarts"]

SHORT_RUN_STEPS = 300  # of each run that only looks for a lower point
MIN_RELATIVE_DECREASE = 1e-6  # relative difference by which a value counts as lower: the tolerance of a certificate
_RESTART_DISTANCES = (0.1, 0.3, 1.0)  # distances of restarts from a flat end, relative to each variable's size
_MIN_PERTURBED_STEPS = 30  # A flat saddle is left within so many, and a symmetry wastes no more.
_PERTURBED_STEP_FRACTION = 0.25  # of a longer run's steps
_PERTURBED_SAMPLE_STAGES = 2  # With many rows, each such step is a whole descent on a sample.
_MIN_PERTURBED_GAIN = 10  # times a certificate's tolerance; a network gains less from any further steps
_NEGLIGIBLE_WORK = 2e8  # array entries, which take about a second in a Hessian
_NEGLIGIBLE_INFEASIBILITY = 1e-9  # a restart may always end with this violation of the constraints


class _RunAlgorithm(Protocol):
    def __call__(self, start: np.ndarray, steps: int, previous_run: Run, *, is_tentative: bool = False) -> Run: ...


@dataclasses.dataclass(frozen=True)
class Restarts:
    """The restarts of one `problem` by the solver's `run_algorithm`. `steps` limits all runs together."""

    problem: HostProblem
    steps: int
    run_algorithm: _RunAlgorithm

    def find_lower_run(self, run: Run, examined: ExaminedPoint) -> Run | None:
        """Restart at or near the end of a run, and return the first run that ends lower; None if there is none.

        At a *flat* point the Hessian is singular, so a curved path may still lead down. A *dead* variable has moved so
        far that it has no effect, like a saturated unit. A large or costly problem gets at most one short descent.
        """
        problem = self.problem
        certificate = examined.certificate
        traits = ProblemTraits(problem, run.x)
        dead_moves = find_dead_moves(problem, run.start, run.x, run.value, examined.flatness.curvatures)
        is_flat = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY

        has_cheap_hessian = not problem.route.descends_first
        if has_cheap_hessian:
            if is_flat and not traits.is_small:
                return self._leave_flat_point(run, examined, dead_moves)
            return self._restart_with_cheap_hessian(run, examined, traits)

        if is_flat or certificate.obstacle == "plateau":  # A plateau may be a saddle, as in a deep network of zeros.
            return self._leave_flat_point(run, examined, dead_moves)
        if certificate.obstacle == "asymptote" and dead_moves.any():
            return self._try_short_descent(run, run.x - dead_moves, certificate.tolerance)
        return None

    def _leave_flat_point(self, run: Run, examined: ExaminedPoint, dead_moves: np.ndarray) -> Run | None:
        """Descend from a perturbed point. No small perturbation revives a dead variable, so its move is taken back."""
        if self.problem.is_quadratic_program:  # It has no higher derivatives that could lead down.
            return None
        perturbed = perturb(run.x, examined.flatness.flat_direction)
        start = np.where(dead_moves != 0, run.x - dead_moves, perturbed)
        return self._try_short_descent(run, start, examined.certificate.tolerance)

    def _restart_with_cheap_hessian(self, run: Run, examined: ExaminedPoint, traits: ProblemTraits) -> Run | None:
        """Restart a run that has found no minimum, and return the first run that ends lower; None if there is none.

        A small problem that has ended at a flat point or on an asymptote restarts at several distances along a random
        direction. An unconstrained problem whose end is not stationary restarts at that end.
        """
        certificate = examined.certificate
        is_flat = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY
        is_on_asymptote = certificate.obstacle == "asymptote" and certificate.verdict is Verdict.INCONCLUSIVE
        if (is_flat or is_on_asymptote) and traits.is_small and not traits.is_convex_quadratic_program:
            # A unit vector has entries of about 1/√n, so this direction moves each variable by about its size.
            direction = np.sqrt(traits.n) * variable_sizes_of(run.x) * random_direction(traits.n)
            starts = [run.x + distance * direction for distance in _RESTART_DISTANCES]
            if edge := examined.flatness.edge:
                starts = [edge.pull_back(start) for start in starts]
        elif certificate.verdict is Verdict.NOT_STATIONARY and not traits.is_constrained:
            starts = [run.x]  # Even this can help, because it resets the trust radius and the scaling.
        else:
            return None
        steps_per_start = self._affordable_restart_steps(run) // len(starts)
        return self._try_restarts(run, starts, steps_per_start, MIN_RELATIVE_DECREASE)

    def _try_short_descent(self, run: Run, start: np.ndarray, tolerance: float) -> Run | None:
        """Descend from `start` for a fraction of the run's steps, and continue if that ends clearly below the run."""
        steps = max(_MIN_PERTURBED_STEPS, int(_PERTURBED_STEP_FRACTION * run.steps))
        if self.problem.objective.function.num_blocks >= MIN_BLOCKS:
            steps = _PERTURBED_SAMPLE_STAGES
        return self._try_restarts(run, [start], steps, _MIN_PERTURBED_GAIN * tolerance)

    def _try_restarts(self, run: Run, starts: list[np.ndarray], steps: int, min_relative_gain: float) -> Run | None:
        """Make short, tentative runs from `starts`. Continue the first that is lower and no less feasible.

        A collapse is lower than any minimum, but is no better answer. So a restart that ends in one is discarded.
        """
        max_infeasibility = max(_NEGLIGIBLE_INFEASIBILITY, float(run.measures.get("infeasibility", 0)))

        # The limit applies to all runs together, and the `steps` of a run include those of its previous runs.
        trial_steps = min(self.steps - run.steps, steps, SHORT_RUN_STEPS)
        for start in starts:
            restart = self.run_algorithm(start, trial_steps, previous_run=run, is_tentative=True)
            is_lower = restart.value < run.value - min_relative_gain * abs(run.value)
            is_feasible = restart.measures.get("infeasibility", 0) <= max_infeasibility
            if not (is_lower and is_feasible):
                continue
            if restart.status.ending is Ending.STEP_LIMIT and restart.steps < self.steps:
                restart = self.run_algorithm(restart.x, self.steps - restart.steps, previous_run=restart)
            is_same_descent = start is run.x
            if is_same_descent or not self._has_collapsed(restart, run):
                return restart
        return None

    def _has_collapsed(self, restart: Run, run: Run) -> bool:
        """Return whether the way to the end of a restart shows a collapse, from either end of the earlier `run`."""
        origins = [(run.x, run.value), (run.start, run.first_value)]
        return any(
            explain_failure_by_collapse(self.problem, x, restart.x, value) for x, value in origins if x is not None
        )

    def _affordable_restart_steps(self, run: Run) -> int:
        """Return the number of steps for all restarts together: as many as the run took, or more if they are cheap."""
        function = self.problem.objective.function
        if not isinstance(function, Compiled):
            return self.steps * len(_RESTART_DISTANCES)
        work_per_step = max(function.n * function.work.tangent, 1)
        return max(run.steps, int(_NEGLIGIBLE_WORK / work_per_step))
