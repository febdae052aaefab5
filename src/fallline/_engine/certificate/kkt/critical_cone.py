"""`CriticalCone`: the feasible directions from a stationary point along which the value has no proved slope."""

import functools

import numpy as np

from ...constrained.limit_coordinates import LimitCoordinates, choose_basis, constraint_curvature
from ...problem.derivative_errors import bound_gradient_error, bound_jacobian_error
from ...problem.linearization import ActiveLimits, Linearization, keep_finite, linearize
from ...problem.matrices import dense, equilibrated, scaled
from ...problem.problem import HostProblem
from ...rounding import POINT_ERROR_IN_EPSILONS
from .cones import CurvatureRay, find_implicit_equations, find_min_curvature_in_cone, null_space

__all__ = ["CriticalCone", "build_critical_cone"]

_STEP_MARGIN = 2  # on Newton's step, which covers at least half of the distance to the solution (Kantorovich)
_MAX_ANGLE = 0.02  # by which the errors of a Hessian may turn its eigenvector out of the cone
_ERROR_FLOOR_FACTOR = 10  # no coordinate is scaled up so far that its errors exceed a tenth of the typical curvature


def build_critical_cone(
    problem: HostProblem, point: Linearization, multipliers: np.ndarray, is_held: np.ndarray
) -> CriticalCone | None:
    """Find the active limits (bounds and constraints) at a point, and return their critical cone.

    The `multipliers` of the constraints may be approximate. The limits that `is_held` marks count as active, although a
    barrier method may have ended beside them. Return None if the error of a derivative is not finite.
    """
    objective_hessian = dense(problem.objective.hessian(point.x))
    hessian_terms = keep_finite(np.abs(objective_hessian) + np.abs(constraint_curvature(problem, point.x, multipliers)))
    gradient_error = bound_gradient_error(problem, point, hessian_terms)
    jacobian_error = bound_jacobian_error(problem, point)
    if not np.isfinite(gradient_error.sum() + jacobian_error.sum()):
        return None

    # Each variable gets a length scale from its derivatives. One that is only an error would give a huge length.
    jacobian = dense(point.jacobian)
    denoised = point._replace(
        gradient=np.where(np.abs(point.gradient) > gradient_error, point.gradient, 0),
        jacobian=np.where(np.abs(jacobian) > jacobian_error, jacobian, 0),
    )
    lengths = denoised.choose_lengths_with_curvature(hessian_terms)

    # A constraint whose gradient is 0 restricts no direction. The limits are numbered with the bounds first.
    tolerance = problem.tolerance
    has_gradient = np.append(np.ones(len(lengths), bool), denoised.jacobian.any(axis=1))
    active_limits = point.find_active_limits(lengths, tolerance, is_held)
    active_limits = active_limits.select(has_gradient[active_limits.indices])

    independent_limits, free_variables = choose_basis(active_limits, denoised.gradient * lengths, tolerance)
    coordinates = LimitCoordinates(problem, point, objective_hessian, independent_limits, free_variables, lengths)
    cone = CriticalCone(coordinates, active_limits)

    # In tiny units, a distant limit can be held by a multiplier of rounding size. It must not narrow the cone.
    is_wrongly_held = is_held.copy()
    is_wrongly_held[independent_limits.indices[cone.is_binding[~cone.is_tangent]]] = False
    is_wrongly_held[point.find_active_limits(lengths, tolerance**0.5).indices] = False
    if is_wrongly_held.any():
        return build_critical_cone(problem, point, multipliers, is_held & ~is_wrongly_held)
    return cone


