"""Times that are written as the digits of a cycle and of a count within it, such as the week 202152 or the hour 1730.

From the last count of a cycle to the first of the next the number jumps, although no time is absent.
"""

from __future__ import annotations

import calendar
import datetime
from typing import NamedTuple

import numpy as np

__all__ = ["Counter", "find_counter"]

_YEARS = range(1501, 2200)
_WEEKS = 52  # at least, in a year
_DAYS = 365
_MIN_CARRIES = 2  # from the last count to the first; a single such jump may be a gap among plain numbers


class Counter(NamedTuple):
    """The numbers (`base` · cycle + count) / `divisor`, of which those in `observed` are known, as integers.

    Each cycle has the `counts`, and any further ones that were observed in it, such as a week 53.
    """

    observed: np.ndarray
    base: int
    counts: range
    divisor: int

    def to_ticks(self, numbers: np.ndarray) -> np.ndarray:
        """Return the positions of observed numbers among all that the counter takes."""
        return np.searchsorted(self._list_numbers(0), np.round(numbers * self.divisor))

    def to_numbers(self, ticks: np.ndarray) -> np.ndarray:
        numbers = self._list_numbers(ticks.max(initial=0) // len(self.counts))[np.maximum(ticks, 0)]
        return numbers if self.divisor == 1 else numbers / self.divisor

    def _list_numbers(self, further_cycles: int) -> np.ndarray:
        """List the counter's integers from the first observed cycle to so many after the last one."""
        cycles = np.unique(self.observed // self.base)
        last = int(cycles[-1])

        # Cycles that are dates, as in 2021013123, jump themselves, so only the observed ones are known to exist.
        if np.ptp(cycles) < 2 * len(cycles) and last < _YEARS.stop:
            cycles = np.arange(cycles[0], last + 1)
        future = range(last, last + further_cycles + 1)
        usual = np.add.outer(self.base * np.union1d(cycles, future), self.counts)
        leaps = [self.base * year + self.counts.stop for year in future if self._has_leap(year)]
        return np.unique(np.concatenate([usual.ravel(), self.observed, np.array(leaps, np.int64)]))

    def _has_leap(self, year: int) -> bool:
        """Tell whether the calendar gives a year one more week or day than usual."""
        if year in _YEARS and self.counts == range(1, _WEEKS + 1):
            return datetime.date(year, 12, 28).isocalendar().week > _WEEKS
        return year in _YEARS and self.counts == range(1, _DAYS + 1) and calendar.isleap(year)


def find_counter(numbers: np.ndarray) -> Counter | None:
    """Return the counter that sorted, distinct numbers follow, or None if they are plain numbers."""
    divisor = 1 if np.all(numbers % 1 == 0) else 100  # for weeks such as 2021.52
    scaled = divisor * numbers.astype(float)
    integers = np.round(scaled)
    if not 0 <= integers[0] <= integers[-1] < 2**53 or not np.allclose(scaled, integers, rtol=0, atol=1e-6):
        return None
    counters = (_fit_counter(integers.astype(np.int64), base, divisor) for base in (10, 100, 1000))
    return next(filter(None, counters), None)


def _fit_counter(integers: np.ndarray, base: int, divisor: int) -> Counter | None:
    cycles, counts = np.divmod(integers, base)
    is_carry = np.diff(cycles) > 0
    if is_carry.all() or not is_carry.any():
        return None
    step = int(np.gcd.reduce(counts - counts.min()))
    first, last = int(counts.min()), int(counts.max())
    if last - first + 2 * step > base or np.median(np.diff(counts)[~is_carry]) != step:
        return None

    are_years = int(cycles[0]) in _YEARS and int(cycles[-1]) in _YEARS
    carries = np.sum(is_carry & (counts[:-1] == last) & (counts[1:] == first))
    for digits, usual in ((100, _WEEKS), (1000, _DAYS)):
        if (base, step) == (digits, 1) and last in (usual, usual + 1) and (are_years or first <= 1):
            return Counter(integers, base, range(1, usual + 1), divisor)
    is_counter = carries >= _MIN_CARRIES or (are_years and first <= step)
    return Counter(integers, base, range(first, last + 1, step), divisor) if is_counter else None
