"""Rescaling of columns, for methods that compare rows by distance or direction but have no unit of their own.

Columns that share a unit, such as pixels or a network's features, stay as they are: their sizes carry information.
"""

from __future__ import annotations

import dataclasses

import numpy as np
from numpy.typing import ArrayLike

from .scaling import UNEVEN_RANGES, column_names, column_scales

__all__ = ["Balance", "balance", "outlier_warnings"]

# In robust standard deviations from the center. A column with a value that even heavy tails rarely reach is clipped.
_OUTLIER_DEVIATIONS = 50.0
_CLIPPED_DEVIATIONS = 5.0

# Columns count as having different units if their deviations, or their centers in deviations, differ so much.
_UNEVEN_DEVIATIONS = 10.0
_DISTANT_CENTERS = 30.0

_MAX_STANDARDIZED_RANGE = 10  # in deviations, so that the rare values of a sparse column do not become huge
_ROUNDING_RANGE = 1e-13  # relative to its center, a column with a smaller range differs only by rounding


@dataclasses.dataclass(frozen=True)
class Balance:
    """The map from rows to (rows − center) · stretch, in float64. The widest column has the stretch 1.

    It first clips the values to between `low` and `high`, which are infinite for a column that had no outliers.
    """

    center: np.ndarray
    stretch: np.ndarray
    low: np.ndarray
    high: np.ndarray

    def __call__(self, rows: ArrayLike) -> np.ndarray:
        clipped = np.clip(np.asarray(rows, np.float64), self.low, self.high)
        return (clipped - self.center) * self.stretch


def balance(rows: ArrayLike, standardize: bool | None = None) -> Balance:
    """Measure how to clip, center and stretch the columns of an (n, d) table so that they are comparable.

    Only a column with an extreme outlier is clipped. With `standardize=True`, each column is stretched to the standard
    deviation of the widest column. With None, the columns are stretched only if their units seem to differ.

    **Returns:** a function that applies this transformation to rows.
    """
    table = np.asarray(rows, np.float64)

    # Get each column's robust center and robust standard deviation (`scale`).
    robust_stats = column_scales(table)

    # A sparse column has the same value, its median, in most rows.
    fraction_off_median = np.mean(table != np.median(table, axis=0), axis=0)
    low, high = _find_clipping_bounds(table, robust_stats.center, robust_stats.scale, fraction_off_median)
    clipped = np.clip(table, low, high)

    # A sparse column has a tiny standard deviation, and dividing by it would make the rare values huge. So the
    # deviation counts as at least a fixed fraction of the column's range.
    ranges = np.ptp(clipped, axis=0)
    standard_deviations = np.maximum(clipped.std(axis=0), ranges / _MAX_STANDARDIZED_RANGE)
    varies = ranges > _ROUNDING_RANGE * np.abs(robust_stats.center)  # Smaller ranges are rounding errors.
    if standardize is None and varies.any():
        is_dense = fraction_off_median > 0.5
        standardize = _have_different_units(robust_stats.center, ranges, standard_deviations, varies, is_dense=is_dense)

    stretch_factors = np.ones(clipped.shape[1])
    if standardize and varies.any():
        stretch_factors[varies] = standard_deviations.max() / standard_deviations[varies]
    return Balance(center=clipped.mean(axis=0), stretch=stretch_factors, low=low, high=high)


def _find_clipping_bounds(
    table: np.ndarray, center: np.ndarray, scale: np.ndarray, fraction_off_median: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return a lower and an upper bound for each column. They are infinite unless the column has an extreme outlier.

    In a sparse column, most values equal the median. The column's `scale` is therefore converted to the deviation of
    the remaining values, so that a rare value does not count as an outlier.
    """
    typical_deviation = scale / np.sqrt(np.where(fraction_off_median > 0, fraction_off_median, 1))
    has_outlier = (np.abs(table - center) > _OUTLIER_DEVIATIONS * typical_deviation).any(axis=0)
    max_distance = np.where(has_outlier, _CLIPPED_DEVIATIONS * typical_deviation, np.inf)
    return center - max_distance, center + max_distance


def _have_different_units(
    centers: np.ndarray, ranges: np.ndarray, deviations: np.ndarray, varies: np.ndarray, is_dense: np.ndarray
) -> bool:
    """Guess whether the varying columns have different units. The deviations of sparse columns say little about it."""
    has_uneven_ranges = ranges.max() > UNEVEN_RANGES * ranges[varies].min()
    dense = deviations[varies & is_dense]
    has_uneven_deviations = dense.max(initial=0) > _UNEVEN_DEVIATIONS * dense.min(initial=np.inf)
    has_distant_centers = np.ptp(centers[varies]) > _DISTANT_CENTERS * deviations.max()  # a year beside a length
    return bool(has_uneven_ranges or has_uneven_deviations or has_distant_centers)


def outlier_warnings(argument: str, rows: ArrayLike, table: object = None) -> tuple[str, ...]:
    """Return a warning if outliers dominate the standard deviation of a column. `table` may have the columns' names."""
    rows = np.asarray(rows, np.float64)
    scales = column_scales(rows)
    is_dominated = ~scales.constant & (rows.std(axis=0) > _UNEVEN_DEVIATIONS * scales.scale)
    if not is_dominated.any():
        return ()
    name = column_names(table, rows.shape[1])[int(is_dominated.argmax())]
    return (f"{argument}: outliers in {name} hide its other values. Clip or transform it",)
