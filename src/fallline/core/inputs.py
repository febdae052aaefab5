"""Convert what users pass (64-bit NumPy arrays, lists, numbers, models) to the arrays that a run computes with."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable
from typing import Any

import equinox as eqx
import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from . import trees
from .errors import InputError

__all__ = [
    "as_arrays",
    "as_float64",
    "as_floats",
    "check_finite",
    "check_no_nan",
    "check_numbers",
    "in_run_precision",
    "is_nnx_module",
    "is_nnx_optimizer",
    "warn_if_narrowed",
    "split",
]

_WIDE = (np.float64, np.complex128)
_REDUCED = (
    "64-bit numbers are converted to 32 bits, the default of JAX; "
    "jax.config.update('jax_enable_x64', True) at the start of a program keeps 64 bits"
)


def _is_wide(leaf: Any) -> bool:
    return isinstance(leaf, np.ndarray | np.generic) and leaf.dtype in _WIDE and not jax.config.read("jax_enable_x64")


def _warn() -> None:
    warnings.warn(_REDUCED, UserWarning, stacklevel=1)  # always from this line, so that Python shows it only once


def warn_if_narrowed(tree: PyTree) -> None:
    """Warn where a tree holds 64-bit NumPy numbers that JAX will cast to 32 bits."""
    if any(map(_is_wide, jax.tree.leaves(tree))):
        _warn()


def _is_list_of_numbers(node: Any) -> bool:
    return type(node) in (list, tuple) and _shape(node) is not None


def _shape(node: Any) -> tuple[int, ...] | None:
    """The shape of a number, or of nested lists of numbers that form an array; None for anything else."""
    if type(node) in (list, tuple) and node:
        inside = set(map(_shape, node))
        shape = inside.pop()
        return None if inside or shape is None else (len(node), *shape)
    is_number = isinstance(node, int | float | complex | np.number) and not isinstance(node, bool)
    return () if is_number else None


def in_run_precision(tree: PyTree) -> PyTree:
    """The tree with NumPy's 64-bit numbers converted to 32 bits, with a warning, unless JAX is set to 64 bits."""
    warn_if_narrowed(tree)
    return jax.tree.map(lambda a: a.astype(jax.dtypes.canonicalize_dtype(a.dtype)) if _is_wide(a) else a, tree)


def as_arrays(tree: PyTree) -> PyTree:
    """Turn each list of numbers into an array, nested lists too, and apply `in_run_precision`."""
    tree = jax.tree.map(lambda a: np.asarray(a) if _is_list_of_numbers(a) else a, tree, is_leaf=_is_list_of_numbers)
    return in_run_precision(tree)


def as_floats(
    argument: str, value: Any, expected: str, *, ndim: int | None = None, complex: bool = False, finite: bool = True
) -> Any:
    """Data as a floating array in the precision of the run: NumPy's, unless it is a JAX array or a tracer already.

    **Arguments:**
    - `argument`, `expected`: for the message, such as `"data"` and `"a real array of shape (rows, d)"`.
    - `ndim`: the number of axes, where it is fixed.
    - `complex`: whether complex numbers are allowed.
    - `finite`: whether NaN and infinity are refused.

    **Raises:** `InputError` for anything but an array of numbers, for another number of axes, and for no entries.
    """
    array = value
    if not isinstance(value, jax.Array | np.ndarray):  # tracers are JAX arrays
        try:
            array = np.asarray(value)
            array = array.astype(jax.dtypes.canonicalize_dtype(array.dtype))
        except (ValueError, TypeError):  # rows of different lengths, no numbers
            raise InputError(argument, trees.describe(value), expected) from None
    if jnp.issubdtype(array.dtype, jnp.integer):
        array = array.astype(jax.dtypes.canonicalize_dtype(float))
    kind = jnp.inexact if complex else jnp.floating
    if not jnp.issubdtype(array.dtype, kind) or (ndim is not None and array.ndim != ndim) or 0 in array.shape:
        raise InputError(argument, trees.describe(value), expected)
    if finite:
        check_finite(argument, array)
    return in_run_precision(array)


def as_float64(argument: str, value: Any, expected: str, *, ndim: int | None = None) -> np.ndarray:
    """Finite real data as NumPy's float64, for work on the host. Arguments and errors are those of `as_floats`."""
    try:
        array = np.asarray(value)
    except (ValueError, TypeError):  # rows of different lengths, or a tracer
        raise InputError(argument, trees.describe(value), expected) from None
    if array.dtype.kind not in "biuf" or not array.size or ndim not in (None, array.ndim):
        raise InputError(argument, trees.describe(array if array.ndim else value), expected)
    if np.ma.is_masked(value):
        raise InputError(argument, f"{np.ma.count_masked(value)} masked entries", "a number in every place")
    if not np.isfinite(array).all():
        place = np.argwhere(~np.isfinite(np.atleast_1d(array)))[0]
        raise InputError(argument, f"{np.atleast_1d(array)[*place]} at {place.tolist()}", "finite numbers")
    return array.astype(np.float64)


def check_numbers(name: str, tree: PyTree) -> None:
    """Refuse a pytree with a leaf that is no number or array of numbers, that is empty, or that has NaN."""
    for leaf in jax.tree.leaves(tree):
        if not eqx.is_array_like(leaf) or not np.size(leaf):
            raise InputError(name, trees.describe(leaf), "numbers, or a pytree of arrays")
    check_no_nan(name, tree)


