"""The terms of a forecast that depend on the time alone, a trend and a season; and tests for them."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Float, Int

from .regression import Regression

__all__ = ["Terms", "compute_trend_p_value", "find_season_in_residuals"]
_MAX_SEASON_PERIOD = 60  # that is looked for
_SEASON_P_VALUE = 1e-5  # A season is accepted below this p-value, which is small because many periods are tried.


class Terms(NamedTuple):
    """The terms of a model that depend on time alone: whether it has a linear trend, and the period of its season."""

    trend: bool = False
    season: int | None = None

    @property
    def num_coefficients(self) -> int:
        """The number of coefficients: one for the trend, and one for each phase of the season but the first."""
        return self.trend + (self.season or 1) - 1

    def regressors_at(self, times: Int[np.ndarray, " times"]) -> Float[np.ndarray, "times size"]:
        """Return the regressors at these times: the time itself, and an indicator of each phase but the first."""
        period = self.season or 1
        phase_indicators = times[:, None] % period == np.arange(1, period)
        columns = [times, phase_indicators] if self.trend else [phase_indicators]
        return np.column_stack(columns).astype(float)

    def __str__(self) -> str:
        parts = []
        if self.trend:
            parts.append("a linear trend")
        if self.season:
            parts.append(f"a season of {self.season} steps")
        return " and ".join(parts)


def compute_trend_p_value(fit_without_trend: Regression, fit_with_trend: Regression) -> float:
    """Return the p-value of the F test that compares a fit without a trend with the same fit with one."""
    squares_without = fit_without_trend.residuals @ fit_without_trend.residuals
    squares_with = fit_with_trend.residuals @ fit_with_trend.residuals
    statistic = max(squares_without / squares_with - 1, 0) * fit_with_trend.degrees_of_freedom
    return float(scipy.special.fdtrc(1, fit_with_trend.degrees_of_freedom, statistic))


def find_season_in_residuals(fit: Regression) -> int | None:
    """Find the period of a season in the residuals of a fit, or return None if there is no significant one.

    A period is a candidate if it is at most a third of the residuals' degrees of freedom. The best candidate by the
    Bayesian information criterion (BIC) is then checked by an F test.
    """
    count = len(fit.residuals)
    residuals = fit.residuals / np.linalg.norm(fit.residuals)

    # For each period, fit a mean to each phase (time modulo period). The residuals have the norm 1.
    unexplained = {}
    for period in range(2, min(fit.degrees_of_freedom // 3, _MAX_SEASON_PERIOD) + 1):
        phases = np.arange(count) % period

        # The means explain Σ (sum of a phase)² / (size of that phase). The floor 1e-300 keeps the logarithm finite.
        explained = np.sum(np.bincount(phases, residuals) ** 2 / np.bincount(phases))
        unexplained[period] = max(1 - explained, 1e-300)
    if not unexplained:
        return None

    # Minimize BIC = n log(unexplained fraction) + period · log n.
    best_period = min(unexplained, key=lambda period: count * np.log(unexplained[period]) + period * np.log(count))

    # A season adds period − 1 coefficients. `fdtrc` is the upper tail of the F distribution.
    remaining_degrees_of_freedom = fit.degrees_of_freedom - best_period + 1
    f_statistic = max(1 / unexplained[best_period] - 1, 0) * remaining_degrees_of_freedom / (best_period - 1)
    p_value = scipy.special.fdtrc(best_period - 1, remaining_degrees_of_freedom, f_statistic)
    return best_period if p_value < _SEASON_P_VALUE else None
