"""Put a user's series on evenly spaced times, oldest first, and fill in its gaps."""

from __future__ import annotations

import calendar
import contextlib
import re
from collections.abc import Hashable
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import scipy
from numpy.typing import ArrayLike

from ..core.arrays.inputs import as_float64, as_numpy
from ..core.errors import InputError, warn_user
from ._observations import Series

if TYPE_CHECKING:
    import pandas as pd

    from ..data._pandas_times import Times

__all__ = ["Timeline", "fill_gaps", "index_by_time", "read_timeline"]

_MAX_REPEATED = 0.01  # of the dates. The end of summer time repeats an hour; more means that series are stacked.
_USUAL_YEARS = range(1700, 2101)  # Row numbers seldom lie only here.
_MIN_UNWRAPPED_NUMBER = 1000  # Smaller numbers that are out of order may start anew, as the days of a month do.
_LABEL_LIKE_TIME = re.compile(r"(?i)\d:\d\d|\d[-/.]\d+[-/.]\d|^\D{0,9}(\d\d?\D+)?(1[7-9]|20)\d\d(\D{0,3}\d\d?)?$")
_NUMBER_LIKE_TIME = re.compile(r"(1[7-9]|20)\d{3,6}|1\d{9}(\d{3})*")  # as 202152, 20211231 or a Unix time
# The digits after a year, by their number: a quarter, a week or a month, a day of the year, a month and a day.
_PARTS_OF_YEAR = {1: range(1, 5), 2: range(54), 3: range(1, 367), 4: range(101, 1232)}
_MONTH_NAMES = {name.lower() for name in (*calendar.month_name[1:], *calendar.month_abbr[1:])}
_DAY = np.timedelta64(1, "D")
_LEVEL_WEIGHT = 0.05  # of plain differences beside seasonal ones: they decide only a phase that was never observed


class Timeline(NamedTuple):
    """Values with NaN in their gaps; their `times` and those of the forecast; and the calendar's `periods`."""

    values: Series
    times: pd.Index | None = None
    periods: tuple[float, ...] = ()


def read_timeline(y: ArrayLike, steps: int) -> Timeline:
    """Read a series from its first known value to its last, by its index if that holds times."""
    times = _find_times(getattr(y, "index")) if hasattr(y, "iloc") else None  # noqa: B009
    is_missing = False
    with contextlib.suppress(TypeError, ValueError):  # The conversion below names what is no number.
        is_missing = np.isnan(as_numpy(y))
    numbers = np.where(is_missing, 0, as_numpy(y)) if np.any(is_missing) else y
    values = np.where(is_missing, np.nan, as_float64("y", numbers, "a series of numbers, of shape (n,)", ndim=1))
    order = np.arange(len(values)) if times is None else times.stamps.argsort()
    values = values[order]

    known = np.flatnonzero(~np.isnan(values))
    if not len(known):
        raise InputError("y", got="only NaN", expected="a series of numbers")
    if len(known) == 1:
        return Timeline(values[known])
    if known[-1] < len(values) - 1:
        warn_user("y ends with missing values, so the forecast begins at the first of them")
    if times is not None:
        return _place_on_grid(values[known], times.stamps[order[known]], times.clock[order[known]], steps)
    if np.ptp(known) >= 2 * len(known):
        raise InputError("y", got=f"{len(known)} known values among {len(values)}", expected="at least half")
    return Timeline(values[known[0] : known[-1] + 1])


def index_by_time(table: pd.DataFrame) -> pd.DataFrame:
    """Return a table's series under an index of their times. Other columns of dates or durations are left out.

    A column of true dates comes first if it is sorted or named as the time. Then come an index of distinct dates, and
    guesses: other dates, text, numbers and durations.
    """
    kinds = {name: kind for name, column in table.items() if (kind := _classify_times(column))}
    dates = [name for name, kind in kinds.items() if kind == "dates"]

    # Other dates, such as those of shipping or of an export, only describe a row.
    ordered = [name for name, column in table.items() if name in dates and _is_sorted(column) and len(set(column)) > 1]
    likely = [name for name in dates if name in ordered or _is_time_name(name)]
    dates.sort(key=lambda name: (table[name].dtype.kind != "M", name not in likely))  # Text may only look like dates.
    elapsed = [name for name, column in table.items() if name in kinds and (_is_time_name(name) or _is_sorted(column))]
    if index_kind := _classify_times(table.index):
        true_dates = [name for name in likely if not any(isinstance(cell, str) for cell in table[name])]
        chosen = true_dates[:1] if index_kind == "dates" and table.index.is_unique else dates[:1]
    else:
        chosen = dates[:1] or _find_numbered_times(table) or elapsed[:1]

    unused = [name for name in kinds if name not in chosen]
    if len(unused) == table.shape[1]:  # The forecast says that they are no numbers.
        return table
    if ignored := [str(name) for name in unused if list(table[name]) != list(table.index)]:
        warn_user(f"the times in {', '.join(ignored)} are ignored; make them the index, or numbers to forecast them")
    series = table.drop(columns=unused)
    return series.infer_objects().set_index(chosen) if chosen else series


