"""One step of the trust-region method, written once for NumPy on the host and for JAX in compiled code.

`solvers.trust_region` describes the method. Here points are flat vectors, and an `Oracle` gives the derivatives.
Numbers in parentheses are those of Nocedal and Wright, *Numerical Optimization*, 2nd ed. (2006).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np

from ...parts.backends import backend_of
from ...parts.trust_region import boundary_step, decrease_of, next_radius, truncated_step

__all__ = [
    "INTERIOR_RADIUS_GROWTH",
    "MAX_ACCELERATION",
    "MIN_REDUCTION_RATIO",
    "NARROW_VALLEY_RATIO",
    "PROJECTED_SEARCH_HALVINGS",
    "Box",
    "Iterate",
    "Model",
    "Oracle",
    "TrialStep",
    "accept_or_reject_step",
    "current_or_initial_radius",
    "equilibrating_scale",
    "newton_scale",
    "spectral_step",
    "step_length_excess",
    "truncated_cg_step",
]

Array = Any  # NumPy's or JAX's, which share no type that has their operators

MIN_REDUCTION_RATIO = 1e-4  # η: the least ratio of actual to predicted reduction at which a step is accepted (4.4)
PROJECTED_SEARCH_HALVINGS = 12  # of a step that meets a bound; the radius takes over below 2⁻¹²
# The radius after a Gauss–Newton step inside it, in lengths of that step (Moré 1978). No longer step has tested the
# model, and a variable that has just lost its effect would be thrown far.
INTERIOR_RADIUS_GROWTH = 2.0
NARROW_VALLEY_RATIO = (
    1e-3  # ratio of the least curvature to the largest below which an interior step is accelerated too
)
MAX_ACCELERATION = 0.75  # α of Transtrum and Sethna (2012): the largest ratio of twice the acceleration to the step
_SAME_UNITS_RATIO = (
    30.0  # ratio of scales that the curvature of variables in one unit reaches, as in a cluster of atoms
)
_MAX_RELATIVE_MOVE = (
    0.5  # of a variable in a step with negative curvature, relative to its size: it cannot leave its scale
)
_MIN_FLOW_GAIN = 1e-4  # relative gain of a step along the flow, below which ten thousand of them would be needed
_MIN_UNSTABLE_PART = 0.01  # share of the unstable direction in that step, below which it takes seven steps to matter
_MAX_CG_STEPS = 500  # of conjugate gradients for one step; beyond, a new model is worth more
_NUM_PROBES = 4  # random vectors that estimate the norms of the rows to about a third


class Oracle(Protocol):
    """The value and the derivatives of an objective, as functions of a flat point.

    **Attributes:**
    - `rounding`: the machine epsilon of its numbers.
    - `is_squares`: whether it is a sum of squares.
    - `may_use_hessian`: whether a sum of squares may be asked for its exact Hessian too.
    - `is_piecewise`: whether its Hessian has jumps.
    """

    rounding: float
    is_squares: bool
    may_use_hessian: bool
    is_piecewise: bool

    def rounded(self, x: Array) -> Array:
        """The nearest point that the precision can hold."""

    def first_order(self, x: Array, above: Array) -> tuple[Array, Array]:
        """Value and gradient; the gradient may be NaN where the value is `above` this."""
        ...

    def noise(self, x: Array) -> Array:
        """The error of the value beyond its own rounding."""

    def hessian(self, x: Array) -> Array:
        """The dense Hessian."""

    def triangle(self, x: Array) -> Array:
        """R of the QR factorization of the Jacobian with the residuals as a last column, of shape (n, n + 1)."""

    def bend(self, x: Array, change: Array) -> Array:
        """Jᵀ times the second derivative of the residuals along a step."""


class Box(NamedTuple):
    """Flat bounds, infinite where there is none, or both None."""

    lower: Array = None
    upper: Array = None

    def is_free(self, x: Array, gradient: Array) -> Array:
        """Mask of the variables that can move: those whose bound the objective does not push against."""
        if self.lower is None:
            return True
        is_held = ((x <= self.lower) & (gradient > 0)) | ((x >= self.upper) & (gradient < 0))
        return ~is_held & (self.lower < self.upper)

    def projected_gradient(self, x: Array, gradient: Array) -> Array:
        """The projected gradient: 0 for variables that cannot move, where the gradient may be infinite."""
        return gradient if self.lower is None else backend_of(x).xp.where(self.is_free(x, gradient), gradient, 0)

    def snap_to_bounds(self, x: Array, point: Array, machine_epsilon: float) -> Array:
        """The point after a step from `x`, with variables that rounding has put beside their bound moved to it."""
        if self.lower is None:
            return point
        xp = backend_of(x).xp
        close = 4 * machine_epsilon * xp.maximum(xp.abs(x), xp.abs(point))
        point = xp.where(point - self.lower <= close, self.lower, point)
        return xp.where(self.upper - point <= close, self.upper, point)

    def best_projected_step(self, x: Array, directions: list[Array], reduction: Callable[[Array], Array]) -> Array:
        """Search along each direction, projected onto the bounds, and return the step that lowers the model most.

        `reduction` gives the model's reduction for rows of steps. One of the directions must be the negative gradient,
        along which a projected search always descends.
        """
        xp = backend_of(x).xp
        fractions = 2.0 ** -xp.arange(PROJECTED_SEARCH_HALVINGS, dtype=x.dtype)[:, None]
        candidates = xp.concatenate([fractions * direction for direction in directions])
        steps = xp.clip(x + candidates, self.lower, self.upper) - x
        return steps[xp.argmax(reduction(steps))]


class Iterate(NamedTuple):
    """The state of the method between two steps.

    `is_new` says that the last step was accepted, so that `model` still belongs to the previous point. `first_value`
    and `first_gradient` are the value and the gradient's norm at the start, which show what is small.
    """

    x: Array
    value: Array
    gradient: Array
    model: Any  # a `Model`, one of the host's, or None; each has the `scale` of the variables
    radius: Array
    is_new: Array
    first_value: Array
    first_gradient: Array
    done: Array


class TrialStep(NamedTuple):
    """A step from the point, and what the model says about it."""

    step: Array
    radius: Array
    scaled_length: Array  # in the scaled norm in which the radius is measured
    directional_derivative: Array  # directional derivative along the whole step
    predicted_reduction: Array  # reduction of the model
    predicted_without_bounds: Array
    on_boundary: Array
    is_convex: Array
    newton_gain: Array  # reduction that the full Newton step promises
    newton_gain_for: Callable[[Array], Array]  # the same for another gradient


def accept_or_reject_step(oracle: Oracle, box: Box, current: Iterate, model: object, trial: TrialStep) -> Iterate:
    """Evaluate a `trial` step, accept or reject it, choose the next radius, and test for convergence.

    This is Algorithm 4.1 of Nocedal and Wright.

    Return the next iterate. It stores `model`, and its flag `is_new` says whether the step was accepted.
    """
    xp, select, _, _ = backend_of(current.x)
    eps = oracle.rounding

    # The error of the value is relative to the value, with a floor for a value that has fallen almost to 0.
    value_scale = xp.maximum(xp.abs(current.value), eps**2 * xp.abs(current.first_value))
    value_error = 10 * eps * value_scale + oracle.noise(current.x)

    # Evaluate the end of the step. The oracle may skip the gradient if the value is clearly higher.
    snapped_x = box.snap_to_bounds(current.x, oracle.rounded(current.x + trial.step), eps)
    new_x = select(xp.isfinite(snapped_x).all(), snapped_x, current.x)
    has_moved = (new_x != current.x).any()
    is_unmeasurable = ~(trial.predicted_without_bounds > value_error) | ~has_moved  # NaN is unmeasurable too.
    new_value, new_gradient = oracle.first_order(new_x, current.value + value_error)
    projected_gradient = box.projected_gradient(new_x, new_gradient)

    # If the values cannot measure the predicted reduction, the step must halve the Newton decrement instead.
    needs_decrement = is_unmeasurable & (new_value <= current.value + value_error)
    halves_decrement = _halves_newton_decrement(current, trial, projected_gradient, is_needed=needs_decrement)
    ratio = select(is_unmeasurable, xp.ones_like(new_value), (current.value - new_value) / trial.predicted_reduction)
    lowers_value = (ratio > MIN_REDUCTION_RATIO) & (trial.predicted_reduction > 0)
    is_better = select(is_unmeasurable, halves_decrement, lowers_value)
    is_accepted = is_better & has_moved & xp.isfinite(new_value) & xp.isfinite(projected_gradient).all()
    radius = _choose_next_radius(oracle, current, trial, new_value, ratio, is_accepted)

    # The run is done if Newton's step would gain only a rounding error, or if an unmeasurable step was rejected.
    is_at_minimum = (trial.newton_gain <= eps * value_scale) & trial.is_convex
    done = is_at_minimum | (is_unmeasurable & ~is_accepted)
    x, value, gradient = select(
        is_accepted, (new_x, new_value, new_gradient), (current.x, current.value, current.gradient)
    )
    return current._replace(
        x=x, value=value, gradient=gradient, model=model, radius=radius, is_new=is_accepted, done=done
    )


def _halves_newton_decrement(current: Iterate, trial: TrialStep, new_gradient: Array, *, is_needed: Array) -> Array:
    """Return whether a trial step halves the Newton decrement. Unless `is_needed`, return False without the test.

    Halving the decrement quarters the gain that Newton's step promises. `new_gradient` is taken at the step's end.
    """
    _, _, cond, _ = backend_of(current.x)
    return cond(is_needed, lambda: trial.newton_gain_for(new_gradient) < 0.25 * trial.newton_gain, lambda: is_needed)


def _choose_next_radius(
    oracle: Oracle, current: Iterate, trial: TrialStep, new_value: Array, ratio: Array, is_accepted: Array
) -> Array:
    """Return the trust-region radius after a trial step, whose `ratio` is the actual over the predicted reduction."""
    xp, select, _, _ = backend_of(current.x)

    # A rejected step counts with the ratio −1.
    counted_ratio = select(is_accepted, ratio, -xp.ones_like(ratio))
    value_change = new_value - current.value
    radius = next_radius(
        trial.radius, trial.scaled_length, trial.on_boundary, counted_ratio, trial.directional_derivative, value_change
    )
    if not oracle.is_squares:
        return radius

    # After a Gauss–Newton step inside the radius, the next step may be only a little longer, because nothing has tested
    # the model further out.
    is_interior = is_accepted & xp.logical_not(trial.on_boundary)
    return select(is_interior, xp.minimum(radius, INTERIOR_RADIUS_GROWTH * trial.scaled_length), radius)


def current_or_initial_radius(oracle: Oracle, current: Iterate, scale: Array, gradient_norm: Array) -> Array:
    """Return the radius of the iterate, or an initial one if it has none yet.

    For least squares the initial radius is the scaled norm of the start (Moré 1978), and otherwise the length of a
    gradient step. It is at least so large that the value changes by more than its rounding errors.
    """
    xp, select, cond, _ = backend_of(current.x)

    def initial() -> Array:
        size = xp.linalg.norm(scale * current.x)
        radius = select(size > 0, size, gradient_norm) if oracle.is_squares else gradient_norm
        min_radius = 1e3 * oracle.rounding * xp.abs(current.value) / select(gradient_norm > 0, gradient_norm, xp.inf)
        return select(radius > 0, xp.maximum(radius, min_radius), xp.ones_like(radius))

    return cond(current.radius > 0, lambda: current.radius, initial)


def _smallest_normal(x: Array) -> float:
    return float(np.finfo(x.dtype).tiny)


# ---- few variables: the exact minimum of the model ---------------------------------------------------


class Model(NamedTuple):
    """The quadratic model at a point, diagonalized: for a step s, its Hessian is diagonal in the coordinates Vᵀ D s."""

    scale: Array  # D
    eigenvalues: Array  # ascending
    vectors: Array  # V
    slopes: Array  # the gradient in these coordinates
    flat: Array  # eigenvalues up to this are rounding errors
    noise: Array  # and along those directions, slopes up to this

    def gain(self, gradient_coordinates: Array) -> Array:
        """The reduction that Newton's step would promise if the gradient had these slopes."""
        xp = backend_of(gradient_coordinates).xp
        gradient_coordinates = _drop_noisy_gradient(gradient_coordinates, self.eigenvalues, self.flat, self.noise)
        return 0.5 * (gradient_coordinates**2 / xp.maximum(xp.abs(self.eigenvalues), self.flat)).sum()

    def newton_step(self, gradient_coordinates: Array) -> Array:
        """Newton's step for these slopes in the user's variables, with the magnitudes of the eigenvalues."""
        xp = backend_of(gradient_coordinates).xp
        return -self.vectors @ (gradient_coordinates / xp.maximum(xp.abs(self.eigenvalues), self.flat)) / self.scale

    def reduction(self, steps: Array) -> Array:
        """The reduction of the model after a step in the user's variables, or after each row of steps."""
        return decrease_of((self.scale * steps) @ self.vectors, self.eigenvalues, self.slopes)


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

    The model is built only at a new point, and is reused after a rejected step. `model.slopes` is the gradient in the
    model's eigenbasis, and `model.flat` is the rounding error of the eigenvalues.

    Return the model, the trial step, and whether the exact Hessian was computed.
    """
    xp, _, cond, _ = backend_of(current.x)
    is_free = box.is_free(current.x, current.gradient)
    model, used_hessian = cond(
        current.is_new, lambda: _choose_model(oracle, current, is_free), lambda: (current.model, xp.bool_(False))
    )
    radius = _radius_for_model(oracle, current, model)

    # `coordinates` is the step in the eigenbasis. The `shift` of the Hessian is positive if the radius limits the step.
    coordinates, shift = boundary_step(model.eigenvalues, model.slopes, radius, model.flat)
    predicted_without_bounds = decrease_of(coordinates, model.eigenvalues, model.slopes)
    predicted = predicted_without_bounds
    step = model.vectors @ coordinates / model.scale
    if oracle.is_squares:
        step = _accelerate_step(oracle, box, current.x, step, model, shift)

    if box.lower is not None:
        step = _project_step_into_bounds(box, current.x, is_free, model, xp.where(is_free, step, 0), radius, shift)
        coordinates = (model.scale * step) @ model.vectors
        predicted = model.reduction(step)

    trial = TrialStep(
        step=step,
        radius=radius,
        scaled_length=xp.linalg.norm(coordinates),
        directional_derivative=coordinates @ model.slopes,
        predicted_reduction=predicted,
        predicted_without_bounds=predicted_without_bounds,
        on_boundary=shift > 0,
        is_convex=model.eigenvalues[0] >= -model.flat,
        newton_gain=model.gain(model.slopes),
        newton_gain_for=lambda gradient: model.gain(model.vectors.T @ (gradient / model.scale)),
    )
    return model, trial, used_hessian


def _radius_for_model(oracle: Oracle, current: Iterate, model: Model) -> Array:
    """Return the trust-region radius for the next step, which is reduced if the model has negative curvature."""
    xp, _, cond, _ = backend_of(current.x)
    radius = current_or_initial_radius(oracle, current, model.scale, xp.linalg.norm(model.slopes))
    is_indefinite = model.eigenvalues[0] < -model.flat
    return cond(
        is_indefinite, lambda: xp.minimum(radius, _radius_at_negative_curvature(current, model)), lambda: radius
    )


def _accelerate_step(oracle: Oracle, box: Box, x: Array, step: Array, model: Model, shift: Array) -> Array:
    """Add geodesic acceleration to a least-squares step that is in a narrow valley or is limited by the radius.

    `shift` is the multiplier of the trust region, which is positive if the radius limits the step.
    """
    _, _, cond, _ = backend_of(x)
    needs_acceleration = (shift > 0) | (model.eigenvalues[0] < NARROW_VALLEY_RATIO * model.eigenvalues[-1])
    return cond(
        needs_acceleration, lambda: step + _geodesic_correction(oracle, box, x, step, model, shift), lambda: step
    )


def step_length_excess(x: Array, step: Array) -> Array:
    """Return the factor by which a step from `x` is longer than is allowed at negative curvature."""
    xp = backend_of(x).xp
    return xp.max(xp.abs(step) / xp.maximum(xp.abs(x), 1)) / _MAX_RELATIVE_MOVE


def _radius_at_negative_curvature(current: Iterate, model: Model) -> Array:
    """Return the largest trust-region radius for a model with negative curvature.

    Such a model has no minimum, so a long step could leave the basin of the point. The radius is the length of

        (H + 2|λ_min| I)⁻¹ g,

    where H and g are the scaled Hessian and gradient. This is an implicit Euler step that follows the gradient flow
    (Higham 1999). `model.slopes` is g in the eigenbasis of H, whose first axis belongs to the lowest eigenvalue λ_min.
    """
    xp, select, _, _ = backend_of(current.x)
    flow_step = model.slopes / (model.eigenvalues - 2 * xp.minimum(model.eigenvalues[0], -model.flat))
    length = xp.linalg.norm(flow_step)
    gain = flow_step @ model.slopes

    # On a ridge or at a saddle the flow would creep, and the step goes along the lowest eigenvector instead.
    is_off_ridge = xp.abs(flow_step[0]) > _MIN_UNSTABLE_PART * length
    follows_flow = is_off_ridge & (gain > _MIN_FLOW_GAIN * xp.abs(current.value))
    lowest_eigenvector = xp.eye(1, current.x.size, dtype=current.x.dtype)[0]
    coordinates = select(follows_flow, flow_step, lowest_eigenvector)

    # Shorten the flow's step, or scale the unit eigenvector, so that no variable moves too far for its size.
    excess = step_length_excess(current.x, model.vectors @ coordinates / model.scale)
    return select(follows_flow, length / xp.maximum(excess, 1), 1 / excess)


def _project_step_into_bounds(
    box: Box, x: Array, is_free: Array, model: Model, step: Array, radius: Array, shift: Array
) -> Array:
    """Return the `step` from `x` if it stays within the bounds and lowers the model, and otherwise a projected one.

    That is the best point of three projected searches: along the step, along the bounds that it meets, and along the
    negative gradient. `is_free` masks the variables that can move, and `shift` is the multiplier μ of the trust region.
    `model.slopes` is the gradient in the model's scaled eigenbasis.
    """
    xp, _, cond, _ = backend_of(x)
    excess = x + step - xp.clip(x + step, box.lower, box.upper)

    def search() -> Array:
        # The gradient step has the length of the radius.
        gradient_multiple = radius / xp.maximum(xp.linalg.norm(model.slopes), _smallest_normal(x))
        downhill = xp.where(is_free, -(model.vectors @ model.slopes) / model.scale * gradient_multiple, 0)

        # Remove the excess over the bounds at the least cost in the model.
        along_bounds = xp.where(is_free, step - _bound_correction(model, shift, excess), 0)
        along_bounds = xp.where(xp.isfinite(along_bounds), along_bounds, step)
        return box.best_projected_step(x, [step, along_bounds, downhill], model.reduction)

    needs_search = (excess != 0).any() | ~(model.reduction(step) > 0)
    return cond(needs_search, search, lambda: step)


def _bound_correction(model: Model, shift: Array, excess: Array) -> Array:
    """Return the change of a step that removes its `excess` over the bounds at the least cost in the shifted model."""
    xp = backend_of(excess).xp
    is_blocked = excess != 0
    inverse = (model.vectors / (model.eigenvalues + xp.maximum(shift, model.flat))) @ model.vectors.T
    system = xp.where(xp.outer(is_blocked, is_blocked), inverse, 0)
    regularization = 10 * np.finfo(excess.dtype).eps * xp.abs(xp.diagonal(system)) + _smallest_normal(excess)
    system = system + xp.diag(xp.where(is_blocked, regularization, 1))
    return inverse @ xp.linalg.solve(system, excess * model.scale) / model.scale


def _choose_model(oracle: Oracle, current: Iterate, is_free: Array) -> tuple[Model, Array]:
    """Return the model at a new point, and whether it has the exact Hessian.

    A sum of squares gets JᵀJ. Once that promises hardly any decrease, the Hessian shows whether this is a minimum.
    """
    xp, _, cond, _ = backend_of(current.x)
    if not oracle.is_squares:
        return _newton_model(oracle, current, is_free), xp.bool_(True)
    model = _gauss_newton_model(oracle, current, is_free)
    is_exact = (model.gain(model.slopes) <= oracle.rounding**0.5 * current.value) & oracle.may_use_hessian
    return cond(is_exact, lambda: _newton_model(oracle, current, is_free, model.scale), lambda: model), is_exact


def newton_scale(diagonal: Array, x: Array, gradient: Array, machine_epsilon: float) -> Array:
    """Return the scale D = √|Hᵢᵢ| of the trust region, from the `diagonal` of the Hessian.

    A variable without curvature is expected to move by its own size at most. Variables of about the same curvature get
    the same scale, so that the region is round where their units are equal.
    """
    xp = backend_of(x).xp
    curvature = xp.maximum(xp.abs(diagonal), xp.abs(gradient) / xp.maximum(xp.abs(x), 1))
    scale = xp.sqrt(xp.maximum(curvature, machine_epsilon**2 * curvature.max()))
    scale = xp.where(scale > 0, scale, 1)
    return xp.clip(xp.median(scale), scale / _SAME_UNITS_RATIO, scale * _SAME_UNITS_RATIO)


def _newton_model(oracle: Oracle, current: Iterate, is_free: Array, scale: Array | None = None) -> Model:
    """Return the quadratic model with the exact Hessian at the iterate, scaled and diagonalized.

    `is_free` masks the variables that can move, and is a plain True without bounds. By default the variables' `scale`
    comes from the Hessian's diagonal.
    """
    xp = backend_of(current.x).xp
    eps = oracle.rounding
    hessian, gradient = _derivatives_of_free_variables(oracle, current, is_free)
    if scale is None:
        scale = newton_scale(xp.diagonal(hessian), current.x, gradient, eps)

    scaled_hessian = hessian / scale / xp.expand_dims(scale, 1)
    has_bounds = is_free is not True
    if has_bounds:  # A variable that cannot move gets the curvature 1.
        scaled_hessian = scaled_hessian + xp.diag(xp.where(is_free, 0, xp.ones_like(scale)))
    eigenvalues, vectors = xp.linalg.eigh((scaled_hessian + scaled_hessian.T) / 2)

    # The gradient's rounding error is the eigenvalues' error times the size of the scaled point. The narrow zones of a
    # piecewise function would inflate that size, so its value gives the size instead.
    eigenvalue_error = current.x.size * eps * xp.abs(eigenvalues).max()
    point_size = xp.sqrt(xp.abs(current.value)) if oracle.is_piecewise else xp.linalg.norm(scale * current.x)
    flat_curvature = xp.maximum(eigenvalue_error, _smallest_normal(current.x) / eps)
    gradient_error = eigenvalue_error * point_size

    # The slopes are the gradient in the eigenbasis, with 0 where both gradient and curvature are rounding errors.
    slopes = _drop_noisy_gradient(vectors.T @ (gradient / scale), eigenvalues, flat_curvature, gradient_error)
    return Model(scale, eigenvalues, vectors, slopes, flat=flat_curvature, noise=gradient_error)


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
    that no bound holds.
    """
    xp = backend_of(current.x).xp
    eps = oracle.rounding
    n = current.x.size
    triangle = oracle.triangle(current.x)  # [R, Qᵀr] for J = QR
    residual_norm = xp.sqrt(2 * xp.abs(current.value))
    column_norms = xp.linalg.norm(triangle[:, :n], axis=0)

    # The scale of a variable is the largest norm that its column of J has had so far (Moré 1978).
    largest_norms = xp.maximum(current.model.scale, column_norms)
    scale = xp.where(largest_norms > 0, largest_norms, 1)

    # A variable's effect is the change of the residuals when the variable moves by its size. A variable cannot move if
    # its effect is lost in rounding errors.
    effects = column_norms * xp.maximum(xp.abs(current.x), 1)
    can_move = (effects > 100 * eps * xp.minimum(residual_norm, effects.max())) & is_free
    left, singular_values, right = xp.linalg.svd(xp.where(can_move, triangle[:, :n] / scale, 0))

    singular_value_error = n * eps * singular_values[0]
    eigenvalue_error = xp.maximum(singular_value_error**2, _smallest_normal(current.x) / eps)
    gradient_error = singular_value_error * residual_norm

    # The slopes are the gradient Jᵀr in the basis of the right singular vectors.
    raw_slopes = singular_values * (left.T @ triangle[:, n])
    slopes = _drop_noisy_gradient(raw_slopes, singular_values**2, eigenvalue_error, gradient_error)

    # The singular values descend, but the eigenvalues of a model ascend.
    vectors = xp.where(can_move[:, None], right[::-1].T, 0)
    eigenvalues = singular_values[::-1] ** 2
    return Model(scale, eigenvalues, vectors, slopes[::-1], flat=eigenvalue_error, noise=gradient_error)


