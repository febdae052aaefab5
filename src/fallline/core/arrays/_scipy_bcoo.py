"""JAX's `BCOO` with the products of SciPy's sparse classes. It is imported at first use, which takes long."""

from __future__ import annotations

from collections.abc import Sequence

import jax
import jax.numpy as jnp
import scipy.sparse
from jax.experimental.sparse import BCOO
from jaxtyping import PyTree

__all__ = ["SparseArray", "SparseMatrix", "choose_bcoo_class"]


@jax.tree_util.register_pytree_node_class
class SparseArray(BCOO):
    """The stand-in for an array such as `csr_array`."""

    def dot(self, other: PyTree) -> PyTree:
        return self @ other

    def multiply(self, other: PyTree) -> PyTree:
        return self._keep_class(BCOO.__mul__(self, other))

    def transpose(self, axes: Sequence[int] | None = None) -> BCOO:
        return self._keep_class(super().transpose(axes))

    def __neg__(self) -> PyTree:
        return self.multiply(-1)

    def __getitem__(self, item: PyTree) -> PyTree:
        return self._keep_class(super().__getitem__(item))

    def _keep_class(self, result: PyTree) -> PyTree:
        return type(self)((result.data, result.indices), shape=result.shape) if isinstance(result, BCOO) else result


@jax.tree_util.register_pytree_node_class
class SparseMatrix(SparseArray):
    """The stand-in for a matrix such as `csr_matrix`, whose `*` is the matrix product."""

    def __mul__(self, other: PyTree) -> PyTree:
        return self @ other if jnp.ndim(other) else self.multiply(other)

    def __rmul__(self, other: PyTree) -> PyTree:
        return other @ self if jnp.ndim(other) else self.multiply(other)


def choose_bcoo_class(matrix: object) -> type[BCOO]:
    """Return the class whose products mean what those of a user's sparse matrix mean."""
    if isinstance(matrix, scipy.sparse.spmatrix):
        return SparseMatrix
    return SparseArray if scipy.sparse.issparse(matrix) else BCOO
