"""The default of `forecast`: an average over regressions on a trend and a season, with errors that have a memory.

    yₜ = c + b t + sₜ + uₜ,   a(B) uₜ = m(B) σ wₜ εₜ,   B the shift by one step

The polynomials a and m range over a grid: stationary errors, a level that wanders (exponential smoothing), a slope that
does (a damped trend), and a season that does. Filtering y and the regressors by a/m leaves a ridge regression, since b
and s have normal priors of several sizes, among them 0. Its marginal likelihood is the weight of the model, and its
posterior gives the samples of the parameters. The season may grow linearly with the level, as in a multiplicative
model whose origin is estimated too, and the noise wₜ with its square root, as that of counts does. Where σ
has drifted, or grows faster, old residuals count less for its future value.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np
import scipy
from jaxtyping import Float

from .calendar_terms import Terms

__all__ = ["Smoothing", "compute_model_posterior", "find_likely_period", "sample_model_forecasts"]
Series = Float[np.ndarray, " n"]

_CALENDAR_PERIODS = (4, 7, 12, 24, 52)  # These are tried even where they are too weak to be found among all periods.
_SEASON_P_VALUE = 0.05  # This is lenient, because the weights of the models decide afterwards.

# The prior standard deviations of the slope b and of the season sₜ, in units of σ. With 0 the term is absent.
_TREND_PRIOR_SCALES = (0.0, 0.1, 1.0)
_SEASON_PRIOR_SCALES = (0.0, 0.3, 1.0, 3.0, 30.0)
_FLAT_PRIOR_SCALE = 1e4  # the prior standard deviation of a coefficient that the data alone are to decide

# The ratios of the season's size at the highest level to that at the lowest. They are tried in this order, until the
# log evidence has fallen from its best by `_MAX_LOG_EVIDENCE_DROP`.
_SEASON_RATIOS = (1.0, 1.7, 3.0, 6.0, 15.0, 50.0, 200.0)
_MAX_LOG_EVIDENCE_DROP = 3.0
_NEGLIGIBLE_LOG_EVIDENCE = 15.0  # A model that is this far below the best would get no sample, so it is dropped.

_FORGETTING_FACTORS = (1.0, 0.97, 0.93, 0.87)  # factors by which a squared residual may lose weight in each step
_VARIANCE_PRIOR_WEIGHT = 4.0  # At the start of the series, the overall variance counts as this many residuals.


class Smoothing(NamedTuple):
    """One model of the average: a regression on a trend and a season, whose errors u follow a(B) u = m(B) noise.

    **Fields:**
    - `a`, `m`: the coefficients of the autoregressive and the moving-average polynomial in the shift B.
    - `trend_size`, `season_size`: the prior standard deviations of the slope and of the season, in units of σ.
    - `period`: that of the season, or 1 for none.
    - `growth`: how fast the size of the season grows with the level of the series.
    - `memory`: the factor by which old residuals are discounted in each step, when σ is estimated.
    """

    a: Float[np.ndarray, " p"]
    m: Float[np.ndarray, " q"]
    trend_size: float
    season_size: float
    period: int
    growth: float
    memory: float = 1.0

    @property
    def terms(self) -> Terms:
        """The trend and the season of the model, as they are reported to the user."""
        has_wandering_season = len(self.a) > 3  # Without a seasonal factor, the degree of a is at most 2.
        has_season = self.season_size > 0 or has_wandering_season
        return Terms(trend=self.trend_size > 0, season=self.period if has_season else None)


class _ErrorModel(NamedTuple):
    """The polynomials of the errors' process a(B) u = m(B) noise, and the prior weight of this process."""

    ar_polynomial: np.ndarray
    ma_polynomial: np.ndarray
    prior_weight: float


