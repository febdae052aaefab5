"""Convert a column of text to dates and times, in the one format that fits the whole column."""

from __future__ import annotations

import itertools
import re
from typing import NamedTuple

import numpy as np
from numpy.typing import ArrayLike
from pyarrow import ChunkedArray

from ._durations import format_duration, parse_clock_times
from .arrow import compute as pc
from .arrow import pa
from .cells import MONTH_PATTERN
from .numbers import AmbiguousError
from .reading import join_notes
from .short_dates import assign_century, years_of

__all__ = ["SECONDS_PER_UNIT", "DateColumn", "format_dates", "months_if_monthly", "read_dates"]

SECONDS_PER_UNIT = {"seconds": 1, "minutes": 60, "hours": 3600, "days": 86_400, "weeks": 604_800, "years": 31_557_600}
"""Units of time in seconds. A year has 365.25 days."""

_DAY_AND_TIME_PATTERN = (
    r"(?i)^(?P<day>.*?)(?:(?:^|,? +|t)(?P<hour>\d{1,3}):(?P<minute>[0-5]\d)(?::(?P<second>[0-6]\d(?:[.,]\d+)?))?"
    r"\s?(?P<half>[ap]m)?\s?(?:z|utc|gmt|(?P<zone>[+-]\d\d):?(?P<zone_minute>\d\d)?)?)?$"
)
_FORMATS_BY_ORDER = {"dmy": ("%d %m %Y", "%d %m %y"), "mdy": ("%m %d %Y", "%m %d %y"), "ymd": ("%y %m %d",)}
_ORDER_NAMES = {"dmy": "day, month, year", "mdy": "month, day, year", "ymd": "year, month, day"}
_UNAMBIGUOUS_FORMATS = (
    "%Y %m %d", "%Y %m", "%m %Y", "%d %b %Y", "%b %d %Y", "%Y %b %d", "%b %Y", "%Y %b", "%d %b %y", "%b %y",
)  # fmt: skip
_DATE_PARTS = rf"(?:\d+|{MONTH_PATTERN})(?: (?:\d+|{MONTH_PATTERN})){{1,2}}"  # two or three numbers or names of months

_EPOCH = np.datetime64(0, "us")
_NAT = np.datetime64("NaT", "us")

# The first cells show cheaply that a column is not worth converting as a whole.
_PEEKED_ISO_CELLS = 50
_PEEKED_DAYS = 20
_MAX_DAYS_TO_BUSINESS_DAY = 4  # the first or last business day lies among so many days at that end of a month


class DateColumn(NamedTuple):
    """The times of a column in microseconds, NaT where a cell has none, with a note for the user.

    If `clock` is true, the cells have no date, and times count from the start of 1970. `ambiguous_row` is the row of a
    time that was read as h:mm, but may as well be m:ss.
    """

    values: np.ndarray
    clock: bool = False
    note: str = ""
    ambiguous_row: int | None = None


def read_dates(
    column: ChunkedArray,
    order: str | None,
    first_year: int | None = None,
    column_name: str = "",
    clock_format: str | None = None,
) -> DateColumn | None:
    """Convert a column, whose missing cells are null, to dates or times. Return None unless most cells have one.

    `order` is "dmy", "mdy" or "ymd", or None to infer it. `first_year` is the earliest year that two digits can mean.
    `clock_format`, or else the `column_name` of the column, says whether 1:30 is h:mm or m:ss. Times with a zone are
    given in UTC.

    **Raises:** `AmbiguousError` where day and month can be swapped, and neither reading is the more regular one.
    """
    iso_dates = _try_iso_cast(column)
    if iso_dates is not None:
        return DateColumn(iso_dates)

    times = parse_clock_times(column, column_name, clock_format)
    if times is not None:
        elapsed = np.round(times.seconds * 1e6).astype("timedelta64[us]")
        return DateColumn(_EPOCH + elapsed, clock=True, note=times.note, ambiguous_row=times.ambiguous_row)

    return _read_days_with_times(column, order, first_year)


