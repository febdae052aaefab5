"""`fit` of one data set, against closed forms and SciPy."""

import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
from scipy import optimize, stats

import fallline as fl
from conformance.checks import compilations

NOISE = np.random.default_rng(0).normal(size=40)
X = np.linspace(0, 5, 40)
Y = 3 * np.exp(-0.8 * X) + 0.5 + 0.03 * NOISE
START = {"a": 1, "k": 1, "c": 0}


def decay(x, a, k, c):
    return a * np.exp(-k * x) + c


def line(x, slope, level):
    return slope * x + level


def by_scipy(model, x, y, start, **options):
    values, covariance = optimize.curve_fit(model, x, y, start, ftol=1e-14, xtol=1e-14, **options)
    return values, np.sqrt(np.diag(covariance))


def check(fit, values, errors):
    assert fit.success and fit.certificate.is_minimum, fit
    np.testing.assert_allclose(fit.values, values, rtol=1e-6)
    np.testing.assert_allclose(list(fit.errors.values()), errors, rtol=1e-4)


@pytest.mark.parametrize("model", [decay, lambda x, a, k, c: a * jnp.exp(-k * x) + c, "a*exp(-k*x) + c"])
@pytest.mark.parametrize("p0", [START, None, {"k": 2}])
def test_a_function_or_a_formula_with_or_without_starts(model, p0):
    fit = fl.fit(model, X, Y, p0)
    values, errors = by_scipy(decay, X, Y, [1, 1, 0])
    order = ["akc".index(name) for name in fit.names]
    assert "".join(fit.names) == ("kac" if isinstance(model, str) and p0 == {"k": 2} else "akc")
    check(fit, values[order], errors[order])


@pytest.mark.known_answer
def test_a_line_has_the_textbook_statistics():
    fit = fl.fit(line, X, Y)
    known = stats.linregress(X, Y)
    check(fit, [known.slope, known.intercept], [known.stderr, known.intercept_stderr])
    squares = np.sum((line(X, known.slope, known.intercept) - Y) ** 2)
    deviance = 40 * np.log(squares / 40)
    expected = [squares, known.rvalue**2, deviance + 4, deviance + 2 * np.log(40)]
    np.testing.assert_allclose([fit.chi2, fit.r2, fit.aic, fit.bic], expected, rtol=1e-9)
    t = stats.t.ppf(0.95, 38)
    leverage = 1 / 40 + (7 - X.mean()) ** 2 / (40 * X.var())
    for band, more in (("confidence", 0), ("prediction", 1)):
        found = fit.predict(7.0, band=band, level=0.9)
        np.testing.assert_allclose(found.upper - found.value, t * np.sqrt(squares / 38 * (leverage + more)), rtol=1e-6)
    for method in ("profile", "normal"):
        expected = known.slope + np.array([-t, t]) * known.stderr
        np.testing.assert_allclose(fit.interval("slope", 0.9, method=method), expected, rtol=1e-5)


def test_a_derived_quantity_has_the_error_that_it_has_as_a_parameter():
    values, errors = by_scipy(lambda x, a, half, c: decay(x, a, np.log(2) / half, c), X, Y, [1, 1, 0])
    fit = fl.fit(decay, X, Y, START)
    for quantity in ("log(2)/k", lambda k: np.log(2) / k):
        np.testing.assert_allclose(fit.derived(quantity), [values[1], errors[1]], rtol=1e-4)


def test_a_profile_interval_at_a_bound():
    """The mean of unit errors is −0.1 ± 0.5. From its bound 0, χ² rises by 4((m + 0.1)² − 0.01)."""
    y = np.array([-1.1, 0.9, -0.6, 0.4])
    fit = fl.fit(lambda x, m: m + 0 * x, np.arange(4), y, [1], sigma=1.0, absolute_sigma=True, lower=0)
    assert fit.x == {"m": 0}
    np.testing.assert_allclose(fit.interval("m"), [0, np.sqrt(stats.chi2.ppf(0.95, 1) / 4 + 0.01) - 0.1], rtol=1e-3)


def test_constraints_and_fixed_parameters_have_errors():
    (a, k), errors = by_scipy(lambda x, a, k: decay(x, a, k, 3.4 - a), X, Y, [1, 1])
    for constraint in ("a + c = 3.4", "a + c <= 3.4", lambda a, c: a + c - 3.4):
        check(fl.fit(decay, X, Y, START, constraints=constraint), [a, k, 3.4 - a], errors[[0, 1, 0]])
    values, errors = by_scipy(lambda x, a, k: decay(x, a, k, 0.4), X, Y, [1, 1])
    check(fl.fit(decay, X, Y, fixed={"c": 0.4}), [*values, 0.4], [*errors, np.nan])


