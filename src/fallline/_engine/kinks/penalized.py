"""Terms that a stage of the method of multipliers adds to its objective: for constraints, and a proximal one.

Constraints get the augmented Lagrangian. A barrier method cannot start from the end of the stage before, and its line
search fails in narrow relaxations.
"""

import dataclasses
from collections.abc import Callable

import numpy as np

from ..problem.functions import Function
from ..problem.matrices import Matrix, plus_diagonal, scaled, summed
from ..problem.objectives import Scalar
from ..problem.problem import Constraints, HostProblem

__all__ = ["AugmentedLagrangian", "add_proximal_term", "move_constraints_to_objective"]


class AugmentedLagrangian(Function):
    """The augmented Lagrangian f + Σ (ŷ² − y²) / (2ρ) of constraints c with limits (Rockafellar 1973).

    y are the multipliers and ρ the penalties. ŷ = ρ (v − P(v)), where v = c + y/ρ and P projects onto the limits.
    """

    has_hessian_jumps = True

    def __init__(self, objective: Scalar, constraints: Constraints, multipliers: np.ndarray, penalties: np.ndarray):
        self.objective = objective
        self.constraints = constraints
        self.multipliers = multipliers
        self.penalties = penalties

    def updated_multipliers(self, x: np.ndarray) -> np.ndarray:
        """Return ŷ, the first-order update of the multipliers at `x`."""
        rows = self.constraints.function.values(x)
        lower, upper = self.constraints.lower_limits, self.constraints.upper_limits
        limits = np.clip(rows + self.multipliers / self.penalties, lower, upper)
        is_active = (limits == lower) | (limits == upper) | np.isnan(rows)
        return np.where(is_active, self.multipliers + self.penalties * (rows - limits), 0)

    def values(self, x: np.ndarray) -> np.ndarray:
        updated = self.updated_multipliers(x)
        terms = (updated - self.multipliers) * (updated + self.multipliers) / (2 * self.penalties)
        return np.array([self.objective.uncounted_value(x) + terms.sum()])

    def jacobian(self, x: np.ndarray) -> Matrix:
        jacobian = self.constraints.function.jacobian(x)
        return (self.objective.gradient(x) + self.updated_multipliers(x) @ jacobian)[None]

    def value_and_gradient(self, x: np.ndarray) -> tuple[float, np.ndarray]:
        """Return the value and the gradient, from one product with the constraints' Jacobian and no matrix."""
        gradient = self.objective.gradient(x)
        multipliers = self.updated_multipliers(x)
        if multipliers.any() and np.isfinite(multipliers).all():
            gradient = gradient + self.constraints.function.pull_back(x, multipliers)
        return float(self.values(x)[0]), gradient

    def _active_penalties(self, x: np.ndarray) -> np.ndarray:
        """Return the penalties, with 0 for the inactive inequalities."""
        is_equation = self.constraints.lower_limits == self.constraints.upper_limits
        return np.where(is_equation | (self.updated_multipliers(x) != 0), self.penalties, 0)

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        jacobian = self.constraints.function.jacobian(x)
        of_penalty = jacobian.T @ scaled(jacobian, self._active_penalties(x))
        of_constraints = self.constraints.function.curvature(x, self.updated_multipliers(x))
        return weights[0] * summed([self.objective.hessian(x), of_constraints, of_penalty], len(x))

    def products(self, x: np.ndarray, weights: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        jacobian = self.constraints.function.jacobian(x)
        penalties = self._active_penalties(x)
        of_objective = self.objective.products(x)
        of_constraints = self.constraints.function.products(x, self.updated_multipliers(x))
        return lambda v: weights[0] * (of_objective(v) + of_constraints(v) + (penalties * (jacobian @ v)) @ jacobian)

    def has_matrices(self, x: np.ndarray) -> bool:
        return self.objective.function.has_matrices(x) and self.constraints.function.has_matrices(x)

    def noise(self, x: np.ndarray) -> float:
        """The rounding errors of the constraints count by their multipliers."""
        function = self.constraints.function
        multipliers = np.abs(self.updated_multipliers(x))
        terms = abs(function.jacobian(x)) @ np.abs(x) + np.abs(function.values(x))
        return self.objective.noise(x) + np.finfo(float).eps * float(multipliers @ terms)


class _ProximalObjective(Function):
    """f + ½ Σ γ (x − center)²."""

    has_hessian_jumps = True

    def __init__(self, objective: Scalar, center: np.ndarray, stiffness: np.ndarray):
        self.objective = objective
        self.center = center
        self.stiffness = stiffness

    def values(self, x: np.ndarray) -> np.ndarray:
        return np.array([self.objective.uncounted_value(x) + self.stiffness @ (x - self.center) ** 2 / 2])

    def jacobian(self, x: np.ndarray) -> Matrix:
        return (self.objective.gradient(x) + self.stiffness * (x - self.center))[None]

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        return weights[0] * plus_diagonal(self.objective.hessian(x), self.stiffness)

    def products(self, x: np.ndarray, weights: np.ndarray) -> Callable[[np.ndarray], np.ndarray]:
        product = self.objective.products(x)
        return lambda v: weights[0] * (product(v) + self.stiffness * v)

    def has_matrices(self, x: np.ndarray) -> bool:
        return self.objective.function.has_matrices(x)

    def noise(self, x: np.ndarray) -> float:
        return self.objective.noise(x)


def add_proximal_term(problem: HostProblem, center: np.ndarray, stiffness: np.ndarray) -> HostProblem:
    """The problem with a proximal term, unless its stiffness is 0."""
    if not stiffness.any():
        return problem
    return problem.with_objective(Scalar(_ProximalObjective(problem.objective, center, stiffness)))


def move_constraints_to_objective(problem: HostProblem, multipliers: np.ndarray, penalties: np.ndarray) -> HostProblem:
    """The problem with its constraints in an `AugmentedLagrangian`; one without constraints stays as it is."""
    if problem.constraints is None:
        return problem
    function = AugmentedLagrangian(problem.objective, problem.constraints, multipliers, penalties)
    return dataclasses.replace(problem.with_objective(Scalar(function)), constraints=None, lower_bound=None)
