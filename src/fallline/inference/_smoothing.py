"""The default of `forecast`: an average over regressions on a trend and a season, with errors that have a memory.

    yₜ = c + b t + sₜ + uₜ,   a(B) uₜ = m(B) σ wₜ εₜ,   B the shift by one step

The polynomials a and m range over a grid: stationary errors, a level that wanders (exponential smoothing), a slope that
does (a damped trend), and a season that does. Filtering y and the regressors by a/m leaves a ridge regression, since b
and s have normal priors of several sizes, among them 0. Its marginal likelihood is the weight of the model, and its
posterior gives the samples of the parameters. In the prior, the phases of the season are independent, or form a random
walk around the cycle, which lets a few cycles show a long season.

The season may grow linearly with the level, as in a multiplicative model whose origin is estimated too, and the noise
wₜ with its square root, as that of counts does. Where σ has drifted, or grows faster, old residuals count less for its
future value. Filled gaps do not count as data. A steep trend may break, so the forecast of a series with one
is less certain than its model says, the more so the further it looks beyond the series' length.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Float

from ._arma import Arma
from ._observations import Observations, Series
from .calendar_terms import Terms

__all__ = [
    "Smoothing",
    "choose_forgetting_factor",
    "compute_model_posterior",
    "compute_residuals",
    "favor_walks_with_drift",
    "find_clear_period",
    "find_likely_period",
    "sample_model_forecasts",
]

_CALENDAR_PERIODS = (4, 7, 12, 24, 52)  # These are tried even where they are too weak to be found among all periods.
_SEASON_P_VALUE = 0.05  # This is lenient, because the weights of the models decide afterwards.
_CLEAR_SEASON_P_VALUE = 1e-3  # for all periods together; the weights do not allow for such a search
_MIN_LENGTH_FOR_TWO_LAGS = 60  # A second lag tells irregular cycles from a season, but hides one in a short series.
_MIN_RESIDUAL_DEGREES = 5  # With fewer degrees of freedom, rounded values fit exactly by chance.

# The prior standard deviations of the slope b and of the season sₜ, in units of σ. With 0 the term is absent.
_TREND_PRIOR_SCALES = (0.0, 0.1, 1.0)
_SEASON_PRIOR_SCALES = (0.0, 0.3, 1.0, 3.0, 30.0)
_SMOOTH_SEASON_PRIOR_SCALES = (0.3, 1.0, 3.0, 10.0)  # of the change from one phase to the next
_MIN_SMOOTH_PERIOD = 13  # With fewer phases, smoothness saves few coefficients.
_FLAT_PRIOR_SCALE = 1e4  # the prior standard deviation of a coefficient that the data alone are to decide

# The ratios of the season's size at the highest level to that at the lowest. They are tried in this order, until the
# log evidence has fallen from its best by `_MAX_LOG_EVIDENCE_DROP`.
_SEASON_RATIOS = (1.0, 1.7, 3.0, 6.0, 15.0, 50.0, 200.0)
_MAX_LOG_EVIDENCE_DROP = 3.0
_NEGLIGIBLE_LOG_EVIDENCE = 15.0  # A model that is this far below the best would get no sample, so it is dropped.

_FORGETTING_FACTORS = (1.0, 0.97, 0.93, 0.87)  # factors by which a squared residual may lose weight in each step
_VARIANCE_PRIOR_WEIGHT = 4.0  # At the start of the series, the overall variance counts as this many residuals.

# Real series follow none of the models, so their likelihoods are overconfident. Exponential smoothing with a drift is
# hard to beat on them. It gets half of the weight times this power of its probability: a quarter at odds of 1 to 1,000.
_DRIFT_EVIDENCE_POWER = 0.1

# The effect of a shock grows by this factor times the drift, in units of σ, times its age over the series' length.
# It was tuned on half of M1, M3 and Tourism. The limits keep smooth series and long horizons from huge intervals.
_TREND_BREAK_GROWTH = 8.0
_MAX_RELATIVE_DRIFT = 2.0
_MAX_RELATIVE_AGE = 0.5

# These grids of parameters define the ARMA processes that the errors of a regression may follow.
_AR1_COEFFICIENTS = (-0.6, -0.3, 0.0, 0.3, 0.5, 0.7, 0.85)
_ARMA11_COEFFICIENTS = ((0.9, 0.3), (0.9, 0.6))  # pairs (φ, θ)
_LEVEL_RATES = (0.05, 0.1, 0.2, 0.3, 0.45, 0.6, 0.8, 1.0, 1.25)  # α of exponential smoothing
_HOLT_LEVEL_RATES = _LEVEL_RATES[1::2]  # a coarser grid, since Holt's method has two more parameters
_HOLT_DAMPINGS_AND_SLOPE_RATES = ((0.95, 0.05), (0.9, 0.2), (0.8, 0.6))
_SEASONAL_MA_COEFFICIENTS = (0.85, 0.6)


class Smoothing(NamedTuple):
    """One model of the average: a regression on a trend and a season, whose errors u follow a(B) u = m(B) noise.

    **Fields:**
    - `ar_polynomial`, `ma_polynomial`: the coefficients of a and m, in the shift B.
    - `trend_size`, `season_size`: the prior standard deviations of the slope and of the season, in units of σ.
    - `period`: that of the season, or 1 for none.
    - `growth`: how fast the size of the season grows with the level of the series.
    - `forgetting_factor`: the factor by which old residuals are discounted in each step, when σ is estimated.
    - `is_season_smooth`: whether `season_size` is that of the changes between neighboring phases.
    """

    ar_polynomial: Float[np.ndarray, " p"]
    ma_polynomial: Float[np.ndarray, " q"]
    trend_size: float
    season_size: float
    period: int
    growth: float
    forgetting_factor: float = 1.0
    is_season_smooth: bool = False

    @property
    def terms(self) -> Terms:
        """The trend and the season of the model, as they are reported to the user."""
        has_wandering_season = len(self.ar_polynomial) > 3  # Without a seasonal factor, the degree of a is at most 2.
        has_season = self.season_size > 0 or has_wandering_season
        return Terms(trend=self.trend_size > 0, season=self.period if has_season else None)

    @property
    def is_walk_with_drift(self) -> bool:
        """Whether the level wanders, as in simple exponential smoothing, about a slope that is hardly shrunk."""
        return self.ar_polynomial[1] == -1 and self.trend_size >= _TREND_PRIOR_SCALES[-1]


class _ErrorModel(NamedTuple):
    """The polynomials of the errors' process a(B) u = m(B) noise, and the prior weight of this process."""

    ar_polynomial: np.ndarray
    ma_polynomial: np.ndarray
    prior_weight: float


