"""The Euclidean ball and norm, seen in a diagonal metric: what preconditioned steps need to keep their problem."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array

__all__ = ["nearest_in_ball", "shrink_weighted"]

_NEWTON_STEPS = 30


def nearest_in_ball(y: Array, metric: Any, radius: Any) -> Array:
    """The x with ‖x‖ ≤ `radius` and the least Σ metric · (x − y)², for a positive `metric` that broadcasts with y.

    It is y · metric / (metric + λ). Newton's method on 1/‖x‖, which is concave in λ, finds λ from below.
    """
    metric = jnp.maximum(metric / jnp.max(metric), jnp.finfo(y.dtype).eps ** 3)

    def step(_: Any, shift: Array) -> Array:
        x = y * (metric / (metric + shift))
        size = jnp.linalg.norm(x.ravel())
        return jnp.where(
            size > radius, shift + (size / radius - 1) / jnp.sum((x / size) ** 2 / (metric + shift)), shift
        )

    x = y * (metric / (metric + jax.lax.fori_loop(0, _NEWTON_STEPS, step, jnp.zeros((), y.dtype))))
    return x * jnp.minimum(1, radius / jnp.linalg.norm(x.ravel()))


def shrink_weighted(y: Array, weights: Array, threshold: Any) -> Array:
    """The x with the least `threshold` · ‖weights · x‖ + ½ ‖x − y‖², for positive `weights`; it can be exactly 0."""
    rest = y - weights * nearest_in_ball(y / weights, weights**2, threshold)
    return jnp.where(jnp.linalg.norm(y / weights) <= threshold, 0, jnp.where(threshold > 0, rest, y))
