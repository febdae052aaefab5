"""BFGS with a weak Wolfe line search, for kinks that no trace shows (Lewis and Overton 2013).

Its steps cross the kinks instead of ending on them, so that a gradient exists at each iterate, and differences see one
smooth piece. Bounds and constraints are exact penalties. It reaches the value of a minimum, and proves nothing.
"""

from typing import NamedTuple

import numpy as np

from ..parts._quasi_newton import DenseInverse
from ..parts._wolfe import Scalar, wolfe_line_search
from .loop import IterationMonitor
from .problem.active_set import variable_sizes_of
from .problem.problem import HostProblem

__all__ = ["nonsmooth_search"]

_WOLFE_CURVATURE = 0.5  # c₂ of Lewis and Overton
# of forward differences, relative; the search ends about so far from the kinks, and slopes keep 5 digits
_DIFFERENCE_STEP = 1e-11
_MAX_LINE_SEARCH_TRIALS = 40  # halvings or doublings of one line search
_START_OFFSET = 1e-2  # relative distance of a start from the best point, which is on kinks
# relative distance over which the effect of a variable is measured, across the kinks at the point
_PROBE_DISTANCE = 1e-4
_MAX_UNIT = 10.0  # of a variable with little effect, relative to its size
_MAX_ROUNDS = 6  # each from the best point, with a new matrix or a higher penalty
_MIN_ROUND_DECREASE = 1e-9  # relative decrease of a round after which no other follows
_MAX_VIOLATION = 1e-8  # relative violation, a hundredth of a certificate's tolerance
_PENALTY_MARGIN = 10  # ratio of a first penalty to the estimated multiplier, which an exact penalty must exceed
_PENALTY_GROWTH = 30  # after a round that ends infeasible
_MIN_MERIT_SCALE = 1e-3  # of the median effect of a variable; it replaces a merit near 0 as the scale


class _MeritPoint(NamedTuple):
    """An iterate with the value of the merit function, and its gradient in the scaled variables."""

    x: np.ndarray
    merit: float
    gradient: np.ndarray