def _try_iso_cast(column: ChunkedArray) -> np.ndarray | None:
    """Cast a column of ISO 8601 dates to timestamps, or return None if a cell has another format."""
    try:
        pc.cast(column[:_PEEKED_ISO_CELLS], pa.timestamp("us"))
        return pc.cast(column, pa.timestamp("us")).to_numpy()
    except pa.ArrowInvalid:
        return None


def _read_days_with_times(column: ChunkedArray, order: str | None, first_year: int | None) -> DateColumn | None:
    """Split each cell into a date and a time of day, convert both, and add them. Return None if these are no dates.

    `order` is "dmy", "mdy" or "ymd", or None to infer it. `first_year` is the earliest year that two digits can mean,
    or None to guess it.
    """
    fields = pc.extract_regex(column, _DAY_AND_TIME_PATTERN)
    time_of_day = _read_time_of_day(fields)

    # Each distinct date is parsed once. A null cell gets the index after the last date, which will stand for NaT.
    encoded_dates = pc.dictionary_encode(pc.struct_field(fields, "day").combine_chunks())
    date_texts = encoded_dates.dictionary.to_pylist()
    null_index = len(date_texts)
    date_indices = encoded_dates.indices.fill_null(null_index).to_numpy()

    # If all dates are empty, the column holds only clock times. They are put on the first day of 1970.
    has_only_clock_times = date_texts == [""]
    if has_only_clock_times:
        return DateColumn(np.where(date_indices == null_index, _NAT, _EPOCH + time_of_day), clock=True)

    row_of_first_date = int(np.argmin(date_indices))  # An error message shows this row as its example.
    dates, note = _read_days(date_texts, order, first_year, example_row=row_of_first_date)
    if dates is None:
        return None

    # Tell the user in which century two-digit years were put.
    has_short_year = [not re.search(r"\d{4}", text) for text in date_texts]
    guessed_years = years_of(dates[has_short_year])
    if len(guessed_years) and first_year is None:
        earliest, latest = guessed_years.min(), guessed_years.max()
        span = f"{earliest}" if earliest == latest else f"{earliest} to {latest}"
        note = join_notes(note, f"two-digit years are read as {span} (--first-year)")
    return DateColumn(np.append(dates, _NAT)[date_indices] + time_of_day, note=note)


def _read_time_of_day(fields: ChunkedArray) -> np.ndarray:
    """Compute the time since midnight in UTC from the hour, minute, second, am/pm and zone that each cell matched.

    `fields` holds these parts of each cell as text. The result is in microseconds, and 0 for a cell without a time.
    """

    def read_field(name: str) -> np.ndarray:
        """Return one part of each cell as a number, with 0 where it is absent."""
        text = pc.replace_substring(pc.struct_field(fields, name), ",", ".").fill_null("")
        return pc.cast(pc.if_else(pc.equal(text, ""), "0", text), pa.float64()).to_numpy()

    half_of_day = pc.utf8_lower(pc.struct_field(fields, "half")).fill_null("")
    is_am = pc.equal(half_of_day, "am").to_numpy()
    is_pm = pc.equal(half_of_day, "pm").to_numpy()
    hour = read_field("hour")

    # On a 12-hour clock, 12 am is the hour 0 and 12 pm the hour 12.
    hour = np.where(is_am | is_pm, hour % 12 + 12 * is_pm, hour)

    # Subtract the zone's offset. Its sign stands before the hours, and applies to the minutes too.
    zone_hours = read_field("zone")
    zone_minutes = np.copysign(read_field("zone_minute"), zone_hours)
    utc_hour = hour - zone_hours
    utc_minute = read_field("minute") - zone_minutes

    seconds = 3600 * utc_hour + 60 * utc_minute + read_field("second")
    return np.round(seconds * 1e6).astype(np.int64).astype("timedelta64[us]")


