"""Runs over several processes.

Where the problem's arrays are sharded over processes, each process calls `minimize` with the same arguments. The
compiled loops communicate by collective operations, so all processes must run the same chunks: between two chunks they
agree on what to do next.
"""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental import multihost_utils
from jaxtyping import PyTree

from ..._deprecated import serve_old_names

__all__ = ["ProcessTeam", "gather_full_array", "is_multiprocess_array", "is_sharded"]


def is_multiprocess_array(leaf: object) -> bool:
    """Whether an array is on devices of several processes."""
    return isinstance(leaf, jax.Array) and not leaf.is_fully_addressable


def is_sharded(leaf: object) -> bool:
    """Whether an array is on several devices."""
    return isinstance(leaf, jax.Array) and len(leaf.sharding.device_set) > 1


def gather_full_array(leaf: Any) -> Any:
    """Return the whole array, readable on this host. If other processes hold shards of it, all of them must call."""
    if not is_multiprocess_array(leaf) or leaf.is_fully_replicated:
        return leaf
    return multihost_utils.process_allgather(leaf, tiled=True)


class ProcessTeam:
    """The processes of a run: all of them if an array of `parts` is spread over processes, else this one alone."""

    def __init__(self, parts: PyTree):
        self.is_multiprocess = any(is_multiprocess_array(leaf) for leaf in jax.tree.leaves(parts))

    @property
    def is_primary(self) -> bool:
        """Whether this process is the one that writes files and shows progress."""
        return not self.is_multiprocess or jax.process_index() == 0

    def max_over_processes(self, *numbers: Any) -> tuple[Any, ...]:
        """Return the maximum of each number over all processes, so that they all decide alike."""
        if not self.is_multiprocess:
            return numbers
        by_process = multihost_utils.process_allgather(np.asarray(numbers, np.float32))
        return tuple(np.max(by_process, axis=0).tolist())


def place_like(array: np.ndarray, template: jax.Array) -> jax.Array:
    """Place a host's array on the devices of `template`, with its sharding. Every process must have the whole array."""
    if is_sharded(template):
        host = np.asarray(array)
        return jax.make_array_from_callback(template.shape, template.sharding, lambda index: host[index])
    return jnp.array(array)


serve_old_names(__name__)
