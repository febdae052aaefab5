"""Points as pytrees: dtypes, norms, copies, and the conversion to one real vector and back."""

from __future__ import annotations

import functools
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree

__all__ = [
    "all_finite",
    "cast_like",
    "coordinate_names",
    "copy_tree",
    "describe_array",
    "drop_weak_types",
    "flat_size",
    "flatten",
    "is_floating",
    "is_random_key",
    "norm",
    "normal_like",
    "promote_to_float32",
    "real_dtype",
    "shapes_and_dtypes",
    "unflatten",
]


def describe_array(leaf: Any) -> str:
    """``float32[3,4]`` for an array, the type's name for anything else."""
    if hasattr(leaf, "dtype") and hasattr(leaf, "shape"):
        return f"{leaf.dtype}[{','.join(map(str, leaf.shape))}]"
    return describe_torch_module(leaf) or type(leaf).__name__


def describe_torch_module(leaf: object) -> str | None:
    """Name a PyTorch module for a message, also if it is wrapped for JAX. Return None for anything else."""
    from ..models.tensors import is_torch_module  # `models` imports this module

    module = leaf if is_torch_module(leaf) else getattr(leaf, "module", None)
    return f"{type(module).__name__}, a PyTorch module" if is_torch_module(module) else None


def is_floating(leaf: Any) -> bool:
    """Whether a leaf is a floating or complex array or number (tracers too)."""
    if hasattr(leaf, "dtype"):
        return bool(jnp.issubdtype(leaf.dtype, jnp.inexact))
    return isinstance(leaf, float | complex)


def is_random_key(leaf: Any) -> bool:
    """Whether an array holds keys of `jax.random`."""
    return jnp.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def shapes_and_dtypes(tree: PyTree) -> tuple[tuple[tuple[int, ...], Any], ...]:
    """Shape and dtype of each leaf."""
    return tuple((np.shape(leaf), getattr(leaf, "dtype", type(leaf))) for leaf in jax.tree.leaves(tree))


def real_dtype(tree: PyTree) -> jnp.dtype:
    """The widest real dtype among the leaves, at least float32. Sums and hyperparameters have this dtype."""
    is_wide = 64 in {jnp.finfo(a.dtype).bits for a in jax.tree.leaves(tree)}
    return jnp.dtype(jax.dtypes.canonicalize_dtype(jnp.float64 if is_wide else jnp.float32))


def promote_to_float32(tree: PyTree) -> PyTree:
    """Convert every leaf to a JAX array of at least float32. In half precision, sums would lose small terms."""
    return jax.tree.map(lambda leaf: jnp.asarray(leaf, jnp.promote_types(jnp.result_type(leaf), jnp.float32)), tree)


def all_finite(tree: PyTree) -> Bool[Array, ""]:
    """Whether every floating or complex entry is finite, in traced code. `_arrays.is_finite` is for the host."""
    flags = [jnp.isfinite(leaf).all() for leaf in jax.tree.leaves(tree) if is_floating(leaf)]
    return functools.reduce(jnp.logical_and, flags) if flags else jnp.bool_(True)


def norm(tree: PyTree) -> Float[Array, ""]:
    """Euclidean norm over all leaves, accumulated in at least float32."""
    squares = (jnp.sum(jnp.square(part)) for part in _real_parts(tree))
    return jnp.sqrt(sum(squares, start=jnp.zeros((), real_dtype(tree))))


def _real_parts(tree: PyTree) -> list[Array]:
    """Real parts, then imaginary parts, leaf by leaf, in the common real dtype."""
    parts = []
    for leaf in jax.tree.leaves(tree):
        parts += [leaf.real, leaf.imag] if jnp.iscomplexobj(leaf) else [leaf]
    dtype = real_dtype(tree)
    return [part.astype(dtype) for part in parts]


def drop_weak_types(tree: PyTree) -> PyTree:
    """The same values as arrays without weak types, which a compiled loop could not keep."""
    return jax.tree.map(lambda a: jax.lax.convert_element_type(a, jnp.asarray(a).dtype), tree)


def cast_like(tree: PyTree, template: PyTree) -> PyTree:
    """Cast each array leaf to the dtype of the same leaf of `template`, dropping weak types; the shapes must agree."""

    def cast(leaf: PyTree, model_leaf: PyTree) -> PyTree:
        if jnp.shape(leaf) != jnp.shape(model_leaf):
            shapes = f"from shape {jnp.shape(model_leaf)} to {jnp.shape(leaf)}"
            raise ValueError(f"a solver's step changed a state leaf {shapes}")
        if jnp.iscomplexobj(leaf) and not jnp.iscomplexobj(model_leaf):
            raise ValueError("a solver's step turned a real state leaf into a complex one")
        return jax.lax.convert_element_type(leaf, model_leaf.dtype)

    return jax.tree.map(cast, tree, template)


def copy_tree(tree: PyTree) -> PyTree:
    """A copy that shares no memory with the original."""
    return jax.tree.map(lambda a: jnp.array(a, copy=True), tree)


def normal_like(key: Array, template: PyTree) -> PyTree:
    """Independent standard normal entries in the shapes and dtypes of `template`; complex ones of variance 1."""
    leaves, structure = jax.tree.flatten(template)
    keys = jax.random.split(key, len(leaves))
    samples = [jax.random.normal(key, leaf.shape, leaf.dtype) for key, leaf in zip(keys, leaves, strict=True)]
    return jax.tree.unflatten(structure, samples)


def coordinate_names(x: PyTree) -> tuple[str, ...]:
    """A name for each entry of `flatten`: `rate`, `levels[2]`, `x[0]`."""
    names: list[str] = []
    for path, leaf in jax.tree_util.tree_leaves_with_path(x):
        label = jax.tree_util.keystr(path, simple=True, separator=".") or "x"
        indices = np.ndindex(np.shape(leaf))
        subscripts = [f"[{','.join(map(str, index))}]" if index else "" for index in indices]
        parts = (".real", ".imag") if jnp.iscomplexobj(leaf) else ("",)
        names += [f"{label}{subscript}{part}" for part in parts for subscript in subscripts]
    return tuple(names)


def flat_size(tree: PyTree) -> int:
    """Number of real coordinates: a complex entry counts twice."""
    return sum(a.size * (2 if jnp.iscomplexobj(a) else 1) for a in jax.tree.leaves(tree))


def flatten(tree: PyTree) -> Float[Array, " n"]:
    """All leaves as one real vector (real parts, then imaginary parts, leaf by leaf).

    For these vectors Re⟨u, v⟩ is the ordinary dot product, and the Hessian of a real function of complex variables is
    an ordinary symmetric matrix.
    """
    parts = [jnp.ravel(part) for part in _real_parts(tree)]
    return parts[0] if len(parts) == 1 else jnp.concatenate(parts)


def unflatten(vector: Array | np.ndarray, like: PyTree) -> PyTree:
    """Cut a real vector into a pytree with the shapes and dtypes of `like`. This is the inverse of `flatten`."""
    templates, structure = jax.tree.flatten(like)
    leaves = []
    offset = 0
    for template in templates:
        leaf = vector[offset : offset + template.size].reshape(template.shape)
        offset += template.size
        if jnp.iscomplexobj(template):
            imaginary_part = vector[offset : offset + template.size].reshape(template.shape)
            offset += template.size
            leaf = jax.lax.complex(leaf, imaginary_part)
        leaves.append(leaf.astype(template.dtype))
    return jax.tree.unflatten(structure, leaves)
