"""Backtracking on any predicted decrease, compiled."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, Float, Int

__all__ = ["Searched", "armijo"]


class Searched(NamedTuple):
    """The accepted `step` (0 if none was), the `value` there, and the number of evaluations, `asked`."""

    step: Float[Array, ""]
    value: Float[Array, ""]
    asked: Int[Array, ""]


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

    **Returns:** the accepted `step`, the `value` there, and the number of evaluations of φ in the field `asked`.
    """

    def is_acceptable(trial: Searched) -> Array:
        """Tell whether a trial meets the condition of sufficient decrease."""
        return (trial.value <= value - share * trial.step * decrease) & jnp.isfinite(trial.value)

    def should_continue(trial: Searched) -> Array:
        num_evaluations = trial.asked
        return ~is_acceptable(trial) & (num_evaluations < most)

    def shorten(trial: Searched) -> Searched:
        step = (trial.step * shrink).astype(trial.step.dtype)
        return Searched(step=step, value=along(step).astype(value.dtype), asked=trial.asked + 1)

    first_step = jnp.asarray(first, value.dtype)
    first_trial = Searched(step=first_step, value=along(first_step).astype(value.dtype), asked=jnp.int32(1))
    trial = jax.lax.while_loop(should_continue, shorten, first_trial)

    has_succeeded = is_acceptable(trial)
    return Searched(
        step=jnp.where(has_succeeded, trial.step, 0),
        value=jnp.where(has_succeeded, trial.value, value),
        asked=trial.asked,
    )
