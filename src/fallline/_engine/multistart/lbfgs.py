"""L-BFGS for many short descents, written once for NumPy and for compiled JAX.

Each pass of its single loop takes one value with its gradient, so a compiled descent contains the loss only once. The
two-loop recursion is replaced by its compact form, which takes six matrix–vector products for any number of pairs.

Throughout, s is a step, y the change of the gradient along it, and H the estimate of the inverse Hessian.

Source: Byrd, Nocedal and Schnabel, "Representations of quasi-Newton matrices and their use in limited memory methods",
Mathematical Programming 63 (1994).
"""

from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from jaxtyping import Array

from ...parts.backends import Backend, backend_of

__all__ = ["EXTRAPOLATION", "WINDOW", "Descent", "Limits", "advance", "begin_descent"]

WINDOW = 8  # evaluations over which the gain is measured; fewer may all belong to one line search
EXTRAPOLATION = 3  # A descent that converges linearly rarely gains more than so many times its last window.
_PAIR_RANGE = (5, 30)  # Ill-conditioned models need far fewer steps with the longer memory.
_MAX_PAIR_ENTRIES = 5_000_000  # of the stored steps: half of what a plain run stores
_ARMIJO_FRACTION = 1e-4  # of the predicted decrease, as usual
_SHORTENING_RANGE = (0.1, 0.5)  # the usual safeguards of an interpolated step length
_LENGTHENING = 3  # after a step without positive curvature, which teaches H nothing
_FIRST_STEP = 0.3  # of a variable's scale, so that the first trial stays in the basin of the start
_MIN_CURVATURE = 1e-6  # sᵀy, relative to the predicted decrease; less would lengthen the next step a millionfold
_MIN_KEPT_FRACTION = 1e-6  # of a diagonal entry of H⁻¹ in one update, so that rounding cannot make it negative

type _Array = np.ndarray | Array


class Limits(NamedTuple):
    """The bounds of the variables, or None for both, and the reasons for a descent to end.

    It has settled when a window of evaluations gains at most `min_gain`. It gives up when it is not on course to fall
    below the `target`. It pauses after `max_evaluations` in all.
    """

    lower: _Array | None
    upper: _Array | None
    min_gain: _Array
    target: _Array
    max_evaluations: _Array


class _Inverse(NamedTuple):
    """H as a `diagonal` matrix D, updated by pairs (s, y), which are the rows of the ring buffers S and Y.

    R has the entries sᵢᵀyⱼ for which pair i is no later than pair j, and `curvatures` is its diagonal.
    """

    diagonal: _Array
    S: _Array
    Y: _Array
    inverse_R: _Array
    curvatures: _Array
    next_row: _Array

    def multiply(self, vector: _Array) -> _Array:
        """Return H times a vector."""
        alphas = self.inverse_R @ (self.S @ vector)
        scaled = self.diagonal * (vector - alphas @ self.Y)
        corrections = (self.curvatures * alphas - self.Y @ scaled) @ self.inverse_R
        return scaled + corrections @ self.S

    def update(self, s: _Array, y: _Array, curvature: _Array, backend: Backend) -> _Inverse:
        """Replace the oldest pair by one with the positive `curvature` sᵀy. NumPy's arrays change in place."""
        # D⁻¹ becomes the diagonal of its own BFGS update, and so learns the units (Gilbert and Lemaréchal 1989).
        y_squared = y * y
        model_diagonal = (y_squared @ self.diagonal / curvature) / self.diagonal
        model_terms = s * s * model_diagonal
        kept_fractions = backend.xp.maximum(1 - model_terms / model_terms.sum(), _MIN_KEPT_FRACTION)
        diagonal = 1 / (kept_fractions * model_diagonal + y_squared / curvature)

        # R is triangular, so its inverse loses the row of the oldest pair, and gains a column for the new one.
        row = self.next_row
        inverse_R = _assign(self.inverse_R, row, 0.0)
        column = _assign(inverse_R @ (self.S @ y), row, -1.0) / -curvature
        return _Inverse(
            diagonal=diagonal * (curvature / (y_squared @ diagonal)),
            S=_assign(self.S, row, s),
            Y=_assign(self.Y, row, y),
            inverse_R=_assign(inverse_R, (slice(None), row), column),
            curvatures=_assign(self.curvatures, row, curvature),
            next_row=(row + 1) % len(self.S),
        )


class _Iterate(NamedTuple):
    """The lowest point so far, and the `step` to the next trial."""

    x: _Array
    value: _Array
    gradient: _Array
    step: _Array
    inverse: _Inverse


class Descent(NamedTuple):
    """The state of a descent. `gain` is the decrease over the window, whose values `recent_values` holds as a ring."""

    iterate: _Iterate
    recent_values: _Array
    gain: _Array
    evaluations: _Array

    def has_ended(self, limits: Limits) -> _Array:
        """Return whether the descent has settled or given up."""
        is_hopeless = self.iterate.value - EXTRAPOLATION * self.gain > limits.target
        return (self.gain <= limits.min_gain) | is_hopeless


