"""Numbers beyond 32 bits, such as times and hashes, on their way through JAX to a loss in PyTorch."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays._exact_integers import recall_unrounded
from ..arrays.inputs import needs_64_bits
from ..errors import InputError
from ..models.tensors import Module, Tensor, arrays_by_path, as_array, import_torch, is_tensor, map_arrays

__all__ = ["WordSplitter", "has_float_words", "joining_words", "keeping_wide_integers", "recall_words"]


class _Words(NamedTuple):
    """The halves of 64-bit numbers. Both have the shape of the whole, so that any selection of rows applies."""

    high: Tensor  # It is unsigned if the whole is.
    low: Tensor
    rounded: Tensor | None = None  # A checkpoint of an earlier release recognizes its data by these floats.


class _FloatWords(_Words):
    """The halves of the bits of float64 numbers."""


def _to_numpy(array: PyTree) -> np.ndarray:
    return as_array(array) if is_tensor(array) else np.asarray(array)


def _is_wide(leaf: object) -> bool:
    """Tell whether this is an array or a tensor of integers that JAX cannot hold in its current precision."""
    has_64_bits = str(getattr(leaf, "dtype", None)).removeprefix("torch.") in ("int64", "uint64")
    return has_64_bits and not jax.config.read("jax_enable_x64") and needs_64_bits(_to_numpy(leaf))


def _is_float64(leaf: object) -> bool:
    """Tell whether this is an array or a tensor of floats that JAX would round in its current precision."""
    return str(getattr(leaf, "dtype", None)).endswith("float64") and not jax.config.read("jax_enable_x64")


def _split(numbers: PyTree) -> _Words:
    array = _to_numpy(numbers)
    if array.dtype == np.float64:
        return _FloatWords(*_split(array.view(np.int64)))
    is_unsigned = array.dtype == np.uint64
    bits = array.view(np.int64) if is_unsigned else array.astype(np.int64, casting="safe")
    return _Words(np.asarray(bits >> 32).astype(np.uint32 if is_unsigned else np.int32), bits.astype(np.int32))


def has_float_words(tree: PyTree) -> bool:
    """Tell whether a pytree carries float64 numbers as words."""
    nodes = jax.tree.leaves(tree, is_leaf=lambda node: isinstance(node, _FloatWords))
    return any(isinstance(node, _FloatWords) for node in nodes)


def keeping_wide_integers(tree: PyTree) -> contextlib.AbstractContextManager[object]:
    """Return a context in which JAX has 64 bits if the integers of a pytree need them."""
    return jax.enable_x64(True) if any(map(_is_wide, jax.tree.leaves(tree))) else contextlib.nullcontext()


class WordSplitter:
    """Replaces the numbers of a stream's batches that JAX cannot hold by pairs of arrays that it can.

    All batches must have one form, so the first decides which arrays are split. Its float64 arrays are split if
    the loss `keeps_floats` of that batch, and later floats get the precision that their array has there.
    """

    def __init__(self, keeps_floats: Callable[[PyTree], bool]):
        self._keeps_floats = keeps_floats
        self._float64_paths: set[str] | None = None  # until the first batch
        self._is_split_by_path: dict[str, bool] = {}

    def __call__(self, batch: PyTree) -> PyTree:
        if self._float64_paths is None:
            arrays = arrays_by_path(batch) if self._keeps_floats(batch) else {}
            self._float64_paths = {path for path, array in arrays.items() if _is_float64(array)}
        return map_arrays(self._convert, batch)

    def _convert(self, path: str, array: PyTree) -> PyTree:
        if self._float64_paths and path in self._float64_paths:
            return _split(_to_numpy(array).astype(np.float64))
        is_wide = _is_wide(array)
        if self._is_split_by_path.setdefault(path, is_wide):
            return _split(array)
        if is_wide:
            expected = "such integers from the first batch on, or jax.config.update('jax_enable_x64', True) first"
            raise InputError("batches", got=f"integers beyond 32 bits in a later batch{path}", expected=expected)
        return array


def joining_words(loss: Callable[[Module, PyTree], Tensor]) -> Callable[[Module, PyTree], Tensor]:
    """Return a loss in PyTorch for batches whose numbers may be split into words."""

    def join(node: PyTree) -> PyTree:
        if not isinstance(node, _Words):
            return node
        bits = (node.high.long() << 32) + node.low.long() % 2**32
        if isinstance(node, _FloatWords):
            return bits.view(import_torch().float64)
        return bits if node.high.dtype.is_signed else bits.view(import_torch().uint64)

    @functools.wraps(loss, updated=())
    def call(module: Module, batch: PyTree) -> Tensor:
        return loss(module, jax.tree.map(join, batch, is_leaf=lambda node: isinstance(node, _Words)))

    return call


def recall_words(data: PyTree, place: Callable[[PyTree], PyTree], *, includes_floats: bool) -> PyTree:
    """Replace rounded numbers by their remembered words, which `place` puts on their devices."""

    def recall(array: PyTree) -> PyTree:
        exact = recall_unrounded(array)
        if exact is array or (exact.dtype == np.float64 and not includes_floats):
            return array
        return place(_split(exact))._replace(rounded=array)

    return jax.tree.map(recall, data)
