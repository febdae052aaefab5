"""Where a trust region could stop too early, run away or call a point a minimum that is none."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
import scipy.optimize

import fallline as fl
from fallline import Verdict


@pytest.fixture(autouse=True)
def _double():
    with jax.enable_x64(True):
        yield


def line(p, x):
    return p[0] + p[1] * x


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(12))
def test_nonnegative_least_squares_ends_where_an_active_set_method_does(seed):
    random = np.random.default_rng(seed + 25)  # 30 and 33 once stopped 1e-17 beside a bound
    m = random.normal(size=(10, 4))
    b = random.normal(size=10)
    found = fl.minimize(fl.Residuals(lambda p, m: m @ p, m, b), np.ones(4), lower=0.0)
    expected, norm = scipy.optimize.nnls(m, b)
    assert found.status.ending is fl.Ending.CONVERGED
    np.testing.assert_allclose(found.x, expected, atol=1e-9)
    assert float(found.value) == pytest.approx(norm**2 / 2, rel=1e-9)


@pytest.mark.parametrize("place", [0.0, 1e-9, 1e-7, 1e-4])
def test_a_minimum_on_a_bound_or_close_to_it_is_no_kink(place):
    found = fl.minimize(lambda x, c: (x[0] - 1) ** 2 + (x[1] - c) ** 2, np.array([2.0, 1.0]), args=(place,), lower=0.0)
    assert found.status.ending is fl.Ending.CONVERGED
    np.testing.assert_allclose(found.x, [1, place], atol=1e-12)


@pytest.mark.slow
@pytest.mark.parametrize(
    "loss",
    [
        lambda p: -p[0] + (p[1] - 3) ** 2,
        lambda p: -jnp.log(p[0]) + p[1] ** 2,
        lambda p: p[1] + 0.5 * ((0.3 - p[0]) / jnp.exp(p[1])) ** 2,  # one datum, its mean and its scatter
    ],
)
def test_what_has_no_minimum_never_converges(loss):
    found = fl.minimize(loss, np.ones(2))
    assert found.status.ending is not fl.Ending.CONVERGED


def test_a_slope_beside_a_large_coordinate_is_seen():
    certificate = fl.certify(lambda p: -p[0] + (p[1] - 3) ** 2, np.array([1e7, 3.0]))
    assert certificate.verdict is Verdict.NOT_STATIONARY


@pytest.mark.slow
def test_redundant_parameters_stay_where_they_are():
    x = np.linspace(0, 10, 60)
    y = 2 * x + np.sin(7 * x)
    found = fl.minimize(fl.Residuals(lambda p, x: (p[0] + p[1]) * x + p[2], x, y), np.array([1.0, 1.0, 0.0]))
    slope, level = np.polyfit(x, y, 1)
    np.testing.assert_allclose([found.x[0] + found.x[1], found.x[2]], [slope, level], rtol=1e-8)
    assert np.max(np.abs(found.x)) < 2 and int(found.steps) < 10


@pytest.mark.slow
@pytest.mark.parametrize("factor", [0.7, 1.9, 3.3])
def test_a_run_that_reached_zero_ends(factor):
    found = fl.minimize(lambda x, k: jnp.sum((x * k - 3) ** 2), np.zeros(2), args=(factor,))
    assert int(found.steps) < 10
    np.testing.assert_allclose(found.x, 3 / factor, rtol=1e-12)


@pytest.mark.slow
def test_a_narrow_start_keeps_its_precision():
    found = fl.minimize(lambda x: jnp.sum((x - 1) ** 2), np.zeros(3, np.float32))
    assert found.x.dtype == np.float32
    np.testing.assert_allclose(found.x, 1, atol=1e-6)


@pytest.mark.parametrize("unit", [1e-6, 1.0, 1e6])
def test_several_minima_are_told_apart_in_any_unit(unit):
    def loss(x, unit):
        return jnp.sum(((x / unit) ** 2 - 1) ** 2) + 0.1 * x[0] / unit

    starts = unit * np.random.default_rng(0).normal(size=(20, 2))
    found = fl.minimize(loss, unit * np.array([0.3, 0.1]), args=(unit,), starts=starts)
    assert len(found.minima) == 4
    alone = fl.minimize(loss, unit * np.array([0.3, 0.1]), args=(unit,))
    assert int(found.calls.gradient) > 20 + int(alone.calls.gradient)


@pytest.mark.slow
def test_the_lowest_end_is_the_answer_even_where_nothing_is_proved():
    def ackley(x):
        hill = -20 * jnp.exp(-0.2 * jnp.sqrt(jnp.mean(x**2)))
        return hill - jnp.exp(jnp.mean(jnp.cos(2 * jnp.pi * x))) + 20 + jnp.e

    found = fl.minimize(ackley, np.array([0.3, 0.2]), starts=np.array([[1.0, 1.0], [1.1, 2.0]]))
    assert float(found.value) < 1e-6 and found.status.ending is fl.Ending.UNCERTIFIED


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("loss", ["huber", "soft_l1", "cauchy"])
def test_errors_of_robust_fits_are_the_scatter_of_repeated_ones(loss):
    x = np.linspace(0, 10, 80)
    fits = []
    errors = []
    for seed in range(80):
        y = 1 + 2 * x + np.random.default_rng(seed).standard_t(2, size=80)
        found = fl.minimize(fl.Residuals(line, x, y, loss=loss), np.array([1.0, 2.0]))
        fits.append(found.x)
        errors.append(found.uncertainty.standard_errors)
        for i, name in enumerate(found.uncertainty.names):
            low, high = found.uncertainty.intervals.get(name, (-errors[-1][i], errors[-1][i]))
            assert 0.5 < (high - low) / 2 / errors[-1][i] < 2
    # 80 fits know their scatter to 8%, and a 68% region is wide enough within three times that.
    np.testing.assert_allclose(np.mean(errors, axis=0), np.std(fits, axis=0), rtol=0.25)


@pytest.mark.parametrize("unit", [1e-6, 1e6])
def test_robust_fits_do_not_depend_on_units(unit):
    x = np.linspace(0, 10, 80)
    y = 1 + 2 * x + np.random.default_rng(0).normal(size=80)
    y[::9] += 30
    fits = [
        fl.minimize(fl.Residuals(line, x, y * u, loss="soft_l1", loss_scale=1.5 * u), np.zeros(2)) for u in (1, unit)
    ]
    assert [fit.status.ending for fit in fits] == [fl.Ending.CONVERGED] * 2
    np.testing.assert_allclose(fits[1].x / unit, fits[0].x, rtol=1e-6)
    errors = [fit.uncertainty.standard_errors for fit in fits]
    np.testing.assert_allclose(errors[1] / unit, errors[0], rtol=1e-4)


@pytest.mark.slow
def test_what_the_data_do_not_determine_is_said():
    data = np.random.default_rng(0).normal(size=50)
    likelihood = fl.Objective(lambda p: jnp.sum((data - p[0] - p[1]) ** 2) / 2, is_likelihood=True)
    exact = fl.Residuals(lambda p, x: p[0] * x, np.arange(4.0), 2 * np.arange(4.0))
    assert str(fl.minimize(likelihood, np.zeros(2)).uncertainty).count("not determined by the data") == 2
    said = str(fl.minimize(exact, np.array([0.0, 1.0])).uncertainty)
    assert "not determined by the data" in said and "held" not in said


def test_what_cannot_be_computed_is_refused():
    with jax.enable_x64(False), pytest.raises(fl.InputError, match="targets: got numbers up to 2.1e-20, whose squares"):
        fl.minimize(fl.Residuals(line, np.arange(3.0), np.array([1.0, 2.0, 2.1]) * 1e-20), np.ones(2, np.float32))


@pytest.mark.parametrize("unit", [1e-6, 1e6])
def test_units_of_the_variables_do_not_matter_in_32_bits(unit):
    with jax.enable_x64(False):
        found = fl.minimize(lambda x, u: jnp.sum(jnp.cosh(x / u - 1)), np.zeros(3, np.float32), args=(unit,))
    np.testing.assert_allclose(found.x / unit, 1, rtol=1e-2)
