"""Released functions that the library itself no longer has."""

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float


def dense(product: Callable[[Array], Array], n: int, dtype: Any, batch: int = 64) -> Float[Array, "n n"]:
    """The matrix of a linear map, column by column, `batch` products at a time."""
    columns = jax.lax.map(lambda i: product(jax.nn.one_hot(i, n, dtype=dtype)), jnp.arange(n), batch_size=batch)
    return columns.T
