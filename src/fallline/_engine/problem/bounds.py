"""Bounds of coordinates as vectors for the whole point."""

from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import inputs, trees
from ...core.errors import InputError, is_traced
from ...core.objectives._plain_calls import real_vector
from ...core.objectives.host_functions import Flattener

__all__ = ["check_within_bounds", "clip_to_bounds", "fix_variables_at_start", "flat_bounds"]


def flat_bounds(lower: PyTree, upper: PyTree, x: PyTree) -> tuple[Any, Any]:
    """Convert the user's bounds to two flat vectors, with infinite entries for the coordinates without a bound.

    **Arguments:** `lower`, `upper` — a number for all coordinates, or a pytree like `x`, in which leaves may be missing
    or None. The bound of a leaf is a number, or an array that broadcasts to the leaf's shape.

    **Returns:** the two vectors, or `(None, None)` if both arguments are None.

    **Raises:** `InputError` for bounds that cross, or that have another form.
    """
    if lower is None and upper is None:
        return None, None
    flat_lower = _flatten_argument("lower", lower, x, -np.inf)
    flat_upper = _flatten_argument("upper", upper, x, np.inf)
    if not is_traced((flat_lower, flat_upper)) and np.any(flat_lower > flat_upper):
        i = int(np.argmax(flat_lower > flat_upper))
        raise InputError(
            "lower", got=f"{flat_lower[i]:g} at variable {i}", expected=f"at most the upper bound, {flat_upper[i]:g}"
        )
    return flat_lower, flat_upper


def check_within_bounds(x: PyTree, lower: Any, upper: Any) -> None:
    """Raise an `InputError` if a point is beyond its flat bounds. Traced values cannot be checked."""
    if lower is None or is_traced((lower, upper, x)):
        return
    point = real_vector(x)  # unlike JAX, NumPy keeps float64
    is_outside = (point < lower) | (point > upper)
    if np.any(is_outside):
        i = int(np.argmax(is_outside))
        got = f"{point[i]:g} at variable {i}, with bounds {lower[i]:g}, {upper[i]:g}"
        raise InputError("x", got, expected="a point within the bounds")


def clip_to_bounds(x: PyTree, lower: Any, upper: Any) -> PyTree:
    """The nearest point within flat bounds."""
    if lower is None:
        return x
    if is_traced((lower, upper, x)):
        return trees.unflatten(jnp.clip(trees.flatten(x), lower, upper), x)
    form = Flattener(x)
    return form.unflatten(np.clip(form.flatten(x), lower, upper), keeps_dtypes=True)


def fix_variables_at_start(fixed: PyTree, x: PyTree, lower: Any, upper: Any) -> tuple[Any, Any]:
    """Return flat bounds that hold the variables that `fixed` marks at their values in `x`.

    `fixed` has flags in a pytree like `x`, in which leaves may be missing. `lower` and `upper` are flat bounds, or both
    None.
    """
    if fixed is None:
        return lower, upper
    is_fixed = _flatten_argument("fixed", fixed, x, 0, dtype_kinds="b") != 0
    flat = trees.flatten(x)
    if not is_traced((is_fixed, flat)):
        flat = np.asarray(flat)
    where = jnp.where if is_traced((is_fixed, flat, lower, upper)) else np.where
    flat_lower, flat_upper = (-np.inf, np.inf) if lower is None else (lower, upper)
    return where(is_fixed, flat, flat_lower).astype(flat.dtype), where(is_fixed, flat, flat_upper).astype(flat.dtype)


def _flatten_argument(name: str, argument: PyTree, x: PyTree, default: float, dtype_kinds: str = "fiu") -> Any:
    """Broadcast an argument such as `lower` to a flat vector with an entry for each coordinate of the pytree `x`.

    **Arguments:**
    - `name`: the argument's name, for error messages.
    - `argument`: one number for all coordinates, or a pytree like `x`.
    - `default`: the entry for the leaves that `argument` lacks.
    - `dtype_kinds`: the allowed kinds of NumPy dtypes, which are "fiu" for numbers and "b" for flags.

    The result has the real dtype of `x`.
    """
    dtype = trees.real_dtype(x)
    if any(jnp.iscomplexobj(leaf) for leaf in jax.tree.leaves(x)):
        raise InputError(name, got="a bound of complex numbers", expected="None: only real numbers have bounds")

    leaves = dict(jax.tree_util.tree_leaves_with_path(x))
    if isinstance(argument, int | float | np.number):  # a flag is an int too
        given: dict[tuple, PyTree] = dict.fromkeys(leaves, argument)
    else:
        given = dict(jax.tree_util.tree_leaves_with_path(inputs.as_arrays(argument)))
    unknown_paths = given.keys() - leaves.keys()
    if unknown_paths:
        got = jax.tree_util.keystr(next(iter(unknown_paths))) or "an array"
        raise InputError(name, got, expected="a number, or a pytree like x0")

    default_bound = np.asarray(default, bool if dtype_kinds == "b" else float)
    parts = [
        _broadcast_leaf(name, given.get(path, default_bound), leaf.shape, dtype_kinds) for path, leaf in leaves.items()
    ]
    concatenate = jnp.concatenate if is_traced(parts) else np.concatenate  # traced bounds need JAX
    return concatenate(parts).astype(dtype)


def _broadcast_leaf(name: str, bound: PyTree, shape: tuple[int, ...], dtype_kinds: str) -> np.ndarray | jax.Array:
    """Broadcast the bound of one leaf to its shape, check its kind of dtype, and flatten it."""
    try:
        array = jnp.broadcast_to(bound, shape) if is_traced(bound) else np.broadcast_to(bound, shape)
    except ValueError, TypeError:
        raise InputError(
            name, got=trees.describe_array(bound), expected=f"a number or an array of shape {shape}"
        ) from None
    if not is_traced(array) and (array.dtype.kind not in dtype_kinds or np.isnan(array).any()):
        expected = "flags, such as True" if dtype_kinds == "b" else "numbers, not NaN"
        raise InputError(name, got=trees.describe_array(bound), expected=expected)
    return array.ravel()