def _classify_times(labels: pd.Series | pd.Index) -> str | None:
    """Return "dates" or "durations", or None for a column or an index that holds neither."""
    from ..data._pandas_times import read_times
    from ..data.numbers import AmbiguousError

    if all(isinstance(cell, str) and cell.isdigit() for cell in labels.dropna()):
        return None
    try:
        times = read_times(labels)
    except AmbiguousError:  # As an index, they get a warning.
        return "dates"
    if times is None:
        return None
    return "durations" if times.clock.dtype.kind == "m" else "dates"


def _is_sorted(column: pd.Series) -> bool:
    column = column.infer_objects()  # pandas 2 warns if it has to infer the type itself.
    return column.is_monotonic_increasing or column.is_monotonic_decreasing


def _find_numbered_times(table: pd.DataFrame) -> list[Hashable]:
    """Return the names of the columns of years and their parts, or that of a column of times as integers."""
    names = {str(name).lower(): name for name in table.columns}
    if table.index.dtype.kind not in "iu":
        return []
    if "year" not in names:
        named_columns = ((name, column) for name, column in table.items() if _is_time_name(name))
        return [name for name, column in named_columns if _are_numbered_times(column)][:1]
    parts = ("month", "day") if "month" in names else ("quarter",) if "quarter" in names else ("week",)
    return [names[part] for part in ("year", *parts) if part in names]


def _is_time_name(name: Hashable) -> bool:
    from ..data.series import TIME_NAME

    words = re.sub("[_ -]+|(?<=[a-z])(?=[A-Z])", " ", str(name)).lower()
    is_rate = re.search(r"(\bper|\ba|/) ?(week|day|month|quarter|year)", words)
    return not is_rate and (bool(TIME_NAME.fullmatch(str(name).replace("_", " "))) or words.endswith("week"))


def _are_numbered_times(column: pd.Series) -> bool:
    """Tell whether a column holds times as integers. Measured durations, which have such names too, are not sorted."""
    from ..data.series import TIME_NAME

    if not all(_NUMBER_LIKE_TIME.fullmatch(str(cell)) for cell in column):
        return False
    if not (column.is_unique and _is_sorted(column)):
        return False

    # A longer name, such as `day_sales`, may be that of a quantity, whose last digits are no part of a year.
    parts = {str(cell)[4:] for cell in column}
    are_in_range = all(int(part) in _PARTS_OF_YEAR[len(part)] for part in parts if len(part) in _PARTS_OF_YEAR)
    has_valid_parts = are_in_range and parts != {"00"}
    return has_valid_parts or (str(column.name).isalpha() and bool(TIME_NAME.fullmatch(str(column.name))))


def _find_times(index: pd.Index) -> Times | None:
    """Read an index of times, or of numbers with a name such as `year`. Warn if it only looks like one."""
    import pandas as pd

    from ..data._pandas_times import Times, read_times
    from ..data.numbers import AmbiguousError

    if isinstance(index, pd.MultiIndex):
        index = _join_date_parts(index)
    try:
        times = read_times(index)
    except AmbiguousError:
        warn_user("the dates of y are ignored, since day and month may be swapped; convert them by pandas.to_datetime")
        return None
    if times is not None:
        if times.stamps.hasnans:
            raise InputError("y", got="NaT in the index", expected="a date for each value")
        return times._replace(stamps=times.stamps.rename(index.name))

    has_time_name = any(map(_is_time_name, index.names))
    if has_time_name and all(isinstance(label, str) and label.isdecimal() for label in index):
        index = index.map(int)
    labels = np.asarray(index)
    if labels.dtype.kind in "iuf" and index.is_unique and not index.hasnans and len(index) > 1:
        are_falling_years = (
            labels.dtype.kind != "f" and index.isin(_USUAL_YEARS).all() and index.is_monotonic_decreasing
        )
        if are_falling_years and index.name is None:
            warn_user("the index of y is read as years, the newest first; if it numbers rows, pass y.to_numpy()")
            return Times(pd.Index(labels), labels)
        is_ordered = index.is_monotonic_increasing or index.is_monotonic_decreasing
        if has_time_name and (is_ordered or labels.min() > _MIN_UNWRAPPED_NUMBER):
            return Times(pd.Index(labels, name=index.name), labels)

    if len(index) > 1 and (has_time_name or _looks_like_time(labels)):
        warn_user(
            f"the index of y, which begins with {labels[0]}, is not understood as times, so its values are taken in "
            "their order, oldest first; convert it by pandas.to_datetime, or pass y.to_numpy()"
        )
    return None


