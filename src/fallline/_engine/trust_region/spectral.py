"""The trust-region step for few variables: the exact minimum of a diagonalized model, for NumPy's arrays or JAX's.

A `Model`, and the public functions that take no `Oracle`, also take a batch of problems on the first axis.
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ...parts.backends import backend_of
from ...parts.trust_region import boundary_step, decrease_of
from .step import (
    Array,
    Box,
    Iterate,
    Oracle,
    TrialStep,
    current_or_initial_radius,
    needs_exact_hessian,
    norms_of,
    smallest_normal,
)

__all__ = [
    "Model",
    "affects_residuals",
    "geodesic_correction",
    "min_eigenvalue_error",
    "needs_acceleration",
    "needs_projection",
    "newton_model",
    "newton_scale",
    "propose_step",
    "search_projected_steps",
    "spectral_step",
    "step_length_excess",
]

# ratio of the least curvature to the largest below which an interior step is accelerated too
_NARROW_VALLEY_RATIO = 1e-3
_MAX_ACCELERATION = 0.75  # α of Transtrum and Sethna (2012): the largest ratio of twice the acceleration to the step
# ratio of scales that the curvature of variables in one unit reaches, as in a cluster of atoms
_SAME_UNITS_RATIO = 30.0
# Evening out the scales raises the condition number by up to the fourth power of that ratio, which float32 cannot hold.
_SAME_UNITS_RATIO_IN_FLOAT32 = 2.0
_FLOAT64_EPS = float(np.finfo(np.float64).eps)
# of a variable in a step with negative curvature, relative to its size: it cannot leave its scale
_MAX_RELATIVE_MOVE = 0.5
_MIN_FLOW_GAIN = 1e-4  # relative gain of a step along the flow, below which ten thousand of them would be needed
_MIN_UNSTABLE_PART = 0.01  # share of the unstable direction in that step, below which it takes seven steps to matter
_MIN_OWN_CHANGE = 1e-6  # of the mixed second derivatives: a few rounding errors of float32
_RESIDUAL_ROUNDINGS = 100  # a change of the residuals by this many machine epsilons may be a rounding error


class Model(NamedTuple):
    """The quadratic model at a point, diagonalized: for a step s, its Hessian is diagonal in the coordinates Vᵀ D s."""

    scale: Array  # D
    eigenvalues: Array  # ascending
    eigenvectors: Array  # V
    gradient_coordinates: Array  # the scaled gradient in the basis V
    eigenvalue_error: Array  # eigenvalues up to this are rounding errors
    gradient_error: Array  # and along those directions, slopes up to this

    def to_coordinates(self, scaled: Array) -> Array:
        """Convert scaled steps or gradients to the basis V. Several may be stacked on a first axis."""
        if self.scale.ndim == 1:
            return scaled @ self.eigenvectors
        return np.einsum("kij,...ki->...kj", self.eigenvectors, scaled)

    def to_step(self, coordinates: Array) -> Array:
        """Convert coordinates in the basis V to a step in the user's variables."""
        return _multiply(self.eigenvectors, coordinates) / self.scale

    def shifted_eigenvalues(self, shift: Array) -> Array:
        """Return the eigenvalues plus the shift μ, which is raised to their rounding error."""
        xp = backend_of(self.eigenvalues).xp
        return self.eigenvalues + xp.maximum(shift, self.eigenvalue_error)[..., None]

    def gain(self, gradient_coordinates: Array) -> Array:
        """Return the reduction that Newton's step would promise for a gradient with these coordinates."""
        errors = self.eigenvalue_error[..., None], self.gradient_error[..., None]
        gradient_coordinates = _drop_noisy_gradient(gradient_coordinates, self.eigenvalues, *errors)
        return 0.5 * (gradient_coordinates**2 / self._curvatures).sum(-1)

    def newton_step(self, gradient_coordinates: Array) -> Array:
        """Return Newton's step for this gradient in the user's variables, with the magnitudes of the eigenvalues."""
        return -self.to_step(gradient_coordinates / self._curvatures)

    def reduction(self, steps: Array) -> Array:
        """Return the model's reduction after a step in the user's variables, or after several on a first axis."""
        return decrease_of(self.to_coordinates(self.scale * steps), self.eigenvalues, self.gradient_coordinates)

    @property
    def _curvatures(self) -> Array:
        xp = backend_of(self.eigenvalues).xp
        return xp.maximum(xp.abs(self.eigenvalues), self.eigenvalue_error[..., None])


