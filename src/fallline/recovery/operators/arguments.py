"""Checks of the shapes, indices and arrays that operators and recovery problems are made of."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import cast

import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jax.typing import DTypeLike
from jaxtyping import Array, Int

from ...core.arrays import trees
from ...core.arrays.inputs import detached
from ...core.errors import InputError, check_count, is_traced

__all__ = ["as_indices", "as_plain", "check_bytes", "check_shape", "signal_shape"]

_MAX_DENSE_BYTES = 4e9  # with its copies, a larger array would exhaust an ordinary machine


def check_shape(name: str, shape: Sequence[int]) -> tuple[int, int]:
    """Convert the shape of a matrix to two integers.

    **Raises:** `InputError` for anything else.
    """
    if not isinstance(shape, list | tuple) or len(shape) != 2:
        raise InputError(name, got=repr(shape), expected="a shape (n1, n2)")
    n1, n2 = signal_shape(name, shape)
    return n1, n2


def signal_shape(name: str, shape: int | Sequence[int]) -> tuple[int, ...]:
    """Convert the shape of a signal to a tuple of integers. A single number is the length of a vector."""
    sides = (shape,) if isinstance(shape, int | np.integer) else shape
    if not isinstance(sides, list | tuple) or not sides:
        raise InputError(name, got=repr(sides), expected="the shape of a signal, such as (64, 64)")
    for side in sides:
        check_count(name, side, 1)
    return tuple(int(side) for side in sides)


def as_plain(name: str, value: npt.ArrayLike, dtype: npt.DTypeLike | None = None) -> np.ndarray:
    """Convert a value to a NumPy array.

    **Raises:** `InputError` where that is not possible: for rows of different lengths, or text instead of numbers.
    """
    try:
        return np.asarray(detached(value), dtype)
    except TypeError, ValueError, OverflowError:
        raise InputError(name, got=trees.describe_array(value), expected="an array of numbers") from None


def as_indices(name: str, indices: npt.ArrayLike, below: int) -> Int[Array, " m"]:
    """Convert indices to a vector of int32. There must be at least one, and all must lie in [0, `below`)."""
    array = cast(Array, as_plain(name, indices) if isinstance(indices, list | tuple) else indices)
    is_integer_array = hasattr(array, "dtype") and jnp.issubdtype(array.dtype, jnp.integer)
    if not is_integer_array or array.ndim != 1:
        raise InputError(name, got=trees.describe_array(array), expected="integers of shape (m,)")
    if not len(array):
        raise InputError(name, got="no entry", expected="at least one observed entry")

    if not is_traced(array):
        smallest = int(np.min(array))
        largest = int(np.max(array))
        if smallest < 0 or largest >= below:
            raise InputError(name, got=f"from {smallest} to {largest}", expected=f"from 0 to {below - 1}")
    return array.astype(np.int32)


def check_bytes(name: str, shape: Sequence[int], dtype: DTypeLike, instead: str) -> None:
    """Refuse to allocate a very large dense array, and tell the user what to use `instead`."""
    nbytes = math.prod(shape) * jnp.dtype(dtype).itemsize
    if nbytes > _MAX_DENSE_BYTES:
        got = f"a dense {' × '.join(map(str, shape))} array, {nbytes / 1e9:.1f} GB"
        raise InputError(name, got, expected=f"at most {_MAX_DENSE_BYTES / 1e9:.0f} GB; use {instead}")
