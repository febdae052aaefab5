"""Read times without a date: times of day, and elapsed times such as `1:30`, `28:00:00` or `1 day, 4:00:00`."""

from __future__ import annotations

import datetime
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np
from pyarrow import ChunkedArray

from .arrow import cells_matching, pa
from .arrow import compute as pc
from .cells import DAYS_PATTERN

__all__ = ["ClockColumn", "format_duration", "parse_clock_times", "unify_elapsed_times"]

_CLOCK_PATTERN = (
    rf"(?i)^(?P<days>{DAYS_PATTERN})?(?P<first>\d{{1,5}}):(?P<second>[0-5]\d)"
    r"(?::(?P<third>[0-6]\d))?(?P<fraction>[.,]\d+)?$"
)
_NAME_WITH_HOURS = re.compile(r"(?i)\bh+\s*:|(?<![a-z])(?:h|hrs?|hours?|std|of.day|local|utc|gmt|uhrzeit)(?![a-z])")
# A unit ends the name: neither `Min Time` nor `Operator's time` has one.
_NAME_WITH_MINUTES = re.compile(r"(?i)\bm+\s*:|(?<![a-z'’])(?:s|secs?|seconds?|mins?|minutes?)(?:\s*[)\]]|[^a-z]*$)")
_ISO_DURATION = re.compile(r"P(?:(\d+)D)?T(\d+)H(\d+)M(\d+(?:\.\d+)?)S")  # as OpenDocument stores a time
_EXCEL_DAY_ZERO = datetime.datetime(
    1899, 12, 31
)  # of Excel, which shows 28:00 in a format of times as 1 January 1900, 4:00
_LAST_ELAPSED_DATE = datetime.datetime(1900, 3, 1)  # from here on, Excel's calendar is off by its leap day of 1900
_SECONDS_PER_DAY = 86_400
_PEEKED_CELLS = 20  # that show cheaply whether a column is worth converting as a whole


class ClockColumn(NamedTuple):
    """The times of a column in seconds, NaN where a cell has none, with a note for the user.

    `ambiguous_row` is the row of a cell that was read as h:mm, but may as well be m:ss.
    """

    seconds: np.ndarray
    note: str = ""
    ambiguous_row: int | None = None


class _Interpretations(NamedTuple):
    """The seconds of each cell of a column if 1:30 means h:mm, and if it means m:ss, with what the cells show."""

    as_hours: np.ndarray
    as_minutes: np.ndarray
    is_time: np.ndarray
    has_one_colon: np.ndarray  # only in these cells do the two interpretations differ
    leading_numbers: np.ndarray  # before the first colon
    fractions: np.ndarray  # after the decimal separator
    days: np.ndarray


def parse_clock_times(column: ChunkedArray, name: str, form: str | None) -> ClockColumn | None:
    """Convert a column of times or durations without dates to seconds. Return None if it holds something else.

    `form` says whether a cell such as 1:30 is "h:mm" or "m:ss". If `form` is None, it is guessed from the column's
    `name` and cells.
    """
    # Two cheap tests come first. More than half of the filled cells must have a colon between digits.
    has_colon = cells_matching(column, r"\d:\d")
    filled_count = len(column) - column.null_count
    if 2 * has_colon.sum() <= filled_count:
        return None

    # And at least one of the first cells must be a complete time.
    first_cells = column.drop_null()[:_PEEKED_CELLS]
    if not cells_matching(first_cells, _CLOCK_PATTERN).any():
        return None

    # Times with a date, a zone or am/pm are left to the reader of dates.
    fields = pc.extract_regex(column, _CLOCK_PATTERN)
    is_time = fields.is_valid().to_numpy(zero_copy_only=False)
    other_cells = column.filter(pa.array(has_colon & ~is_time))

    # The pattern finds am or pm, a time zone (Z, UTC, GMT), or digits joined as in 1/2, 01-02 or 00+01.
    has_date_zone_or_am_pm = cells_matching(other_cells, r"[ap]m|z$|utc|gmt|\d[-+/]\d").any()
    if has_date_zone_or_am_pm:
        return None

    # Only cells with one colon are ambiguous. Both readings are in seconds: for 1:30, `as_minutes` gives 90, and
    # `as_hours` gives 5400.
    times = _interpret_both_ways(fields, is_time)
    if form is None and times.has_one_colon.any():
        return _read_in_guessed_form(column, times, name)
    return ClockColumn(times.as_minutes if form == "m:ss" else times.as_hours)


