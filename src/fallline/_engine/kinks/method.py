"""The method of multipliers for kinks such as |z|: each stage smooths them over a width, and updates their slopes.

Each stage minimizes the relaxed problem (`core.tracing._relaxed_program`) by the trust-region method, replaces its
slopes by θ ← P_C(θ + ρ z), and raises the penalties ρ. Constraints are treated alike (`penalized`). The first slopes
are those of the initial point, so that the relaxation is exact on its smooth piece. The gaps of the kinks at a minimum
tend to 0 at a finite penalty; in the end the point is projected onto these kinks.

A small problem first gets the smooth method alone, for as long as that meets no kink.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable

import numpy as np

from ...core.results.status import Ending
from ...core.tracing._slope_sets import SubgradientSet
from ..certificate.limits import CertificateLimits
from ..certificate.on_kinks import certify_on_kinks
from ..certificate.rule import default_tolerance
from ..loop import HostMethod, IterationMonitor, RunOptions
from ..problem.active_set import variable_sizes_of
from ..problem.functions import MAX_DENSE_VARIABLES
from ..problem.problem import HostProblem, relative_violations_of
from ..trust_region.host import trust_region_on_host
from .face import locate_kinks
from .penalized import AugmentedLagrangian, add_proximal_term, move_constraints_to_objective
from .primal_dual import DualIterate
from .projection import project_onto_kinks
from .relaxation import Relaxation, rounding_length_scales
from .stage import SmoothingStage

__all__ = ["solve_with_kinks"]

_KINK_CHECK_INTERVAL = (
    20  # iterations of the smooth method between two looks for kinks; Newton's method rarely needs more
)
_APPROACHED_KINK_FRACTION = (
    1e-2  # fraction of its change since the start within which a gap counts as having met its kink
)
_REACHED_KINK_FRACTION = (
    1e-4  # the same where the smooth method has ended by itself, which on a kink it does much closer
)
_WIDTH_NARROWING_FACTOR = 0.1  # of the widths after each stage; the usual factor (Bertsekas 1982, section 2.2.5)
_MAX_STAGE_STEPS = 60  # iterations of one stage, after which new slopes are worth more than its last digits
_MIN_STAGE_DECREASE = (
    1e-4  # decrease of a step, relative to the error of the relaxation, at which a stage may end early
)
_PROXIMAL_WEIGHT = 10.0  # times that error: it lets a network rescale its units by about a tenth in one stage
_MAX_STAGES = 200  # a convex problem takes about ten
_MAX_RETRIES = 2  # from the best point, each with widths a thousand times narrower, after an end above it


def solve_with_kinks(
    smooth_method: HostMethod, problem: HostProblem, x: np.ndarray, monitor: IterationMonitor
) -> np.ndarray | None:
    """Run a method for smooth problems from `x`, and switch to the method of multipliers if the run meets kinks.

    The `monitor` records the iterates and ends the run. Its `x` is the last point.

    Return the multipliers of the constraints, or None if they are not known.
    """
    relaxation = Relaxation.from_problem(problem, x)
    if relaxation is None:  # The problem has no kinks that can be smoothed.
        return smooth_method(problem, x, monitor)

    # A checkpoint with slopes was written by the method of multipliers, which then continues.
    if monitor.restart_state is not None and "slopes" in monitor.restart_state:
        return _MethodOfMultipliers(relaxation, monitor, SmoothingStage.from_checkpoint(monitor.restart_state)).solve()

    def is_near_kink() -> bool:
        """Return, at every few iterations, whether the smooth method has approached a kink since the start."""
        is_time_to_check = (monitor.step + 1) % _KINK_CHECK_INTERVAL == 0
        return is_time_to_check and _has_met_kink(relaxation, x, monitor.x, _APPROACHED_KINK_FRACTION)

    start = x
    if not _should_start_relaxed(relaxation, x):
        # The monitor ends the smooth method as soon as this test is true.
        monitor.should_hand_over = is_near_kink
        multipliers = smooth_method(problem, x, monitor)
        monitor.should_hand_over = lambda: False

        # `reopen` lets the run go on, unless it has ended by a limit or by a stopping rule of the user's.
        has_met_kink = is_near_kink() or _has_met_kink(relaxation, x, monitor.x, _REACHED_KINK_FRACTION)
        if not (has_met_kink and monitor.reopen()):
            return multipliers
        start = monitor.x

    method = _MethodOfMultipliers(relaxation, monitor, SmoothingStage.initial(relaxation, start))
    return None if method.ends_at_start() else method.solve()


def _should_start_relaxed(relaxation: Relaxation, x: np.ndarray) -> bool:
    """Return whether to skip the smooth method, and to begin at once with the method of multipliers for kinks.

    The smooth method is skipped in three cases:

    - `x` is on a kink.
    - The problem is large, so that the smooth method's steps are costly.
    - `x` lies among many kinks, as in a network, where long steps switch units off. A fit or a constrained problem is
      an exception. In a fit, Gauss–Newton finds the way from a poor start.
    """
    problem = relaxation.problem
    location = locate_kinks(relaxation, x)

    # A kink with a constant argument has the size 0, and does not count.
    if np.any(location.is_on_kink & (location.term_sizes > 0)):
        return True

    if len(x) > MAX_DENSE_VARIABLES:
        return not all(function.is_smooth for function in problem.functions)

    # There are many kinks if more ReLUs and absolute values are on each side of 0 than there are variables. These are
    # the kinks whose slopes form an interval, and the gaps are their arguments.
    arguments = location.gaps[relaxation.layout.has_slope_set(SubgradientSet.INTERVAL)]
    has_many_kinks = min(np.count_nonzero(arguments > 0), np.count_nonzero(arguments < 0)) > len(x)
    is_fit = problem.statistics is not None
    return bool(has_many_kinks) and not is_fit and problem.constraints is None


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
        self.constraint_tolerance = max(
            1e-9, 100 * self.problem.rounding
        )  # relative, of constraints: far within a certificate's
        self.last_value = np.nan  # of the problem itself, at the last iterate

    def ends_at_start(self) -> bool:
        """Record the start unless a method already has. Return whether the run ends there, as it does at a minimum."""
        x = self.stage.x
        certificate = (
            certify_on_kinks(self.relaxation, x, CertificateLimits()) if len(x) <= MAX_DENSE_VARIABLES else None
        )
        self._update_best(x)
        if certificate is not None and certificate.is_minimum:
            return self._report_iteration(x, certificate.gradient_norm, done=True)
        gradient = self.relaxation.relaxed_problem(self.stage.relaxation_state).objective.gradient(x)
        return self.monitor.step < 0 and self._report_iteration(x, float(np.linalg.norm(gradient)))

    def solve(self) -> np.ndarray | None:
        """Run stages until the monitor ends the run, and return the multipliers of the constraints."""
        while not self.monitor.has_ended:  # at its step limit at the latest
            if not self._run_stage():
                self.monitor.mark_restart_point(lambda: dict(vars(self.stage)))
            elif not self.monitor.has_ended:
                self._finish_on_kinks()
        return None if self.problem.constraints is None else self.stage.multipliers

    # ---- records -----------------------------------------------------------------------------------

    def _update_best(self, x: np.ndarray) -> None:
        """Compute the value at a point, which becomes the best one if it is lower and feasible."""
        problem = self.problem
        self.last_value = problem.objective.value(x)
        if not self.last_value < self.stage.best_value:
            return
        if problem.constraints is None or problem.infeasibility(x) <= self.constraint_tolerance:
            self.stage.best = x
            self.stage.best_value = self.last_value

    def _report_iteration(self, x: np.ndarray, gradient_norm: float, *, done: bool = False) -> bool:
        """Record an iteration. Without constraints it shows the best point, since an iterate may be above the start."""
        self._update_best(x)
        if (constraints := self.problem.constraints) is not None:
            return self.monitor(
                x, self.last_value, gradient_norm, float(np.linalg.norm(constraints.excess(x))), done=done
            )
        if done or not np.isfinite(self.stage.best_value):
            return self.monitor(x, self.last_value, gradient_norm, done=done)
        return self.monitor(self.stage.best, self.stage.best_value, gradient_norm)

    # ---- a stage -----------------------------------------------------------------------------------

    def _run_stage(self) -> bool:
        """Minimize one smoothed problem, and update `self.stage` for the next. Return whether the method has ended.

        It ends if the monitor stops it, if a stage diverges, if slopes and multipliers have settled, if nothing changes
        any more, or after `_MAX_STAGES` stages.
        """
        stage = self.stage
        state = stage.relaxation_state

        # Smooth the kinks, move the constraints into an augmented Lagrangian, and add a proximal term of the weight
        # `stage.anchor`. The dual iterate's `stiffness` is extra curvature, which changes no value or gradient.
        dual = DualIterate(self.relaxation, state, stage.x)
        smooth = self.relaxation.relaxed_problem(state._replace(stiffness=dual.stiffness))
        unconstrained = move_constraints_to_objective(smooth, stage.multipliers, stage.penalties)
        subproblem = add_proximal_term(unconstrained, stage.x, stage.anchor / variable_sizes_of(stage.x) ** 2)

        def update_dual(x: np.ndarray, fraction: float) -> None:
            """Move the dual iterate after an accepted step to `x`, and give `smooth` its new stiffness in place."""
            dual.take_dual_step(x, fraction)
            self.relaxation.set_stiffness(smooth, state._replace(stiffness=dual.stiffness))

        inner_run = self._solve_subproblem(subproblem, update_dual)
        if self.monitor.has_ended or inner_run.termination is Ending.DIVERGED:
            return True

        # Each update changes `stage` in place, and returns whether its part has settled.
        x = inner_run.x
        is_solved = inner_run.step < _MAX_STAGE_STEPS  # it has ended before its step limit
        has_moved = not np.array_equal(x, stage.x)
        is_settled, has_narrowed = self._update_slopes_and_widths(x, is_solved)
        if stage.anchor:
            is_settled &= self._update_proximal_weight(x, smooth.objective.uncounted_value(x))
        lagrangian = unconstrained.objective.function
        if isinstance(lagrangian, AugmentedLagrangian):
            is_settled &= self._update_multipliers(x, lagrangian, is_solved)
        stage.x = x
        stage.number += 1

        has_converged = is_settled and inner_run.termination is Ending.CONVERGED
        is_stuck = not has_moved and not has_narrowed
        return has_converged or is_stuck or stage.number >= _MAX_STAGES

    def _solve_subproblem(
        self, subproblem: HostProblem, update_dual: Callable[[np.ndarray, float], None]
    ) -> IterationMonitor:
        """Run the trust-region method on a stage's smooth problem, and return the monitor of that inner run.

        Each inner iteration is reported as an iteration of the whole run. After each accepted step,
        `update_dual(x, fraction)` is called with the fraction of the step that the line search has kept.
        """
        # The gradient of a smoothed problem vanishes at the end of each stage. Report a floor instead, so that this
        # does not trigger the user's stopping rule.
        min_reported_norm = _WIDTH_NARROWING_FACTOR * self._last_gradient_norm()

        def after_step(x: np.ndarray, smoothed_value: float) -> bool:
            """Report a step, and return whether the stage ends with it."""
            history = inner.history_rows  # Each row begins with an iteration's value and its gradient norm.
            gradient_norm = float(history[-1][1])
            if self._report_iteration(x, max(gradient_norm, min_reported_norm)):
                return True
            was_accepted = inner.method_scalars["is_new"]
            if was_accepted:
                update_dual(x, float(inner.method_scalars["fraction"]))

            # End the stage if a decrease is far below the error of the smoothing. The gradient must have fallen too,
            # or else the step was merely short.
            previous_value = history[-2][0]
            first_gradient_norm = history[0][1]
            smoothing_error = abs(self.last_value - smoothed_value)
            is_slow = 0 < previous_value - smoothed_value <= _MIN_STAGE_DECREASE * smoothing_error
            return bool(is_slow and gradient_norm <= 1e-2 * first_gradient_norm)

        inner = IterationMonitor("", subproblem, _MAX_STAGE_STEPS, RunOptions(stop=None, progress=False), after_step)
        with inner.loop:
            trust_region_on_host(subproblem, self.stage.x, inner)

        # Pass an interruption on to the whole run, so that an unfinished stage does not become a restart point.
        if inner.loop.stop_reason:
            self.monitor.termination = inner.loop.stop_reason
        return inner

    def _last_gradient_norm(self) -> float:
        """Return the gradient norm, or the stationarity, of the last iteration that was reported."""
        return float(self.monitor.history_rows[-1][1])

    def _update_slopes_and_widths(self, x: np.ndarray, is_solved: bool) -> tuple[bool, bool]:
        """Update the kinks' slopes in `self.stage` by θ ← P(θ + z / width), where P projects onto the subdifferential.

        z is a kink's argument (gap) at `x`, and the width is that of the zone in which the kink is smoothed. If the
        stage's problem `is_solved`, the widths are narrowed too.

        Return whether the slopes have settled, and whether any width has become narrower.
        """
        stage = self.stage
        layout = self.relaxation.layout
        eps = self.problem.rounding
        gaps = layout.map_blocks(SubgradientSet.ascent_direction, self.relaxation.gaps(x, stage.relaxation_state))
        slopes = layout.map_blocks(SubgradientSet.project, stage.slopes + gaps / stage.widths)
        slope_changes = np.abs(slopes - stage.slopes)
        gap_sizes = self.relaxation.typical_gap_changes(x, rounding_length_scales(x))

        # An argument is off its kink by its width times the change of its slope. A kink has settled if this distance,
        # or the change of the slope itself, is down to its errors.
        is_on_kink = stage.widths * slope_changes <= max(1e-10, 10 * eps) * gap_sizes
        has_fixed_slope = slope_changes <= max(1e-6, 1e4 * eps)

        widths = stage.widths
        if is_solved:
            min_widths = max(1e-9, 1e3 * eps) * gap_sizes  # below this, rounding errors leave a slope too few digits
            widths = np.clip(min_widths, _WIDTH_NARROWING_FACTOR * widths, widths)
        has_narrowed = not np.array_equal(widths, stage.widths)

        stage.slopes = slopes
        stage.widths = widths
        return bool(np.all(is_on_kink | has_fixed_slope)), has_narrowed

    def _update_proximal_weight(self, x: np.ndarray, relaxed_value: float) -> bool:
        """Let the proximal weight follow the error of the smoothing. Return whether its pull was negligible."""
        stage = self.stage
        value = self.problem.objective.value(x)
        pull = stage.anchor * np.linalg.norm((x - stage.x) / variable_sizes_of(stage.x))
        # It falls by two decades at most, and stays above the rounding errors of flat directions.
        stage.anchor = max(_PROXIMAL_WEIGHT * abs(value - relaxed_value), 0.01 * stage.anchor, 1e-10 * abs(value))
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
        """Project the stage's last point exactly onto its kinks, and end the run there.

        If an earlier point (`stage.best`) is clearly lower, replace `self.stage` to start again from that one, with a
        thousand times narrower smoothing. After `_MAX_RETRIES` such attempts, end at the earlier point.
        """
        stage = self.stage
        problem = self.problem
        x = project_onto_kinks(self.relaxation, stage, self.constraint_tolerance)

        max_value = stage.best_value + default_tolerance(problem.rounding) * abs(stage.best_value)
        is_higher = not problem.objective.value(x) <= max_value
        is_other_point = np.any(np.abs(x - stage.best) > problem.rounding**0.5 * variable_sizes_of(x))
        is_worse = is_higher and is_other_point

        if is_worse and stage.retries < _MAX_RETRIES:
            retries = stage.retries + 1
            narrower_stage = SmoothingStage.initial(self.relaxation, stage.best, width_factor=1e-3**retries)
            self.stage = dataclasses.replace(narrower_stage, best_value=stage.best_value, retries=retries)
        else:
            self._report_iteration(stage.best if is_worse else x, self._last_gradient_norm(), done=True)
