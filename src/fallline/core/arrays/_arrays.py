"""Arithmetic on pytrees of JAX arrays or of PyTorch tensors, for rules that are written once for both.

Beside tensors, scalars are Python's and short vectors are NumPy's. Beside JAX arrays, all of them may be traced.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from types import ModuleType

import jax
import jax.numpy as jnp
import numpy as np
import optax
from jaxtyping import Array, PyTree

from ..errors import is_traced
from ..models.tensors import as_array, as_tensor, import_torch, is_tensor
from . import trees
from ._keys import numpy_seed_from_key


def has_tensors(tree: PyTree) -> bool:
    """Whether any leaf is a tensor."""
    return any(map(is_tensor, jax.tree.leaves(tree)))


def array_namespace(tree: PyTree) -> ModuleType:
    """The library of these arrays: `torch` or `jax.numpy`."""
    return import_torch() if has_tensors(tree) else jnp


def small_array_namespace(tree: PyTree) -> ModuleType:
    """The library for the short vectors that go with these arrays: `numpy` or `jax.numpy`."""
    return np if has_tensors(tree) else jnp


def real_dtype(tree: PyTree) -> np.dtype:
    """Return the real dtype of the short vectors that go with these arrays: float32, or float64 if any leaf has it."""
    if not has_tensors(tree):
        return trees.real_dtype(tree)
    return np.dtype(np.float64 if any(a.itemsize == 8 for a in jax.tree.leaves(tree)) else np.float32)


def flat_size(tree: PyTree) -> int:
    """Number of real coordinates."""
    return sum(a.numel() if is_tensor(a) else trees.flat_size(a) for a in jax.tree.leaves(tree))


def count_bytes(tree: PyTree) -> int:
    """Number of bytes of all leaves."""
    return sum((a if hasattr(a, "nbytes") else jnp.asarray(a)).nbytes for a in jax.tree.leaves(tree))


def norm(tree: PyTree) -> PyTree:
    """Euclidean norm over all leaves."""
    if not has_tensors(tree):
        return trees.norm(tree)
    return math.hypot(*(float(import_torch().linalg.vector_norm(a)) for a in jax.tree.leaves(tree)))


def is_finite(tree: PyTree) -> bool:
    """Whether every floating or complex entry is finite. It compiles nothing, and does not work under `jit`."""

    def is_finite_leaf(leaf: PyTree) -> bool:
        if is_tensor(leaf):  # A finite sum settles it without a temporary array, but a sum may overflow.
            return bool(leaf.sum().isfinite() or leaf.isfinite().all())
        return not trees.is_floating(leaf) or bool(np.isfinite(leaf).all())

    return all(map(is_finite_leaf, jax.tree.leaves(tree)))


def zeros_like(tree: PyTree) -> PyTree:
    """Zeros in the shapes of the leaves. Those of a tensor take no memory, and cannot be written to."""
    xp = small_array_namespace(tree)
    return jax.tree.map(lambda a: a.new_zeros(()).expand(a.shape) if is_tensor(a) else xp.zeros_like(a), tree)


def scale(factor: PyTree, tree: PyTree) -> PyTree:
    """factor · tree."""
    return optax.tree.scale(float(factor) if has_tensors(tree) else factor, tree)


def add_scale(tree: PyTree, factor: PyTree, other: PyTree) -> PyTree:
    """tree + factor · other."""
    if not has_tensors(tree):
        return optax.tree.add_scale(tree, factor, other)
    alpha = float(factor)
    return jax.tree.map(lambda a, b: a.add(b, alpha=alpha), tree, other)


def select_tree(condition: PyTree, if_true: PyTree, if_false: PyTree) -> PyTree:
    """The first pytree where the scalar `condition` is true, else the second."""
    if has_tensors(if_true):
        return if_true if condition else if_false
    return jax.tree.map(lambda a, b: jnp.where(condition, a, b), if_true, if_false)


def call_if_else(condition: PyTree, if_true: Callable[[], PyTree], if_false: Callable[[], PyTree]) -> PyTree:
    """Call `if_true` if the scalar `condition` is true, else `if_false`, and return the result."""
    if is_traced(condition):
        return jax.lax.cond(condition, if_true, if_false)
    return if_true() if condition else if_false()


def convert_like(value: PyTree, template: PyTree) -> PyTree:
    """A number or an array in the library and the dtype of the array `template`, and on its device."""
    if not is_tensor(template):
        return jnp.asarray(value, jax.dtypes.canonicalize_dtype(template.dtype))  # NumPy's may be too wide for JAX.
    return (value if is_tensor(value) else as_tensor(np.asarray(value))).to(template)


def cast_like(tree: PyTree, template: PyTree) -> PyTree:
    """Each leaf with the type of the same leaf of `template`."""
    if not has_tensors(template):
        return trees.cast_like(tree, template)
    return jax.tree.map(
        lambda a, b: convert_like(a, b) if is_tensor(b) else np.asarray(a, np.asarray(b).dtype), tree, template
    )


def to_numpy(tree: PyTree) -> PyTree:
    """The pytree with NumPy arrays in the place of its tensors. They share memory where they can."""
    return jax.tree.map(lambda a: as_array(a) if is_tensor(a) else a, tree)


def draw_uniform(key: Array, shape: tuple[int, ...], template: PyTree) -> PyTree:
    """Random numbers between −1 and 1, of the type of the array `template`."""
    if not is_tensor(template):
        return jax.random.uniform(key, shape, template.dtype, -1, 1)
    generator = import_torch().Generator(template.device).manual_seed(numpy_seed_from_key(key) % 2**63)
    return template.new_empty(shape).uniform_(-1, 1, generator=generator)
