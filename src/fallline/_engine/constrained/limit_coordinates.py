"""Coordinates z in which independent active limits are axes: the first entries of z are their slacks.

The other entries are some of the user's variables, as in the simplex method. The objective's slopes along the first
axes are the multipliers, and the other axes are tangents. Errors are bounded entry by entry, so units do not matter.
"""

import dataclasses
import functools
from typing import cast

import numpy as np

from ..problem.derivative_errors import bound_gradient_error, bound_hessian_error, bound_jacobian_error
from ..problem.linearization import ActiveLimits, Linearization, keep_finite
from ..problem.matrices import dense, summed
from ..problem.problem import HostProblem

__all__ = ["LimitCoordinates", "choose_basis", "constraint_curvature"]

_MAX_CHORD_STEPS = 12  # back to the limits; each gains as many digits as the step is short
_NNLS_STEPS_PER_LIMIT = 100  # far more than the method of Lawson and Hanson takes


def constraint_curvature(problem: HostProblem, x: np.ndarray, multipliers: np.ndarray) -> np.ndarray:
    """Return the dense matrix Σ λᵢ ∇²cᵢ."""
    if problem.constraints is None or not multipliers.any():
        return np.zeros((len(x), len(x)))
    return dense(summed([problem.constraints.function.curvature(x, multipliers)], len(x)))


def choose_basis(limits: ActiveLimits, gradient: np.ndarray, rank_tolerance: float) -> tuple[ActiveLimits, np.ndarray]:
    """Choose linearly independent limits (bounds and constraints), and variables whose axes complete them to a basis.

    Equations are preferred, and then the limits with a positive multiplier for this `gradient`, which has the units of
    their normals. Return the chosen limits, and the indices of the variables.
    """
    from scipy.linalg import qr

    n = len(gradient)
    normals = limits.normals / np.linalg.norm(limits.normals, axis=1, keepdims=True)
    complement = np.eye(n)  # Its orthonormal columns span what the chosen rows do not.

    def take_independent(rows: np.ndarray, is_candidate: np.ndarray) -> np.ndarray:
        """Choose candidate rows that are independent of all rows chosen so far, and return their indices."""
        nonlocal complement
        projections = rows[is_candidate] @ complement
        if not projections.size:
            return np.zeros(0, int)
        q, r, pivots = cast("tuple[np.ndarray, ...]", qr(projections.T, pivoting=True))
        rank = np.count_nonzero(np.abs(r.diagonal()) > rank_tolerance)
        complement = complement @ q[:, rank:]
        return np.flatnonzero(is_candidate)[pivots[:rank]]

    equations = take_independent(normals, limits.is_equation)
    has_multiplier = _find_supporting_normals(normals @ complement, gradient @ complement, rank_tolerance)
    with_multiplier = take_independent(normals, has_multiplier)
    without_multiplier = take_independent(normals, ~has_multiplier)
    variables = take_independent(np.eye(n), np.ones(n, bool))
    return limits.select(np.concatenate([equations, with_multiplier, without_multiplier])), variables


def _find_supporting_normals(normals: np.ndarray, gradient: np.ndarray, rank_tolerance: float) -> np.ndarray:
    """Return the mask of the rows that have a positive weight in the nonnegative fit of the `gradient`."""
    from scipy.optimize import nnls

    is_used = np.linalg.norm(normals, axis=1) > rank_tolerance
    weights = np.zeros(len(normals))
    if is_used.any() and gradient.any():
        # Nearly dependent normals would fit the gradient with huge weights, so the fit keeps to their numerical span.
        _, singular_values, right = np.linalg.svd(normals[is_used], full_matrices=False)
        span = right[singular_values > rank_tolerance]
        target = span @ gradient / np.abs(gradient).max()
        weights[is_used], _ = nnls(span @ normals[is_used].T, target, maxiter=_NNLS_STEPS_PER_LIMIT * len(normals))
    return weights > 0