def _multiply(matrix: Array, vector: Array) -> Array:
    return matrix @ vector if vector.ndim == 1 else np.einsum("kij,kj->ki", matrix, vector)


def _drop_noisy_gradient(
    gradient_coordinates: Array, eigenvalues: Array, eigenvalue_error: Array, gradient_error: Array
) -> Array:
    """Set the model's gradient to 0 along directions in which the objective is constant up to rounding errors.

    A step along them would be huge and random.
    """
    xp = backend_of(gradient_coordinates).xp
    return xp.where(
        (xp.abs(eigenvalues) <= eigenvalue_error) & (xp.abs(gradient_coordinates) <= gradient_error),
        0,
        gradient_coordinates,
    )


def spectral_step(oracle: Oracle, box: Box, current: Iterate) -> tuple[Model, TrialStep, Array]:
    """Minimize the diagonalized quadratic model at the iterate, within the trust region and the bounds.

    The model is built only at a new point, and is reused after a rejected step.

    Return the model, the trial step, and whether the exact Hessian was computed.
    """
    backend = backend_of(current.x)
    xp = backend.xp
    is_free = box.is_free(current.x, current.gradient)

    model, used_hessian = backend.cond(
        current.was_accepted, lambda: _choose_model(oracle, current, is_free), lambda: (current.model, xp.bool_(False))
    )
    radius = _radius_for_model(oracle, current, model)

    def accelerate(step: Array, shift: Array) -> Array:
        def accelerated_step() -> Array:
            return step + geodesic_correction(oracle.geodesic_term, box, current.x, step, model, shift)

        if not oracle.is_least_squares:
            return step
        return backend.cond(needs_acceleration(model, shift), accelerated_step, lambda: step)

    def project(step: Array, shift: Array) -> Array:
        step = xp.where(is_free, step, 0)
        return backend.cond(
            needs_projection(box, current.x, model, step),
            lambda: search_projected_steps(box, current.x, is_free, model, step, radius, shift),
            lambda: step,
        )

    return model, propose_step(model, radius, accelerate, project if box.has_bounds else None), used_hessian


def propose_step(
    model: Model,
    radius: Array,
    accelerate: Callable[[Array, Array], Array],
    project: Callable[[Array, Array], Array] | None,
) -> TrialStep:
    """Minimize the model within the radius, and then correct the step for curved valleys and for any bounds.

    Both corrections take the step and the multiplier μ of the trust region, which is 0 for a step inside of it.
    """
    gradient = model.gradient_coordinates
    coordinates, shift = boundary_step(model.eigenvalues.T, gradient.T, radius, model.eigenvalue_error)
    coordinates = coordinates.T
    reduction_without_bounds = decrease_of(coordinates, model.eigenvalues, gradient)
    reduction = reduction_without_bounds

    # The acceleration is of second order, and changes neither the coordinates nor the predicted reduction.
    step = accelerate(model.to_step(coordinates), shift)
    if project is not None:
        step = project(step, shift)
        coordinates = model.to_coordinates(model.scale * step)
        reduction = decrease_of(coordinates, model.eigenvalues, gradient)

    return TrialStep(
        step=step,
        radius=radius,
        scaled_length=norms_of(coordinates),
        directional_derivative=coordinates @ gradient if step.ndim == 1 else (coordinates * gradient).sum(-1),
        predicted_reduction=reduction,
        predicted_without_bounds=reduction_without_bounds,
        on_boundary=shift > 0,
        is_convex=model.eigenvalues[..., 0] >= -model.eigenvalue_error,
        newton_gain=model.gain(gradient),
        newton_gain_for=lambda other_gradient: model.gain(model.to_coordinates(other_gradient / model.scale)),
    )