def check_no_nan(name: str, tree: PyTree) -> None:
    """Refuse NaN in any floating leaf whose value is known on the host."""
    _check(name, tree, finite=False)


def check_finite(name: str, tree: PyTree) -> None:
    """Refuse NaN and infinity in any floating leaf whose value is known on the host."""
    _check(name, tree, finite=True)


def _check(name: str, tree: PyTree, *, finite: bool) -> None:
    for path, leaf in jax.tree_util.tree_leaves_with_path(tree):
        if isinstance(leaf, jax.core.Tracer) or not trees.is_floating(leaf):
            continue
        if isinstance(leaf, jax.Array) and not leaf.is_fully_addressable:
            continue
        array = np.asarray(leaf)
        parts = (np.real(array), np.imag(array)) if np.iscomplexobj(array) else (array,)
        # Minimum and maximum of an array with NaN are NaN. Unlike np.isnan(array) they need no memory of its size.
        extremes = [end(part) for part in parts if part.size for end in ((np.min, np.max) if finite else (np.min,))]
        place, got = name + jax.tree_util.keystr(path), trees.describe(array)
        if np.isnan(extremes).any():
            raise InputError(place, f"{got} with {int(np.isnan(array).sum())} NaN", "no NaN (mask missing entries)")
        if finite and np.isinf(extremes).any():
            raise InputError(place, f"{got} with {int(np.isinf(array).sum())} infinite entries", "finite numbers")


def split(x0: PyTree, *, name: str = "x0", training: bool = False) -> tuple[PyTree, Callable[[PyTree], PyTree]]:
    """Separate the arrays that are optimized from the rest of a starting point.

    **Arguments:** `x0` — any pytree of floating or complex arrays; or an Equinox or Flax NNX model, whose other leaves
    (activation functions, integer buffers, NNX states that are not parameters) stay unchanged; `name` — the argument,
    for messages; `training` — whether a Flax model may be in training mode, because the function gets a key.

    **Returns:** `(x, rebuild)`: `x` has the arrays to optimize, and `rebuild(x)` has the form of `x0`. `rebuild` is a
    pytree, whose leaves are those that stay unchanged.

    **Raises:** `InputError` where there is nothing to optimize, where a plain container has a leaf that cannot be
    optimized, where an entry is not finite, and for a Flax model in training mode.
    """
    if is_nnx_module(x0):
        from flax import nnx  # the user's own installation

        if not training:
            _check_evaluation(name, x0, nnx.iter_modules(x0))
        graph, x, rest = nnx.split(x0, nnx.Param, ...)
        check_finite(name, x)
        return x, jax.tree_util.Partial(nnx.merge, graph, rest)

    if not jax.tree.leaves(x0):
        raise InputError(name, f"{type(x0).__name__} without leaves", "at least one array to optimize")
    if _holds_module(x0):
        x, static = eqx.partition(x0, eqx.is_inexact_array)
        if not jax.tree.leaves(x):
            raise InputError(name, f"{type(x0).__name__} without floating arrays", "a model with parameters")
        x, rebuild = in_run_precision(x), jax.tree_util.Partial(eqx.combine, static)
    else:
        x, rebuild = as_arrays(x0), _same
        for path, leaf in jax.tree_util.tree_leaves_with_path(x):
            if not trees.is_floating(leaf):  # an integer start is almost always a mistake
                place = name + jax.tree_util.keystr(path)
                raise InputError(place, trees.describe(leaf), "a floating or complex array")
        x = jax.tree.map(lambda a: a if isinstance(a, jax.Array) else _as_array(a), x)
    for path, leaf in jax.tree_util.tree_leaves_with_path(x):
        if leaf.size == 0:
            raise InputError(
                name + jax.tree_util.keystr(path), trees.describe(leaf), "an array with at least one entry"
            )
    check_finite(name, x)
    return x, rebuild


def _as_array(leaf: Any) -> Any:
    if isinstance(leaf, np.ndarray | np.generic):
        return np.asarray(leaf)
    return np.asarray(leaf, dtype=jax.dtypes.canonicalize_dtype(type(leaf)))


def _same(x: PyTree) -> PyTree:
    return x


def is_nnx_module(x: Any) -> bool:
    """Whether this is a Flax NNX model; Flax is not imported for it."""
    return _is_of_nnx(x, "Module")


def is_nnx_optimizer(x: Any) -> bool:
    """Whether this is Flax NNX's `Optimizer`."""
    return _is_of_nnx(x, "Optimizer")


def _is_of_nnx(x: Any, name: str) -> bool:
    return any(c.__module__.startswith("flax.nnx") and c.__name__ == name for c in type(x).__mro__)


def _holds_module(x: Any) -> bool:
    found = False

    def look(node: Any) -> bool:
        nonlocal found
        found = found or isinstance(node, eqx.Module)
        return found

    jax.tree.leaves(x, is_leaf=look)
    return found


def _check_evaluation(argument: str, model: Any, modules: Iterable[tuple[Any, Any]]) -> None:
    """Refuse a Flax model in training mode: each step would have the same dropout mask, and lose batch statistics."""
    for _, module in modules:
        if getattr(module, "deterministic", None) is False or getattr(module, "use_running_average", None) is False:
            got = f"a {type(model).__name__} whose {type(module).__name__} is in training mode"
            raise InputError(argument, got, "a model in evaluation mode: call model.eval()")
