"""A step that moves the parameters of all tasks and the mean of their prior together, which keeps the prior's penalty.

EM alone moves the mean by about a·s² of its error in a direction in which a task has the curvature a and the prior the
variance s². That is next to nothing where parameters stand in for each other, as an intercept and the slope of a
calendar year do. For tasks with the same quadratic loss, this step removes the rest of the error.
"""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

from .local_posterior import Quadratic

__all__ = ["common_shift"]

_SHARES = 0.0, 1.0, 0.5, 0.25, 0.06  # of Newton's step, which are tried
_LEAST_GAIN = 1e-4  # nats for each task; a step that promises less may be made of rounding errors


def common_shift(loss: Callable[[Array], Array], modes: Float[Array, "tasks d"], near: Quadratic) -> Float[Array, " d"]:
    """A vector that lowers the mean `loss(modes + vector)`, or zeros. `near` has the tasks' quadratics, stacked."""
    slope = jnp.mean(near.slope + jnp.einsum("tij,tj->ti", near.curvature, modes - near.center), axis=0)
    curvature = near.curvature.mean(axis=0)
    diagonal = jnp.diag(curvature)
    units = jnp.where(diagonal > 0, jax.lax.rsqrt(diagonal), 0)
    values, axes = jnp.linalg.eigh(units[:, None] * curvature * units)
    step = -units * (axes @ ((units * slope) @ axes / jnp.maximum(values, 2 * jnp.finfo(values.dtype).eps)))
    shares = jnp.asarray(_SHARES, step.dtype)
    best = shares[jnp.nanargmin(jax.lax.map(lambda share: loss(modes + share * step), shares))]
    return jnp.where(-slope @ step / 2 > _LEAST_GAIN, best * step, 0)