def _read_in_guessed_form(column: ChunkedArray, times: _Interpretations, column_name: str) -> ClockColumn:
    """Guess whether cells such as 1:30 are h:mm or m:ss, and return their seconds with a note on the guess.

    The note shows the first ambiguous cell that is not 0. If the guess is in doubt, the result also has that row.
    """
    form, is_doubtful = _guess_form(times, column_name)
    example_row = int(np.argmax(times.has_one_colon & (times.as_hours > 0)))
    example = column[example_row].as_py()
    if form == "m:ss":
        return ClockColumn(times.as_minutes, f"{example} is read as minutes and seconds (--clock h:mm)")
    note = f"{example} is read as hours and minutes (--clock m:ss)"
    return ClockColumn(times.as_hours, note, ambiguous_row=example_row if is_doubtful else None)


def _interpret_both_ways(fields: ChunkedArray, is_time: np.ndarray) -> _Interpretations:
    """Convert cells of the form `[days] a:b[:c][.fraction]` to seconds, once taking 1:30 as h:mm and once as m:ss.

    `fields` holds these parts of each cell as text, and `is_time` marks the cells that matched. The others give NaN.
    """

    def read_field(name: str, default: str = "0") -> np.ndarray:
        """Return one part of each cell as a number, with `default` where it is absent."""
        text = pc.replace_substring(pc.struct_field(fields, name), ",", ".").fill_null("")
        text = pc.replace_substring_regex(text, r"\D+$", "")  # This removes a word such as "days".
        return pc.cast(pc.if_else(pc.equal(text, ""), default, text), pa.float64()).to_numpy()

    days = read_field("days")
    a = read_field("first")
    b = read_field("second")
    c = read_field("third", default="nan")
    fraction = read_field("fraction")
    has_one_colon = is_time & np.isnan(c)

    # Here a counts hours and b minutes. With one colon, the fraction is therefore a fraction of a minute.
    seconds_in_minute = np.where(has_one_colon, 60 * fraction, c + fraction)
    seconds_if_h_mm = _SECONDS_PER_DAY * days + 3600 * a + 60 * b + seconds_in_minute
    seconds_if_h_mm[~is_time] = np.nan

    # Here a counts minutes and b seconds. A cell with two colons can only mean h:mm:ss.
    seconds_if_m_ss = np.where(has_one_colon, _SECONDS_PER_DAY * days + 60 * a + b + fraction, seconds_if_h_mm)
    return _Interpretations(
        as_hours=seconds_if_h_mm,
        as_minutes=seconds_if_m_ss,
        is_time=is_time,
        has_one_colon=has_one_colon,
        leading_numbers=a,
        fractions=fraction,
        days=days,
    )


