"""The exact values of integers beyond 32 bits, which a problem holds as floats because JAX would wrap them around.

Only a loss in PyTorch needs them. They are no fields of the problem, since its fields go to the device and identify a
stored run.
"""

from __future__ import annotations

import weakref
from typing import TypeVar

import jax
import numpy as np
from jaxtyping import PyTree

from .inputs import needs_64_bits

__all__ = ["recall_integers", "reduce_with_integers", "remember_integers"]

_T = TypeVar("_T")

_integers_by_id_of_floats: dict[int, np.ndarray] = {}


def remember_integers(rounded: PyTree, exact: PyTree) -> None:
    """Keep the wide integers of the `exact` data for as long as their `rounded` arrays exist."""
    for floats, original in zip(jax.tree.leaves(rounded), jax.tree.leaves(exact), strict=True):
        if isinstance(original, np.ndarray) and original.dtype.kind in "iu" and needs_64_bits(original):
            _remember(floats, original.copy())


def _remember(floats: object, integers: np.ndarray) -> None:
    _integers_by_id_of_floats[id(floats)] = integers
    weakref.finalize(floats, _integers_by_id_of_floats.pop, id(floats), None)


def recall_integers(data: PyTree) -> PyTree:
    """Replace the arrays that hold rounded integers by the exact ones."""
    return jax.tree.map(lambda array: _integers_by_id_of_floats.get(id(array), array), data)


def reduce_with_integers(problem: object) -> tuple[object, ...] | None:
    """Return a recipe by which `pickle` stores a problem with its exact integers, or None if it has none."""
    rounded = [leaf for leaf in jax.tree.leaves(vars(problem)) if id(leaf) in _integers_by_id_of_floats]
    if not rounded:
        return None
    return create_with_integers, (type(problem), rounded, recall_integers(rounded)), problem.__getstate__()


def create_with_integers(cls: type[_T], rounded: list[object], exact: list[np.ndarray]) -> _T:
    """Remember the integers of a problem that is being unpickled, and return it without fields. Pickles name this."""
    for floats, integers in zip(rounded, exact, strict=True):
        _remember(floats, integers)
    return cls.__new__(cls)
