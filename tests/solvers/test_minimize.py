"""`minimize` without a solver: where it ends, what it says of it, and how sure a fit is."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.optimize

import fallline as fl

TIMES = np.linspace(0, 4, 50)
DECAY = 2.5 * np.exp(-1.3 * TIMES) + 0.5 + 0.05 * np.random.default_rng(0).standard_normal(50)


def decay(p, t):
    return p["a"] * jnp.exp(-p["b"] * t) + p["c"]


def saddle(x):
    return x[0] ** 2 - x[1] ** 2 + x[1] ** 4


def valley(x):
    return 100 * (x[1] - x[0] ** 2) ** 2 + jnp.cosh(1 - x[0])


START = {"a": 1.0, "b": 1.0, "c": 1.0}


@pytest.mark.known_answer
@pytest.mark.slow
def test_a_saddle_is_left(dtype):
    found = fl.minimize(saddle, np.zeros(2, dtype))
    assert found.status.converged
    assert found.certificate.verdict is fl.Verdict.LOCAL_MINIMUM
    np.testing.assert_allclose(np.abs(found.x), [0, np.sqrt(0.5)], atol=10 * np.finfo(dtype).eps ** 0.5)


@pytest.mark.slow
def test_a_curved_valley(dtype):
    found = fl.minimize(valley, np.array([-1.2, 1], dtype))
    assert found.status.converged
    assert found.certificate.is_minimum
    np.testing.assert_allclose(found.x, 1, atol=10 * np.finfo(dtype).eps ** 0.5)


@pytest.mark.slow
def test_no_minimum_is_not_converged(x64):
    found = fl.minimize(lambda x: jnp.sum(jnp.exp(-x)), np.zeros(2), steps=30)
    assert not found.status.converged


@pytest.mark.slow
def test_two_gaussians_from_equal_means(x64):
    rng = np.random.default_rng(1)
    data = np.concatenate([rng.normal(-2, 1, 60), rng.normal(2, 1, 60)])

    def loss(means):
        return -jnp.mean(jax.nn.logsumexp(-0.5 * (data[:, None] - means) ** 2, axis=1))

    found = fl.minimize(loss, np.zeros(2))
    assert found.certificate.is_minimum
    np.testing.assert_allclose(np.sort(found.x), [-2, 2], atol=0.4)


@pytest.mark.known_answer
@pytest.mark.slow
def test_a_fit_is_that_of_curve_fit(x64):
    fit = fl.minimize(fl.Residuals(decay, TIMES, DECAY), START)
    values, covariance = scipy.optimize.curve_fit(
        lambda t, a, b, c: a * np.exp(-b * t) + c, TIMES, DECAY, [1, 1, 1], ftol=1e-14, xtol=1e-14
    )
    np.testing.assert_allclose([fit.x[name] for name in "abc"], values, rtol=1e-6)
    np.testing.assert_allclose(fit.uncertainty.covariance, covariance, rtol=1e-5)
    assert fit.uncertainty.names == ("a", "b", "c")
    assert "b  1.384  ± 0.030" in str(fit)

    held = fl.minimize(fl.Residuals(decay, TIMES, DECAY), START, lower={"c": 0.55}, upper={"a": 2.5})
    bounds = [[-np.inf, -np.inf, 0.55], [2.5, np.inf, np.inf]]
    expected = scipy.optimize.least_squares(
        lambda p: p[0] * np.exp(-p[1] * TIMES) + p[2] - DECAY, [1, 1, 1], bounds=bounds, ftol=1e-14, xtol=1e-14
    )
    np.testing.assert_allclose([held.x[name] for name in "abc"], expected.x, rtol=1e-5)
    assert held.certificate.is_minimum
    assert held.certificate.multipliers["c"] > 0
    assert np.isnan(held.uncertainty.standard_errors[2])


@pytest.mark.slow
def test_absolute_errors_and_outliers(x64):
    sigma = np.full(50, 0.1)
    fits = [
        fl.minimize(fl.Residuals(decay, TIMES, DECAY, sigma, absolute_sigma=absolute), START)
        for absolute in (False, True)
    ]
    values = [
        scipy.optimize.curve_fit(
            lambda t, a, b, c: a * np.exp(-b * t) + c, TIMES, DECAY, [1, 1, 1], sigma, absolute_sigma=absolute
        )[1]
        for absolute in (False, True)
    ]
    for fit, covariance in zip(fits, values, strict=True):
        np.testing.assert_allclose(fit.uncertainty.covariance, covariance, rtol=1e-3)
    spoiled = DECAY + 5.0 * (np.arange(50) % 10 == 3)
    robust = fl.minimize(fl.Residuals(decay, TIMES, spoiled, loss="cauchy", loss_scale=0.1), START)
    assert abs(robust.x["b"] - 1.3) < 0.15


@pytest.mark.slow
def test_a_likelihood_has_errors_and_other_losses_have_none(x64):
    data = np.random.default_rng(3).exponential(2.0, 100)

    def negative_log_likelihood(rate):
        return jnp.sum(data * rate - jnp.log(rate))

    fit = fl.minimize(fl.Objective(negative_log_likelihood, is_likelihood=True), np.array(1.0))
    np.testing.assert_allclose(fit.x, 1 / data.mean(), rtol=1e-7)  # √ε of the value is 3e-8 here
    np.testing.assert_allclose(fit.uncertainty.standard_errors, fit.x / 10, rtol=1e-6)
    assert fl.minimize(negative_log_likelihood, np.array(1.0)).uncertainty is None


@pytest.mark.slow
def test_a_parameter_without_a_parabola_gets_an_interval(x64):
    """The profile of exp(a) is that of its logarithm, whose errors are known."""
    data = np.array([0.5, 1.5, 1.0, 3.0])
    fit = fl.minimize(fl.Residuals(lambda p, _: jnp.exp(p) * jnp.ones(4), np.zeros(4), data), np.array(0.0))
    mean = data.mean()
    spread = data.std(ddof=1) / 2
    low, high = fit.uncertainty.intervals["x"]
    np.testing.assert_allclose([low, high], np.log([mean - spread, mean + spread]), rtol=1e-3)


@pytest.mark.slow
def test_inside_jit_and_vmap(x64):
    starts = np.array([[0.0, 0.0], [1.0, -0.5]])
    found = jax.vmap(lambda x: fl.minimize(saddle, x, steps=50))(starts)
    assert found.certificate is None
    assert np.all(found.status.converged)
    np.testing.assert_allclose(found.value, -0.25, rtol=1e-10)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"lower": 1.0, "upper": 0.0}, "lower: got 1 at variable 0"),
        ({"lower": {"a": 1.0}}, "lower: got .*a.*expected a number, or a pytree like x0"),
        ({"upper": np.ones(3)}, "upper: .*shape \\(2,\\)"),
        ({"upper": "zebra"}, "upper: "),
        ({"upper": np.nan}, "upper: "),
        ({"lower": 0.0, "solver": fl.descent.perturbed_gradient_descent(0.1)}, "solver: got PerturbedGradientDescent"),
    ],
)
def test_bounds_that_cannot_be_kept(options, words, x64):
    with pytest.raises(fl.InputError, match=words):
        fl.minimize(saddle, np.zeros(2), **options)


def camel(x):
    """Six minima: two of value −1.0316, −0.2155 and 2.1043 each."""
    return (4 - 2.1 * x[0] ** 2 + x[0] ** 4 / 3) * x[0] ** 2 + x[0] * x[1] + 4 * (x[1] ** 2 - 1) * x[1] ** 2


@pytest.mark.slow
def test_several_starts_find_all_minima(x64):
    starts = np.random.default_rng(0).uniform(-3, 3, (40, 2))
    found = fl.minimize(camel, np.array([2.0, 1.0]), starts=starts)
    expected = np.repeat([-1.031628453, -0.215463824, 2.104250310], 2)
    np.testing.assert_allclose([m.value for m in found.minima], expected, rtol=1e-8)
    np.testing.assert_allclose(found.value, expected[0], rtol=1e-8)
    np.testing.assert_allclose(np.abs(found.x), [0.08984201, 0.7126564], rtol=1e-6)
    assert "6 minima" in str(found)


def test_fixed_parameters_stay(x64):
    problem = fl.Residuals(decay, TIMES, DECAY)
    start = {**START, "c": 0.4}
    fit = fl.minimize(problem, start, fixed={"c": True})
    expected = scipy.optimize.curve_fit(
        lambda t, a, b: a * np.exp(-b * t) + 0.4, TIMES, DECAY, [1, 1], ftol=1e-14, xtol=1e-14
    )
    np.testing.assert_allclose([fit.x["a"], fit.x["b"]], expected[0], rtol=1e-6)
    np.testing.assert_allclose(fit.uncertainty.standard_errors[:2], np.sqrt(np.diag(expected[1])), rtol=1e-5)
    assert fit.x["c"] == 0.4


def chain(x):
    return jnp.sum(100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)


def wells(x):
    """A saddle at 0, with minima where every coordinate is 1 or −1."""
    return jnp.sum((x**2 - 1) ** 2 * jnp.arange(1, x.size + 1) / x.size)


def test_many_coordinates(x64):
    found = fl.minimize(chain, np.full(400, 0.5))
    assert found.certificate.is_minimum
    np.testing.assert_allclose(found.x, 1, atol=1e-6)
    for run in (fl.minimize, jax.jit(lambda f, x: fl.minimize(f, x), static_argnums=0)):
        left = run(wells, np.zeros(400))
        assert left.value < 1e-12
    bounded = fl.minimize(lambda x: jnp.sum((x - jnp.linspace(-1, 1, 400)) ** 2 + x**4), np.full(400, 0.5), lower=0.0)
    assert bounded.certificate.is_minimum
    np.testing.assert_array_equal(bounded.x[:200], 0)
    x = np.asarray(bounded.x[200:])
    target = np.linspace(-1, 1, 400)[200:]
    np.testing.assert_allclose(4 * x**3 + 2 * (x - target), 0, atol=1e-7)


@pytest.mark.slow
def test_infinite_slope_at_a_bound(x64):
    found = fl.minimize(lambda x: x[0] + 2 * jnp.sqrt(x[0]) + (x[1] - 1) ** 2, np.ones(2) / 2, lower=0.0)
    assert found.certificate.is_minimum
    np.testing.assert_allclose(found.x, [0, 1], atol=1e-8)
