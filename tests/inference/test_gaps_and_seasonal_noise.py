"""Prediction intervals after an outage, and where the size of the noise follows the seasons."""

import numpy as np
import pandas as pd
import pytest
import scipy

import fallline as fl
from fallline.inference import backtest, forecast
from fallline.inference._arma import Arma
from fallline.inference._autoregression import Futures


@pytest.mark.extended
@pytest.mark.parametrize("options", [pytest.param({}, marks=pytest.mark.slow), {"lags": 1}, {"paper": True}])
def test_intervals_after_an_outage_cover_what_they_claim(options):
    coverages = []
    for seed in range(12):
        readings = np.random.default_rng(seed).normal(100, 10, 120)
        readings[-32:-2] = np.nan
        low, high = scipy.stats.norm.cdf(np.ravel(forecast(readings, **options).interval(0.9)), 100, 10)
        coverages.append(high - low)
    assert 0.85 < np.mean(coverages) < 0.95


@pytest.mark.filterwarnings("ignore:The fitted autoregression explodes")  # The estimate of φ may exceed its true 1.
@pytest.mark.parametrize("options", [{}, {"lags": 1}, {"lags": 1, "bootstrap": True}])
def test_a_walk_with_scattered_gaps_keeps_the_size_of_its_steps(options):
    random = np.random.default_rng(0)
    walk = random.normal(size=400).cumsum()
    walk[1:-1][random.random(398) < 0.35] = np.nan
    assert forecast(walk, draws=300, **options).std() == pytest.approx(1, abs=0.15)


def test_a_forecast_that_starts_from_a_gap_has_its_uncertainty():
    """With yₜ = 0.9 yₜ₋₂ + noise and the last but one value unknown, the next value is two shocks from a known one."""
    y = scipy.signal.lfilter([1], [1, 0, -0.9], np.random.default_rng(0).normal(size=1000))
    y[-2] = np.nan
    ahead = forecast(y, 2, lags=(2,), trend=False, season=None, draws=2000)
    np.testing.assert_allclose(ahead.std(), [np.hypot(1, 0.9), 1], rtol=0.07)
    np.testing.assert_allclose(ahead.median(), [0.81 * y[-4], 0.9 * y[-1]], atol=0.3)


def test_gaps_are_no_outcomes_of_a_backtest():
    y = np.random.default_rng(0).normal(size=120)
    complete = backtest(y).forecasts
    y[60:100] = np.nan
    assert backtest(y).forecasts == complete - 40


def test_a_process_with_gaps_is_that_of_its_known_values():
    n, steps, ar, ma = 30, 4, np.array([1, -1.5, 0.5]), np.array([1, -0.4])
    random = np.random.default_rng(0)
    noise, y = random.uniform(0.5, 2, n), random.normal(size=(n, 1))
    is_gap = np.isin(np.arange(n), [3, 10, 11, 12, 26, 27, 28])
    process = Arma(ar, ma, noise, is_gap)
    whitened, half_log_determinant = process.whiten(y)
    means, gap_errors = process.extend(y, whitened, steps)

    responses = scipy.signal.lfilter(ma, ar, np.diag(np.append(noise, np.ones(steps))), axis=0)
    known, future = responses[:n][~is_gap], responses[n:]
    gain = np.linalg.solve(known @ known.T, known @ future.T).T
    log_determinant = np.linalg.slogdet(known @ known.T)[1] + is_gap.sum() * np.log(1e6)
    assert 2 * half_log_determinant == pytest.approx(log_determinant, abs=1e-3)
    np.testing.assert_allclose(means, gain @ y[~is_gap], atol=1e-4)
    covariance = gap_errors @ gap_errors.T + future[:, n:] @ future[:, n:].T
    np.testing.assert_allclose(covariance, future @ future.T - gain @ known @ future.T, atol=1e-3)


def test_the_moments_allow_for_the_size_of_each_shock():
    response, noise, is_counted = np.array([2, 1, 0.5]), np.array([1, 3, 0.2]), np.array([True, False, True])
    futures = Futures(np.zeros((1, 3)), response[None], noise)
    effects = np.tril(scipy.linalg.toeplitz(response)) * noise
    np.testing.assert_allclose(futures.compute_step_moments()[1][0], np.linalg.norm(effects, axis=1))
    np.testing.assert_allclose(futures.compute_total_moments()[1], np.linalg.norm(effects.sum(0)))
    np.testing.assert_allclose(futures.compute_total_moments(is_counted)[1], np.linalg.norm(is_counted @ effects))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("has_outage", [False, True])
def test_intervals_of_hourly_counts_cover_the_busy_hours(has_outage):
    """Visits follow a Poisson law, with 2 an hour at night and 400 in the afternoon of a workday."""
    random = np.random.default_rng(1)
    hours = pd.date_range("2021-01-01", periods=24 * 120, freq="h")
    rates = (2 + 400 * np.exp(-(((hours.hour.values - 14) / 3.5) ** 2))) * np.where(hours.day_of_week > 4, 0.35, 1)
    visits = pd.Series(random.poisson(rates), hours)[:-168]
    futures = random.poisson(rates[-168:], (400, 168))

    lower, upper = forecast(visits.drop(visits.index[-400:-5]) if has_outage else visits, steps=168).interval(0.9)

    is_covered = (lower <= futures) & (futures <= upper)
    assert is_covered[:, rates[-168:] > 200].mean() > 0.85
    assert np.mean((upper - lower)[rates[-168:] < 5]) < 7


@pytest.mark.parametrize("lags", ["auto", 1])
def test_a_noisy_weekday_has_wider_intervals_and_paths_also_after_saving(lags, tmp_path):
    days = np.arange(420)
    deviations = np.where(days % 7 == 2, 5.0, 1.0)
    y = 20 * (days % 7 > 4) + deviations * np.random.default_rng(0).normal(size=420)
    fl.save(tmp_path / "forecast", forecast(y, 7, lags=lags, draws=500))
    ahead = fl.load(tmp_path / "forecast")
    np.testing.assert_allclose(ahead.std(), deviations[:7], rtol=0.3)
    np.testing.assert_allclose(ahead.rvs(4000).std(axis=0), ahead.std(), rtol=0.1)


@pytest.mark.extended
@pytest.mark.slow
def test_intervals_of_a_multiplicative_season_cover_the_busy_months():
    pattern = 100 * np.exp(0.25 * np.sin(2 * np.pi * np.arange(132) / 12))
    coverages = []
    for seed in range(20):
        sales = pattern[:120] * (1 + 0.05 * np.random.default_rng(seed).normal(size=120))
        low, high = scipy.stats.norm.cdf(
            forecast(sales, 12, draws=500).interval(0.9), pattern[120:], pattern[120:] / 20
        )
        coverages.append((high - low)[2:5])
    assert 0.86 < np.mean(coverages) < 0.94


def test_the_noise_may_have_a_season_that_the_mean_lacks():
    deviations = np.where(np.arange(24 * 41) % 24 >= 20, 6.0, 1.0)
    errors = 20 + deviations * np.random.default_rng(2).normal(size=len(deviations))
    np.testing.assert_allclose(forecast(errors[:-24], 24).std(), deviations[-24:], rtol=0.4)
