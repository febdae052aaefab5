"""One step of the trust-region method, written once for NumPy on the host and for JAX in compiled code.

`solvers.trust_region` describes the method. Here points are flat vectors, and an `Oracle` gives the derivatives.
Numbers in parentheses are those of Nocedal and Wright, *Numerical Optimization*, 2nd ed. (2006).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np

from ..._deprecated import serve_old_names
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
# ratio of the least curvature to the largest below which an interior step is accelerated too
NARROW_VALLEY_RATIO = 1e-3
MAX_ACCELERATION = 0.75  # α of Transtrum and Sethna (2012): the largest ratio of twice the acceleration to the step
# ratio of scales that the curvature of variables in one unit reaches, as in a cluster of atoms
_SAME_UNITS_RATIO = 30.0
# of a variable in a step with negative curvature, relative to its size: it cannot leave its scale
_MAX_RELATIVE_MOVE = 0.5
_MIN_FLOW_GAIN = 1e-4  # relative gain of a step along the flow, below which ten thousand of them would be needed
_MIN_UNSTABLE_PART = 0.01  # share of the unstable direction in that step, below which it takes seven steps to matter
_MAX_CG_STEPS = 500  # of conjugate gradients for one step; beyond, a new model is worth more
_NUM_PROBES = 4  # random vectors that estimate the norms of the rows to about a third

_VALUE_ROUNDINGS = 10  # the rounding error of a value, in machine epsilons
_RESIDUAL_ROUNDINGS = 100  # a change of the residuals by this many machine epsilons may be a rounding error
_MAX_CG_TOLERANCE = 0.1  # the relative residual at which conjugate gradients stop far from a solution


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

    @property
    def has_bounds(self) -> bool:
        """Whether bounds were given."""
        return self.lower is not None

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

    @property
    def was_accepted(self) -> Array:
        """Whether the last step was accepted, or no step has been tried yet."""
        return self.is_new

    @property
    def first_gradient_norm(self) -> Array:
        """The norm of the gradient at the start."""
        return self.first_gradient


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

    This is Algorithm 4.1 of Nocedal and Wright. Return the next iterate, which stores `model`.
    """
    backend = backend_of(current.x)
    xp, select = backend.xp, backend.select
    machine_epsilon = oracle.rounding
    value_scale, value_error = _value_scale_and_error(oracle, current)

    # The oracle may skip the gradient if the value is clearly higher.
    new_x = _end_of_step(oracle, box, current.x, trial.step)
    has_moved = (new_x != current.x).any()
    max_value = current.value + value_error
    new_value, new_gradient = oracle.first_order(new_x, above=max_value)
    projected_gradient = box.projected_gradient(new_x, new_gradient)

    # There are two tests for accepting a step. The usual test compares the actual with the predicted reduction. It
    # needs a prediction that exceeds the error of the values. The prediction before clipping to the bounds decides
    # that.
    can_compare_values = (trial.predicted_without_bounds > value_error) & has_moved
    actual_reduction = current.value - new_value
    ratio = select(can_compare_values, actual_reduction / trial.predicted_reduction, xp.ones_like(new_value))
    lowers_value = (ratio > MIN_REDUCTION_RATIO) & (trial.predicted_reduction > 0)

    # The second test is for reductions that are too small to measure, and uses gradients. The step must halve the
    # Newton decrement, and must not clearly raise the value.
    needs_second_test = ~can_compare_values & (new_value <= max_value)
    halves_decrement = _halves_newton_decrement(current, trial, projected_gradient, is_needed=needs_second_test)

    passes_test = select(can_compare_values, lowers_value, halves_decrement)
    is_accepted = passes_test & has_moved & xp.isfinite(new_value) & xp.isfinite(projected_gradient).all()
    radius = _choose_next_radius(oracle, current, trial, new_value, ratio, is_accepted)

    # The run is done if a full Newton step would lower the value only by a rounding error. It is also done if the
    # second test has rejected the step.
    is_at_minimum = (trial.newton_gain <= machine_epsilon * value_scale) & trial.is_convex
    can_still_progress = can_compare_values | is_accepted
    done = is_at_minimum | ~can_still_progress

    # `is_new` marks an accepted step, after which the next step needs a new model.
    x, value, gradient = select(
        is_accepted, (new_x, new_value, new_gradient), (current.x, current.value, current.gradient)
    )
    return current._replace(
        x=x, value=value, gradient=gradient, model=model, radius=radius, is_new=is_accepted, done=done
    )


