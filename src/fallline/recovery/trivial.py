"""The misfit of an answer beside that of the trivial one: the mean of the data, or of each column of a matrix.

Relative to the data themselves, any answer that gets a large mean right has a small misfit.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

__all__ = ["BesideMean", "compare_with_data_mean"]

# Data above this multiple of the geometric mean may hide the misfit of the rest, if they are at most this fraction.
_HUGE_FACTOR = 1e3
_MAX_HUGE_FRACTION = 0.02
_MIN_ENTRIES = 4  # a column with fewer entries is compared with 0 instead of its mean
_CONSTANT_FACTOR = 64  # a column is constant if it varies by less than an eighth of an epsilon; this is 8²


class BesideMean(NamedTuple):
    """A comparison of an answer with the mean of the data.

    `baseline` is the misfit of the mean, relative to the data. `misfit_ratio` is the answer's misfit divided by that of
    the mean. For a matrix, `misfit_ratio` is at least that of the median column, so that large columns do not hide the
    others. It is also at least what it would be without a few huge data. Data that do not vary are compared with 0.
    """

    baseline: Float[Array | np.ndarray, ""]
    misfit_ratio: Float[Array | np.ndarray, ""]


def compare_with_data_mean(
    residuals: Array | np.ndarray, y: Array | np.ndarray, is_included: Any = True, columns: Any = 0, count: int = 1
) -> BesideMean:
    """Compare the `residuals` of a fit with those of a trivial fit, which predicts the mean of the data `y`.

    NumPy arrays are compared on the host.

    **Arguments:**
    - `is_included`: a mask of the data that count, or True for all.
    - `columns`: for entries of a matrix, the column index of each entry. Each column then has its own mean.
    - `count`: the number of columns.

    **Returns:** ‖y − mean‖ / ‖y‖, and the ratio ‖residuals‖ / ‖y − mean‖. A few huge values could hide a poor fit of
    the rest. So the ratio is also computed without them, and the larger ratio is returned.
    """
    xp: Any = np if isinstance(residuals, np.ndarray) else jnp

    # A datum is huge if it is far above the geometric mean of the magnitudes.
    is_nonzero = is_included & (y != 0)
    log_sizes = xp.log(xp.where(is_nonzero, xp.abs(y), 1))
    mean_log_size = xp.sum(log_sizes) / xp.maximum(xp.sum(is_nonzero), 1)
    is_huge = is_nonzero & (log_sizes > mean_log_size + math.log(_HUGE_FACTOR))

    # If many data are that large, they are ordinary, and none counts as huge.
    is_huge &= xp.sum(is_huge) <= _MAX_HUGE_FRACTION * xp.sum(is_nonzero)

    def compare(mask: Array | np.ndarray) -> BesideMean:
        return _compare_with_means(xp, residuals, y, mask, columns, column_count=count)

    if xp is np:
        misfit_of_mean, ratio = compare(is_included)
        if not is_huge.any():
            return BesideMean(misfit_of_mean, ratio)
        _, ratio_without_huge = compare(is_included & ~is_huge)
        return BesideMean(misfit_of_mean, xp.maximum(ratio, ratio_without_huge))

    # In JAX, both comparisons are stacked so that they share compiled code. The first is that with all data.
    masks = jnp.stack([jnp.broadcast_to(is_included, y.shape), is_included & ~is_huge])
    misfits_of_mean, ratios = jax.lax.map(compare, masks)
    return BesideMean(misfits_of_mean[0], jnp.max(ratios))


def _compare_with_means(
    xp: Any, residuals: PyTree, y: PyTree, is_kept: PyTree, columns: PyTree, column_count: int
) -> BesideMean:
    """Return ‖y − means‖ / ‖y‖ and the ratio ‖residuals‖ / ‖y − means‖, where each column of the data has its mean.

    `xp` is `numpy` or `jax.numpy`. `columns` holds the column index of each datum in `y`. The mask `is_kept` selects
    the data that count.

    The ratio is computed over all data and for each column. The larger of the overall ratio and the median of the
    columns' ratios is returned, so that large columns do not hide the others.
    """
    # Flatten all arrays, and set the data that do not count to 0.
    is_kept = xp.broadcast_to(is_kept, y.shape).ravel()
    columns = xp.broadcast_to(columns, y.shape).ravel()
    largest = xp.max(xp.where(is_kept, xp.abs(y).ravel(), 0))
    unit = xp.where(largest > 0, largest, 1)  # prevents overflow in float32 for data in extreme units
    residuals = xp.where(is_kept, residuals.ravel() / unit, 0)
    y = xp.where(is_kept, y.ravel() / unit, 0)

    def sum_by_column(values: PyTree) -> PyTree:
        if column_count == 1:
            return xp.sum(values)[None]
        if xp is np:
            return np.bincount(columns, values, column_count)
        return jax.ops.segment_sum(values, columns, column_count)

    def sum_squares(values: PyTree) -> PyTree:
        return sum_by_column(xp.real(values) ** 2 + xp.imag(values) ** 2 if xp.iscomplexobj(values) else values**2)

    def divide(numerator: PyTree, denominator: PyTree, fallback: float) -> PyTree:
        """Return the quotient, or `fallback` where the denominator is not positive."""
        return xp.where(denominator > 0, numerator / xp.where(denominator > 0, denominator, 1), fallback)

    # Center each column.
    entry_counts = sum_by_column(is_kept.astype(xp.int32))
    centered = y
    for _ in range(2):  # the second pass removes the rounding error of the first
        means = sum_by_column(centered) / xp.maximum(entry_counts, 1)
        centered = xp.where(is_kept, centered - means[columns], 0)

    # For each column, sum the squares of the answer's residuals, of the data, and of the centered data.
    residual_squares = sum_squares(residuals)
    data_squares = sum_squares(y)
    centered_squares = sum_squares(centered)

    # The trivial fit predicts a column's mean. It predicts 0 instead if the column is short, or constant up to
    # rounding.
    rounding_squares = jnp.finfo(residuals.dtype).eps ** 2 * data_squares / _CONSTANT_FACTOR
    uses_mean = (centered_squares > rounding_squares) & (entry_counts >= _MIN_ENTRIES)
    trivial_squares = xp.where(uses_mean, centered_squares, data_squares)

    column_ratios = divide(residual_squares, trivial_squares, fallback=xp.nan)
    total_trivial_squares = xp.sum(trivial_squares)
    total_data_squares = xp.sum(data_squares)
    squared_ratio = divide(xp.sum(residual_squares), total_trivial_squares, fallback=0)

    # Columns without data have the ratio NaN, which the median skips. NumPy would warn if all ratios are NaN.
    is_all_nan_in_numpy = xp is np and not total_trivial_squares > 0
    if column_count > 1 and not is_all_nan_in_numpy:
        squared_ratio = xp.fmax(squared_ratio, xp.nanmedian(column_ratios))
    misfit_of_means = xp.sqrt(divide(total_trivial_squares, total_data_squares, fallback=1))
    return BesideMean(misfit_of_means, xp.sqrt(squared_ratio))
