"""The default solver for constraints on the host: a primal-dual barrier method with a filter line search.

Solves min f(x) subject to l ≤ x ≤ u and a ≤ c(x) ≤ b. Each inequality gets a slack, so that with v = (x, s) only
equations h(v) = 0 and bounds are left. A barrier keeps v off its bounds, and falls to 0:

    φ(v) = f(x) − μ Σ log(v − l) − μ Σ log(u − v)

A step solves the Newton system of φ + λᵀh, dense or sparse, shifted until its inertia is that of a minimum. It is
accepted where it lowers φ or θ = ‖h‖ against all earlier points. Where no step is, the method first lowers θ alone. At
the end the point moves onto its active bounds, and Newton's method on the active constraints gives the last digits.

| symbol   | name                                             |
|----------|--------------------------------------------------|
| μ        | `barrier`                                        |
| λ, z     | `multipliers`, `bound_multipliers`               |
| Σ        | `barrier_hessian`, z over the distance to a bound |
| δ_w, δ_c | `shift`, `dual_regularization`                   |

Source: A. Wächter and L. T. Biegler, *On the Implementation of an Interior-Point Filter Line-Search Algorithm for
Large-Scale Nonlinear Programming*, Math. Program. 106 (2006). Constants that are named by a symbol have their value.

Departures: variables, objective and constraints are scaled both up and down, and again where the run has gone far. The
run ends by the decrease that a step promises, which has no units. The restoration is Levenberg and Marquardt's method.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..loop import IterationMonitor
from ..named_arrays import NamedArrays
from ..problem.active_set import polish_by_newton, variable_sizes_of
from ..problem.factor import Factor
from ..problem.matrices import Matrix, is_dense, plus_diagonal, saddle_matrix, summed
from ..problem.problem import HostProblem
from .slack_problem import Scaling, SlackPoint, SlackProblem, choose_scaling

__all__ = ["barrier_on_host"]

_EPS = float(np.finfo(np.float64).eps)
_REGULARIZATION = 1e-10  # on the diagonal, so that no pivoting is needed and constraints may repeat each other
_MIN_DUAL_REGULARIZATION = 1e-15  # a few units of rounding
# γ_θ and γ_φ, of the filter
_VIOLATION_MARGIN = 1e-5
_VALUE_MARGIN = 1e-8
_ARMIJO_FRACTION = 1e-4  # η_φ
_MAX_CORRECTIONS = 4  # p^max, of second order
_MULTIPLIER_RANGE = 1e10  # κ_Σ: by how much z may differ from μ over the distance
_FINAL_ITERATIONS = 10  # iterations near the end after which no more digits are expected
_MAX_RESTARTS = 3  # with a new scaling, or from beside a point where the violation does not fall
_MAX_SCALING_ERROR = 1e4  # by how much the scaling may be off at the end; more costs digits that the tolerance needs
_MAX_STAGNANT_STEPS = 40  # iterations without a fall of the violation, after which it is lowered alone
_MAX_RESTORATION_STEPS = 200
_DIVERGENCE_THRESHOLD = 1e30  # iterates and shifts beyond this count as infinite


def barrier_on_host(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray:
    """Run the filter interior-point method from `x` or from a checkpoint, and return the constraints' multipliers.

    The `monitor` records the iterates, including the final point, and may end the run at its limits. Its
    `restart_state` holds the arrays of a checkpoint, or is None. The method starts again if it ends where its scaling
    no longer fits, and once if it ends infeasible.
    """
    state = monitor.restart_state
    first_attempt = 0 if state is None else int(state["attempt"])
    multipliers = np.zeros(0)
    for attempt in range(first_attempt, _MAX_RESTARTS + 1):
        if state is not None and attempt == first_attempt:
            run = _BarrierMethod.resume(problem, state, monitor)
        else:
            run = _BarrierMethod.start_at(problem, x, monitor, attempt)
        is_infeasible = run.solve()
        x, multipliers = run.final_point()
        if monitor.has_ended:
            return multipliers

        # An infeasible end may be a maximum or a saddle of the violation, so try again from a random point nearby.
        if is_infeasible and attempt == 0:
            x = problem.inside(x + 1e-2 * variable_sizes_of(x) * np.random.default_rng(0).standard_normal(len(x)))
        elif not run.slack_problem.is_scaling_stale(x, _MAX_SCALING_ERROR):  # the scaling still fits at x
            break

    # Newton's method on the active constraints gives the last digits.
    x, multipliers = polish_by_newton(problem, x, multipliers)
    monitor(x, *_compute_metrics(problem, x, multipliers), done=True)
    return multipliers


def _compute_metrics(problem: HostProblem, x: np.ndarray, multipliers: np.ndarray) -> tuple[float, float, float]:
    """Value, stationarity and infeasibility at a point that may be on its bounds."""
    assert problem.constraints is not None
    value, gradient = problem.objective.first_order(x)
    gradient = gradient + multipliers @ problem.constraints.function.jacobian(x)
    is_held = ((x <= problem.lower) & ~(gradient < 0)) | ((x >= problem.upper) & ~(gradient > 0))
    return value, float(np.linalg.norm(gradient[~is_held])), float(np.linalg.norm(problem.constraints.excess(x)))


class _NewtonStep(NamedTuple):
    """A Newton step of the variables with their slacks, and of the multipliers."""

    v: np.ndarray
    multipliers: np.ndarray


_NewtonSolver = Callable[[np.ndarray, np.ndarray], _NewtonStep]
"""The Newton step for a gradient and a violation."""


class _RestorationOutcome(enum.Enum):
    SUCCEEDED = enum.auto()
    FAILED = enum.auto()
    ENDED = enum.auto()  # by the monitor


@dataclasses.dataclass
class _BarrierControls:
    """The scalars that steer a run. Checkpoints store them under these names."""

    attempt: int
    barrier: float
    max_violation: float  # θ^max
    small_violation: float  # θ^min
    shift: float = 0.0  # the last one that the inertia has needed
    dual_regularization: float = _REGULARIZATION
    is_settled: bool = False  # whether the problem of this barrier is solved
    patience: int = _FINAL_ITERATIONS  # iterations that are left near the end
    lowest_violation: float = np.inf
    waiting: int = 0  # iterations since that has last fallen


class _BarrierMethod:
    """One run in the scaled variables of a `SlackProblem`."""

    def __init__(
        self, slack_problem: SlackProblem, current: SlackPoint, controls: _BarrierControls, monitor: IterationMonitor
    ):
        """Set up a run at the point `current`, with constraint multipliers of 0 and bound multipliers of 1."""
        self.slack_problem = slack_problem
        self.current = current
        self.controls = controls
        self.monitor = monitor
        self.multipliers = np.zeros(len(current.violation))
        self.bound_multipliers = 1.0 * slack_problem.is_bounded
        self.filter: list[tuple[float, float]] = []  # pairs of θ and φ
        self.restored_violations: list[float] = []  # after the last restorations
        self.past_barriers: list[tuple[float, np.ndarray]] = []  # barriers, each with Σ at its end
        self._factor: Factor | None = None

    @staticmethod
    def start_at(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor, attempt: int) -> _BarrierMethod:
        """Begin a run at `x`, with the initial values of Wächter and Biegler. `attempt` counts the earlier runs.

        The problem is scaled at `x` and gets its slacks, and the point is moved strictly inside its bounds. The
        `monitor` records the start, and may end the run at once.
        """
        slack_problem = SlackProblem(problem, choose_scaling(problem, x))
        point = slack_problem.with_derivatives(slack_problem.evaluate(slack_problem.initial_variables(x)))
        violation = max(1.0, point.violation_norm)  # `violation_norm` is θ, the 1-norm of the violation
        controls = _BarrierControls(
            attempt=attempt,
            barrier=0.1 if slack_problem.num_bounds else 0.0,
            max_violation=1e4 * violation,
            small_violation=1e-4 * violation,
        )
        run = _BarrierMethod(slack_problem, point, controls, monitor)

        # Report only the first attempt's start, before which the monitor's step is negative. The start of a later
        # attempt is no iteration, but the monitor must see if it is not finite.
        must_report = monitor.step < 0 or not point.is_finite
        has_ended = must_report and run._report_iteration()
        if not has_ended:
            run._estimate_multipliers()
        return run

    @staticmethod
    def resume(problem: HostProblem, state: NamedArrays, monitor: IterationMonitor) -> _BarrierMethod:
        """Rebuild a run from the arrays of its `_restart_state`."""
        slack_problem = SlackProblem(problem, Scaling(state["sizes"], float(state["objective"]), state["rows"]))
        point = slack_problem.with_derivatives(SlackPoint(state["v"], float(state["value"]), state["violation"]))
        problem.objective.calls["gradient"] -= 1  # it was counted before the checkpoint
        controls = _BarrierControls(
            **{field.name: state[field.name].item() for field in dataclasses.fields(_BarrierControls)}
        )
        run = _BarrierMethod(slack_problem, point, controls, monitor)
        run.multipliers = state["multipliers"]
        run.bound_multipliers = state["bound_multipliers"]
        run.filter = list(map(tuple, state["filter"]))
        run.restored_violations = list(state["restored_violations"])
        run.past_barriers = [(float(barrier), state[f"earlier/{i}"]) for i, barrier in enumerate(state["barriers"])]
        return run

    def _restart_state(self) -> dict[str, np.ndarray | float]:
        """Return all that a checkpoint needs to continue this run bit for bit."""
        return {
            **self.slack_problem.scaling._asdict(),
            **vars(self.controls),
            "v": self.current.v,
            "value": self.current.value,
            "violation": self.current.violation,
            "multipliers": self.multipliers,
            "bound_multipliers": self.bound_multipliers,
            "filter": np.array(self.filter),
            "restored_violations": np.array(self.restored_violations),
            "barriers": np.array([barrier for barrier, _ in self.past_barriers]),
            **{f"earlier/{i}": hessian for i, (_, hessian) in enumerate(self.past_barriers)},
        }

    def _report_iteration(self) -> bool:
        """Record the current point in the user's units, and return whether the monitor ends the run."""
        measures = self.slack_problem.metrics_at(self.current, self._dual_residual())
        barrier = self.controls.barrier / self.slack_problem.scaling.objective
        return self.monitor(self.slack_problem.to_user_point(self.current.v), *measures, barrier=barrier)

    # ---- the iteration: Algorithm A ----------------------------------------------------------------

    def solve(self) -> bool:
        """Iterate until the last barrier problem is solved or the monitor ends the run (Wächter and Biegler).

        Each iteration lowers the barrier parameter μ if it can, computes Newton's step, and searches along it. If that
        fails, the restoration phase lowers the violation alone. `self.current` holds the iterate. Return True if the
        run ends because the violation could not be lowered.
        """
        slack_problem = self.slack_problem
        controls = self.controls
        eps = slack_problem.problem.rounding
        while (
            not self.monitor.has_ended and np.max(np.abs(self.current.v)) < _DIVERGENCE_THRESHOLD
        ):  # the monitor has the step limit
            self._lower_barrier()
            if controls.is_settled:  # the barrier problem is solved, and μ cannot fall further
                break

            # Compute Newton's step. Without a factorization the run ends, after an attempt to restore feasibility.
            point = self.current
            solve = self._factorize_with_inertia_shift()
            if solve is None:
                return self._restore_feasibility() is not _RestorationOutcome.SUCCEEDED
            gradient = point.gradient + slack_problem.barrier_gradient(point.v, controls.barrier)
            step = solve(gradient + slack_problem.constraint_gradient(point, self.multipliers), point.violation)
            self._adapt_dual_regularization(step)

            infeasibility = slack_problem.infeasibility(point)
            value_error = 10 * eps * max(abs(point.value), 1e-16) + slack_problem.value_noise(point)

            # This test also sets `is_settled`.
            is_near_solution = self._test_convergence(step, gradient, infeasibility, value_error)
            is_stagnant = self._update_violation_stagnation(infeasibility)
            if not is_stagnant and self._line_search(solve, step, gradient, value_error):
                # `_report_iteration` records the new point, and returns True if the run ends. Otherwise offer a
                # checkpoint.
                if not self._report_iteration():
                    self.monitor.mark_restart_point(self._restart_state)
                continue

            # No step was taken. Unless only rounding errors are left, the restoration phase lowers the violation.
            if is_near_solution or infeasibility <= max(1e-9, 100 * eps):
                controls.is_settled = True
            else:
                restoration = self._restore_feasibility()
                if restoration is not _RestorationOutcome.SUCCEEDED:
                    return restoration is _RestorationOutcome.FAILED
                if self._is_cycling():
                    return True
            self._report_iteration()
        return False

    def _update_violation_stagnation(self, infeasibility: float) -> bool:
        """Count the iterations since the violation fell by a tenth or was tiny. Return whether they are too many."""
        controls = self.controls
        if self.current.violation_norm < 0.9 * controls.lowest_violation or infeasibility <= 1e-6:
            controls.lowest_violation = self.current.violation_norm
            controls.waiting = 0
        else:
            controls.waiting += 1
        return controls.waiting > _MAX_STAGNANT_STEPS

    def _lower_barrier(self) -> None:
        """Lower the barrier parameter μ for as long as the current point solves the barrier problem of μ.

        It does if its optimality error is at most 10μ, or if the last iteration has set `is_settled`. Each update is μ
        ← min(0.2μ, μ^1.5), down to the final barrier (κ_ε, κ_μ and θ_μ of Wächter and Biegler).
        """
        controls = self.controls
        final_barrier = self._final_barrier()
        # μ falls by a factor 1.5 at least in each pass, and a NaN ends the loop.
        while controls.barrier > 1.5 * final_barrier:
            is_solved = controls.is_settled or self._optimality_error() <= 10 * controls.barrier
            if not is_solved:
                return

            # The history of the barrier's curvature later tells which bounds are active.
            self.past_barriers.append((controls.barrier, self._barrier_hessian()))
            controls.barrier = max(final_barrier, min(0.2 * controls.barrier, controls.barrier**1.5))

            # The filter and the tests for convergence belong to one barrier problem, so they start again.
            self.filter = []
            controls.is_settled = False
            controls.patience = _FINAL_ITERATIONS

    def _final_barrier(self) -> float:
        """Return the smallest useful μ: its part of the value is negligible, or distances would be lost to rounding."""
        point = self.current
        negligible = 1e-9 * max(abs(point.value), 1e-6) / max(self.slack_problem.num_bounds, 1)
        resolvable = (
            100 * self.slack_problem.problem.rounding * np.max(self.bound_multipliers * np.abs(point.v), initial=0)
        )
        return max(negligible, float(resolvable))

    def _barrier_hessian(self) -> np.ndarray:
        """Return Σ, the primal-dual curvature of the barrier, with a row for the lower and one for the upper bounds."""
        return self.bound_multipliers / self.slack_problem.distances_to_bounds(self.current.v)

    def _dual_residual(self) -> np.ndarray:
        """Return the gradient of the Lagrangian, with the multipliers of the bounds."""
        gradient = self.current.gradient + self.slack_problem.constraint_gradient(self.current, self.multipliers)
        return gradient - self.bound_multipliers[0] + self.bound_multipliers[1]

    def _optimality_error(self) -> float:
        """Return E_μ, the largest error in the optimality conditions of this barrier, scaled with s_max = 100."""
        slack_problem = self.slack_problem
        point = self.current
        z = self.bound_multipliers
        distances = np.where(slack_problem.is_bounded, slack_problem.distances_to_bounds(point.v), 0)
        complementarity = (z * distances - self.controls.barrier)[slack_problem.is_bounded]
        num_multipliers = len(point.violation) + slack_problem.num_bounds
        scale = max(1.0, (np.abs(self.multipliers).sum() + z.sum()) / (100 * num_multipliers))
        dual_error = max(np.max(np.abs(self._dual_residual())), np.max(np.abs(complementarity)))
        return max(dual_error / scale, np.max(np.abs(point.violation)))

    def _adapt_dual_regularization(self, step: _NewtonStep) -> None:
        """Lower δ_c if it lets much of the violation outlast a step, as with nearly dependent constraints."""
        controls = self.controls
        violation = self.current.violation_norm
        remaining_violation = controls.dual_regularization * np.abs(step.multipliers).sum()
        if remaining_violation > 0.1 * violation > 1e-12 * len(self.current.violation):
            controls.dual_regularization = max(controls.dual_regularization / 10, _MIN_DUAL_REGULARIZATION)

    def _test_convergence(
        self, step: _NewtonStep, gradient: np.ndarray, infeasibility: float, value_noise: float
    ) -> bool:
        """Set `controls.is_settled` if the current barrier problem is solved.

        Return whether the point is near its solution. `step` is Newton's step, `gradient` that of the barrier function,
        `infeasibility` the largest relative violation, and `value_noise` the error of the value. Near means within a
        tenth of a certificate's tolerance.
        """
        point = self.current
        controls = self.controls
        eps = self.slack_problem.problem.rounding
        gain = abs(gradient @ step.v) + np.abs(self.multipliers * point.violation).sum()  # that the step promises
        value_scale = max(abs(point.value), 1e-16)

        has_small_gain = gain <= 1e-7 * max(value_scale, 1e-6) + 100 * value_noise
        is_near = has_small_gain and infeasibility <= max(1e-7, 100 * eps)

        # `patience` counts down the consecutive iterations near the solution. At 0, no more digits are expected.
        controls.patience = controls.patience - 1 if is_near else _FINAL_ITERATIONS

        has_no_gain = gain <= 1e-13 * value_scale + value_noise + 0.1 * controls.barrier
        is_solved = has_no_gain and infeasibility <= max(1e-11, controls.barrier)
        relative_step = np.max(np.abs(step.v) / (1 + np.abs(point.v)))
        has_tiny_step = relative_step <= 10 * eps and infeasibility <= 1e-7  # Wächter and Biegler, section 3.9
        controls.is_settled = bool(is_solved or has_tiny_step or controls.patience == 0)
        return bool(is_near)

    def _is_cycling(self) -> bool:
        """Record the end of a restoration, and return whether the last four have led to the same violation."""
        self.controls.lowest_violation = np.inf
        violations = [*self.restored_violations[-3:], self.current.violation_norm]
        self.restored_violations = violations
        return len(violations) > 3 and min(violations) > 0.99 * max(violations)

    # ---- Newton's system ---------------------------------------------------------------------------

    def _factorize(self, kkt: Matrix, diagonal: np.ndarray, dual_regularization: float) -> _NewtonSolver | None:
        """Factorize the Newton system [[H + D, Jᵀ], [J, −δ·I]]. Return its solver, or None if its inertia is wrong.

        `kkt` is [[H, Jᵀ], [J, 0]] for the n variables alone, and δ is the `dual_regularization`. `diagonal` holds D for
        the variables and then for the slacks, which are eliminated from the system. The inertia is right if there is
        one negative eigenvalue for each constraint, as at a minimum.
        """
        n = self.slack_problem.n
        inequalities = self.slack_problem.inequality_indices
        is_free = self.slack_problem.scaling.sizes > 0  # a fixed variable has the size 0
        slack_diagonal = diagonal[n:]

        # A slack's equation is D·Δs − Δλ = −gradient. Substituting Δs adds −1/D to its constraint's diagonal.
        dual_diagonal = np.full(len(self.multipliers), -dual_regularization)
        dual_diagonal[inequalities] -= 1 / slack_diagonal
        kkt_system = plus_diagonal(kkt, np.concatenate([np.where(is_free, diagonal[:n], 1), dual_diagonal]))
        factor = Factor(kkt_system, before=self._factor)  # reuses the last factor's sparse ordering
        self._factor = factor
        if not factor.has_inertia(negative=len(dual_diagonal)):
            return None

        def solve(gradient: np.ndarray, violation: np.ndarray) -> _NewtonStep:
            """Return Newton's step of v = (x, slacks) and of the multipliers, for this gradient and violation."""
            right_side = -np.concatenate([gradient[:n], violation])
            right_side[n + inequalities] -= gradient[n:] / slack_diagonal
            solution = factor.refined(right_side)
            slack_step = (solution[n + inequalities] - gradient[n:]) / slack_diagonal
            return _NewtonStep(np.concatenate([solution[:n] * is_free, slack_step]), solution[n:])

        return solve

    def _factorize_without_hessian(self, diagonal: np.ndarray, dual_regularization: float) -> _NewtonSolver | None:
        """Return the solver of the same system with H = 0, which is a least-squares problem."""
        n = self.slack_problem.n
        jacobian = self.current.jacobian
        zero = np.zeros((n, n)) if is_dense(jacobian) else summed([], n)
        return self._factorize(saddle_matrix(zero, jacobian), diagonal, dual_regularization)

    def _estimate_multipliers(self) -> None:
        """Take the least-squares multipliers, unless they are huge (section 3.6, λ_max = 1e3)."""
        self.multipliers = np.zeros(len(self.current.violation))
        if solve := self._factorize_without_hessian(np.ones(len(self.current.v)), 1e-8):
            estimate = solve(self._dual_residual(), self.multipliers).multipliers
            if np.max(np.abs(estimate)) <= 1e3 * len(estimate):
                self.multipliers = estimate

    def _factorize_with_inertia_shift(self) -> _NewtonSolver | None:
        """Factorize the Newton system, with the Hessian shifted until the system's inertia is that of a minimum.

        This is Algorithm IC of Wächter and Biegler. Return the solver for Newton's step, or None if no shift suffices.
        A positive shift that succeeds is remembered in `controls.shift`.
        """
        controls = self.controls
        kkt = saddle_matrix(self.slack_problem.hessian(self.current, self.multipliers), self.current.jacobian)
        diagonal = self._barrier_hessian().sum(axis=0)  # over the lower and the upper bounds

        # A shift that an earlier iteration needed is a good guess, so the search starts near it and grows slowly.
        if controls.shift:
            first_shift = max(controls.shift / 3, _REGULARIZATION)
            growth = 8
        else:
            first_shift = 1e-4
            growth = 100

        # The first try has no shift.
        shift = 0.0
        while shift < _DIVERGENCE_THRESHOLD:
            solve = self._factorize(kkt, diagonal + shift + _REGULARIZATION, controls.dual_regularization)
            if solve is not None:
                controls.shift = shift or controls.shift
                return solve
            shift = shift * growth if shift else first_shift
        return None

    # ---- the line search ---------------------------------------------------------------------------

    def _barrier_value(self, point: SlackPoint) -> float:
        """Return φ, the objective with its logarithmic barrier."""
        distances = self.slack_problem.distances_to_bounds(point.v)[self.slack_problem.is_bounded]
        return point.value - self.controls.barrier * float(np.log(distances).sum())

    def _max_step_fraction(self, step: _NewtonStep) -> float:
        """Return the largest fraction of a step that stays strictly within the bounds."""
        return _fraction_to_boundary(
            self.slack_problem.distances_to_bounds(self.current.v), np.stack([step.v, -step.v]), self.controls.barrier
        )

    def _line_search(
        self, solve_newton_system: _NewtonSolver, step: _NewtonStep, gradient: np.ndarray, value_noise: float
    ) -> bool:
        """Backtrack along Newton's `step`, and move to the first point that the filter accepts.

        Return whether there is one. `solve_newton_system` is the solver of the Newton system, for second-order
        corrections.
        `gradient` is that of the barrier function φ, and `value_noise` the error of the value. A point's
        `violation_norm` is θ, the 1-norm of its violation.
        """
        point = self.current
        slope = float(gradient @ step.v)
        if not np.isfinite(slope):
            return False
        value_noise += 10 * _EPS * abs(self._barrier_value(point))

        # The longest fraction stays within the bounds. The shortest is α^min of Wächter and Biegler, with γ_α = 0.05:
        # no shorter step could gain the filter's margins.
        max_fraction = self._max_step_fraction(step)
        margin = (
            min(_VIOLATION_MARGIN, _VALUE_MARGIN * point.violation_norm / -slope) if slope < 0 else _VIOLATION_MARGIN
        )
        min_fraction = min(max(0.05 * margin, 1e-10), max_fraction)

        def accepts_correction(trial: SlackPoint) -> bool:
            return self._passes_filter(trial, max_fraction, slope, value_noise)

        fraction = max_fraction
        while fraction >= min_fraction and fraction > 0:
            trial = self.slack_problem.evaluate(point.v + fraction * step.v)

            # `_accept_trial` moves to the trial point, unless its derivatives are not finite.
            if self._passes_filter(trial, fraction, slope, value_noise) and self._accept_trial(trial, step, fraction):
                return True

            # A full step that raises the violation may have failed by the curvature of the constraints.
            needs_correction = fraction == max_fraction and point.violation_norm <= trial.violation_norm < np.inf
            if needs_correction and self._try_second_order_corrections(
                solve_newton_system, gradient, trial, fraction, accepts_correction
            ):
                return True
            fraction /= 2
        return False

    def _passes_filter(
        self, trial: SlackPoint, fraction: float, directional_derivative: float, value_noise: float
    ) -> bool:
        """Return whether a trial point lowers the barrier function φ or the violation θ enough to be accepted.

        The point is at this `fraction` of a step along which φ has the derivative `directional_derivative`.
        `value_noise` is the error of φ,
        and a point's `violation_norm` is its θ. The filter lists pairs (θ, φ) that no later point may exceed in both.
        Accepting a point by the last test below adds the current point's pair to it.
        """
        point = self.current
        trial_value = self._barrier_value(trial)
        if not (np.isfinite(trial_value) and trial.violation_norm <= self.controls.max_violation):
            return False
        is_dominated = any(
            trial.violation_norm >= violation and trial_value >= value + value_noise for violation, value in self.filter
        )
        if is_dominated:
            return False

        # The switching condition of Wächter and Biegler, with s_φ = 2.3 and s_θ = 1.1: from a nearly feasible point, a
        # step that promises enough descent must meet Armijo's condition.
        promises_descent = (
            directional_derivative < 0
            and fraction * np.float64(-directional_derivative) ** 2.3 > np.float64(point.violation_norm) ** 1.1
        )
        if promises_descent and point.violation_norm <= self.controls.small_violation:
            return (
                trial_value
                <= self._barrier_value(point) + _ARMIJO_FRACTION * fraction * directional_derivative + value_noise
            )

        # Otherwise either θ or φ must fall by a margin.
        max_violation, max_value = self._filter_entry(point)
        allowed_rise = value_noise * (trial.violation_norm <= 1e-12)  # only a feasible point is excused its errors
        if trial.violation_norm <= max_violation or trial_value <= max_value + allowed_rise:
            self.filter.append((max_violation, max_value))
            return True
        return False

    def _filter_entry(self, point: SlackPoint) -> tuple[float, float]:
        """Return θ and φ of a point, each less its margin. Later points must be below one of them."""
        return (1 - _VIOLATION_MARGIN) * point.violation_norm, self._barrier_value(
            point
        ) - _VALUE_MARGIN * point.violation_norm

    def _try_second_order_corrections(
        self,
        solve_newton_system: _NewtonSolver,
        gradient: np.ndarray,
        trial: SlackPoint,
        fraction: float,
        is_acceptable: Callable[[SlackPoint], bool],
    ) -> bool:
        """Try second-order corrections of a rejected full step, and move to the first acceptable one.

        Return whether any was. The step has led to `trial`, at this `fraction` of its length. Each correction solves
        the same Newton system (`solve_newton_system`) for the accumulated violation, as in section 2.4 of Wächter and
        Biegler. `gradient` is that of the barrier function, and `is_acceptable` is the filter's test.
        """
        point = self.current
        violation = point.violation
        lagrangian_gradient = gradient + self.slack_problem.constraint_gradient(point, self.multipliers)
        for _ in range(_MAX_CORRECTIONS):
            violation = fraction * violation + trial.violation
            previous_norm = trial.violation_norm
            step = solve_newton_system(lagrangian_gradient, violation)
            fraction = self._max_step_fraction(step)
            trial = self.slack_problem.evaluate(point.v + fraction * step.v)
            if is_acceptable(trial) and self._accept_trial(trial, step, fraction):
                return True

            # Give up unless the corrections keep lowering the violation's norm (κ_soc = 0.99).
            if not trial.violation_norm < 0.99 * previous_norm:
                break
        return False

    def _accept_trial(self, trial: SlackPoint, step: _NewtonStep, fraction: float) -> bool:
        """Move to the point `trial`, which is at this `fraction` of Newton's `step`, and update all multipliers.

        Return True, or return False and change nothing if the derivatives there are not finite.
        """
        trial = self.slack_problem.with_derivatives(trial)
        if not trial.is_finite:
            return False

        # The bound multipliers z take their own Newton step for z · distance = μ, shortened to keep them positive. They
        # have a row for the lower and one for the upper bounds.
        barrier = self.controls.barrier
        z = self.bound_multipliers
        distances = self.slack_problem.distances_to_bounds(self.current.v)
        z_step = barrier / distances - z * (1 + np.stack([step.v, -step.v]) / distances)
        z = z + _fraction_to_boundary(z, z_step, barrier) * z_step

        # Keep them within a factor of their values on the central path.
        central_z = barrier / self.slack_problem.distances_to_bounds(trial.v)
        self.bound_multipliers = np.clip(z, central_z / _MULTIPLIER_RANGE, central_z * _MULTIPLIER_RANGE)

        self.current = trial
        self.multipliers = self.multipliers + fraction * step.multipliers
        if not np.max(np.abs(self.multipliers)) < 1e14:  # no digit of the gradient would be left beside them
            self._estimate_multipliers()
        return True

    # ---- where no step is accepted -----------------------------------------------------------------

    def _restore_feasibility(self) -> _RestorationOutcome:
        """Run the restoration phase: lower the violation alone, to a tenth if possible, by Levenberg–Marquardt.

        It moves `self.current`, and succeeds if the violation's 1-norm (`violation_norm`) falls by at least 10%. The
        filter and the multipliers are then renewed for the main iteration. The outcome is ENDED if the monitor stops
        the run.
        """
        start = self.current

        # The filter bars a return to the point at which the main iteration has failed.
        self.filter.append(self._filter_entry(start))

        damping = 1e-4
        num_slow_steps = 0
        for _ in range(_MAX_RESTORATION_STEPS):
            trial = self._restoration_step(damping)
            if trial is None:  # the step did not lower the violation
                damping *= 10
                if damping > 1e10:  # the steps are lost in rounding errors
                    break
                continue

            is_slow = np.linalg.norm(trial.violation) > (1 - 1e-5) * np.linalg.norm(self.current.violation)
            num_slow_steps = num_slow_steps + 1 if is_slow else 0
            self.current = trial
            damping = max(damping / 10, 1e-14)
            if trial.violation_norm <= 0.1 * start.violation_norm or num_slow_steps > 4:
                break
            if self._report_iteration():
                return _RestorationOutcome.ENDED

        point = self.current
        if not point.violation_norm <= 0.9 * start.violation_norm:  # κ_resto of Wächter and Biegler
            return _RestorationOutcome.FAILED

        # Drop the filter's entries that dominate the new point, and estimate the multipliers anew.
        barrier_value = self._barrier_value(point)
        self.filter = [
            (violation, value)
            for violation, value in self.filter
            if point.violation_norm < violation or barrier_value < value
        ]
        self.bound_multipliers = np.minimum(
            self.controls.barrier / self.slack_problem.distances_to_bounds(point.v), 1e3
        )
        self._estimate_multipliers()
        return _RestorationOutcome.SUCCEEDED

    def _restoration_step(self, damping: float) -> SlackPoint | None:
        """Take a damped Gauss–Newton step for the constraints' violation h from the current point.

        The step d minimizes ‖h + J d‖² + dᵀD d for a diagonal D ≥ `damping`, and stays strictly inside the bounds.
        Return its end with the derivatives there, or None unless that is finite and has a smaller violation.
        """
        slack_problem = self.slack_problem
        point = self.current
        to_lower, to_upper = slack_problem.distances_to_bounds(point.v)
        gradient = slack_problem.constraint_gradient(point, point.violation)  # of half the squared violation

        # A variable that is pushed toward a near bound is damped more (Coleman and Li 1996).
        diagonal = damping + np.abs(gradient) / np.where(gradient > 0, to_lower, to_upper)

        # With no Hessian, no gradient and a dual regularization of 1, the Newton system is this least-squares problem.
        solve = self._factorize_without_hessian(diagonal, 1.0)
        zeros = np.zeros_like(gradient)
        step = zeros if solve is None else solve(zeros, point.violation).v

        trial = slack_problem.evaluate(point.v + np.clip(step, -0.99 * to_lower, 0.99 * to_upper))
        is_lower = np.linalg.norm(trial.violation) < np.linalg.norm(point.violation)
        if not (is_lower and np.isfinite(self._barrier_value(trial))):
            return None
        trial = slack_problem.with_derivatives(trial)
        return trial if trial.is_finite else None

    # ---- the end -----------------------------------------------------------------------------------

    def final_point(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the final x and the constraints' multipliers, both in the user's units.

        The barrier keeps the iterates off their bounds, so x is moved onto the active ones. The multipliers of inactive
        inequalities are set to 0.
        """
        slack_problem = self.slack_problem
        problem = slack_problem.problem
        n = slack_problem.n
        at_lower, at_upper = self._find_active_bounds()  # of the n variables, and then of the slacks

        multipliers = self.multipliers.copy()
        is_inactive = ~(at_lower[n:] | at_upper[n:])
        multipliers[slack_problem.inequality_indices[is_inactive]] = 0

        x = slack_problem.to_user_point(self.current.v)
        on_bounds = np.where(at_lower[:n], problem.lower, x)
        on_bounds = np.where(at_upper[:n], problem.upper, on_bounds)

        # Move only if the constraints with `keep_feasible` hold there, and if the objective is defined there.
        if slack_problem.meets_kept_constraints(on_bounds):
            x = problem.keep_if_defined(x, on_bounds)
        return x, slack_problem.unscale_multipliers(multipliers)

    def _find_active_bounds(self) -> np.ndarray:
        """Return masks of the active lower and upper bounds of v, as two rows.

        As μ falls, Σ grows in proportion at an active bound, and shrinks at an inactive one (Tapia's indicators).
        """
        v = self.current.v
        barrier = self.controls.barrier
        distances = self.slack_problem.distances_to_bounds(v)
        is_active = (distances <= 1e-10 * (1 + np.abs(v))) & (self.bound_multipliers > distances)

        much_larger = [(past, hessian) for past, hessian in self.past_barriers if past >= 1e3 * barrier]
        if much_larger:
            past_barrier, past_hessian = much_larger[-1]
            has_grown = self._barrier_hessian() > np.sqrt(past_barrier / barrier) * past_hessian
            is_active |= has_grown & (distances <= 1e-3)
        return is_active


def _fraction_to_boundary(distances: np.ndarray, changes: np.ndarray, barrier: float) -> float:
    """The largest fraction of the changes, at most 1, that leaves 1 − τ of each distance; τ = max(0.99, 1 − μ)."""
    falling = changes < 0
    tau = max(0.99, 1 - max(barrier, 1e-8))
    return min(1.0, tau * float(np.min(distances[falling] / -changes[falling], initial=np.inf)))
