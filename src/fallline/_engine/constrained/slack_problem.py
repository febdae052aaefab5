"""A constrained problem for the barrier method: min f with h(v) = 0 and bounds, in scaled variables v = (x, slacks)."""

from typing import NamedTuple

import numpy as np

from ..problem.active_set import variable_sizes_of
from ..problem.matrices import Matrix, dense, entries, is_dense, scaled, summed
from ..problem.problem import HostProblem, relative_violations_of

__all__ = ["DifferencedHessian", "Scaling", "SlackPoint", "SlackProblem", "choose_scaling"]

# relative distance; the rise over it exceeds the slope only within about this distance of a minimum
_PROBE_DISTANCE = 1e-2
_BOUND_PUSH = 1e-2  # κ₁ and κ₂ of Wächter and Biegler: the relative distance of a start from its bounds
_BARRIER_DAMPING = 1e-5  # their κ_d: a pull toward a bound that is alone, which the barrier would flee without end
_MAX_SECANT_ERROR = 1e-6  # relative; a Hessian by differences is hardly more accurate
_GRADIENT_ROUNDINGS = 10  # the rounding error of a gradient, in machine epsilons


class DifferencedHessian(NamedTuple):
    """The objective's Hessian at `x`, which has cost 2n gradients, and the scaled gradient there."""

    x: np.ndarray
    gradient: np.ndarray
    matrix: np.ndarray


class SlackPoint(NamedTuple):
    """v = (x, s) with f and h(v), and perhaps with the gradient by v and the Jacobian by x."""

    v: np.ndarray
    value: float
    violation: np.ndarray
    gradient: np.ndarray = np.zeros(0)
    jacobian: Matrix = np.zeros(0)

    @property
    def violation_norm(self) -> float:
        """θ, the 1-norm of the violation."""
        return float(np.abs(self.violation).sum())

    @property
    def is_finite(self) -> bool:
        """Whether values and derivatives are finite."""
        return bool(np.isfinite(self.value + self.violation_norm + self.gradient.sum() + entries(self.jacobian).sum()))


class Scaling(NamedTuple):
    """The unit of each variable, 0 for a fixed one, and the factors of the objective and of each constraint."""

    sizes: np.ndarray
    objective_factor: float
    constraint_factors: np.ndarray


def choose_scaling(problem: HostProblem, x: np.ndarray) -> Scaling:
    """Choose the scaling of the variables, the objective and the constraints for a barrier run from `x`.

    Each variable is divided by its size max(|xᵢ|, 1), or by the width of its bounds if that is smaller. The objective
    and the constraints are then multiplied by factors. These make the largest derivative about 10 for the objective,
    and about 1 for each constraint.
    """
    constraints = problem.constraints
    assert constraints is not None
    start = _move_off_bounds(problem, x)
    sizes = np.minimum(variable_sizes_of(start), problem.upper - problem.lower)

    # A derivative in the scaled variables is the change of a function when a variable moves by its size.
    objective_change = _estimate_objective_change(problem, start, sizes)

    scaled_jacobian = scaled(constraints.function.jacobian(start), right=sizes)
    largest_derivatives = np.nan_to_num(dense(abs(scaled_jacobian).max(axis=1)), posinf=0).ravel()

    # Each constraint is divided by its largest derivative, or by a hundredth of its violation if that is larger. No
    # scaled violation then starts above 100.
    constraint_divisors = np.fmax(largest_derivatives, 1e-2 * np.abs(constraints.excess(start)))
    return Scaling(
        sizes=sizes,
        objective_factor=10 / objective_change if objective_change > 0 else 1.0,
        constraint_factors=1 / np.where(constraint_divisors > 0, constraint_divisors, 1),
    )


def _estimate_objective_change(problem: HostProblem, x: np.ndarray, sizes: np.ndarray) -> float:
    """Estimate the largest change of the objective when one variable moves from `x` by its entry of `sizes`."""
    value, gradient = problem.objective.first_order(x)
    linear_change = float(np.max(np.abs(np.nan_to_num(gradient, posinf=0, neginf=0)) * sizes))

    # At a stationary point the gradient gives no scale. So the value itself, and its rise toward a pseudorandom point
    # nearby, set a lower limit. A constraint with `keep_feasible` may forbid evaluating that point.
    nearby = problem.clip_to_bounds(x + _PROBE_DISTANCE * sizes * np.cos(np.arange(len(x)) ** 2))
    rise = problem.value_if_allowed(nearby) - value
    finite_rise = abs(rise) if np.isfinite(rise) else 0.0
    min_change = max(1e-6 * abs(value), finite_rise) / len(x)
    return max(linear_change, min_change) if np.isfinite(value) else 1.0


def _move_off_bounds(problem: HostProblem, x: np.ndarray) -> np.ndarray:
    """The point strictly inside its bounds, as far as the constraints allow that must be kept feasible."""
    moved = _move_strictly_inside(x, problem.lower, problem.upper)
    nearer = (problem.clip_to_bounds(x + (moved - x) * 10.0**-k) for k in range(8))
    return next((point for point in nearer if problem.may_evaluate(point)), x)


