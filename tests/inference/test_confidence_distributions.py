"""Draws of the parameter against closed forms, and closed forms against the textbook."""

import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from scipy import stats

from fallline import InputError
from fallline.inference import Predictive, bootstrap_draws, confidence_distributions, likelihood_draws

Y = np.array([3.0, 1.0, 4.0, 2.0, 5.0])  # sum 15, mean 3, variance 2.5
AT = np.array([1.0, 2.0, 4.0, 6.0, 9.0])


@pytest.mark.known_answer
@pytest.mark.parametrize(
    ("family", "known", "expected"),
    [
        ("normal", {"sigma": 2}, stats.norm.cdf((AT - 3) / 4.8**0.5)),
        ("normal", {}, stats.t.cdf((AT - 3) / 3**0.5, 4)),
        ("exponential", {}, 1 - (15 / (15 + AT)) ** 5),
        ("uniform", {}, np.where(AT < 5, AT / 6, 1 - (5 / AT) ** 5 / 6)),
        ("poisson", {}, [stats.gamma(15.5).expect(lambda x, k=k: stats.poisson.cdf(k, x / 5)) for k in AT]),
        (
            "binomial",
            {"trials": 10},
            [stats.beta(15.5, 35.5).expect(lambda p, k=k: stats.binom.cdf(k, 10, p)) for k in AT],
        ),
    ],
)
def test_closed_form_and_draws_agree_with_the_textbook(family, known, expected):
    found = confidence_distributions(Y, family, draws=50_000, **known)
    drawn = Predictive(found.family(**found.parameters))
    np.testing.assert_allclose(found.cdf(AT), expected, atol=1e-7)
    np.testing.assert_allclose(drawn.cdf(AT), expected, atol=0.004)
    np.testing.assert_allclose(drawn.ppf([0.3, 0.9]), found.ppf([0.3, 0.9]), rtol=0.01)
    np.testing.assert_allclose([drawn.mean(), drawn.std()], [found.mean(), found.std()], rtol=0.03)


@pytest.mark.parametrize(
    ("family", "known", "law"),
    [
        ("normal", {}, stats.t(4, 18, (2.5 * (6 + 36 / 5)) ** 0.5)),
        ("exponential", {}, stats.betaprime(6, 5, scale=15)),
        ("poisson", {}, stats.nbinom(15.5, 5 / 11)),
        ("binomial", {"trials": 10}, stats.betabinom(60, 15.5, 35.5)),
    ],
)
def test_six_futures_share_their_parameter(family, known, law):
    found = confidence_distributions(Y, family, futures=6, **known)
    at = np.array([10, 18, 26])
    np.testing.assert_allclose(found.total().cdf(at), law.cdf(at), atol=0.01)
    np.testing.assert_allclose(np.mean(found.rvs(20_000).sum(1)[:, None] <= at, 0), law.cdf(at), atol=0.015)


def test_a_total_without_closed_form():
    total = confidence_distributions(Y, "uniform", futures=2).total().plug_in
    np.testing.assert_allclose(total.cdf(AT), stats.triang.cdf(AT, 0.5, 0, 10), atol=0.01)


@pytest.mark.parametrize("unit", [1e-12, 1e12])
def test_quantiles_of_a_mixture_in_any_units(unit):
    two = Predictive(stats.uniform(unit * np.array([[0, 0], [2, 10]]), unit))
    np.testing.assert_allclose(np.divide(two.interval(0.8), unit), [[0.2, 0.2], [2.8, 10.8]], rtol=1e-12)


def squares(x, y):
    return jnp.sum((y - x["mean"]) ** 2) / 2 * jnp.exp(-2 * x["log"]) + len(y) * x["log"]


def test_draws_of_a_likelihood_have_the_inverse_information():
    best = {"mean": 3.0, "log": float(np.log(2) / 2)}
    drawn = likelihood_draws(squares, best, args=(Y,), draws=100_000)
    np.testing.assert_allclose(np.cov(drawn["mean"], drawn["log"]), np.diag([2 / 5, 1 / 10]), atol=0.005)
    with pytest.raises(InputError, match="standard errors from the minimum"):
        likelihood_draws(squares, best | {"mean": 3.5}, args=(Y,))
    with pytest.raises(InputError, match="eigenvalue"):
        likelihood_draws(lambda x: jnp.sum(x) ** 2, np.zeros(2))


def test_the_bootstrap_mirrors_estimates():
    means, largest = bootstrap_draws(lambda y: (y.mean(), y.max()), Y, draws=5000)
    assert means.var() == pytest.approx(2 / 5, rel=0.06) and largest.min() == 5
    assert np.mean(largest > 5) == pytest.approx(0.8**5, abs=0.02)


def test_counts_that_vary_too_much_are_named():
    with pytest.warns(UserWarning, match="does not look poisson"):
        confidence_distributions(np.random.default_rng(0).geometric(0.02, 50), "poisson")


@pytest.mark.parametrize(
    ("y", "family", "said"),
    [
        ([1, 2.5], "poisson", r"2.5 at \[1\]; expected whole"),
        ([1, -2], "exponential", "-2 at .* waiting times"),
        ([0, 2], "binomial", "trials=1"),
        ([3, 3], "normal", "or `sigma`"),
        ([3, np.nan], "normal", r"nan at \[1\]"),
    ],
)
def test_what_a_family_cannot_have(y, family, said):
    with pytest.raises(InputError, match=said):
        confidence_distributions(y, family)


@pytest.mark.parametrize(
    ("y", "given", "what"),
    [
        ([3, 250, 40, 900], {"family": "poisson"}, "poisson"),
        (Y, {"sigma": 0.5}, "normal"),
        (range(30), {}, "independent"),
    ],
)
def test_too_much_spread_and_a_trend_are_named_in_short_records(y, given, what):
    with pytest.warns(UserWarning, match=f"does not look {what}"):
        confidence_distributions(y, **given)


def test_a_table_is_not_taken_for_records_of_one_count():
    with pytest.raises(InputError, match="one of its columns"):
        confidence_distributions(pd.DataFrame(Y), "poisson")


def test_infinite_spread_is_never_nan():
    assert confidence_distributions([1, 2]).std() == np.inf
    for law in (stats.norm(Y, np.inf), stats.poisson([1, np.inf])):
        with pytest.raises(InputError, match="out of range"):
            Predictive(law)
