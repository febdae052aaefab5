"""The method of multipliers for kinks such as |z|: each stage smooths them over a width, and updates their slopes.

Each stage minimizes the relaxed problem (`core.tracing._relaxed_program`) by the trust-region method, replaces its
slopes by θ ← P_C(θ + ρ z), and raises the penalties ρ. Constraints are treated alike (`penalized`). The first slopes
are those of the initial point, so that the relaxation is exact on its smooth piece. The gaps of the kinks at a minimum
tend to 0 at a finite penalty; in the end the point is projected onto these kinks.

A small problem first gets the smooth method alone, for as long as that meets no kink.
"""

import dataclasses
from collections.abc import Callable

import numpy as np

from ...core.checkpoints.fields import export_fields
from ...core.results.status import Ending
from ...core.tracing._slope_sets import SubgradientSet
from ..certificate.by_factorization.on_kinks import measure_on_kinks
from ..certificate.limits import CertificateLimits
from ..loop import HostMethod, IterationMonitor, RunOptions
from ..problem.active_set import variable_sizes_of
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.problem import HostProblem, relative_violations_of
from ..rounding import default_tolerance
from ..trust_region.host import trust_region_on_host
from .face import locate_kinks
from .penalized import AugmentedLagrangian, add_proximal_term, move_constraints_to_objective
from .primal_dual import DualIterate
from .projection import project_onto_kinks
from .relaxation import Relaxation, rounding_length_scales
from .stage import SmoothingStage

__all__ = ["solve_with_kinks"]

# iterations of the smooth method between two looks for kinks; Newton's method rarely needs more
_KINK_CHECK_INTERVAL = 20
# fraction of its change since the start within which a gap counts as having met its kink
_APPROACHED_KINK_FRACTION = 1e-2
# the same where the smooth method has ended by itself, which on a kink it does much closer
_REACHED_KINK_FRACTION = 1e-4
_WIDTH_NARROWING_FACTOR = 0.1  # of the widths after each stage; the usual factor (Bertsekas 1982, section 2.2.5)
_MAX_STAGE_STEPS = 60  # iterations of one stage, after which new slopes are worth more than its last digits
# decrease of a step, relative to the error of the relaxation, at which a stage may end early
_MIN_STAGE_DECREASE = 1e-4
_PROXIMAL_WEIGHT = 10.0  # times that error: it lets a network rescale its units by about a tenth in one stage
_MAX_STAGES = 200  # a convex problem takes about ten
_MAX_RETRIES = 2  # from the best point, each with widths a thousand times narrower, after an end above it

_MIN_GRADIENT_REDUCTION = 1e-2  # a stage may end early only after its gradient has fallen to this fraction
_RETRY_WIDTH_FACTOR = 1e-3  # each retry multiplies the first widths by this


def solve_with_kinks(
    smooth_method: HostMethod, problem: HostProblem, x: np.ndarray, monitor: IterationMonitor
) -> np.ndarray | None:
    """Run a method for smooth problems from `x`, and switch to a method for kinks if the run comes near a kink.

    The method for kinks is the method of multipliers. It solves a sequence of problems in which the kinks are smoothed,
    and a `Relaxation` builds these problems. The `monitor` records the iterates and ends the run. `monitor.x` is the
    latest iterate.

    Return the Lagrange multipliers of the constraints, or None if they are not known.
    """
    relaxation = Relaxation.from_problem(problem, x)
    if relaxation is None:
        return smooth_method(problem, x, monitor)

    # Resume the method for kinks if it wrote the checkpoint. Only that method stores "slopes" (subgradients).
    checkpoint = monitor.restart_state
    if checkpoint is not None and "slopes" in checkpoint:
        return _MethodOfMultipliers(relaxation, monitor, SmoothingStage.from_checkpoint(checkpoint)).solve()

    if _should_start_relaxed(relaxation, x):
        return _run_kink_method(relaxation, x, monitor)

    multipliers, is_near_kink = _run_until_near_kink(smooth_method, problem, relaxation, x, monitor)
    if not is_near_kink:
        return multipliers

    # The smooth method has ended the run. It stays ended if a limit or a stopping rule of the user was the cause.
    may_continue = monitor.reopen()
    return _run_kink_method(relaxation, monitor.x, monitor) if may_continue else multipliers


