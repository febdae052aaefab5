"""Minibatches without replacement: each epoch visits every row once, and a batch runs on into the next epoch.

The rows of a step follow from its number alone, so a compiled loop needs no table of them. They come from the
swap-or-not shuffle (Hoang, Morris and Rogaway, 2012), which permutes any number of rows.
"""

from __future__ import annotations

import contextlib
import contextvars
from collections.abc import Generator
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array

__all__ = ["draw_rows", "shuffle_positions", "visiting_epochs"]


_ROUNDS = 20  # Each one halves the chance that two neighbors stay together.

# While a step is traced: its key, its number, and the key of its run.
_current_step = contextvars.ContextVar[tuple[Array | None, Array, Array] | None]("step_in_epochs", default=None)


def shuffle_positions[Integers: (np.ndarray, Array)](
    positions: Integers, num_rows: int, key_words: np.ndarray | Array
) -> Integers:
    """Return the row at each of these positions, which count the rows drawn since the start. All are uint32."""
    size = np.uint32(num_rows)
    rows = positions % size
    round_seeds = _hash(_hash(positions // size + key_words[0]) + key_words[-1])
    for _ in range(_ROUNDS):
        round_seeds = _hash(round_seeds + np.uint32(1))

        # The rows form pairs with a random sum, and a coin that both partners share decides whether they swap.
        partners = round_seeds % size - rows
        partners = partners + size * (partners >> 31)  # A difference below 0 has wrapped around.
        swaps = _hash(round_seeds + rows * partners + (rows ^ partners)) >> 31
        rows = rows + swaps * (partners - rows)
    return cast(Integers, rows)


def _hash[Integers: (np.ndarray, Array)](words: Integers) -> Integers:
    """Mix the bits of each word, by the finalizer of MurmurHash3."""
    words = (words ^ (words >> 16)) * np.uint32(0x85EBCA6B)
    words = (words ^ (words >> 13)) * np.uint32(0xC2B2AE35)
    return words ^ (words >> 16)


@contextlib.contextmanager
def visiting_epochs(step_key: Array | None, step: Array, run_key: Array) -> Generator[None]:
    """Trace a step in which the minibatch of the step's own key is the next one of the epochs."""
    with _current_step.set((step_key, step, run_key)):
        yield


def draw_rows(key: Array, batch_size: int, num_rows: int) -> Array:
    """Draw the indices of a minibatch with replacement, unless `visiting_epochs` has reserved this key."""
    current = _current_step.get()
    if current is None or current[0] is not key:
        return jax.random.randint(key, (batch_size,), 0, num_rows)
    _, step, run_key = current
    positions = (step - 1).astype(jnp.uint32) * np.uint32(batch_size) + jnp.arange(batch_size, dtype=jnp.uint32)
    return shuffle_positions(positions, num_rows, jax.random.key_data(run_key)).astype(jnp.int32)
