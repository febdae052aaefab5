"""Fits that end at the right minimum, or warn. The right values are SciPy's from the parameters that made the data."""

import numpy as np
import pytest
from scipy import integrate, optimize

import fallline as fl
from fallline.compat.scipy import curve_fit
from fallline.fitting._residual_checks import ResidualChecks
from fallline.fitting._residual_patterns import ResidualSeries
from fallline.fitting.single import should_replace_fit

X = np.linspace(0, 100, 100)


def noise(seed, *shape):
    return np.random.default_rng(seed).normal(size=shape)


def gauss(x, a, m, s):
    return a * np.exp(-((x - m) ** 2) / (2 * s**2))


def peak(x, a, m, s, c):
    return gauss(x, a, m, s) + c


def decay(x, a, k, c):
    return a * np.exp(-k * x) + c


def check(fit, model, x, y, true):
    least = np.sum((model(x, *optimize.curve_fit(model, x, y, true)[0]) - y) ** 2)
    assert fit.chi2 == pytest.approx(least, rel=1e-6) and fit.success and not fit.warnings, fit


def test_a_start_beside_the_peak():
    y = gauss(X, 5, 70, 2) + 0.2 * noise(1, 100)
    check(fl.fit(gauss, X, y, [5, 50, 2]), gauss, X, y, [5, 70, 2])
    with pytest.warns(optimize.OptimizeWarning, match="Poor fit: the fit is worse than a constant"):
        assert abs(curve_fit(gauss, X, y + 0.2, [0.3, 45, 2], bounds=([0, 0, 1], [9, 99, 3]))[0][1] - 70) > 10


def test_a_local_fit_keeps_the_smaller_peak_and_warns():
    y = peak(X, 5, 70, 2, 0) + gauss(X, 3, 30, 2) + 0.1 * noise(1, 100)
    for local, center in ((True, 30), (False, 70)):
        fit = fl.fit(peak, X, y, [3, 30, 2, 0], local=local)
        assert fit.x["m"] == pytest.approx(center, abs=0.3) and "residuals" in fit.warnings[0]


@pytest.mark.extended
def test_a_line_too_weak_to_be_seen_stays_at_its_start():
    y = peak(X, 0.1, 40, 3, 1) + 0.1 * noise(3, 100)
    hinted, local = (fl.fit(peak, X, y, [0.1, 40, 3, 1], fixed="s", local=local) for local in (False, True))
    assert hinted.x == local.x and fl.fit(peak, X, y, fixed={"s": 3}).chi2 < hinted.chi2


@pytest.mark.extended
@pytest.mark.parametrize("count", [4, pytest.param(50, marks=pytest.mark.slow)])
def test_one_start_for_spectra_whose_peak_moves(count):
    places = np.r_[20, 40, 62, 80, np.linspace(48, 52, count - 4)]
    fits = fl.fit(gauss, X, gauss(X, 5, places[:, None], 2) + 0.2 * noise(1, count, 100), [5, 50, 2])
    np.testing.assert_allclose(fits.x["m"], places, atol=0.3)
    assert not fits.reasons and (fits.x["s"] > 0).all()


def test_a_global_fit_finds_the_peak_of_each_data_set():
    y = gauss(X, 5, np.array([[20], [50], [80]]), 2) + 0.2 * noise(1, 3, 100)
    fit = fl.fit(gauss, X, y, [5, 50, 2], shared="s")
    np.testing.assert_allclose([fit.x[f"m[{i}]"] for i in range(3)], [20, 50, 80], atol=0.3)


@pytest.mark.parametrize("start", [None, {"m": 3300, "s": 2}])
def test_a_narrow_line_in_a_long_spectrum(start):
    x = np.arange(4096.0)
    y = peak(x, 400, 3300, 2, 30) + 5 * noise(3300, 4096)
    check(fl.fit(peak, x, y, start), peak, x, y, [400, 3300, 2, 30])


def test_three_peaks_on_a_slope():
    def model(x, a1, m1, s1, a2, m2, s2, a3, m3, s3, b, c):
        x = np.asarray(x)  # which hides the formula
        return gauss(x, a1, m1, s1) + gauss(x, a2, m2, s2) + gauss(x, a3, m3, s3) + b * x + c

    x = np.linspace(0, 100, 200)
    true = [3.6, 32, 4.5, 7.2, 49.2, 3.4, 8.1, 68.3, 3.1, 0.01, 1]
    y = model(x, *true) + 0.1 * noise(2, 200)
    check(fl.fit(model, x, y), model, x, y, true)


def test_two_sinusoids_at_uneven_times():
    def model(x, a, f, p, b, g, q):
        return a * np.sin(2 * np.pi * f * x + p) + b * np.sin(2 * np.pi * g * x + q)

    x = np.sort(np.random.default_rng(0).uniform(0, 1e-3, 120))
    true = [1, 31e3, 1, 0.3, 7e3, -2]
    y = model(x, *true) + 0.05 * noise(0, 120)
    fit = fl.fit(model, x, y)
    check(fit, model, x, y, true)
    assert sorted([fit.x["f"], fit.x["g"]]) == pytest.approx([7e3, 31e3], rel=0.01)


def test_a_circuit_with_two_arcs():
    def model(f, r0, r1, c1, r2, c2):
        return r0 + r1 / (1 + 2j * np.pi * f * r1 * c1) + r2 / (1 + 2j * np.pi * f * r2 * c2)

    f = np.logspace(5, -2, 57)
    z = model(f, 20, 5e4, 2e-9, 9e4, 3e-7) * (1 + 1e-5 * noise(0, 57))
    assert sorted(fl.fit(model, f, z, sigma=abs(z)).values) == pytest.approx([2e-9, 3e-7, 20, 5e4, 9e4], rel=1e-3)