def _run_until_near_kink(
    smooth_method: HostMethod, problem: HostProblem, relaxation: Relaxation, x0: np.ndarray, monitor: IterationMonitor
) -> tuple[np.ndarray | None, bool]:
    """Run a method for smooth problems from `x0`, until it ends or a periodic check finds it near a kink.

    Return the method's Lagrange multipliers, and whether its last iterate `monitor.x` is near a kink.
    """

    def periodic_check_finds_kink() -> bool:
        # Steps count from 0, so the number of recorded iterates is step + 1.
        is_check_due = (monitor.step + 1) % _KINK_CHECK_INTERVAL == 0
        return is_check_due and _has_met_kink(relaxation, x0, monitor.x, fraction=_APPROACHED_KINK_FRACTION)

    with monitor.handing_over_if(periodic_check_finds_kink):
        multipliers = smooth_method(problem, x0, monitor)

    # The monitor does not say why the method has ended, so repeat the check at the last iterate.
    if periodic_check_finds_kink():
        return multipliers, True

    # A method that ends on a kink by itself gets much closer to the kink, so this test is stricter.
    return multipliers, _has_met_kink(relaxation, x0, monitor.x, fraction=_REACHED_KINK_FRACTION)


def _run_kink_method(relaxation: Relaxation, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray | None:
    """Run the method for kinks from `x`, and return the constraints' Lagrange multipliers if they are known."""
    method = _MethodOfMultipliers(relaxation, monitor, SmoothingStage.initial(relaxation, x))
    has_ended = method.ends_at_start()  # This happens, for example, if `x` is a minimum already.
    return None if has_ended else method.solve()


def _should_start_relaxed(relaxation: Relaxation, x: np.ndarray) -> bool:
    """Return whether to skip the method for smooth problems, and to begin at once with the method for kinks."""
    problem = relaxation.problem
    location = locate_kinks(relaxation, x)

    # A smooth method cannot start on a kink.
    if location.is_on_varying_kink:
        return True

    # In a large problem, the smooth method's steps are too costly to try on a function that is known to be nonsmooth.
    if len(x) > MAX_DENSE_VARIABLES:
        return problem.has_kinks

    # A model fit starts with Gauss–Newton steps, which cope well with a poor start. Only a fit has `statistics`.
    is_model_fit = problem.statistics is not None
    if is_model_fit or problem.constraints is not None:
        return False

    # In a ReLU network, the smooth method's long steps would switch neurons off. Recognize such a problem by its many
    # ReLU or |z| kinks: more than one for each variable, on each side of z = 0.
    is_relu_or_abs = relaxation.layout.has_slope_set(SubgradientSet.INTERVAL)
    arguments = location.gaps[is_relu_or_abs]  # the arguments z of these kinks
    num_positive = np.count_nonzero(arguments > 0)
    num_negative = np.count_nonzero(arguments < 0)
    return bool(min(num_positive, num_negative) > len(x))


def _has_met_kink(relaxation: Relaxation, start: np.ndarray, x: np.ndarray, fraction: float) -> bool:
    """Whether the distance of an argument from its kink is below this fraction of its change since the start."""
    layout = relaxation.layout
    gaps = relaxation.gaps(x)
    changes = layout.max_per_kink(np.abs(gaps - relaxation.gaps(start)))
    return bool(np.any(layout.map_blocks(SubgradientSet.distance_to_kink, gaps) < fraction * changes))


class _MethodOfMultipliers:
    """One run of the method of multipliers."""

    def __init__(self, relaxation: Relaxation, monitor: IterationMonitor, stage: SmoothingStage):
        self.relaxation = relaxation
        self.problem = relaxation.problem
        self.monitor = monitor
        self.stage = stage
        self.constraint_tolerance = max(1e-9, 100 * self.problem.machine_epsilon)  # far within a certificate's
        self.last_exact_value = np.nan

    def ends_at_start(self) -> bool:
        """Record the start unless a method already has. Return whether the run ends there, as it does at a minimum."""
        x = self.stage.x
        measured = measure_on_kinks(self.relaxation, x, CertificateLimits()) if len(x) <= MAX_DENSE_VARIABLES else None
        self._update_best(x)
        if measured is not None and measured.on_face.is_minimum:
            return self._report_iteration(x, measured.gradient_norm, done=True)
        gradient = self.relaxation.relaxed_problem(self.stage.relaxation_state).objective.gradient(x)
        return self.monitor.step < 0 and self._report_iteration(x, float(np.linalg.norm(gradient)))

    def solve(self) -> np.ndarray | None:
        """Run stages until the monitor ends the run, and return the multipliers of the constraints."""
        while not self.monitor.has_ended:  # at its step limit at the latest
            if not self._run_stage():
                self.monitor.mark_restart_point(lambda: export_fields(self.stage))
            elif not self.monitor.has_ended:
                self._finish_on_kinks()
        return None if self.problem.constraints is None else self.stage.multipliers

    # ---- records -----------------------------------------------------------------------------------

    def _update_best(self, x: np.ndarray) -> None:
        """Compute the value at a point, which becomes the best one if it is lower and feasible."""
        problem = self.problem
        self.last_exact_value = problem.objective.value(x)
        if not self.last_exact_value < self.stage.best_value:
            return
        if problem.infeasibility(x) <= self.constraint_tolerance:
            self.stage.best_point = x
            self.stage.best_value = self.last_exact_value

    def _report_iteration(self, x: np.ndarray, gradient_norm: float, *, done: bool = False) -> bool:
        """Record an iteration. Without constraints it shows the best point, since an iterate may be above the start."""
        self._update_best(x)
        if (constraints := self.problem.constraints) is not None:
            return self.monitor(
                x, self.last_exact_value, gradient_norm, float(np.linalg.norm(constraints.excess(x))), done=done
            )
        if done or not np.isfinite(self.stage.best_value):
            return self.monitor(x, self.last_exact_value, gradient_norm, done=done)
        return self.monitor(self.stage.best_point, self.stage.best_value, gradient_norm)

    # ---- a stage -----------------------------------------------------------------------------------

    def _run_stage(self) -> bool:
        """Minimize one smoothed problem, and update `self.stage` for the next. Return whether the method has ended."""
        stage = self.stage

        smoothed_problem, update_curvature = self._smooth_kinks()
        unconstrained_problem = move_constraints_to_objective(smoothed_problem, stage.multipliers, stage.penalties)

        proximal_stiffness = stage.proximal_weight / variable_sizes_of(stage.x) ** 2
        subproblem = add_proximal_term(unconstrained_problem, center=stage.x, stiffness=proximal_stiffness)

        inner_run = self._solve_subproblem(subproblem, update_curvature)
        if self.monitor.has_ended or inner_run.termination is Ending.DIVERGED:
            return True

        x = inner_run.x
        ended_before_step_limit = inner_run.step < _MAX_STAGE_STEPS
        has_moved = not np.array_equal(x, stage.x)

        have_parameters_converged, has_narrowed = self._update_slopes_and_widths(x, ended_before_step_limit)
        if stage.proximal_weight != 0:
            smoothed_value = smoothed_problem.objective.uncounted_value(x)
            have_parameters_converged &= self._update_proximal_weight(x, smoothed_value)

        # The objective has become an augmented Lagrangian only if the problem has constraints.
        objective_function = unconstrained_problem.objective.function
        if isinstance(objective_function, AugmentedLagrangian):
            have_parameters_converged &= self._update_multipliers(x, objective_function, ended_before_step_limit)
        stage.x = x
        stage.index += 1

        has_converged = have_parameters_converged and inner_run.termination is Ending.CONVERGED
        is_stuck = not has_moved and not has_narrowed
        return has_converged or is_stuck or stage.index >= _MAX_STAGES

    def _smooth_kinks(self) -> tuple[HostProblem, Callable[[np.ndarray, float], None]]:
        """Return the problem with its kinks smoothed for this stage, and a callback that updates its Hessian.

        A smoothed kink is curved only in a narrow zone. As in a primal–dual Newton method, a dual iterate adds
        curvature (`stiffness`) outside of that zone. Values and gradients do not change.
        """
        smoothing = self.stage.relaxation_state
        dual_iterate = DualIterate(self.relaxation, smoothing, self.stage.x)
        problem = self.relaxation.relaxed_problem(smoothing._replace(stiffness=dual_iterate.stiffness))

        def update_curvature(x: np.ndarray, step_fraction: float) -> None:
            """Update `problem` in place, after this fraction of Newton's step has led to `x`."""
            dual_iterate.take_dual_step(x, step_fraction)
            self.relaxation.set_stiffness(problem, smoothing._replace(stiffness=dual_iterate.stiffness))

        return problem, update_curvature

    def _solve_subproblem(
        self, subproblem: HostProblem, update_curvature: Callable[[np.ndarray, float], None]
    ) -> IterationMonitor:
        """Run the trust-region method on a stage's smoothed problem, and return the monitor of that inner run.

        Each inner iteration is reported as an iteration of the whole run. After each accepted step,
        `update_curvature(x, fraction)` is called with the fraction of the step that the line search has kept.
        """
        # Each stage drives its own gradient to 0, although the original problem is not yet solved. That must not
        # trigger the user's stopping rule. So the reported norm may fall by only a fixed factor in each stage.
        min_reported_norm = _WIDTH_NARROWING_FACTOR * self._last_gradient_norm()
        options = RunOptions(stop=None, progress=False)
        inner_monitor = IterationMonitor(name="", problem=subproblem, max_steps=_MAX_STAGE_STEPS, options=options)

        def after_step(x: np.ndarray, smoothed_value: float) -> bool:
            """Report a step, and return whether the stage ends with it."""
            # A row of the history begins with the value and the gradient's norm.
            _, gradient_norm, *_ = inner_monitor.history_rows[-1]
            has_run_ended = self._report_iteration(x, max(float(gradient_norm), min_reported_norm))
            if has_run_ended:
                return True

            was_step_accepted = inner_monitor.method_scalars["is_new"]
            if was_step_accepted:
                update_curvature(x, float(inner_monitor.method_scalars["fraction"]))

            return self._is_progress_negligible(inner_monitor, smoothed_value, self.last_exact_value)

        inner_monitor.step_callback = after_step
        with inner_monitor.loop:
            trust_region_on_host(subproblem, self.stage.x, inner_monitor)

        # Pass an interruption on to the whole run, so that an unfinished stage does not become a restart point.
        if inner_monitor.loop.stop_reason:
            self.monitor.termination = inner_monitor.loop.stop_reason
        return inner_monitor

    @staticmethod
    def _is_progress_negligible(inner_run: IterationMonitor, smoothed_value: float, exact_value: float) -> bool:
        """Return whether the last step has lowered the smoothed objective by far less than the error of the smoothing.

        The gradient must have fallen too, since otherwise the step was merely short. Both values are at the new point.
        """
        _, first_gradient_norm, *_ = inner_run.history_rows[0]
        previous_value, *_ = inner_run.history_rows[-2]
        _, gradient_norm, *_ = inner_run.history_rows[-1]

        smoothing_error = abs(exact_value - smoothed_value)
        is_decrease_small = 0 < previous_value - smoothed_value <= _MIN_STAGE_DECREASE * smoothing_error
        return bool(is_decrease_small and float(gradient_norm) <= _MIN_GRADIENT_REDUCTION * first_gradient_norm)

    def _last_gradient_norm(self) -> float:
        """Return the gradient norm, or the stationarity, of the last iteration that was reported."""
        return float(self.monitor.history_rows[-1][1])

    def _update_slopes_and_widths(self, x: np.ndarray, is_solved: bool) -> tuple[bool, bool]:
        """Update the kinks' subgradients in `self.stage`, and narrow the smoothing if the stage `is_solved`.

        Let z be a kink's argument at `x`, and P the projection onto the kink's subdifferential. The update is

            θ ← P(θ + z / width).

        The attributes call θ a "slope", and z a "gap".

        Return whether the subgradients have converged, and whether any width has become narrower.
        """
        stage = self.stage
        layout = self.relaxation.layout
        eps = self.problem.machine_epsilon
        argument_tolerance = max(1e-10, 10 * eps)  # of the relative distance of an argument from its kink
        subgradient_tolerance = max(1e-6, 1e4 * eps)  # of the change of a subgradient in one stage
        min_relative_width = max(1e-9, 1e3 * eps)  # A narrower width leaves a subgradient too few digits.

        raw_arguments = self.relaxation.gaps(x, stage.relaxation_state)
        arguments = layout.map_blocks(SubgradientSet.ascent_direction, raw_arguments)
        new_subgradients = layout.map_blocks(SubgradientSet.project, stage.slopes + arguments / stage.widths)
        subgradient_changes = np.abs(new_subgradients - stage.slopes)

        # A kink has converged if x is on it, which means that |z| = width · |Δθ| is negligible, or if θ hardly changes.
        argument_scales = self.relaxation.typical_gap_changes(x, rounding_length_scales(x))
        is_on_kink = stage.widths * subgradient_changes <= argument_tolerance * argument_scales
        has_fixed_subgradient = subgradient_changes <= subgradient_tolerance

        # A width shrinks by a fixed factor down to its minimum, and never grows.
        new_widths = stage.widths
        if is_solved:
            min_widths = min_relative_width * argument_scales
            new_widths = np.minimum(np.maximum(min_widths, _WIDTH_NARROWING_FACTOR * stage.widths), stage.widths)
        has_narrowed = not np.array_equal(new_widths, stage.widths)

        stage.slopes = new_subgradients
        stage.widths = new_widths
        return bool(np.all(is_on_kink | has_fixed_subgradient)), has_narrowed

    def _update_proximal_weight(self, x: np.ndarray, relaxed_value: float) -> bool:
        """Let the proximal weight follow the error of the smoothing. Return whether its pull was negligible."""
        stage = self.stage
        value = self.problem.objective.value(x)
        pull = stage.proximal_weight * np.linalg.norm((x - stage.x) / variable_sizes_of(stage.x))
        # It falls by two decades at most, and stays above the rounding errors of flat directions.
        stage.proximal_weight = max(
            _PROXIMAL_WEIGHT * abs(value - relaxed_value), 0.01 * stage.proximal_weight, 1e-10 * abs(value)
        )
        return bool(pull <= self.constraint_tolerance * abs(value))

    def _update_multipliers(self, x: np.ndarray, lagrangian: AugmentedLagrangian, is_solved: bool) -> bool:
        """Update the multipliers, and raise the penalties unless the constraints are met. Return whether they are."""
        stage = self.stage
        multipliers = lagrangian.updated_multipliers(x)
        residuals = (multipliers - stage.multipliers) / stage.penalties
        violations = relative_violations_of(residuals, lagrangian.constraints.function.jacobian(x), x)
        are_met = bool(np.all(violations <= self.constraint_tolerance))

        stage.multipliers = multipliers
        if is_solved and not are_met:
            stage.penalties = stage.penalties / _WIDTH_NARROWING_FACTOR
        return are_met

    def _finish_on_kinks(self) -> None:
        """End the run at the last point, projected exactly onto its kinks, unless an earlier point is clearly better.

        If an earlier point is better, the method starts again from that point with a narrower smoothing. After
        `_MAX_RETRIES` such attempts, the run ends at the earlier point.
        """
        stage = self.stage
        best_point = stage.best_point
        projected_point = project_onto_kinks(self.relaxation, stage, self.constraint_tolerance)

        if self._is_as_good_as_best_point(projected_point):
            self._report_iteration(projected_point, self._last_gradient_norm(), done=True)
        elif stage.retries >= _MAX_RETRIES:
            self._report_iteration(best_point, self._last_gradient_norm(), done=True)
        else:
            retries = stage.retries + 1
            fresh_stage = SmoothingStage.initial(self.relaxation, best_point, width_factor=_RETRY_WIDTH_FACTOR**retries)
            self.stage = dataclasses.replace(fresh_stage, best_value=stage.best_value, retries=retries)

    def _is_as_good_as_best_point(self, x: np.ndarray) -> bool:
        """Return whether `x` has about the best value so far, or equals the best point to half of the digits."""
        best_point, best_value = self.stage.best_point, self.stage.best_value
        eps = self.problem.machine_epsilon
        has_best_value = self.problem.objective.value(x) <= best_value + default_tolerance(eps) * abs(best_value)
        is_elsewhere = np.any(np.abs(x - best_point) > eps**0.5 * variable_sizes_of(x))
        return bool(has_best_value or not is_elsewhere)