def _radius_for_model(oracle: Oracle, current: Iterate, model: Model) -> Array:
    """Return the trust-region radius for the next step, which is reduced if the model has negative curvature."""
    xp, _, cond, _ = backend_of(current.x)
    radius = current_or_initial_radius(oracle, current, model.scale, xp.linalg.norm(model.gradient_coordinates))
    is_indefinite = model.eigenvalues[0] < -model.eigenvalue_error
    return cond(
        is_indefinite, lambda: xp.minimum(radius, _radius_at_negative_curvature(current, model)), lambda: radius
    )


def step_length_excess(x: Array, step: Array) -> Array:
    """Return the factor by which a step from `x` is longer than is allowed at negative curvature."""
    xp = backend_of(x).xp
    return xp.max(xp.abs(step) / xp.maximum(xp.abs(x), 1)) / _MAX_RELATIVE_MOVE


def _radius_at_negative_curvature(current: Iterate, model: Model) -> Array:
    """Return the largest trust-region radius for a model with negative curvature.

    Such a model has no minimum, so a long step could leave the basin of the point. With the scaled Hessian H and the
    scaled gradient g, the radius is the length of an implicit Euler step along the gradient flow (Higham 1999):

        (H + 2|λ_min| I)⁻¹ g.
    """
    backend = backend_of(current.x)
    xp = backend.xp

    # All vectors are in the eigenbasis of H, whose first axis belongs to λ_min. |λ_min| is at least its rounding error.
    lowest_eigenvalue = xp.minimum(model.eigenvalues[0], -model.eigenvalue_error)
    flow_step = model.gradient_coordinates / (model.eigenvalues - 2 * lowest_eigenvalue)
    flow_length = xp.linalg.norm(flow_step)
    flow_decrease = flow_step @ model.gradient_coordinates

    # A flow step is shortened only if it exceeds the limit on a variable's move. The first eigenvector reaches it.
    flow_radius = flow_length / xp.maximum(step_length_excess(current.x, model.to_step(flow_step)), 1)
    first_eigenvector = xp.eye(1, current.x.size, dtype=current.x.dtype)[0]
    eigenvector_radius = 1 / step_length_excess(current.x, model.to_step(first_eigenvector))

    # Near a saddle the flow is too slow to leave it: it has hardly any component along that eigenvector, or hardly
    # lowers the value. But the eigenvector of a variable without effect is so short that it would stall the others.
    is_unstable = xp.abs(flow_step[0]) > _MIN_UNSTABLE_PART * flow_length
    would_stall = eigenvector_radius < _MIN_FLOW_GAIN * flow_radius
    follows_flow = (is_unstable | would_stall) & (flow_decrease > _MIN_FLOW_GAIN * xp.abs(current.value))
    return backend.select(follows_flow, flow_radius, eigenvector_radius)


def needs_projection(box: Box, x: Array, model: Model, step: Array) -> Array:
    """Return whether a step from `x` leaves the bounds or does not lower the model."""
    return (_overshoot(box, x, step) != 0).any(-1) | ~(model.reduction(step) > 0)


def _overshoot(box: Box, x: Array, step: Array) -> Array:
    return x + step - backend_of(x).xp.clip(x + step, box.lower, box.upper)


