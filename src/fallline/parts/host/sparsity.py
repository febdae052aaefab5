"""Sparse derivatives from a few products: `asdex` finds and colors the pattern, and is imported only then."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from ...core.tracing.sparsity_library import sparsity_library
from .matrices import Matrix

__all__ = ["Coloring", "detected"]


def detected(function: Callable[[Any], Any], x: np.ndarray) -> Matrix | None:
    """The pattern of the Jacobian of a JAX function at all points; None where its program cannot be read."""
    from scipy import sparse

    if (asdex := sparsity_library()) is None:
        return None
    try:
        found = asdex.jacobian_sparsity(function, x)
    except Exception:  # an operation that asdex does not know; errors of the function itself have shown before
        return None
    return sparse.csr_array((np.ones(found.nnz), (found.rows, found.cols)), shape=found.shape)


class Coloring:
    """Vectors whose products with a sparse matrix determine it.

    `seeds` are these vectors, as rows. They multiply the matrix from the right if `by_columns`, else from the left.
    """

    def __init__(self, pattern: Matrix, color: Callable[[Any], Any]):
        from scipy import sparse

        asdex = sparsity_library()
        self.pattern = sparse.csr_array(pattern)
        self.pattern.sum_duplicates()
        rows = np.repeat(np.arange(pattern.shape[0], dtype=np.int32), np.diff(self.pattern.indptr))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", asdex.DenseColoringWarning)
            colored = color(asdex.SparsityPattern(rows, self.pattern.indices.astype(np.int32), pattern.shape))
        self.by_columns = colored.mode != "rev"
        count = max(colored.num_colors, 1)
        self.seeds = (np.asarray(colored.colors) == np.arange(count)[:, None]).astype(np.float64)
        self._places = np.zeros(0, np.int64)
        if self.pattern.nnz:
            with jax.enable_x64(True):
                numbers = np.arange(count * pattern.shape[0 if self.by_columns else 1]).reshape(count, -1)
                self._places = np.asarray(jax.jit(lambda a: asdex.decompress_data(a, colored))(numbers))

    @staticmethod
    def of_jacobian(pattern: Matrix, *, by_columns: bool = False) -> Coloring:
        """The coloring of the columns, or of the rows if a row has more entries than any column and that is allowed.

        Only one is tried: beside a dense column, coloring the rows takes time quadratic in their number.
        """
        asdex = sparsity_library()
        in_column, in_row = ((pattern != 0).sum(axis=axis).max() for axis in (0, 1))
        mode = "fwd" if by_columns or in_row <= in_column else "rev"
        return Coloring(pattern, lambda found: asdex.jacobian_coloring_from_sparsity(found, mode=mode))

    @staticmethod
    def of_hessian(pattern: Matrix) -> Coloring:
        """The star coloring of a symmetric pattern."""
        asdex = sparsity_library()
        return Coloring(pattern + pattern.T, asdex.hessian_coloring_from_sparsity)

    def matrix(self, products: np.ndarray) -> Matrix:
        """The sparse matrix from its products with the seeds, as rows."""
        like = self.pattern
        data = np.asarray(products, np.float64).ravel()[self._places]
        return type(like)((data, like.indices, like.indptr), shape=like.shape)
