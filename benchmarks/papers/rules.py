"""The kinds of published figures, each with the rule that compares our runs with it."""

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

WITHIN = "within its uncertainty"
MEETS_BOUND = "meets the bound"
AMONG_OUR_RUNS = "among our runs"
HIGHER = "**higher**"
LOWER = "**lower**"

_STANDARD_ERRORS = 2  # A correct implementation then misses about one figure in twenty.


def describe_mean(values: Sequence[float]) -> str:
    """Give the mean of our runs with its standard error."""
    mean = np.mean(values)
    if len(values) == 1:
        return f"{mean:.4g} (one run)"
    error = np.std(values, ddof=1) / math.sqrt(len(values))
    decimals = max(1 - math.floor(math.log10(error)), 0) if error else 0  # two digits of the error
    return f"{mean:,.{decimals}f} ± {error:,.{decimals}f} ({len(values):,} runs)"


class Mean(NamedTuple):
    """The mean of so many published runs, and the standard deviation of one of them."""

    value: float
    deviation: float
    runs: int

    def __str__(self) -> str:
        return f"{self.value:.4g} ± {self.deviation / math.sqrt(self.runs):.2g}"

    def describe(self, values: Sequence[float]) -> str:
        return describe_mean(values)

    def judge(self, values: Sequence[float]) -> str:
        """Give both sides the published deviation, so that noisy runs of ours cannot widen the margin."""
        error_of_difference = self.deviation * math.sqrt(1 / self.runs + 1 / len(values))
        difference = np.mean(values) - self.value
        if abs(difference) <= _STANDARD_ERRORS * error_of_difference:
            return WITHIN
        return HIGHER if difference > 0 else LOWER


def percentage(value: float, trials: int) -> Mean:
    """Describe a published rate of so many trials, each of which counts as 0 or 100."""
    return Mean(value, math.sqrt(value * (100 - value)), trials)


def mean_of(*values: float) -> Mean:
    """Describe published runs that are known one by one."""
    return Mean(float(np.mean(values)), float(np.std(values, ddof=1)), len(values))


class Bound(NamedTuple):
    """A published limit, which the mean of our runs must keep."""

    value: float
    is_upper: bool

    def __str__(self) -> str:
        return f"{'≤' if self.is_upper else '≥'} {self.value:g}"

    def describe(self, values: Sequence[float]) -> str:
        return describe_mean(values)

    def judge(self, values: Sequence[float]) -> str:
        if self.is_upper:
            return MEETS_BOUND if np.mean(values) <= self.value else HIGHER
        return MEETS_BOUND if np.mean(values) >= self.value else LOWER


class Single(NamedTuple):
    """A published figure without any uncertainty. It must lie between the least and the largest of our runs."""

    value: float

    def __str__(self) -> str:
        return f"{self.value:,g}"

    def describe(self, values: Sequence[float]) -> str:
        median, least, largest = (_format(statistic(values)) for statistic in (np.median, min, max))
        return f"{median} ({least} to {largest} in {len(values)} runs)"

    def judge(self, values: Sequence[float]) -> str:
        finished = [value for value in values if math.isfinite(value)]  # A failed run must not widen the range.
        if min(finished, default=math.inf) > self.value:
            return HIGHER
        return LOWER if max(finished) < self.value else AMONG_OUR_RUNS


def _format(value: float) -> str:
    return f"{value:,.0f}" if value >= 1000 else f"{value:.4g}"


class Claimed(NamedTuple):
    """Where the evidence of a claim has a figure. `read` takes what the claim measured, and returns our runs."""

    method: str
    claim: str
    read: Callable[[dict], list[float]]


class Figure(NamedTuple):
    """A row of the table. `ours` measures a value for each run or names evidence; it is None if we have neither.

    The figure of a baseline, or a second figure for the same runs, is not `is_counted` among those of the methods.
    `change` says what was changed after a result was known, and why.
    """

    setting: str
    published: Mean | Bound | Single
    source: str
    ours: Callable[[], list[float]] | Claimed | None
    is_counted: bool = True
    change: str = ""