class _PenaltyBFGS:
    """BFGS on the exact penalty function f + Σ ν |violation|, which is called the merit.

    Beyond the bounds, the functions are evaluated at the nearest point within them, and the distance is penalized.

    **Attributes:**
    - `best_point`, `best_merit`: the lowest point so far, and its merit.
    - `variable_sizes`: the initial size of each variable; 0 for a fixed one.
    - `units`: BFGS works in the scaled variables x / units.
    - `difference_steps`: the step of each variable's forward difference, relative to its size.
    - `objective_change`: about the change of f if each variable moves by its size. It is the penalty of the bounds.
    - `penalties`: ν, for each constraint.
    """

    def __init__(self, problem: HostProblem, x: np.ndarray, monitor: IterationMonitor):
        """Set up the search at `x`, and choose the first penalties of the merit function f + Σ penalty · |violation|.

        An exact penalty must exceed its constraint's multiplier. For the objective f and a constraint c, the multiplier
        is estimated as

            (Σ |∂f/∂xᵢ| · sizeᵢ) / (Σ |∂c/∂xᵢ| · sizeᵢ),

        where sizeᵢ is the typical magnitude of xᵢ. The derivatives are taken at a random point near `x`, because `x`
        itself may be on a kink.
        """
        self.problem = problem
        self.monitor = monitor
        is_free = problem.lower < problem.upper
        self.variable_sizes = np.where(is_free, variable_sizes_of(x), 0.0)
        self._nonzero_sizes = np.where(is_free, self.variable_sizes, 1)
        self.units = self.variable_sizes  # BFGS works in the scaled variables x / units, and adapts the units later.
        self.difference_steps = np.full(len(x), _DIFFERENCE_STEP)

        nearby = self._perturb(x, seed=0)
        absolute_gradient = np.nan_to_num(np.abs(problem.objective.rough_gradient(nearby, self.difference_steps)))
        self.objective_change = float((absolute_gradient * self.variable_sizes).sum()) or 1.0

        self.penalties = np.zeros(0)
        if problem.constraints is not None:
            # This Jacobian comes from forward differences, unless the user has given the exact one.
            jacobian = problem.constraints.function.rough_jacobian(nearby, step=_DIFFERENCE_STEP)
            constraint_changes = abs(jacobian) @ self.variable_sizes
            nonzero_changes = np.where(constraint_changes > 0, constraint_changes, 1)
            self.penalties = _PENALTY_MARGIN * self.objective_change / nonzero_changes

        self.best_point = x
        self.best_merit = self.merit(x)

    def _choose_units(self) -> None:
        """Set `self.units`, so that moving a variable by one unit changes the merit by about the merit's magnitude.

        The merit is the objective plus its penalties. At the best point x, where xᵢ has the typical magnitude sizeᵢ,

            sensitivityᵢ = |∂merit/∂xᵢ| · sizeᵢ,    unitᵢ = sizeᵢ · |merit| / sensitivityᵢ.
        """
        x = self.best_point
        current_sizes = variable_sizes_of(x)
        is_free = self.variable_sizes > 0  # The stored size of a fixed variable is 0.
        sensitivities = self._measure_sensitivities(current_sizes, is_free)

        # A merit near 0 gives no scale. So use at least a small fraction of the median sensitivity, or 1 if both are 0.
        min_merit_scale = _MIN_MERIT_SCALE * float(np.median(sensitivities))
        merit_scale = max(abs(self.best_merit), min_merit_scale) or 1.0

        # The floor keeps each unit below `_MAX_UNIT` times its variable's size.
        floored_sensitivities = np.maximum(sensitivities, merit_scale / _MAX_UNIT)
        self.units = current_sizes * merit_scale / floored_sensitivities * is_free

        absolute_steps = _DIFFERENCE_STEP * np.maximum(self.units, np.abs(x))
        self.difference_steps = absolute_steps / current_sizes

    def _measure_sensitivities(self, sizes: np.ndarray, is_free: np.ndarray) -> np.ndarray:
        """Estimate |∂merit/∂xᵢ| · sizes[i] at the best point for each free variable, and return 0 for the others.

        The point may be on a kink, so the larger of the two one-sided differences is used.
        """
        x = self.best_point
        sensitivities = np.zeros(len(x))
        for i in np.flatnonzero(is_free).tolist():
            step = np.zeros(len(x))
            step[i] = _PROBE_DISTANCE * sizes[i]
            forward_change = abs(self.merit(self.problem.clip_to_bounds(x + step)) - self.best_merit)
            backward_change = abs(self.merit(self.problem.clip_to_bounds(x - step)) - self.best_merit)
            sensitivities[i] = np.fmax(forward_change, backward_change) / _PROBE_DISTANCE
        return np.nan_to_num(sensitivities, posinf=0)

    def _perturb(self, x: np.ndarray, seed: int) -> np.ndarray:
        """Return a random point near `x`, which is almost surely on no kink."""
        return self.problem.draw_normal_point(x, _START_OFFSET * self.units, seed)

    def _violations(self, x: np.ndarray) -> np.ndarray:
        """Return the signed violation of each constraint."""
        return np.zeros(0) if self.problem.constraints is None else self.problem.constraints.excess(x)

    def merit(self, x: np.ndarray) -> float:
        """Return the objective plus the penalties for the constraints and the bounds."""
        problem = self.problem
        inside = problem.clip_to_bounds(x)
        bound_violations = np.abs(x - np.clip(x, problem.lower, problem.upper)) / self._nonzero_sizes
        penalty = self.penalties @ np.abs(self._violations(inside)) + self.objective_change * bound_violations.sum()
        return problem.objective.value(inside) + float(penalty)

    def _record_and_differentiate(self, x: np.ndarray, merit: float) -> _MeritPoint:
        """Update the best point so far, and return `x` with its `merit` and the merit's gradient.

        The merit is the objective plus exact penalties for the constraints and the bounds. The functions are evaluated
        at `x` clipped to the bounds. The gradient is with respect to the scaled variables x / `self.units` of BFGS.
        """
        problem = self.problem
        clipped_x = problem.clip_to_bounds(x)
        if merit < self.best_merit:
            self.best_point = clipped_x
            self.best_merit = merit

        gradient = problem.objective.rough_gradient(clipped_x, self.difference_steps)
        violations = self._violations(clipped_x)
        if problem.constraints is not None and violations.any():
            # Add the gradient of Σ penaltyᵢ · |violationᵢ|. A low-accuracy Jacobian is enough for that.
            jacobian = problem.constraints.function.rough_jacobian(clipped_x, self.difference_steps)
            gradient = gradient + (self.penalties * np.sign(violations)) @ jacobian

        # Beyond a bound, a variable affects the merit only through the penalty of that bound:
        #     objective_change · (distance to the bound) / (the variable's size).
        violated_side = np.sign(x - np.clip(x, problem.lower, problem.upper))  # +1 above, −1 below, 0 within
        bound_gradient = violated_side * self.objective_change / self._nonzero_sizes
        merit_gradient = np.where(violated_side != 0, bound_gradient, gradient)
        return _MeritPoint(x=x, merit=merit, gradient=merit_gradient * self.units)

    def report_best_point(self, gradient_norm: float, *, done: bool = False) -> bool:
        """Record the best point as an iteration, and return whether the monitor ends the run."""
        measures = [self.problem.objective.uncounted_value(self.best_point), gradient_norm]
        if self.problem.constraints is not None:
            measures.append(float(np.linalg.norm(self._violations(self.best_point))))
        return self.monitor(self.best_point, *measures, done=done)

    def run_round(self, seed: int) -> float:
        """Run BFGS from a random point near the best one until its line search fails.

        Return the norm of its last gradient. BFGS works in the scaled variables x / units, and `self.best_point` is
        updated on the way. In the update of the inverse Hessian, s is the scaled step and y the change of the gradient
        (Nocedal and Wright, (6.17)).
        """
        self._choose_units()
        x = self._perturb(self.best_point, seed)
        current = self._record_and_differentiate(x, self.merit(x))

        # This multiple of the identity gives the first step the length `_START_OFFSET`.
        inverse_hessian = DenseInverse(np.eye(len(x)) * _START_OFFSET / (np.linalg.norm(current.gradient) or 1))

        while not self.monitor.has_ended:  # at its step limit at the latest
            accepted = self._line_search(current, -inverse_hessian.multiply(current.gradient))
            if accepted is None:
                break

            s = (accepted.x - current.x) / np.where(self.units, self.units, 1)
            y = accepted.gradient - current.gradient
            inverse_hessian.update(s, y)

            current = accepted
            self.report_best_point(float(np.linalg.norm(current.gradient)))
        return float(np.nan_to_num(np.linalg.norm(current.gradient)))

    def _line_search(self, current: _MeritPoint, direction: np.ndarray) -> _MeritPoint | None:
        """Return a point along `direction` at which the merit meets the weak Wolfe conditions, or None.

        The merit is the objective plus its penalties. `direction` and all gradients refer to the scaled variables
        x / `self.units`, so the step in x is length · direction · units.
        """
        slope = float(current.gradient @ direction)
        if not slope < 0:
            return None

        def evaluate(length: Scalar) -> tuple[tuple[np.ndarray, float, float], float, float]:
            """Return the data that `differentiate` needs, the merit, and the predicted change of the merit."""
            x = current.x + float(length) * direction * self.units
            merit = self.merit(x)
            trial = (x, merit, float(length))
            predicted_change = float(length) * slope
            return trial, merit, predicted_change

        def differentiate(trial: tuple[np.ndarray, float, float]) -> tuple[_MeritPoint, float]:
            """Return the trial point with its gradient g, and the inner product of g with the step."""
            x, merit, length = trial
            point = self._record_and_differentiate(x, merit)
            return point, length * float(point.gradient @ direction)

        point, has_succeeded = wolfe_line_search(
            start=None,  # The start is only needed as the result of a failed search, which is discarded.
            value=current.merit,
            evaluate=evaluate,
            differentiate=differentiate,
            max_trials=_MAX_LINE_SEARCH_TRIALS,
            curvature=_WOLFE_CURVATURE,
        )
        return point if has_succeeded else None


