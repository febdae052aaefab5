"""The one reading of the many kinds of column and index in which pandas holds dates, periods and durations."""

from __future__ import annotations

import contextlib
import datetime
from typing import NamedTuple

import numpy as np
import pandas as pd

from .arrow import pa
from .dates import read_dates

__all__ = ["Times", "as_local_times", "read_times"]

_CLOCK_AND_OFFSET = r"^(.*\d:\d\d(?:[.,]\d+)?) ?(Z|[+-]\d\d(?::?\d\d)?)$"
_MONTH_AND_NUMBER = r"[A-Za-z]+\W*\d\d?"


class Times(NamedTuple):
    """Times as a `DatetimeIndex`, `PeriodIndex` or `TimedeltaIndex`, and as the local `clock` showed them.

    Times with different offsets from UTC name no zone. Their `stamps` get the offset of the latest one.
    """

    stamps: pd.Index
    clock: np.ndarray


def read_times(labels: pd.Series | pd.Index) -> Times | None:
    """Read a column or an index as times, with NaT for missing ones. Return None if it holds anything else.

    **Raises:** `AmbiguousError` for text in which day and month may be swapped.
    """
    if isinstance(labels, pd.MultiIndex) or labels.dtype.kind in "biufc":
        return None
    is_native = isinstance(labels.array, pd.arrays.DatetimeArray | pd.arrays.TimedeltaArray | pd.arrays.PeriodArray)
    if is_native:
        return _with_clock(pd.Index(labels.array))

    # Arrow's types and categories give the same objects as a column of Python's.
    cells = labels.astype(object).to_numpy(copy=True)
    is_missing = pd.isna(cells)
    known = cells[~is_missing]
    cells[is_missing] = None
    with contextlib.suppress(ValueError):  # Periods may differ in length, and pandas 2 holds only six centuries.
        match pd.api.types.infer_dtype(known):
            case "period":
                return _with_clock(pd.PeriodIndex(cells))
            case "interval":
                return read_times(pd.IntervalIndex(cells).left)
            case "timedelta" | "timedelta64":
                return _with_clock(pd.TimedeltaIndex(cells))
            case "date" | "datetime" | "datetime64" if len({str(getattr(cell, "tzinfo", None)) for cell in known}) == 1:
                return _with_clock(pd.DatetimeIndex(cells))
            case "date" | "datetime" | "string":
                return _read_texts(pd.Series(cells, dtype="string"))
            case _:
                pass
    return None


def as_local_times(index: pd.Index) -> np.ndarray:
    """Convert an index to NumPy's numbers, durations or dates, which have no time zone."""
    stamps = index.to_timestamp() if isinstance(index, pd.PeriodIndex) else index
    if isinstance(stamps, pd.DatetimeIndex):
        stamps = stamps.tz_localize(None)
    return np.asarray(stamps.as_unit("us") if isinstance(stamps, pd.DatetimeIndex | pd.TimedeltaIndex) else stamps)


def _with_clock(stamps: pd.Index) -> Times:
    return Times(stamps, as_local_times(stamps))


def _read_texts(texts: pd.Series) -> Times | None:
    """Read dates of which all or none end with an offset from UTC."""
    parts = texts.str.extract(_CLOCK_AND_OFFSET)
    offset_count = parts[1].count()
    if offset_count not in (0, texts.count()):
        return None
    clock = _parse_dates(parts[0] if offset_count else texts)
    if clock is None or not offset_count:
        return None if clock is None else _with_clock(clock)

    distinct = parts[1].dropna().unique()
    offset_by_text = {text: datetime.time.fromisoformat(f"00:00{text}").utcoffset() for text in distinct}
    offsets = pd.TimedeltaIndex([offset_by_text.get(text) for text in parts[1]])
    instants = (clock - offsets).tz_localize("UTC")
    zone = datetime.timezone(offset_by_text[parts[1].iloc[instants.argmax()]] or datetime.timedelta())
    return Times(instants.tz_convert(zone), as_local_times(clock))


def _parse_dates(texts: pd.Series) -> pd.DatetimeIndex | None:
    """Read texts in ISO 8601, or else as the dates of a file are read. Return None unless all are dates."""
    with contextlib.suppress(ValueError):
        return pd.DatetimeIndex(pd.to_datetime(texts, format="ISO8601"))
    dates = read_dates(pa.chunked_array([texts.to_numpy(object, na_value=None)], pa.string()), order=None)
    if dates is None or dates.clock or np.isnat(dates.values).sum() > texts.isna().sum():
        return None
    stamps = pd.DatetimeIndex(dates.values)
    return None if _are_days_without_years(texts.dropna(), stamps.dropna()) else stamps


def _are_days_without_years(texts: pd.Series, stamps: pd.DatetimeIndex) -> bool:
    """Tell whether texts such as "Oct 21" run through the days of their months, and so were wrongly read as years."""
    is_sorted = stamps.is_monotonic_increasing or stamps.is_monotonic_decreasing
    if is_sorted or not texts.str.fullmatch(_MONTH_AND_NUMBER).all():
        return False
    months = stamps.to_numpy().astype("datetime64[M]").astype(int) % 12
    return bool(np.mean(np.diff(months) == 0) > 0.5)
