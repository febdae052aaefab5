"""The migration of states and models that Flax or Orbax stored under the field names of 0.5.0."""

import contextlib
from collections.abc import Callable

import equinox as eqx
import jax
import numpy as np
from jaxtyping import PyTree

from .._stored.field_names import with_stored_paths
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
        restored = read(like)
    except KeyError, ValueError:
        return _read_by_old_names(read, like)

    # A partial restore raises nothing, and hands back the leaves that it has not found, or copies of them.
    old_paths = _index_by_path(with_stored_paths(like))
    leaves = _index_by_path(restored)
    renamed = {path: leaf for path, leaf in _index_by_path(like).items() if path in leaves and path not in old_paths}
    missed = [path for path, leaf in renamed.items() if _is_unrestored(leaves[path], leaf)]
    if missed:
        with contextlib.suppress(KeyError, ValueError):
            old_leaves = _index_by_path(_read_by_old_names(read, like))
            found = [path for path in missed if not _is_unrestored(old_leaves[path], leaves[path])]
            leaves.update({path: old_leaves[path] for path in found})
            return jax.tree.structure(restored).unflatten(leaves.values())
    return restored


def _is_unrestored(leaf: PyTree, template: PyTree) -> bool:
    if leaf is template or isinstance(leaf, jax.ShapeDtypeStruct):
        return True
    return eqx.is_array_like(template) and np.shape(leaf) == np.shape(template) and bool(np.all(leaf == template))


def _index_by_path(tree: PyTree) -> dict[str, PyTree]:
    return {jax.tree_util.keystr(path): leaf for path, leaf in jax.tree.leaves_with_path(tree)}


def _read_by_old_names(read: Callable[[PyTree], PyTree], like: PyTree) -> PyTree:
    restored = read(with_stored_paths(like))

    # JAX sorts the keys of a dictionary, so the old names give the leaves another order.
    structure = jax.tree.structure(like)
    indices = jax.tree.leaves(with_stored_paths(structure.unflatten(range(structure.num_leaves))))
    leaves = dict(zip(indices, jax.tree.leaves(restored), strict=True))
    return structure.unflatten(leaves[index] for index in range(structure.num_leaves))
