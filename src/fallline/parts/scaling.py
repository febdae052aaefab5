"""Centers and scales of columns in the user's units: to standardize inside a method, or to warn that they matter."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import cast

import numpy as np
from numpy.typing import ArrayLike

from ..core.arrays.inputs import detached
from ..core.errors import join_first_names, warn_user

__all__ = ["UNEVEN_RANGES", "ColumnScales", "column_names", "column_scales", "unscaled", "warn_if_unscaled"]

_WINSORIZING_DEVIATIONS = 5.0  # values are clipped so far from the median, which normal data hardly ever reach
_NORMAL_MAD = 1.4826  # the standard deviation of a normal distribution, in median absolute deviations
# The units of a large table show in a sample of its rows.
_SAMPLE_ENTRIES = 2**21
_MIN_SAMPLE_ROWS = 1000

_UNEVEN_SCALES = 30.0  # from this ratio on, a column hides another one, or its center hides its variation
UNEVEN_RANGES = 300.0  # the same for the ranges of columns: those of pixels differ by up to 255
# Pixels and ReLU features are many columns that rise from one floor, none of them far higher than the median one.
_MIN_FLOORED_COLUMNS = 16
_MAX_HEIGHT_RATIO = 10.0
_MAX_NAMED_COLUMNS = 4  # keeps a message on one line


@dataclasses.dataclass(frozen=True)
class ColumnScales:
    """A center and a positive scale for each column, in float64. `constant` marks the columns that do not vary."""

    center: np.ndarray
    scale: np.ndarray
    constant: np.ndarray

    def standardize(self, rows: ArrayLike) -> np.ndarray:
        """Return (rows − center) / scale in float64. Rounding to float32 is safe only afterwards."""
        return (np.asarray(rows, np.float64) - self.center) / self.scale

    def restore(self, rows: ArrayLike) -> np.ndarray:
        """Convert standardized rows back to the user's units."""
        return np.asarray(rows, np.float64) * self.scale + self.center


def column_scales(rows: ArrayLike) -> ColumnScales:
    """Return a robust center and scale of each column of an (n, d) table, and the mask of the constant columns.

    They are the mean and the standard deviation after winsorizing: values are clipped to a few robust standard
    deviations around the median, so that outliers dominate neither. A constant column has the magnitude of its value as
    its scale, or 1 if that is 0.
    """
    rows = np.asarray(rows, np.float64)
    median = np.median(rows, axis=0)
    deviations = np.abs(rows - median)
    is_constant = cast(np.ndarray, ~deviations.any(axis=0))

    # Take the median of the nonzero deviations, since in a column of counts most values may equal the median. A
    # constant column keeps its zeros.
    median_deviation = np.nanmedian(np.where((deviations > 0) | is_constant, deviations, np.nan), axis=0)
    limit = _WINSORIZING_DEVIATIONS * _NORMAL_MAD * median_deviation
    winsorized = np.clip(rows - median, -limit, limit)

    scale_if_constant = np.where(median == 0, 1.0, np.abs(median))
    scale = np.where(is_constant, scale_if_constant, winsorized.std(axis=0))
    return ColumnScales(center=median + winsorized.mean(axis=0), scale=scale, constant=is_constant)


def column_names(table: object, count: int) -> list[str]:
    """Return the quoted names of a data frame's columns, or "column 0", "column 1", … for an array."""
    names = getattr(table, "columns", None)
    if names is None:
        return [f"column {index}" for index in range(count)]
    return [repr(str(name)) for name in names]


def warn_if_unscaled(argument: str, table: ArrayLike, *, origin_matters: bool = False) -> tuple[str, ...]:
    """Warn where the units of a table's columns decide the answer of a method that has the option `standardize`.

    **Arguments:** `argument`, the table's name in the call; `table`, rows of numbers as the user gave them;
    `origin_matters`, whether the method also depends on where each column has its zero.

    **Returns:** the warnings that were given, for the result's `warnings`.
    """
    causes = unscaled(table, origin_matters=origin_matters)
    messages = tuple(f"{argument}: {cause}, which decides the answer; pass standardize=True" for cause in causes)
    for message in messages:
        warn_user(message)
    return messages