@dataclasses.dataclass(eq=False)
class LimitCoordinates:
    """The derivatives at a `point` with respect to the slacks of independent `limits`, and to some `variables`.

    **Attributes:**
    - `normals`: the gradients of the coordinates, as rows. The columns of its inverse, `axes`, are dx/dz.
    - `slopes`: the objective's gradient in z.
    - `multipliers`: the vector λ of the Lagrangian f + λᵀc, with an entry for every constraint.
    """

    problem: HostProblem
    point: Linearization
    objective_hessian: np.ndarray
    limits: ActiveLimits
    variables: np.ndarray
    lengths: np.ndarray

    def __post_init__(self) -> None:
        """Form dz/dx for the coordinates z = (slacks of the `limits`, x[`variables`]), and invert it."""
        point, limits, lengths = self.point, self.limits, self.lengths
        self.num_limits = len(limits.indices)

        identity = np.eye(len(point.x))
        limit_normals = np.vstack([identity, dense(point.jacobian)])[limits.indices] * limits.signs[:, None]
        self.normals = np.vstack([limit_normals, identity[self.variables]])

        # For an accurate inverse, the columns are scaled by the variables' `lengths`, and the rows to unit norm.
        row_norms = np.linalg.norm(self.normals * lengths, axis=1)
        self.axes = lengths[:, None] * np.linalg.inv(self.normals * lengths / row_norms[:, None]) / row_norms
        self.slopes = point.gradient @ self.axes
        self.multipliers = self.to_multipliers(self.slopes)

    def to_multipliers(self, slopes: np.ndarray) -> np.ndarray:
        """Return the multipliers of all constraints that belong to these `slopes` in z."""
        m, n = self.point.jacobian.shape
        multipliers = np.zeros(n + m)
        multipliers[self.limits.indices] = -self.limits.signs * slopes[: self.num_limits]
        return multipliers[n:]

    def slacks_at(self, x: np.ndarray) -> np.ndarray:
        """Return the slacks of the independent limits at another point."""
        problem = self.problem
        below, above = x - problem.lower, problem.upper - x
        if problem.constraints is not None:
            values = problem.constraints.function.values(x)
            below = np.concatenate([below, values - problem.constraints.lower_limits])
            above = np.concatenate([above, problem.constraints.upper_limits - values])
        return np.where(self.limits.signs > 0, below[self.limits.indices], above[self.limits.indices])

    def move(self, step: np.ndarray) -> np.ndarray:
        """Return the point whose coordinates z differ by `step`. Curved limits are followed by the chord method."""
        k = self.num_limits
        x = self.problem.clip_to_bounds(self.point.x + self.axes @ step)
        target_slacks = self.slacks + step[:k]
        previous_size = np.inf
        for _ in range(_MAX_CHORD_STEPS):
            correction = self.axes[:, :k] @ (target_slacks - self.slacks_at(x))
            size = np.linalg.norm(correction / self.lengths)
            if not 0 < size < previous_size:
                break
            x = self.problem.clip_to_bounds(x + correction)
            previous_size = size
        return x

    @functools.cached_property
    def slacks(self) -> np.ndarray:
        """The slacks of the independent limits at the point."""
        return self.slacks_at(self.point.x)

    @functools.cached_property
    def constraint_hessian(self) -> np.ndarray:
        """Σ λᵢ ∇²cᵢ, in the user's variables."""
        return constraint_curvature(self.problem, self.point.x, self.multipliers)

    @functools.cached_property
    def hessian(self) -> np.ndarray:
        """The Lagrangian's Hessian along the axes. Terms that are not finite show only in `hessian_errors`."""
        return self.axes.T @ keep_finite(self.objective_hessian + self.constraint_hessian) @ self.axes

    @functools.cached_property
    def hessian_terms(self) -> np.ndarray:
        """|∇²f| + |Σ λᵢ ∇²cᵢ|, in the user's variables."""
        return np.abs(self.objective_hessian) + np.abs(self.constraint_hessian)

    @functools.cached_property
    def _axis_errors(self) -> np.ndarray:
        """Entry (i, j) bounds how far a unit step along axis j changes coordinate i by mistake."""
        n = len(self.axes)
        errors_of_all = np.vstack([np.zeros((n, n)), bound_jacobian_error(self.problem, self.point)])
        normal_errors = errors_of_all[np.concatenate([self.limits.indices, self.variables])]
        return normal_errors @ np.abs(self.axes) + 2 * np.abs(self.normals @ self.axes - np.eye(n))

    @functools.cached_property
    def slope_errors(self) -> np.ndarray:
        """A bound on the error of each of the `slopes`."""
        gradient_error = bound_gradient_error(self.problem, self.point, keep_finite(self.hessian_terms))
        return gradient_error @ np.abs(self.axes) + np.abs(self.slopes) @ self._axis_errors

    @functools.cached_property
    def hessian_errors(self) -> np.ndarray:
        """An entrywise bound on the error of `hessian` = AᵀHA, with the axes A and the Lagrangian's Hessian H."""
        problem, x, axes = self.problem, self.point.x, self.axes
        derivative_errors = bound_hessian_error(problem, self.point, self.multipliers, self.hessian_terms)
        from_derivatives = np.abs(axes).T @ derivative_errors @ np.abs(axes)

        # Errors δλ of the multipliers change H by Σ δλᵢ ∇²cᵢ. Unequal weights keep two of these terms from canceling.
        unequal_weights = np.linspace(1, 2, len(x))
        multiplier_errors = self.to_multipliers(self.slope_errors * unequal_weights)
        from_multipliers = np.abs(axes.T @ constraint_curvature(problem, x, multiplier_errors) @ axes)

        from_axes = np.abs(self.hessian) @ self._axis_errors
        return from_derivatives + from_multipliers + from_axes + from_axes.T