def _geodesic_correction(oracle: Oracle, box: Box, x: Array, velocity: Array, model: Model, shift: Array) -> Array:
    """Half of the geodesic acceleration of a step, or 0 where it is not small (Transtrum and Sethna 2012)."""
    xp = backend_of(x).xp
    inside = velocity if box.lower is None else xp.clip(x + velocity, box.lower, box.upper) - x
    right_side = model.vectors.T @ (oracle.bend(x, inside) / model.scale)
    acceleration = -model.vectors @ (right_side / (model.eigenvalues + xp.maximum(shift, model.flat)))
    ratio = 2 * xp.linalg.norm(acceleration) / xp.linalg.norm(model.scale * velocity)
    return xp.where(ratio <= MAX_ACCELERATION, 0.5 * acceleration / model.scale, 0)


# ---- many variables: products with the Hessian -------------------------------------------------------


def equilibrating_scale(hessian_product: Callable[[Array], Array], scale: Array, sweeps: int) -> tuple[Array, int]:
    """Improve the variables' `scale` D, so that the rows of D⁻¹HD⁻¹ get equal norms (Bradley and Murray 2011).

    Each of the `sweeps` estimates the row norms from a few products of the Hessian H with random signs. It then
    multiplies D by the square roots of the norms. Every call uses the same signs, so that D converges if H does.

    Return D and the number of products.
    """
    xp, select, _, while_loop = backend_of(scale)
    signs = xp.asarray(np.random.default_rng(0).choice(np.array([-1, 1], np.int8), (_NUM_PROBES, len(scale))))
    num_products = sweeps * _NUM_PROBES

    def has_products_left(state: tuple[Array, Array, Array]) -> Array:
        count, _, _ = state
        return count < num_products

    def add_product(state: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        """Add one squared product to the sums. At the end of a sweep, update the scale and clear the sums."""
        count, old_scale, old_sums = state
        sums = old_sums + (hessian_product(signs[count % _NUM_PROBES] / old_scale) / old_scale) ** 2

        row_norms = xp.sqrt(sums / _NUM_PROBES)
        improved_scale = old_scale * xp.sqrt(xp.where((row_norms > 0) & xp.isfinite(row_norms), row_norms, 1))
        ends_sweep = count % _NUM_PROBES == _NUM_PROBES - 1
        next_count = count + 1
        next_scale, next_sums = select(ends_sweep, (improved_scale, xp.zeros_like(sums)), (old_scale, sums))
        return next_count, next_scale, next_sums

    _, final_scale, _ = while_loop(has_products_left, add_product, (xp.int32(0), scale, xp.zeros_like(scale)))
    return final_scale, num_products


def truncated_cg_step(
    box: Box, current: Iterate, hessian_product: Callable[[Array], Array], scale: Array
) -> tuple[TrialStep, Array]:
    """Compute a trust-region step by Steihaug's truncated conjugate gradients, and project it onto the bounds.

    The trust region is a ball in the variables multiplied by `scale`.

    Return the trial step and the number of products with the Hessian.
    """
    xp, select, _, _ = backend_of(current.x)
    is_free = box.is_free(current.x, current.gradient)
    projected_gradient = box.projected_gradient(current.x, current.gradient)
    scaled_gradient = projected_gradient / scale

    def scaled_product(v: Array) -> Array:
        return is_free * hessian_product(is_free * v / scale) / scale

    gradient_norm = xp.linalg.norm(scaled_gradient)
    radius = select(current.radius > 0, current.radius, gradient_norm)  # The radius is 0 before the first step.

    # This relative residual gives superlinear convergence (Nocedal and Wright, Theorem 7.2).
    initial_gradient_norm = current.first_gradient
    relative_tolerance = xp.minimum(0.1, xp.sqrt(xp.linalg.norm(projected_gradient) / initial_gradient_norm))
    scaled_step, predicted_without_bounds, on_boundary, num_products = truncated_step(
        scaled_product, scaled_gradient, radius, relative_tolerance, _MAX_CG_STEPS
    )

    predicted = predicted_without_bounds
    if box.lower is not None:
        scaled_step = (xp.clip(current.x + scaled_step / scale, box.lower, box.upper) - current.x) * scale
        predicted = -scaled_step @ (scaled_gradient + scaled_product(scaled_step) / 2)
        num_products = num_products + 1

    def estimate_gain(other_gradient: Array) -> Array:
        """Estimate the reduction for another gradient, in proportion to its squared norm."""
        squared_norm = ((other_gradient / scale) ** 2).sum()
        return predicted_without_bounds * squared_norm / xp.maximum(gradient_norm**2, _smallest_normal(current.x))

    trial = TrialStep(
        step=scaled_step / scale,
        radius=radius,
        scaled_length=xp.linalg.norm(scaled_step),
        directional_derivative=scaled_step @ scaled_gradient,
        predicted_reduction=predicted,
        predicted_without_bounds=predicted_without_bounds,
        on_boundary=on_boundary,
        is_convex=~on_boundary,  # An interior step has met no negative curvature.
        newton_gain=predicted_without_bounds,
        newton_gain_for=estimate_gain,
    )
    return trial, num_products
