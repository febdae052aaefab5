"""The migration of states and models that Flax or Orbax stored under the field names of 0.5.0."""

from collections.abc import Callable

import jax
from jaxtyping import PyTree

from .._deprecated.stored_names import with_stored_paths
from ..core.errors import InputError

__all__ = ["restore"]


def restore(read: Callable[[PyTree], PyTree], like: PyTree) -> PyTree:
    """Restore a pytree with Flax or Orbax, also if it was stored before 0.6.0 renamed some of its fields.

    **Arguments:**
    - `read`: restores the file into a given pytree, such as `lambda like: checkpointer.restore(path, like)`.
    - `like`: a pytree of today's form. It may hold our states and models anywhere, also as the state of an NNX module.

    **Returns:** the stored arrays in the form of `like`.

    **Raises:** what `read` raises, if neither today's names nor the old ones fit the file.
    """
    if not callable(read):
        raise InputError("read", got=type(read).__name__, expected="a function that restores a file into a pytree")
    try:
        return read(like)
    except (KeyError, ValueError):
        restored = read(with_stored_paths(like))

    # JAX sorts the keys of a dictionary, so the old names give the leaves another order.
    structure = jax.tree.structure(like)
    indices = jax.tree.leaves(with_stored_paths(structure.unflatten(range(structure.num_leaves))))
    leaves = dict(zip(indices, jax.tree.leaves(restored), strict=True))
    return structure.unflatten(leaves[index] for index in range(structure.num_leaves))
