"""Solutions that are saved and read again."""

import numpy as np
import optax
import pytest

import fallline as fl


@pytest.mark.known_answer
@pytest.mark.slow
def test_a_fit_is_read_as_it_was(tmp_path, dtype):
    x = np.linspace(0, 1, 20, dtype=dtype)
    start = {"slope": dtype.type(0), "level": [dtype.type(0)]}
    fit = fl.minimize(fl.Residuals(lambda p, x: p["slope"] * x + p["level"][0], x, 3 * x + x**2), start)
    fl.save(tmp_path / "fit", fit)
    again = fl.load(tmp_path / "fit")
    assert str(again) == str(fit)
    assert again.x["slope"].dtype == dtype
    np.testing.assert_array_equal(again.x["level"][0], fit.x["level"][0])
    np.testing.assert_array_equal(again.uncertainty.covariance, fit.uncertainty.covariance)
    np.testing.assert_array_equal(again.history["value"], fit.history["value"])
    assert again.certificate.verdict is fit.certificate.verdict


def test_what_cannot_be_saved_or_read(tmp_path):
    solution = fl.minimize(lambda x: x @ x, np.ones(2, np.float32), fl.optimizer(optax.sgd, learning_rate=0.1), steps=2)
    with pytest.raises(fl.InputError, match="path"):
        fl.save(tmp_path / "missing" / "fit", solution)
    with pytest.raises(fl.InputError, match="solution: got dict"):
        fl.save(tmp_path / "fit", {"x": 1})
    (tmp_path / "other").write_text("text")
    for name in ("other", "missing"):
        with pytest.raises(fl.CheckpointError, match=name):
            fl.load(tmp_path / name)
