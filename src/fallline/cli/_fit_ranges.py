"""`--range`: the rows of a fit whose input lies between two values."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

import numpy as np

from ..core.errors import InputError
from ..data.table import Table

__all__ = ["ColumnRange", "mask_rows_in_ranges", "read_ranges"]

_EXPECTED_FORMAT = "FROM:TO such as 0:10, :10 or t=2:, or FROM..TO for dates and times"


class ColumnRange(NamedTuple):
    """A column, and the ends of an interval as they were typed; empty for an open end."""

    column: str
    low: str
    high: str


def read_ranges(items: Sequence[str], table: Table, inputs: Sequence[str]) -> list[ColumnRange]:
    """Parse the items of `--range`, such as `t=0:10`. Without a name, the column is the only one of the `inputs`."""
    ranges = []
    for item in items:
        name, _, interval = item.rpartition("=")
        endpoints = interval.split(".." if ".." in interval else ":")
        if len(endpoints) != 2 or not any(endpoints):
            raise InputError("--range", got=repr(item), expected=_EXPECTED_FORMAT)
        if not name and len(inputs) != 1:
            example = f"{inputs[0] if inputs else 'x'}={interval}"
            raise InputError("--range", got=repr(item), expected=f"the name of its column in front, such as {example}")

        column = table.resolve_column_name(name.strip(), "--range") if name else inputs[0]
        ranges.append(ColumnRange(column, low=endpoints[0].strip(), high=endpoints[1].strip()))
    return ranges


def mask_rows_in_ranges(
    ranges: Sequence[ColumnRange], values: Mapping[str, np.ndarray], parse_time: Callable[[str], float] | None
) -> np.ndarray:
    """Return a mask of the rows that lie within the ranges of `--range`, endpoints included.

    Several ranges for one column are joined by "or". The conditions on different columns are joined by "and".

    `values` holds the columns as numbers. `parse_time` converts an endpoint that is a date or a time to such a number.
    It is None if no column has dates.
    """
    masks: dict[str, np.ndarray] = {}
    for column, low_text, high_text in ranges:
        low = _parse_endpoint(low_text, parse_time) if low_text else -math.inf
        high = _parse_endpoint(high_text, parse_time) if high_text else math.inf
        if low > high:
            raise InputError("--range", got=f"{low_text}:{high_text}", expected="the lower end first")
        is_in_range = (low <= values[column]) & (values[column] <= high)
        masks[column] = masks.get(column, False) | is_in_range

    is_selected = np.all(list(masks.values()), axis=0)
    if not is_selected.any():
        # The error says that the range contains no row, and shows the interval that the data of each column cover.
        spans = ", ".join(f"{name} is from {values[name].min():g} to {values[name].max():g}" for name in masks)
        raise InputError("--range", got="one without any row", expected=f"one that meets the data: {spans}")
    return is_selected


def _parse_endpoint(text: str, parse_time: Callable[[str], float] | None) -> float:
    """Read an endpoint of a range as a number, or else as a date or a time if the data have such a column."""
    try:
        value = float(text)
    except ValueError:
        value = math.nan if parse_time is None else parse_time(text)
    if math.isnan(value):
        raise InputError("--range", got=repr(text), expected=_EXPECTED_FORMAT)
    return value
