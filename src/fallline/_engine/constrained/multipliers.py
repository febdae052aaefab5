"""Lagrange multipliers at a point that comes without them, as in `certify`."""

from __future__ import annotations

import numpy as np

from ..loop import RunOptions, run_on_host
from ..problem.active_set import ActiveSetModel, snap_to_nearby_bounds, variable_sizes_of
from ..problem.functions import Function, Linear
from ..problem.matrices import Matrix, entries, plus_diagonal, scaled, submatrix, summed
from ..problem.objectives import Scalar
from ..problem.problem import Constraints, HostProblem
from .barrier import barrier_on_host

__all__ = ["estimate_multipliers", "move_onto_nearby_bounds", "refine_multipliers"]

_MAX_STEPS = 200  # a convex quadratic program takes a few dozen


def move_onto_nearby_bounds(problem: HostProblem, x: np.ndarray) -> np.ndarray:
    """The point on the bounds beside which a barrier method has left it, as far as the objective is defined there."""
    return problem.keep_if_defined(x, snap_to_nearby_bounds(problem, x)[0])


def estimate_multipliers(problem: HostProblem, x: np.ndarray, tolerance: float) -> np.ndarray:
    """Return the constraints' multipliers, of the right signs, that minimize the gradient of the Lagrangian at `x`.

    They are the multipliers of the projection of −∇f onto the linearized feasible cone: min ½‖d + ∇f‖² over the
    directions d that keep the bounds, and the constraints that are active within `tolerance`. The barrier method solves
    this at any size, also where constraints repeat each other. Inactive constraints get 0.
    """
    constraints = problem.constraints
    assert constraints is not None
    at_lower, at_upper = constraints.find_active_limits(x, tolerance)
    is_active = at_lower | at_upper
    jacobian = constraints.function.jacobian(x)
    multipliers = np.zeros(len(is_active))

    # Each entry of d is relative to the size of its variable.
    gradient = np.nan_to_num(problem.objective.gradient(x) * variable_sizes_of(x), posinf=0, neginf=0)
    normals = scaled(submatrix(jacobian, is_active, None), None, variable_sizes_of(x))
    gradient_size = float(np.max(np.abs(gradient)))
    if not (is_active.any() and gradient_size and np.isfinite(entries(normals)).all()):
        return multipliers

    # At a lower limit, d must not lower the constraint or the variable, and at an upper limit it must not raise it.
    cone = Constraints(
        Linear(normals),
        least=np.where(at_lower, 0, -np.inf)[is_active],
        most=np.where(at_upper, 0, np.inf)[is_active],
        kept=np.zeros(normals.shape[0], bool),
    )
    lower = np.where(x <= problem.lower, 0, -np.inf)
    upper = np.where(x >= problem.upper, 0, np.inf)
    origin = np.zeros(len(x))
    projection = HostProblem(Scalar(_HalfSquaredDistance(-gradient / gradient_size)), lower, upper, origin, cone)

    run = run_on_host("InteriorPoint", barrier_on_host, projection, origin, _MAX_STEPS, RunOptions(progress=False))
    assert run.multipliers is not None
    multipliers[is_active] = gradient_size * run.multipliers  # undoes the gradient's normalization
    return multipliers


def refine_multipliers(model: ActiveSetModel) -> np.ndarray | None:
    """Return the multipliers after Newton's step; None if there is no such step, or if an inequality's changes sign."""
    constraints = model.problem.constraints
    assert constraints is not None
    factor = (
        model.factorize_shifted(model.problem.rounding)
        if model.is_finite and model.num_free and model.num_active
        else None
    )
    if factor is None:
        return None
    refined = model.newton_step(factor)[1]
    changes_sign = (constraints.least < constraints.most) & (refined * model.multipliers < 0)
    return None if changes_sign.any() else refined


class _HalfSquaredDistance(Function):
    """½‖d − target‖²."""

    def __init__(self, target: np.ndarray):
        self.target = target

    def values(self, x: np.ndarray) -> np.ndarray:
        return np.array([np.sum((x - self.target) ** 2) / 2])

    def jacobian(self, x: np.ndarray) -> Matrix:
        return (x - self.target)[None]

    def curvature(self, x: np.ndarray, weights: np.ndarray, basis: np.ndarray | None = None) -> Matrix:
        return plus_diagonal(summed([], len(x)), weights[0])