@functools.cache
def _list_error_models(period: int) -> list[_ErrorModel]:
    """List the candidate ARMA models for the errors of a regression, each with a prior weight.

    A polynomial is the list of its coefficients in rising powers of the backshift B. There are three groups of equal
    prior weight: stationary errors, a level that wanders as in simple exponential smoothing with the rate α, and a
    slope that wanders as in Holt's method with the damping φ. For a period above 1, each process also appears with a
    season that wanders.
    """
    # These are AR(1) and ARMA(1, 1) processes.
    stationary = [([1, -phi], [1, 0]) for phi in _AR1_COEFFICIENTS]
    stationary += [([1, -phi], [1, -theta]) for phi, theta in _ARMA11_COEFFICIENTS]

    # Simple exponential smoothing is an ARIMA(0, 1, 1) process.
    wandering_levels = [([1, -1], [1, alpha - 1]) for alpha in _LEVEL_RATES]
    wandering_slopes = [
        _compute_holt_polynomials(alpha, beta, phi)
        for alpha in _HOLT_LEVEL_RATES
        for phi, beta in _HOLT_DAMPINGS_AND_SLOPE_RATES
    ]
    models = [
        _ErrorModel(np.asarray(ar_polynomial, float), np.asarray(ma_polynomial, float), prior_weight=1 / len(group))
        for group in (stationary, wandering_levels, wandering_slopes)
        for ar_polynomial, ma_polynomial in group
    ]
    if period == 1:
        return models

    # Each process gets two seasonal versions, which share its prior weight.
    seasonal_models = [
        _add_wandering_season(model, period, theta, prior_weight=model.prior_weight / 2)
        for model in models
        for theta in _SEASONAL_MA_COEFFICIENTS
    ]
    return models + seasonal_models