def _read_days(
    texts: list[str], order: str | None, first_year: int | None, example_row: int
) -> tuple[np.ndarray | None, str]:
    """Convert distinct texts to dates, and write a note if the order of day, month and year had to be guessed.

    The dates are None unless more than half of the texts are dates.

    **Arguments:**
    - `order`: "dmy", "mdy" or "ymd", or None to infer it.
    - `first_year`: the earliest year that two digits can mean.
    - `example_row`: the row to which an `AmbiguousError` points if two orders are about equally plausible.
    """
    normalized = [_normalize_day(text) for text in texts]
    if not any(re.fullmatch(_DATE_PARTS, text) for text in normalized[:_PEEKED_DAYS]):
        return None, ""

    # First parse the texts that can be read in only one way.
    certain_dates = _parse_unambiguous_days(normalized, first_year)
    is_unresolved = np.isnat(certain_dates)
    if not is_unresolved.any():
        return certain_dates, ""

    # Parse the remaining texts in each possible order.
    orders = [order] if order else _list_possible_orders(list(itertools.compress(texts, is_unresolved)))
    dates_by_order = {
        name: np.where(is_unresolved, _parse_in_order(normalized, name, first_year), certain_dates) for name in orders
    }

    # Among the orders that read the most texts, choose the order that spaces the dates most evenly.
    max_count = max(map(_count_dates, dates_by_order.values()))
    if 2 * max_count <= len(texts):
        return None, ""
    best_dates_by_order = {name: dates for name, dates in dates_by_order.items() if _count_dates(dates) == max_count}
    best_order = _choose_most_regular(best_dates_by_order, example_row)

    is_guess = order is None and max_count > _count_dates(certain_dates)
    note = f"dates are read as {_ORDER_NAMES[best_order]} (--dates)" if is_guess else ""
    return best_dates_by_order[best_order], note


def _list_possible_orders(texts: list[str]) -> list[str]:
    """List the possible orders of day, month and year. Dates with dots, such as 01.02.2024, have the day first."""
    return ["dmy"] if all("." in text for text in texts) else list(_FORMATS_BY_ORDER)


def _parse_in_order(texts: list[str], order: str, first_year: int | None) -> np.ndarray:
    """Parse normalized texts as dates in an order such as "dmy", by the format of that order that reads the most."""
    attempts = [_parse_days(texts, form, first_year) for form in _FORMATS_BY_ORDER[order]]
    return max(attempts, key=_count_dates)


def _parse_unambiguous_days(texts: list[str], first_year: int | None) -> np.ndarray:
    """Parse the texts whose format leaves no doubt about day and month. The others give NaT."""
    dates = np.full(len(texts), _NAT)
    for form in _UNAMBIGUOUS_FORMATS:
        if np.isnat(dates).any():
            dates = np.where(np.isnat(dates), _parse_days(texts, form, first_year), dates)
    return dates


def _parse_days(texts: list[str], form: str, first_year: int | None) -> np.ndarray:
    """Parse texts by a format of `strptime`. Those that do not fit it give NaT."""
    import pandas as pd

    parsed = pd.to_datetime(pd.Index(texts, dtype=object), format=form, errors="coerce")
    dates = parsed.to_numpy().astype("datetime64[us]")
    return assign_century(dates, first_year) if "%y" in form else dates


def _count_dates(dates: np.ndarray) -> int:
    return int(np.sum(~np.isnat(dates)))


def _choose_most_regular(dates_by_order: dict[str, np.ndarray], example_row: int) -> str:
    """Return the order of day, month and year that spaces the dates most evenly.

    Raise an `AmbiguousError` if another order gives other dates that are at most twice as irregular.
    """
    irregularity = {order: _measure_irregularity(dates) for order, dates in dates_by_order.items()}
    best_order = min(irregularity, key=lambda order: irregularity[order])
    for order, dates in dates_by_order.items():
        if order == "ymd":  # a two-digit year in front is rare, so it counts only where it is the most regular
            continue
        differs = not np.array_equal(dates, dates_by_order[best_order], equal_nan=True)
        if differs and irregularity[order] <= 2 * irregularity[best_order]:
            raise AmbiguousError(example_row)
    return best_order


