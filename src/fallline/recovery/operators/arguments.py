"""Checks of the shapes, indices and arrays that operators and recovery problems are made of."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Int

from ...core import trees
from ...core.errors import InputError, check_count, is_traced

__all__ = ["as_indices", "as_plain", "check_bytes", "check_shape", "signal_shape"]

_MOST_BYTES = 4e9  # a larger dense array is refused


def check_shape(name: str, shape: Any) -> tuple[int, int]:
    """The shape of a matrix as two integers.

    **Raises:** `InputError` for anything else.
    """
    if not isinstance(shape, list | tuple) or len(shape) != 2:
        raise InputError(name, repr(shape), "a shape (n1, n2)")
    n1, n2 = signal_shape(name, shape)
    return n1, n2


def signal_shape(name: str, shape: Any) -> tuple[int, ...]:
    """The shape of a signal as a tuple of integers. A single number is the length of a vector."""
    shape = (shape,) if isinstance(shape, int | np.integer) else shape
    if not isinstance(shape, list | tuple) or not shape:
        raise InputError(name, repr(shape), "the shape of a signal, such as (64, 64)")
    for n in shape:
        check_count(name, n, 1)
    return tuple(int(n) for n in shape)


def as_plain(name: str, value: Any, dtype: Any = None) -> np.ndarray:
    """The value as a NumPy array.

    **Raises:** `InputError` where that is not possible: for rows of different lengths, or text instead of numbers.
    """
    try:
        return np.asarray(value, dtype)
    except (TypeError, ValueError, OverflowError):
        raise InputError(name, trees.describe(value), "an array of numbers") from None


def as_indices(name: str, indices: Any, below: int) -> Int[Array, " m"]:
    indices = as_plain(name, indices) if isinstance(indices, list | tuple) else indices
    if not hasattr(indices, "dtype") or not jnp.issubdtype(indices.dtype, jnp.integer) or indices.ndim != 1:
        raise InputError(name, trees.describe(indices), "integers of shape (m,)")
    if not len(indices):
        raise InputError(name, "no entry", "at least one observed entry")
    if not is_traced(indices) and not (int(np.min(indices)) >= 0 and int(np.max(indices)) < below):
        raise InputError(name, f"from {int(np.min(indices))} to {int(np.max(indices))}", f"from 0 to {below - 1}")
    return indices.astype(np.int32)


def check_bytes(name: str, shape: Sequence[int], dtype: Any, instead: str) -> None:
    size = math.prod(shape) * jnp.dtype(dtype).itemsize
    if size > _MOST_BYTES:
        asked = f"a dense {' × '.join(map(str, shape))} array, {size / 1e9:.1f} GB"
        raise InputError(name, asked, f"at most {_MOST_BYTES / 1e9:.0f} GB; use {instead}")