@functools.cache
def _list_error_models(period: int) -> list[_ErrorModel]:
    """List the processes of the errors that are averaged over, each with its AR and MA polynomial and a prior weight.

    A polynomial is the list of its coefficients in rising powers of the backshift B. There are three groups of equal
    prior weight: stationary errors, a level that wanders as in simple exponential smoothing with the rate α, and a
    slope that wanders as in Holt's method with the damping φ. For a period above 1, each process also appears with a
    season that wanders.
    """
    # These are AR(1) and ARMA(1, 1) processes.
    stationary = [([1, -phi], [1, 0]) for phi in (-0.6, -0.3, 0.0, 0.3, 0.5, 0.7, 0.85)]
    stationary += [([1, -0.9], [1, -theta]) for theta in (0.3, 0.6)]

    # Simple exponential smoothing is an ARIMA(0, 1, 1) process, and the damped trend an ARIMA(1, 1, 2) process.
    rates = (0.05, 0.1, 0.2, 0.3, 0.45, 0.6, 0.8, 1.0, 1.25)
    wandering_levels = [([1, -1], [1, alpha - 1]) for alpha in rates]
    wandering_slopes = [
        (np.convolve([1, -1], [1, -phi]), [1, alpha + phi * alpha * slope_rate - 1 - phi, phi * (1 - alpha)])
        for alpha in rates[1::2]
        for phi, slope_rate in ((0.95, 0.05), (0.9, 0.2), (0.8, 0.6))
    ]
    models = [
        _ErrorModel(np.asarray(ar_polynomial, float), np.asarray(ma_polynomial, float), prior_weight=1 / len(group))
        for group in (stationary, wandering_levels, wandering_slopes)
        for ar_polynomial, ma_polynomial in group
    ]
    if period == 1:
        return models

    # A wandering season multiplies the AR polynomial by 1 − B^period and the MA polynomial by 1 − θ B^period. The two
    # values of θ share the prior weight.
    powers = np.eye(period + 1)
    one, season_shift = powers[0], powers[-1]
    seasonal_models = [
        _ErrorModel(
            np.convolve(ar_polynomial, one - season_shift),
            np.convolve(ma_polynomial, one - theta * season_shift),
            prior / 2,
        )
        for ar_polynomial, ma_polynomial, prior in models
        for theta in (0.85, 0.6)
    ]
    return models + seasonal_models


def _local_levels(y: Series, period: int) -> Float[np.ndarray, " n+1"]:
    """Return the mean of the values just before each time, minus the overall mean; also for the next time."""
    width = min(max(period, 8), len(y))
    means = np.convolve(y - y.mean(), np.ones(width) / width, "valid")
    return np.concatenate([np.full(width, means[0]), means])


def _compute_season_amplitudes(y: Series, period: int, growth: float, steps: int = 0) -> Series:
    """Return the size of the season at each time of the series and `steps` more, scaled to a mean of 1 on the series.

    The size is linear in the local level, with the slope `growth`. In the future the level is taken as constant.
    """
    levels = _local_levels(y, period)
    extended_levels = np.append(levels[:-1], np.full(steps, levels[-1]))
    sizes = 1 + growth * (extended_levels - levels.min())
    return sizes / sizes[: len(y)].mean()


def _build_design_matrix(season_amplitudes: Series, period: int) -> Float[np.ndarray, "n k"]:
    """Return the regressors: 1, the time, and a centered indicator of each phase of the season, times its size."""
    times = np.arange(len(season_amplitudes))
    indicators = (times[:, None] % period == np.arange(period)) - 1 / period
    return np.column_stack([np.ones(len(times)), times, indicators * season_amplitudes[:, None]])


def _prior_deviations(trend_size: float, season_size: float, period: int) -> np.ndarray:
    """Return the prior standard deviation of the coefficient of each column of the design."""
    return np.array([_FLAT_PRIOR_SCALE, trend_size, *[season_size] * period])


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


