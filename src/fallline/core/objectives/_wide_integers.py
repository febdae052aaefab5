"""Integers beyond 32 bits, such as times and hashes, on their way through JAX to a loss in PyTorch."""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..errors import InputError
from ..models.tensors import Module, Tensor, as_array, is_tensor, map_arrays

__all__ = ["WordSplitter", "joining_words", "keeping_wide_integers", "recall_words", "remember_words"]

_INT32 = np.iinfo(np.int32)


class _Words(NamedTuple):
    """The halves of 64-bit integers. Both have the shape of the whole, so that any selection of rows applies."""

    high: Tensor
    low: Tensor
    rounded: Tensor | None = None  # A checkpoint of an earlier release recognizes its data by these floats.


# These are no fields of a problem, since its fields identify a stored run, and a loss in JAX has no use for them.
_words_by_rounded_id: dict[int, _Words] = {}


def _to_numpy(array: PyTree) -> np.ndarray:
    return as_array(array) if is_tensor(array) else np.asarray(array)


def _is_wide(leaf: object) -> bool:
    """Tell whether this is an array or a tensor of integers that JAX cannot hold in its current precision."""
    if jax.config.read("jax_enable_x64") or str(getattr(leaf, "dtype", None)) not in ("int64", "torch.int64"):
        return False
    array = _to_numpy(leaf)
    return bool(array.min(initial=0) < _INT32.min or array.max(initial=0) > _INT32.max)


def _split(integers: PyTree) -> _Words:
    array = _to_numpy(integers).astype(np.int64, casting="safe")
    return _Words(np.asarray(array >> 32).astype(np.int32), array.astype(np.int32))


def keeping_wide_integers(tree: PyTree) -> contextlib.AbstractContextManager[object]:
    """Return a context in which JAX has 64 bits if the integers of a pytree need them."""
    return jax.enable_x64(True) if any(map(_is_wide, jax.tree.leaves(tree))) else contextlib.nullcontext()


class WordSplitter:
    """Replaces the integers of a stream's batches that JAX cannot hold by pairs of arrays that it can.

    All batches must have one form, so the first decides which arrays are split.
    """

    def __init__(self) -> None:
        self._is_split_by_path: dict[str, bool] = {}

    def __call__(self, batch: PyTree) -> PyTree:
        return map_arrays(self._convert, batch)

    def _convert(self, path: str, array: PyTree) -> PyTree:
        is_wide = _is_wide(array)
        if self._is_split_by_path.setdefault(path, is_wide):
            return _split(array)
        if is_wide:
            expected = "such integers from the first batch on, or jax.config.update('jax_enable_x64', True) first"
            raise InputError("batches", got=f"integers beyond 32 bits in a later batch{path}", expected=expected)
        return array


def joining_words(loss: Callable[[Module, PyTree], Tensor]) -> Callable[[Module, PyTree], Tensor]:
    """Return a loss in PyTorch for batches whose integers may be split into words."""

    def join(node: PyTree) -> PyTree:
        return node.high.long() * 2**32 + node.low.long() % 2**32 if isinstance(node, _Words) else node

    @functools.wraps(loss, updated=())
    def call(module: Module, batch: PyTree) -> Tensor:
        return loss(module, jax.tree.map(join, batch, is_leaf=lambda node: isinstance(node, _Words)))

    return call


def remember_words(rounded: PyTree, exact: PyTree) -> None:
    """Keep the wide integers of the `exact` data for as long as their `rounded` arrays exist."""
    for array, original in zip(jax.tree.leaves(rounded), jax.tree.leaves(exact), strict=True):
        if isinstance(original, np.ndarray) and _is_wide(original):
            _words_by_rounded_id[id(array)] = _split(original)
            weakref.finalize(array, _words_by_rounded_id.pop, id(array), None)


def recall_words(data: PyTree, place: Callable[[PyTree], PyTree]) -> PyTree:
    """Replace rounded integers by their remembered words, which `place` puts on their devices."""

    def recall(array: PyTree) -> PyTree:
        words = _words_by_rounded_id.get(id(array))
        return array if words is None else place(words)._replace(rounded=array)

    return jax.tree.map(recall, data)
