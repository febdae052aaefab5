"""One step of the trust-region method, written once for NumPy on the host and for JAX in compiled code.

`solvers.trust_region` describes the method. Here points are flat vectors, and an `Oracle` gives the derivatives.
`spectral.py`, `factorized.py` or `truncated.py` proposes the step, and this module accepts or rejects it.
Numbers in parentheses are those of Nocedal and Wright, *Numerical Optimization*, 2nd ed. (2006).
"""

from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np

from ...parts.backends import backend_of
from ...parts.trust_region import next_radius
from ..rounding import vanishing_level

__all__ = [
    "MIN_REDUCTION_RATIO",
    "VALUE_ROUNDINGS",
    "Array",
    "Box",
    "Iterate",
    "Oracle",
    "TrialStep",
    "accept_or_reject_step",
    "choose_next_radius",
    "current_or_initial_radius",
    "initial_radius",
    "needs_exact_hessian",
    "norms_of",
    "reported_radius",
    "smallest_normal",
]

Array = Any  # NumPy's or JAX's, which share no type that has their operators

MIN_REDUCTION_RATIO = 1e-4  # η: the least ratio of actual to predicted reduction at which a step is accepted (4.4)
_PROJECTED_SEARCH_HALVINGS = 12  # of a step that meets a bound; the radius takes over below 2⁻¹²
# The radius after a Gauss–Newton step inside it, in lengths of that step (Moré 1978). No longer step has tested the
# model, and a variable that has just lost its effect would be thrown far.
_INTERIOR_RADIUS_GROWTH = 2.0

VALUE_ROUNDINGS = 10  # the rounding error of a value, in machine epsilons


class Oracle(Protocol):
    """The value and the derivatives of an objective, as functions of a flat point.

    **Attributes:**
    - `may_use_hessian`: whether a sum of squares may be asked for its exact Hessian too.
    - `max_gauss_newton_gain`: the relative decrease up to which a promise of Gauss–Newton's model is suspect.
    """

    machine_epsilon: float
    is_least_squares: bool
    may_use_hessian: bool
    max_gauss_newton_gain: float
    has_hessian_jumps: bool

    def rounded(self, x: Array) -> Array:
        """The nearest point that the precision can hold."""

    def first_order(self, x: Array, above: Array) -> tuple[Array, Array]:
        """Value and gradient; the gradient may be NaN where the value is `above` this."""
        ...

    def noise(self, x: Array) -> Array:
        """The error of the value beyond its own rounding."""

    def hessian(self, x: Array) -> Array:
        """The dense Hessian."""

    def augmented_r_factor(self, x: Array) -> Array:
        """R of the QR factorization of the Jacobian with the residuals as a last column, of shape (n, n + 1)."""

    def geodesic_term(self, x: Array, change: Array) -> Array:
        """Jᵀ times the second derivative of the residuals along a step."""


def needs_exact_hessian(oracle: Oracle, value: Array, gauss_newton_gain: Array) -> Array:
    """Return whether a sum of squares needs its Hessian in place of JᵀJ, whose step predicts this decrease.

    Below a relative decrease of √ε, the run is close to stationary, and only the Hessian shows whether it is at a
    minimum. A stalled run with large residuals needs it earlier, since JᵀJ omits their curvature.
    """
    max_relative_gain = max(oracle.max_gauss_newton_gain, oracle.machine_epsilon**0.5)
    return (gauss_newton_gain <= max_relative_gain * value) & oracle.may_use_hessian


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

        `reduction` gives the model's reduction for steps on a first axis. One of the directions must be the negative
        gradient, along which a projected search always descends. `x` may have a row for each problem of a batch.
        """
        xp = backend_of(x).xp
        fractions = 2.0 ** -xp.arange(_PROJECTED_SEARCH_HALVINGS, dtype=x.dtype).reshape(-1, *[1] * x.ndim)
        candidates = xp.concatenate([fractions * direction for direction in directions])
        steps = xp.clip(x + candidates, self.lower, self.upper) - x
        best = xp.argmax(reduction(steps), axis=0)
        return xp.take_along_axis(steps, best[None, ..., None], axis=0)[0]


class Iterate(NamedTuple):
    """The state of the method between two steps.

    If the last step `was_accepted`, or none has been tried, `model` does not yet belong to `x`. The value and the
    gradient's norm at the start show what is small.
    """

    x: Array
    value: Array
    gradient: Array
    model: Any  # a `Model`, one of the host's, or None; each has the `scale` of the variables
    radius: Array
    was_accepted: Array
    first_value: Array
    first_gradient_norm: Array
    done: Array


class TrialStep(NamedTuple):
    """A step from the point, and what the model says about it."""

    step: Array
    radius: Array
    scaled_length: Array  # in the scaled norm in which the radius is measured
    directional_derivative: Array  # along the whole step
    predicted_reduction: Array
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
    radius = choose_next_radius(
        trial, new_value - current.value, ratio, is_accepted, is_least_squares=oracle.is_least_squares
    )

    # The run is done if a full Newton step would lower the value only by a rounding error. It is also done if the
    # second test has rejected the step.
    is_at_minimum = (trial.newton_gain <= oracle.machine_epsilon * value_scale) & trial.is_convex
    can_still_progress = can_compare_values | is_accepted
    done = is_at_minimum | ~can_still_progress

    x, value, gradient = select(
        is_accepted, (new_x, new_value, new_gradient), (current.x, current.value, current.gradient)
    )
    return current._replace(
        x=x, value=value, gradient=gradient, model=model, radius=radius, was_accepted=is_accepted, done=done
    )


def _value_scale_and_error(oracle: Oracle, current: Iterate) -> tuple[Array, Array]:
    """Return the magnitude of the iterate's value, and the error of that value from rounding and from noise."""
    xp = backend_of(current.x).xp

    # Without a floor, a value that converges to 0 would seem to become ever more accurate.
    floor = vanishing_level(current.first_value, oracle.machine_epsilon)
    value_scale = xp.maximum(xp.abs(current.value), floor)
    return value_scale, VALUE_ROUNDINGS * oracle.machine_epsilon * value_scale + oracle.noise(current.x)


