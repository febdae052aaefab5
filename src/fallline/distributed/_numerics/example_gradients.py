"""The gradients of single examples, and what they tell in any units: the shape of a loss, and how far it can fall.

For a linear model the gradient of an example is a multiple of its features. So a change of variables that whitens these
gradients whitens the features, whatever the loss and however the weights are stored. Decompositions are of the
gradients themselves and in float64: their second moments would lose all digits to a feature such as a year.
"""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ...core.arrays import trees
from ...core.compilation.compiling import jit_run_once
from ..cluster.sharded import Sharded

__all__ = [
    "MAX_DENSE_PARAMETERS",
    "compute_row_differences",
    "example_gradients",
    "find_whitening_matrix",
    "with_mean_inputs",
]

MAX_DENSE_PARAMETERS = 200  # up to so many parameters, a square matrix of that order is cheap to form and to decompose
_RANK_TOLERANCE = 30  # in machine epsilons of the largest singular value; a smaller one is only rounding


@jit_run_once
def example_gradients(problem: Sharded, x: PyTree, rows: PyTree) -> tuple[Float[Array, " n"], Float[Array, "n d"]]:
    """Compute the loss of each row, and its gradient as a vector."""

    def loss(x: PyTree, row: PyTree) -> Array:
        return problem.losses(x, jax.tree.map(lambda a: a[None], row))[0]

    values, gradients = jax.vmap(jax.value_and_grad(loss), (None, 0))(x, rows)
    return values, jax.vmap(trees.flatten)(gradients)


@jit_run_once
def compute_row_differences(
    problem: Sharded, x: PyTree, rows: PyTree, steps: Float[np.ndarray, "d d"]
) -> tuple[Float[Array, " n"], Float[Array, "n d"]]:
    """Compute the loss of each row, and half its central difference along each of the d columns of `steps`."""
    center = trees.flatten(x)
    points = jnp.vstack([center, center + steps.T, center - steps.T]).astype(center.dtype)
    values = jax.lax.map(lambda point: problem.losses(trees.unflatten(point, x), rows), points)
    forward = values[1 : len(center) + 1]
    backward = values[len(center) + 1 :]
    return values[0], (forward - backward).T / 2


def find_whitening_matrix(gradients: Float[np.ndarray, "n d"], dtype: DTypeLike) -> Float[np.ndarray, "d d"]:
    """Find a matrix P for which `gradients @ P` has orthonormal columns, without magnifying rounding errors.

    At least one gradient must differ from 0, and n must be at least d.
    """
    column_norms = np.linalg.norm(gradients, axis=0)
    column_norms = np.where(column_norms > 0, column_norms, np.median(column_norms[column_norms > 0]))
    _, singular_values, axes = np.linalg.svd(gradients / column_norms, full_matrices=False)

    is_significant = singular_values > _RANK_TOLERANCE * np.finfo(dtype).eps * singular_values[0]
    singular_values = np.where(is_significant, singular_values, singular_values[0])
    return axes.T / singular_values @ axes / column_norms[:, None]


def with_mean_inputs(rows: PyTree, axes: int = 1) -> PyTree | None:
    """Replace the inputs of each row by their mean, so that a model predicts a constant.

    The inputs are the array with the most numbers, and the rows are along its first `axes` axes. None where the data
    have no other array to predict.
    """
    leaves, structure = jax.tree.flatten(rows)
    if len(leaves) < 2:
        return None
    input_index = int(np.argmax([a.size + a.ndim for a in leaves]))
    inputs = np.asarray(leaves[input_index])
    mean = inputs.mean(axis=tuple(range(axes)), dtype=np.float64)
    leaves[input_index] = np.broadcast_to(mean.astype(inputs.dtype), inputs.shape)
    return jax.tree.unflatten(structure, leaves)
