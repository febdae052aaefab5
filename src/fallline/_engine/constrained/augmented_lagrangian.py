"""The descent under constraints where a Hessian is costly: the method of multipliers around quasi-Newton steps.

Each round lowers the augmented Lagrangian within the bounds, and then updates the multipliers y. A constraint whose
gradient has the norm s gets the penalty ρ / s², so that its units do not matter. Its *violation* is the change of y
times s / ρ: the distance from the constraint, also from within if it has a multiplier.

- A round ends when its steps gain little beside the penalty of the violations, which the next update changes.
- The ρ of a constraint grows tenfold if a round has not halved its violation, or if that has grown large.
- The estimate of the Hessian is kept from round to round.

If progress is poor, or no penalty suffices, the interior-point method takes over where its factor is affordable.

Source: Birgin and Martínez, *Practical Augmented Lagrangian Methods for Constrained Optimization* (2014), chapter 4.
"""

import dataclasses

import numpy as np

from ...core.results.status import Ending
from ...parts._quasi_newton import DenseInverse, Point
from ..collapse import end_if_collapsed
from ..costly_hessian import build_quasi_newton, can_finish_by_newton, is_progress_poor, limit_detection, work_so_far
from ..kinks.method import solve_with_kinks
from ..kinks.penalized import AugmentedLagrangian
from ..loop import IterationMonitor
from ..named_arrays import NamedArrays
from ..problem.problem import HostProblem
from ..settling import CONVERGENCE_WINDOW, has_settled, recent_decrease
from .barrier_host import barrier_on_host
from .best_point import constraint_scales, restore_feasibility, run_keeping_best_point

__all__ = ["descend_under_constraints"]

_PENALTY_GROWTH = 10  # These two are the factors of Birgin and Martínez.
_MIN_VIOLATION_REDUCTION = 0.5
_MAX_VIOLATION = 0.1  # Farther from a nonlinear constraint, the iterates may be caught where its gradient vanishes.
_MAX_PENALTY_RATIO = 1e10  # to the first penalty; beyond it, the objective is lost in the rounding of the penalty
_MIN_ROUND_DECREASE = 0.1  # of the penalty of the violations; a round that gains more in its window goes on
_MAX_DENSE_JACOBIAN_WORK = 2e7  # array entries; some dozens of such Jacobians take as long as loading the detector
_FINAL_VIOLATION_FRACTION = 1e-2  # of the step that a certificate calls short; a restoration removes the rest


