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

    This is Algorithm 4.1 of Nocedal and Wright. Return the next iterate, which keeps `model`, and whose `is_new` says
    whether the step was accepted. `xp`, `select` and `cond` are those of NumPy or JAX, whichever the point belongs to.
    """
    xp, select, cond, _ = backend_of(current.x)
    eps = oracle.rounding

    # A sum that began at f₀ and comes to f is exact to eps |f|, and below eps² f₀ nothing is left of it.
    value_scale = xp.maximum(xp.abs(current.value), eps**2 * xp.abs(current.first_value))
    value_error = 10 * eps * value_scale + oracle.noise(current.x)

    # Evaluate the step's end, moved onto the bounds that it nearly meets. The oracle may skip the gradient where the
    # value is above its second argument.
    new_x = box.snap_to_bounds(current.x, oracle.rounded(current.x + trial.step), eps)
    new_x = select(xp.isfinite(new_x).all(), new_x, current.x)
    has_moved = (new_x != current.x).any()
    is_unmeasurable = ~(trial.predicted_without_bounds > value_error) | ~has_moved  # also for a model with NaN
    value, gradient = oracle.first_order(new_x, current.value + value_error)
    projected_gradient = box.projected_gradient(new_x, gradient)

    # Where the predicted reduction is within the errors of the value, a step must halve the Newton decrement instead.
    # That quarters the gain that Newton's step promises.
    needs_decrement = is_unmeasurable & (value <= current.value + value_error)
    halves_decrement = cond(
        needs_decrement,
        lambda: trial.newton_gain_for(projected_gradient) < 0.25 * trial.newton_gain,
        lambda: needs_decrement,
    )
    ratio = select(is_unmeasurable, xp.ones_like(value), (current.value - value) / trial.predicted_reduction)
    is_better = select(
        is_unmeasurable, halves_decrement, (ratio > MIN_REDUCTION_RATIO) & (trial.predicted_reduction > 0)
    )
    is_accepted = is_better & has_moved & xp.isfinite(value) & xp.isfinite(projected_gradient).all()

    # A rejected step counts with the ratio −1. After a Gauss–Newton step inside the radius, the next may be only a
    # little longer, since nothing has tested the model further out.
    ratio = select(is_accepted, ratio, -xp.ones_like(ratio))
    radius = next_radius(
        trial.radius, trial.scaled_length, trial.on_boundary, ratio, trial.directional_derivative, value - current.value
    )
    if oracle.is_squares:
        is_interior = is_accepted & xp.logical_not(trial.on_boundary)
        radius = select(is_interior, xp.minimum(radius, INTERIOR_RADIUS_GROWTH * trial.scaled_length), radius)

    # The run is done if Newton's step would gain only a rounding error, or if no step can be measured to help.
    is_at_minimum = (trial.newton_gain <= eps * value_scale) & trial.is_convex
    done = is_at_minimum | (is_unmeasurable & ~is_accepted)
    new_x, value, gradient = select(is_accepted, (new_x, value, gradient), (current.x, current.value, current.gradient))
    return current._replace(
        x=new_x, value=value, gradient=gradient, model=model, radius=radius, is_new=is_accepted, done=done
    )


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

    Return the model, the trial step, and whether the exact Hessian was computed. The model is built only at a new point
    (`current.is_new`), and is reused after a rejected step. Its `slopes` are the gradient in its scaled eigenbasis, and
    eigenvalues up to its `flat` are rounding errors.
    """
    xp, _, cond, _ = backend_of(current.x)
    free = box.is_free(current.x, current.gradient)
    model, used_hessian = cond(
        current.is_new, lambda: _choose_model(oracle, current, free), lambda: (current.model, xp.bool_(False))
    )

    radius = current_or_initial_radius(oracle, current, model.scale, xp.linalg.norm(model.slopes))
    is_indefinite = model.eigenvalues[0] < -model.flat
    radius = cond(
        is_indefinite, lambda: xp.minimum(radius, _radius_at_negative_curvature(current, model)), lambda: radius
    )

    # `coordinates` is the step in the eigenbasis. The `shift` of the Hessian is positive if the radius limits it.
    coordinates, shift = boundary_step(model.eigenvalues, model.slopes, radius, model.flat)
    predicted_without_bounds = decrease_of(coordinates, model.eigenvalues, model.slopes)
    predicted = predicted_without_bounds
    velocity = model.vectors @ coordinates / model.scale  # the step in the user's variables

    step = velocity

    # A sum of squares gets geodesic acceleration, except for an interior step in a round valley.
    if oracle.is_squares:
        is_curved = (shift > 0) | (model.eigenvalues[0] < NARROW_VALLEY_RATIO * model.eigenvalues[-1])
        step = cond(
            is_curved,
            lambda: velocity + _geodesic_correction(oracle, box, current.x, velocity, model, shift),
            lambda: velocity,
        )

    if box.lower is not None:
        step = _project_step_into_bounds(box, current.x, free, model, xp.where(free, step, 0), radius, shift)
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


