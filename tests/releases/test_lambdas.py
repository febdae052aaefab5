"""A pickle with another Python's bytecode gives its numbers, and an error in place of running that code."""

import importlib.util
import pickle
from pathlib import Path
from unittest import mock

import jax.numpy as jnp
import numpy as np
import pytest
from releases.stored_lambdas import DECAY, ROWS, TIMES, make_decay

import fallline as fl

FILES = Path(__file__).parent / "files" / "398cef3_lambdas"

pytestmark = pytest.mark.slow


def load_plainly(path):
    return pickle.loads(path.read_bytes())


each_python = pytest.mark.parametrize("python", ["3.11", "3.12", "3.13"])
each_loader = pytest.mark.parametrize("load", [load_plainly, fl.compat.load_pickle])


def raises_for_foreign_code():
    return pytest.raises(fl.InputError, match="stored by another version of Python")


@each_python
@each_loader
@pytest.mark.parametrize(("name", "exp"), [("fit", np.exp), ("jax_fit", jnp.exp)])
def test_a_fit_keeps_its_numbers_and_takes_its_function_back(python, load, name, exp, tmp_path):
    fit = load(FILES / f"{python}_{name}.pickle")
    new = fl.fit(make_decay(), TIMES, DECAY)
    for copy in (fit, pickle.loads(pickle.dumps(fit))):
        assert copy.x == pytest.approx(new.x) and copy.errors == pytest.approx(new.errors, rel=1e-4)
        assert "20 points" in str(copy)
        with raises_for_foreign_code():
            copy.predict(TIMES)

    fl.save(tmp_path / "fit", fit)
    restored = fl.load(tmp_path / "fit", model=make_decay(exp))
    np.testing.assert_allclose(restored.predict(TIMES), new.predict(TIMES), rtol=1e-5)


@each_python
@each_loader
def test_many_fits_keep_their_numbers_and_take_their_function_back(python, load, tmp_path):
    fits = load(FILES / f"{python}_fits.pickle")
    np.testing.assert_allclose(fits.values, [[2, 1], [2, 1]], atol=0.03)
    assert str(fits)

    fl.save(tmp_path / "fits", fits)
    restored = fl.load(tmp_path / "fits", model=make_decay())
    np.testing.assert_allclose(restored[0].predict(TIMES), DECAY, atol=0.03)


@each_python
@each_loader
def test_another_result_keeps_its_numbers(python, load):
    ratio = load(FILES / f"{python}_log_ratio.pickle")
    assert 0 <= ratio.accuracy <= 1 and "symmetric KL" in str(ratio)
    with raises_for_foreign_code():
        ratio(ROWS)


@each_python
def test_a_file_of_cloudpickle_keeps_its_numbers(python):
    objects = fl.compat.load_pickle(FILES / f"{python}_cloudpickle.pickle")
    np.testing.assert_array_equal(objects["times"], TIMES)
    with raises_for_foreign_code():
        objects["model"](TIMES, 2, 1)


@each_loader
def test_todays_pickles_run_only_under_their_version_of_bytecode(load, tmp_path):
    fit = fl.fit(make_decay(), TIMES, DECAY)
    ratio = fl.inference.log_ratio(ROWS, 2 * ROWS, width=4, hidden=1, steps=4)
    file = tmp_path / "results"
    file.write_bytes(pickle.dumps((fit, ratio)))

    loaded_fit, loaded_ratio = load(file)
    np.testing.assert_array_equal(loaded_fit.predict(TIMES), fit.predict(TIMES))
    np.testing.assert_array_equal(loaded_ratio(ROWS), ratio(ROWS))

    with mock.patch.object(importlib.util, "MAGIC_NUMBER", b"next"):
        loaded_fit, loaded_ratio = load(file)
    with raises_for_foreign_code():
        loaded_fit.predict(TIMES)
    with raises_for_foreign_code():
        loaded_ratio(ROWS)