def search_projected_steps(
    box: Box, x: Array, is_free: Array, model: Model, step: Array, radius: Array, shift: Array
) -> Array:
    """Search along a step, along the step corrected for the bounds, and along the negative gradient.

    `is_free` masks the variables that can move, and `shift` is the multiplier μ of the trust region.
    """
    xp = backend_of(x).xp

    # In the scaled variables, the steepest descent step has the length of the radius.
    step_size = radius / xp.maximum(norms_of(model.gradient_coordinates), smallest_normal(x))
    steepest_descent_step = xp.where(is_free, -model.to_step(model.gradient_coordinates) * step_size[..., None], 0)

    corrected_step = xp.where(is_free, step - _bound_correction(model, shift, _overshoot(box, x, step)), 0)
    finite_corrected_step = xp.where(xp.isfinite(corrected_step), corrected_step, step)
    return box.best_projected_step(x, [step, finite_corrected_step, steepest_descent_step], model.reduction)


def _bound_correction(model: Model, shift: Array, excess: Array) -> Array:
    """Return the change of a step that removes its `excess` over the bounds at the least cost in the shifted model."""
    xp = backend_of(excess).xp
    is_blocked = excess != 0
    inverse = (model.eigenvectors / model.shifted_eigenvalues(shift)[..., None, :]) @ model.eigenvectors.swapaxes(
        -1, -2
    )
    system = xp.where(is_blocked[..., None] & is_blocked[..., None, :], inverse, 0)
    diagonal = xp.diagonal(system, axis1=-2, axis2=-1)
    regularization = 10 * np.finfo(excess.dtype).eps * xp.abs(diagonal) + smallest_normal(excess)
    system = system + xp.where(is_blocked, regularization, 1)[..., None] * xp.eye(excess.shape[-1], dtype=excess.dtype)
    multipliers = xp.linalg.solve(system, (excess * model.scale)[..., None])[..., 0]
    return _multiply(inverse, multipliers) / model.scale


def _choose_model(oracle: Oracle, current: Iterate, is_free: Array) -> tuple[Model, Array]:
    """Return the model at a new point, and whether it has the exact Hessian."""
    xp, _, cond, _ = backend_of(current.x)
    if not oracle.is_least_squares:
        return newton_model(oracle, current, is_free), xp.bool_(True)
    model = _gauss_newton_model(oracle, current, is_free)
    is_exact = needs_exact_hessian(oracle, current.value, model.gain(model.gradient_coordinates))
    return cond(is_exact, lambda: newton_model(oracle, current, is_free, model.scale), lambda: model), is_exact


def newton_scale(diagonal: Array, x: Array, gradient: Array, machine_epsilon: float) -> Array:
    """Return the scale D = √|Hᵢᵢ| of the trust region, from the `diagonal` of the Hessian.

    A variable without curvature is expected to move by its own size at most. Variables of about the same curvature get
    the same scale, so that the region is round where their units are equal.
    """
    xp = backend_of(x).xp
    curvature = xp.maximum(xp.abs(diagonal), xp.abs(gradient) / xp.maximum(xp.abs(x), 1))

    # A variable in small units, such as farads, has a huge curvature, beside which the others are no rounding errors.
    small_sizes = xp.where(x == 0, 1, xp.minimum(xp.abs(x), 1))
    min_curvature = xp.maximum(machine_epsilon**2 * small_sizes**2, _FLOAT64_EPS**2) * curvature
    scale = xp.sqrt(xp.maximum(curvature, min_curvature.max()))
    scale = xp.where(scale > 0, scale, 1)
    ratio = _SAME_UNITS_RATIO if machine_epsilon <= _FLOAT64_EPS else _SAME_UNITS_RATIO_IN_FLOAT32
    return xp.clip(xp.median(scale), scale / ratio, scale * ratio)