def _value_scale_and_error(oracle: Oracle, current: Iterate) -> tuple[Array, Array]:
    """Return the magnitude of the iterate's value, and the error of that value from rounding and from noise."""
    xp = backend_of(current.x).xp
    eps = oracle.rounding

    # Without a floor, a value that converges to 0 would seem to become ever more accurate.
    floor = eps**2 * xp.abs(current.first_value)
    value_scale = xp.maximum(xp.abs(current.value), floor)
    return value_scale, _VALUE_ROUNDINGS * eps * value_scale + oracle.noise(current.x)


def _end_of_step(oracle: Oracle, box: Box, x: Array, step: Array) -> Array:
    """Return x + step in the working precision, and exactly on any bound that it reaches. Return `x` on overflow."""
    backend = backend_of(x)
    new_x = box.snap_to_bounds(x, oracle.rounded(x + step), machine_epsilon=oracle.rounding)
    return backend.select(backend.xp.isfinite(new_x).all(), new_x, x)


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

    @property
    def gradient_coordinates(self) -> Array:
        """The scaled gradient in the basis of the eigenvectors."""
        return self.slopes

    @property
    def eigenvalue_error(self) -> Array:
        """The rounding error of the eigenvalues."""
        return self.flat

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

    # Solve the subproblem in the eigenbasis of the scaled Hessian. `boundary_step` also covers steps inside the radius,
    # for which the shift of the Hessian is 0.
    eigen_gradient = model.gradient_coordinates
    eigen_step, shift = boundary_step(model.eigenvalues, eigen_gradient, radius, model.eigenvalue_error)
    reduction_without_bounds = decrease_of(eigen_step, model.eigenvalues, eigen_gradient)
    reduction = reduction_without_bounds

    # The model's variables are `model.scale` · x, so convert the step back to x.
    step = model.vectors @ eigen_step / model.scale

    # A least-squares step gets geodesic acceleration, a second-order correction that follows curved valleys. This
    # changes neither `eigen_step` nor the predicted reduction.
    if oracle.is_squares:
        step = _accelerate_step(oracle, box, current.x, step, model, shift)

    if box.has_bounds:
        step = _project_step_into_bounds(box, current.x, is_free, model, xp.where(is_free, step, 0), radius, shift)
        eigen_step = (model.scale * step) @ model.vectors
        reduction = model.reduction(step)

    def newton_reduction_for(gradient: Array) -> Array:
        """Return the reduction that a full Newton step would promise for another gradient."""
        return model.gain(model.vectors.T @ (gradient / model.scale))

    trial = TrialStep(
        step=step,
        radius=radius,
        scaled_length=xp.linalg.norm(eigen_step),
        directional_derivative=eigen_step @ eigen_gradient,
        predicted_reduction=reduction,
        predicted_without_bounds=reduction_without_bounds,
        on_boundary=shift > 0,
        is_convex=model.eigenvalues[0] >= -model.eigenvalue_error,
        # The "gain" is the reduction that a full Newton step predicts.
        newton_gain=model.gain(eigen_gradient),
        newton_gain_for=newton_reduction_for,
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

    # Near a saddle the flow is too slow to leave it: the flow step has hardly any component along the first
    # eigenvector, or hardly lowers the value. Then use the first eigenvector as the step instead.
    moves_along_first_eigenvector = xp.abs(flow_step[0]) > _MIN_UNSTABLE_PART * flow_length
    follows_flow = moves_along_first_eigenvector & (flow_decrease > _MIN_FLOW_GAIN * xp.abs(current.value))
    first_eigenvector = xp.eye(1, current.x.size, dtype=current.x.dtype)[0]
    step = backend.select(follows_flow, flow_step, first_eigenvector)

    # Convert the step to the variables x, and find the ratio by which it exceeds the limit on each variable's move. A
    # flow step is shortened only if it exceeds the limit. The eigenvector is scaled to reach the limit exactly.
    excess_ratio = step_length_excess(current.x, model.vectors @ step / model.scale)
    flow_radius = flow_length / xp.maximum(excess_ratio, 1)
    eigenvector_radius = 1 / excess_ratio
    return backend.select(follows_flow, flow_radius, eigenvector_radius)


def _project_step_into_bounds(
    box: Box, x: Array, is_free: Array, model: Model, step: Array, radius: Array, shift: Array
) -> Array:
    """Return the `step` from `x` if it stays within the bounds and lowers the model, or else the best projected step.

    `is_free` masks the variables that can move, and `shift` is the multiplier μ of the trust region. The `model` works
    in the scaled variables `model.scale` · x, and stores its gradient in the basis of its eigenvectors,
    `model.vectors`.
    """
    backend = backend_of(x)
    xp = backend.xp
    overshoot = x + step - xp.clip(x + step, box.lower, box.upper)

    def search_projected_steps() -> Array:
        """Search along the step, along the step corrected for the bounds, and along the negative gradient."""
        # In the scaled variables, the steepest descent step has the length of the radius.
        gradient_norm = xp.maximum(xp.linalg.norm(model.gradient_coordinates), _smallest_normal(x))
        step_size = radius / gradient_norm
        scaled_gradient = model.vectors @ model.gradient_coordinates
        steepest_descent_step = xp.where(is_free, -scaled_gradient / model.scale * step_size, 0)

        # Correct the step so that it no longer overshoots the bounds, while the model rises as little as possible.
        corrected_step = xp.where(is_free, step - _bound_correction(model, shift, overshoot), 0)
        finite_corrected_step = xp.where(xp.isfinite(corrected_step), corrected_step, step)
        return box.best_projected_step(x, [step, finite_corrected_step, steepest_descent_step], model.reduction)

    leaves_bounds = (overshoot != 0).any()
    lowers_model = model.reduction(step) > 0
    return backend.cond(leaves_bounds | ~lowers_model, search_projected_steps, lambda: step)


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

    `is_free` masks the variables that can move. By default the variables' `scale` comes from the Hessian's diagonal.
    """
    xp = backend_of(current.x).xp
    eps = oracle.rounding
    hessian, gradient = _derivatives_of_free_variables(oracle, current, is_free)
    if scale is None:
        scale = newton_scale(xp.diagonal(hessian), current.x, gradient, eps)

    scaled_hessian = hessian / scale / xp.expand_dims(scale, 1)
    has_bounds = not isinstance(is_free, bool)  # Without bounds, the mask is the constant True.
    if has_bounds:  # A variable that cannot move gets the curvature 1.
        scaled_hessian = scaled_hessian + xp.diag(xp.where(is_free, 0, xp.ones_like(scale)))
    eigenvalues, eigenvectors = xp.linalg.eigh((scaled_hessian + scaled_hessian.T) / 2)

    hessian_error = current.x.size * eps * xp.abs(eigenvalues).max()
    eigenvalue_error = xp.maximum(hessian_error, _min_eigenvalue_error(current.x, eps))

    # The gradient's error is (error of the Hessian) · (norm of the scaled point). A smoothed kink has a huge curvature,
    # and thus a huge scale, which would inflate that norm. With such kinks, √|value| replaces the norm.
    has_smoothed_kinks = oracle.is_piecewise
    scaled_point_norm = xp.sqrt(xp.abs(current.value)) if has_smoothed_kinks else xp.linalg.norm(scale * current.x)
    gradient_error = hessian_error * scaled_point_norm

    raw_coordinates = eigenvectors.T @ (gradient / scale)
    gradient_coordinates = _drop_noisy_gradient(raw_coordinates, eigenvalues, eigenvalue_error, gradient_error)
    return Model(scale, eigenvalues, eigenvectors, gradient_coordinates, eigenvalue_error, gradient_error)


def _min_eigenvalue_error(x: Array, eps: float) -> float:
    """Return a tiny positive floor for the error of eigenvalues in the dtype of `x`, so that it can be a divisor."""
    return _smallest_normal(x) / eps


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
    machine_epsilon = oracle.rounding
    n = current.x.size

    # For the residuals r and J = QR, `triangle` returns the matrix [R, Qᵀr]. R has the same singular values as J.
    augmented_factor = oracle.triangle(current.x)
    triangular_factor, rotated_residuals = augmented_factor[:, :n], augmented_factor[:, n]
    residual_norm = xp.sqrt(2 * xp.abs(current.value))
    column_norms = xp.linalg.norm(triangular_factor, axis=0)

    # The scale of a variable is the largest norm that its column of J has had so far (Moré 1978).
    largest_norms = xp.maximum(current.model.scale, column_norms)
    scale = xp.where(largest_norms > 0, largest_norms, 1)

    can_move = _affects_residuals(current.x, column_norms, residual_norm, machine_epsilon) & is_free
    left_vectors, singular_values, right_vectors_as_rows = xp.linalg.svd(
        xp.where(can_move, triangular_factor / scale, 0)
    )

    # An error δ of the singular values gives the error δ² in the eigenvalues of JᵀJ near 0, and δ ‖r‖ in Jᵀr.
    singular_value_error = n * machine_epsilon * singular_values[0]
    eigenvalue_error = xp.maximum(singular_value_error**2, _min_eigenvalue_error(current.x, machine_epsilon))
    gradient_error = singular_value_error * residual_norm

    raw_coordinates = singular_values * (left_vectors.T @ rotated_residuals)
    gradient_coordinates = _drop_noisy_gradient(raw_coordinates, singular_values**2, eigenvalue_error, gradient_error)

    # The SVD is in descending order, but a model lists its eigenvalues in ascending order.
    ascending = slice(None, None, -1)
    eigenvectors = xp.where(can_move[:, None], right_vectors_as_rows[ascending].T, 0)
    eigenvalues = singular_values[ascending] ** 2
    return Model(scale, eigenvalues, eigenvectors, gradient_coordinates[ascending], eigenvalue_error, gradient_error)


def _affects_residuals(x: Array, column_norms: Array, residual_norm: Array, eps: float) -> Array:
    """Return the mask of the variables whose effect on the residuals exceeds the rounding errors.

    The effect of xᵢ is the change of the residuals when xᵢ changes by max(|xᵢ|, 1). `column_norms` are those of J.
    """
    xp = backend_of(x).xp
    effects = column_norms * xp.maximum(xp.abs(x), 1)

    # An effect is negligible only if it is tiny beside both the residuals and the largest effect of any variable.
    return effects > _RESIDUAL_ROUNDINGS * eps * xp.minimum(residual_norm, effects.max())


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
    backend = backend_of(current.x)
    xp = backend.xp
    is_free = box.is_free(current.x, current.gradient)
    projected_gradient = box.projected_gradient(current.x, current.gradient)
    scaled_gradient = projected_gradient / scale

    def scaled_product(v: Array) -> Array:
        return is_free * hessian_product(is_free * v / scale) / scale

    gradient_norm = xp.linalg.norm(scaled_gradient)
    has_radius = current.radius > 0  # The radius is 0 before the first step.
    radius = backend.select(has_radius, current.radius, gradient_norm)

    # This relative residual gives superlinear convergence (Nocedal and Wright, Theorem 7.2).
    relative_gradient_norm = xp.linalg.norm(projected_gradient) / current.first_gradient_norm
    relative_tolerance = xp.minimum(_MAX_CG_TOLERANCE, xp.sqrt(relative_gradient_norm))
    scaled_step, reduction_without_bounds, on_boundary, num_products = truncated_step(
        scaled_product, scaled_gradient, radius, relative_tolerance, _MAX_CG_STEPS
    )

    reduction = reduction_without_bounds
    if box.has_bounds:
        scaled_step = (xp.clip(current.x + scaled_step / scale, box.lower, box.upper) - current.x) * scale
        reduction = -scaled_step @ (scaled_gradient + scaled_product(scaled_step) / 2)
        num_products = num_products + 1

    def newton_reduction_for(other_gradient: Array) -> Array:
        """Estimate the reduction of Newton's step for another gradient, in proportion to its squared norm."""
        squared_norm = ((other_gradient / scale) ** 2).sum()
        return reduction_without_bounds * squared_norm / xp.maximum(gradient_norm**2, _smallest_normal(current.x))

    trial = TrialStep(
        step=scaled_step / scale,
        radius=radius,
        scaled_length=xp.linalg.norm(scaled_step),
        directional_derivative=scaled_step @ scaled_gradient,
        predicted_reduction=reduction,
        predicted_without_bounds=reduction_without_bounds,
        on_boundary=on_boundary,
        is_convex=~on_boundary,  # An interior step has met no negative curvature.
        # The test for convergence needs the reduction of a full Newton step. The computed step stands in for that step.
        newton_gain=reduction_without_bounds,
        newton_gain_for=newton_reduction_for,
    )
    return trial, num_products


serve_old_names(__name__)