def test_a_robust_loss_on_a_peak_with_spikes():
    x = np.linspace(0, 100, 200)
    y = peak(x, 5, 40, 4, 1) + 0.2 * noise(0, 200)
    y[[20, 150, 171]] += [200, 90, 300]
    fit = fl.fit(peak, x, y, loss="cauchy", loss_scale=0.2)
    assert fit.value < 2.9 and not fit.warnings


def test_the_default_scale_of_a_robust_loss_has_the_units_of_the_data():
    x = np.linspace(0, 5, 40)
    y = decay(x, 3, 0.8, 0.5) + 0.05 * noise(0, 40)
    y[[5, 17, 30]] += [2, -3, 4]
    small, large = (fl.fit(decay, x, unit * y, loss="cauchy") for unit in (1e-3, 1e3))
    assert 0.008 < large.errors["k"] < 0.05 and large.loss_scale == pytest.approx(2.385 * 50, rel=0.3)
    assert (small.x["k"], 1e6 * small.loss_scale) == pytest.approx((large.x["k"], large.loss_scale), rel=1e-5)


@pytest.mark.parametrize(
    "model", ["A*exp(-E/(1.380649e-23*x))", lambda x, A, E: A * np.exp(-E / (1.380649e-23 * np.asarray(x)))]
)
def test_a_physical_constant(model):
    kelvin = np.linspace(290, 350, 9)
    rate = 4e11 * np.exp(-1.4e-19 / (1.380649e-23 * kelvin) + 0.03 * noise(0, 9))
    assert fl.fit(model, kelvin, rate, sigma=rate).x["E"] * 1e19 == pytest.approx(1.401, rel=1e-3)


@pytest.mark.slow
def test_a_differential_equation_without_a_start():
    t = np.linspace(0, 30, 16)

    def model(t, k, a0):
        return integrate.solve_ivp(lambda _, u: -k * u, (0, t[-1]), [a0], t_eval=t).y[0]

    fit = fl.fit(model, t, 100 * np.exp(-0.2 * t) + noise(0, 16), lower=0)
    assert fit.x == pytest.approx({"k": 0.1996, "a0": 100.15}, rel=2e-3)


def test_errors_that_are_too_small_get_a_warning():
    y = 2 * X + noise(0, 100)
    right, wrong = (fl.fit(lambda x, a: a * np.asarray(x), X, y, [1], sigma=s, absolute_sigma=True) for s in (1, 0.13))
    assert not right.warnings and f"the reduced χ² is {wrong.reduced_chi2:.3g}" in wrong.warnings[0]


@pytest.mark.parametrize("count", [12, 60, 400])
def test_noise_is_seldom_poor_and_a_pattern_is(count):
    def poor(values):
        squares = np.sum(values**2, axis=1)
        points = np.full(len(values), count)
        return ResidualChecks(
            [ResidualSeries(values, None, points)], squares, 1e3 * squares, 1e3 * squares, points, 2
        ).is_poor.mean()

    white = noise(count, 2000, count)
    index = np.arange(count)
    assert poor(white) <= 0.001 and poor(white * np.linspace(1, 10, count)) <= 0.005
    assert poor(white + 20 * np.sin(5 * index / count)) == 1
    if count > 12:
        assert poor(white + 3 * np.sin(1.6 * index)) > 0.99 and poor(white + gauss(index, 20, 30, 2)) > 0.99


def test_rounded_data_and_sorted_replicates_get_no_warning():
    def line(x, a, b):
        return a * x + b

    assert not fl.fit(line, X, np.round(0.03 * X, 1), [1, 1]).warnings
    assert fl.fit(line, X, np.round(0.03 * X + 2e-4 * X**2, 1), [1, 1]).warnings
    doses = np.repeat(np.arange(5.0), 20)
    scatter = np.sort(noise(0, 5, 20)).ravel()
    assert not fl.fit(line, doses, 2 * doses + scatter, [1, 1]).warnings
    assert fl.fit(line, doses, doses**2 + scatter, [1, 1]).warnings


def test_a_line_through_a_short_parabola_gets_a_warning():
    x = np.arange(12.0)
    assert "correlated" in fl.fit(lambda x, a, b: a * np.asarray(x) + b, x, x**2, [1, 1]).warnings[0]


def test_an_alias_does_not_replace_the_given_frequency():
    x = np.arange(40) + 0.01 * noise(0, 40)
    y = 2 * np.sin(0.5 * x) + 0.6 * np.sin(x) + 0.1 * noise(9, 40)
    starts = [2, 0.5], [-2, 2 * np.pi - 0.5]
    true, alias = (fl.fit(lambda x, a, w: a * np.sin(w * x), x, y, start, local=True) for start in starts)
    assert true.warnings and true.chi2 != pytest.approx(alias.chi2, rel=1e-4)
    assert not should_replace_fit(alias, true) and not should_replace_fit(true, alias)


def test_a_width_that_passes_through_zero_late_keeps_its_sign():
    y = [1.0435050436, 0.9847148537, 1.2153694973, 3.0399672838, 5.729989602, 3.3228816281, 1.2526405338]
    fit = fl.fit(peak, np.arange(7.0), y, [1, 0, 0.3, 1])
    assert fit.x["s"] == pytest.approx(0.801, rel=1e-3)