def begin_descent(x: np.ndarray, value: float, gradient: np.ndarray, scales: np.ndarray, limits: Limits) -> Descent:
    """Return the state at the start `x`, in its dtype. `scales` has a typical change of each variable."""
    dtype = x.dtype
    num_pairs = int(np.clip(_MAX_PAIR_ENTRIES // len(x), *_PAIR_RANGE))
    free_gradient = _zero_where_held(gradient, x, gradient, limits)
    steepest_slope = np.max(np.abs(scales * free_gradient)) or 1.0
    inverse = _Inverse(
        diagonal=np.asarray(_FIRST_STEP / steepest_slope * scales**2, dtype),
        S=np.zeros((num_pairs, len(x)), dtype),
        Y=np.zeros((num_pairs, len(x)), dtype),
        inverse_R=np.zeros((num_pairs, num_pairs), dtype),
        curvatures=np.zeros(num_pairs, dtype),
        next_row=np.zeros((), np.int32),
    )
    step = np.asarray(-inverse.diagonal * free_gradient, dtype)
    iterate = _Iterate(x, np.asarray(value, dtype), gradient.astype(dtype), step, inverse)
    return Descent(iterate, np.full(WINDOW, np.inf, dtype), np.asarray(np.inf, dtype), np.zeros((), np.int32))


def advance(evaluate: Callable[[_Array], tuple[_Array, _Array]], descent: Descent, limits: Limits) -> Descent:
    """Continue a descent until it ends or pauses. `evaluate(x)` returns the value and the gradient."""
    backend = backend_of(descent.iterate.x)

    def is_running(descent: Descent) -> _Array:
        return ~descent.has_ended(limits) & (descent.evaluations < limits.max_evaluations)

    def try_step(descent: Descent) -> Descent:
        trial = descent.iterate.x + descent.iterate.step
        if limits.lower is not None:
            trial = backend.xp.clip(trial, limits.lower, limits.upper)
        iterate = _accept_or_shorten(descent.iterate, trial, *evaluate(trial), limits, backend)

        oldest = descent.evaluations % WINDOW
        gain = descent.recent_values[oldest] - iterate.value
        return Descent(iterate, _assign(descent.recent_values, oldest, iterate.value), gain, descent.evaluations + 1)

    return backend.while_loop(is_running, try_step, descent)


def _accept_or_shorten(
    current: _Iterate, trial: _Array, value: _Array, gradient: _Array, limits: Limits, backend: Backend
) -> _Iterate:
    """Move to a trial point with this value and gradient if it meets Armijo's condition, or else shorten the step."""
    xp = backend.xp
    s = trial - current.x
    y = _zero_where_held(gradient - current.gradient, current.x, current.gradient, limits)
    curvature = s @ y
    predicted_change = s @ _zero_where_held(current.gradient, current.x, current.gradient, limits)
    change = value - current.value

    def accept() -> _Iterate:
        inverse = backend.cond(
            curvature > _MIN_CURVATURE * abs(predicted_change),
            lambda: current.inverse.update(s, y, curvature, backend),
            lambda: current.inverse._replace(diagonal=_LENGTHENING * current.inverse.diagonal),
        )
        step = -inverse.multiply(_zero_where_held(gradient, trial, gradient, limits))
        return _Iterate(trial, value, gradient, _zero_where_held(step, trial, gradient, limits), inverse)

    def shorten() -> _Iterate:
        parabola_minimum = predicted_change / (2 * (predicted_change - change))
        shortest, longest = _SHORTENING_RANGE
        factor = xp.minimum(xp.fmax(parabola_minimum, shortest), longest)  # Unlike `clip`, this replaces NaN.
        return current._replace(step=factor * current.step)

    is_lower = change <= -_ARMIJO_FRACTION * abs(predicted_change)
    return backend.cond(is_lower & xp.isfinite(change + curvature), accept, shorten)


def _zero_where_held(vector: _Array, x: _Array, gradient: _Array, limits: Limits) -> _Array:
    """Return a vector with zeros for the variables that the gradient at `x` pushes against a bound."""
    if limits.lower is None or limits.upper is None:
        return vector
    is_held = ((x <= limits.lower) & ~(gradient < 0)) | ((x >= limits.upper) & ~(gradient > 0))
    return backend_of(x).xp.where(is_held, 0, vector)


def _assign(array: _Array, index: _Array | tuple[slice, _Array], entries: _Array | float) -> _Array:
    if isinstance(array, np.ndarray):
        array[index] = entries
        return array
    return array.at[index].set(entries, mode="promise_in_bounds")