def _guess_form(times: _Interpretations, column_name: str) -> tuple[str, bool]:
    """Guess whether cells such as 1:30 are "h:mm" or "m:ss". Return the form, and whether it is in doubt.

    `times` has the seconds of each cell under both readings. The evidence is, in this order: decimals, days, a unit in
    the column's name, and neighboring cells with two colons. Without any, the guess is "h:mm".
    """
    has_decimals = times.fractions[times.has_one_colon].any()  # An example is 1:30.5.
    if has_decimals:  # Only seconds are written with decimals.
        return "m:ss", False
    if _NAME_WITH_HOURS.search(column_name) or times.days.any():
        return "h:mm", False
    if _NAME_WITH_MINUTES.search(column_name):
        return "m:ss", False

    is_valid_cell = times.is_time
    seconds_if_h_mm = times.as_hours[is_valid_cell]
    has_two_colons = is_valid_cell & ~times.has_one_colon
    if has_two_colons.any():
        # The right form gives the smaller jumps: 59:30 is followed by 1:00:00, but 10:00 by 10:00:30.
        variation_if_h_mm = np.abs(np.diff(seconds_if_h_mm)).sum()
        variation_if_m_ss = np.abs(np.diff(times.as_minutes[is_valid_cell])).sum()
        return ("m:ss" if variation_if_m_ss < variation_if_h_mm else "h:mm"), False

    # The guess is in doubt if the cells look like a stopwatch. A stopwatch may pass 24, or begin near 0 and stop early.
    numbers_before_colon = times.leading_numbers[is_valid_cell]
    begins_near_zero = numbers_before_colon[0] <= 1
    is_short_run_from_zero = begins_near_zero and not _reaches_end_of_day(seconds_if_h_mm)
    may_be_stopwatch = bool(numbers_before_colon.max() > 24 or is_short_run_from_zero)
    return "h:mm", may_be_stopwatch


def _reaches_end_of_day(seconds: np.ndarray) -> bool:
    """Return whether times reach the last hour of a day, or would reach midnight in one more step, as 18:00, 21:00."""
    last_two = np.unique(seconds)[-2:]
    last = last_two[-1]
    following = 2 * last - last_two[0]
    return bool(23 * 3600 <= last <= _SECONDS_PER_DAY or following == _SECONDS_PER_DAY)


def format_duration(seconds: float) -> str:
    """Format a duration as hh:mm:ss, with the fraction of a second if it has one."""
    whole_seconds, microseconds = divmod(round(seconds * 1e6), 1_000_000)
    whole_minutes, second = divmod(whole_seconds, 60)
    hour, minute = divmod(whole_minutes, 60)
    fraction = f".{microseconds:06}".rstrip("0").rstrip(".")
    return f"{hour:02}:{minute:02}:{second:02}{fraction}"


def unify_elapsed_times(column: Sequence[object]) -> tuple[Sequence[object], bool]:
    """Write the elapsed times of a workbook's column in one form. Also return whether they remain `timedelta`s.

    Below 24 hours a workbook gives times of day, and above that durations, dates of January 1900, or ISO 8601 text.
    A column with times of day or such text gets hh:mm:ss for all of them.
    """
    cell_types = set(map(type, column))
    has_iso_text = str in cell_types and any(isinstance(cell, str) and _ISO_DURATION.fullmatch(cell) for cell in column)
    if datetime.time not in cell_types and not has_iso_text:
        return column, datetime.timedelta in cell_types

    unified = list[object]()
    for cell in column:
        seconds = _read_elapsed_seconds(cell)
        unified.append(cell if seconds is None else format_duration(seconds))
    return unified, False


def _read_elapsed_seconds(cell: object) -> float | None:
    """Return the seconds of a workbook's cell that holds a duration in any of its forms, or None for another cell."""
    if isinstance(cell, datetime.timedelta):
        return cell.total_seconds() if cell.days >= 0 else None

    # Excel can show a duration of more than a day as a date early in 1900.
    if isinstance(cell, datetime.date):
        moment = cell if isinstance(cell, datetime.datetime) else datetime.datetime.combine(cell, datetime.time())
        stands_for_duration = _EXCEL_DAY_ZERO <= moment < _LAST_ELAPSED_DATE
        return (moment - _EXCEL_DAY_ZERO).total_seconds() if stands_for_duration else None

    # OpenDocument stores it as ISO 8601 text.
    match = _ISO_DURATION.fullmatch(cell) if isinstance(cell, str) else None
    if match is None:
        return None
    days_hours_minutes_seconds = [float(part or 0) for part in match.groups()]
    return float(np.dot(days_hours_minutes_seconds, [_SECONDS_PER_DAY, 3600, 60, 1]))
