"""Backtracking on any predicted decrease, compiled."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, Float, Int

__all__ = ["Searched", "armijo"]


class Searched(NamedTuple):
    """The step γ, 0 where none was short enough; the value there; the number of evaluations."""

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
    most: Any = 50,
) -> Searched:
    """The first γ = γ̄, γ̄δ, γ̄δ², … with φ(γ) ≤ φ(0) − ργΔ.

    **Arguments:**
    - `along`: φ, the objective along the line; `value`: φ(0).
    - `decrease`: Δ ≥ 0, what a model predicts for γ = 1. With −φ'(0) it is the usual rule of Armijo.
    - `share`: ρ; `first`: γ̄; `shrink`: δ; all in (0, 1], ρ and δ below 1.
    - `most`: how many steps are tried.

    A value that is not finite counts as too high.
    """

    def is_short(trial: Searched) -> Array:
        return (trial.value <= value - share * trial.step * decrease) & jnp.isfinite(trial.value)

    def shorter(trial: Searched) -> Searched:
        step = (trial.step * shrink).astype(trial.step.dtype)
        return Searched(step, along(step).astype(value.dtype), trial.asked + 1)

    step = jnp.asarray(first, value.dtype)
    trial = Searched(step, along(step).astype(value.dtype), jnp.int32(1))
    trial = jax.lax.while_loop(lambda trial: ~is_short(trial) & (trial.asked < most), shorter, trial)
    found = is_short(trial)
    return Searched(jnp.where(found, trial.step, 0), jnp.where(found, trial.value, value), trial.asked)
