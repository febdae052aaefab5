"""Complete dates and times that leave something out: the century, the day, or the separators between their parts."""

from __future__ import annotations

import numpy as np

__all__ = ["assign_century", "parse_compact_dates", "unwrap_midnight", "years_of"]

_LAST_YEAR = 2049  # that two digits can mean by default
_MICROSECONDS_PER_DAY = 86_400_000_000
_NAT = np.datetime64("NaT", "us")
_MIN_NET_PROGRESS = 0.8  # as a fraction of all steps' lengths: times with a few swapped rows still count as ordered
_COMPACT_FORMS = ["YYYYMMDD", "YYYYMM", "YYYYMMDDhh", "YYYYMMDDhhmm", "YYYYMMDDhhmmss"]
_COMPACT_FORM_BY_ORDER = {"dmy": "DDMMYYYY", "mdy": "MMDDYYYY"}
_HALF_DAY = _MICROSECONDS_PER_DAY // 2
_SIX_HOURS = _MICROSECONDS_PER_DAY / 4
_MAX_CROSSING_RATIO = 1.5  # a step across midnight may be so many times as long as the longest other step


def years_of(dates: np.ndarray) -> np.ndarray:
    """Return the years of the dates that are not NaT."""
    return dates[~np.isnat(dates)].astype("datetime64[Y]").astype(np.int64) + 1970


def assign_century(dates: np.ndarray, first_year: int | None) -> np.ndarray:
    """Move dates that were written with two-digit years into the hundred years from `first_year` on.

    If `first_year` is None, it is guessed from the dates, such that the last of them is before 2050.
    """
    is_known = ~np.isnat(dates)
    if not is_known.any():
        return dates
    known_dates = dates[is_known]

    years = years_of(known_dates)
    if first_year is None:
        first_year = _guess_first_year(years)
    new_years = first_year + (years - first_year) % 100

    # Shift by whole months, which keeps the day and the time within the month.
    months = known_dates.astype("datetime64[M]")
    time_in_month = known_dates - months
    new_months = months + 12 * (new_years - years)
    new_dates = dates.copy()
    new_dates[is_known] = new_months.astype(dates.dtype) + time_in_month
    return new_dates


def _guess_first_year(years: np.ndarray) -> int:
    """Guess the earliest year of a column of which only the last two digits of each year are known.

    Think of the years 00 to 99 as a circle, on which the data occupy an arc. The arc most likely begins after the
    longest stretch of unused years. For 98, 99 and 01, that stretch is 02 to 97, so the data begin in 98. If the rows
    are sorted by time, their order is better evidence.
    """
    # For each two-digit year that occurs, find its distance from the previous year on the circle.
    short_years = np.unique(years % 100)
    gaps = np.diff(short_years, prepend=short_years[-1] - 100)
    gap_before = dict(zip(short_years.tolist(), gaps.tolist(), strict=True))

    # The rows may be sorted upward or downward. If they are, the first year in that order is a plausible start, unless
    # the gap before it is less than half the longest gap.
    starts_from_order = []
    for years_as_read in (years, years[::-1]):
        first_year_read = int(years_as_read[0] % 100)
        years_since_first = (years_as_read - first_year_read) % 100
        is_sorted = np.all(np.diff(years_since_first) >= 0)
        if is_sorted and 2 * gap_before[first_year_read] >= gaps.max():
            starts_from_order.append(first_year_read)
    plausible_starts = starts_from_order or list(gap_before)
    two_digit_start = max(plausible_starts, key=lambda year: gap_before[year])

    # The data last `span` years. Choose the latest century for which they end no later than `_LAST_YEAR`.
    span = 100 - gap_before[two_digit_start]
    latest_possible_start = _LAST_YEAR - span
    full_centuries = (latest_possible_start - two_digit_start) // 100
    return 100 * full_centuries + two_digit_start


def unwrap_midnight(times: np.ndarray, midnight: bool | None) -> tuple[np.ndarray, str]:
    """Add a day to clock times wherever they pass midnight, as from 23:50 to 0:10. Return them with a note.

    **Arguments:**
    - `times`: clock times, stored as times on January 1, 1970.
    - `midnight`: whether the times pass midnight. If True, every step back in time starts a new day. If False, all
      times stay on one day. If None, the order of the times decides.
    """
    is_known = ~np.isnat(times)
    microseconds = times[is_known].astype(np.int64)
    steps = np.diff(microseconds)
    is_ascending = np.all(steps >= 0)
    if midnight is False or is_ascending:
        return times, ""

    # From here on, `midnight` is True or None. Times beyond 24:00 are durations. With None, descending times are taken
    # to list the newest row first.
    are_durations = microseconds.max() > _MICROSECONDS_PER_DAY
    is_newest_first = not midnight and np.all(steps <= 0)
    if are_durations or is_newest_first:
        return times, ""

    day_numbers = np.append(0, np.cumsum(steps < 0)) if midnight else _infer_days(microseconds)
    if day_numbers is None:  # The times look shuffled, so they are left on one day.
        return times, "the times are not in order, and are read as of one day (--midnight if they run on)"

    # A step back across midnight gives negative day numbers. Shift them, so that the earliest day is day 0.
    unwrapped_times = times.copy()
    unwrapped_times[is_known] += (day_numbers - day_numbers.min()).astype("timedelta64[D]")
    note = "" if midnight else "the times run on past midnight (--no-midnight if they are of one day)"
    return unwrapped_times, note