def _complete_diagonal(hessian: Array, x: Array, gradient: Array) -> Array:
    """Return |Hᵢᵢ|, or max Hᵢⱼ² / |Hⱼⱼ| for a variable that has neither slope nor curvature, but acts through others.

    The rate b of a·exp(bt) does so at a = 0. With a scale near 0, it would shrink the radius to a rounding error.
    """
    xp = backend_of(x).xp
    diagonal = xp.abs(xp.diagonal(hessian))
    sizes = xp.maximum(xp.abs(x), 1)
    own_change = xp.maximum(diagonal * sizes**2, xp.abs(gradient) * sizes)
    joint_change = sizes * (xp.abs(hessian) * sizes).max(axis=1)
    is_idle = own_change <= _MIN_OWN_CHANGE * joint_change
    implied = (hessian * (hessian / xp.where(is_idle | (diagonal == 0), xp.inf, diagonal))).max(axis=1)
    return xp.where(is_idle, xp.maximum(diagonal, implied), diagonal)


def newton_model(oracle: Oracle, current: Iterate, is_free: Array, scale: Array | None = None) -> Model:
    """Return the quadratic model with the exact Hessian at the iterate, scaled and diagonalized.

    `is_free` masks the variables that can move. By default the variables' `scale` comes from the Hessian's diagonal.
    """
    xp = backend_of(current.x).xp
    eps = oracle.machine_epsilon
    hessian, gradient = _derivatives_of_free_variables(oracle, current, is_free)
    if scale is None:
        scale = newton_scale(_complete_diagonal(hessian, current.x, gradient), current.x, gradient, eps)

    scaled_hessian = hessian / scale / xp.expand_dims(scale, 1)
    has_bounds = not isinstance(is_free, bool)  # Without bounds, the mask is the constant True.
    if has_bounds:  # A variable that cannot move gets the curvature 1.
        scaled_hessian = scaled_hessian + xp.diag(xp.where(is_free, 0, xp.ones_like(scale)))
    eigenvalues, eigenvectors = xp.linalg.eigh((scaled_hessian + scaled_hessian.T) / 2)

    hessian_error = current.x.size * eps * xp.abs(eigenvalues).max()
    eigenvalue_error = xp.maximum(hessian_error, min_eigenvalue_error(current.x, eps))

    # The gradient's error is (error of the Hessian) · (norm of the scaled point). A smoothed kink has a huge curvature,
    # and thus a huge scale, which would inflate that norm. With such kinks, √|value| replaces the norm.
    point_norm = xp.sqrt(xp.abs(current.value)) if oracle.has_hessian_jumps else xp.linalg.norm(scale * current.x)
    gradient_error = hessian_error * point_norm

    raw_coordinates = eigenvectors.T @ (gradient / scale)
    gradient_coordinates = _drop_noisy_gradient(raw_coordinates, eigenvalues, eigenvalue_error, gradient_error)
    return Model(scale, eigenvalues, eigenvectors, gradient_coordinates, eigenvalue_error, gradient_error)


def min_eigenvalue_error(x: Array, eps: float) -> float:
    """Return a tiny positive floor for the error of eigenvalues in the dtype of `x`, so that it can be a divisor."""
    return smallest_normal(x) / eps


def _derivatives_of_free_variables(oracle: Oracle, current: Iterate, is_free: Array) -> tuple[Array, Array]:
    """Return the Hessian and the gradient at the iterate, with zeros for the variables that cannot move.

    Entries of the Hessian that are not finite also become 0. They occur where a square root leaves its bound.
    """
    xp = backend_of(current.x).xp
    hessian = oracle.hessian(current.x)
    gradient = current.gradient
    has_bounds = is_free is not True
    if has_bounds:
        hessian = xp.where(xp.outer(is_free, is_free), hessian, 0)
        gradient = xp.where(is_free, gradient, 0)
    return xp.where(xp.isfinite(hessian), hessian, 0), gradient


