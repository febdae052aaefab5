"""Seasons that the smoothing models cannot hold: a long one, or a second one such as the week of hourly values.

Such a season is subtracted from the series, and added to the forecast of the rest. Its value at each time is a weighted
mean over the *other* cycles. So the rest contains the error of that estimate, and the intervals allow for it.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence

import numpy as np
import scipy

from ._observations import Series
from ._smoothing import find_clear_period

__all__ = ["MAX_SHORT_PERIOD", "compute_short_season", "estimate_long_seasons", "find_long_periods"]

# The days and weeks of hours, half hours and quarter hours, and the year of days.
_COMMON_PERIODS = (96, 168, 336, 365.25, 672)
MAX_SHORT_PERIOD = 60  # The work of the smoothing models grows with the cube of their period.
_MIN_LENGTH = 336  # two weeks of hours; a shorter series has too few cycles for a second season
_MAX_SCANNED_PERIOD = 1500  # above the minutes of a day
_MIN_Z_SCORE = 6.0  # high, because many periods and bandwidths are tried
_ERROR_ORDER = 3  # With the order 1, the bends of a smooth trend pass for a season.
_BANDWIDTHS = (1e-6, 0.003, 0.01, 0.03)  # of the smoothing within a cycle, as fractions of it; the first is none
_DECAYS = (1.0, 0.8, 0.5)  # factors by which a cycle may lose weight with each cycle of distance
_GAP_WEIGHT = 1e-6  # A filled value copies other cycles, so it counts only at a phase that no other cycle has.
_MAX_CYCLES = 30  # on either side; more would lower the error of a forecast by less than 2%


def find_long_periods(
    y: Series, is_gap: np.ndarray, short_period: int, calendar_periods: Sequence[float]
) -> list[float]:
    """Return the periods with which the series clearly repeats, apart from `short_period`, which is 1 for none."""
    rest = scipy.signal.detrend(y)
    rest = rest - _compute_phase_means(rest, short_period)
    if rest.std() <= 1e-12 * np.abs(y).max():  # Rounding errors repeat too.
        return []
    if len(y) < _MIN_LENGTH:
        period = find_clear_period(y, len(y)) or 1
        return [period] if period > MAX_SHORT_PERIOD and _score_period(rest, is_gap, period) >= _MIN_Z_SCORE else []

    periods = []
    for _ in range(2):  # a day and a week, or a week and a year
        scores = {period: _score_period(rest, is_gap, period) for period in calendar_periods or _COMMON_PERIODS}
        # Differences show a sharp season on a level that wanders, but hide a smooth one in the noise.
        for scanned in (_scan_periods(rest), _scan_periods(rest[1:] - 0.8 * rest[:-1])):
            scores.setdefault(
                scanned, _score_period(rest, is_gap, scanned) / 1.25
            )  # In a near tie the calendar is right.
        best = max(scores, key=lambda period: scores[period])
        if scores[best] < _MIN_Z_SCORE or any(abs(best - period) < 1 for period in periods):
            break
        periods.append(best)
        rest = rest - _compute_phase_means(rest, best)
    return sorted(periods)


def estimate_long_seasons(
    y: Series, is_gap: np.ndarray, short_period: int, periods: Sequence[float], steps: int
) -> Series:
    """Return the sum of the seasons with these ascending `periods`, at the times of the series and `steps` more."""
    rest = scipy.signal.detrend(y)
    rest = rest - _compute_phase_means(rest, short_period)
    seasons = np.zeros(len(y) + steps)
    for period in periods:
        # A day that changed with time would take up a part of the week.
        decays = _DECAYS if period == periods[-1] else (1.0,)
        seasons += _fit_season(_remove_level(rest - seasons[: len(y)], period), is_gap, period, decays, steps)
    return seasons


def compute_short_season(y: Series, period: int, steps: int) -> Series:
    """Return the mean of each phase of the detrended series, at its times and `steps` more."""
    return np.resize(_compute_phase_means(scipy.signal.detrend(y), period)[:period], len(y) + steps)


def _compute_phase_means(y: Series, period: float) -> Series:
    phases = (np.arange(len(y)) % period).astype(int)
    return np.bincount(phases, y)[phases] / np.bincount(phases)[phases]


def _remove_level(y: Series, period: float) -> Series:
    """Subtract the mean over the nearest whole cycle."""
    width = round(period)
    levels = scipy.signal.convolve(y, np.ones(width) / width, "valid")
    return y - np.pad(levels, (width // 2, (width - 1) // 2), "edge")


def _scan_periods(y: Series) -> int:
    """Return the period of two or more cycles whose phases have the most significant means."""
    standardized = (y - y.mean()) / (y.std() or 1.0)

    def standardized_chi_square(period: int) -> float:
        return (np.sum(_compute_phase_means(standardized, period) ** 2) - period) / np.sqrt(period)

    return max(range(2, min(len(y) // 2, _MAX_SCANNED_PERIOD) + 1), key=standardized_chi_square)


def _score_period(y: Series, is_gap: np.ndarray, period: float) -> float:
    """Return the z-score with which the other cycles predict each one, given autoregressive errors."""
    if len(y) < 2 * int(period):
        return 0.0
    deviations = _remove_level(y, period)
    season = _remove_level(_fit_season(deviations, is_gap, period, decays=(1.0,), steps=0), period)
    errors = deviations - season
    if errors[~is_gap].var() >= deviations[~is_gap].var():
        return 0.0
    windows = np.lib.stride_tricks.sliding_window_view(errors, _ERROR_ORDER + 1)
    whitening = np.append(-np.linalg.lstsq(windows[:, :-1], windows[:, -1])[0], 1)
    is_known = ~is_gap[_ERROR_ORDER:]
    deviations, season, errors = (np.correlate(values, whitening)[is_known] for values in (deviations, season, errors))
    return float(deviations @ season / max(np.linalg.norm(season) * errors.std(), 1e-20 * y.var()))


def _fit_season(deviations: Series, is_gap: np.ndarray, period: float, decays: Sequence[float], steps: int) -> Series:
    """Predict each value and `steps` more from the other cycles, with the bandwidth and the decay that do so best."""
    n = len(deviations)
    times = np.arange(n + steps)[:, None]
    cycles_ahead = np.maximum((times - n) // period, 0)
    reach = min(int(n / period) + 1, _MAX_CYCLES)
    offsets = np.arange(-reach, reach + 1)
    sources = times + np.round((offsets - cycles_ahead) * period).astype(int)
    is_usable = (offsets != 0) & (sources >= 0) & (sources < n)
    source_weights = is_usable * np.where(is_gap, _GAP_WEIGHT, 1).take(sources, mode="clip")

    seasons = []
    for bandwidth, decay in itertools.product(_BANDWIDTHS, decays):
        smoothed = scipy.ndimage.gaussian_filter1d(deviations, bandwidth * period)
        weights = source_weights * decay ** np.abs(offsets)
        seasons.append(np.average(smoothed.take(sources, mode="clip"), axis=1, weights=weights))
    return min(seasons, key=lambda season: np.sum((deviations - season[:n])[~is_gap] ** 2))
