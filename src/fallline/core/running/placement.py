"""Where the arrays of a run live: large data on the device, and the solver's state sharded as the parameters are.

A NumPy argument is copied to the device at every call of a compiled function, which for a data set takes longer than
many steps. The compiler would replicate what does not derive from the parameters, such as the zeros with which Adam
starts.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import jax
import jax.core
import numpy as np
from jax.sharding import AbstractMesh, AxisType, Mesh, NamedSharding, PartitionSpec
from jaxtyping import Array, PyTree

from ..arrays import trees

__all__ = [
    "Shardings",
    "aligned_empty",
    "constrain_shardings",
    "move_data_to_device",
    "shardings_of",
    "take_rows_aligned",
]

Shardings = tuple[NamedSharding | None, ...]

_LARGE_BYTES = 2**20  # a smaller array is copied in about the time that a call takes anyway
_ALIGNMENT = 64  # bytes: on a CPU, JAX uses an array that begins at such an address without a copy


def move_data_to_device[Tree](tree: Tree) -> Tree:
    """The pytree with its large NumPy arrays on the default device."""

    def place(leaf: object) -> object:
        return jax.device_put(leaf) if isinstance(leaf, np.ndarray) and leaf.nbytes >= _LARGE_BYTES else leaf

    return jax.tree.map(place, tree)


def aligned_empty(shape: tuple[int, ...], dtype: np.dtype) -> np.ndarray:
    """`np.empty` at an address from which a CPU device reads without a copy."""
    nbytes = math.prod(shape) * dtype.itemsize
    memory = np.empty(nbytes + _ALIGNMENT, np.uint8)
    offset = -memory.ctypes.data % _ALIGNMENT
    return memory[offset : offset + nbytes].view(dtype).reshape(shape)


def take_rows_aligned(array: np.ndarray, rows: np.ndarray) -> np.ndarray:
    """`array[rows]` for valid indices, in aligned memory."""
    if array.nbytes < _LARGE_BYTES or array.dtype.hasobject:
        return array[rows]
    # With the default mode, NumPy would write to a temporary array first.
    return np.take(array, rows, axis=0, out=aligned_empty(rows.shape + array.shape[1:], array.dtype), mode="clip")


def shardings_of(x: PyTree) -> Shardings:
    """Return the sharding of each array of a point, or None for it; empty unless one is split over automatic axes."""

    def automatic_sharding(leaf: object) -> NamedSharding | None:
        sharding = None if isinstance(leaf, jax.core.Tracer) else getattr(leaf, "sharding", None)
        is_automatic = isinstance(sharding, NamedSharding) and set(sharding.mesh.axis_types) == {AxisType.Auto}
        return sharding if is_automatic else None

    shardings = tuple(map(automatic_sharding, jax.tree.leaves(x)))
    is_any_split = any(sharding is not None and not sharding.is_fully_replicated for sharding in shardings)
    return shardings if is_any_split else ()


def constrain_shardings(state: PyTree, shardings: Shardings) -> PyTree:
    """Constrain the arrays of a solver's state to be sharded as its point `state.x` is, and return the new state.

    `shardings` has the sharding, or None, of each array of the point; it is empty if the point is not split over
    devices. Subtrees with the form of the point, such as a momentum, get the same shardings. Flat vectors of the
    point's size are split over all devices. Both may have extra leading axes, such as one of workers.
    """
    if not shardings:
        return state
    structure = jax.tree.structure(state.x)
    shapes = [leaf.shape for leaf in jax.tree.leaves(state.x)]
    mesh = next(sharding.mesh for sharding in shardings if sharding is not None and not sharding.is_fully_replicated)
    size = trees.flat_size(state.x)

    def is_like_x(node: PyTree) -> bool:
        """Tell whether a subtree has the structure of the point, and its shapes up to leading axes."""
        if jax.tree.structure(node) != structure:
            return False
        return all(_ends_with(leaf.shape, shape) for leaf, shape in zip(jax.tree.leaves(node), shapes, strict=True))

    def shard_like_x(node: PyTree) -> PyTree:
        leaves = []
        for leaf, sharding, shape in zip(jax.tree.leaves(node), shardings, shapes, strict=True):
            if sharding is not None:
                leaf = _shard_last_axes(leaf, sharding.mesh, sharding.spec, num_axes=len(shape))
            leaves.append(leaf)
        return jax.tree.unflatten(structure, leaves)

    def shard(node: PyTree) -> PyTree:
        """Shard a subtree that is like the point, or else a single array if it is a flat vector that divides evenly."""
        if is_like_x(node):
            return shard_like_x(node)
        is_divisible_vector = _ends_with(node.shape, (size,)) and size % mesh.size == 0
        return _shard_last_axes(node, mesh, [mesh.axis_names], num_axes=1) if is_divisible_vector else node

    return jax.tree.map(shard, state, is_leaf=is_like_x)


def _ends_with(shape: tuple[int, ...], suffix: tuple[int, ...]) -> bool:
    return len(shape) >= len(suffix) and shape[len(shape) - len(suffix) :] == suffix


def _shard_last_axes(array: Array, mesh: Mesh | AbstractMesh, spec: Iterable[PyTree], num_axes: int) -> Array:
    """Constrain the last `num_axes` axes of an array to the partition `spec`, and leave the others to the compiler."""
    leading = [PartitionSpec.UNCONSTRAINED] * (array.ndim - num_axes)
    return jax.lax.with_sharding_constraint(array, NamedSharding(mesh, PartitionSpec(*leading, *spec)))
