"""Read a time series from a table: its values in the order of time, its gaps, and the times that follow it."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

import numpy as np

from ..core.errors import InputError
from ._counters import find_counter
from .arrow import pa
from .cells import MAX_INSPECTED_COLUMNS
from .dates import SECONDS_PER_UNIT, format_dates, months_if_monthly, read_dates
from .reading import ReadSummary, format_count, format_name_list
from .table import Table

__all__ = ["TimeSeries", "read_series"]

TIME_NAME = re.compile(
    r"(?i)(t|time|timestamp|date|datetime|year|yr|quarter|month|week|day|period|step|jahr|datum|zeit)\b.*"
)
_SPREADSHEET_DAY_ZERO = np.datetime64("1899-12-30", "us")
_STEP_TOLERANCE = 0.25  # as a fraction of the usual step, by which evenly spaced times may jitter
_MAX_LISTED_GAPS = 4  # so that the note stays short
_LAST_WEEK_OFFSET = 24  # days after the first of a month, from which a date lies in the month's last week
_MONTH_END_OFFSET = 30  # days after the first of a month; `_date_months` clips this to the month's last day

# The lengths of a day, a week and a year, in each unit that can count them.
_DAY = 86_400e6
_CYCLE_LENGTHS = {
    "microsecond": (_DAY, 7 * _DAY, 365.25 * _DAY),
    "weekday": (5, 365.25 * 5 / 7),
    "month": (12,),
    "half month": (24,),
}


class TimeSeries(NamedTuple):
    """The values of the column `name`, oldest first.

    `times` are their dates or numbers, from the column `time_column`, or their row numbers. `next_times(n)` returns the
    next n times.
    """

    name: str
    values: np.ndarray
    time_column: str
    times: np.ndarray
    next_times: Callable[[int], np.ndarray]
    read_summary: ReadSummary


class _TimeScale(NamedTuple):
    """Times as numbers of some `unit` that grow evenly, and the function that turns such numbers back into times."""

    ticks: np.ndarray
    unit: str
    to_times: Callable[[np.ndarray], np.ndarray]


class _TimeGrid(NamedTuple):
    """The `positions` of times among evenly spaced ones, from 0, and the function from any positions to their times.

    `periods` are the lengths of the calendar's cycles in steps. Uneven times get consecutive positions.
    """

    positions: np.ndarray
    to_times: Callable[[np.ndarray], np.ndarray]
    is_even: bool = False
    step_name: str = "step"
    periods: tuple[float, ...] = ()


def read_series(table: Table, column: str | None = None, time: str | bool | None = None) -> TimeSeries:
    """Read the time series in a column, by default the last column with numbers.

    `time` names the column that orders the rows, or is False for the order of the file. By default it is the first
    column with dates, or a column with a name such as `year` or `time`.

    **Raises:** `InputError` if a column is unknown, if two rows have the same time, or if `Table.select` raises it.
    """
    _check_for_decimal_comma(table)

    # The time may be spread over several columns, such as `year` and `month`. All but the first may be text ("Jan").
    value_name, time_names = _choose_series_columns(table, column, time)
    date_names = [name for name in time_names if table.column_kind(name) == "dates"]
    text_names = [name for name in time_names[1:] if table.column_kind(name) == "text"]
    number_names = [name for name in time_names if name not in (*text_names, *date_names)]
    columns, row_indices, summary = table.select([value_name, *number_names], date_names, text_names)
    values = columns[value_name]

    times = _combine_times([columns[name] for name in time_names], time_names) if time_names else None
    if times is None:
        return _keep_file_order(value_name, values, row_indices, summary)
    is_time_guessed = time in (None, True)
    if is_time_guessed and not _can_order_rows(times):
        note = f"{time_names[0]} does not order the rows (--option time=NAME)"
        return _keep_file_order(value_name, values, row_indices, summary.with_notes(note))

    time_label = " and ".join(time_names)
    order = np.argsort(times, kind="stable")
    sorted_times = times[order]
    _check_distinct(sorted_times, time_label, table.line_numbers[row_indices[order]], table)

    span_note = _describe_span(sorted_times, time_label, order)
    next_times, gap_notes = _extrapolate_times(sorted_times)
    full_summary = summary.with_notes(span_note, *gap_notes)
    return TimeSeries(value_name, values[order], time_label, sorted_times, next_times, full_summary)


def _choose_series_columns(table: Table, column: str | None, time: str | bool | None) -> tuple[str, list[str]]:
    """Return the name of the column of values, and the names of the columns that give the time.

    `column` and `time` are the user's choices, or None for a guess. `time` may also be True for a guess, or False for
    no column.
    """
    value_name = None if column is None else table.resolve_column_name(column, "column")
    if time in (None, True):
        time_names = _guess_time_columns(table, value_name)
    elif time is False:
        time_names = []
    else:
        time_names = [table.resolve_column_name(str(time), "time")]
    if value_name is None:
        return _guess_value_column(table, time_names), time_names
    return value_name, time_names


def _describe_span(sorted_times: np.ndarray, time_label: str, order: np.ndarray) -> str:
    """Write a note on the first and last time, which also says if the permutation `order` has moved any rows."""
    note = f"{time_label} runs from {' to '.join(format_dates(sorted_times[[0, -1]]))}"
    if np.any(np.diff(order) < 0):
        note += "; the rows were put in this order (--option time=false keeps that of the file)"
    return note


def _keep_file_order(name: str, values: np.ndarray, rows: np.ndarray, reading: ReadSummary) -> TimeSeries:
    """Make a series whose times are 1, 2, 3, … `rows` has the indices of the values in their table."""
    note = "the rows are taken in the order of the file, oldest first"
    if np.ptp(rows) >= len(rows):
        note += ", without those left out"

    def following(count: int) -> np.ndarray:
        return len(values) + np.arange(1, count + 1)

    return TimeSeries(name, values, "row", np.arange(1, len(values) + 1), following, reading.with_notes(note))


def _check_distinct(sorted_times: np.ndarray, time_label: str, lines: np.ndarray, table: Table) -> None:
    """Refuse a time that stands in two rows. `lines` has the line number of each time."""
    repeats = np.flatnonzero(sorted_times[1:] == sorted_times[:-1])
    if repeats.size:
        index = int(repeats[0])
        (time,) = format_dates(sorted_times[index])
        got = f"{table.file} with the {time_label} {time} in lines {lines[index]} and {lines[index + 1]}"
        raise InputError(
            table.argument, got, expected="one row for each time; --option time=false keeps the order of the file"
        )


def _check_for_decimal_comma(table: Table) -> None:
    """Refuse lines such as `105,2` without a header, which may be one number with a decimal comma, or two integers.

    They pass as two if the user has set the delimiter, or if the first column moves in equal steps, as a time does.
    """
    is_comma_guessed = table.layout.delimiter == "," and table.options.delimiter is None
    if table.header is not None or not is_comma_guessed or len(table.names) != 2:
        return
    left, right = (table.read_texts(name) for name in table.names)
    if not all(re.fullmatch(r"-?\d*", cell) for cell in left + right):
        return

    steps = np.diff(table.read_numbers(table.names[0]))
    counts_like_time = not len(steps) or (np.ptp(steps) == 0 and steps[0] != 0)
    if not counts_like_time:
        got = f"{table.file}, where {left[0]},{right[0]} may be one number with a decimal comma, or two"
        raise InputError(table.argument, got, expected="--delimiter none for one, or --delimiter comma for two")


def _guess_value_column(table: Table, time_names: list[str]) -> str:
    """Return the last column with numbers that is neither a time nor an index, or else the last such column at all."""
    candidates = [name for name in reversed(table.names) if name not in (*time_names, table.index_column)]
    if not candidates:
        got = f"{table.file} with only the columns {format_name_list(table.names)}"
        raise InputError(table.argument, got, expected="also a column of values, or --option column=NAME")
    return next((name for name in candidates if table.column_kind(name) == "numbers"), candidates[0])


def _guess_time_columns(table: Table, value_name: str | None) -> list[str]:
    """Return the names of the columns that give the time: none, one, or several such as a year and a month.

    `value_name` is the column of the series' values, if the user has chosen it.
    """
    if len(table.names) == 1:
        return []
    names = [name for name in table.names[:MAX_INSPECTED_COLUMNS] if name != value_name]
    time_names = _find_date_and_clock(table, names) or _find_date_parts(names)
    if time_names:
        return time_names

    # The last choice is a column of numbers that is named like a time, or a first column with years.
    numeric_names = [name for name in names if table.column_kind(name) == "numbers"]
    if len(numeric_names) < 2 and value_name is None:  # The only numbers are the values.
        return []
    for name in numeric_names:
        if TIME_NAME.fullmatch(name):
            return [name]
    first_name = table.names[0]
    begins_with_years = first_name in numeric_names and _look_like_years(table.read_numbers(first_name))
    return [first_name] if begins_with_years else []


def _find_date_and_clock(table: Table, names: list[str]) -> list[str]:
    """Return the first of these columns that has dates, and the first that has times of day, as far as they exist."""
    date_names = list[str]()
    clock_names = list[str]()
    for name in names:
        dates = table.read_dates(name) if table.column_kind(name) == "dates" else None
        if dates is None:
            continue
        if dates.clock:
            clock_names.append(name)
        else:
            date_names.append(name)
    return date_names[:1] + clock_names[:1]


def _find_date_parts(names: list[str]) -> list[str]:
    """Return the columns named year, month or quarter, and perhaps day. The list is empty without the first two."""
    by_lower_case = {name.lower(): name for name in names}
    part_of_year = by_lower_case.get("month") or by_lower_case.get("quarter")
    if "year" in by_lower_case and part_of_year:
        day = [by_lower_case["day"]] if "day" in by_lower_case else []
        return [by_lower_case["year"], part_of_year, *day]
    return []


def _look_like_years(numbers: np.ndarray) -> bool:
    """Return whether numbers are distinct years from 1501 to 2199 that fill more than half of their range."""
    are_years = np.all((numbers % 1 == 0) & (numbers > 1500) & (numbers < 2200))
    return bool(are_years and np.ptp(numbers) < 2 * len(numbers) and len(np.unique(numbers)) == len(numbers))


def _combine_times(columns: list[np.ndarray], names: list[str]) -> np.ndarray | None:
    """Combine the columns that give the time of each row. Return None if the parts of a date do not form one.

    `columns` are a date with perhaps a time of day; or a year, a month or quarter, and perhaps a day; or one column of
    numbers. `names` are their names.
    """
    first_column = columns[0]

    # The dtype kind "M" is that of dates. Times of day count from the start of 1970.
    if first_column.dtype.kind == "M":
        if len(columns) == 1:
            return first_column
        time_of_day = columns[1] - np.datetime64(0, "us")
        return first_column + time_of_day

    if len(columns) > 1:
        return _assemble_dates(columns, has_quarters=names[1].lower() == "quarter")

    # Spreadsheets store a date as a count of days. Numbers are read so if their column is named like "date" or "Datum",
    # and they fall in the years 1927 to 2119.
    is_named_date = re.match("(?i)dat[eu]", names[0])
    if is_named_date and np.all((first_column > 10_000) & (first_column < 80_000)):
        return _SPREADSHEET_DAY_ZERO + np.round(first_column * SECONDS_PER_UNIT["days"]).astype("timedelta64[s]")
    return first_column


def _assemble_dates(columns: list[np.ndarray], has_quarters: bool) -> np.ndarray | None:
    """Form dates from columns of years, of months or quarters, and perhaps of days. Return None if any is invalid."""
    texts = [[cell if isinstance(cell, str) else f"{cell:g}" for cell in column.tolist()] for column in columns]
    prefix = "q" if has_quarters and columns[1].dtype != object else ""  # quarters as text already have it
    date_texts = [f"{year} {prefix}{' '.join(rest)}" for year, *rest in zip(*texts, strict=True)]

    dates = read_dates(pa.chunked_array([pa.array(date_texts)]), "ymd")
    if dates is None or np.isnat(dates.values).any():
        return None
    return dates.values


def _can_order_rows(times: np.ndarray) -> bool:
    """Return whether times can order rows, unlike days of a month or times of day that wrap around."""
    if times.dtype.kind == "M":
        # Times of day without a date lie on 1 January 1970.
        has_dates = np.ptp(times) > np.timedelta64(1, "D") or times.min() >= np.datetime64("1970-01-02")
        if has_dates:
            return True
        times = times.astype(np.int64) / 1e12  # below 1, so that only their order counts

    steps = np.diff(times)
    is_monotonic = np.all(steps > 0) or np.all(steps < 0)
    are_too_large_to_wrap = times.min() > 1000  # such as years
    return bool(is_monotonic or are_too_large_to_wrap)


def _extrapolate_times(times: np.ndarray) -> tuple[Callable[[int], np.ndarray], list[str]]:
    """Return a function that continues sorted times at their median step, and notes on uneven steps or gaps.

    The function takes a count, and returns that many times after the last time.
    """
    grid = fit_time_grid(times)

    def following(count: int) -> np.ndarray:
        return grid.to_times(grid.positions[-1] + np.arange(1, count + 1))

    if not grid.is_even:
        return following, ["the times are not evenly spaced; the rows are taken as if they were"]
    gaps = np.flatnonzero(np.diff(grid.positions) > 1)
    absent_count = int(grid.positions[-1]) + 1 - len(times)
    return following, [_describe_gaps(times[gaps], absent_count, grid.step_name)] if absent_count else []


def fit_time_grid(times: np.ndarray) -> _TimeGrid:
    """Place sorted, distinct times on a grid with their median step. Times that fill less than half are uneven."""
    # The ticks count the times in their natural unit, such as months. The lower median is a step that really occurs.
    scale = _choose_time_scale(times)
    steps = np.diff(scale.ticks)
    median_step = np.sort(steps)[(len(steps) - 1) // 2] if len(steps) else 1
    multiples = np.maximum(np.round(steps / median_step), 1).astype(int)
    slots = np.append(0, np.cumsum(multiples))
    periods = [length / median_step for length in _CYCLE_LENGTHS.get(scale.unit, ()) if length >= 2 * median_step]

    # A time of the cycle that never occurs, such as the night or the Sunday of a shop, is no gap.
    cycles = [int(period) for period in periods if period % 1 == 0 and 2 * period <= slots[-1]]
    cycle = max(cycles, default=1)
    phases, ranks = np.unique(slots % cycle, return_inverse=True)
    positions = slots // cycle * len(phases) + ranks

    def to_times(positions: np.ndarray) -> np.ndarray:
        new_slots = positions // len(phases) * cycle + phases[positions % len(phases)]
        return scale.to_times(scale.ticks[-1] + median_step * (new_slots - slots[-1]))

    if np.any(np.abs(steps / median_step - multiples) > _STEP_TOLERANCE) or positions[-1] >= 2 * len(times):
        start = scale.ticks[-1] - median_step * (len(times) - 1)
        return _TimeGrid(np.arange(len(times)), lambda positions: scale.to_times(start + median_step * positions))
    open_periods = [
        len(set(phases % period)) if period in cycles else period * len(phases) / cycle for period in periods
    ]
    return _TimeGrid(positions, to_times, True, _name_step(median_step, scale.unit), tuple(open_periods))


def _describe_gaps(times_before_gaps: np.ndarray, absent_count: int, step_name: str) -> str:
    """Write a note that says how many steps, such as months, are absent from a series, and after which times."""
    absent = format_count(absent_count, step_name)
    verb = "is" if absent_count == 1 else "are"
    listed_times = format_name_list(format_dates(times_before_gaps[:_MAX_LISTED_GAPS]))
    if len(times_before_gaps) > _MAX_LISTED_GAPS:
        listed_times += ", …"
    return f"{absent} {verb} absent, after {listed_times}"


def _name_step(length: float, unit: str) -> str:
    """Return the word for a step of `length` units, such as "quarter" for 3 months, or "step" if there is none."""
    if unit == "microsecond":
        names = (plural.removesuffix("s") for plural, seconds in SECONDS_PER_UNIT.items() if length == seconds * 10**6)
        return next(names, "step")
    if length == 1:
        return unit
    if unit == "month" and length in (3, 12):
        return "quarter" if length == 3 else "year"
    return "step"


def _choose_time_scale(times: np.ndarray) -> _TimeScale:
    """Convert sorted times to numbers ("ticks") in a unit that spaces them evenly: months, weekdays or microseconds.

    Return the ticks, the unit's name, and a function from ticks back to times. Times that are plain numbers are their
    own ticks.
    """
    are_dates = times.dtype.kind == "M"
    if not are_dates:
        return _scale_of_compact_dates(times) or _scale_of_numbers(times)
    days = times.astype("datetime64[D]")

    # Months and weekdays are counted in whole days, and keep a time of day that all share.
    time_of_day = times[0] - days[0]
    if time_of_day and np.all(times - days == time_of_day):
        scale = _choose_time_scale(times - time_of_day)
        return scale._replace(to_times=lambda ticks: scale.to_times(ticks) + time_of_day)

    months = months_if_monthly(times) if len(times) > 1 else None
    if months is not None:
        # Converting a tick back to a date needs a day of the month. Dates such as January 31 and February 28 mean the
        # month's end. Any other dates give their median day.
        days_into_month = (days - days.astype("datetime64[M]")).astype(int)
        are_at_month_end = days_into_month.min() >= _LAST_WEEK_OFFSET and np.ptp(days_into_month) > 0
        day_offset = _MONTH_END_OFFSET if are_at_month_end else int(np.median(days_into_month))
        avoids_weekends = len(times) > 12 and bool(np.is_busday(days).all())  # Fewer may do so by chance.
        return _TimeScale(months, "month", to_times=lambda ticks: _date_months(ticks, day_offset, avoids_weekends))

    if half_months := _scale_of_half_months(times):
        return half_months

    # Only more than a week of dates can show that weekends are left out.
    is_daily = len(times) > 7 and np.all(days == times) and np.median(np.diff(days).astype(int)) == 1
    if is_daily and np.is_busday(days).all():
        weekdays = np.busday_count(days[0], days)
        return _TimeScale(
            weekdays, "weekday", to_times=lambda ticks: np.busday_offset(days[0], ticks).astype(times.dtype)
        )
    return _TimeScale(times.astype(np.int64), "microsecond", to_times=lambda ticks: ticks.astype("datetime64[us]"))


def _scale_of_numbers(numbers: np.ndarray) -> _TimeScale:
    counter = find_counter(numbers)
    if counter is None:
        return _TimeScale(numbers, "step", to_times=lambda ticks: ticks)
    return _TimeScale(counter.to_ticks(numbers), "step", lambda ticks: counter.to_numbers(ticks).astype(numbers.dtype))


def _scale_of_compact_dates(numbers: np.ndarray) -> _TimeScale | None:
    """Return the scale of sorted numbers that all are dates such as 201910 or 20191031, or else None."""
    has_days = numbers[0] >= 10**7
    years, month_and_day = np.divmod(numbers.astype(float) * (1 if has_days else 100) + (not has_days), 10_000)
    if not np.all((years > 1500) & (years < 2200)):
        return None
    months, days = np.divmod(month_and_day.astype(int), 100)
    first_days = (12 * (years.astype(int) - 1970) + months - 1).astype("datetime64[M]").astype("datetime64[D]")
    dates = (first_days + (days - 1) * np.timedelta64(1, "D")).astype("datetime64[us]")

    def to_numbers(dates: np.ndarray) -> np.ndarray:
        texts = np.datetime_as_string(dates, unit="D" if has_days else "M")
        return np.array([int(text.replace("-", "")) for text in texts], numbers.dtype)

    if not np.array_equal(to_numbers(dates), numbers):  # A month such as 13 has become another date.
        return None
    scale = _choose_time_scale(dates)
    return scale._replace(to_times=lambda ticks: to_numbers(scale.to_times(ticks)))


def _scale_of_half_months(times: np.ndarray) -> _TimeScale | None:
    """Return the scale of dates on two fixed days of each month, such as the 15th and the last, or else None."""
    months = times.astype("datetime64[M]")
    offsets = (times.astype("datetime64[D]") - months).astype(int)
    pair = np.array([offsets.min(), offsets.max()])
    ticks = 2 * months.astype(int) + (offsets > pair[0])

    def to_times(ticks: np.ndarray) -> np.ndarray:
        return _date_months(ticks // 2, pair[ticks % 2], avoids_weekends=False)

    is_match = len(times) > 4 and np.array_equal(to_times(ticks), times)  # Four fortnights can match by chance.
    return _TimeScale(ticks, "half month", to_times) if is_match else None


def _date_months(months: np.ndarray, offset: int | np.ndarray, avoids_weekends: bool) -> np.ndarray:
    """Return the date `offset` days after the start of each month since 1970, or its last day if it is shorter."""
    one_day = np.timedelta64(1, "D")
    first_days = months.astype("datetime64[M]").astype("datetime64[D]")
    last_days = (months + 1).astype("datetime64[M]").astype("datetime64[D]") - one_day
    days = np.minimum(first_days + offset * one_day, last_days)
    if avoids_weekends:
        days = np.busday_offset(days, 0, roll="modifiedfollowing")
    return days.astype("datetime64[us]")