def _end_of_step(oracle: Oracle, box: Box, x: Array, step: Array) -> Array:
    """Return x + step in the working precision, and exactly on any bound that it reaches. Return `x` on overflow."""
    backend = backend_of(x)
    new_x = box.snap_to_bounds(x, oracle.rounded(x + step), machine_epsilon=oracle.machine_epsilon)
    return backend.select(backend.xp.isfinite(new_x).all(), new_x, x)


def _halves_newton_decrement(current: Iterate, trial: TrialStep, new_gradient: Array, *, is_needed: Array) -> Array:
    """Return whether a trial step halves the Newton decrement. Unless `is_needed`, return False without the test.

    Halving the decrement quarters the gain that Newton's step promises. `new_gradient` is taken at the step's end.
    """
    _, _, cond, _ = backend_of(current.x)
    return cond(is_needed, lambda: trial.newton_gain_for(new_gradient) < 0.25 * trial.newton_gain, lambda: is_needed)


def choose_next_radius(
    trial: TrialStep, value_change: Array, ratio: Array, is_accepted: Array, *, is_least_squares: bool
) -> Array:
    """Return the radius after a trial step, or a batch of them. `ratio` is the actual over the predicted reduction."""
    xp = backend_of(trial.step).xp
    counted_ratio = xp.where(is_accepted, ratio, -1)
    radius = next_radius(
        trial.radius, trial.scaled_length, trial.on_boundary, counted_ratio, trial.directional_derivative, value_change
    )
    if not is_least_squares:
        return radius
    is_interior = is_accepted & xp.logical_not(trial.on_boundary)
    return xp.where(is_interior, xp.minimum(radius, _INTERIOR_RADIUS_GROWTH * trial.scaled_length), radius)[()]


def current_or_initial_radius(oracle: Oracle, current: Iterate, scale: Array, gradient_norm: Array) -> Array:
    """Return the radius of the iterate, or an initial one if it has none yet."""

    def initial() -> Array:
        scaled_x = scale * current.x if oracle.is_least_squares else None
        return initial_radius(scaled_x, current.value, gradient_norm, oracle.machine_epsilon)

    return backend_of(current.x).cond(current.radius > 0, lambda: current.radius, initial)


def initial_radius(scaled_x: Array | None, value: Array, gradient_norm: Array, machine_epsilon: float) -> Array:
    """Return the first radius of a run, or of each of a batch.

    For least squares it is the norm of the start `scaled_x` (Moré 1978), and otherwise the length of a gradient step.
    It is at least so large that the value changes by more than its rounding errors.
    """
    xp = backend_of(gradient_norm).xp
    radius = gradient_norm
    if scaled_x is not None:
        size = norms_of(scaled_x)
        radius = xp.where(size > 0, size, gradient_norm)
    min_radius = 1e3 * machine_epsilon * xp.abs(value) / xp.where(gradient_norm > 0, gradient_norm, xp.inf)
    return xp.where(radius > 0, xp.maximum(radius, min_radius), 1)[()]


def reported_radius(radius: Array, is_done: Array, is_stuck: Array) -> Array:
    """Return the radius for a compiled state. A final one is 0 if the method has given up, and otherwise positive."""
    xp = backend_of(radius).xp
    final_radius = xp.where(is_stuck, 0, xp.maximum(radius, smallest_normal(radius)))
    return xp.where(is_done, final_radius, radius)


def norms_of(vectors: Array) -> Array:
    """Return the norm of a vector, or of each row of a batch. NumPy's norm of a vector is faster without an axis."""
    return backend_of(vectors).xp.linalg.norm(vectors, axis=-1 if vectors.ndim > 1 else None)


def smallest_normal(x: Array) -> float:
    """Return the least positive normal number in the precision of `x`."""
    return float(np.finfo(x.dtype).tiny)
