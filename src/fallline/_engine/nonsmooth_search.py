"""BFGS with a weak Wolfe line search, for kinks that no trace shows (Lewis and Overton 2013).

Its steps cross the kinks instead of ending on them, so that a gradient exists at each iterate, and differences see one
smooth piece. Bounds and constraints are exact penalties. It reaches the value of a minimum, and proves nothing.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ..parts._wolfe import Scalar, wolfe_line_search
from .loop import IterationMonitor
from .problem.active_set import variable_sizes_of
from .problem.objectives import Squares
from .problem.problem import HostProblem

__all__ = ["nonsmooth_search"]

_WOLFE_CURVATURE = 0.5  # c₂ of Lewis and Overton
_DIFFERENCE_STEP = (
    1e-11  # of forward differences, relative; the search ends about so far from the kinks, and slopes keep 5 digits
)
_MAX_LINE_SEARCH_TRIALS = 40  # halvings or doublings of one line search
_START_OFFSET = 1e-2  # relative distance of a start from the best point, which is on kinks
_PROBE_DISTANCE = (
    1e-4  # relative distance over which the effect of a variable is measured, across the kinks at the point
)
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

        An exact penalty must exceed its constraint's multiplier, which is estimated as

            (change of the objective) / (change of the constraint)

        for a move of each variable by its size. The derivatives are taken at a random point near `x`, because `x`
        itself may be on a kink.
        """
        self.problem = problem
        self.monitor = monitor
        self.variable_sizes = variable_sizes_of(x) * (problem.lower < problem.upper)  # 0 for a fixed variable
        self.units = self.variable_sizes  # Each round of BFGS measures better units.
        self.difference_steps = np.full(len(x), _DIFFERENCE_STEP)

        nearby = self._perturb(x, seed=0)
        effects = np.nan_to_num(np.abs(self._objective_gradient(nearby))) * self.variable_sizes
        self.objective_change = float(effects.sum()) or 1.0

        self.penalties = np.zeros(0)
        if problem.constraints is not None:
            jacobian = problem.constraints.function.rough_jacobian(nearby, _DIFFERENCE_STEP)
            constraint_changes = abs(jacobian) @ self.variable_sizes
            constraint_changes = np.where(constraint_changes > 0, constraint_changes, 1)
            self.penalties = _PENALTY_MARGIN * self.objective_change / constraint_changes

        self.best_point = x
        self.best_merit = self.merit(x)

    def _choose_units(self) -> None:
        """Set `self.units`, so that moving a variable by one unit changes the merit by about the merit's magnitude.

        The merit is the objective plus its penalties. The effect of a variable is the change of the merit when the
        variable moves by its size. The effect is extrapolated from a short step to each side of the best point.

        The relative steps of the finite differences are adapted to the new units.
        """
        x = self.best_point
        sizes = variable_sizes_of(x)
        effects = np.zeros(len(x))
        for i in np.flatnonzero(self.variable_sizes).tolist():
            step = _PROBE_DISTANCE * sizes[i] * np.eye(1, len(x), i)[0]
            forward_change = abs(self.merit(self.problem.inside(x + step)) - self.best_merit)
            backward_change = abs(self.merit(self.problem.inside(x - step)) - self.best_merit)
            effects[i] = np.fmax(forward_change, backward_change) / _PROBE_DISTANCE
        effects = np.nan_to_num(effects, posinf=0)

        # The floor on the effects keeps each unit below `_MAX_UNIT` times its variable's size.
        merit_scale = max(abs(self.best_merit), _MIN_MERIT_SCALE * float(np.median(effects))) or 1.0
        effects = np.maximum(effects, merit_scale / _MAX_UNIT)
        is_free = self.variable_sizes > 0
        self.units = sizes * merit_scale / effects * is_free
        self.difference_steps = _DIFFERENCE_STEP * np.maximum(self.units, np.abs(x)) / sizes

    def _perturb(self, x: np.ndarray, seed: int) -> np.ndarray:
        """Return a random point near `x`, which is almost surely on no kink."""
        noise = np.random.default_rng(seed).standard_normal(len(x))
        return self.problem.inside(x + _START_OFFSET * self.units * noise)

    def _objective_gradient(self, x: np.ndarray) -> np.ndarray:
        """Return ∇f, by forward differences unless it is exact."""
        objective = self.problem.objective
        objective.calls["gradient"] += 1
        jacobian = objective.function.rough_jacobian(x, self.difference_steps)
        return objective.forces(x) @ jacobian if isinstance(objective, Squares) else jacobian[0]

    def _violations(self, x: np.ndarray) -> np.ndarray:
        """Return the signed violation of each constraint."""
        return np.zeros(0) if self.problem.constraints is None else self.problem.constraints.excess(x)

    def merit(self, x: np.ndarray) -> float:
        """Return the objective plus the penalties for the constraints and the bounds."""
        problem = self.problem
        inside = problem.inside(x)
        bound_violations = np.abs(x - np.clip(x, problem.lower, problem.upper)) / np.where(
            self.variable_sizes, self.variable_sizes, 1
        )
        penalty = self.penalties @ np.abs(self._violations(inside)) + self.objective_change * bound_violations.sum()
        return problem.objective.value(inside) + float(penalty)

    def _with_merit_gradient(self, x: np.ndarray, merit: float) -> _MeritPoint:
        """Return the point `x` with its `merit` and the merit's gradient in the scaled variables x / units.

        The merit is the objective plus exact penalties for the constraints and the bounds. The functions are evaluated
        at `x` clipped to the bounds. That point becomes `self.best_point` if its merit is the lowest so far.
        """
        problem = self.problem
        inside = problem.inside(x)
        if merit < self.best_merit:
            self.best_point = inside
            self.best_merit = merit

        gradient = self._objective_gradient(inside)
        violations = self._violations(inside)
        if problem.constraints is not None and violations.any():
            jacobian = problem.constraints.function.rough_jacobian(inside, self.difference_steps)
            gradient = gradient + (self.penalties * np.sign(violations)) @ jacobian

        # A variable beyond its bound changes only the penalty of that bound.
        violated_side = np.sign(x - np.clip(x, problem.lower, problem.upper))
        bound_gradient = violated_side * self.objective_change / np.where(self.variable_sizes, self.variable_sizes, 1)
        gradient = np.where(violated_side != 0, bound_gradient, gradient)
        return _MeritPoint(x, merit, gradient * self.units)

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
        current = self._with_merit_gradient(x, self.merit(x))

        # This multiple of the identity gives the first step the length `_START_OFFSET`.
        inverse_hessian = np.eye(len(x)) * _START_OFFSET / (np.linalg.norm(current.gradient) or 1)

        while not self.monitor.has_ended:  # at its step limit at the latest
            accepted = self._line_search(current, -inverse_hessian @ current.gradient)
            if accepted is None:
                break

            s = (accepted.x - current.x) / np.where(self.units, self.units, 1)
            y = accepted.gradient - current.gradient
            projector = np.eye(len(x)) - np.outer(s, y) / (s @ y)
            inverse_hessian = projector @ inverse_hessian @ projector.T + np.outer(s, s) / (s @ y)

            current = accepted
            self.report_best_point(float(np.linalg.norm(current.gradient)))
        return float(np.nan_to_num(np.linalg.norm(current.gradient)))

    def _line_search(self, current: _MeritPoint, direction: np.ndarray) -> _MeritPoint | None:
        """Return a point along a direction in the scaled variables that meets the weak Wolfe conditions, or None.

        The function is the merit: the objective plus its penalties. `wolfe_line_search` chooses the step lengths, and
        calls `differentiate` only on a trial whose value it accepts.
        """
        slope = float(current.gradient @ direction)
        if not slope < 0:
            return None

        def evaluate(length: Scalar) -> tuple[tuple[np.ndarray, float, float], float, float]:
            """Return the trial (x, merit, length), its merit, and the change that the linear model predicts."""
            x = current.x + float(length) * direction * self.units
            merit = self.merit(x)
            return (x, merit, float(length)), merit, float(length) * slope

        def differentiate(trial: tuple[np.ndarray, float, float]) -> tuple[_MeritPoint, float]:
            """Return the trial point with its gradient, and the derivative there along the whole step."""
            x, merit, length = trial
            point = self._with_merit_gradient(x, merit)
            return point, length * float(point.gradient @ direction)

        point, has_succeeded = wolfe_line_search(
            None, current.merit, evaluate, differentiate, max_trials=_MAX_LINE_SEARCH_TRIALS, curvature=_WOLFE_CURVATURE
        )
        return point if has_succeeded else None


def nonsmooth_search(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> None:
    """Run BFGS on an exact penalty function from `x`, with restarts until it is feasible and stops improving.

    The `monitor` records the best point after each iteration and may end the run, in which case
    `search.report_best_point` returns True. After a round that ends infeasible, the penalties are raised.
    """
    monitor.may_stall = False  # the best value stagnates while the inverse Hessian learns the kinks
    search = _PenaltyBFGS(problem, x, monitor)
    gradient_norm = search.objective_change  # only an estimate, for the first report
    if search.report_best_point(gradient_norm):
        return

    for seed in range(_MAX_ROUNDS):
        previous_merit = search.best_merit
        gradient_norm = search.run_round(seed)
        if monitor.has_ended:
            return

        is_infeasible = problem.constraints is not None and problem.infeasibility(search.best_point) > _MAX_VIOLATION
        if is_infeasible:
            search.penalties = _PENALTY_GROWTH * search.penalties
            search.best_merit = search.merit(search.best_point)
        elif previous_merit - search.best_merit <= _MIN_ROUND_DECREASE * abs(previous_merit):
            break
    search.report_best_point(gradient_norm, done=True)
