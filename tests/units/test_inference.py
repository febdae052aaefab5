"""Forecasts, intervals, distances and priors from data in their own units."""

import numpy as np
import numpyro
import pytest
from numpyro.infer.autoguide import AutoNormal
from scipy import stats
from scipy.optimize import linear_sum_assignment
from scipy.spatial.distance import cdist

from fallline import inference as fi
from units.harness import VARIANTS, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", VARIANTS, ids=str)]

DRAW = np.random.default_rng(0)
REAL, OTHER = DRAW.normal(size=(2, 800, 3))
MOVED = OTHER + np.array([0, 0, 1.0])  # in the column with the smallest unit
SERIES = 0.05 * np.arange(96) + np.tile([1.0, 0, -1, 0], 24) + 0.3 * DRAW.normal(size=96)


def test_forecast(variant):
    def is_right(found):
        low, high = variant.restore(np.ravel(found.interval())).reshape(2, -1)
        expected = 0.05 * np.arange(96, 100) + [1, 0, -1, 0]
        return np.all(np.abs((low + high) / 2 - expected) < 0.3) and np.all(high - low < 1.4)

    check(variant, lambda: fi.forecast(variant.given(SERIES), 4, draws=1000), is_right)


def test_confidence_distributions(variant):
    y = variant.values(SERIES[:20])
    expected = stats.t(19, y.mean(), y.std(ddof=1) * 1.05**0.5).interval(0.9)
    check(
        variant,
        lambda: fi.confidence_distributions(variant.given(SERIES[:20]), "normal"),
        lambda found: np.allclose(np.ravel(found.interval()), expected, rtol=0, atol=0.02 * y.std()),
    )


def test_diversity(variant):
    copies = OTHER[np.arange(800) % 10] + 0.003 * REAL[::-1]
    check(variant, lambda: fi.diversity(variant.given(copies), variant.given(REAL)), lambda found: 9 < found.count < 12)


@pytest.mark.parametrize("standardize", [False, True])
def test_critic_distance(variant, standardize):
    check(
        variant,
        lambda: fi.critic_distance(variant.given(MOVED), variant.given(REAL), steps=100, standardize=standardize),
        lambda found: found.value > 3 * found.error,
        only_flagged=not standardize,
    )


@pytest.mark.parametrize("standardize", [False, True])
def test_smoothed_critic_distance(variant, standardize):
    def measured():
        samples = variant.given(MOVED), variant.given(REAL)
        return fi.smoothed_critic_distance(*samples, "gaussian", noises=[0.1], steps=100, standardize=standardize)

    check(variant, measured, lambda found: found.quality.beats_baseline, only_flagged=not standardize)


def test_empirical_wasserstein(variant):
    apart = cdist(variant.values(MOVED[:50]), variant.values(REAL[:50]))
    check(
        variant,
        lambda: fi.empirical_wasserstein(variant.given(MOVED[:50]), variant.given(REAL[:50])),
        lambda found: found == pytest.approx(apart[linear_sum_assignment(apart)].mean()),
    )


def test_log_ratio(variant):
    check(
        variant,
        lambda: fi.log_ratio(variant.given(MOVED), variant.given(REAL), "quadratic", steps=100),
        lambda found: 0.7 < found.divergence().value < 1.4,  # the symmetric KL divergence is 1
    )


def test_gan(variant):
    def is_right(found):
        made = variant.restore(found.sample(1000))
        return np.all(np.abs(made.mean(0)) < 0.5) and np.all(np.abs(np.log(made.std(0))) < 0.5)

    check(
        variant,
        lambda: fi.gan(variant.given(REAL), 3, hidden=0, steps=300, learning_rate=0.01, critic="quadratic"),
        is_right,
    )


def squares(x, task):
    return (task[0] @ x[:3] + x[3] - task[1]) ** 2 / 2 / 0.3**2


def test_niw_meta(variant):
    draw = np.random.default_rng(1)
    y = REAL[:200] @ [1, -2, 1.5] + np.repeat(draw.normal(size=10), 20) + 0.3 * draw.normal(size=200)
    rows = variant.given(REAL[:200])
    tasks = [(rows[i : i + 20], y[i : i + 20]) for i in range(0, 200, 20)]

    def is_right(prior):
        x = np.asarray(prior.adapt(tasks[0]).x, float)
        return np.std(variant.values(REAL[:200])[:20] @ x[:3] + x[3] - y[:20]) < 0.4

    # The prior takes the parameters as independent, which they are only for centered features.
    check(variant, lambda: fi.niw_meta(squares, np.zeros(4), tasks, steps=300), is_right, only_flagged=True)


def test_backtest(variant):
    check(variant, lambda: fi.backtest(variant.given(SERIES)), lambda found: 0.8 < found.held[0] < 0.99)


def test_adversarial_risk(variant):
    weights = np.array([[1.0, 0, 0]]) / variant.scale(3)
    first = variant.restore(variant.values(REAL))[:, 0]
    model = fi.monotone_network([(weights, -weights @ variant.shift(3), "identity")])
    radius = 0.5 * variant.scale(3)[0]
    check(
        variant,
        lambda: fi.adversarial_risk(model, variant.given(REAL), np.where(first > 0, 1, -1), radius, held_out=True),
        lambda found: abs(found.certified_error - np.mean(np.abs(first) <= 0.5)) < 0.02,
    )


def test_gaussian_critic_distance(variant):
    """Two normal distributions that differ by the standard deviation of one coordinate."""
    means = np.array([[0.0, 0.0], [1.0, 0.0]]) * variant.scale(2) + variant.shift(2)
    covariances = np.stack([np.diag(variant.scale(2) ** 2)] * 2)
    radius = 10 * np.abs(means).max()
    check(
        variant,
        lambda: fi.gaussian_critic_distance(means, covariances, radius),
        lambda found: found == pytest.approx(variant.scale(2)[0], rel=0.02),
    )


@pytest.mark.parametrize("method", [fi.alice, fi.symmetric_vae], ids=lambda method: method.__name__)
@pytest.mark.optimized
def test_a_generator_with_an_encoder(variant, method):
    def is_right(found):
        made = variant.restore(found.sample(1000))
        return np.all(np.abs(made.mean(0)) < 0.5) and np.all(np.abs(np.log(made.std(0))) < 0.7)

    check(
        variant,
        lambda: method(variant.given(REAL), 3, hidden=0, steps=300, learning_rate=0.01, critic="quadratic"),
        is_right,
    )


def regression(rows, y, widths):
    weights = numpyro.sample("weights", numpyro.distributions.Normal(0, widths).to_event(1))
    numpyro.sample("y", numpyro.distributions.Normal(rows @ weights[:3] + weights[3], 0.3), obs=y)


@pytest.mark.optimized
def test_fit(variant):
    y = REAL[:100] @ [1, -2, 1.5] + 0.3 * OTHER[:100, 0]
    rows = variant.values(REAL[:100])
    widths = 10 * np.append(1 / variant.scale(3), 1 + np.abs(variant.shift(3)) @ (1 / variant.scale(3)))

    def is_right(found):
        weights = np.asarray(found.x["weights_auto_loc"], float)
        plain = np.column_stack([variant.restore(rows), np.ones(100)])
        return np.sum((rows @ weights[:3] + weights[3] - y) ** 2) < 1.15 * np.linalg.lstsq(plain, y)[1][0]

    check(variant, lambda: fi.fit(regression, AutoNormal(regression), (rows, y, widths)), is_right)