def _normalize_day(text: str) -> str:
    """Reduce a date to its numbers and three-letter month, with single spaces between them.

    `Monday, March 3rd, 2025` becomes `mar 3 2025`. A quarter becomes its first month, and an ISO week its Monday.
    """
    lower_case = text.lower()

    # A quarter is written as 2025-Q1 or as Q1 2025.
    quarter_match = re.fullmatch(r"(\d{4})[- ]?q([1-4])|q([1-4])[- /]?(\d{4})", lower_case)
    if quarter_match:
        leading_year, trailing_quarter, leading_quarter, trailing_year = quarter_match.groups()
        first_month = 3 * int(trailing_quarter or leading_quarter) - 2
        return f"{leading_year or trailing_year} {first_month}"

    # The first ISO week of a year contains 4 January. Roll back from that day to a Monday, and count weeks from there.
    week_match = re.fullmatch(r"(\d{4})[- ]?w(\d\d?)", lower_case)
    if week_match:
        year, week = week_match.groups()
        monday = np.busday_offset(f"{year}-01-04", int(week) - 1, roll="backward", weekmask="Mon")
        return str(monday).replace("-", " ")

    # Remove a leading weekday, and any suffix of a number: that of an ordinal, the m of 2025m3, or 年, 月 and 日.
    weekday_or_suffix = r"^(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*|(?<=\d)(?:st|nd|rd|th|m(?=\d)|[年月日])"
    stripped = re.sub(weekday_or_suffix, " ", lower_case)
    numbers_and_words = re.findall(r"\d+|[^\W\d]+", stripped)
    return " ".join(part[:3] if re.fullmatch(MONTH_PATTERN, part) else part for part in numbers_and_words)


def _measure_irregularity(dates: np.ndarray) -> float:
    """Return the fraction of the time from the first date to the last that steps of the median length do not cover."""
    dates = np.unique(dates[~np.isnat(dates)])
    ticks = months_if_monthly(dates)
    if ticks is None:
        ticks = dates.astype("datetime64[D]").astype(np.int64)

    steps = np.diff(ticks)
    if not len(steps) or not np.ptp(steps):
        return 0.0
    return 1 - len(steps) * float(np.median(steps)) / steps.sum()


def months_if_monthly(dates: np.ndarray) -> np.ndarray | None:
    """Return the months since 1970 if the dates are whole months apart, or else None.

    Each date must be in a month of its own, and all at about the same place in it.
    """
    months = dates.astype("datetime64[M]")
    days = dates.astype("datetime64[D]")
    next_months = (months + np.timedelta64(1, "M")).astype("datetime64[D]")
    day_from_start = (days - months).astype(int) + 1  # The first day of a month is 1.
    day_from_end = (next_months - days).astype(int)  # The last day of a month is 1.

    # January 30, February 28 and March 30 count as the same day, since a short month ends before the usual day.
    usual_day = day_from_start.max()
    is_last_day = day_from_end == 1
    are_on_same_day = np.all((day_from_start == usual_day) | is_last_day)

    # The first or the last business day of each month is monthly too.
    are_near_start = np.all(day_from_start <= _MAX_DAYS_TO_BUSINESS_DAY)
    are_near_end = np.all(day_from_end <= _MAX_DAYS_TO_BUSINESS_DAY)

    is_monthly = are_on_same_day or are_near_start or are_near_end
    if is_monthly and len(np.unique(months)) == len(dates):
        return months.astype(np.int64)
    return None


def format_dates(dates: ArrayLike, is_time_only: bool = False) -> list[str]:
    """Format dates by ISO 8601, no more precisely than they need. Plain numbers are formatted as numbers.

    With `is_time_only`, the dates stand for times since the start of 1970, and only the time is shown.
    """
    dates = np.atleast_1d(dates)
    if dates.dtype.kind != "M":
        return [f"{number:.14g}" for number in dates]

    if is_time_only and len(dates) and dates.max() >= np.datetime64(1, "D"):  # durations of 24 hours or more
        durations = (dates - np.datetime64(0, "s")) / np.timedelta64(1, "s")
        return [format_duration(seconds) for seconds in durations.tolist()]

    # Choose the coarsest unit that loses nothing. A time alone shows at least seconds.
    exact_units = (unit for unit in ("D", "s", "ms", "us") if np.all(dates.astype(f"datetime64[{unit}]") == dates))
    unit = next(exact_units)
    if is_time_only and unit == "D":
        unit = "s"
    texts = np.datetime_as_string(dates, unit).tolist()  # type: ignore[arg-type]
    if is_time_only:
        return [text.partition("T")[2] for text in texts]
    return [text.replace("T", " ") for text in texts]