def step_length_excess(x: Array, step: Array) -> Array:
    """Return the factor by which a step from `x` is longer than is allowed at negative curvature."""
    xp = backend_of(x).xp
    return xp.max(xp.abs(step) / xp.maximum(xp.abs(x), 1)) / _MAX_RELATIVE_MOVE


def _radius_at_negative_curvature(current: Iterate, model: Model) -> Array:
    """Return the largest trust-region radius for a model with negative curvature, which no minimum limits.

    The radius is the length of the step with the shift 2|λ_min|. That is an implicit Euler step of the gradient flow
    which resolves its instability (Higham 1999), and so stays in the basin of the point. Without this limit, a decrease
    elsewhere would pay for throwing a variable to where it has no effect.

    `model.slopes` is the gradient in the scaled eigenbasis, whose first axis belongs to λ_min.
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
    has_bounds = is_free is not True

    hessian = oracle.hessian(current.x)
    gradient = current.gradient
    if has_bounds:  # at a bound, the derivatives of a variable that cannot move may be infinite
        hessian = xp.where(xp.outer(is_free, is_free), hessian, 0)
        gradient = xp.where(is_free, gradient, 0)

    # The second derivatives of a square root are infinite too, where it leaves its bound.
    hessian = xp.where(xp.isfinite(hessian), hessian, 0)

    if scale is None:
        scale = newton_scale(xp.diagonal(hessian), current.x, gradient, eps)
    scaled_hessian = hessian / scale / xp.expand_dims(scale, 1)
    if has_bounds:  # a variable that cannot move is decoupled, with curvature 1 and derivative 0
        scaled_hessian = scaled_hessian + xp.diag(xp.where(is_free, 0, xp.ones_like(scale)))
    eigenvalues, vectors = xp.linalg.eigh((scaled_hessian + scaled_hessian.T) / 2)

    # Estimate the curvature and the slope that rounding errors alone may cause. The slope's error grows with the size
    # of the point.
    eigenvalue_error = current.x.size * eps * xp.abs(eigenvalues).max()

    # But the large curvature in a piecewise function's narrow zones leaves no such error, so its value gives the size.
    point_size = xp.sqrt(xp.abs(current.value)) if oracle.is_piecewise else xp.linalg.norm(scale * current.x)
    flat_curvature = xp.maximum(eigenvalue_error, _smallest_normal(current.x) / eps)
    slope_noise = eigenvalue_error * point_size

    # Express the gradient in the eigenbasis, with 0 along the directions in which both are mere errors.
    slopes = _drop_noisy_gradient(vectors.T @ (gradient / scale), eigenvalues, flat_curvature, slope_noise)
    return Model(scale, eigenvalues, vectors, slopes, flat_curvature, slope_noise)


def _gauss_newton_model(oracle: Oracle, current: Iterate, is_free: Array) -> Model:
    """Return the Gauss–Newton model ½‖r + J s‖² at the iterate, scaled and diagonalized.

    It comes from the SVD of J, since forming JᵀJ would lose half of the digits. `is_free` masks the variables that no
    bound holds. `current.model` still belongs to the previous point, and supplies the earlier scale.
    """
    xp = backend_of(current.x).xp
    eps = oracle.rounding
    n = current.x.size
    triangle = oracle.triangle(current.x)  # [R, Qᵀr] for J = QR
    residual_norm = xp.sqrt(2 * xp.abs(current.value))
    column_norms = xp.linalg.norm(triangle[:, :n], axis=0)

    # The scale never falls, so that a variable that had an effect is not moved far where it has none (Moré 1978).
    scale = xp.maximum(current.model.scale, column_norms)
    scale = xp.where(scale > 0, scale, 1)

    # A variable whose effect is lost in rounding errors stays where it is: any step that counts for it would be huge.
    effects = column_norms * xp.maximum(xp.abs(current.x), 1)
    can_move = (effects > 100 * eps * xp.minimum(residual_norm, effects.max())) & is_free

    left, singular_values, right = xp.linalg.svd(xp.where(can_move, triangle[:, :n] / scale, 0))

    # `flat` and `noise` are the curvature and the slope that rounding errors alone may cause. The slopes are the
    # gradient Jᵀr in the basis of the right singular vectors, with 0 where both are mere errors.
    singular_value_error = n * eps * singular_values[0]
    flat = xp.maximum(singular_value_error**2, _smallest_normal(current.x) / eps)
    noise = singular_value_error * residual_norm
    slopes = _drop_noisy_gradient(singular_values * (left.T @ triangle[:, n]), singular_values**2, flat, noise)

    # The singular values descend, but the eigenvalues of a model ascend.
    vectors = xp.where(can_move[:, None], right[::-1].T, 0)
    return Model(scale, singular_values[::-1] ** 2, vectors, slopes[::-1], flat, noise)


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

    `hessian_product` multiplies by the Hessian H. Each of the `sweeps` estimates the row norms as the root mean square
    of a few products with random signs, and multiplies D by their square roots. The signs are the same in every call,
    so that D settles where H does. Return D and the number of products.
    """
    xp, select, _, while_loop = backend_of(scale)
    signs = xp.asarray(np.random.default_rng(0).choice(np.array([-1, 1], np.int8), (_NUM_PROBES, len(scale))))
    num_products = sweeps * _NUM_PROBES

    def add_probe(state: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        """Add one product to the sums of squares. After the last one of a sweep, update the scale."""
        count, scale, squares = state
        squares = squares + (hessian_product(signs[count % _NUM_PROBES] / scale) / scale) ** 2

        row_norms = xp.sqrt(squares / _NUM_PROBES)
        new_scale = scale * xp.sqrt(xp.where((row_norms > 0) & xp.isfinite(row_norms), row_norms, 1))
        ends_sweep = count % _NUM_PROBES == _NUM_PROBES - 1
        return count + 1, *select(ends_sweep, (new_scale, xp.zeros_like(squares)), (scale, squares))

    # All sweeps form one loop, whose state is (products so far, scale, sums of squares).
    initial_state = (xp.int32(0), scale, xp.zeros_like(scale))
    _, scale, _ = while_loop(lambda state: state[0] < num_products, add_probe, initial_state)
    return scale, num_products


def truncated_cg_step(
    box: Box, current: Iterate, hessian_product: Callable[[Array], Array], scale: Array
) -> tuple[TrialStep, Array]:
    """Compute a trust-region step by Steihaug's truncated conjugate gradients, and project it onto the bounds.

    `hessian_product` multiplies by the Hessian. The trust region is a ball in the variables multiplied by `scale`, in
    which `gradient` and `step` are expressed below. Return the trial step and the number of products.
    """
    xp, select, _, _ = backend_of(current.x)
    free = box.is_free(current.x, current.gradient)
    projected_gradient = box.projected_gradient(current.x, current.gradient)
    gradient = projected_gradient / scale

    def scaled_product(v: Array) -> Array:
        return free * hessian_product(free * v / scale) / scale

    gradient_norm = xp.linalg.norm(gradient)
    radius = select(current.radius > 0, current.radius, gradient_norm)  # the radius is 0 before the first step

    # This relative residual gives superlinear convergence (Nocedal and Wright, Theorem 7.2). `first_gradient` is the
    # gradient's norm at the start of the run.
    forcing = xp.minimum(0.1, xp.sqrt(xp.linalg.norm(projected_gradient) / current.first_gradient))
    step, predicted, on_boundary, num_products = truncated_step(
        scaled_product, gradient, radius, forcing, _MAX_CG_STEPS
    )

    predicted_without_bounds = predicted
    if box.lower is not None:
        step = (xp.clip(current.x + step / scale, box.lower, box.upper) - current.x) * scale
        predicted = -step @ (gradient + scaled_product(step) / 2)
        num_products = num_products + 1

    def estimate_gain(other_gradient: Array) -> Array:
        """Estimate the reduction for another gradient, in proportion to its squared norm."""
        return (
            predicted_without_bounds
            * ((other_gradient / scale) ** 2).sum()
            / xp.maximum(gradient_norm**2, _smallest_normal(current.x))
        )

    trial = TrialStep(
        step=step / scale,
        radius=radius,
        scaled_length=xp.linalg.norm(step),
        directional_derivative=step @ gradient,
        predicted_reduction=predicted,
        predicted_without_bounds=predicted_without_bounds,
        on_boundary=on_boundary,
        is_convex=~on_boundary,  # an interior step has met no negative curvature
        newton_gain=predicted_without_bounds,
        newton_gain_for=estimate_gain,
    )
    return trial, num_products
