"""Restart the default solver near the end of a run, where the certificate has found neither a minimum nor a descent."""

import dataclasses
from typing import Protocol

import numpy as np

from ..core.results.certificate import Verdict
from ..core.results.status import Ending
from .certificate.examine import ExaminedPoint
from .collapse import explain_failure_by_collapse
from .flat_directions import MIN_GROWTH, MIRROR_FACTOR
from .growing_samples import MIN_BLOCKS
from .loop import Run
from .perturbations import find_dead_moves, perturb, random_direction, reverse_one_array
from .plan import ProblemTraits, descends_by_differences
from .problem.active_set import variable_sizes_of
from .problem.feasible_moves import FeasibleMoves
from .problem.problem import HostProblem

__all__ = ["MIN_RELATIVE_DECREASE", "SHORT_RUN_STEPS", "Restarts"]

SHORT_RUN_STEPS = 300  # of each run that only looks for a lower point
MIN_RELATIVE_DECREASE = 1e-6  # relative difference by which a value counts as lower: the tolerance of a certificate
_RESTART_DISTANCES = (0.1, 0.3, 1.0)  # distances of restarts from a flat end, relative to each variable's size
_FLAT_LINE_FRACTIONS = np.outer([1, 1 / 4, 1 / 16], [1, -1]).ravel()  # Nearer, x³ gains less than the tolerance.
_MIN_PERTURBED_STEPS = 30  # A flat saddle is left within so many, and a symmetry wastes no more.
_MAX_JAMMED_STEPS = 100  # A network that has settled on its kinks has taken far more.
_PERTURBED_STEP_FRACTION = 0.25  # of a longer run's steps
_PERTURBED_SAMPLE_STAGES = 2  # With many rows, each such step is a whole descent on a sample.
_MIN_PERTURBED_GAIN = 10  # times a certificate's tolerance; a network gains less from any further steps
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
        """Restart at or near the end of a run, and return the first run that ends lower; None if there is none."""
        if mirrored_run := self._restart_beyond_infinity(run):
            return mirrored_run
        traits = ProblemTraits(self.problem, run.x)
        certificate = examined.certificate
        if certificate.verdict is Verdict.NOT_STATIONARY and not (traits.is_constrained or traits.descends_first):
            # Even this can help, because it resets the trust radius and the scaling.
            return self.try_starts(run, [run.x], MIN_RELATIVE_DECREASE)
        min_gain = MIN_RELATIVE_DECREASE if traits.has_cheap_steps else _MIN_PERTURBED_GAIN * certificate.tolerance
        return self.try_starts(run, self._choose_starts(run, examined, traits), min_gain)

    @np.errstate(all="ignore")
    def _restart_beyond_infinity(self, run: Run) -> Run | None:
        """Restart where the variables that have run away have the other sign, if the value goes on falling there."""
        is_huge = run.growths > MIN_GROWTH
        mirrored = np.where(is_huge, MIRROR_FACTOR * run.x, run.x)
        is_lower = is_huge.any() and FeasibleMoves(self.problem, run.x).value_if_feasible(mirrored) < run.value
        return self.try_starts(run, [mirrored], MIN_RELATIVE_DECREASE) if is_lower else None

    def _choose_starts(self, run: Run, examined: ExaminedPoint, traits: ProblemTraits) -> list[np.ndarray]:
        """Return the points near a stationary end from which a descent may lead lower.

        At a *flat* point the Hessian is singular, so a curved path may still lead down. That is not to be expected at
        an edge, or where the flat directions are level lines, as the shift of a softmax is. A *dead* variable has moved
        so far that it has no effect, like a saturated unit. Only taking that move back can revive it.
        """
        problem = self.problem
        certificate, _, flatness = examined
        dead_moves = find_dead_moves(problem, run.start, run.x, run.value, flatness.curvatures)
        is_dead = dead_moves != 0
        revived = run.x - dead_moves
        if flatness.edge:
            return [revived] if np.any(is_dead & (flatness.edge.signs == 0)) else []

        is_flat = certificate.verdict is Verdict.SECOND_ORDER_STATIONARY
        changes = self._measure_changes(run, flatness.flat_direction if is_flat else None, is_dead)
        negligible = MIN_RELATIVE_DECREASE * abs(run.value)
        if np.all(np.abs(changes) <= negligible):
            return [revived] if is_dead.any() else []

        # A plateau may be a saddle, as in a deep network of zeros. A quadratic program has no higher derivatives.
        is_on_plateau = certificate.obstacle == "plateau" and traits.descends_first

        # A short descent may have ended at a small jump, as between the adaptive steps of an integrator.
        may_jump = traits.descends_first and not problem.objective.function.is_smooth and run.steps < _MAX_JAMMED_STEPS
        is_jammed = may_jump and certificate.verdict is Verdict.INCONCLUSIVE and certificate.obstacle is None
        is_on_asymptote = certificate.obstacle == "asymptote"
        if traits.has_cheap_steps:
            is_undecided = is_flat or (is_on_asymptote and certificate.verdict is Verdict.INCONCLUSIVE)
            if not is_undecided or traits.is_convex_quadratic_program:
                return []

            # Farther starts rarely repay their finite differences in a valley that rises on both sides.
            needs_one = descends_by_differences(problem) and np.all(changes > negligible)
            distances = _RESTART_DISTANCES[:1] if needs_one else _RESTART_DISTANCES

            # A unit vector has entries of about 1/√n, so this direction moves each variable by about its size.
            direction = np.sqrt(traits.n) * variable_sizes_of(run.x) * random_direction(traits.n)
            starts = [run.x + distance * direction for distance in distances]
        elif (is_flat or is_on_plateau or is_jammed) and not problem.is_quadratic_program:
            starts = [np.where(is_dead, revived, perturb(run.x, flatness.flat_direction))]
            if is_flat and run.steps < _MIN_PERTURBED_STEPS:  # So short a run may have kept the symmetry of its start.
                starts.append(run.x + reverse_one_array(problem, starts[0] - run.x))
        else:
            return [revived] if is_on_asymptote and traits.descends_first and is_dead.any() else []

        if not is_flat:
            return starts
        is_same_line = not (is_dead.any() or np.isnan(changes).all())
        return self._search_flat_line(run, flatness.flat_direction, list(changes) if is_same_line else []) + starts

    def _points_on_line(self, x: np.ndarray, direction: np.ndarray | None) -> list[np.ndarray]:
        """Return points on both sides of `x` within the bounds, in pairs from far to near."""
        move = perturb(x, direction) - x
        return [self.problem.clip_to_bounds(x + fraction * move) for fraction in _FLAT_LINE_FRACTIONS]

    @np.errstate(all="ignore")
    def _measure_changes(self, run: Run, flat_direction: np.ndarray | None, is_dead: np.ndarray) -> np.ndarray:
        """Return the changes of the value far along a flat direction and against it, or NaN if they are unknown.

        The dead variables stay. A direction that moves only them counts as level.
        """
        if flat_direction is None or self.problem.constraints is not None or not np.isfinite(flat_direction).all():
            return np.full(2, np.nan)
        direction = np.where(is_dead, 0, flat_direction)
        if not np.linalg.norm(direction / variable_sizes_of(run.x)):
            return np.zeros(2)
        far_points = self._points_on_line(run.x, direction)[:2]
        return np.array([self.problem.objective.value(point) - run.value for point in far_points])

    @np.errstate(all="ignore")
    def _search_flat_line(self, run: Run, direction: np.ndarray | None, known_changes: list[float]) -> list[np.ndarray]:
        """Return a lower point on either side, if there is one. A restart on the rising side of x³ only comes back."""
        value_at = FeasibleMoves(self.problem, run.x).value_if_feasible
        min_decrease = self.problem.tolerance * abs(run.value)
        for index, point in enumerate(self._points_on_line(run.x, direction)):
            change = known_changes[index] if index < len(known_changes) else value_at(point) - run.value
            if change < -min_decrease:
                return [point]
        return []

    def try_starts(self, run: Run, starts: list[np.ndarray], min_relative_gain: float) -> Run | None:
        """Make short, tentative runs from `starts`. Continue the first that is lower and no less feasible.

        A collapse is lower than any minimum, but is no better answer. So a restart that ends in one is discarded.
        """
        max_infeasibility = max(_NEGLIGIBLE_INFEASIBILITY, float(run.measures.get("infeasibility", 0)))

        steps = max(_MIN_PERTURBED_STEPS, int(_PERTURBED_STEP_FRACTION * run.steps))
        if self.problem.objective.function.num_blocks >= MIN_BLOCKS:
            steps = _PERTURBED_SAMPLE_STAGES

        # The limit applies to all runs together, and the `steps` of a run include those of its previous runs.
        trial_steps = min(self.steps - run.steps, steps, SHORT_RUN_STEPS)
        for start in starts:
            self.problem.forget_measurements()  # The steps of finite differences may not suit a distant start.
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