def find_likely_period(y: Series) -> int | None:
    """Return the calendar period whose phases explain the changes of the series best, or None if none is plausible.

    The phase of a time is its remainder modulo the period. Each period that fits into the series more than twice gets
    an F test of whether the mean change differs between phases. The smallest p-value wins if it is significant.
    """
    changes = np.diff(y) - np.diff(y).mean()
    # Divide the changes by their local size, or else the last years of a growing series would decide alone.
    local_sizes = scipy.ndimage.uniform_filter1d(np.abs(changes), max(len(changes) // 4, 1))
    changes = changes / np.maximum(local_sizes, 1e-3 * local_sizes.max())
    changes -= changes.mean()

    count = len(changes)
    p_values = {}
    for period in _CALENDAR_PERIODS:
        if 2 * period < count:
            phases = np.arange(count) % period
            between_phase_squares = np.sum(np.bincount(phases, changes) ** 2 / np.bincount(phases))
            within_phase_squares = max(changes @ changes - between_phase_squares, 1e-300)
            f_statistic = between_phase_squares / within_phase_squares * (count - period) / (period - 1)

            # `fdtrc` is the upper tail of the F distribution.
            p_values[period] = scipy.special.fdtrc(period - 1, count - period, f_statistic)
    if not p_values:
        return None
    best_period = min(p_values, key=lambda period: p_values[period])
    return best_period if p_values[best_period] < _SEASON_P_VALUE else None


def compute_model_posterior(
    y: Series, trend: bool | None, periods: Iterable[int], is_season_given: bool
) -> tuple[list[Smoothing], np.ndarray]:
    """Return all plausible models of the series y, and their posterior probabilities.

    `trend` says whether the models have one, and is None if the data are to decide. `periods` are those of the seasons
    to try, where 1 stands for no season. With `is_season_given`, every model has a season.
    """
    models = []
    log_evidences = []
    for period in periods:
        # Try seasons that grow more and more with the level, until the evidence has clearly fallen from its best. The
        # ratio compares the season's size at the highest level with that at the lowest.
        level_range = max(np.ptp(_local_levels(y, period)), y.std())
        best_log_total = -np.inf
        for season_ratio in _SEASON_RATIOS:
            growth = (season_ratio - 1) / level_range
            new_models, log_evidence = _compute_model_evidences(y, trend, period, is_season_given, growth)
            models += new_models
            log_evidences.append(log_evidence)
            log_total_evidence = float(scipy.special.logsumexp(log_evidence))
            if log_total_evidence < best_log_total - _MAX_LOG_EVIDENCE_DROP:
                break
            best_log_total = max(best_log_total, log_total_evidence)
    weights = scipy.special.softmax(np.concatenate(log_evidences))

    # All models share the factor (`memory`) by which the best of them discounts old residuals.
    best_model = models[int(np.argmax(weights))]
    memory = _choose_forgetting_factor(_fit_model(y, best_model, steps=0).residuals)
    return [model._replace(memory=memory) for model in models], weights


def _choose_forgetting_factor(residuals: Series) -> float:
    """Choose the factor by which old squared residuals are discounted in each step, when the variance is estimated.

    For each candidate, every residual is predicted by Student's t distribution from the discounted residuals before
    it. The candidate with the highest posterior probability wins.
    """
    squares = residuals**2 / np.mean(residuals**2)

    # Row t holds what the residual before time t adds to the count and to the sum of squares. The first row is the
    # prior, which is worth a few residuals of average size.
    increments = np.column_stack([np.ones(len(squares)), squares])
    increments = np.vstack([np.full(2, _VARIANCE_PRIOR_WEIGHT), increments[:-1]])

    def log_posterior(memory: float) -> float:
        """Return the log posterior of a discount factor, up to a constant."""
        # The filter sums the increments up to each time, each discounted by its age.
        degrees_of_freedom, sum_of_squares = memory * scipy.signal.lfilter([1], [1, -memory], increments, axis=0).T
        log_normalizers = scipy.special.gammaln((degrees_of_freedom + 1) / 2) - scipy.special.gammaln(
            degrees_of_freedom / 2
        )
        log_densities = (
            log_normalizers
            - np.log(sum_of_squares) / 2
            - (degrees_of_freedom + 1) / 2 * np.log1p(squares / sum_of_squares)
        )

        # In the prior, a constant variance is as likely as all discounts together.
        log_prior = np.log(len(_FORGETTING_FACTORS) - 1) if memory == 1 else 0.0
        return float(np.sum(log_densities)) + log_prior

    return max(_FORGETTING_FACTORS, key=log_posterior)


def _compute_model_evidences(
    y: Series, trend: bool | None, period: int, is_season_given: bool, growth: float
) -> tuple[list[Smoothing], np.ndarray]:
    """Return the models of one period and one growth, and the logarithms of their marginal likelihoods times priors.

    `growth` is the slope of the season's size against the level of the series. The models form a grid, with a row for
    each process of the errors and a column for each pair of prior standard deviations ("sizes") of the trend and the
    season. Those of negligible weight are left out.
    """
    size_pairs, log_size_priors = _list_prior_scales(trend, period, is_season_given)
    prior_deviations = np.array([_prior_deviations(*pair, period) for pair in size_pairs])
    error_models = _list_error_models(period)
    log_priors = np.log([model.prior_weight for model in error_models])[:, None] + log_size_priors

    # Filtering by the AR polynomial `ar_polynomial` over the MA polynomial `ma_polynomial`, and dividing by the noise's
    # scale, makes the errors white. That scale is the square root of the season's size.
    season_sizes = _compute_season_amplitudes(y, period, growth)
    noise_scales = np.sqrt(season_sizes[:, None])
    regressors_and_y = np.column_stack([_build_design_matrix(season_sizes, period), _standardize(y)])
    whitened = (
        scipy.signal.lfilter(model.ar_polynomial, model.ma_polynomial, regressors_and_y, axis=0) / noise_scales
        for model in error_models
    )
    grams = np.array([matrix.T @ matrix for matrix in whitened])

    # The marginal likelihood of a ridge regression follows from one Cholesky factor. Its last diagonal entry is the
    # norm of the penalized residuals, and the others multiply to the root of the posterior precision's determinant.
    cholesky_factors = _factor_ridge_systems(grams[:, None], prior_deviations)
    log_diagonals = np.log(np.diagonal(cholesky_factors, axis1=2, axis2=3))
    log_determinants = log_diagonals[..., :-1].sum(axis=2)
    log_residual_norms = log_diagonals[..., -1]
    log_evidence = -log_determinants - (len(y) - 1) * log_residual_norms - np.log(noise_scales).sum()
    log_evidence += log_priors - scipy.special.logsumexp(log_priors)

    is_plausible = log_evidence >= log_evidence.max() - _NEGLIGIBLE_LOG_EVIDENCE
    models = [
        Smoothing(error_models[row].ar_polynomial, error_models[row].ma_polynomial, *size_pairs[column], period, growth)
        for row, column in np.argwhere(is_plausible).tolist()
    ]
    return models, log_evidence[is_plausible]


def _list_prior_scales(
    trend: bool | None, period: int, is_season_given: bool
) -> tuple[list[tuple[float, float]], np.ndarray]:
    """List the pairs of prior sizes of the trend and the season, with the logarithms of their unnormalized weights.

    A size is the prior standard deviation of a term's coefficients, and 0 leaves the term out. `trend` None tries
    several sizes, and True takes a flat prior. A `period` of 1 means no season, and `is_season_given` requires one.
    """
    trend_sizes = {None: _TREND_PRIOR_SCALES, True: (_FLAT_PRIOR_SCALE,), False: (0.0,)}[trend]
    if period == 1:
        season_sizes = (0.0,)
    elif is_season_given:
        season_sizes = _SEASON_PRIOR_SCALES[1:]  # without the size 0
    else:
        season_sizes = _SEASON_PRIOR_SCALES
    pairs = list(itertools.product(trend_sizes, season_sizes))

    # In the prior, having no season is as likely as all sizes of a season together.
    weight_without_season = max(len(season_sizes) - 1, 1)
    return pairs, np.log([weight_without_season if season_size == 0 else 1 for _, season_size in pairs])


class _RidgeFit(NamedTuple):
    """The ridge regression of one model.

    **Fields:**
    - `noise`, `design`: the relative size of the noise and the regressors, at the times of the series and after it.
    - `innovations`: the regressors and the standardized series, filtered by a/m.
    - `cholesky_factor`, `prior_deviations`: the result of `_factor_ridge_systems`, and the prior standard deviations
      that went into it.
    - `residuals`: the whitened residuals of the posterior mean.
    """

    noise: Series
    design: np.ndarray
    innovations: np.ndarray
    cholesky_factor: np.ndarray
    prior_deviations: np.ndarray
    residuals: Series


def _fit_model(y: Series, model: Smoothing, steps: int) -> _RidgeFit:
    """Fit the coefficients of one model to the series, and extend its regressors `steps` into the future.

    The fit is a ridge regression of the standardized series on a constant, the time and the season.
    """
    n = len(y)
    season_sizes = _compute_season_amplitudes(y, model.period, model.growth, steps)
    noise_scales = np.sqrt(season_sizes)
    design = _build_design_matrix(season_sizes, model.period)

    # Filtering by the AR polynomial `a` over the MA polynomial `m`, and dividing by the noise's scale, makes the errors
    # white. The last column is the series.
    regressors_and_y = np.column_stack([design[:n], _standardize(y)])
    innovations = scipy.signal.lfilter(model.a, model.m, regressors_and_y, axis=0)
    whitened = innovations / noise_scales[:n, None]

    # The regression is solved for coefficients in units of their prior standard deviations. The last row of the
    # Cholesky factor has its right-hand side after forward substitution, so one more solve gives the mean β.
    prior_deviations = _prior_deviations(model.trend_size, model.season_size, model.period)
    cholesky_factor = _factor_ridge_systems(whitened.T @ whitened, prior_deviations)
    beta = np.linalg.solve(cholesky_factor[:-1, :-1].T, cholesky_factor[-1, :-1]) * prior_deviations
    residuals = whitened[:, -1] - whitened[:, :-1] @ beta
    return _RidgeFit(noise_scales, design, innovations, cholesky_factor, prior_deviations, residuals)


def _standardize(y: Series) -> Series:
    return (y - y.mean()) / y.std()


def sample_model_forecasts(
    y: Series, model: Smoothing, steps: int, num_draws: int, rng: np.random.Generator
) -> tuple[Float[np.ndarray, "1+draws steps"], Float[np.ndarray, "1+draws steps"]]:
    """Forecast the series by one model. Return the means of the next steps, and their responses to one shock.

    The first row of both is for the estimate of the coefficients β and the noise σ, and each other row for one draw.
    """
    n = len(y)
    fit = _fit_model(y, model, steps)
    betas, sigmas = _draw_parameters(fit, model.memory, num_draws, rng)

    # The innovations are the regressors and the series after the model's whitening filter. Padded with zeros, for no
    # further shocks, the inverse filter continues them into the future. One more column, with a single shock at the
    # first future time, gives the response.
    padded_innovations = np.zeros((n + steps, fit.innovations.shape[1] + 1))
    padded_innovations[:n, :-1] = fit.innovations
    padded_innovations[n, -1] = 1
    continued = scipy.signal.lfilter(model.m, model.a, padded_innovations, axis=0)[n:]
    continued_design, continued_series, response = continued[:, :-2], continued[:, -2], continued[:, -1]

    # The forecast is the regression's own future plus the continued error, which is the series minus the regression.
    means = continued_series + betas @ (fit.design[n:] - continued_design).T

    # The fit was for the standardized series, so restore the units.
    return y.mean() + y.std() * means, y.std() * fit.noise[-1] * sigmas[:, None] * response


def _draw_parameters(
    fit: _RidgeFit, forgetting_factor: float, num_draws: int, rng: np.random.Generator
) -> tuple[Float[np.ndarray, "1+draws k"], Float[np.ndarray, " 1+draws"]]:
    """Return the estimate of the coefficients β and the noise σ of a fit, followed by draws from their posterior.

    For σ, a residual counts less by the factor `forgetting_factor` for each step of its age.
    """
    n = len(fit.residuals)
    weights = forgetting_factor ** np.arange(n)[::-1]
    freedom = weights.sum() * (n - 1) / n
    residual_norm = fit.cholesky_factor[-1, -1] * np.sqrt(weights @ fit.residuals**2 / (fit.residuals @ fit.residuals))
    sigmas = residual_norm / np.sqrt(np.append(freedom, rng.chisquare(freedom, num_draws)))

    size = len(fit.prior_deviations)
    normals = np.vstack([np.zeros(size), rng.standard_normal((num_draws, size))])
    right_sides = fit.cholesky_factor[-1, :-1] + sigmas[:, None] * normals
    betas = np.linalg.solve(fit.cholesky_factor[:-1, :-1].T, right_sides.T).T * fit.prior_deviations
    return betas, sigmas