def _move_strictly_inside(v: np.ndarray, lower: np.ndarray, upper: np.ndarray) -> np.ndarray:
    v = np.clip(v, lower, upper)
    margin = _BOUND_PUSH * np.minimum(upper - lower, variable_sizes_of(v))
    return np.clip(v, lower + margin, upper - margin)


class SlackProblem:
    """min f subject to h(v) = 0 and bounds of v = (x, s), with a slack s for each inequality.

    `bounds` are the lower and upper bounds of v, and `is_bounded` marks the finite ones; both have shape (2, len(v)).
    """

    def __init__(self, problem: HostProblem, scaling: Scaling):
        """Give each inequality a slack variable, and compute the bounds of the scaled variables v = (x, slacks)."""
        constraints = problem.constraints
        assert constraints is not None
        self.problem = problem
        self.constraints = constraints
        self.scaling = scaling
        self.n = len(problem.lower)
        self.last_hessian: DifferencedHessian | None = None

        inequality_indices = np.flatnonzero(constraints.lower_limits < constraints.upper_limits)
        self.inequality_indices = inequality_indices
        self._keep_feasible_slack_indices = np.flatnonzero(constraints.keep_feasible[inequality_indices])

        # A fixed variable has the size 0, and gets the unit 1. A slack has the factor of its constraint.
        self.units = np.where(scaling.sizes > 0, scaling.sizes, 1)
        slack_units = 1 / scaling.constraint_factors[inequality_indices]

        lower = np.concatenate([problem.lower, constraints.lower_limits[inequality_indices]])
        upper = np.concatenate([problem.upper, constraints.upper_limits[inequality_indices]])
        self.bounds = np.array([lower, upper]) / np.concatenate([self.units, slack_units])

        # Only the finite bounds of variables that are not fixed need a barrier.
        scaled_lower, scaled_upper = self.bounds
        self.is_bounded = np.isfinite(self.bounds) & (scaled_lower < scaled_upper)
        self.num_bounds = int(self.is_bounded.sum())

    def initial_variables(self, x: np.ndarray) -> np.ndarray:
        """v for a point, strictly inside all bounds."""
        x = _move_off_bounds(self.problem, x)
        (lower, upper) = self.bounds[:, self.n :]
        rows = (self.constraints.function.values(x) * self.scaling.constraint_factors)[self.inequality_indices]
        slacks = _move_strictly_inside(rows, lower, upper)
        slacks[self._keep_feasible_slack_indices] = np.clip(rows, lower + 1e-8, upper - 1e-8)[
            self._keep_feasible_slack_indices
        ]
        return np.concatenate([x / self.units, slacks])

    def to_user_point(self, v: np.ndarray) -> np.ndarray:
        """x in the user's units."""
        return self.problem.clip_to_bounds(v[: self.n] * self.units)

    def unscale_multipliers(self, multipliers: np.ndarray) -> np.ndarray:
        """The multipliers in the user's units."""
        return multipliers * self.scaling.constraint_factors / self.scaling.objective_factor

    def distances_to_bounds(self, v: np.ndarray) -> np.ndarray:
        """The distances to the lower and to the upper bounds; infinite where there is none."""
        return np.where(self.is_bounded, [v - self.bounds[0], self.bounds[1] - v], np.inf)

    def barrier_value(self, point: SlackPoint, barrier: float) -> float:
        """Return φ, the objective with its logarithmic barrier."""
        distances = self.distances_to_bounds(point.v)[self.is_bounded]
        return point.value - barrier * float(np.log(distances).sum())

    def barrier_gradient(self, v: np.ndarray, barrier: float) -> np.ndarray:
        """The gradient of the damped barrier terms (Wächter and Biegler, section 3.7)."""
        below, above = self.distances_to_bounds(v)
        return barrier * (1 / above - 1 / below + _BARRIER_DAMPING * (1.0 * self.is_bounded[0] - self.is_bounded[1]))

    def evaluate(self, v: np.ndarray) -> SlackPoint:
        """Evaluate the scaled objective and the scaled violations of the constraints at v = (x, slacks).

        The value is infinite if v is not finite, or if x violates a constraint with `keep_feasible`.
        """
        constraint_factors = self.scaling.constraint_factors
        if not np.isfinite(v).all():
            return SlackPoint(v, value=np.inf, violation=np.full(len(constraint_factors), np.inf))
        x = self.to_user_point(v)

        # One counter, stored on the objective, counts the calls of all functions.
        self.problem.objective.calls["constraint"] += 1
        constraint_values = self.constraints.function.values(x) * constraint_factors

        if self._keep_feasible_slack_indices.size > 0:
            v = self._reset_keep_feasible_slacks(v, constraint_values)

        # An equation must equal its lower limit, which is also its upper limit. An inequality must equal its slack.
        targets = self.constraints.lower_limits * constraint_factors
        targets[self.inequality_indices] = v[self.n :]

        may_evaluate_objective = self.problem.may_evaluate(x)
        value = self.scaling.objective_factor * self.problem.objective.value(x) if may_evaluate_objective else np.inf
        return SlackPoint(v, value, violation=constraint_values - targets)

    def _reset_keep_feasible_slacks(self, v: np.ndarray, constraint_values: np.ndarray) -> np.ndarray:
        """Return a copy of v in which the slack of each satisfied `keep_feasible` constraint equals its scaled value.

        The barrier on the slack then keeps the constraint itself inside its limits.
        """
        indices = self.n + self._keep_feasible_slack_indices
        exact_slacks = constraint_values[self.inequality_indices[self._keep_feasible_slack_indices]]
        lower, upper = self.bounds[:, indices]
        is_inside = (exact_slacks > lower) & (exact_slacks < upper)
        new_v = v.copy()
        new_v[indices] = np.where(is_inside, exact_slacks, v[indices])
        return new_v

    @property
    def has_linear_constraints(self) -> bool:
        """Whether all constraints are matrices, and may be violated on the way."""
        return self.constraints.function.is_linear and not self.constraints.keep_feasible.any()

    def with_derivatives(self, point: SlackPoint) -> SlackPoint:
        """The same point with its first derivatives."""
        x = self.to_user_point(point.v)
        (sizes, factor, rows) = self.scaling
        gradient = np.where(sizes > 0, self.problem.objective.gradient(x), 0) * factor * sizes
        jacobian = scaled(self.constraints.function.jacobian(x), rows, sizes)
        return point._replace(
            gradient=np.concatenate([gradient, np.zeros(len(self.inequality_indices))]), jacobian=jacobian
        )

    def constraint_gradient(self, point: SlackPoint, multipliers: np.ndarray) -> np.ndarray:
        """The gradient of λᵀh by v."""
        return np.concatenate([multipliers @ point.jacobian, -multipliers[self.inequality_indices]])

    def hessian(self, point: SlackPoint, multipliers: np.ndarray) -> Matrix:
        """The Hessian of the scaled Lagrangian by the scaled x, with 0 for entries that are not finite."""
        x = self.to_user_point(point.v)
        (sizes, factor, _) = self.scaling
        of_constraints = self.constraints.function.curvature(x, self.unscale_multipliers(multipliers))
        hessian = scaled(factor * summed([self._objective_hessian(point), of_constraints], self.n), sizes, sizes)
        np.nan_to_num(entries(hessian), copy=False, nan=0.0, posinf=0.0, neginf=0.0)
        return hessian

    def _objective_hessian(self, point: SlackPoint) -> Matrix:
        """Return the objective's Hessian by x. One by differences is kept while it predicts the gradient's change."""
        x = self.to_user_point(point.v)
        gradient = point.gradient[: self.n]
        if self.last_hessian is not None:
            last_x, last_gradient, matrix = self.last_hessian
            factors = self.scaling.objective_factor * self.scaling.sizes
            errors = gradient - last_gradient - factors * (matrix @ (x - last_x))
            terms = factors * (np.abs(matrix) @ np.abs(x - last_x))
            rounding_errors = _GRADIENT_ROUNDINGS * self.problem.machine_epsilon * np.abs(gradient)
            if np.all(np.abs(errors) <= _MAX_SECANT_ERROR * terms + rounding_errors):
                return matrix

        matrix = self.problem.objective.hessian(x)
        if self.problem.objective.function.uses_differences and is_dense(matrix):
            self.last_hessian = DifferencedHessian(x, gradient, matrix)
        return matrix

    def value_noise(self, point: SlackPoint) -> float:
        """The error of the scaled value beyond its own rounding."""
        return self.scaling.objective_factor * self.problem.objective.noise(self.to_user_point(point.v))

    def infeasibility(self, point: SlackPoint) -> float:
        """The largest violation, relative to the change of its constraint when each variable moves by its size."""
        x = self.to_user_point(point.v)
        jacobian = self.constraints.function.jacobian(x)
        violations = point.violation / self.scaling.constraint_factors

        # A constant constraint such as 0 ≥ 0 holds, although the barrier keeps its slack from ever reaching the limit.
        is_constant = abs(jacobian) @ np.ones(self.n) == 0
        if is_constant.any():
            violations = np.where(is_constant, self.constraints.excess(x), violations)
        return float(np.max(relative_violations_of(violations, jacobian, x)))

    def metrics_at(self, point: SlackPoint, dual_residual: np.ndarray) -> tuple[float, float, float]:
        """Value, stationarity and infeasibility in the user's units."""
        stationarity = np.linalg.norm(dual_residual[: self.n] / self.units) / self.scaling.objective_factor
        excess = self.constraints.excess(self.to_user_point(point.v))
        return point.value / self.scaling.objective_factor, float(stationarity), float(np.linalg.norm(excess))
