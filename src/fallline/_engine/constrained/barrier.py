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
Every step preserves linear constraints, so with these the run may start far away, and ends by extrapolating to μ = 0.
"""

import dataclasses
from collections.abc import Callable

import numpy as np

from ...core.checkpoints.fields import export_fields, import_fields
from ..loop import IterationMonitor
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..problem.matrices import saddle_matrix
from ..problem.problem import HostProblem
from .far_start import choose_far_start
from .filter import Filter, FilterPoint
from .newton_system import DIVERGENCE_THRESHOLD, REGULARIZATION, NewtonSolver, NewtonStep, NewtonSystem
from .restoration import RestorationOutcome, restore_feasibility
from .slack_problem import DifferencedHessian, Scaling, SlackPoint, SlackProblem, choose_scaling

__all__ = ["BarrierMethod"]

_EPS = float(np.finfo(np.float64).eps)
_LEAST_SQUARES_REGULARIZATION = 1e-8  # on the diagonal for estimates, which need only half of the digits
_MIN_DUAL_REGULARIZATION = 1e-15  # a few units of rounding
_MULTIPLIER_RANGE = 1e10  # κ_Σ: by how much z may differ from μ over the distance
_FINAL_ITERATIONS = 10  # iterations near the end after which no more digits are expected
_MAX_STAGNANT_STEPS = 40  # iterations without a fall of the violation, after which it is lowered alone
_HESSIAN_KEY = "earlier/{}"  # the name in a checkpoint of the Hessian that belongs to the i-th past barrier parameter

# The update of the barrier parameter μ.
_SOLVED_ERROR_FACTOR = 10  # κ_ε: a barrier problem is solved if its optimality error is at most this times μ
_BARRIER_FACTOR = 0.2  # κ_μ
_BARRIER_EXPONENT = 1.5  # θ_μ
_FINAL_BARRIER_MARGIN = 1.5  # μ is not lowered once it is within this factor of its final value

# The tests for convergence. A gain is relative to the objective's value, and an infeasibility is relative too.
_MIN_VALUE_SCALE = 1e-16
_NEAR_MIN_VALUE_SCALE = 1e-6
_NEAR_GAIN = 1e-7
_NEAR_INFEASIBILITY = 1e-7
_NEAR_NOISE_FACTOR = 100  # near the solution, gain and infeasibility may be this many times their rounding errors
_SOLVED_GAIN = 1e-13
_SOLVED_INFEASIBILITY = 1e-11
_SOLVED_BARRIER_FRACTION = 0.1  # a gain below this fraction of μ is negligible
_TINY_STEP_ROUNDINGS = 10  # a relative step of this many machine epsilons is a rounding error

# The line search.
_MAX_CORRECTIONS = 4  # p^max, of second order
_CORRECTION_PROGRESS = 0.99  # κ_soc: each second-order correction must lower the violation by this factor


@dataclasses.dataclass
class _BarrierControls:
    """The scalars that steer a run."""

    attempt: int
    barrier: float
    max_violation: float  # θ^max
    small_violation: float  # θ^min
    shift: float = 0.0  # the last one that the inertia has needed
    dual_regularization: float = REGULARIZATION
    is_subproblem_solved: bool = False
    final_iterations_left: int = _FINAL_ITERATIONS
    lowest_violation: float = np.inf
    num_stagnant_steps: int = 0  # iterations since that has last fallen


class BarrierMethod:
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
        self.filter = Filter(controls.max_violation, controls.small_violation)
        self.violations_after_restoration: list[float] = []

        # Each entry is an earlier barrier parameter, with the last Hessian of the barrier term for that parameter.
        self.past_barriers_and_hessians: list[tuple[float, np.ndarray]] = []
        self._system = NewtonSystem(slack_problem)

    @staticmethod
    def start_at(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor, attempt: int) -> BarrierMethod:
        """Begin a run at `x`, with the initial values of Wächter and Biegler.

        The problem is scaled and gets slack variables, and the point is moved strictly inside its bounds. `attempt` is
        the number of earlier runs. The `monitor` records the start, and may end the run at once.
        """
        slack_problem = SlackProblem(problem, choose_scaling(problem, x))
        variables = slack_problem.initial_variables(x)
        point = slack_problem.with_derivatives(slack_problem.evaluate(variables))
        violation_scale = max(1.0, point.violation_norm)
        controls = _BarrierControls(
            attempt=attempt,
            barrier=0.1 if slack_problem.num_bounds else 0.0,
            max_violation=1e4 * violation_scale,
            small_violation=1e-4 * violation_scale,
        )
        run = BarrierMethod(slack_problem, point, controls, monitor)

        # Report the start only for the first run, in which no iteration has been recorded yet. After a restart, report
        # it only if it is not finite, so that the monitor ends the run.
        is_first_report = monitor.step < 0
        if is_first_report or not point.is_finite:
            has_ended = run._report(point)
            if has_ended:
                return run
        run._estimate_multipliers()
        return run

    @staticmethod
    def resume(problem: HostProblem, state: NamedArrays, monitor: IterationMonitor) -> BarrierMethod:
        """Rebuild a run from the arrays that `_restart_state` has stored in a checkpoint."""
        variable_sizes, objective_factor, constraint_factors = state["sizes"], state["objective"], state["rows"]
        scaling = Scaling(variable_sizes, float(objective_factor), constraint_factors)
        slack_problem = SlackProblem(problem, scaling)
        if last_hessian := extract_section(state, "last_hessian"):
            slack_problem.last_hessian = DifferencedHessian(**last_hessian)

        # A checkpoint holds no derivatives, so they are computed again. The original run has already counted this
        # gradient, so the repeated call is taken off the count.
        saved_point = SlackPoint(v=state["v"], value=float(state["value"]), violation=state["violation"])
        point = slack_problem.with_derivatives(saved_point)
        problem.objective.calls["gradient"] -= 1

        saved_controls = {name: array.item() for name, array in import_fields(_BarrierControls, state).items()}
        run = BarrierMethod(slack_problem, point, _BarrierControls(**saved_controls), monitor)
        run.multipliers = state["multipliers"]
        run.bound_multipliers = state["bound_multipliers"]
        run.filter.entries = [FilterPoint(*row) for row in state["filter"]]
        run.violations_after_restoration = list(state["restored_violations"])

        for i, barrier in enumerate(state["barriers"]):
            hessian = state[_HESSIAN_KEY.format(i)]
            run.past_barriers_and_hessians.append((float(barrier), hessian))
        return run

    def find_far_start(self) -> np.ndarray | None:
        """Return a better initial point if bounds obstruct a long way to linear constraints, and otherwise None."""
        if self.monitor.has_ended or not (self.slack_problem.has_linear_constraints and self.slack_problem.num_bounds):
            return None
        v = self.current.v
        solve = self._system.factorize_without_hessian(
            self.current.jacobian, np.ones(len(v)), _LEAST_SQUARES_REGULARIZATION
        )
        if solve is None:
            return None
        return choose_far_start(self.slack_problem, v, solve(np.zeros(len(v)), self.current.violation).v)

    def _restart_state(self) -> dict[str, np.ndarray | float]:
        """Return the named arrays from which `resume` can continue this run bit for bit."""
        past = self.past_barriers_and_hessians
        last_hessian = self.slack_problem.last_hessian
        return {
            **join_sections({"last_hessian": last_hessian._asdict()} if last_hessian else {}),
            **export_fields(self.slack_problem.scaling),
            **export_fields(self.controls),
            "v": self.current.v,
            "value": self.current.value,
            "violation": self.current.violation,
            "multipliers": self.multipliers,
            "bound_multipliers": self.bound_multipliers,
            "filter": np.array(self.filter.entries),
            "restored_violations": np.array(self.violations_after_restoration),
            "barriers": np.array([barrier for barrier, _ in past]),
            **{_HESSIAN_KEY.format(i): hessian for i, (_, hessian) in enumerate(past)},
        }

    def _report(self, point: SlackPoint) -> bool:
        """Record a point in the user's units, and return whether the monitor ends the run."""
        metrics = self.slack_problem.metrics_at(point, self._dual_residual(point))
        barrier = self.controls.barrier / self.slack_problem.scaling.objective_factor
        return self.monitor(self.slack_problem.to_user_point(point.v), *metrics, barrier=barrier)

    # ---- the iteration: Algorithm A ----------------------------------------------------------------

    def solve(self) -> bool:
        """Run the main loop of Wächter and Biegler's method.

        Each iteration lowers the barrier parameter if possible, and moves `self.current` by a line search along
        Newton's step. If the search fails, a restoration phase lowers only the violation of the constraints.

        Return True if that phase fails or repeats in a cycle. Return False for any other end, including convergence.
        """
        while not self.monitor.has_ended and np.max(np.abs(self.current.v)) < DIVERGENCE_THRESHOLD:
            self._lower_barrier()
            if self.controls.is_subproblem_solved:  # and there is no lower barrier
                return False

            # Without a Newton step the run cannot go on. It ends after a last attempt to lower the violation.
            solve_newton_system = self.factorize_with_inertia_shift()
            if solve_newton_system is None:
                is_restored = self._restore_feasibility() is RestorationOutcome.SUCCEEDED
                return not is_restored

            has_moved, needs_restoration = self._try_newton_step(solve_newton_system)
            if needs_restoration:
                outcome = self._restore_feasibility()
                if outcome is RestorationOutcome.ENDED:
                    return False
                if outcome is RestorationOutcome.FAILED or self._is_cycling():
                    return True

            has_ended = self._report(self.current)
            if has_moved and not has_ended:
                self.monitor.mark_restart_point(self._restart_state)
        return False

    def _try_newton_step(self, solve_newton_system: NewtonSolver) -> tuple[bool, bool]:
        """Compute Newton's step for the barrier problem, test for convergence, and search along the step.

        Return two flags: whether the iterate has moved, and whether a restoration phase must lower the violation.
        """
        slack_problem = self.slack_problem
        point = self.current
        machine_epsilon = slack_problem.problem.machine_epsilon

        # The barrier function is the objective plus the barrier term. Its variables are v = (x, slacks).
        barrier_function_gradient = point.gradient + slack_problem.barrier_gradient(point.v, self.controls.barrier)
        lagrangian_gradient = barrier_function_gradient + slack_problem.constraint_gradient(point, self.multipliers)
        step = solve_newton_system(lagrangian_gradient, point.violation)
        self._adapt_dual_regularization(step)

        infeasibility = slack_problem.infeasibility(point)
        value_noise = 10 * machine_epsilon * max(abs(point.value), 1e-16) + slack_problem.value_noise(point)
        is_near_solution, is_solution = self._test_convergence(
            step, barrier_function_gradient, infeasibility, value_noise
        )

        # Several iterations in a row near the solution also end the barrier problem.
        controls = self.controls
        controls.final_iterations_left = controls.final_iterations_left - 1 if is_near_solution else _FINAL_ITERATIONS
        controls.is_subproblem_solved = is_solution or controls.final_iterations_left == 0

        is_stagnant = self._update_violation_stagnation(infeasibility)
        has_moved = not is_stagnant and self._line_search(
            solve_newton_system, step, barrier_function_gradient, value_noise
        )

        # Without a move, the barrier problem counts as solved near a solution, or if feasible up to rounding.
        is_settled = is_near_solution or infeasibility <= max(1e-9, 100 * machine_epsilon)
        if not has_moved and is_settled:
            controls.is_subproblem_solved = True
        return has_moved, not (has_moved or is_settled)

    def _update_violation_stagnation(self, infeasibility: float) -> bool:
        """Count the iterations since the violation fell by a tenth or was tiny. Return whether they are too many."""
        controls = self.controls
        if self.current.violation_norm < 0.9 * controls.lowest_violation or infeasibility <= 1e-6:
            controls.lowest_violation = self.current.violation_norm
            controls.num_stagnant_steps = 0
        else:
            controls.num_stagnant_steps += 1
        return controls.num_stagnant_steps > _MAX_STAGNANT_STEPS

    def _lower_barrier(self) -> None:
        """Lower the barrier parameter μ for as long as the current point solves the barrier problem for μ.

        The update is that of Wächter and Biegler:

            μ ← max(final μ, min(factor · μ, μ^exponent)).
        """
        controls = self.controls
        final_mu = self._final_barrier()

        # Closer to its final value, a further decrease of μ would gain little.
        while controls.barrier > _FINAL_BARRIER_MARGIN * final_mu:
            mu = controls.barrier

            is_solved = controls.is_subproblem_solved or self._optimality_error() <= _SOLVED_ERROR_FACTOR * mu
            if not is_solved:
                return

            # Keep the Hessian of the barrier term. At the end, its growth with 1/μ identifies the active bounds.
            self.past_barriers_and_hessians.append((mu, self.barrier_hessian()))
            controls.barrier = max(final_mu, min(_BARRIER_FACTOR * mu, mu**_BARRIER_EXPONENT))

            self.filter.entries.clear()
            controls.is_subproblem_solved = False
            controls.final_iterations_left = _FINAL_ITERATIONS

    def _final_barrier(self) -> float:
        """Return the smallest useful μ: its part of the value is negligible, or distances would be lost to rounding."""
        point = self.current
        negligible = 1e-9 * max(abs(point.value), 1e-6) / max(self.slack_problem.num_bounds, 1)
        machine_epsilon = self.slack_problem.problem.machine_epsilon
        resolvable = 100 * machine_epsilon * np.max(self.bound_multipliers * np.abs(point.v), initial=0)
        return max(negligible, float(resolvable))

    def barrier_hessian(self) -> np.ndarray:
        """Return Σ, the primal-dual curvature of the barrier, with a row for the lower and one for the upper bounds."""
        return self.bound_multipliers / self.slack_problem.distances_to_bounds(self.current.v)

    def _dual_residual(self, point: SlackPoint) -> np.ndarray:
        """Return the gradient of the Lagrangian, with the multipliers of the bounds."""
        gradient = point.gradient + self.slack_problem.constraint_gradient(point, self.multipliers)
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
        dual_error = max(np.max(np.abs(self._dual_residual(point))), np.max(np.abs(complementarity)))
        return max(dual_error / scale, np.max(np.abs(point.violation)))

    def _adapt_dual_regularization(self, step: NewtonStep) -> None:
        """Lower δ_c if it lets much of the violation outlast a step, as with nearly dependent constraints."""
        controls = self.controls
        violation = self.current.violation_norm
        remaining_violation = controls.dual_regularization * np.abs(step.multipliers).sum()
        if remaining_violation > 0.1 * violation > 1e-12 * len(self.current.violation):
            controls.dual_regularization = max(controls.dual_regularization / 10, _MIN_DUAL_REGULARIZATION)

    def _test_convergence(
        self, step: NewtonStep, gradient: np.ndarray, infeasibility: float, value_noise: float
    ) -> tuple[bool, bool]:
        """Return two flags: whether the current point nearly solves the barrier problem, and whether it solves it.

        Both tests limit the infeasibility, and the change of the value (gain) that Newton's step predicts.

        **Arguments:**
        - `gradient`: the gradient of the barrier function.
        - `infeasibility`: the largest relative violation of a constraint.
        - `value_noise`: the error of the objective's value.
        """
        point = self.current
        mu = self.controls.barrier
        machine_epsilon = self.slack_problem.problem.machine_epsilon
        predicted_gain = abs(gradient @ step.v) + np.abs(self.multipliers * point.violation).sum()
        value_scale = max(abs(point.value), _MIN_VALUE_SCALE)

        # The loose test, for "nearly solved", allows for a multiple of the noise.
        near_gain_limit = _NEAR_GAIN * max(value_scale, _NEAR_MIN_VALUE_SCALE) + _NEAR_NOISE_FACTOR * value_noise
        near_infeasibility_limit = max(_NEAR_INFEASIBILITY, _NEAR_NOISE_FACTOR * machine_epsilon)
        is_nearly_solved = predicted_gain <= near_gain_limit and infeasibility <= near_infeasibility_limit

        # The strict test, for "solved". Its limits also grow with the barrier parameter μ.
        solved_gain_limit = _SOLVED_GAIN * value_scale + value_noise + _SOLVED_BARRIER_FRACTION * mu
        solved_infeasibility_limit = max(_SOLVED_INFEASIBILITY, mu)
        is_solved = predicted_gain <= solved_gain_limit and infeasibility <= solved_infeasibility_limit

        # A step at the level of rounding errors also marks a solution (Wächter and Biegler, section 3.9).
        relative_step = np.max(np.abs(step.v) / (1 + np.abs(point.v)))
        has_tiny_step = relative_step <= _TINY_STEP_ROUNDINGS * machine_epsilon and infeasibility <= _NEAR_INFEASIBILITY
        return bool(is_nearly_solved), bool(is_solved or has_tiny_step)

    def _is_cycling(self) -> bool:
        """Record the end of a restoration, and return whether the last four have led to the same violation."""
        self.controls.lowest_violation = np.inf
        violations = [*self.violations_after_restoration[-3:], self.current.violation_norm]
        self.violations_after_restoration = violations
        return len(violations) > 3 and min(violations) > 0.99 * max(violations)

    # ---- Newton's system ---------------------------------------------------------------------------

    def _estimate_multipliers(self) -> None:
        """Take the least-squares multipliers, unless they are huge (section 3.6, λ_max = 1e3)."""
        self.multipliers = np.zeros(len(self.current.violation))
        if solve := self._system.factorize_without_hessian(
            self.current.jacobian, np.ones(len(self.current.v)), _LEAST_SQUARES_REGULARIZATION
        ):
            estimate = solve(self._dual_residual(self.current), self.multipliers).multipliers
            if np.max(np.abs(estimate)) <= 1e3 * len(estimate):
                self.multipliers = estimate

    def factorize_with_inertia_shift(self) -> NewtonSolver | None:
        """Return the solver for Newton's step at the current point, or None. Remember any positive shift."""
        controls = self.controls
        kkt = saddle_matrix(self.slack_problem.hessian(self.current, self.multipliers), self.current.jacobian)
        diagonal = self.barrier_hessian().sum(axis=0)  # over the lower and the upper bounds
        solve, shift = self._system.factorize_with_inertia_shift(
            kkt, diagonal, controls.dual_regularization, controls.shift
        )
        controls.shift = shift or controls.shift
        return solve

    # ---- the line search ---------------------------------------------------------------------------

    def _filter_point(self, point: SlackPoint) -> FilterPoint:
        return FilterPoint(point.violation_norm, self.slack_problem.barrier_value(point, self.controls.barrier))

    def _max_step_fraction(self, step: NewtonStep) -> float:
        """Return the largest fraction of a step that stays strictly within the bounds."""
        return _fraction_to_boundary(
            self.slack_problem.distances_to_bounds(self.current.v), np.stack([step.v, -step.v]), self.controls.barrier
        )

    def _line_search(
        self, solve_newton_system: NewtonSolver, step: NewtonStep, gradient: np.ndarray, value_noise: float
    ) -> bool:
        """Backtrack along Newton's step, and move to the first point that the filter accepts.

        `gradient` is the gradient of the barrier function, and `value_noise` is the error of the objective's value.
        `solve_newton_system` is needed for second-order corrections.

        Return whether the iterate has moved.
        """
        point = self.current

        slope = float(gradient @ step.v)
        if not np.isfinite(slope):
            return False

        # The barrier function has the objective's noise, plus 10 rounding errors of its own.
        origin = self._filter_point(point)
        barrier_noise = value_noise + 10 * _EPS * abs(origin.value)
        max_fraction = self._max_step_fraction(step)
        min_fraction = min(self.filter.min_step_fraction(point.violation_norm, slope), max_fraction)

        def accepts(trial: SlackPoint, fraction: float = max_fraction) -> bool:
            """Test a trial point, and update the filter. A corrected step counts as the longest one."""
            return self.filter.test_and_update(origin, self._filter_point(trial), fraction, slope, barrier_noise)

        fraction = max_fraction
        while fraction >= min_fraction and fraction > 0:
            trial = self.slack_problem.evaluate(point.v + fraction * step.v)
            if accepts(trial, fraction) and self._accept_trial(trial, step, fraction):
                return True

            # If the longest step has a finite violation that is no lower than before, the cause may be the curvature of
            # the constraints. Second-order corrections compensate for that.
            needs_correction = fraction == max_fraction and point.violation_norm <= trial.violation_norm < np.inf
            if needs_correction and self._try_second_order_corrections(
                solve_newton_system, gradient, trial, fraction, accepts
            ):
                return True
            fraction /= 2
        return False

    def _try_second_order_corrections(
        self,
        solve_newton_system: NewtonSolver,
        gradient: np.ndarray,
        rejected_trial: SlackPoint,
        rejected_fraction: float,
        is_acceptable: Callable[[SlackPoint], bool],
    ) -> bool:
        """Try second-order corrections of a rejected step, and move to the first acceptable point.

        Each correction solves Newton's system again, with the violation c replaced as follows (Wächter and Biegler,
        section 2.4):

            c ← (fraction of the last step) · c + (violation at the last trial point).

        **Arguments:**
        - `gradient`: the gradient of the barrier function.
        - `rejected_trial`, `rejected_fraction`: the rejected point, and the fraction of the step that has led to it.
        - `is_acceptable`: the line search's test of a trial point.

        Return whether the iterate has moved.
        """
        point = self.current
        lagrangian_gradient = gradient + self.slack_problem.constraint_gradient(point, self.multipliers)
        corrected_violation = point.violation
        last_trial, last_fraction = rejected_trial, rejected_fraction
        for _ in range(_MAX_CORRECTIONS):
            corrected_violation = last_fraction * corrected_violation + last_trial.violation
            step = solve_newton_system(lagrangian_gradient, corrected_violation)
            fraction = self._max_step_fraction(step)
            trial = self.slack_problem.evaluate(point.v + fraction * step.v)
            if is_acceptable(trial) and self._accept_trial(trial, step, fraction):
                return True

            if not trial.violation_norm < _CORRECTION_PROGRESS * last_trial.violation_norm:
                break
            last_trial, last_fraction = trial, fraction
        return False

    def _accept_trial(self, trial: SlackPoint, step: NewtonStep, fraction: float) -> bool:
        """Move to the point `trial`, which is at this `fraction` of Newton's `step`, and update all multipliers.

        Return whether the iterate has moved. Nothing changes if the derivatives at `trial` are not finite.
        """
        new_point = self.slack_problem.with_derivatives(trial)
        if not new_point.is_finite:
            return False

        # The bound multipliers z take a Newton step for z · distance = μ, which is shortened to keep z positive. The
        # arrays have one row for the lower bounds and one row for the upper bounds.
        barrier = self.controls.barrier
        z = self.bound_multipliers
        distances = self.slack_problem.distances_to_bounds(self.current.v)
        distance_changes = np.stack([step.v, -step.v])
        z_step = barrier / distances - z * (1 + distance_changes / distances)
        new_z = z + _fraction_to_boundary(z, z_step, barrier) * z_step

        # Keep z within a fixed factor of its value on the central path.
        central_z = barrier / self.slack_problem.distances_to_bounds(new_point.v)
        self.bound_multipliers = np.clip(new_z, central_z / _MULTIPLIER_RANGE, central_z * _MULTIPLIER_RANGE)

        self.current = new_point
        self.multipliers = self.multipliers + fraction * step.multipliers

        # Huge multipliers would leave no digit of the objective's gradient in the Lagrangian's gradient.
        has_moderate_multipliers = np.max(np.abs(self.multipliers)) < 1e14
        if not has_moderate_multipliers:
            self._estimate_multipliers()
        return True

    # ---- where no step is accepted -----------------------------------------------------------------

    def _restore_feasibility(self) -> RestorationOutcome:
        """Move `self.current` by a restoration phase, which lowers only the violation of the constraints."""
        # The filter forbids a return to the point at which the main iteration has failed.
        self.filter.entries.append(self._filter_point(self.current).less_margins())

        self.current, outcome = restore_feasibility(self._system, self.current, self.controls.barrier, self._report)
        if outcome is RestorationOutcome.SUCCEEDED:
            self._reset_after_restoration()
        return outcome

    def _reset_after_restoration(self) -> None:
        """Adapt the filter and all multipliers to the point that the restoration phase has found."""
        point = self._filter_point(self.current)
        self.filter.entries = [
            entry for entry in self.filter.entries if point.violation < entry.violation or point.value < entry.value
        ]

        # The bound multipliers get their values on the central path, up to a limit.
        distances = self.slack_problem.distances_to_bounds(self.current.v)
        self.bound_multipliers = np.minimum(self.controls.barrier / distances, 1e3)
        self._estimate_multipliers()


def _fraction_to_boundary(distances: np.ndarray, changes: np.ndarray, barrier: float) -> float:
    """The largest fraction of the changes, at most 1, that leaves 1 − τ of each distance; τ = max(0.99, 1 − μ)."""
    falling = changes < 0
    tau = max(0.99, 1 - max(barrier, 1e-8))
    return min(1.0, tau * float(np.min(distances[falling] / -changes[falling], initial=np.inf)))