def _gauss_newton_model(oracle: Oracle, current: Iterate, is_free: Array) -> Model:
    """Return the Gauss–Newton model ½‖r + J s‖² at the iterate, scaled and diagonalized.

    The model comes from the SVD of J, because forming JᵀJ would lose half of the digits. `is_free` masks the variables
    without an active bound.
    """
    xp = backend_of(current.x).xp
    machine_epsilon = oracle.machine_epsilon
    n = current.x.size

    # The factor R of J = QR has the same singular values as J.
    augmented_factor = oracle.augmented_r_factor(current.x)
    triangular_factor, rotated_residuals = augmented_factor[:, :n], augmented_factor[:, n]
    residual_norm = xp.sqrt(2 * xp.abs(current.value))
    column_norms = xp.linalg.norm(triangular_factor, axis=0)

    # The scale of a variable is the largest norm that its column of J has had so far (Moré 1978).
    largest_norms = xp.maximum(current.model.scale, column_norms)
    scale = xp.where(largest_norms > 0, largest_norms, 1)

    can_move = affects_residuals(current.x, column_norms, residual_norm, machine_epsilon) & is_free
    left_vectors, singular_values, right_vectors_as_rows = xp.linalg.svd(
        xp.where(can_move, triangular_factor / scale, 0)
    )

    # An error δ of the singular values gives the error δ² in the eigenvalues of JᵀJ near 0, and δ ‖r‖ in Jᵀr.
    singular_value_error = n * machine_epsilon * singular_values[0]
    eigenvalue_error = xp.maximum(singular_value_error**2, min_eigenvalue_error(current.x, machine_epsilon))
    gradient_error = singular_value_error * residual_norm

    raw_coordinates = singular_values * (left_vectors.T @ rotated_residuals)
    gradient_coordinates = _drop_noisy_gradient(raw_coordinates, singular_values**2, eigenvalue_error, gradient_error)

    # The SVD is in descending order, but a model lists its eigenvalues in ascending order.
    ascending = slice(None, None, -1)
    eigenvectors = xp.where(can_move[:, None], right_vectors_as_rows[ascending].T, 0)
    eigenvalues = singular_values[ascending] ** 2
    return Model(scale, eigenvalues, eigenvectors, gradient_coordinates[ascending], eigenvalue_error, gradient_error)


def affects_residuals(x: Array, column_norms: Array, residual_norm: Array, eps: float) -> Array:
    """Return the mask of the variables whose effect on the residuals exceeds the rounding errors.

    The effect of xᵢ is the change of the residuals when xᵢ changes by max(|xᵢ|, 1). `column_norms` are those of J.
    """
    xp = backend_of(x).xp
    effects = column_norms * xp.maximum(xp.abs(x), 1)

    # An effect is negligible only if it is tiny beside both the residuals and the largest effect of any variable.
    return effects > _RESIDUAL_ROUNDINGS * eps * xp.minimum(residual_norm, effects.max(-1))[..., None]


def needs_acceleration(model: Model, shift: Array) -> Array:
    """Return whether the radius limits a least-squares step, so that its `shift` is positive, or a valley is narrow."""
    return (shift > 0) | (model.eigenvalues[..., 0] < _NARROW_VALLEY_RATIO * model.eigenvalues[..., -1])


def geodesic_correction(
    geodesic_term: Callable[[Array, Array], Array], box: Box, x: Array, velocity: Array, model: Model, shift: Array
) -> Array:
    """Return half of the geodesic acceleration a of a step, or 0 where it is not small (Transtrum and Sethna 2012).

    With the second derivative r'' of the residuals along the step, `geodesic_term` gives Jᵀr''. Then a solves

        (JᵀJ + μD²) a = −Jᵀr''.
    """
    xp = backend_of(x).xp
    clipped_velocity = velocity if box.lower is None else xp.clip(x + velocity, box.lower, box.upper) - x
    right_side = model.to_coordinates(geodesic_term(x, clipped_velocity) / model.scale)
    acceleration = -_multiply(model.eigenvectors, right_side / model.shifted_eigenvalues(shift))
    is_small = 2 * norms_of(acceleration) / norms_of(model.scale * velocity) <= _MAX_ACCELERATION
    return xp.where(is_small[..., None], 0.5 * acceleration / model.scale, 0)
