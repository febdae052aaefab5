"""A model means what its author meant: signatures, imaginary units, signs, standard shapes and their terms."""

import functools
import math

import numpy as np
import pytest
from scipy import special, stats

import fallline as fl
from fallline.fitting.formula import parse_formula

X = np.linspace(0, 5, 30)
NOISE = np.random.default_rng(0).normal(size=30)
Y = 3 * np.exp(-0.8 * X) + 0.5 + 0.03 * NOISE
BEST = [3.01364, 0.80981, 0.50094]  # by SciPy


def decay(x, a, k, c):
    return a * np.exp(-k * x) + c


def wrapper(*args, **options):
    return decay(*args, **options)


SCALAR = np.vectorize(lambda x, a, k, c: a * math.exp(-k * x) + c)


@pytest.mark.parametrize(
    ("model", "start"),
    [
        (lambda x, a, k=1, c=0: decay(x, a, k, c), None),
        (SCALAR, [1, 1, 1]),
        (SCALAR, {"a": 1, "k": 1, "c": 1}),
        (wrapper, [1, 1, 1]),
        (wrapper, {"a": 1, "k": 1, "c": 1}),
        (wrapper, None),
        (lambda x, *p: decay(x, p[0], p[1], p[2]), None),
        (functools.partial(decay, c=0.3), {"a": 1, "k": 1, "c": 1}),
    ],
)
def test_all_parameters_are_fitted(model, start):
    fit = fl.fit(model, X, Y, start)
    assert fit.values == pytest.approx(BEST, rel=1e-4) and not fit.warnings


def test_what_partial_binds_is_held():
    assert fl.fit(functools.partial(decay, c=0.3), X, Y).x == pytest.approx({"a": 3.0927, "k": 0.6517}, rel=1e-3)
    held = fl.fit(functools.partial(decay, k=BEST[1]), X, Y, [1, 1])
    assert held.x == pytest.approx({"a": BEST[0], "c": BEST[2]}, rel=1e-4)


@pytest.mark.parametrize(
    "power", [lambda x, n: np.prod([x] * n, axis=0), lambda x, n: x ** int(n), lambda x, n: x**2 if n == 2 else x]
)
def test_an_integer_that_the_model_needs_is_held_with_a_warning(power):
    def annotated(x, a, n: int = 2):
        return a * power(x, n)

    fit = fl.fit(lambda x, a, n=2: annotated(x, a, n), X, 3 * X**2)
    assert fit.x == pytest.approx({"a": 3}) and "n is held at 2" in fit.warnings[0]
    assert not fl.fit(annotated, X, 3 * X**2).warnings


def test_any_number_of_arguments_needs_a_start():
    with pytest.raises(fl.InputError, match="a start p0"):
        fl.fit(lambda x, *p: np.polyval(p, x), X, Y)


@pytest.mark.parametrize("model", [lambda x, c: c, "c"])
def test_a_constant(model):
    fit = fl.fit(model, X, Y)
    assert [fit.x["c"], fit.errors["c"]] == pytest.approx([Y.mean(), stats.sem(Y)])
    assert fit.predict([1, 2]) == pytest.approx([Y.mean()] * 2)


def test_the_imaginary_unit():
    f = np.logspace(5, -2, 57)
    z = 20 + 5e4 / (1 + 2j * np.pi * f * 5e4 * 2e-8)
    for formula in ("R0 + R1/(1 + 2j*pi*x*R1*C)", "R0 + R1/(1 + j*2*pi*x*R1*C)"):
        assert fl.fit(formula, f, z).x == pytest.approx({"R0": 20, "R1": 5e4, "C": 2e-8})
    with pytest.raises(fl.InputError, match="complex values, for real data"):
        fl.fit("R/(1 + 2j*x)", f, abs(z))
    assert parse_formula("2j*x", parameters=["j"]).names == ("j", "x")


@pytest.mark.parametrize("start", [None, [5, 8, 1, -0.8], [5, 0.1, 1, 0.3]])
def test_a_dip_has_a_positive_width_unless_its_start_has_none(start):
    def dip(x, c, area, m, s):
        return c + area / (s * np.sqrt(2 * np.pi)) * np.exp(-((x - m) ** 2) / (2 * s**2))

    x = np.linspace(-5, 5, 30)
    sign = -1 if start and start[-1] < 0 else 1
    fit = fl.fit(dip, x, dip(x, 5, -8, 1, 0.8) + 0.01 * NOISE, start)
    assert [fit.x["area"], fit.x["s"]] == pytest.approx([-8 * sign, 0.8 * sign], rel=0.02)


def test_a_band_at_a_bound_is_that_of_the_free_parameter():
    y = -0.1 * X + NOISE
    fit = fl.fit(lambda x, a: a * np.asarray(x), X, y, [1], lower=0, sigma=1.0, absolute_sigma=True)
    assert fit.x == {"a": 0}
    assert fit.predict(2.0, band="confidence").upper == pytest.approx(stats.norm.ppf(0.975) * 2 / np.linalg.norm(X))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("gaussian(x, 3, 2, 0.5)", 3 * stats.norm.pdf(X, 2, 0.5)),
        ("Lorentzian(x, 3, 2, 0.5)", 3 * stats.cauchy.pdf(X, 2, 0.5)),
        ("voigt(x, 3, 2, 0.5, 0.2)", 3 * special.voigt_profile(X - 2, 0.5, 0.2)),
        ("step(x, 3, 2, 0.5)", 3 * stats.norm.cdf(X, 2, 0.5 / np.sqrt(2))),
        ("logistic(x, 3, 2, 0.5)", 3 * stats.logistic.cdf(X, 2, 0.5)),
    ],
)
def test_standard_shapes(text, expected):
    np.testing.assert_allclose(parse_formula(text)({"x": X}, np), expected, rtol=1e-6)
    with pytest.raises(fl.InputError, match=r"arguments, not .*\(x, "):
        parse_formula(text.replace("3, ", ""))


def test_terms_residuals_and_correlation():
    import matplotlib.pyplot as plt

    y = 1 - 3 * special.voigt_profile(X - 2, 0.3, 0.2) + 0.01 * NOISE
    fit = fl.fit("c - voigt(x, a, m, s, g)", X, y)
    assert fit.values == pytest.approx([1, 3, 2, 0.3, 0.2], rel=0.1)
    terms = fit.predict(components=True)
    assert list(terms) == ["c", "-voigt(x, a, m, s, g)"]
    np.testing.assert_allclose(y - sum(terms.values()), fit.residuals, atol=1e-12)
    band = fit.predict(0.0, components=True, band="confidence")["c"]
    assert band.upper - band.value == pytest.approx(stats.t.ppf(0.975, 25) * fit.errors["c"])
    figure = fit.plot()
    assert [line.get_gid() for line in figure.axes[0].lines].count("term") == 2
    plt.close(figure)
    line = fl.fit(lambda x, a, b: a * np.exp(-x) - b, X, Y, [1, 1])
    assert list(line.predict(components=True)) == ["a*exp(-x)", "-b"]
    assert line.correlation[0, 1] == pytest.approx(np.exp(-X).mean() / np.sqrt(np.exp(-2 * X).mean()))
