"""Sparse matrices in `args`, for a function that computes in another library than theirs."""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable, Iterator

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays import inputs
from ..arrays._sparse import is_jax_sparse, is_scipy_sparse, is_sparse, is_sparse_tensor, to_scipy, to_sparse_tensor
from .problem import Objective

__all__ = ["list_traceable_forms", "with_sparse_tensors"]


def list_traceable_forms(args: tuple) -> Iterator[tuple]:
    """Yield `args` with JAX's `BCOO` for the matrices of SciPy and PyTorch, or nothing if they have none.

    The first form has the products of the original classes, and the second is for a function written for `BCOO`.
    """
    if not any(map(is_sparse, jax.tree.leaves(args))):
        return
    from jax.experimental.sparse import BCOO

    from ..arrays._scipy_bcoo import choose_bcoo_class

    def convert(leaf: PyTree, *, keeps_products: bool) -> PyTree:
        if not is_sparse(leaf):
            return leaf
        entries = to_scipy(leaf)
        values = inputs.cast_to_run_precision(entries.data)
        cls: PyTree = choose_bcoo_class(leaf) if keeps_products else BCOO
        return cls((values, np.stack(entries.coords, axis=1).astype(np.int32)), shape=entries.shape)

    for keeps_products in (True, False):
        yield jax.tree.map(functools.partial(convert, keeps_products=keeps_products), args)


def with_sparse_tensors(objective: Objective, get_parameter: Callable[[PyTree], PyTree]) -> Objective:
    """Return an objective in PyTorch that gets tensors if it fails on the SciPy or JAX matrices in its `args`.

    `get_parameter(point)` is the tensor whose dtype and device they get, as do the dense arrays beside them.
    """
    leaves, structure = jax.tree.flatten(objective.args, is_leaf=is_jax_sparse)
    if not any(is_scipy_sparse(leaf) or is_jax_sparse(leaf) for leaf in leaves):
        return objective
    args_by_dtype: dict[object, tuple] = {}

    def convert(leaf: PyTree, parameter: PyTree) -> PyTree:
        if is_sparse(leaf) and not is_sparse_tensor(leaf):
            return to_sparse_tensor(leaf, parameter)
        if not isinstance(leaf, np.ndarray | jax.Array) or leaf.dtype.kind not in "biuf":
            return leaf
        dtype = {"f": parameter.dtype, "b": bool}.get(leaf.dtype.kind, int)
        return parameter.new_tensor(np.array(leaf), dtype=dtype)

    @functools.wraps(objective.fn, updated=())
    def call(point: PyTree, *args: PyTree) -> PyTree:
        parameter = get_parameter(point)
        if parameter.dtype in args_by_dtype:
            return objective.fn(point, *args_by_dtype[parameter.dtype])
        try:
            result = objective.fn(point, *args)
        except Exception:  # Each library refuses the arrays of another in its own way.
            args = structure.unflatten(convert(leaf, parameter) for leaf in leaves)
            result = objective.fn(point, *args)
        args_by_dtype[parameter.dtype] = args
        return result

    converting = copy.copy(objective)
    object.__setattr__(converting, "fn", call)
    return converting
