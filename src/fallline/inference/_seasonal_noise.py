"""Estimate how the size of a series' noise follows its seasons, as that of hourly counts does.

The variance is a product of factors. Each depends on the phase in one season, or on the height of the seasonal pattern.
A factor's value at each time is a mean of squared residuals in the *other* cycles. So an outlier or a restless week
gives no factor, and residuals that are divided by the estimate contain its error, for which the intervals then allow.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Float, Int

from ._observations import Series

__all__ = ["Seasons", "estimate_seasonal_noise"]

_HEIGHTS = 48  # quantiles of the pattern that are told apart
_BANDWIDTHS = (1e-6, 0.02, 0.06)  # of the smoothing over phases or heights, as fractions of them all; the first is none
_PRIOR_COUNTS = (0.5, 3.0, 15.0)  # residuals of average size that each mean includes
_MAX_FACTORS = 3  # for a day, a week and a year
_MIN_LOG_LIKELIHOOD_GAIN = 4.0  # about the logarithm of the number of candidates, so that chance seldom reaches it
_SLOPES = (0.15, 0.3, 0.45, 0.6, 0.8)  # of the log variance, for each standard deviation of the pattern
_MIN_SLOPE_GAIN = 1.0  # in log likelihood, which is Akaike's price of one parameter
_TAIL_DEGREES = 8  # of the t distribution that scores a candidate; under a normal one, outliers would decide


class Seasons(NamedTuple):
    """The `periods` of a series, and the sum of its seasonal patterns at its own times and those of the forecast."""

    periods: Sequence[float]
    pattern: Float[np.ndarray, " n+steps"]


def estimate_seasonal_noise(residuals: Series, seasons: Seasons) -> Float[np.ndarray, " n+steps"]:
    """Return the relative standard deviation at each time of the pattern. Unknown `residuals` are NaN.

    It is 1 throughout, unless the residuals clearly say otherwise.
    """
    times = np.flatnonzero(~np.isnan(residuals))
    variances = np.ones(len(seasons.pattern))
    if not seasons.periods or not residuals[times].any():
        return variances

    squares = (residuals[times] / np.abs(residuals[times]).max()) ** 2
    for _ in range(_MAX_FACTORS):
        unexplained = squares / variances[times]
        unexplained /= unexplained.mean()
        factors = _list_factors(unexplained, times, seasons)
        best = max(factors, key=lambda factor: _score(unexplained, factor[times]))
        if _score(unexplained, best[times]) < _score(unexplained, np.ones(len(times))) + _MIN_LOG_LIKELIHOOD_GAIN:
            break
        variances *= best

    # A few cycles are too few to tell the phases apart, but can show that the noise grows with the pattern.
    if np.ptp(variances) == 0 and np.ptp(seasons.pattern) > 0:
        heights = (seasons.pattern - seasons.pattern.mean()) / seasons.pattern.std()
        best = max((np.exp(slope * heights) for slope in _SLOPES), key=lambda factor: _score(squares, factor[times]))
        if _score(squares, best[times]) > _score(squares, variances[times]) + _MIN_SLOPE_GAIN:
            variances = best
    return np.sqrt(variances / variances[times].mean())


def _list_factors(squares: np.ndarray, times: Int[np.ndarray, " m"], seasons: Seasons) -> Iterator[np.ndarray]:
    """Yield candidates for a factor of the variance, from squared residuals of mean 1 at these `times`."""
    all_times = np.arange(len(seasons.pattern))
    heights = np.searchsorted(np.quantile(seasons.pattern, np.arange(1, _HEIGHTS) / _HEIGHTS), seasons.pattern)
    groupings = [((all_times % period).astype(int), period, "wrap") for period in seasons.periods]
    groupings.append((heights, max(seasons.periods), "constant"))

    for groups, period, boundary in groupings:
        cycles = (all_times // period).astype(int)
        totals = np.zeros((2, cycles.max() + 1, groups.max() + 1))
        np.add.at(totals[0], (cycles[times], groups[times]), squares)
        np.add.at(totals[1], (cycles[times], groups[times]), 1)
        of_other_cycles = totals.sum(axis=1, keepdims=True) - totals

        for bandwidth, prior_count in itertools.product(_BANDWIDTHS, _PRIOR_COUNTS):
            width = bandwidth * totals.shape[-1]
            offsets = np.arange(-int(3 * width), int(3 * width) + 1)
            kernel = np.exp(-((offsets / width) ** 2) / 2)
            sums, counts = scipy.ndimage.convolve1d(of_other_cycles, kernel, mode=boundary)[:, cycles, groups]
            yield (sums + prior_count) / (counts + prior_count)


def _score(squares: np.ndarray, variances: np.ndarray) -> float:
    """Return the log likelihood of residuals with these relative variances under a t distribution of fitted scale."""
    ratios = squares / variances
    scale = ratios.mean()
    for _ in range(5):  # steps of EM; the likelihood is flat near its maximum
        scale = np.mean((_TAIL_DEGREES + 1) * ratios / (_TAIL_DEGREES + ratios / scale))
    tails = (_TAIL_DEGREES + 1) * np.log1p(ratios / (_TAIL_DEGREES * scale))
    return float(-np.sum(np.log(scale * variances) + tails) / 2)
