"""The two passes of robust PCA over a matrix: one marks the gross errors of a fit, and one refits without them.

Both work in float64 on blocks of rows, and keep nothing of the matrix's size but the mask of the errors.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float

from ...parts._threads import map_in_threads
from ._regressions import Ridges, form_normal_equations, orthonormalize, solve_rows, unpack_triangles

__all__ = [
    "OUTLIER_CUTOFF",
    "OUTLIER_WEIGHT",
    "Mask",
    "Matrix",
    "ScaledMatrix",
    "line_quantiles",
    "mark_gross_errors",
    "refit_factors",
    "weigh_entries",
]

Matrix = Float[np.ndarray, "n1 n2"]
Mask = Bool[np.ndarray, "n1 n2"]

OUTLIER_CUTOFF = 4.5  # median absolute residuals: three standard deviations of normal noise
OUTLIER_WEIGHT = 0.02  # weight that ties an error to the present fit; it keeps the regressions of short rows regular
_SAMPLE_SIZE = 512  # entries of a line that tell its median, to about 5%
_COUNT_TOLERANCE = 1e-6  # a count that exceeds an integer only by rounding errors is not rounded up
_BLOCK_SIZE = 2**16  # entries, whose temporary arrays stay in the processor's cache
_MIN_BLOCK_ROWS = 16  # with fewer, the sums for the columns would cost more than the block


class ScaledMatrix(NamedTuple):
    """The matrix `y / unit`, whose typical entry is 1. It is 0 where it is not observed; a mask of None means all."""

    y: Matrix
    is_observed: Mask | None
    unit: float = 1.0

    @property
    def T(self) -> ScaledMatrix:
        return ScaledMatrix(self.y.T, None if self.is_observed is None else self.is_observed.T, self.unit)

    def at(self, rows: slice | np.ndarray) -> ScaledMatrix:
        return ScaledMatrix(self.y[rows], None if self.is_observed is None else self.is_observed[rows], self.unit)

    def read(self) -> Matrix:
        """Return a scaled copy in float64."""
        return np.multiply(self.y, 1 / self.unit, dtype=np.float64, order="C")

    def compute_residuals(self, left: Matrix, right: Matrix) -> Matrix:
        residuals = self.read()
        residuals -= left @ right.T
        if self.is_observed is not None:
            residuals *= self.is_observed
        return residuals

    def list_blocks(self) -> list[slice]:
        length = max(_BLOCK_SIZE // self.y.shape[1], _MIN_BLOCK_ROWS)
        return [slice(start, start + length) for start in range(0, len(self.y), length)]


def mark_gross_errors(
    data: ScaledMatrix, left: Matrix, right: Matrix, fraction: float | None, floor: float
) -> tuple[Mask, float, float]:
    """Mark the residuals that stand out in their row and in their column, and are above `floor`.

    These are among the largest `fraction` of both, or without a fraction, far above the medians of both. Return their
    mask, the norm of the other residuals, and the norm of the gradient of half its square.
    """
    cutoff = OUTLIER_CUTOFF if fraction is None else 1.0
    sample = _sample_line(len(left), data.is_observed, fraction)
    columns = data.at(sample).T

    def find_column_quantiles(block: slice) -> np.ndarray:
        part = columns.at(block)
        return line_quantiles(np.abs(part.compute_residuals(right[block], left[sample])), part.is_observed, 1, fraction)

    column_quantiles = np.concatenate(list(map_in_threads(find_column_quantiles, columns.list_blocks())))
    column_limits = np.maximum(cutoff * column_quantiles.T, floor)
    is_error = np.empty(data.y.shape, bool)
    left_gradient = np.empty_like(left)

    def mark_block(block: slice) -> tuple[float, Matrix]:
        part = data.at(block)
        residuals = part.compute_residuals(left[block], right)
        sizes = np.abs(residuals)
        row_limits = cutoff * line_quantiles(sizes, part.is_observed, 1, fraction)
        is_error[block] = (sizes > row_limits) & (sizes > column_limits)
        np.copyto(residuals, 0.0, where=is_error[block])
        left_gradient[block] = residuals @ right
        return float(np.vdot(residuals, residuals)), residuals.T @ left[block]

    squared_norm = 0.0
    right_gradient = np.zeros_like(right)
    for block_squares, block_gradient in map_in_threads(mark_block, data.list_blocks()):
        squared_norm += block_squares
        right_gradient += block_gradient
    return is_error, math.sqrt(squared_norm), math.hypot(np.linalg.norm(left_gradient), np.linalg.norm(right_gradient))


def refit_factors(
    data: ScaledMatrix, left: Matrix, right: Matrix, is_error: Mask, ridges: Ridges = 0.0
) -> tuple[Matrix, Matrix]:
    """Solve for each factor in turn by least squares. `ridges` are as for `solve_weighted_rows`."""
    basis, to_left = orthonormalize(right)
    coefficients = np.empty_like(left)

    def refit_block(block: slice) -> tuple[Matrix, Matrix]:
        """Fit these rows, and return their part of the columns' normal equations."""
        weights, targets = weigh_entries(data.at(block), left[block], right, is_error[block])
        coefficients[block] = solve_rows(*form_normal_equations(weights, targets, basis), ridges)
        return form_normal_equations(weights.T, targets.T, coefficients[block])

    parts = map_in_threads(refit_block, data.list_blocks())
    grams, targets = next(parts)
    for block_grams, block_targets in parts:
        grams += block_grams
        targets += block_targets

    # The ridges refer to an orthonormal basis of the new left factor, which is known only after the pass.
    new_left = coefficients @ to_left
    _, to_right = orthonormalize(new_left)
    change = to_left @ to_right.T
    i, j = np.tril_indices(len(change))
    grams = (change.T @ unpack_triangles(grams, len(change)) @ change)[:, i, j]
    return new_left, solve_rows(grams, targets @ change, ridges) @ to_right