def _compute_holt_polynomials(alpha: float, beta: float, phi: float) -> tuple[np.ndarray, list[float]]:
    """Return the AR and MA polynomials of the ARIMA(1, 1, 2) process that equals Holt's damped trend method.

    α is the smoothing rate of the level, β is the smoothing rate of the slope, and φ is the damping of the slope. The
    coefficients are in rising powers of the backshift B.
    """
    ar_polynomial = np.convolve([1, -1], [1, -phi])  # (1 − B)(1 − φB)
    ma_polynomial = [1, alpha + phi * alpha * beta - 1 - phi, phi * (1 - alpha)]
    return ar_polynomial, ma_polynomial


def _add_wandering_season(model: _ErrorModel, period: int, theta: float, prior_weight: float) -> _ErrorModel:
    """Multiply the AR polynomial by 1 − B^period and the MA polynomial by 1 − θ B^period, for the backshift B."""
    # Row k holds the coefficients of the polynomial B^k.
    powers = np.eye(period + 1)
    one, season_shift = powers[0], powers[-1]
    return _ErrorModel(
        ar_polynomial=np.convolve(model.ar_polynomial, one - season_shift),
        ma_polynomial=np.convolve(model.ma_polynomial, one - theta * season_shift),
        prior_weight=prior_weight,
    )


def _local_levels(y: Observations, period: int) -> Float[np.ndarray, " n+1"]:
    """Return the mean of the values just before each time, minus the overall mean; also for the next time."""
    width = min(max(period, 8), len(y.values))
    means = np.convolve(y.values - y.values.mean(), np.ones(width) / width, "valid")

    # The lowest level gets the least noise, so filled values must not set it.
    gap_counts = np.convolve(y.is_gap, np.ones(width), "valid")
    means = np.maximum(means, means[gap_counts <= np.median(gap_counts)].min())
    return np.concatenate([np.full(width, means[0]), means])


def _compute_season_amplitudes(y: Observations, period: int, growth: float, steps: int = 0) -> Series:
    """Return the size of the season at each time of the series and `steps` more, scaled to a mean of 1 on the series.

    The size is linear in the local level, with the slope `growth`. In the future the level is taken as constant.
    """
    levels = _local_levels(y, period)
    extended_levels = np.append(levels[:-1], np.full(steps, levels[-1]))
    sizes = 1 + growth * (extended_levels - levels.min())
    return sizes / sizes[: len(y.values)].mean()


def _build_design_matrix(season_amplitudes: Series, period: int) -> Float[np.ndarray, "n k"]:
    """Return the regressors: 1, the time, and the harmonics of the season, times its size.

    The harmonics are Hartley's, cos + sin. They are orthonormal over a cycle, and make both priors diagonal.
    """
    times = np.arange(len(season_amplitudes))
    angles = 2 * np.pi * np.outer(np.arange(period), np.arange(1, period)) / period
    harmonics = (np.cos(angles) + np.sin(angles)) / np.sqrt(period)
    return np.column_stack([np.ones(len(times)), times, harmonics[times % period] * season_amplitudes[:, None]])


def _prior_deviations(trend_size: float, season_size: float, is_season_smooth: bool, period: int) -> np.ndarray:
    """Return the prior standard deviation of the coefficient of each column of the design."""
    deviations = np.full(period - 1, season_size)
    if is_season_smooth:
        deviations /= 2 * np.sin(np.pi * np.arange(1, period) / period)  # the gain of a difference at each frequency
    return np.array([_FLAT_PRIOR_SCALE, trend_size, *deviations])


def _factor_ridge_systems(grams: np.ndarray, deviations: np.ndarray) -> np.ndarray:
    """Solve a batch of ridge regressions of y on X by one Cholesky factorization each.

    `grams` holds the matrices [X, y]ᵀ[X, y], and `deviations` the diagonals D of prior standard deviations; the two
    broadcast. Return the Cholesky factors of [XD, y]ᵀ[XD, y] + diag(1, …, 1, 0). The leading block of such a factor is
    that of the posterior precision, and its last entry is the norm of the residuals including the penalty.
    """
    scales = np.concatenate([deviations, np.ones((*deviations.shape[:-1], 1))], axis=-1)
    ridge = np.diag(np.append(np.ones(deviations.shape[-1]), 0.0))
    matrices = grams * scales[..., :, None] * scales[..., None, :] + ridge
    matrices[..., -1, -1] *= 1 + 1e-12  # This keeps the matrix of a nearly exact fit positive definite.
    return np.linalg.cholesky(matrices)


