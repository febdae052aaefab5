"""A fit that is pickled, or saved and loaded, is the same fit."""

import functools
import pickle

import numpy as np
import pandas as pd
import pytest

import fallline as fl

X = np.linspace(0, 5, 30)
NOISE = 0.03 * np.random.default_rng(0).normal(size=30)
Y = 3 * np.exp(-0.8 * X) + 0.5 + NOISE
DAYS = pd.Timestamp("2024-03-01") + pd.to_timedelta(X, "D")


def decay(x, a, k, c):
    return a * np.exp(-k * x) + c


def opaque(x, a, k, c):
    return decay(np.asarray(x), a, k, c)


FITS = {
    "formula": lambda: fl.fit("a*exp(-k*x) + c", X, Y, [3, 1, 0.5]),
    "lambda": lambda: fl.fit(lambda t, a, k: decay(t, a, k, 0.5), X, np.ma.masked_array(Y, X == 5), [3, 1]),
    "dates": lambda: fl.fit(decay, DAYS, Y, [3, 1, 0.5], loss="huber", lower={"c": 0.51}),
    "complex": lambda: fl.fit(lambda w, r, t: r / (1 + 1j * w * t), X, 5 / (1 + 2j * X) + NOISE, [4, 1]),
    "shared": lambda: fl.fit(decay, np.r_[X, X], np.r_[Y, 2 * Y], [3, 1, 1], by=[1] * 30 + [2] * 30, shared="k"),
}


@pytest.mark.known_answer
@pytest.mark.parametrize("name", FITS)
def test_a_copy_predicts_as_the_fit_does(name, tmp_path):
    fit = FITS[name]()
    fl.save(tmp_path / "a.fit", fit)
    options = {"x": DAYS[:3] if name == "dates" else [0.5, 7.0], "group": 2, "band": "prediction"}
    for copy in (fl.load(tmp_path / "a.fit"), pickle.loads(pickle.dumps(fit))):
        assert str(copy) == str(fit) and copy.x == fit.x
        np.testing.assert_allclose(copy.predict(**options), fit.predict(**options), rtol=1e-7)
        np.testing.assert_allclose(copy.residuals, fit.residuals, atol=1e-14)
        np.testing.assert_allclose(copy.interval(fit.names[0]), fit.interval(fit.names[0]), rtol=1e-4)
        assert list(copy.predict(group=2, components=True)) == list(fit.predict(group=2, components=True))


def test_a_function_without_a_formula_is_given_again(tmp_path):
    fit = fl.fit(opaque, X, Y, [3, 1, 0.5])
    fl.save(tmp_path / "a.fit", fit)
    assert fl.load(tmp_path / "a.fit").errors == fit.errors
    with pytest.raises(fl.InputError, match=r"load\(path, model=function\)"):
        fl.load(tmp_path / "a.fit").predict(1.0)
    assert fl.load(tmp_path / "a.fit", model=opaque).predict(1.0) == fit.predict(1.0)
    for other in (lambda x, a, k, c: decay(x, a, k, 2 * c), functools.partial(np.exp)):
        with pytest.raises(fl.InputError, match="model: got"):
            fl.load(tmp_path / "a.fit", model=other)


def test_load_refuses_a_random_function_in_place_of_the_model(tmp_path):
    generator = np.random.default_rng(0)
    x = np.linspace(0, 1, 20)
    y = 2 * x + 1 + 0.01 * generator.normal(size=20)
    fl.save(tmp_path / "fit", fl.fit(lambda x, a, b: a * x + b, x, y))

    with pytest.raises(fl.InputError, match="with the values that it had"):
        fl.load(tmp_path / "fit", model=lambda x, a, b: a * x + b + generator.normal(size=np.shape(x)))
