"""One step of the interior-point method for a fixed barrier: its model, its merit function and its acceptance."""

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float

from ...core.arrays import trees
from ...core.objectives.constrained import Constrained
from ...parts.trust_region import next_radius
from .composite_step import BarrierModel, CompositeStep, composite_step
from .interior_point_state import (
    Bounds,
    InteriorPointState,
    Point,
    barrier_progress,
    coordinate_sizes,
    evaluate_point,
    value_scale_of,
)

__all__ = ["Trial", "build_model", "try_step"]

_MIN_REDUCTION_RATIO = 1e-4  # η: the least ratio of actual to predicted reduction at which a step is accepted
_BOUNDARY_MARGIN = 0.005  # 1 − τ of Byrd et al.: the fraction of the distance to a bound that a step leaves
_MULTIPLIER_RANGE = 1e10  # κ_Σ: by how much z may differ from μ/(v − l)
_PENALTY_MARGIN = 0.3  # ρ of Byrd et al.: the part of the predicted reduction of ν‖h‖ that a rise of φ must leave
_MARGIN_PER_PROGRESS = 0.1  # late in a run, the fraction of a distance that a step leaves is this times √(μ / μ₀)
_REJECTED_RATIO = -1  # the ratio of actual to predicted reduction with which a rejected step counts for the radius


class Trial(NamedTuple):
    """The end of a step with the multipliers there, and the result of its test."""

    point: Point
    multipliers: Float[Array, " m"]
    bound_multipliers: Float[Array, "2 n"]
    change: Float[Array, " n"]  # the whole step, in the user's units
    on_boundary: Bool[Array, ""]
    is_accepted: Bool[Array, ""]
    is_unmeasurable: Bool[Array, ""]  # whether the predicted reduction is within `merit_error`
    merit_error: Float[Array, ""]
    penalty: Float[Array, ""]
    radius: Float[Array, ""]  # for the next step


def build_model(problem: Constrained, state: InteriorPointState, distances: Array, is_free: Array) -> BarrierModel:
    """Build the quadratic model of the barrier problem at the current point, scaled to curvatures of about 1.

    **Arguments:**
    - `distances`: two rows with the distances of v = (x, slacks) to its lower and to its upper bounds.
    - `is_free`: the mask of the coordinates of v that are not fixed.
    """
    point = state.point
    to_lower, to_upper = distances

    # This is the gradient of f − μ Σ log(distances).
    gradient = point.gradient - state.barrier / to_lower + state.barrier / to_upper

    # The Lagrangian is linear in the slacks. The barrier term adds its curvature in primal-dual form.
    x_hessian = problem.lagrangian_hessian(state.x, state.multipliers).astype(gradient.dtype)
    num_slacks = gradient.size - len(x_hessian)
    hessian = jnp.pad(x_hessian, (0, num_slacks)) + jnp.diag(jnp.sum(state.bound_multipliers / distances, axis=0))

    # The model's variables are variable_scales · v. Each scale is the square root of that coordinate's curvature.
    typical_magnitudes = coordinate_sizes(problem, point.v, state.constraint_weights)
    variable_scales = _choose_model_scale(
        hessian, gradient, typical_magnitudes, is_free, eps=jnp.finfo(point.v.dtype).eps
    )

    # A fixed coordinate gets unit curvature and no derivatives, so that no step moves it.
    scaled_hessian = jnp.where(
        jnp.outer(is_free, is_free),
        hessian / jnp.outer(variable_scales, variable_scales),
        jnp.eye(variable_scales.size, dtype=variable_scales.dtype),
    )
    scaled_gradient = jnp.where(is_free, gradient / variable_scales, 0)
    scaled_jacobian = jnp.where(is_free, point.jacobian / variable_scales, 0) * state.constraint_weights[:, None]

    # The first step has no radius yet, and uses this default.
    default_radius = jnp.maximum(
        jnp.linalg.norm(variable_scales * typical_magnitudes), jnp.linalg.norm(scaled_gradient)
    )
    return BarrierModel(
        hessian=scaled_hessian,
        jacobian=scaled_jacobian,
        gradient=scaled_gradient,
        violation=state.constraint_weights * point.violation,
        scale=variable_scales,
        default_radius=default_radius,
    )