def descend_under_constraints(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray | None:
    """Minimize from `x` or from the monitor's checkpoint. Return the multipliers of the constraints, if known.

    The first phase is the method of multipliers. Newton's method may finish the run in a second phase.
    """
    newton = monitor.phases.newton
    monitor.name_algorithm("augmented-lagrangian")

    try:
        return run_keeping_best_point(lambda: _run_phases(problem, x, monitor), x, monitor)
    finally:
        # The optimality test of the final point may spend as much on finding sparsity patterns as the run has cost.
        sparsity_budget = max(work_so_far(problem), newton.detection_budget)
        limit_detection(problem, sparsity_budget)

        # It needs no patterns if the run has used no Hessian and the dense Jacobian is cheap.
        if not newton.is_newton_phase and _has_cheap_dense_jacobian(problem):
            limit_detection(problem, budget=0)


def _run_phases(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray | None:
    """Run the method of multipliers, and then the interior-point method if it gives up. Return the multipliers."""
    newton = monitor.phases.newton
    if not newton.is_newton_phase:
        multipliers = _MethodOfMultipliers(problem, x, monitor).solve()
        if monitor.has_ended:
            return multipliers
        newton.is_newton_phase = True
        newton.detection_budget = problem.objective.function.detection_budget

    monitor.name_algorithm("filter-line-search")
    limit_detection(problem, newton.detection_budget)
    return solve_with_kinks(barrier_on_host, problem, monitor.x, monitor)


def _has_cheap_dense_jacobian(problem: HostProblem) -> bool:
    """Return whether a certificate gets the constraints' Jacobian sooner row by row than by detecting its pattern."""
    constraints = problem.constraints
    assert constraints is not None
    work_per_row = constraints.function.work.tangent + len(problem.lower)
    return len(constraints.lower_limits) * work_per_row <= _MAX_DENSE_JACOBIAN_WORK


@dataclasses.dataclass
class _Controls:
    """The numbers that steer the rounds. The steps are counted from the start of the run."""

    first_penalty: float
    max_violation: float = _MAX_VIOLATION
    last_violation: float = np.inf
    first_step_of_round: float = 0
    first_step_of_estimate: float = 0


class _MethodOfMultipliers:
    """One run of the method.

    `values` has the augmented Lagrangian after each step. An update of the multipliers shifts all of them alike, so
    that their differences remain the gains of the steps.
    """

    def __init__(self, problem: HostProblem, x: np.ndarray, monitor: IterationMonitor):
        """Start at `x` with zero multipliers and equal penalties, or resume from the monitor's checkpoint."""
        assert problem.constraints is not None
        self.problem = problem
        self.constraints = problem.constraints
        self.monitor = monitor
        self.scales = constraint_scales(problem, monitor, x)

        # Each gradient is computed together with its value, and stored until the line search asks for it.
        self.method = build_quasi_newton(problem, self._compute_value, lambda _: self._latest_gradient)
        self._latest_gradient = np.zeros(0)

        checkpoint = monitor.restart_state
        monitor.restart_state = None
        if checkpoint is None:
            self.controls = _Controls(first_penalty=_choose_first_penalty(problem, x))
            self.penalties = np.full(len(self.scales), self.controls.first_penalty)
            self._set_multipliers(np.zeros(len(self.scales)))
            self.controls.max_violation = max(_MAX_VIOLATION, 2 * self._compute_violations(x).max())
            self.current = self._evaluate(x)
            self.values = [self.current.value]
        else:
            self.controls = _Controls(*checkpoint["controls"])
            self.penalties = checkpoint["penalties"]
            self._set_multipliers(checkpoint["multipliers"])
            self.values = checkpoint["values"].tolist()
            self.current = Point(monitor.x, self.values[-1], checkpoint["gradient"])
            self.method.inverse.restore_state(checkpoint)

    def _export_state(self) -> NamedArrays:
        return {
            "controls": np.array(dataclasses.astuple(self.controls), np.float64),
            "multipliers": self.lagrangian.multipliers,
            "penalties": self.penalties,
            "values": np.array(self.values),
            "gradient": self.current.gradient,
            **self.method.inverse.export_state(),
        }

    def _set_multipliers(self, multipliers: np.ndarray) -> None:
        penalties = self.penalties / self.scales**2
        self.lagrangian = AugmentedLagrangian(self.problem.objective, self.constraints, multipliers, penalties)

    def _compute_value(self, x: np.ndarray) -> float:
        value, self._latest_gradient = self.lagrangian.value_and_gradient(x)
        return value

    def _evaluate(self, x: np.ndarray) -> Point:
        return Point(x, *self.lagrangian.value_and_gradient(x))

    def solve(self) -> np.ndarray:
        """Take quasi-Newton steps on the augmented Lagrangian, and return the latest multipliers.

        The loop stops when the monitor ends the run. It stops earlier, so that Newton's method can take over, if that
        is affordable and the progress is poor or the penalties have grown too large.
        """
        monitor = self.monitor
        if not monitor.history_rows:
            self._report(self.current)
        while not monitor.has_ended:
            previous = self.current
            accepted = self.method.step(previous)
            has_moved = accepted is not None
            if has_moved:
                self.current = accepted
                self.values.append(accepted.value)
                if self._report(accepted) or end_if_collapsed(monitor):
                    break

            self._update_round(previous.x, has_moved=has_moved)
            if monitor.has_ended:
                break

            is_penalty_too_large = self.penalties.max() > _MAX_PENALTY_RATIO * self.controls.first_penalty
            is_slow = has_moved and is_progress_poor(monitor)
            if (is_penalty_too_large or is_slow) and can_finish_by_newton(self.problem):
                break
            if is_penalty_too_large:  # No step can help. The later test of the point reports any infeasibility.
                monitor.termination = Ending.CONVERGED
            elif has_moved:
                monitor.mark_restart_point(self._export_state)
        return self.lagrangian.updated_multipliers(self.current.x)

    def _report(self, point: Point, *, done: bool = False) -> bool:
        """Record an iteration, and return whether the monitor ends the run."""
        is_free = self.method.is_free(point.x, point.gradient)
        stationarity = np.linalg.norm(np.where(is_free, point.gradient, 0))
        infeasibility = np.linalg.norm(self.constraints.excess(point.x))
        value = self.problem.objective.uncounted_value(point.x)
        return self.monitor(point.x, value, stationarity, infeasibility, done=done, penalty=self.penalties.max())

    def _compute_violations(self, x: np.ndarray) -> np.ndarray:
        changes = self.lagrangian.updated_multipliers(x) - self.lagrangian.multipliers
        return np.abs(changes) * self.scales / self.penalties

    def _update_round(self, previous_x: np.ndarray, *, has_moved: bool) -> None:
        """Decide after a line search how the *round* goes on: the series of steps with fixed multipliers and penalties.

        `has_moved` says whether the line search from `previous_x` has succeeded.
        """
        controls = self.controls
        step = len(self.values) - 1

        # A line search may fail because an old estimate of the Hessian is spoiled, so try again with a fresh one.
        is_estimate_old = step - controls.first_step_of_estimate >= CONVERGENCE_WINDOW
        if not has_moved and is_estimate_old:
            controls.first_step_of_estimate = step
            self.method.inverse.restore_state({})  # An empty state resets the estimate.
            return

        # A long run converges slowly, so it needs more steps to respond to new multipliers.
        min_round_steps = max(CONVERGENCE_WINDOW, step // 10)
        if has_moved and step - controls.first_step_of_round < min_round_steps:
            return
        self._end_round_if_due(previous_x, window=min_round_steps, has_moved=has_moved)

    def _end_round_if_due(self, previous_x: np.ndarray, window: int, *, has_moved: bool) -> None:
        """End the current *round*, a series of steps with fixed multipliers and penalties, in one of three cases.

        1. Some constraints are violated far too much. Raise their penalties, and keep the multipliers.
        2. The steps have settled at a nearly feasible point. End the whole run.
        3. The steps have settled elsewhere, or the last `window` of them gained little. Update the multipliers, and
           raise the penalties of the constraints whose violations have not shrunk enough.
        """
        controls = self.controls
        x = self.current.x
        violations = self._compute_violations(x)
        if violations.max() > controls.max_violation:
            self._begin_round(self.lagrangian.multipliers, needs_penalty=violations > controls.max_violation)
            return

        multipliers = self.lagrangian.updated_multipliers(x)
        max_final_violation = _FINAL_VIOLATION_FRACTION * self.problem.tolerance**0.5
        min_decrease = _MIN_ROUND_DECREASE * (self.penalties @ violations**2)
        is_settled = not has_moved or has_settled(self.problem, self.values, previous_x, x)
        if is_settled and violations.max() <= max_final_violation:
            self._end_on_constraints(multipliers)
        elif is_settled or recent_decrease(self.values, window) <= min_decrease:
            expected_violation = max(_MIN_VIOLATION_REDUCTION * controls.last_violation, max_final_violation)
            controls.last_violation = violations.max()
            self._begin_round(multipliers, needs_penalty=violations > expected_violation)

    def _begin_round(self, multipliers: np.ndarray, needs_penalty: np.ndarray) -> None:
        """Adopt the `multipliers`, and raise the penalties of the constraints in the mask `needs_penalty`."""
        self.controls.first_step_of_round = len(self.values) - 1
        self.penalties = np.where(needs_penalty, _PENALTY_GROWTH * self.penalties, self.penalties)
        if needs_penalty.any() and isinstance(self.method.inverse, DenseInverse):
            self.method.inverse.scale(1 / _PENALTY_GROWTH)  # Self-scaling corrects only steps that are too short.

        self._set_multipliers(multipliers)
        self.current = self._evaluate(self.current.x)
        shift = self.current.value - self.values[-1]
        self.values = [value + shift for value in self.values[:-1]] + [self.current.value]

    def _end_on_constraints(self, multipliers: np.ndarray) -> None:
        """End the run at the nearest point that meets all constraints, and lies on those with a multiplier."""
        lower, upper = self.constraints.lower_limits, self.constraints.upper_limits
        binding = dataclasses.replace(
            self.constraints,
            lower_limits=np.where(multipliers > 0, upper, lower),
            upper_limits=np.where(multipliers < 0, lower, upper),
        )
        x = restore_feasibility(self.problem, binding, self.scales, self.current.x)
        self._set_multipliers(multipliers)
        self.current = self._evaluate(x)
        self._report(self.current, done=True)


def _choose_first_penalty(problem: HostProblem, x: np.ndarray) -> float:
    """Return the penalty that balances a typical derivative of the objective at the largest accepted violation."""
    gradient = np.nan_to_num(problem.objective.gradient(x), posinf=0, neginf=0)
    return float(np.sqrt(np.mean(gradient**2))) / _MAX_VIOLATION or 1.0