class CriticalCone:
    """The directions z in the span of the columns of `span` with `sides @ z ≥ 0`, in some `coordinates`."""

    def __init__(self, coordinates: LimitCoordinates, limits: ActiveLimits):
        """Find Newton's step, and the binding limits: the equations, and those whose multipliers exceed their errors.

        The coordinates are z = (s, t): the slacks s of k independent limits, and tangents t. The gradient in z is
        g = (gₛ, gₜ), where gₛ are the multipliers. With the Hessian H, Newton's step onto and along the limits is

            Δs = −s,    Δt = Hₜₜ⁻¹ (Hₜₛ s − gₜ).
        """
        self.coordinates = coordinates
        k = coordinates.num_limits
        hessian, slopes, errors = coordinates.hessian, coordinates.slopes, coordinates.slope_errors

        scales = equilibrated(hessian[k:, k:])  # so that the cutoff of the pseudoinverse does not depend on units
        scaled_inverse = np.linalg.pinv(scaled(hessian[k:, k:], scales, scales), hermitian=True)
        inverse = scaled(scaled_inverse, scales, scales)
        tangent_step = inverse @ (hessian[k:, :k] @ coordinates.slacks - slopes[k:])
        self.newton_step = np.concatenate([-coordinates.slacks, tangent_step])

        # The multipliers change along that step, and an error e of gₜ changes them by Hₛₜ Hₜₜ⁻¹ e.
        change_along_step = _STEP_MARGIN * np.abs(hessian[:k] @ self.newton_step)
        multiplier_errors = errors[:k] + np.abs(hessian[:k, k:] @ inverse) @ errors[k:] + change_along_step
        self.is_tangent = np.arange(len(slopes)) >= k
        self.is_binding = np.zeros(len(slopes), bool)
        self.is_binding[:k] = coordinates.limits.is_equation | (slopes[:k] > multiplier_errors)

        self.span, self.sides = self._restrict_to_feasible(limits.normals[~limits.is_equation])
        self.dimension = self.span.shape[1]
        self.is_subspace = len(self.sides) == 0

    def _restrict_to_feasible(self, normals: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return a basis of the cone's span as columns, and the rows A of its inequalities A z ≥ 0.

        The rows of `normals` are the gradients of all active inequalities, with respect to x / `coordinates.lengths`.
        """
        coordinates = self.coordinates
        is_free = ~self.is_binding

        # Along axes of unit length, the entries of A are cosines, so one threshold tells which of them are 0.
        axes = coordinates.axes / coordinates.lengths[:, None]
        axis_norms = np.linalg.norm(axes, axis=0)
        cosines = normals @ axes / np.outer(np.linalg.norm(normals, axis=1), axis_norms)
        is_nonzero = is_free & (np.abs(cosines) > coordinates.problem.tolerance)
        rows = np.where(is_nonzero, cosines, 0)[is_nonzero.any(axis=1)]

        # Inequalities that oppose each other, such as z₁ ≥ 0 and −z₁ ≥ 0, act as equations.
        is_equation = find_implicit_equations(rows)
        free_unit_axes = np.diag(1 / axis_norms)[:, is_free]
        return free_unit_axes @ null_space(rows[is_equation][:, is_free]), rows[~is_equation] * axis_norms

    @functools.cached_property
    def scales(self) -> np.ndarray:
        """For each coordinate, the step over which its curvature is about 1; or 0 if a binding limit fixes it."""
        coordinates = self.coordinates
        is_free = ~self.is_binding
        magnitudes = np.abs(coordinates.hessian) + _ERROR_FLOOR_FACTOR * coordinates.hessian_errors
        curvatures = np.where(is_free, magnitudes.diagonal(), np.inf)
        if curvatures.all():
            return 1 / np.sqrt(curvatures)

        # With a 0 on the diagonal, whole rows are equilibrated, starting from steps of the same relative length in x.
        unit_steps = is_free / np.linalg.norm(coordinates.axes / coordinates.lengths[:, None], axis=0)
        return unit_steps * equilibrated(scaled(magnitudes, unit_steps, unit_steps))

    def contains(self, direction: np.ndarray) -> bool:
        """Return whether a unit vector of the span, in units of `scales`, is within about a degree of the cone."""
        inward_normals = self.sides * self.scales
        return bool(np.all(inward_normals @ direction >= -_MAX_ANGLE * np.linalg.norm(inward_normals, axis=1)))

    def find_lowest_ray(self, errors: np.ndarray, threshold: float, *, is_upper_bound: bool = False) -> CurvatureRay:
        """Bound the least curvature on the cone from below or above, given the `errors` of the Hessian's entries.

        Return it with its direction, in units of `scales`. A curvature above `threshold` is not computed exactly.
        """
        scales = self.scales

        # By Gershgorin's theorem, the matrix of errors lies between ± the diagonal matrix of its row sums.
        shift = np.diag(scaled(errors, scales, scales).sum(axis=1))
        hessian = scaled(self.coordinates.hessian, scales, scales) + (shift if is_upper_bound else -shift)
        basis, _ = np.linalg.qr(self.span / np.where(scales > 0, scales, np.inf)[:, None])
        return find_min_curvature_in_cone(hessian, self.sides * scales, basis, threshold)

    @functools.cached_property
    def slopes_after_step(self) -> np.ndarray:
        """The magnitudes of the slopes after Newton's step that can still lower the value, and 0 for the others."""
        slopes = self.coordinates.slopes + self.coordinates.hessian @ self.newton_step
        can_descend = self.is_tangent | (slopes < 0)  # The other coordinates are slacks, which can only grow.
        return np.where(can_descend & ~self.is_binding, np.abs(slopes), 0)

    def predict_decrease(self) -> float:
        """Bound the decrease from slopes beyond their errors: along Newton's step, and then off the active limits."""
        coordinates = self.coordinates
        slopes_before = np.maximum(np.abs(coordinates.slopes) - coordinates.slope_errors, 0)
        slopes_after = np.maximum(self.slopes_after_step - coordinates.slope_errors, 0)

        # Along an axis with the slope g and the curvature h, the value can fall by g²/2h.
        decreases_after = slopes_after**2 / (2 * np.abs(coordinates.hessian.diagonal()))
        return float(np.abs(self.newton_step) @ slopes_before + decreases_after[slopes_after > 0].sum())

    def bound_step_to_minimum(self, min_curvature: float) -> np.ndarray:
        """Return Newton's step in z, lengthened by its uncertainty. The curvature is in units of `scales`."""
        coordinates = self.coordinates

        # A slope g moves the minimum by g / curvature, and an error of x moves it by dz/dx times that error.
        shift_by_slopes = (self.slopes_after_step + coordinates.slope_errors) * self.scales**2 / min_curvature
        x_errors = POINT_ERROR_IN_EPSILONS * coordinates.problem.machine_epsilon * np.abs(coordinates.point.x)
        uncertainty = shift_by_slopes + np.abs(coordinates.normals) @ x_errors

        signs = np.where(self.is_tangent & (self.newton_step < 0), -1, 1)  # The slacks of limits must stay positive.
        return self.newton_step + signs * uncertainty

    def measure_hessian_change(self, step: np.ndarray) -> np.ndarray:
        """Return the entrywise change of the Hessian over a `step`, with the axes and multipliers of each end."""
        old = self.coordinates
        problem = old.problem
        x = problem.clip_to_bounds(old.point.x + old.axes @ step)
        point = linearize(problem, x, problem.objective.gradient(x), jacobian=None)
        hessian = dense(problem.objective.hessian(x))
        new = LimitCoordinates(problem, point, hessian, old.limits, old.variables, old.lengths)
        return np.abs(new.hessian - old.hessian)