def weigh_entries(data: ScaledMatrix, left: Matrix, right: Matrix, is_error: Mask) -> tuple[Matrix, Matrix]:
    """Return the weights and the weighted targets of the next regressions, in which the fit replaces gross errors."""
    weights = np.ones(is_error.shape) if data.is_observed is None else data.is_observed.astype(float, order="C")
    targets = data.read()
    positions = np.flatnonzero(is_error)
    weights.put(positions, OUTLIER_WEIGHT)
    targets.put(positions, OUTLIER_WEIGHT * (left @ right.T).take(positions))
    return weights, targets


def _sample_line(length: int, is_observed: Mask | None, fraction: float | None) -> slice | np.ndarray:
    """Return the positions in a row or column from which its quantile is computed."""
    if fraction is None and is_observed is None and length > 2 * _SAMPLE_SIZE:
        return np.sort(np.random.default_rng(0).choice(length, _SAMPLE_SIZE, replace=False))
    return slice(None)


def line_quantiles(
    magnitudes: np.ndarray, is_observed: Mask | None, axis: int, fraction: float | None = None
) -> np.ndarray:
    """Return the median, or an upper quantile, of each column (axis 0) or each row (axis 1) of `magnitudes`.

    `fraction` is the fraction of entries above the result: 0.1 gives the 90% quantile. None gives the median, which for
    long, fully observed rows or columns comes from a sample. Only the entries marked in `is_observed` count, or all if
    that is None. A row or column without entries gives 0.

    The result keeps the reduced axis, with the length 1.
    """
    # From here on, each row of `lines` is one of the rows or columns to reduce.
    lines = magnitudes if axis == 1 else magnitudes.T
    lines = lines[:, _sample_line(lines.shape[1], is_observed, fraction)]
    line_length = lines.shape[1]
    last_position = line_length - 1

    # Count the observed entries of each line. If all are observed, one count holds for all lines.
    counts = np.array([line_length]) if is_observed is None else np.maximum(is_observed.sum(axis=axis), 1)

    # In a sorted line, the quantile is followed by the entries above it.
    positions = last_position - _count_entries_above(counts, fraction)

    # If all entries are seen, all lines share one position, and a partial sort suffices.
    if is_observed is None:
        partitioned = np.partition(np.ascontiguousarray(lines), positions[0], axis=1)
        return np.expand_dims(partitioned[:, positions[0]], axis)

    # Unseen entries become −∞, so that they sort to the front and do not shift a position counted from the end.
    ascending = np.sort(np.where(is_observed if axis == 1 else is_observed.T, lines, -np.inf), axis=1)
    quantiles = ascending[np.arange(len(lines)), positions]
    return np.expand_dims(np.where(np.isfinite(quantiles), quantiles, 0), axis)


def _count_entries_above(counts: np.ndarray, fraction: float | None) -> np.ndarray:
    """Return how many of `counts` entries lie above their median, or how many make up the top `fraction` of them.

    The fraction is rounded up to whole entries, but at least one entry remains to serve as the quantile.
    """
    if fraction is None:
        return (counts - 1) // 2
    rounded_up = np.ceil(fraction * counts - _COUNT_TOLERANCE).astype(int)
    return np.minimum(rounded_up, counts - 1)
