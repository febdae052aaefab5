"""Random points and keys."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, ArrayLike, PyTree

from ..core.arrays import trees
from ..core.running.setup import as_random_key

__all__ = ["key_of", "uniform_ball", "unit_vector"]


def key_of(seed: ArrayLike | None, who: str) -> Array:
    """Make a key from a seed or a key. The seed may be an integer array, as from Optax's `inject_hyperparams`.

    **Raises:** `InputError` where it is neither a seed nor a key. The message says that `who` is random.
    """
    is_array = isinstance(seed, np.ndarray | np.generic | jax.Array)
    if is_array and jnp.issubdtype(seed.dtype, jnp.integer) and seed.ndim == 0:
        return jax.random.key(seed)
    return as_random_key(seed, who)


def unit_vector(key: Array, n: int, dtype: DTypeLike) -> Array:
    """Draw a uniform point on the unit sphere of `n` real variables, of shape `(n,)`."""
    gaussian = jax.random.normal(key, (n,), dtype)
    return gaussian / jnp.linalg.norm(gaussian)


def uniform_ball(key: Array, like: PyTree, radius: ArrayLike) -> PyTree:
    """Draw a uniform point in a Euclidean ball of n dimensions: a unit vector times `radius` · U^(1/n), U uniform.

    **Arguments:** `like` — a pytree whose real variables (a complex entry counts twice) span the
    ball; the result has its shapes and dtypes.
    """
    direction_key, length_key = jax.random.split(key)
    n = trees.flat_size(like)
    dtype = trees.real_dtype(like)
    length = radius * jax.random.uniform(length_key, (), dtype) ** (1 / n)
    return trees.unflatten(length * unit_vector(direction_key, n, dtype), like)
