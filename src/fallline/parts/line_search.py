"""Backtracking line searches."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple, TypeVar

import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, Float, Int

from .backends import TRACED, Backend

__all__ = ["Searched", "armijo", "backtrack"]

_Trial = TypeVar("_Trial")


class Searched(NamedTuple):
    """The accepted `step` (0 if none was), the `value` there, and the number of evaluations."""

    step: Float[Array, ""]
    value: Float[Array, ""]
    num_evaluations: Int[Array, ""]


def backtrack(
    try_step: Callable[[Array], tuple[ArrayLike, _Trial]],
    first_step: Array | float,
    max_trials: Array | int,
    shrink: ArrayLike = 0.5,
    backend: Backend = TRACED,
) -> tuple[Array, _Trial, Array]:
    """Multiply a step by `shrink` until `try_step` accepts it. That returns its verdict, and what it has computed.

    **Returns:** the last verdict, what the last trial has computed, and the number of trials.
    """
    xp = backend.xp

    def should_continue(search: tuple[Array, ArrayLike, _Trial, Array]) -> Array:
        _, is_accepted, _, num_trials = search
        return xp.logical_not(is_accepted) & (num_trials < max_trials)

    def shorten(search: tuple[Array, ArrayLike, _Trial, Array]) -> tuple[Array, ArrayLike, _Trial, Array]:
        step, _, _, num_trials = search
        step = xp.asarray(step * shrink, step.dtype)
        return step, *try_step(step), num_trials + 1

    step = xp.asarray(first_step)
    first_search = (step, *try_step(step), xp.int32(1))
    _, is_accepted, trial, num_trials = backend.while_loop(should_continue, shorten, first_search)
    return is_accepted, trial, num_trials


def armijo(
    along: Callable[[Float[Array, ""]], Float[Array, ""]],
    value: Float[Array, ""],
    decrease: ArrayLike,
    *,
    share: ArrayLike = 0.1,
    first: ArrayLike = 1.0,
    shrink: ArrayLike = 0.5,
    most: Array | int = 50,
) -> Searched:
    """Shorten a step γ until it decreases the objective φ enough (Armijo's backtracking line search).

    A step is accepted if φ(γ) is finite and

        φ(γ) ≤ φ(0) − c · γ · decrease.

    **Arguments:**
    - `along`: the function φ, the objective along the search direction.
    - `value`: φ(0).
    - `decrease`: the decrease that a model predicts for γ = 1, at least 0. The usual rule of Armijo has −φ'(0).
    - `share`: the constant c in (0, 1), the fraction of the predicted decrease that a step must achieve.
    - `first`: the first step to try, in (0, 1].
    - `shrink`: the factor in (0, 1) by which a rejected step is multiplied.
    - `most`: the maximum number of steps to try.

    **Returns:** the accepted `step`, the `value` there, and the number of evaluations of φ.
    """

    def try_step(step: Array) -> tuple[Array, tuple[Array, Array]]:
        trial_value = along(step).astype(value.dtype)
        is_accepted = (trial_value <= value - share * step * decrease) & jnp.isfinite(trial_value)
        return is_accepted, (step, trial_value)

    is_accepted, (step, trial_value), num_trials = backtrack(try_step, jnp.asarray(first, value.dtype), most, shrink)
    return Searched(
        step=jnp.where(is_accepted, step, 0),
        value=jnp.where(is_accepted, trial_value, value),
        num_evaluations=num_trials,
    )
