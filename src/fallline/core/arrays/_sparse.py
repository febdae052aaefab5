"""Recognize the sparse matrices of SciPy, JAX and PyTorch, and convert between them. None is made dense."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING

import numpy as np
from jaxtyping import PyTree

if TYPE_CHECKING:
    from scipy.sparse import coo_array

__all__ = ["is_jax_sparse", "is_scipy_sparse", "is_sparse", "is_sparse_tensor", "to_scipy", "to_sparse_tensor"]


def is_scipy_sparse(node: object) -> bool:
    """Tell whether this is a sparse array or matrix of SciPy, without importing it."""
    library = sys.modules.get("scipy.sparse")
    return isinstance(node, (getattr(library, "sparray", ()), getattr(library, "spmatrix", ())))


def is_jax_sparse(node: object) -> bool:
    """Tell whether this is a `BCOO` or a `BCSR`."""
    library = sys.modules.get("jax.experimental.sparse")
    return isinstance(node, (getattr(library, "BCOO", ()), getattr(library, "BCSR", ())))


def is_sparse_tensor(node: PyTree) -> bool:
    """Tell whether this is a tensor in any of PyTorch's sparse layouts."""
    return hasattr(type(node), "to_sparse_coo") and str(node.layout).startswith("torch.sparse")


def is_sparse(node: object) -> bool:
    """Tell whether this is a sparse array of any of the three libraries."""
    return is_scipy_sparse(node) or is_jax_sparse(node) or is_sparse_tensor(node)


def to_scipy(matrix: PyTree) -> coo_array:
    """Convert a sparse array of any library to SciPy's coordinates. Counts and flags become floats."""
    from scipy.sparse import coo_array

    if is_scipy_sparse(matrix):
        entries = matrix.tocoo()
        values, coordinates = entries.data, entries.coords
    elif is_sparse_tensor(matrix):
        entries = matrix.detach().cpu().to_sparse_coo().coalesce()
        values = entries.values().float() if entries.element_size() < 4 else entries.values()
        coordinates = entries.indices().numpy()
    else:
        entries = matrix.to_bcoo() if hasattr(matrix, "to_bcoo") else matrix
        entries = entries.update_layout(n_batch=0, n_dense=0)
        indices = np.asarray(entries.indices)
        is_entry = np.all(indices < matrix.shape, axis=1)  # JAX pads with indices beyond the shape.
        values = np.asarray(entries.data)[is_entry]
        coordinates = indices[is_entry].T

    values = np.asarray(values)
    floats = values.astype(np.result_type(values.dtype, np.float32), copy=False)
    return coo_array((floats, tuple(coordinates)), shape=tuple(matrix.shape))


def to_sparse_tensor(matrix: PyTree, like: PyTree) -> PyTree:
    """Convert a sparse array to a COO tensor with the dtype and the device of the tensor `like`."""
    torch = sys.modules["torch"]
    entries = to_scipy(matrix)
    coordinates = like.new_tensor(np.stack(entries.coords), dtype=torch.int64)
    values = like.new_tensor(entries.data)
    is_sorted = getattr(matrix, "format", None) == "csr" and bool(matrix.has_canonical_format)
    tensor = torch.sparse_coo_tensor(coordinates, values, entries.shape, check_invariants=False, is_coalesced=is_sorted)
    return tensor.coalesce()
