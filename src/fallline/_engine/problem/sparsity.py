"""Sparse derivatives from a few products: `asdex` finds and colors the pattern, and is imported only then.

A detected pattern can lack entries. So `VerifiedColoring` compares each matrix with one more exact product.
"""

from collections.abc import Callable
from typing import Any

import jax
import numpy as np

from ...core.arrays.memory import check_fits_in_memory
from ...core.running._job import check_interruption
from ...core.tracing.sparsity_library import import_asdex, watching_detection
from .matrices import Matrix

__all__ = [
    "DETECTION_SLOWDOWN",
    "MAX_DETECTION_WORK",
    "MAX_SPARSE_DENSITY",
    "Coloring",
    "Products",
    "VerifiedColoring",
    "detected",
]

MAX_SPARSE_DENSITY = 0.2  # fraction of nonzero entries above which dense linear algebra is faster

# Detection builds a Python set for each entry of each array. Work is counted in entries of compiled code.
_WORK_PER_INDEX_SET = 1500
_WORK_PER_INDEX = 100
DETECTION_SLOWDOWN = 3 * _WORK_PER_INDEX_SET  # beside one evaluation, since a gradient has three times its entries
MAX_DETECTION_WORK = 1e11  # some minutes, in which the sets fill about 10 GB

# units of rounding by which two products may differ: sums of derivatives run in different orders
_PRODUCT_ERROR_IN_EPSILONS = 1e3
_BYTES_PER_SPARSE_ENTRY = 48.0  # for a few copies of an entry with its index
_BLOCK_ENTRIES = 20_000_000  # of the exact rows that are in memory at once: 160 MB

Products = Callable[[np.ndarray], np.ndarray]
"""The exact products of a matrix with each row of the argument, as rows."""


def detected(function: Callable[[jax.Array], jax.Array], x: np.ndarray) -> Matrix | None:
    """Return the pattern of a JAX function's Jacobian at all points, or None if that is unknown or takes too long."""
    from scipy import sparse

    if (asdex := import_asdex()) is None:
        return None
    work = 0.0

    def count_work(index_sets: list[set[int]]) -> None:
        nonlocal work
        check_interruption()
        work += _WORK_PER_INDEX_SET * len(index_sets) + _WORK_PER_INDEX * sum(map(len, index_sets))
        if work > MAX_DETECTION_WORK:
            raise MemoryError

    try:
        with watching_detection(count_work):
            pattern = asdex.jacobian_sparsity(function, x)
    except Exception:  # also an operation that asdex does not know; errors of the function itself have shown before
        return None
    return sparse.csr_array((np.ones(pattern.nnz), (pattern.rows, pattern.cols)), shape=pattern.shape)


class Coloring:
    """Vectors whose products with a sparse matrix determine it.

    `seeds` are these vectors, as rows. They multiply the matrix from the right if `by_columns`, else from the left.
    `color` is a function of `asdex` that colors a pattern.
    """

    def __init__(self, pattern: Matrix, color: Callable[[Any], Any]):
        """Group (color) the columns or the rows of a sparsity `pattern`, so that few products determine the matrix.

        `color` is the function of the library asdex that chooses the colors.

        This sets `seeds`, which has the 0/1 vector of each color as a row. The products of a matrix with these vectors
        contain all entries of the matrix.
        """
        from scipy import sparse

        self.pattern = sparse.csr_array(pattern)
        self.pattern.sum_duplicates()
        num_rows, num_columns = pattern.shape

        entry_rows = np.repeat(np.arange(num_rows, dtype=np.int32), np.diff(self.pattern.indptr))
        entry_columns = self.pattern.indices.astype(np.int32)

        # asdex warns if it needs as many colors as there are rows or columns. Prevent the warning by adding an empty
        # row and an empty column, which need no further color.
        padded_shape = (num_rows + 1, num_columns + 1)
        asdex_coloring = color(import_asdex().SparsityPattern(entry_rows, entry_columns, padded_shape))
        self.by_columns = asdex_coloring.mode != "rev"  # "rev" is reverse mode, which colors the rows.
        num_colors = max(asdex_coloring.num_colors, 1)
        color_indices = np.asarray(asdex_coloring.colors)[:-1]  # without the extra row or column
        self.seeds = (color_indices == np.arange(num_colors)[:, None]).astype(np.float64)

        product_length = num_rows if self.by_columns else num_columns
        self._sources = self._locate_entries(asdex_coloring, num_colors, product_length)

    def _locate_entries(self, asdex_coloring: object, num_colors: int, product_length: int) -> np.ndarray:
        """Return the position of each stored entry of the matrix in the flattened products with the seeds.

        asdex copies each entry from its place in the products. So products that hold 0, 1, 2, … yield those places.
        """
        if not self.pattern.nnz:
            return np.zeros(0, np.int64)
        positions = np.arange(num_colors * product_length).reshape(num_colors, -1)
        padded_positions = np.pad(positions, ((0, 0), (0, 1)))  # asdex expects the extra row or column.
        with jax.enable_x64(True):
            decompress = jax.jit(lambda products: import_asdex().decompress_data(products, asdex_coloring))
            return np.asarray(decompress(padded_positions))

    @staticmethod
    def of_jacobian(pattern: Matrix, *, by_columns: bool = False) -> Coloring:
        """The coloring of the columns, or of the rows if a row has more entries than any column and that is allowed.

        Only one is tried: beside a dense column, coloring the rows takes time quadratic in their number.
        """
        asdex = import_asdex()
        in_column, in_row = ((pattern != 0).sum(axis=axis).max() for axis in (0, 1))
        mode = "fwd" if by_columns or in_row <= in_column else "rev"
        return Coloring(pattern, lambda sparsity: asdex.jacobian_coloring_from_sparsity(sparsity, mode=mode))

    @staticmethod
    def of_hessian(pattern: Matrix) -> Coloring:
        """The star coloring of a symmetric pattern."""
        asdex = import_asdex()
        return Coloring(pattern + pattern.T, asdex.hessian_coloring_from_sparsity)

    def matrix(self, products: np.ndarray) -> Matrix:
        """The sparse matrix from its products with the seeds, as rows."""
        like = self.pattern
        data = np.asarray(products, np.float64).ravel()[self._sources]
        return type(like)((data, like.indices, like.indptr), shape=like.shape)