def find_likely_period(y: Series, candidates: Sequence[int] = ()) -> int | None:
    """Return the calendar period whose phases explain the changes of the series best, or None if none is plausible.

    The phase of a time is its remainder modulo the period. Each period that fits into the series more than twice gets
    an F test of whether the mean change differs between phases. The smallest p-value wins if it is significant.
    `candidates` are the periods of the series' own calendar, if that is known.
    """
    raw_changes = np.diff(y) - np.diff(y).mean()

    # Divide the changes by their local size, or else the last years of a growing series would decide alone.
    local_sizes = scipy.ndimage.uniform_filter1d(np.abs(raw_changes), max(len(raw_changes) // 4, 1))
    scaled_changes = raw_changes / np.maximum(local_sizes, 1e-3 * local_sizes.max())
    changes = scaled_changes - scaled_changes.mean()

    periods = [period for period in candidates or _CALENDAR_PERIODS if 2 * period < len(changes)]
    p_values = {period: _compute_period_p_value(changes, period) for period in periods}
    if not p_values:
        return None
    best_period = min(p_values, key=lambda period: p_values[period])
    return best_period if p_values[best_period] < _SEASON_P_VALUE else None


def find_clear_period(y: Series, max_period: int) -> int | None:
    """Return the period that best improves an autoregression with a trend, if it clearly does, from two cycles on.

    The autoregression is fitted anew with each period. Fitted first, it would take up most of a smooth season.
    """
    lags = 1 if len(y) < _MIN_LENGTH_FOR_TWO_LAGS else 2
    count = len(y) - lags
    regressor_count = lags + 1
    periods = np.arange(2, min(count // 2, max_period, count - regressor_count - _MIN_RESIDUAL_DEGREES) + 1)
    if not len(periods):
        return None
    windows = np.lib.stride_tricks.sliding_window_view(_standardize(y), lags + 1)
    columns = np.column_stack([np.arange(count) / count, windows])

    def compute_residual_squares(period: int) -> float:
        phases = np.arange(count) % period
        phase_sums = np.column_stack([np.bincount(phases, column) for column in columns.T])
        centered = columns - (phase_sums / np.bincount(phases)[:, None])[phases]
        residuals = centered[:, -1] - centered[:, :-1] @ np.linalg.lstsq(centered[:, :-1], centered[:, -1])[0]
        return max(float(residuals @ residuals), 1e-20)  # The floor makes rounding errors look alike.

    squares = np.array([compute_residual_squares(period) for period in periods.tolist()])
    degrees_of_freedom = count - periods - regressor_count
    f_statistics = np.maximum(compute_residual_squares(1) / squares - 1, 0) * degrees_of_freedom / (periods - 1)
    p_values = scipy.special.fdtrc(periods - 1, degrees_of_freedom, f_statistics)
    best = np.argmin(p_values)
    return int(periods[best]) if p_values[best] * len(periods) < _CLEAR_SEASON_P_VALUE else None


def _compute_period_p_value(values: Series, period: int) -> float:
    """Return the p-value of an F test of whether centered values have the same mean at each time modulo `period`."""
    count = len(values)
    phases = np.arange(count) % period
    between_phase_squares = np.sum(np.bincount(phases, values) ** 2 / np.bincount(phases))
    within_phase_squares = max(values @ values - between_phase_squares, 1e-300)
    f_statistic = between_phase_squares / within_phase_squares * (count - period) / (period - 1)

    # `fdtrc` is the upper tail of the F distribution.
    return float(scipy.special.fdtrc(period - 1, count - period, f_statistic))


def compute_model_posterior(
    y: Observations, trend: bool | None, periods: Iterable[int], is_season_given: bool
) -> tuple[list[Smoothing], np.ndarray]:
    """List the plausible models of the series y, and compute their posterior probabilities.

    **Arguments:**
    - `trend`: whether the models have a trend, or None to try both.
    - `periods`: the periods of the seasons to try, where 1 stands for no season.
    - `is_season_given`: whether the user has specified the season. If not, a seasonal effect of 0 is tried too.
    """
    models = []
    log_posteriors = []
    for period in periods:
        # For this period, try seasons whose amplitude grows more or less strongly with the series' local mean.
        period_models, period_log_posteriors = _search_season_growth(y, trend, period, is_season_given)
        models += period_models
        log_posteriors += period_log_posteriors
    return models, scipy.special.softmax(np.concatenate(log_posteriors))


def favor_walks_with_drift(models: list[Smoothing], probabilities: np.ndarray) -> np.ndarray:
    """Return weights that mix the models' posterior with its part on the walks with a drift."""
    walk_probabilities = probabilities * [model.is_walk_with_drift for model in models]
    total = walk_probabilities.sum()
    if total == 0:
        return probabilities
    fraction = total**_DRIFT_EVIDENCE_POWER / 2
    return (1 - fraction) * probabilities + fraction * walk_probabilities / total


def _search_season_growth(
    y: Observations, trend: bool | None, period: int, is_season_given: bool
) -> tuple[list[Smoothing], list[np.ndarray]]:
    """List models of the series y whose seasonal amplitude grows with the series' level (its local mean).

    Let the amplitude ratio be the amplitude at the highest level divided by that at the lowest level. Increasing ratios
    are tried until the evidence of a ratio, summed over its models, has clearly passed its maximum.

    **Arguments:**
    - `trend`: whether the models have a trend, or None to try both.
    - `is_season_given`: whether the user has specified the season. If not, a seasonal effect of 0 is tried too.

    Return the models, and for each ratio an array with the unnormalized log posteriors of its models.
    """
    # The slope below is divided by the range of the levels. The floor keeps it moderate if the level hardly varies.
    level_range = max(np.ptp(_local_levels(y, period)), y.values.std())
    models = []
    log_posteriors_by_ratio = []
    best_log_evidence = -np.inf
    for amplitude_ratio in _SEASON_RATIOS:
        amplitude_slope = (amplitude_ratio - 1) / level_range
        new_models, log_posteriors = _compute_model_evidences(y, trend, period, is_season_given, amplitude_slope)
        models += new_models
        log_posteriors_by_ratio.append(log_posteriors)

        log_evidence = float(scipy.special.logsumexp(log_posteriors))
        if log_evidence < best_log_evidence - _MAX_LOG_EVIDENCE_DROP:
            break
        best_log_evidence = max(best_log_evidence, log_evidence)
    return models, log_posteriors_by_ratio


def choose_forgetting_factor(y: Observations, model: Smoothing) -> float:
    """Choose the factor by which old squared residuals are discounted in each step, when the variance is estimated.

    For each candidate, every residual is predicted by Student's t distribution from the discounted residuals before
    it. The candidate with the highest posterior probability wins.
    """
    residuals = _fit_model(y, model, steps=0).residuals
    squares = residuals**2 / np.mean(residuals**2)

    # Each residual adds 1 to the degrees of freedom of later predictions, and its square to their sum of squares.
    # The prior acts like a few residuals of average size before the series begins.
    earlier_squares = np.append(_VARIANCE_PRIOR_WEIGHT, squares[:-1])
    earlier_counts = np.append(_VARIANCE_PRIOR_WEIGHT, np.ones(len(squares) - 1))

    def discounted_sums(values: np.ndarray, factor: float) -> np.ndarray:
        """Compute the running sums sₜ = factor · (sₜ₋₁ + valuesₜ)."""
        return factor * np.asarray(scipy.signal.lfilter([1], [1, -factor], values))

    def log_posterior(factor: float) -> float:
        """Return the log posterior of a forgetting factor, up to a constant."""
        degrees_of_freedom = discounted_sums(earlier_counts, factor)
        sum_of_squares = discounted_sums(earlier_squares, factor)
        log_densities = _compute_student_log_density(squares, degrees_of_freedom, sum_of_squares)

        # In the prior, a constant variance (the factor 1) is as likely as all other factors together.
        log_prior = np.log(len(_FORGETTING_FACTORS) - 1) if factor == 1 else 0.0
        return float(np.sum(log_densities)) + log_prior

    return max(_FORGETTING_FACTORS, key=log_posterior)


def _compute_student_log_density(
    squares: np.ndarray, degrees_of_freedom: np.ndarray, sum_of_squares: np.ndarray
) -> np.ndarray:
    """Compute the log density of Student's t distribution, up to a constant, at values with the given `squares`.

    The squared scale of the distribution is `sum_of_squares` / `degrees_of_freedom`.
    """
    exponent = (degrees_of_freedom + 1) / 2
    log_normalizer = scipy.special.gammaln(exponent) - scipy.special.gammaln(degrees_of_freedom / 2)
    return log_normalizer - np.log(sum_of_squares) / 2 - exponent * np.log1p(squares / sum_of_squares)


def _compute_model_evidences(
    y: Observations, trend: bool | None, period: int, is_season_given: bool, growth: float
) -> tuple[list[Smoothing], np.ndarray]:
    """List regression models with a given season, and compute their unnormalized log posteriors.

    The season has the given `period`. Its amplitude is a linear function of the series' local mean, with the slope
    `growth`.

    The models form a grid. Each row is an ARMA model of the errors. Each column is a prior of the trend and the season.
    Models with a negligible posterior are left out.
    """
    priors, log_prior_weights = _list_prior_scales(trend, period, is_season_given)
    coefficient_deviations = np.array([_prior_deviations(*prior, period) for prior in priors])
    error_models = _list_error_models(period)
    log_priors = np.log([model.prior_weight for model in error_models])[:, None] + log_prior_weights

    # log posterior = log marginal likelihood + normalized log prior.
    log_posteriors = _compute_log_marginal_likelihoods(y, error_models, coefficient_deviations, period, growth)
    log_posteriors += log_priors - scipy.special.logsumexp(log_priors)

    is_plausible = log_posteriors >= log_posteriors.max() - _NEGLIGIBLE_LOG_EVIDENCE
    models = []
    for row, column in np.argwhere(is_plausible).tolist():
        trend_deviation, season_deviation, is_season_smooth = priors[column]
        model = Smoothing(
            ar_polynomial=error_models[row].ar_polynomial,
            ma_polynomial=error_models[row].ma_polynomial,
            trend_size=trend_deviation,
            season_size=season_deviation,
            period=period,
            growth=growth,
            is_season_smooth=is_season_smooth,
        )
        models.append(model)
    return models, log_posteriors[is_plausible]


def _compute_log_marginal_likelihoods(
    y: Observations, error_models: list[_ErrorModel], prior_deviations: np.ndarray, period: int, growth: float
) -> Float[np.ndarray, "error_models priors"]:
    """Compute the log marginal likelihood of a regression of y on a trend and a season, up to a constant.

    The result has a row for each ARMA process in `error_models`. It has a column for each row of `prior_deviations`,
    which holds the prior standard deviations of the coefficients. The season has the given `period`, and its amplitude
    is a linear function of the series' local mean, with the slope `growth`.
    """
    amplitudes = _compute_season_amplitudes(y, period, growth)

    # The model takes the variance of the noise to be proportional to the season's amplitude.
    noise_scales = np.sqrt(amplitudes) * y.noise[: len(amplitudes)]
    regressors_and_y = np.column_stack([_build_design_matrix(amplitudes, period), _standardize(y.values)])

    grams = []
    half_log_covariances = np.empty((len(error_models), 1))
    for row, model in enumerate(error_models):
        errors = Arma(model.ar_polynomial, model.ma_polynomial, noise_scales, y.is_gap)
        whitened, half_log_covariances[row] = errors.whiten(regressors_and_y)
        grams.append(whitened.T @ whitened)

    # `_factor_ridge_systems` multiplies the regressors by their prior deviations, so that the prior is N(0, I) and has
    # the determinant 1. It adds that I to the regressors' block of the Gram matrix, and returns the Cholesky factor.
    diagonals = [_factor_ridge_systems(gram, prior_deviations).diagonal(0, -2, -1).copy() for gram in grams]

    # y is the last column. So the last diagonal entry is the norm of the penalized residuals. The product of the other
    # diagonal entries is the square root of the determinant of the posterior precision.
    log_diagonals = np.log(diagonals)
    half_log_determinants = log_diagonals[..., :-1].sum(axis=-1)
    log_residual_norms = log_diagonals[..., -1]

    degrees_of_freedom = np.count_nonzero(~y.is_gap) - 1  # The intercept takes one.
    return -half_log_determinants - degrees_of_freedom * log_residual_norms - half_log_covariances


def _list_prior_scales(
    trend: bool | None, period: int, is_season_given: bool
) -> tuple[list[tuple[float, float, bool]], np.ndarray]:
    """List the priors (scale of the trend, scale of the season, whether that is smooth), and their log weights.

    A scale is the prior standard deviation of a term's coefficients. The scale 0 leaves the term out.

    **Arguments:**
    - `trend`: whether the model has a trend, or None if that is unknown.
    - `period`: the period of the season, or 1 for no season.
    - `is_season_given`: whether the season is known to exist.
    """
    if trend is None:
        trend_scales = _TREND_PRIOR_SCALES
    elif trend:
        trend_scales = (_FLAT_PRIOR_SCALE,)
    else:
        trend_scales = (0.0,)

    if period == 1:
        season_scales = (0.0,)
    elif is_season_given:
        season_scales = _SEASON_PRIOR_SCALES[1:]  # without the scale 0
    else:
        season_scales = _SEASON_PRIOR_SCALES
    seasons = [(scale, False) for scale in season_scales]
    if period >= _MIN_SMOOTH_PERIOD:
        seasons += [(scale, True) for scale in _SMOOTH_SEASON_PRIOR_SCALES]
    priors = [(trend_scale, *season) for trend_scale, season in itertools.product(trend_scales, seasons)]

    # In the prior, having no season is as likely as all scales of a season together.
    weight_without_season = max(len(seasons) - 1, 1)
    return priors, np.log([weight_without_season if season_scale == 0 else 1 for _, season_scale, _ in priors])


class _RidgeFit(NamedTuple):
    """The ridge regression of one model.

    **Fields:**
    - `amplitudes`, `design`: the size of the season and the regressors, at the times of the series and after it.
    - `errors`: the process of the regression's errors.
    - `columns`, `whitened`: the regressors and the standardized series, before and after whitening.
    - `cholesky_factor`, `prior_deviations`: the result of `_factor_ridge_systems`, and the prior standard deviations
      that went into it.
    - `residuals`: the whitened residuals of the posterior mean, without those at gaps.
    """

    amplitudes: Series
    design: np.ndarray
    errors: Arma
    columns: np.ndarray
    whitened: np.ndarray
    cholesky_factor: np.ndarray
    prior_deviations: np.ndarray
    residuals: Series


def _fit_model(y: Observations, model: Smoothing, steps: int) -> _RidgeFit:
    """Fit the coefficients of one model to the series, and extend its regressors `steps` into the future.

    The fit is a ridge regression of the standardized series on a constant, the time and the season.
    """
    n = len(y.values)

    # The season's amplitude is a linear function of the series' local mean, with the slope `model.growth`.
    season_amplitudes = _compute_season_amplitudes(y, model.period, model.growth, steps)
    design = _build_design_matrix(season_amplitudes, model.period)

    # The model takes the variance of the noise to be proportional to the season's amplitude.
    noise_scales = np.sqrt(season_amplitudes[:n]) * y.noise[:n]
    errors = Arma(model.ar_polynomial, model.ma_polynomial, noise_scales, y.is_gap)
    regressors_and_y = np.column_stack([design[:n], _standardize(y.values)])
    whitened, _ = errors.whiten(regressors_and_y)

    # `trend_size` and `season_size` are the prior standard deviations of the coefficients.
    prior_deviations = _prior_deviations(model.trend_size, model.season_size, model.is_season_smooth, model.period)

    # Let X be the regressors times their prior deviations. The ridge regression is (XᵀX + I) u = Xᵀy. With y as an
    # extra column, the Cholesky factor is [[L, 0], [cᵀ, ρ]], where LLᵀ = XᵀX + I and Lc = Xᵀy. So u solves Lᵀu = c.
    cholesky_factor = _factor_ridge_systems(whitened.T @ whitened, prior_deviations)
    L, c = cholesky_factor[:-1, :-1], cholesky_factor[-1, :-1]
    scaled_beta = np.linalg.solve(L.T, c)
    beta = scaled_beta * prior_deviations

    whitened_regressors, whitened_y = whitened[~y.is_gap, :-1], whitened[~y.is_gap, -1]
    return _RidgeFit(
        amplitudes=season_amplitudes,
        design=design,
        errors=errors,
        columns=regressors_and_y,
        whitened=whitened,
        cholesky_factor=cholesky_factor,
        prior_deviations=prior_deviations,
        residuals=whitened_y - whitened_regressors @ beta,
    )


def compute_residuals(y: Observations, model: Smoothing) -> Series:
    """Return the whitened residuals of a model at each time, with NaN at the gaps."""
    residuals = np.full(len(y.values), np.nan)
    residuals[~y.is_gap] = _fit_model(y, model, steps=0).residuals
    return residuals


def _standardize(y: Series) -> Series:
    return (y - y.mean()) / y.std()


def sample_model_forecasts(
    y: Observations, model: Smoothing, steps: int, num_draws: int, rng: np.random.Generator
) -> tuple[Float[np.ndarray, "1+draws steps"], Float[np.ndarray, "1+draws steps"]]:
    """Forecast the series by one model. Return the means of the next steps, and their responses to one shock.

    The first row of both is for the estimate of the coefficients β and the noise σ, and each other row for one draw.
    """
    n = len(y.values)
    fit = _fit_model(y, model, steps)
    betas, sigmas = _draw_parameters(fit, model.forgetting_factor, num_draws, rng)

    continued, gap_errors = fit.errors.extend(fit.columns, fit.whitened, steps)
    continued_design, continued_series = continued[:, :-1], continued[:, -1]

    # The forecast is the future of the regression plus the future error, which is the series minus the regression.
    means = continued_series + betas @ (fit.design[n:] - continued_design).T
    means[1:] += sigmas[1:, None] * rng.standard_normal((num_draws, gap_errors.shape[1])) @ gap_errors.T

    # The fit was for the standardized series, so restore the units.
    values = y.values
    response = scipy.signal.lfilter(model.ma_polynomial, model.ar_polynomial, scipy.signal.unit_impulse(steps))
    responses = values.std() * np.sqrt(fit.amplitudes[-1]) * sigmas[:, None] * response
    responses[1:] = _allow_for_trend_breaks(values, responses[1:])
    return values.mean() + values.std() * means, responses


def _allow_for_trend_breaks(y: Series, responses: Float[np.ndarray, "draws steps"]) -> Float[np.ndarray, "draws steps"]:
    """Let the lasting part of each response to a shock grow, as if the shock had also changed the recent drift."""
    half = len(y) // 2
    drift = abs(y[-1] - y[-1 - half]) / half
    relative_drifts = np.minimum(drift / responses[:, :1], _MAX_RELATIVE_DRIFT)
    relative_ages = np.minimum(np.arange(responses.shape[1]) / len(y), _MAX_RELATIVE_AGE)
    return responses * (1 + _TREND_BREAK_GROWTH * relative_drifts * relative_ages)


def _draw_parameters(
    fit: _RidgeFit, forgetting_factor: float, num_draws: int, rng: np.random.Generator
) -> tuple[Float[np.ndarray, "1+draws k"], Float[np.ndarray, " 1+draws"]]:
    """Draw the coefficients β and the noise level σ of a ridge regression from their posterior.

    In the estimate of σ, a residual from k steps ago has the weight `forgetting_factor` ** k.

    Return the β and the σ, each with 1 + `num_draws` rows. Row 0 is the point estimate, and the other rows are draws.
    """
    # The Cholesky factor of the penalized Gram matrix of [regressors, y] has three blocks:
    # - L, the leading block. LLᵀ is the posterior precision for σ = 1.
    # - c, the last row without its last entry. The estimate solves Lᵀβ = c.
    # - ρ, the last entry. It is the norm of the residuals including the penalty.
    L, c, rho = fit.cholesky_factor[:-1, :-1], fit.cholesky_factor[-1, :-1], fit.cholesky_factor[-1, -1]

    # The n − 1 degrees of freedom are multiplied by the mean weight.
    n = len(fit.residuals)
    age_weights = forgetting_factor ** np.arange(n)[::-1]
    degrees_of_freedom = age_weights.sum() * (n - 1) / n

    # ρ² is multiplied by Σ w r² / Σ r², for the weights w and the residuals r.
    kept_fraction_of_squares = age_weights @ fit.residuals**2 / (fit.residuals @ fit.residuals)
    discounted_norm = rho * np.sqrt(kept_fraction_of_squares)

    # A draw of σ is the discounted norm over the root of a χ² variable. The point estimate uses the mean of χ².
    mean_chi_square = degrees_of_freedom
    chi_squares = np.append(mean_chi_square, rng.chisquare(degrees_of_freedom, num_draws))
    sigmas = discounted_norm / np.sqrt(chi_squares)

    # In units of the prior deviations, a draw of β solves Lᵀβ = c + σξ for a standard normal ξ. The estimate has ξ = 0.
    coefficient_count = len(fit.prior_deviations)
    normals = np.vstack([np.zeros(coefficient_count), rng.standard_normal((num_draws, coefficient_count))])
    right_sides = c + sigmas[:, None] * normals
    betas = np.linalg.solve(L.T, right_sides.T).T * fit.prior_deviations
    return betas, sigmas
