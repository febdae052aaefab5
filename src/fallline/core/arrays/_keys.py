"""Derive random keys in set-up code: the keys of `jax.random`, from programs that are quicker to compile."""

from __future__ import annotations

import jax
import numpy as np
from jaxtyping import Array

from ..compilation.compiling import jit_run_once
from ..errors import InputError

__all__ = ["draw_permutation", "draw_random_bits", "fold_into_key", "numpy_seed_from_key", "split_keys"]

_fold_in = jit_run_once(jax.random.fold_in)


def fold_into_key(key: Array, number: int) -> Array:
    """`jax.random.fold_in`."""
    return _fold_in(key, np.uint32(number))


def numpy_seed_from_key(key: Array | int) -> int:
    """A seed for NumPy, from a seed or a key of `jax.random`."""
    if isinstance(key, int | np.integer) and not isinstance(key, bool):
        return int(key) % 2**64
    try:
        return int.from_bytes(np.asarray(jax.random.key_data(key)).tobytes(), "little")
    except TypeError:
        raise InputError("key", got=repr(key), expected="a key of jax.random, or a whole number") from None


@jit_run_once
def split_keys(key: Array, count: int) -> tuple[Array, ...]:
    """`jax.random.split`, as a tuple."""
    return tuple(jax.random.split(key, count))


@jit_run_once
def draw_permutation(key: Array, count: int) -> Array:
    """`jax.random.permutation` of the numbers below `count`."""
    return jax.random.permutation(key, count)


@jit_run_once
def draw_random_bits(key: Array, shape: tuple[int, ...]) -> Array:
    """`jax.random.bits`, 32 for each entry."""
    return jax.random.bits(key, shape, np.uint32)