def _choose_model_scale(
    hessian: Array, gradient: Array, sizes: Array, is_free: Array, eps: float | np.floating
) -> Array:
    """Return the square root of each coordinate's curvature, or 1 for a coordinate that is fixed.

    A small curvature is raised so that a Newton step would move the coordinate by at most its entry of `sizes`.
    """
    curvature = jnp.maximum(jnp.abs(jnp.diagonal(hessian)), jnp.abs(gradient) / sizes)
    scale = jnp.sqrt(jnp.maximum(curvature, eps * jnp.max(curvature)))
    return jnp.where(is_free & (scale > 0), scale, 1)


def try_step(problem: Constrained, state: InteriorPointState, model: BarrierModel, bounds: Bounds) -> Trial:
    """Compute a trust-region step, accept or reject it by a merit function, and choose the next radius.

    The merit function is the barrier function plus a penalty times the norm of the constraints' violation.
    """
    point = state.point

    # Solve the trust-region subproblem. Its variables are scale · v.
    scaled_solution = composite_step(model, state.radius)
    step = scaled_solution.change / model.scale

    # The step keeps a margin from the bounds, which shrinks along with the barrier parameter.
    distances = bounds.distances(point.v)
    margin = jnp.minimum(_BOUNDARY_MARGIN, _MARGIN_PER_PROGRESS * barrier_progress(state))
    fraction = _fraction_to_boundary(distances, step, margin)
    slope, penalty, predicted_reduction = _predict_merit_reduction(
        model, scaled_solution, fraction, state.penalty, value_scale_of(state)
    )

    merit = _MeritFunction(problem, state, bounds, penalty)
    old_merit = merit.combine(point.v, point.value, model.violation)
    uncorrected_v = point.v + fraction * step
    new_v, new_merit = _correct_poor_step(
        merit, uncorrected_v, scaled_solution.pseudoinverse, model.scale, old_merit, predicted=predicted_reduction
    )

    # Compare the actual with the predicted reduction. A prediction within rounding errors counts as met.
    merit_error = merit.rounding_error()
    is_measurable = predicted_reduction > merit_error
    reduction_ratio = jnp.where(is_measurable, (old_merit - new_merit) / predicted_reduction, 1)

    new_point = evaluate_point(problem, new_v, template=state.x)
    is_lower = (reduction_ratio > _MIN_REDUCTION_RATIO) & (new_merit <= old_merit + merit_error)
    is_accepted = new_point.has_finite_derivatives & jnp.isfinite(new_merit) & is_lower
    radius = next_radius(
        radius=scaled_solution.radius,
        length=fraction * jnp.linalg.norm(scaled_solution.change),
        on_boundary=scaled_solution.on_boundary,
        ratio=jnp.where(is_accepted, reduction_ratio, _REJECTED_RATIO),
        slope=fraction * slope,
        change=new_merit - old_merit,
    )

    # The model's multipliers belong to the scaled constraints, and are converted back.
    multiplier_step = scaled_solution.multipliers * state.constraint_weights - state.multipliers
    return Trial(
        point=new_point,
        multipliers=state.multipliers + fraction * multiplier_step,
        bound_multipliers=_next_bound_multipliers(
            state.bound_multipliers, state.barrier, distances, bounds.distances(new_v), change=step, margin=margin
        ),
        change=step,
        on_boundary=scaled_solution.on_boundary,
        is_accepted=is_accepted,
        is_unmeasurable=~is_measurable,
        merit_error=merit_error,
        penalty=penalty,
        radius=radius,
    )


class _MeritFunction(NamedTuple):
    """The merit function f(x) − μ Σ log(distance to a bound) + penalty · ‖weighted violation‖ of one iteration."""

    problem: Constrained
    state: InteriorPointState
    bounds: Bounds
    penalty: Array

    def combine(self, v: Array, value: Array, violation: Array) -> Array:
        """Return the merit at v = (x, slacks), from the objective's value and the weighted violation there."""
        distances = self.bounds.distances(v)
        logarithms = jnp.where(jnp.isfinite(distances), jnp.log(distances), 0)
        return value - self.state.barrier * jnp.sum(logarithms) + self.penalty * jnp.linalg.norm(violation)

    def evaluate(self, v: Array) -> tuple[Array, Array]:
        """Return the merit at v = (x, slacks), and the weighted violation there."""
        template = self.state.x
        x = trees.unflatten(v[: trees.flat_size(template)], template)
        value = jnp.asarray(self.problem.value(x), v.dtype)
        violation = self.problem.violation(v, template) * self.state.constraint_weights
        return self.combine(v, value, violation), violation

    def rounding_error(self) -> Array:
        """Estimate the merit's rounding error from the sizes of its three terms. Weighted constraints have size 1."""
        eps = jnp.finfo(self.state.point.v.dtype).eps
        return 10 * eps * (value_scale_of(self.state) + self.state.barrier * self.bounds.is_free.size + self.penalty)


