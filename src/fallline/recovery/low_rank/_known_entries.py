"""The known entries of a matrix, and statistics of their values."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Int
from scipy import sparse

from ...parts._threads import map_in_threads, one_blas_thread

__all__ = ["KnownEntries", "column_means", "residual_structure_ratio"]

_BLOCK_SIZE = 2**18  # numbers in a temporary array
_NORM_BLOCK_WIDTH = 11  # vectors in the subspace iteration for a spectral norm: one, and ten more for fast convergence
_NORM_ITERATIONS = 4  # as many as `truncated_svd` takes


class KnownEntries(NamedTuple):
    """The known entries of a matrix."""

    rows: Int[np.ndarray, " m"]
    columns: Int[np.ndarray, " m"]
    values: Float[np.ndarray, " m"]
    shape: tuple[int, int]

    @classmethod
    def from_table(cls, table: Float[np.ndarray, "n1 n2"]) -> KnownEntries:
        """Return the entries of a dense matrix that are not NaN, sorted by rows."""
        rows, columns = np.nonzero(~np.isnan(table))
        return cls(rows, columns, table[rows, columns], (table.shape[0], table.shape[1]))

    @property
    def is_dense(self) -> bool:
        """Whether so many entries are known that dense products are the faster ones."""
        return 4 * len(self.values) > self.shape[0] * self.shape[1]

    def subset(self, chosen: np.ndarray) -> KnownEntries:
        """Return the entries that a mask or an array of indices selects."""
        return KnownEntries(self.rows[chosen], self.columns[chosen], self.values[chosen], self.shape)

    def to_sparse_matrix(self, values: np.ndarray) -> sparse.csr_array:
        """Return the sparse matrix with `values` at the known entries."""
        return sparse.csr_array((values, (self.rows, self.columns)), self.shape)

    def to_dense_table(self) -> Float[np.ndarray, "n1 n2"]:
        """Return the dense matrix, with NaN for the missing entries."""
        table = np.full(self.shape, np.nan)
        table[self.rows, self.columns] = self.values
        return table

    def product_at_entries(self, left: np.ndarray, right: np.ndarray) -> Float[np.ndarray, " m"]:
        """Return the product left rightᵀ at the known entries."""
        if self.is_dense:
            return (left @ right.T)[self.rows, self.columns]
        block_length = max(_BLOCK_SIZE // max(left.shape[1], 1), 1)
        left = np.ascontiguousarray(left)
        right = np.ascontiguousarray(right)
        products = []
        for first in range(0, max(len(self.rows), 1), block_length):
            block = slice(first, first + block_length)
            products.append(np.einsum("mr,mr->m", left.take(self.rows[block], 0), right.take(self.columns[block], 0)))
        return np.concatenate(products)

    def count_entries(self) -> tuple[Int[np.ndarray, " n1"], Int[np.ndarray, " n2"]]:
        """Return the number of known entries in each row, and in each column."""
        return np.bincount(self.rows, minlength=self.shape[0]), np.bincount(self.columns, minlength=self.shape[1])


def column_means(known: KnownEntries) -> Float[np.ndarray, " n2"]:
    """Estimate the mean of each column, shrunk toward the overall mean as in a one-way random-effects model."""
    counts = np.bincount(known.columns, minlength=known.shape[1])
    overall_mean = known.values.mean()
    offsets = np.bincount(known.columns, known.values - overall_mean, len(counts)) / np.maximum(counts, 1)
    residuals = known.values - overall_mean - offsets[known.columns]

    # The variances within columns, and between their true means.
    column_count = np.count_nonzero(counts)
    within = residuals @ residuals / max(len(residuals) - column_count, 1)
    between = max(np.mean(offsets[known.columns] ** 2) - within * column_count / len(residuals), 0.0)
    reliability = counts * between / np.maximum(counts * between + within, 1e-300)
    return overall_mean + offsets * reliability


def residual_structure_ratio(known: KnownEntries, residuals: np.ndarray, rng: np.random.Generator) -> float:
    """Measure how much low-rank structure the residuals have, as a ratio that is about 1 for pure noise.

    The ratio is ‖R‖₂ / ‖R with random signs‖₂ for the sparse matrix R of residuals. Random signs destroy any structure,
    but keep the sizes of the entries.
    """
    random_signs = rng.choice([-1.0, 1.0], len(residuals))

    # Dividing by the largest residual keeps all values within the range of float32.
    unit = np.max(np.abs(residuals)) or 1.0

    def compute_spectral_norm(values_and_start: tuple[np.ndarray, np.ndarray]) -> float:
        """Estimate the spectral norm of the matrix with these values, by subspace iteration from a start block."""
        values, basis = values_and_start
        matrix = known.to_sparse_matrix((values / unit).astype(np.float32))
        for _ in range(_NORM_ITERATIONS):
            basis, _ = np.linalg.qr(matrix.T @ (matrix @ basis))
        image = matrix @ basis
        return np.sqrt(np.linalg.eigvalsh(image.T @ image)[-1])

    # Estimate both norms in parallel, each from its own random block of vectors with one row for each matrix column.
    start_blocks = rng.standard_normal((2, known.shape[1], min(*known.shape, _NORM_BLOCK_WIDTH))).astype(np.float32)
    both_tasks = zip((residuals, random_signs * residuals), start_blocks, strict=True)
    with one_blas_thread():
        norm, norm_of_noise = map_in_threads(compute_spectral_norm, both_tasks)
    return float(norm / norm_of_noise)