@pytest.mark.parametrize(("formula", "known"), [("a*b*x + c", "a*b"), ("(a + b)*x + c", "a + b"), ("a/b*x + c", "a/b")])
def test_what_the_data_determine_is_named(formula, known):
    fit = fl.fit(formula, X, Y, {"a": 1.3, "b": -0.7, "c": 0})
    right = stats.linregress(X, Y)
    undetermined, poor = fit.warnings  # a line is no decay
    assert undetermined == f"the data do not determine a, b, only {known}" and "residuals are correlated" in poor
    np.testing.assert_allclose(fit.derived(known), [right.slope, right.stderr], rtol=1e-5)
    assert fit.derived("a").error == np.inf


def test_a_frame_with_dates_and_missing_values():
    days = pd.Timestamp("2024-03-01") + pd.to_timedelta(X, "D")
    frame = pd.DataFrame({"day": days, "signal": pd.array(Y, "Float64"), "error": 0.03 + 0.001 * X})
    frame.loc[3, "signal"] = pd.NA
    frame.loc[7, "day"] = pd.NaT
    with pytest.raises(fl.InputError, match="1 NaN; expected .*nan_policy='omit'"):
        fl.fit("signal = a*exp(-k*day) + c", data=frame)
    kept = frame.notna().all(axis=1).to_numpy()
    for model, names in (("signal = a*exp(-k*day) + c", ()), (decay, ("day", "signal"))):
        fit = fl.fit(model, *names, data=frame, sigma="error", nan_policy="omit")
        check(fit, *by_scipy(decay, X[kept], Y[kept], [1, 1, 0], sigma=frame["error"][kept]))
        assert (fit.points, fit.omitted) == (38, 2) and "day counts days since 2024-03-01" in str(fit)
        np.testing.assert_allclose(fit.predict([pd.Timestamp("2024-03-03")]), decay(2, *fit.values))


def test_complex_values():
    def impedance(w, r, tau):
        return r / (1 + 1j * w * tau)

    def parts(w, r, tau):
        return np.r_[impedance(w, r, tau).real, impedance(w, r, tau).imag]

    z = impedance(X, 50, 0.7) + 0.3 * (NOISE + 1j * NOISE[::-1])
    check(fl.fit(impedance, X, z), *by_scipy(parts, X, np.r_[z.real, z.imag], [40, 1]))


def test_counts_are_fitted_by_their_likelihood():
    counts = np.random.default_rng(1).poisson(20 * np.exp(-0.9 * X))
    design = np.column_stack([np.ones(40), -X])
    beta = np.array([3.0, 1.0])
    for _ in range(20):  # Newton's method for the log-linear model
        information = design.T * np.exp(design @ beta) @ design
        beta += np.linalg.solve(information, design.T @ (counts - np.exp(design @ beta)))
    assert (counts == 0).any()
    for model in ("exp(b - k*x)", lambda x, b, k: np.exp(b - k * x)):
        check(fl.fit(model, X, counts, loss="poisson"), beta, np.sqrt(np.diag(np.linalg.inv(information))))


def test_errors_in_x_give_the_orthogonal_distances():
    x = X + 0.05 * NOISE[::-1]

    def distances(z):
        return np.r_[(decay(x + z[3:], *z[:3]) - Y) / 0.03, z[3:] / 0.05]

    right = optimize.least_squares(distances, np.r_[3, 0.8, 0.5, np.zeros(40)], ftol=1e-15, xtol=1e-15, gtol=1e-15)
    fit = fl.fit(decay, x, Y, START, sigma=0.03, sigma_x=0.05, absolute_sigma=True)
    np.testing.assert_allclose(fit.values, right.x[:3], rtol=1e-5)
    np.testing.assert_allclose(fit.covariance, np.linalg.inv(right.jac.T @ right.jac)[:3, :3], rtol=0.03)


@pytest.mark.parametrize("unit", [1e-9, 1.0, 1e9])
def test_growth_over_calendar_years_in_any_unit(unit):
    t = np.arange(40.0)
    y = 5 * np.exp(0.05 * t) + 10 + 0.2 * NOISE
    values, errors = by_scipy(decay, t, y, [5, -0.05, 10])
    for model, p0 in (("a*exp(-k*x) + c", None), (decay, None), (decay, [1, -0.01, 0])):
        fit = fl.fit(model, 1985 + t, unit * y, p0)
        assert fit.success
        np.testing.assert_allclose([fit.x["k"], fit.errors["k"]], [values[1], errors[1]], rtol=1e-3)
    low, high = np.log(fit.uncertainty.intervals["a"])  # log a has the error of 2,020 k, with the weight of late years
    np.testing.assert_allclose((high - low) / 2, 2020 * errors[1], rtol=0.02)