def unscaled(table: ArrayLike, *, origin_matters: bool = False) -> tuple[str, ...]:
    """Return clauses for a warning about the badly scaled columns of a table.

    One clause names the columns that vary far less than the widest column. With `origin_matters`, another clause names
    the columns whose values are far from 0. A large table is judged by a random sample of its rows.
    """
    rows = _sample_table(table)
    scales = column_scales(rows)
    names = column_names(table, scales.scale.size)
    varies = ~scales.constant
    deviations = scales.scale  # robust standard deviations

    # A column's deviation counts as tiny if another quantity is this many times larger. That quantity is either the
    # deviation of the widest column, or the column's own distance from 0.
    max_ratio = _UNEVEN_SCALES
    max_range_ratio = UNEVEN_RANGES
    clauses = []

    is_suspect = varies & ~find_intensities(rows)
    varies_too_little = is_suspect & (max_ratio * deviations < deviations.max(initial=0, where=varies))
    if varies_too_little.any():
        # A sparse column, which is mostly constant, has a small deviation even if its unit is fine. So do not report a
        # sparse column whose range is normal.
        ranges = np.ptp(rows, axis=0)
        is_sparse = np.mean(rows != np.median(rows, axis=0), axis=0) < 0.5
        has_small_range = max_range_ratio * ranges < ranges.max()
        is_only_sparse = is_sparse & ~has_small_range
        varies_too_little &= ~is_only_sparse
    if varies_too_little.any():
        widest = names[int(np.argmax(np.where(varies, deviations, 0)))]
        clauses.append(f"in these units {widest} varies far more than {_list_names(names, varies_too_little)}")

    is_far_from_origin = is_suspect & (np.abs(scales.center) > max_ratio * deviations)
    if origin_matters and is_far_from_origin.any():
        clauses.append(f"in these units the origin is far from the values of {_list_names(names, is_far_from_origin)}")
    return tuple(clauses)


def find_intensities(rows: np.ndarray) -> np.ndarray:
    """Mark the columns that share one unit as pixels or ReLU features do, even if they are seldom on or saturated."""
    varies = np.any(rows != rows[:1], axis=0)
    floor = rows.min(initial=np.inf)
    is_at_floor = rows == floor
    floored_count = np.sum(varies & is_at_floor.any(axis=0))
    if floored_count < max(_MIN_FLOORED_COLUMNS, varies.sum() / 2):
        return np.zeros_like(varies)

    heights = rows.max(axis=0) - floor
    has_even_heights = heights.max() <= _MAX_HEIGHT_RATIO * np.median(heights[varies])
    is_seldom_on = is_at_floor.mean(axis=0) > 0.5
    has_usual_height = _UNEVEN_SCALES * heights >= heights.max()
    return has_even_heights & (is_seldom_on | has_usual_height)


def _sample_table(table: ArrayLike) -> np.ndarray:
    """Return the rows of a table as a float64 matrix. A large table is reduced to a fixed random sample of its rows."""
    array = np.asarray(detached(table))
    rows = array.reshape(len(array), -1)
    sample_length = max(_SAMPLE_ENTRIES // max(rows.shape[1], 1), _MIN_SAMPLE_ROWS)
    if len(rows) <= sample_length:
        return np.asarray(rows, np.float64)
    indices = np.random.default_rng(0).choice(len(rows), sample_length, replace=False)
    return np.asarray(rows[np.sort(indices)], np.float64)


def _list_names(names: Sequence[str], mask: np.ndarray) -> str:
    """Join the first few of the names that the mask selects."""
    selected = [name for name, is_selected in zip(names, mask, strict=True) if is_selected]
    return join_first_names(selected, _MAX_NAMED_COLUMNS)
