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

__all__ = ["find_common_shift"]

_STEP_FRACTIONS = (0.0, 1.0, 0.5, 0.25, 0.06)  # of Newton's step, which are tried
_MIN_GAIN = 1e-4  # nats for each task; a step that promises less may be made of rounding errors


def find_common_shift(
    loss: Callable[[Array], Array], modes: Float[Array, "tasks d"], quadratic_models: Quadratic
) -> Float[Array, " d"]:
    """Find one vector that lowers `loss(modes + vector)`, the mean loss of all tasks, by a damped Newton step.

    `modes` has a row of parameters for each task. `quadratic_models` stacks the quadratic models of the tasks' losses,
    each with its `center`, its gradient there (`slope`) and its Hessian (`curvature`). The result is 0 if these models
    predict too little gain.
    """
    offsets = modes - quadratic_models.center
    task_gradients = quadratic_models.slope + jnp.einsum("tij,tj->ti", quadratic_models.curvature, offsets)
    gradient = jnp.mean(task_gradients, axis=0)
    hessian = quadratic_models.curvature.mean(axis=0)

    # Solve in units in which the Hessian has a unit diagonal, with its eigenvalues raised above rounding errors.
    diagonal = jnp.diag(hessian)
    scaling = jnp.where(diagonal > 0, jax.lax.rsqrt(diagonal), 0)
    eigenvalues, eigenvectors = jnp.linalg.eigh(scaling[:, None] * hessian * scaling)
    eigenvalues = jnp.maximum(eigenvalues, 2 * jnp.finfo(eigenvalues.dtype).eps)
    step = -scaling * (eigenvectors @ ((scaling * gradient) @ eigenvectors / eigenvalues))

    # Try several fractions of the step on the true loss, among them 0.
    fractions = jnp.asarray(_STEP_FRACTIONS, step.dtype)
    losses = jax.lax.map(lambda fraction: loss(modes + fraction * step), fractions)
    best_fraction = fractions[jnp.nanargmin(losses)]
    predicted_gain = -gradient @ step / 2
    return jnp.where(predicted_gain > _MIN_GAIN, best_fraction * step, 0)