def _looks_like_time(labels: np.ndarray) -> bool:
    """Tell by the first label, or by its levels. Numbers may count rows, and rising ones are in order anyway."""
    if labels.dtype.kind in "biuf":
        extremes = [str(labels.min()), str(labels.max())]
        are_falling = labels.dtype.kind in "iu" and np.all(labels[1:] < labels[:-1])
        return bool(are_falling) and all(map(_NUMBER_LIKE_TIME.fullmatch, extremes))
    parts = labels[0] if isinstance(labels[0], tuple) else (labels[0],)
    texts = [str(part).lower() for part in parts]
    return any(text.rstrip("0123456789 -./") in _MONTH_NAMES or _LABEL_LIKE_TIME.search(text) for text in texts)


def _join_date_parts(index: pd.MultiIndex) -> pd.Index:
    """Join levels of years and their weeks, quarters, or months and days. Return any other index unchanged."""
    first_level = index.get_level_values(0)
    if index.nlevels == 1:
        return first_level
    if not first_level.isin(_USUAL_YEARS).all():
        return index
    parts = index.get_level_values(1)
    if index.nlevels == 2 and str(parts.name).lower() == "week" and parts.dtype.kind in "iu":
        return (100 * first_level.astype(int) + parts.astype(int)).rename("week")
    has_quarters = index.nlevels == 2 and set(parts) == {1, 2, 3, 4}
    separator = " q" if has_quarters else " "
    return index.map(lambda parts: separator.join(map(str, parts)))


def _place_on_grid(values: Series, index: pd.Index, clock: np.ndarray, steps: int) -> Timeline:
    """Spread values with sorted times, as in `Times`, over evenly spaced times. Values at one time are averaged."""
    import pandas as pd

    from ..data._pandas_times import as_local_times
    from ..data.series import fit_time_grid

    if index.duplicated().mean() > _MAX_REPEATED:
        got = f"several values at {index[index.duplicated()][0]}"
        raise InputError("y", got, expected="one for each time: sum them, or give each series a column")

    stamps = clock.astype(np.int64) if isinstance(index, pd.TimedeltaIndex) else clock
    zone = getattr(index, "tz", None)
    if isinstance(index, pd.DatetimeIndex) and zone is not None:
        in_utc = as_local_times(index.tz_convert("UTC"))
        stamps = clock if _follows_local_clock(clock, in_utc) else in_utc

    distinct, groups = np.unique(stamps, return_inverse=True)
    grid = fit_time_grid(distinct)
    if not grid.is_even:
        warn_user("the times of y are not evenly spaced; its values are taken as if they were")
    spread = np.full(grid.positions[-1] + 1, np.nan)
    spread[grid.positions] = np.bincount(groups, values) / np.bincount(groups)

    all_times = grid.to_times(np.arange(len(spread) + steps))
    all_times[grid.positions] = distinct
    times = pd.Index(all_times.astype(clock.dtype) if isinstance(index, pd.TimedeltaIndex) else all_times)
    if isinstance(index, pd.PeriodIndex):
        times = pd.PeriodIndex(times, freq=index.freq)
    elif zone is not None:
        local = pd.DatetimeIndex(times).tz_localize(zone if stamps is clock else "UTC", True, "shift_forward")
        times = local.tz_convert(zone)
    return Timeline(spread, times.rename(index.name), grid.periods)


def _follows_local_clock(clock: np.ndarray, in_utc: np.ndarray) -> bool:
    """Tell whether times keep their local hours, as days and opening hours do when summer time begins.

    Times that run around the clock stay evenly spaced in UTC instead.
    """
    local_hours, utc_hours = (np.unique(times - times.astype("datetime64[D]")) for times in (clock, in_utc))
    if len(local_hours) != len(utc_hours):
        return len(local_hours) < len(utc_hours)
    longest_pause = np.diff(local_hours, append=local_hours[0] + _DAY).max()
    pauses_daily = longest_pause > np.median(np.diff(in_utc)) and np.ptp(in_utc) >= _DAY
    return len(local_hours) == 1 or bool(pauses_daily)


def fill_gaps(y: Series, period: int = 1) -> Series:
    """Fill in NaN so that the changes of the series differ least from those a `period` before, or else linearly."""
    is_gap = np.isnan(y)
    if not is_gap.any():
        return y
    identity = scipy.sparse.eye_array(len(y), format="csr")
    differences = identity[1:] - identity[:-1]
    if period > 1:
        seasonal_differences = differences[period:] - differences[:-period]
        differences = scipy.sparse.vstack([seasonal_differences, _LEVEL_WEIGHT * differences])
    gram = scipy.sparse.csr_array(differences.T @ differences)[is_gap]

    filled = y.copy()
    filled[is_gap] = y[0] - scipy.sparse.linalg.spsolve(gram[:, is_gap], gram @ np.nan_to_num(y - y[0]))
    return filled
