"""Examples that stay outside JAX, such as those of a PyTorch `Dataset`. Solvers draw only their indices."""

from __future__ import annotations

import dataclasses
import math
import sys
from collections import UserDict

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..arrays import inputs
from ..arrays._exact_integers import remember_integers
from ..errors import InputError


class HostRows(eqx.Module):
    """The `indices` of examples, and `seeds` for a pass over them. The seed 0 turns dropout off.

    `dataset` holds the examples until a loss takes them over. An estimate of curvature needs `min_curvature_rows`.
    """

    indices: Array | np.ndarray
    seeds: Array | np.ndarray
    dataset: PyTree = eqx.field(static=True, default=None)
    min_curvature_rows: int = eqx.field(static=True, default=1)


def number_rows(shape: tuple[int, ...], dataset: PyTree = None) -> HostRows:
    """Return the rows 0, 1, 2, … in this shape, with dropout off."""
    return HostRows(np.arange(math.prod(shape), dtype=np.int32).reshape(shape), np.zeros(shape, np.int32), dataset)


def seed_rows(batch: PyTree, key: Array) -> PyTree:
    """Give sampled `HostRows` their seeds, so that all passes over this sample draw the same dropout masks."""
    if not isinstance(batch, HostRows):
        return batch
    seeds = jax.random.randint(jax.random.fold_in(key, 1), batch.seeds.shape, 1, np.iinfo(np.int32).max, jnp.int32)
    return dataclasses.replace(batch, seeds=seeds)


def _lists_examples(data: PyTree) -> bool:
    """Whether the data are a list of examples such as (input, label), whose tensors share no leading axis."""
    if not isinstance(data, list) or not all(isinstance(item, tuple | dict) for item in data):
        return False
    leaves = jax.tree.leaves(inputs.as_unrounded_arrays(data[:1], converts_pandas=False))
    lengths = {np.shape(leaf)[:1] for leaf in leaves}
    return any(map(sys.modules["torch"].is_tensor, leaves)) and (len(lengths) > 1 or () in lengths)


def convert_examples(argument: str, data: PyTree, *, keeps_float64: bool = False) -> PyTree:
    """Convert a problem's data to arrays, or a `Dataset` to `HostRows`. Tensors keep their precision.

    With `keeps_float64`, so do NumPy's arrays, which each run then rounds to its own.
    """
    torch = sys.modules.get("torch")
    if torch is None:
        return _convert_for_jax(data, keeps_float64)

    kinds = torch.utils.data
    if type(data) is kinds.TensorDataset:
        data = data.tensors
    elif isinstance(data, kinds.Dataset | kinds.DataLoader) or hasattr(data, "__getitems__") or _lists_examples(data):
        if isinstance(data, kinds.IterableDataset | kinds.DataLoader) or not hasattr(data, "__len__"):
            expected = "tensors, or a Dataset with a length and indices, such as loader.dataset"
            raise InputError(argument, got=type(data).__name__, expected=expected)
        return number_rows((len(data),), data)

    # A tokenizer returns a `UserDict`, which is no pytree.
    if any(isinstance(leaf, UserDict) for leaf in jax.tree.leaves(data)):
        data = jax.tree.map(lambda leaf: dict(leaf) if isinstance(leaf, UserDict) else leaf, data)
    has_tensors = any(map(torch.is_tensor, jax.tree.leaves(data)))
    return inputs.as_unrounded_arrays(data) if has_tensors else _convert_for_jax(data, keeps_float64)


def _convert_for_jax(data: PyTree, keeps_float64: bool) -> PyTree:
    """Convert data to arrays. Those that JAX cannot hold in its current precision become copies in floats."""

    def convert(leaf: PyTree) -> PyTree:
        return np.array(leaf, complex if np.iscomplexobj(leaf) else float) if inputs.needs_64_bits(leaf) else leaf

    exact = inputs.as_unrounded_arrays(data)
    arrays = jax.tree.map(convert, exact) if keeps_float64 else inputs.cast_to_run_precision(exact)
    remember_integers(arrays, exact)
    return arrays