class VerifiedColoring:
    """A coloring of a detected pattern, whose every matrix is compared with an exact product with a random vector.

    A missing entry spoils the product in its own row, or column, with probability 1. Those rows are then computed
    exactly, one product each, and their entries join the pattern.
    """

    def __init__(self, coloring: Coloring, eps: float, *, is_symmetric: bool):
        self._is_symmetric = is_symmetric
        self._tolerance = _PRODUCT_ERROR_IN_EPSILONS * eps
        self._set_coloring(coloring)

    def _set_coloring(self, coloring: Coloring) -> None:
        """Adopt a coloring, and append the random vector to its seeds."""
        random = np.random.default_rng(0)
        length = coloring.seeds.shape[1]
        # No entry is near 0, and float32 holds them exactly.
        probe = (random.choice([-1, 1], length) * random.uniform(0.5, 1, length)).astype(np.float32)
        self.coloring = coloring
        self.by_columns = coloring.by_columns  # whether the seeds multiply the matrix from the right
        self.seeds = np.vstack([coloring.seeds, probe])

    def recover_matrix(self, products: np.ndarray, transposed_product: Products) -> Matrix:
        """Recover the sparse matrix from its `products` with the vectors in `self.seeds`, and repair wrong entries.

        The last of these vectors is random, and its exact product checks the recovered matrix. Rows that fail the check
        are computed exactly by `transposed_product`, which multiplies the matrix from the other side.
        """
        check_vector = self.seeds[-1]
        exact_product = products[-1]
        matrix = self.coloring.matrix(products[:-1])

        # If the rows were colored, the products are those of the transpose. "Rows" below are the rows of `operator`.
        operator = matrix if self.by_columns else matrix.T
        with np.errstate(invalid="ignore"):  # Infinite derivatives at a bound pass the check.
            errors = np.abs(operator @ check_vector - exact_product)
            term_sizes = abs(operator) @ np.abs(check_vector)
            wrong_rows = np.flatnonzero(errors > self._tolerance * term_sizes)
        if not wrong_rows.size:
            return matrix

        repaired_operator = _with_exact_rows(operator.tocsr(), wrong_rows, transposed_product)
        repaired_matrix = repaired_operator if self.by_columns else repaired_operator.T.tocsr()

        united_pattern = 1.0 * ((self.coloring.pattern + abs(repaired_matrix)) != 0)
        if united_pattern.nnz > self.coloring.pattern.nnz:
            # The old pattern has missed entries, so later products need a new coloring.
            self._set_coloring(
                Coloring.of_hessian(united_pattern) if self._is_symmetric else Coloring.of_jacobian(united_pattern)
            )
        else:
            # The pattern is right, so the errors come from cancellation. From now on, tolerate 10 times the largest
            # relative error, but at most 1e-8.
            relative_errors = errors[wrong_rows] / np.maximum(term_sizes[wrong_rows], np.finfo(float).tiny)
            self._tolerance = max(self._tolerance, min(10 * float(relative_errors.max()), 1e-8))
        return repaired_matrix


def _with_exact_rows(operator: Matrix, rows: np.ndarray, transposed_product: Products) -> Matrix:
    """Return the sparse matrix `operator` with the rows of these indices replaced by those of the exact matrix A.

    `transposed_product(vectors)` returns `vectors @ A`, so unit vectors yield whole rows of A. The rows are computed
    in blocks that bound the memory. Raise an `InputError` if the result grows too large.
    """
    from scipy import sparse

    num_rows = operator.shape[0]

    # Zero the wrong rows, and then add the exact ones in their places.
    is_correct = ~np.isin(np.arange(num_rows), rows)
    result = sparse.diags_array(1.0 * is_correct) @ operator
    block_size = min(len(rows), max(1, _BLOCK_ENTRIES // max(operator.shape)))
    for first in range(0, len(rows), block_size):
        block = rows[first : first + block_size]
        unit_vectors = sparse.csr_array(
            (np.ones(len(block)), (np.arange(len(block)), block)), shape=(len(block), num_rows)
        )
        exact_rows = sparse.csr_array(transposed_product(unit_vectors.toarray()))
        result = result + unit_vectors.T @ exact_rows

        needed_bytes = _BYTES_PER_SPARSE_ENTRY * result.nnz
        check_fits_in_memory("x0", f"derivatives with {result.nnz} entries", needed_bytes, "fewer variables")
    return sparse.csr_array(result)
