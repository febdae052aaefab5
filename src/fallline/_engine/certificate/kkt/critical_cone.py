"""`CriticalCone`: the feasible directions from a stationary point along which the value has no proved slope."""

from __future__ import annotations

import functools

import numpy as np

from ...constrained.limit_coordinates import LimitCoordinates, choose_basis, constraint_curvature
from ...problem.derivative_errors import bound_gradient_error, bound_jacobian_error
from ...problem.linearization import ActiveLimits, Linearization, keep_finite, linearize
from ...problem.matrices import dense, equilibrated, scaled
from ...problem.problem import HostProblem
from ...rounding import POINT_ERROR_IN_EPSILONS
from ..rule import default_tolerance
from .cones import CurvatureRay, find_implicit_equations, find_min_curvature_in_cone, null_space

__all__ = ["CriticalCone", "build_critical_cone"]

_STEP_MARGIN = 2  # on Newton's step, which covers at least half of the distance to the solution (Kantorovich)
_MAX_ANGLE = 0.02  # by which the errors of a Hessian may turn its eigenvector out of the cone
_ERROR_FLOOR_FACTOR = 10  # no coordinate is scaled up so far that its errors exceed a tenth of the typical curvature


def build_critical_cone(
    problem: HostProblem, point: Linearization, multipliers: np.ndarray, is_held: np.ndarray
) -> CriticalCone | None:
    """Return the cone at a point with approximate `multipliers`, or None if the error of a derivative is not finite.

    The limits that `is_held` marks count as active, although a barrier method may have ended beside them.
    """
    objective_hessian = dense(problem.objective.hessian(point.x))
    hessian_terms = keep_finite(np.abs(objective_hessian) + np.abs(constraint_curvature(problem, point.x, multipliers)))
    gradient_error = bound_gradient_error(problem, point, hessian_terms)
    jacobian_error = bound_jacobian_error(problem, point)
    if not np.isfinite(gradient_error.sum() + jacobian_error.sum()):
        return None

    # A derivative that is only an error would give its variable a huge length.
    jacobian = dense(point.jacobian)
    cleaned = point._replace(
        gradient=np.where(np.abs(point.gradient) > gradient_error, point.gradient, 0),
        jacobian=np.where(np.abs(jacobian) > jacobian_error, jacobian, 0),
    )
    lengths = cleaned.choose_lengths_with_curvature(hessian_terms)
    tolerance = default_tolerance(problem.machine_epsilon)
    limits = point.find_active_limits(lengths, tolerance, is_held)
    has_normal = np.append(np.ones(len(lengths), bool), cleaned.jacobian.any(axis=1))
    limits = limits.select(has_normal[limits.indices])
    basis, variables = choose_basis(limits, cleaned.gradient * lengths, tolerance)
    return CriticalCone(LimitCoordinates(problem, point, objective_hessian, basis, variables, lengths), limits)


