"""An autoregression with a trend and a season: choose its terms, fit it, continue the series, and check the fit.

yₜ = c + b t + sₜ + Σₖ φₖ yₜ₋ₖ + σ εₜ,   k in `lags`,  εₜ standard normal
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Bool, Float, Int

from ..core.errors import InputError, check_count, check_flag, warn_user
from ._arma import Arma
from ._observations import Observations, Series
from .calendar_terms import Terms, compute_trend_p_value, find_season_in_residuals
from .regression import Regression, fit_linear_regression

__all__ = [
    "Autoregression",
    "Futures",
    "Lags",
    "bootstrap_parameters",
    "build_lagged_regression",
    "check_explosion",
    "choose_trend_and_season",
    "continue_exact_series",
    "fit_autoregression",
    "is_auto",
    "may_be_random_walk",
    "min_series_length",
    "suggest_lags",
]

_MAX_SHOCK_GROWTH = 10  # A fitted model that explodes is followed until it has multiplied a shock by this.
_MAX_RELATIVE_GROWTH = 100  # A draw is left out if a shock grows this many times as much as in the fitted model.
_NEGLIGIBLE_NOISE = 1e-14  # Noise below this, relative to the largest value of the series, is rounding.
_MAX_CONTINUED_VALUE = 1e150  # Squares must stay finite.

_CLEAR_TREND_P_VALUE = 0.002  # Below this a trend is fitted.
_POSSIBLE_TREND_P_VALUE = 0.02  # Below this a note suggests one.

_EXTRA_VALUES_FOR_TESTS = 3  # The F tests for a trend and a season need this many values more than the fit.
_MIN_RELATIVE_SIGMA = 1e-6  # A bootstrap refit whose σ is a smaller fraction of the original σ counts as exact.
_SUGGESTED_LAG_LIMIT = 60  # Only shorter lags are tested for autocorrelation.
_MIN_ROWS_PER_COEFFICIENT = 3  # With fewer rows that are free of gaps, a fit is too uncertain to be of use.
_UNKNOWN_SHOCK = 1e3  # in units of σ; a shock of this size leaves a value free

Lags = Int[np.ndarray, " lags"]


class Futures(NamedTuple):
    """The next steps of a series, for each draw of the parameters: their means, and their responses σψ to one shock.

    `noise` is the relative size of the shock of each step, or one number for all.
    """

    means: Float[np.ndarray, "draws steps"]
    responses: Float[np.ndarray, "draws steps"]
    noise: Float[np.ndarray, " steps"] | float = 1.0

    def compute_step_moments(self) -> tuple[np.ndarray, np.ndarray]:
        """Return the mean and the standard deviation of each step."""
        if np.ptp(self.noise) == 0:
            return self.means, self.noise * np.hypot.accumulate(self.responses, axis=1)
        units = self.responses[:, :1]  # so that squares do not overflow
        variances = _convolve_rows((self.responses / units) ** 2, np.square(self.noise))
        return self.means, units * np.sqrt(variances)

    def compute_total_moments(
        self, is_counted: Bool[np.ndarray, " steps"] | None = None
    ) -> tuple[np.ndarray, np.ndarray]:
        """Return the mean and the standard deviation of the sum of all steps, or of those that `is_counted` marks."""
        if is_counted is None or is_counted.all():
            means, effects = self.means, np.cumsum(self.responses, axis=1)
        else:
            means, effects = self.means[:, is_counted], _convolve_rows(self.responses, is_counted[::-1].astype(float))

        # The effects of the shocks on the sum begin with that of the last shock.
        return means.sum(1), np.linalg.norm(effects * np.flip(self.noise), axis=1)

    def cdf(self, y: Float[np.ndarray, " steps"]) -> Float[np.ndarray, " steps+1"]:
        """Evaluate the predictive distribution function of each step at its value in y, and that of their sum.

        The sum leaves out the steps at which y is NaN. A backtest calls this because building SciPy's distributions
        for each of its forecasts would be slow.
        """
        step_means, step_deviations = self.compute_step_moments()
        total_means, total_deviations = self.compute_total_moments(~np.isnan(y))
        means = np.column_stack([step_means, total_means])
        deviations = np.column_stack([step_deviations, total_deviations])
        return scipy.special.ndtr((np.append(y, np.nansum(y)) - means) / deviations).mean(0)


def _convolve_rows(rows: Float[np.ndarray, "draws steps"], kernel: Float[np.ndarray, " steps"]) -> np.ndarray:
    return scipy.signal.fftconvolve(rows, kernel[None], axes=1)[:, : len(kernel)]


class Autoregression(NamedTuple):
    """An autoregression with these `lags` and calendar `terms`, fitted to the series `y`.

    A vector β of coefficients has the intercept, then one φ for each lag, and then the coefficients of the terms.
    `times` are those of the values that the regression has fitted.
    """

    y: Observations
    lags: Lags
    terms: Terms
    fit: Regression
    times: Int[np.ndarray, " rows"]

    @property
    def residuals(self) -> Series:
        """The residual at each time of the series, or NaN where the regression has none."""
        residuals = np.full(len(self.y.values), np.nan)
        residuals[self.times] = self.fit.residuals
        return residuals

    @property
    def polynomial(self) -> Float[np.ndarray, " order+1"]:
        """The coefficients of 1 − Σₖ φₖ Bᵏ, in rising powers of the shift B."""
        polynomial = np.zeros(self.lags[-1] + 1)
        polynomial[0] = 1
        polynomial[self.lags] = -self.fit.beta[self.phi_slice]
        return polynomial

    @property
    def phi_slice(self) -> slice:
        """The place of the coefficients φ of the lags in β."""
        return slice(1, 1 + len(self.lags))

    @property
    def has_noise(self) -> bool:
        """Whether the residuals are more than rounding errors."""
        return bool(self.fit.sigma > _NEGLIGIBLE_NOISE * np.abs(self.y.values).max())

    @property
    def is_identified(self) -> bool:
        """Whether the series determines the noise level and all coefficients."""
        rank = len(self.fit.inverse_gram_factor)
        return self.has_noise and rank > len(self.lags) + self.terms.num_coefficients

    def growth_z_score(self) -> float:
        """Return the number of standard errors by which φ₁ is above 1, or 0 if the series does not determine it."""
        if not self.is_identified:
            return 0.0
        standard_error = self.fit.sigma * np.linalg.norm(self.fit.inverse_gram_factor[:, 1])
        return float((self.fit.beta[1] - 1) / standard_error)

    def deterministic_part(self, betas: np.ndarray, times: np.ndarray) -> Float[np.ndarray, "draws times"]:
        """Return the constant plus the trend plus the season at these times, for each row of `betas`."""
        constants = betas[:, 0] - betas[:, 1:] @ self.fit.center  # The regression has centered its columns.
        return constants[:, None] + betas[:, self.phi_slice.stop :] @ self.terms.regressors_at(times).T

    def predict(
        self, steps: int, betas: np.ndarray, sigmas: np.ndarray, rng: np.random.Generator
    ) -> tuple[Futures, Futures]:
        """Forecast the next `steps` values, both for random draws of the parameters and for their estimate.

        `betas` has the coefficients β of each draw as a row, and the column `sigmas` has the noise level σ of each
        draw. A forecast (`Futures`) holds the means of the next values, and the change of these values after one shock
        of size σ.

        Return the forecasts of the draws that do not explode, and the forecast of the estimate.
        """
        # Row 0 is the estimate, and the other rows are the draws.
        all_betas = np.vstack([self.fit.beta, betas])
        all_sigmas = np.vstack([self.fit.sigma, sigmas])
        lag_coefficients = all_betas[:, self.phi_slice]  # the part of β that multiplies past values
        order = self.lags[-1]
        with np.errstate(over="ignore", invalid="ignore"):
            # The means continue the series without noise, driven by the constant, the trend and the season.
            trend_and_season = self.deterministic_part(all_betas, len(self.y.values) + np.arange(steps))
            means = _simulate_recurrence(self.y.values[-order:], self.lags, lag_coefficients, trend_and_season)
            if self.y.is_gap[-order:].any():
                correction, gap_errors = self._allow_for_recent_gaps(steps)
                means += correction
                means[1:] += sigmas * rng.standard_normal((len(sigmas), gap_errors.shape[1])) @ gap_errors.T

            # Each row is (σ, 0, 0, …). The responses continue a series of zeros with this noise.
            single_shock = all_sigmas * (np.arange(steps) == 0)
            responses = _simulate_recurrence(np.zeros(order), self.lags, lag_coefficients, single_shock)

            # Keep the draws in which a shock does not grow far more than under the estimate.
            shock_growth = np.abs(responses / all_sigmas).max(axis=1)
            max_growth = min(_MAX_RELATIVE_GROWTH * shock_growth[0], 1e50)  # Squares of responses must stay finite.

            # Skip row 0, and add 1 to get back to the row numbers.
            stable_draw_rows = 1 + np.flatnonzero(shock_growth[1:] <= max_growth)
        if len(stable_draw_rows) == 0:
            raise InputError("steps", got=steps, expected="fewer: all samples of the autoregression explode")

        # σ is that of the plain residuals, so rescale it to those that are divided by the size of their noise.
        residuals = self.fit.residuals
        noise_ratio = np.linalg.norm(residuals / self.y.noise[self.times]) / np.linalg.norm(residuals)
        noise = noise_ratio * self.y.future_noise(steps)
        return Futures(means[stable_draw_rows], responses[stable_draw_rows], noise), Futures(
            means[:1], responses[:1], noise
        )

    def _allow_for_recent_gaps(self, steps: int) -> tuple[Float[np.ndarray, " steps"], Float[np.ndarray, "steps r"]]:
        """Return the change of a forecast if the model itself estimates the gaps that the forecast starts from.

        Also return a factor of the covariance that these gaps add, in units of σ.
        """
        values, is_gap, noise = self.y
        order = self.lags[-1]
        earlier_values, targets = build_lagged_regression(values, self.lags)
        forcing = self.deterministic_part(self.fit.beta[None], np.arange(order, len(values)))[0]
        shocks = targets - earlier_values @ self.fit.beta[self.phi_slice] - forcing

        # The first values have no past, so their shocks are unknown.
        shock_sizes = np.append(np.full(order, _UNKNOWN_SHOCK), noise[order : len(values)])
        process = Arma(self.polynomial, np.ones(1), shock_sizes, is_gap)
        errors = scipy.signal.lfilter([1.0], self.polynomial, np.pad(shocks, (order, steps)))
        past_errors = errors[:-steps, None]
        continued, gap_errors = process.extend(past_errors, process.whiten(past_errors)[0], steps)
        return continued[:, 0] - errors[-steps:], gap_errors


def fit_autoregression(y: Observations, lags: Lags, terms: Terms, *, is_preliminary: bool = False) -> Autoregression:
    """Fit an autoregression by least squares. Raise an `InputError` if the series has too little noise for that.

    A preliminary fit makes no forecast, so it need not be identified.
    """
    model = _fit_to_known_values(y, lags, terms)
    if model.is_identified or is_preliminary:
        return model
    if not model.has_noise:
        raise InputError("y", got="a series that its own past explains exactly", expected="one with some noise")
    raise InputError(
        "y", got="a series whose earlier values are constant or repeat exactly", expected="one with more noise"
    )


def continue_exact_series(observations: Observations, lags: Lags, terms: Terms, steps: int) -> Futures | None:
    """Continue a series that its own past explains exactly, such as a constant or a line. Return None for any other.

    The noise is taken to be as large as rounding errors, so that the result is still a distribution.
    """
    y = observations.values
    times = np.arange(lags[-1], len(y))
    model = Autoregression(observations, lags, terms, _regress_on_past(y, lags, terms, times), times)
    if model.has_noise:
        return None
    beta = model.fit.beta[None]
    forcing = model.deterministic_part(beta, len(y) + np.arange(steps))
    with np.errstate(over="ignore", invalid="ignore"):
        means = _simulate_recurrence(y[-lags[-1] :], lags, beta[:, model.phi_slice], forcing)
    if not np.abs(means).max() < _MAX_CONTINUED_VALUE:
        raise InputError("steps", got=steps, expected="fewer: the series explodes")
    sizes = np.maximum(np.abs(means), np.abs(y).max() or 1.0)
    return Futures(means, _NEGLIGIBLE_NOISE * sizes * np.arange(1, steps + 1))


def _fit_to_known_values(y: Observations, lags: Lags, terms: Terms) -> Autoregression:
    """Fit an autoregression to the rows that are free of gaps, or else to all rows whose target is known."""
    values, is_gap, _ = y
    times = np.arange(lags[-1], len(values))
    has_gap_at_lag, is_target_gap = build_lagged_regression(is_gap, lags)
    complete_times = times[~is_target_gap & ~has_gap_at_lag.any(axis=1)]
    coefficient_count = 1 + len(lags) + terms.num_coefficients
    if is_gap.any() and len(complete_times) >= _MIN_ROWS_PER_COEFFICIENT * coefficient_count:
        model = Autoregression(y, lags, terms, _regress_on_past(values, lags, terms, complete_times), complete_times)
        if model.is_identified:
            return model

    # A filled value gives the next known one away, so the last known value stands in for it.
    last_known_times = np.maximum.accumulate(np.where(is_gap, 0, np.arange(len(values))))
    if np.count_nonzero(~is_target_gap) > coefficient_count:
        times = times[~is_target_gap]
    return Autoregression(y, lags, terms, _regress_on_past(values[last_known_times], lags, terms, times), times)


def _regress_on_past(y: Series, lags: Lags, terms: Terms, times: Int[np.ndarray, " rows"]) -> Regression:
    """Regress the values of the series at these times on their earlier values and on the calendar terms."""
    return fit_linear_regression(np.hstack([y[times[:, None] - lags], terms.regressors_at(times)]), y[times])


def build_lagged_regression(y: Series, lags: Lags) -> tuple[Float[np.ndarray, "rows lags"], Float[np.ndarray, " rows"]]:
    """Return the regressors and the targets of an autoregression, for lags in ascending order.

    There is one row for each value of the series that has an earlier value at every lag.
    """
    times = np.arange(lags[-1], len(y))
    return y[times[:, None] - lags], y[lags[-1] :]


def choose_trend_and_season(
    y: Series, lags: Lags, trend: bool | str, season: int | str | None
) -> tuple[Terms, list[str]]:
    """Decide whether an autoregression of the series `y` gets a linear trend and a season.

    `trend` is a flag, and `season` is a period or None. If either is "auto", an F test decides.

    Return the chosen terms, and a list of notes for the user.
    """
    should_test_trend = is_auto(trend)
    should_test_season = is_auto(season)
    if not should_test_trend:
        check_flag("trend", trend)
    given_trend = False if should_test_trend else bool(trend)
    given_period = None
    if not should_test_season and season is not None:
        check_count("season", season, 2)
        given_period = int(season)
    terms = Terms(trend=given_trend, season=given_period)

    min_length = min_series_length(lags) + terms.num_coefficients
    if len(y) < min_length:
        raise InputError("y", got=f"{len(y)} values", expected=f"at least {min_length} for these lags and {terms}")

    # Skip the tests if the series is too short for them, or if its noise is only rounding error.
    if len(y) < min_length + _EXTRA_VALUES_FOR_TESTS:
        return terms, []
    times = np.arange(lags[-1], len(y))
    fit = _regress_on_past(y, lags, terms, times)
    has_noise = fit.sigma > _NEGLIGIBLE_NOISE * np.abs(y).max()
    if not has_noise:
        return terms, []

    if should_test_season:
        found_period = find_season_in_residuals(fit)

        # If the period is among the lags, the autoregression already models the season.
        if found_period and found_period not in lags:
            terms = terms._replace(season=found_period)
            fit = _regress_on_past(y, lags, terms, times)

    if not should_test_trend:
        return terms, []
    return _add_trend_if_significant(y, lags, terms, fit)


def _add_trend_if_significant(y: Series, lags: Lags, terms: Terms, fit: Regression) -> tuple[Terms, list[str]]:
    """Add a trend to the `terms` if an F test clearly prefers it to the `fit` without a trend.

    Return the terms, and a list that has a note if a trend is possible but not clear.
    """
    with_trend = terms._replace(trend=True)
    p_value = compute_trend_p_value(fit, _regress_on_past(y, lags, with_trend, np.arange(lags[-1], len(y))))
    if p_value < _CLEAR_TREND_P_VALUE:
        return with_trend, []
    if p_value < _POSSIBLE_TREND_P_VALUE:
        return terms, [f"The series may have a trend (p = {p_value:.2g}): try `trend=True`."]
    return terms, []


def _simulate_recurrence(
    start: np.ndarray, lags: Lags, phis: Float[np.ndarray, "draws lags"], forcing: Float[np.ndarray, "draws steps"]
) -> Float[np.ndarray, "draws steps"]:
    """Continue the values `start` by yₜ = Σₖ φₖ yₜ₋ₖ + forcingₜ, once for each row of `phis` and `forcing`."""
    series = np.vstack([np.tile(start[:, None], len(phis)), forcing.T])
    for t in range(len(start), len(series)):
        series[t] += np.sum(phis.T * series[t - lags], axis=0)
    return series[len(start) :].T


def bootstrap_parameters(
    model: Autoregression, num_draws: int, rng: np.random.Generator
) -> tuple[Float[np.ndarray, "draws coefficients"], Float[np.ndarray, "draws 1"]]:
    """Draw the coefficients β and the noise level σ of an autoregression by the studentized bootstrap.

    Each draw simulates a series from the fit (β̂, σ̂) with resampled residuals, and fits the model to that series. The
    refit (β*, σ*) gives the draw

        β = β̂ − (β* − β̂) σ̂ / σ*,    σ = σ̂² / σ*.
    """
    observations, lags, terms, fit, times = model
    y = observations.values
    order = lags[-1]
    residual_count = len(fit.residuals)

    # Residuals are smaller than the true errors, so scale them up according to their degrees of freedom.
    errors = rng.choice(fit.residuals, (num_draws, len(y) - order)) * np.sqrt(residual_count / fit.degrees_of_freedom)

    # A simulated series follows yₜ = Σₖ φₖ yₜ₋ₖ + forcingₜ, where the forcing is intercept + trend + season + error.
    forcing = model.deterministic_part(fit.beta[None], np.arange(order, len(y))) + errors
    phis = np.tile(fit.beta[model.phi_slice], (num_draws, 1))

    betas = []
    sigmas = []

    # Each simulated series begins with the same first values as the real one.
    for simulated in _simulate_recurrence(y[:order], lags, phis, forcing):
        refit = _regress_on_past(np.append(y[:order], simulated), lags, terms, times)

        # A refit has σ* = 0 if the same residual was drawn every time. Such a refit is skipped.
        if refit.sigma > _MIN_RELATIVE_SIGMA * fit.sigma:
            beta_error = _recenter_coefficients(refit, fit.center) - fit.beta
            betas.append(fit.beta - beta_error * fit.sigma / refit.sigma)
            sigmas.append(fit.sigma**2 / refit.sigma)
    return np.reshape(betas, (-1, len(fit.beta))), np.reshape(sigmas, (-1, 1))


def _recenter_coefficients(fit: Regression, center: np.ndarray) -> np.ndarray:
    """Express the coefficients of a regression y = intercept + (x − fit.center)·slopes for another `center`.

    The slopes stay the same. The new intercept is the prediction at x = `center`.
    """
    intercept = fit.build_design_matrix(center[None]) @ fit.beta
    slopes = fit.beta[1:]
    return np.append(intercept, slopes)


def check_explosion(model: Autoregression, steps: int) -> list[str]:
    """Warn if the fitted autoregression grows exponentially, and reject a forecast that goes too many `steps` ahead.

    Let φₖ be the coefficient of the lag k, and p the largest lag. The model explodes if the polynomial

        zᵖ − Σₖ φₖ zᵖ⁻ᵏ

    has a root outside the unit circle.

    Return a list with the warning, or an empty list.
    """
    growth_per_step = np.abs(np.roots(model.polynomial)).max()
    if growth_per_step <= 1:
        return []

    # Allow as many steps as it takes a shock to grow by the factor `_MAX_SHOCK_GROWTH`.
    horizon = 1 + int(math.log(_MAX_SHOCK_GROWTH) / math.log(growth_per_step))
    finding = f"The fitted autoregression explodes, by {100 * (growth_per_step - 1):.3g}% a step"
    if steps > horizon:
        raise InputError(
            "steps", got=steps, expected=f"at most {horizon}. {finding}: forecast logarithms or differences instead"
        )
    note = f"{finding}; it allows {horizon} steps."
    warn_user(note)
    return [note]


def may_be_random_walk(model: Autoregression) -> bool:
    """Return whether the sum of the coefficients φ is above ½, and may be 1 by Dickey and Fuller's test at 5%.

    Least squares underestimates the sum for such a series.
    """
    fit = model.fit
    standard_error = fit.sigma * float(np.linalg.norm(fit.inverse_gram_factor[:, model.phi_slice].sum(1)))
    critical_value = 3.41 if model.terms.trend else 2.86
    return bool(1 - fit.beta[model.phi_slice].sum() < min(0.5, critical_value * standard_error))


def suggest_lags(model: Autoregression) -> list[str]:
    """Suggest further lags if the residuals of the autoregression are autocorrelated.

    Only lags that the model does not have yet are tested. The strongest autocorrelation must reach 3.5 standard errors,
    which is 3.5/√n for n residuals.

    Return a list with the suggestion, or an empty list.
    """
    lags = model.lags
    unit_residuals = np.nan_to_num(model.residuals[lags[-1] :]) / np.linalg.norm(model.fit.residuals)
    count = len(model.times)
    candidates = [lag for lag in range(1, min(count // 2, _SUGGESTED_LAG_LIMIT)) if lag not in lags]
    if not candidates:
        return []

    correlations = {lag: unit_residuals[lag:] @ unit_residuals[:-lag] for lag in candidates}
    strongest_lag = max(candidates, key=lambda lag: abs(correlations[lag]))
    correlation = correlations[strongest_lag]
    if abs(correlation) < 3.5 / math.sqrt(count):
        return []

    # The residual at the time t − k is yₜ₋ₖ − Σⱼ φⱼ yₜ₋ₖ₋ⱼ. To account for it, the model needs the lags k and k + j.
    shifted_lags = [lag + strongest_lag for lag in lags]
    better_lags = ",".join(str(lag) for lag in sorted({*lags, strongest_lag, *shifted_lags}))
    return [f"Errors {strongest_lag} steps apart have correlation {correlation:.2f}: try the lags {better_lags}."]


def min_series_length(lags: Lags) -> int:
    """Return the length of the shortest series whose autoregression has more rows than coefficients."""
    return int(lags[-1]) + len(lags) + 2


def is_auto(argument: object) -> bool:
    return isinstance(argument, str) and argument == "auto"
