"""The 64-bit integers behind a problem's arrays, which are floats if they exceed 32 bits, and int32 on a device.

A loss in PyTorch needs their exact values, as it does those of float64 data, and the check for overflows their original
type. They are no fields of the problem, since its fields go to the device and identify a stored run.
"""

from __future__ import annotations

import importlib.util
import weakref
from collections.abc import Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from .inputs import needs_64_bits, warn_if_cast_to_32_bits

__all__ = ["recall_narrowed", "recall_unrounded", "reduce_with_integers", "remember_integers", "remember_unrounded"]


_exact_by_id_of_rounded: dict[int, np.ndarray] = {}
_integers_by_id_of_narrowed: dict[int, np.ndarray] = {}


def remember_integers(rounded: PyTree, exact: PyTree) -> None:
    """Keep the 64-bit integers of the `exact` data for as long as their `rounded` or narrowed arrays exist."""
    for array, original in zip(jax.tree.leaves(rounded), jax.tree.leaves(exact), strict=True):
        if not isinstance(original, np.ndarray) or original.dtype.kind not in "iu":
            continue
        if needs_64_bits(original):
            _remember(_exact_by_id_of_rounded, array, original.copy())
        elif array.dtype != original.dtype:
            _remember(_integers_by_id_of_narrowed, array, original)


def remember_unrounded(rounded: PyTree, exact: PyTree) -> None:
    """Keep float64 data as well as integers, and warn about the rounded numbers that are not kept."""
    remember_integers(rounded, exact)
    for array, original in zip(jax.tree.leaves(rounded), jax.tree.leaves(exact), strict=True):
        if not needs_64_bits(original) or id(array) in _exact_by_id_of_rounded:
            continue
        if original.dtype == np.float64 and importlib.util.find_spec("torch"):  # No other loss could read them.
            _remember(_exact_by_id_of_rounded, array, np.array(original))
        else:
            warn_if_cast_to_32_bits(original)


def _remember(exact_by_id: dict[int, np.ndarray], array: object, exact: np.ndarray) -> None:
    exact_by_id[id(array)] = exact
    weakref.finalize(array, exact_by_id.pop, id(array), None)


def recall_narrowed(arrays: Sequence[PyTree]) -> list[PyTree]:
    """Replace the arrays whose integers a device has narrowed to 32 bits by the original ones."""
    return [_integers_by_id_of_narrowed.get(id(array), array) for array in arrays]


def recall_unrounded(data: PyTree) -> PyTree:
    """Replace the arrays that hold rounded integers or remembered floats by the exact ones."""
    return jax.tree.map(lambda array: _exact_by_id_of_rounded.get(id(array), array), data)


def reduce_with_integers(problem: object) -> tuple[object, ...] | None:
    """Return a recipe by which `pickle` stores a problem with its exact integers, or None if it has none."""
    leaves = jax.tree.leaves(vars(problem))
    rounded = [leaf for leaf in leaves if id(leaf) in _exact_by_id_of_rounded]
    narrowed = [leaf for leaf in leaves if id(leaf) in _integers_by_id_of_narrowed]
    if not rounded and not narrowed:
        return None
    return create_with_integers, (type(problem), rounded, recall_unrounded(rounded), narrowed), problem.__getstate__()


def create_with_integers[T](
    cls: type[T], rounded: list[object], exact: list[np.ndarray], narrowed: Sequence[jax.Array] = ()
) -> T:
    """Remember the integers of a problem that is being unpickled, and return it without fields. Pickles name this."""
    for floats, integers in zip(rounded, exact, strict=True):
        _remember(_exact_by_id_of_rounded, floats, integers)
    for array in narrowed:
        _remember(_integers_by_id_of_narrowed, array, np.asarray(array).astype(f"{array.dtype.kind}8"))
    return cls.__new__(cls)