class CriticalCone:
    """The directions z in the span of the columns of `span` with `sides @ z ≥ 0`, in some `coordinates`.

    `newton_step` leads onto the active limits, and to the stationary point along them. `is_binding` marks the
    coordinates of equations, and of limits whose multipliers exceed their errors at both ends of that step.
    """

    def __init__(self, coordinates: LimitCoordinates, limits: ActiveLimits):
        self.coordinates = coordinates
        k = coordinates.num_limits
        hessian, slopes, errors = coordinates.hessian, coordinates.slopes, coordinates.slope_errors

        scales = equilibrated(hessian[k:, k:])
        inverse = scaled(np.linalg.pinv(scaled(hessian[k:, k:], scales, scales), hermitian=True), scales, scales)
        tangent_step = inverse @ (hessian[k:, :k] @ coordinates.slacks - slopes[k:])
        self.newton_step = np.concatenate([-coordinates.slacks, tangent_step])

        change_along_step = _STEP_MARGIN * np.abs(hessian[:k] @ self.newton_step)
        multiplier_errors = errors[:k] + np.abs(hessian[:k, k:] @ inverse) @ errors[k:] + change_along_step
        self.is_binding = np.zeros(len(slopes), bool)
        self.is_binding[:k] = coordinates.limits.is_equation | (slopes[:k] > multiplier_errors)
        self.span, self.sides = self._restrict_to_feasible(limits.normals[~limits.is_equation])

    def _restrict_to_feasible(self, normals: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the span and the sides of the cone, given the `normals` of all active inequalities."""
        coordinates = self.coordinates
        is_free = ~self.is_binding
        axes = coordinates.axes / coordinates.lengths[:, None]
        axis_norms = np.linalg.norm(axes, axis=0)
        cosines = normals @ axes / np.outer(np.linalg.norm(normals, axis=1), axis_norms)
        is_nonzero = is_free & (np.abs(cosines) > default_tolerance(coordinates.problem.machine_epsilon))
        sides = np.where(is_nonzero, cosines, 0)[is_nonzero.any(axis=1)]

        # Sides that oppose each other cannot be left, as at a degenerate vertex.
        is_equation = find_implicit_equations(sides)
        span = np.diag(1 / axis_norms)[:, is_free] @ null_space(sides[is_equation][:, is_free])
        return span, sides[~is_equation] * axis_norms

    @property
    def dimension(self) -> int:
        """The dimension of the cone's span, which is 0 at a vertex."""
        return self.span.shape[1]

    @functools.cached_property
    def scales(self) -> np.ndarray:
        """The steps in z over which the curvature is about 1, and 0 for the binding coordinates."""
        coordinates = self.coordinates
        is_free = ~self.is_binding
        lengths = is_free / np.linalg.norm(coordinates.axes / coordinates.lengths[:, None], axis=0)
        magnitudes = np.abs(coordinates.hessian) + _ERROR_FLOOR_FACTOR * coordinates.hessian_errors
        if magnitudes.diagonal()[is_free].all():
            return is_free / np.sqrt(np.where(is_free, magnitudes.diagonal(), 1))
        return lengths * equilibrated(scaled(magnitudes, lengths, lengths))

    def contains(self, direction: np.ndarray) -> bool:
        """Return whether a unit vector of the span, in units of `scales`, is within about a degree of the cone."""
        sides = self.sides * self.scales
        return bool(np.all(sides @ direction >= -_MAX_ANGLE * np.linalg.norm(sides, axis=1)))

    def find_lowest_ray(self, hessian_errors: np.ndarray, threshold: float) -> CurvatureRay:
        """Return the least curvature on the cone, less its error, or a lower bound on it if that exceeds `threshold`.

        The direction is in units of `scales`. By Gershgorin's theorem, the row sums of the errors bound their effect.
        """
        scales = self.scales
        row_errors = scaled(hessian_errors, scales, scales).sum(axis=1)
        hessian = scaled(self.coordinates.hessian, scales, scales) - np.diag(row_errors)
        basis, _ = np.linalg.qr(self.span / np.where(scales > 0, scales, np.inf)[:, None])
        return find_min_curvature_in_cone(hessian, self.sides * scales, basis, threshold)

    @functools.cached_property
    def downhill_slopes(self) -> np.ndarray:
        """The negative parts of the multipliers after Newton's step, and what is left of the slopes along tangents."""
        coordinates = self.coordinates
        slopes = coordinates.slopes + coordinates.hessian @ self.newton_step
        is_tangent = np.arange(len(slopes)) >= coordinates.num_limits
        return np.where(~self.is_binding & (is_tangent | (slopes < 0)), slopes, 0)

    def bound_step_to_minimum(self, min_curvature: float) -> np.ndarray:
        """Return Newton's step in z, lengthened by as much as the remaining slopes and all errors may move its end."""
        coordinates = self.coordinates
        slopes = np.abs(self.downhill_slopes) + coordinates.slope_errors
        rounding = POINT_ERROR_IN_EPSILONS * coordinates.problem.machine_epsilon * np.abs(coordinates.point.x)
        uncertainty = self.scales**2 * slopes / min_curvature + np.abs(coordinates.normals) @ rounding
        is_tangent = np.arange(len(slopes)) >= coordinates.num_limits
        return self.newton_step + np.where(is_tangent & (self.newton_step < 0), -uncertainty, uncertainty)

    def measure_hessian_change(self, step: np.ndarray) -> np.ndarray:
        """Return the change of each entry of the Hessian in z over a `step`, in which axes and multipliers follow."""
        old = self.coordinates
        problem = old.problem
        x = problem.clip_to_bounds(old.point.x + old.axes @ step)
        point = linearize(problem, x, problem.objective.gradient(x), jacobian=None)
        hessian = dense(problem.objective.hessian(x))
        new = LimitCoordinates(problem, point, hessian, old.limits, old.variables, old.lengths)
        return np.abs(new.hessian - old.hessian)