def _correct_poor_step(
    merit: _MeritFunction, v: Array, pseudoinverse: Array, scale: Array, current_merit: Array, predicted: Array
) -> tuple[Array, Array]:
    """Apply a second-order correction to the trial point `v`, if the merit falls much less than `predicted`.

    The correction moves back toward the curved constraints. It uses the `pseudoinverse` of the constraints' Jacobian
    in the variables times `scale`, and is kept only if it lowers the merit.

    Return the chosen point and its merit.
    """
    plain_merit, violation = merit.evaluate(v)
    corrected_v = v - pseudoinverse @ violation / scale
    corrected_merit, _ = merit.evaluate(corrected_v)

    is_good = (current_merit - plain_merit) >= 0.25 * predicted
    uses_correction = ~is_good & (corrected_merit < jnp.where(jnp.isfinite(plain_merit), plain_merit, jnp.inf))
    return jnp.where(uses_correction, corrected_v, v), jnp.where(uses_correction, corrected_merit, plain_merit)


def _fraction_to_boundary(distances: Array, change: Array, margin: Array) -> Array:
    """Return the largest fraction of a change, at most 1, that leaves this `margin` of each distance to a bound."""
    to_lower, to_upper = distances
    fractions = jnp.where(change < 0, to_lower / -change, jnp.where(change > 0, to_upper / change, jnp.inf))
    return jnp.minimum(1, (1 - margin) * jnp.min(fractions))


def _predict_merit_reduction(
    model: BarrierModel, step: CompositeStep, fraction: Array, penalty: Array, value_scale: Array
) -> tuple[Array, Array, Array]:
    """Predict by how much a `fraction` of a step lowers the merit function, and choose the merit's penalty.

    `value_scale` is the typical magnitude of the objective. Return the derivative of φ along the whole step, the
    penalty ν, which is raised so that the merit falls, and the reduction of the merit φ + ν‖h‖.
    """
    slope = jnp.vdot(model.gradient, step.change)
    curvature = jnp.vdot(step.change, model.hessian @ step.change)
    value_reduction = -(fraction * slope + fraction**2 / 2 * curvature)
    remaining_violation = jnp.linalg.norm(model.violation + fraction * model.jacobian @ step.change)
    violation_reduction = jnp.linalg.norm(model.violation) - remaining_violation

    # Raise the penalty until a reduction of the violation outweighs a rise of the value, with a margin.
    usable_reduction = (1 - _PENALTY_MARGIN) * jnp.where(violation_reduction > 0, violation_reduction, jnp.inf)
    min_penalty = -value_reduction / usable_reduction
    raised_penalty = jnp.where(min_penalty > penalty, 2 * min_penalty, penalty)

    new_penalty = jnp.where(raised_penalty > 0, raised_penalty, jnp.where(value_scale > 0, value_scale, 1))
    merit_reduction = value_reduction + new_penalty * violation_reduction
    return slope, new_penalty, merit_reduction


def _next_bound_multipliers(
    z: Array, barrier: Array, distances: Array, new_distances: Array, change: Array, margin: Array
) -> Array:
    """Take Newton's step for the bound multipliers z, keeping them positive and near μ / distance."""
    z_step = barrier / distances - z * (1 + jnp.stack([change, -change]) / distances)
    max_fraction = jnp.min(jnp.where(z_step < 0, -z / z_step, jnp.inf))
    z = z + jnp.minimum(1, (1 - margin) * max_fraction) * z_step
    return jnp.clip(z, barrier / (_MULTIPLIER_RANGE * new_distances), _MULTIPLIER_RANGE * barrier / new_distances)