def nonsmooth_search(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> None:
    """Run BFGS on an exact penalty function from `x`, with restarts until it is feasible and stops improving.

    Each round runs BFGS from a random point near the best point. After a round that ends infeasible, the penalties are
    raised. The `monitor` records the best point after each iteration, and may end the run.
    """
    # The best value stagnates while the inverse Hessian learns the kinks, so a stall must not end the run.
    monitor.stops_on_stall = False
    search = _PenaltyBFGS(problem, x, monitor)

    # BFGS has no gradient yet. The first report uses Σ |∂f/∂xᵢ| · (size of xᵢ) as an estimate of the gradient's norm.
    gradient_norm = search.objective_change
    has_ended = search.report_best_point(gradient_norm)
    if has_ended:
        return

    for round_index in range(_MAX_ROUNDS):
        previous_merit = search.best_merit
        gradient_norm = search.run_round(seed=round_index)
        if monitor.has_ended:
            return

        if problem.infeasibility(search.best_point) > _MAX_VIOLATION:
            search.penalties = _PENALTY_GROWTH * search.penalties
            search.best_merit = search.merit(search.best_point)
        elif previous_merit - search.best_merit <= _MIN_ROUND_DECREASE * abs(previous_merit):
            break
    search.report_best_point(gradient_norm, done=True)
