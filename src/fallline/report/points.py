"""Save points as `.npz` files with an array for each leaf, named by its path in the pytree.

A single array is called `x`. Dtypes that NumPy does not have (bfloat16) are written as float32 without loss, and are
converted back when a file is read into a point with that dtype.
"""

from __future__ import annotations

import zipfile
from collections.abc import Iterable
from pathlib import Path

import jax
import numpy as np
from jaxtyping import PyTree

from ..core._atomic_write import write_atomically
from ..core.arrays import inputs, trees
from ..core.errors import InputError
from ..data.arrays import read_arrays

__all__ = ["load_point", "name_leaves", "save_point"]


def name_leaves(x: PyTree) -> list[str]:
    """Name each leaf by its path, such as `layers/0/weight`. A bare array is called `x`."""
    paths = [path for path, _ in jax.tree_util.tree_leaves_with_path(x)]
    return [jax.tree_util.keystr(path, simple=True, separator="/") or "x" for path in paths]


def save_point(path: Path, x: PyTree) -> None:
    """Save the floating-point leaves of a pytree or model as an `.npz` file, each named by its path in the tree.

    An existing file is replaced atomically.
    """
    point, _ = inputs.split_parameters(x)
    arrays = {}
    for name, leaf in zip(name_leaves(point), jax.tree.leaves(point), strict=True):
        array = np.asarray(leaf)
        is_known_to_numpy = array.dtype.kind in "fc"  # real or complex; bfloat16 is neither, and is saved as float32
        arrays[name] = array if is_known_to_numpy else array.astype(np.float32)

    # Write the archive by hand, since np.savez rejects array names that collide with its arguments, such as "file".
    with write_atomically(path) as file, zipfile.ZipFile(file, "w") as archive:
        for name, array in arrays.items():
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, array, allow_pickle=False)


def load_point(path: Path, like: PyTree | None = None, *, argument_name: str = "point") -> PyTree:
    """Read a point from a `.npz` or `.npy` file, with the structure, shapes and dtypes of the example `like`.

    Without `like`, the structure comes from the arrays' names: nested dictionaries, or one array.

    **Raises:** `InputError` where the file cannot be read, or does not fit `like`.
    """
    # The single array of a `.npy` file gets the name "x".
    arrays = read_arrays(path, argument_name, "a .npz or .npy file of arrays", "x")
    for name, array in arrays.items():
        is_numeric = array.dtype.kind in "fciu"
        if not is_numeric:
            got = f"{path} with {name} of {trees.describe_array(array)}"
            raise InputError(argument_name, got=got, expected="arrays of numbers")
    if like is None:
        return _nest_by_name(arrays)

    template, rebuild = inputs.split_parameters(like)
    return rebuild(_arrange_like(template, arrays, path, argument_name))


def _arrange_like(template: PyTree, arrays: dict[str, np.ndarray], path: Path, argument_name: str) -> PyTree:
    """Arrange a file's named arrays in a pytree with the structure and the dtypes of `template`.

    Raise `InputError` if the names or shapes differ, or if a complex array would become real. `path` and
    `argument_name` only appear in the message.
    """
    leaf_names = name_leaves(template)
    if set(arrays) != set(leaf_names):
        got = f"{path} with {_join_names(arrays)}"
        raise InputError(argument_name, got=got, expected=f"the arrays {_join_names(leaf_names)}")

    leaves = []
    for name, template_leaf in zip(leaf_names, jax.tree.leaves(template), strict=True):
        array = arrays[name]
        if array.shape != template_leaf.shape:
            got = f"{path} with {name} of shape {array.shape}"
            raise InputError(argument_name, got=got, expected=f"shape {template_leaf.shape}")
        if array.dtype.kind == "c" and template_leaf.dtype.kind != "c":
            got = f"{path} with {name} of {array.dtype}"
            raise InputError(argument_name, got=got, expected=f"real numbers, {template_leaf.dtype}")
        leaves.append(array.astype(template_leaf.dtype))
    return jax.tree.unflatten(jax.tree.structure(template), leaves)


def _join_names(leaf_names: Iterable[str]) -> str:
    return ", ".join(sorted(leaf_names)) or "nothing"


def _nest_by_name(arrays: dict[str, np.ndarray]) -> PyTree:
    """Turn arrays with names such as `layers/0/weight` into nested dictionaries. A lone `x` is returned bare."""
    if set(arrays) == {"x"}:
        return arrays["x"]
    tree: dict[str, PyTree] = {}
    for name, array in arrays.items():
        *parents, key = name.split("/")
        subtree = tree
        for parent in parents:
            subtree = subtree.setdefault(parent, {})
        subtree[key] = array
    return tree