def test_another_length_compiles_nothing_unless_the_model_uses_it():
    def model(x, a, k, c):
        return a * jnp.exp(-k * x) + c

    fl.fit(model, X, Y, START)
    with compilations() as found:
        check(fl.fit(model, X[:33], Y[:33], START), *by_scipy(decay, X[:33], Y[:33], [1, 1, 0]))
    assert not found
    for shift in (lambda x: x.mean(), lambda x: len(x) / 10, lambda x: x[-1], lambda x: x[::-1] / 2):
        fit = fl.fit(lambda x, a, b, shift=shift: a * (x - shift(x)) + b, X, Y, [1, 1])
        np.testing.assert_allclose(fit.values, np.polyfit(X - shift(X), Y, 1), rtol=1e-9)


def test_text_stays_text_in_tables_and_pictures():
    import matplotlib.pyplot as plt

    fit = fl.fit(decay, "t", "$<b>_$", data={"t": X, "$<b>_$": Y}, p0=START)
    assert fit.to_frame().loc["k"].tolist() == [fit.x["k"], fit.errors["k"]]
    figure = fit.plot()
    figure.canvas.draw()
    assert figure.axes[0].get_ylabel() == "$<b>_$"
    np.testing.assert_allclose(figure.axes[1].lines[-1].get_ydata(), Y - fit.predict())
    plt.close(figure)
    assert "&lt;lambda&gt;" in fl.fit(lambda x, a: a * x, X, Y)._repr_html_()


@pytest.mark.parametrize(
    ("changed", "message"),
    [
        ({"y": Y[:-1]}, "y: got 39 numbers; expected as many as x has, 40"),
        ({"x": "tiem", "data": {"time": X}}, "x: got 'tiem'; .*did you mean 'time'"),
        ({"x": "time"}, "x: got 'time'; .*data="),
        ({"sigma": np.ones((40, 40))}, "sigma: got a matrix that is not positive definite"),
        ({"y": np.where(X < 0.2, Y, np.nan), "nan_policy": "omit"}, "got 2 numbers after omitting 38"),
        ({"p0": {"kk": 1}}, "p0: got 'kk'; .*did you mean 'k'"),
        ({"p0": [1, 1]}, "p0: got 2 numbers; expected one for each of a, k, c"),
        ({"fixed": "c"}, "fixed: got 'c'; expected one value"),
        ({"shared": ["k"]}, "shared: .*by="),
        ({"constraints": "a + b = 1"}, "constraints: got 'b'"),
        ({"loss": "poisson", "y": -Y}, "numbers of at least 0"),
        ({"model": lambda x, a: {}["tank"]}, "model: got .* KeyError: 'tank'"),
        ({"model": "sqrt(-x - 1 - a^2)"}, "no finite value"),
    ],
)
def test_bad_input_is_named(changed, message):
    with pytest.raises(fl.InputError, match=message):
        fl.fit(**{"model": decay, "x": X, "y": Y, **changed})


@pytest.mark.parametrize(
    ("model", "x", "y"),
    [
        (lambda frame, a: a * frame["t"], pd.DataFrame({"t": [1, 2, 3], "u": [0, 0, 0]}), [2, 4, 6]),
        (lambda t, a=1: a * t, [1, 2, 3], [2, 4, 6]),
        (lambda t, a: a * t, [1, 2, 3], [[2], [4], [6]]),
    ],
)
def test_models_and_data_as_curve_fit_takes_them(model, x, y):
    assert fl.fit(model, x, y).x == pytest.approx({"a": 2})


def test_errors_pass_through_the_left_side():
    x = np.arange(4.0)
    logarithms = np.array([0.1, 0.9, 2.1, 2.9])
    data = {"x": x, "y": np.exp(logarithms), "s": 0.1 * np.exp(logarithms)}
    fit = fl.fit("log(y) = a*x + b", data=data, sigma="s", absolute_sigma=True)
    assert fit.errors["a"] == pytest.approx(0.1 / np.sqrt(5))


def test_counts_whose_background_would_be_negative():
    t = np.linspace(0, 5, 30)
    counts = np.random.default_rng(1).poisson(20 * np.exp(-1.2 * t) + 0.2)
    free, bounded = (fl.fit("a*exp(-k*x) + c", t, counts, loss="poisson", lower=low) for low in (None, {"c": 0}))
    assert not free.success and "`lower`" in free.warnings[-1]
    assert bounded.success and bounded.predict([5.0], band="prediction").lower == 0
