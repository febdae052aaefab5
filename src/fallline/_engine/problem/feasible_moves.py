"""`FeasibleMoves`: the straight moves from a point that violate its constraints no further."""

import functools

import numpy as np

from ..rounding import SUM_ERROR_IN_EPSILONS
from .matrices import Matrix, submatrix
from .problem import HostProblem

__all__ = ["FeasibleMoves"]

_MAX_PROJECTION_STEPS = 30  # of LSQR; the equations that identify a model are few or orthogonal, and take far fewer
_MIN_TANGENT_FRACTION = 0.1  # of a direction's norm; a smaller tangent part no longer resembles the direction


class FeasibleMoves:
    """The moves from the point `x` of a `problem`. Without constraints, all moves are feasible."""

    def __init__(self, problem: HostProblem, x: np.ndarray):
        self.problem = problem
        self.x = x

    def may_reach(self, point: np.ndarray) -> bool:
        """Return whether `point` violates no constraint more than `x` does, up to the rounding errors at `x`."""
        constraints = self.problem.constraints
        return constraints is None or bool(np.all(np.abs(constraints.excess(point)) <= self._max_violations))

    def value_if_feasible(self, point: np.ndarray) -> float:
        """Clip a `point` to the bounds. Return the value there if a move may reach it, and otherwise NaN."""
        point = self.problem.clip_to_bounds(point)
        return self.problem.objective.value(point) if self.may_reach(point) else np.nan

    def make_tangent(self, direction: np.ndarray) -> np.ndarray:
        """Project a direction onto the tangent space of the equations, or return 0 if it is nearly normal to it.

        The projection of d is d − J⁺Jd, for the Jacobian J of the equality constraints. The first attempt changes only
        the nonzero entries of d. If too little of d remains, the second attempt may change all entries.
        """
        constraints = self.problem.constraints
        if constraints is None or not direction.any():
            return direction
        from scipy.sparse.linalg import lsqr

        is_equation = constraints.lower_limits == constraints.upper_limits
        nonzero_entries = direction != 0
        all_entries = np.ones(len(direction), bool)
        for may_move in (nonzero_entries, all_entries):
            normals = submatrix(self._jacobian, is_equation, may_move)
            rates = normals @ direction[may_move]
            normal_part, *_ = lsqr(normals, rates, atol=0, btol=0, iter_lim=_MAX_PROJECTION_STEPS)
            tangent = direction.copy()
            tangent[may_move] -= normal_part
            if np.linalg.norm(tangent) > _MIN_TANGENT_FRACTION * np.linalg.norm(direction):
                return tangent
        return np.zeros(len(direction))

    @functools.cached_property
    def _jacobian(self) -> Matrix:
        assert self.problem.constraints is not None
        return self.problem.constraints.function.jacobian(self.x)

    @functools.cached_property
    def _max_violations(self) -> np.ndarray:
        assert self.problem.constraints is not None
        term_sizes = abs(self._jacobian) @ np.abs(self.x)
        rounding_errors = SUM_ERROR_IN_EPSILONS * self.problem.machine_epsilon * term_sizes
        return np.abs(self.problem.constraints.excess(self.x)) + rounding_errors
