"""The line search of the quasi-Newton methods, for NumPy and for compiled code.

A step s from a point with gradient g meets the weak Wolfe conditions if the value falls by at least −c₁ gᵀs (Armijo),
and the new gradient has g₊ᵀs ≥ c₂ gᵀs. Unlike the strong conditions, they can be met across a kink.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from jaxtyping import Array, PyTree

from .backends import backend_of

__all__ = ["Scalar", "Search", "init_wolfe_search", "try_step_length", "wolfe_line_search"]

Scalar = float | np.floating | Array

_ARMIJO_CONSTANT = 1e-4  # c₁, the usual one
_CURVATURE_CONSTANT = 0.9  # c₂, the usual one for quasi-Newton methods

# The usual safeguards on the factor by which interpolation shortens a step, and the factor where it fails.
_MIN_SHRINK_FACTOR = 0.1
_MAX_SHRINK_FACTOR = 0.5
_FALLBACK_SHRINK_FACTOR = 0.25


class Search(NamedTuple):
    """The state of a line search.

    `low` is the longest step length that has met Armijo's condition, with its `point` and `value`. `high` is the
    shortest that has failed, and `length` the one to try next.
    """

    point: PyTree
    value: Scalar
    low: Scalar
    high: Scalar
    length: Scalar
    trials: int | Array
    is_found: bool | Array


def wolfe_line_search(
    start: PyTree,
    value: Scalar,
    evaluate: Callable[[Scalar], tuple[PyTree, Scalar, Scalar]],
    differentiate: Callable[[PyTree], tuple[PyTree, Scalar]],
    *,
    max_trials: int,
    curvature: float = _CURVATURE_CONSTANT,
    value_rounding_error: float = 0.0,
    is_smooth: bool = False,
) -> tuple[PyTree, bool | Array]:
    """Search along a path from `start` for a point that meets the weak Wolfe conditions.

    Below, s is the step to a trial point, g the gradient at the start, and g₊ the gradient at the trial point.

    **Arguments:**
    - `value`: the objective at `start`.
    - `evaluate(length)`: returns a trial point, its value, and gᵀs. If gᵀs is NaN, the search ends.
    - `differentiate(trial)`: returns the point with its gradient, and g₊ᵀs. It is called only after a sufficient
      decrease.
    - `max_trials`: the maximum number of trial points.
    - `curvature`: the constant c₂ of the curvature condition g₊ᵀs ≥ c₂ gᵀs.
    - `value_rounding_error`: a rise of the value up to this size is ignored.
    - `is_smooth`: whether to interpolate, and to accept Armijo's condition alone once a step was too long. Otherwise
      the length is doubled and bisected (Lewis and Overton 2013).

    **Returns:** the last accepted point, and whether the search has succeeded.
    """
    xp, _select, _cond, while_loop = backend_of(value)

    def should_continue(search: Search) -> bool | Array:
        return xp.logical_not(search.is_found) & (search.trials < max_trials)

    try_next_length = functools.partial(
        try_step_length,
        value=value,
        evaluate=evaluate,
        differentiate=differentiate,
        max_trials=max_trials,
        curvature=curvature,
        value_rounding_error=value_rounding_error,
        is_smooth=is_smooth,
    )
    search = while_loop(should_continue, try_next_length, init_wolfe_search(start, value))

    # On a smooth function, any step that has met Armijo's condition is a success. `low` is its length, or else 0.
    has_succeeded = search.low > 0 if is_smooth else search.is_found
    return search.point, has_succeeded


def init_wolfe_search(start: PyTree, value: Scalar) -> Search:
    """Return the state of a line search before its first trial, which has the length 1."""
    zero = backend_of(value).xp.zeros_like(value)
    return Search(point=start, value=value, low=zero, high=zero + np.inf, length=zero + 1, trials=0, is_found=False)


def try_step_length(
    search: Search,
    value: Scalar,
    evaluate: Callable[[Scalar], tuple[PyTree, Scalar, Scalar]],
    differentiate: Callable[[PyTree], tuple[PyTree, Scalar]],
    *,
    max_trials: int,
    curvature: float = _CURVATURE_CONSTANT,
    value_rounding_error: float = 0.0,
    is_smooth: bool = False,
) -> Search:
    """Try the step `search.length`, narrow the bracket [low, high] of a Wolfe line search, and choose the next length.

    With the step s, the gradient g at the start and the gradient g₊ at the trial point, the conditions are

        trial value ≤ start value + c₁ gᵀs  (Armijo),    g₊ᵀs ≥ c₂ gᵀs  (curvature).

    **Arguments:**
    - `search`: the state of the search. `search.point` and `search.value` belong to the last accepted trial.
    - `value`: the value at the start of the line.
    - `evaluate(length)`: returns the trial point, its value, and gᵀs. A gᵀs that is not finite ends the search.
    - `differentiate(trial)`: returns the point with its gradient, and g₊ᵀs.
    - `curvature`: the constant c₂.
    - `value_rounding_error`: a rise of the value up to this size is ignored.
    - `is_smooth`: whether to use the faster rules for smooth functions, which the comments below describe.
    """
    xp, select, cond, _while_loop = backend_of(value)
    start_value = value
    zero = xp.zeros_like(start_value)
    trial_point, trial_value, start_derivative = evaluate(search.length)

    # On a smooth function, a trial must also be lower than the best point of the search so far.
    is_lower = trial_value < (search.value if is_smooth else start_value) + value_rounding_error
    armijo_limit = start_value + _ARMIJO_CONSTANT * start_derivative + value_rounding_error
    meets_armijo = is_lower & (trial_value <= armijo_limit)

    # A trial is accepted if it meets Armijo's condition and has a finite gradient. To save work, the gradient is
    # skipped if Armijo's condition fails. g₊ᵀs is then set to NaN, so one test for finiteness covers both cases.
    def skip_gradient() -> tuple[PyTree, Scalar]:
        return search.point, zero + np.nan

    point, end_derivative = cond(meets_armijo, lambda: differentiate(trial_point), skip_gradient)
    is_trial_accepted = xp.isfinite(end_derivative)

    is_search_done = is_trial_accepted & (end_derivative >= curvature * start_derivative)

    if_accepted = search._replace(point=point, value=trial_value, low=search.length)
    if_rejected = search._replace(high=search.length)
    narrowed = select(is_trial_accepted, if_accepted, if_rejected)
    has_upper_end = narrowed.high < np.inf

    # On a smooth function, the search is also done once both ends of the bracket are known. It shortens by
    # interpolation and lengthens by 4. Otherwise it bisects and doubles.
    if is_smooth:
        has_lower_end = narrowed.low > 0
        is_search_done |= has_lower_end & has_upper_end
        shorter = narrowed.length * _interpolate_shrink_factor(start_value, start_derivative, trial_value)
        longer = 4 * narrowed.low
    else:
        shorter = (narrowed.low + narrowed.high) / 2
        longer = 2 * narrowed.low

    return narrowed._replace(
        length=select(has_upper_end, shorter, longer),
        trials=select(xp.isfinite(start_derivative), narrowed.trials + 1, max_trials),
        is_found=is_search_done,
    )


def _interpolate_shrink_factor(value: Scalar, derivative: Scalar, trial_value: Scalar) -> Scalar:
    """Return the safeguarded minimizer of the parabola with `value` and `derivative` at 0, and `trial_value` at 1."""
    xp = backend_of(value).xp
    minimizer = xp.divide(-0.5 * derivative, trial_value - value - derivative)
    factor = xp.where(xp.isfinite(trial_value), minimizer, _FALLBACK_SHRINK_FACTOR)
    return xp.clip(xp.nan_to_num(factor, nan=_FALLBACK_SHRINK_FACTOR), _MIN_SHRINK_FACTOR, _MAX_SHRINK_FACTOR)