def _infer_days(microseconds: np.ndarray) -> np.ndarray | None:
    """Assign a day number to each time of day, given that a jump of more than 12 hours crosses midnight.

    The first time has the day 0. Return None if there is no such jump, or if the times look shuffled even with their
    day numbers.
    """
    # A crossing is +1 for a step into the next day, −1 for a step into the previous day, and otherwise 0.
    steps = np.diff(microseconds)
    is_jump = np.abs(steps) > _HALF_DAY
    crossings = np.where(is_jump, -np.sign(steps), 0)
    if not crossings.any():
        return None
    day_numbers = np.append(0, np.cumsum(crossings))
    unwrapped_times = microseconds + _MICROSECONDS_PER_DAY * day_numbers

    # Times within a single night are accepted in any order.
    if np.ptp(unwrapped_times) <= _HALF_DAY:
        return day_numbers

    # A longer series must go mostly in one direction: its net change must be most of the total distance.
    unwrapped_steps = np.diff(unwrapped_times)
    step_lengths = np.abs(unwrapped_steps)
    is_ordered = abs(unwrapped_steps.sum()) >= _MIN_NET_PROGRESS * step_lengths.sum()

    # Its steps across midnight must also be short, or not much longer than the other steps.
    longest_other_step = step_lengths[~is_jump].max(initial=0)
    max_crossing_length = max(_SIX_HOURS, _MAX_CROSSING_RATIO * longest_other_step)
    has_plausible_crossings = np.all(step_lengths[is_jump] <= max_crossing_length)
    return day_numbers if is_ordered and has_plausible_crossings else None


def parse_compact_dates(values: np.ndarray, order: str | None) -> tuple[np.ndarray, str] | None:
    """Read numbers such as 20240128, 202401 or 202401281305 as dates. Return these and their form, such as YYYYMMDD.

    With the `order` dmy or mdy the numbers may also be like 28012024 or 01282024. NaN becomes NaT. If any other
    number is no date, the result is None.
    """
    is_known = ~np.isnan(values)
    numbers = values[is_known]
    if not len(numbers):
        return None
    have_6_to_14_digits = numbers.min() >= 1e5 and numbers.max() < 1e14
    if not have_6_to_14_digits or np.any(numbers % 1):
        return None

    forms = _COMPACT_FORMS
    if order in _COMPACT_FORM_BY_ORDER:
        forms = [_COMPACT_FORM_BY_ORDER[order], *forms]
    for form in forms:
        dates = _decode_digits(numbers.astype(np.int64), form)

        # Without the user's order, require several distinct dates: a few numbers can be dates by chance, most easily
        # those of six digits.
        min_distinct_dates = 3 if form == "YYYYMM" else 2
        if dates is not None and (order or len(np.unique(dates)) >= min_distinct_dates):
            all_dates = np.full(len(values), _NAT)
            all_dates[is_known] = dates
            return all_dates, form
    return None


def _decode_digits(numbers: np.ndarray, form: str) -> np.ndarray | None:
    """Read integers as dates of a form such as YYYYMMDDhh. Return None unless all are dates from 1800 to 2199."""

    def extract(letter: str, default: int) -> np.ndarray:
        """Return the digits at the positions that `letter` has in the form."""
        if letter not in form:
            return np.full(len(numbers), default)
        digits_to_the_right = len(form) - 1 - form.rindex(letter)
        return numbers // 10**digits_to_the_right % 10 ** form.count(letter)

    year = extract("Y", default=0)
    has_too_many_digits = numbers.max() >= 10 ** len(form)
    if has_too_many_digits or year.min() < 1800 or year.max() >= 2200:
        return None
    month = extract("M", default=1)
    day = extract("D", default=1)
    hour = extract("h", default=0)
    minute = extract("m", default=0)
    second = extract("s", default=0)

    # A day beyond the end of its month spills into another month, which the round trip reveals.
    months = (12 * (year - 1970) + month - 1).astype("datetime64[M]")
    days = months.astype("datetime64[D]") + (day - 1)
    is_valid_date = (month >= 1) & (month <= 12) & (days.astype("datetime64[M]") == months)
    is_valid_time = (hour <= 24) & (minute < 60) & (second < 60)
    if not np.all(is_valid_date & is_valid_time):
        return None
    return days.astype("datetime64[us]") + (3600 * hour + 60 * minute + second).astype("timedelta64[s]")
