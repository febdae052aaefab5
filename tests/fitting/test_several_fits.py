"""Global fits and many independent ones, against SciPy."""

import os
import subprocess
import sys

import numpy as np
import pandas as pd
import pytest
from scipy import optimize

import fallline as fl

T = np.linspace(0, 5, 24)


def decay(t, a, k):
    return a * np.exp(-k * t)


def curves(count, rates=0.8):
    random = np.random.default_rng(0)
    return decay(T, random.uniform(1, 3, (count, 1)), rates) + 0.03 * random.normal(size=(count, len(T)))


def by_scipy(t, y):
    values, covariance = optimize.curve_fit(decay, t, y, [2, 1], ftol=1e-14, xtol=1e-14)
    return np.r_[values, np.sqrt(np.diag(covariance))]


def table(y):
    labels = np.repeat([f"s{i}" for i in range(len(y))], len(T))
    frame = pd.DataFrame({"sample": labels, "time": np.tile(T, len(y)), "signal": y.ravel()})
    return frame.sample(frac=0.9, random_state=0).sort_index()  # of unequal lengths


@pytest.mark.extended
@pytest.mark.parametrize("count", [3, pytest.param(220, marks=pytest.mark.slow)])
def test_a_shared_rate(count):
    frame = table(curves(count))
    fit = fl.fit("signal = a*exp(-k*time)", data=frame, by="sample", shared=["k"])
    groups = frame["sample"].factorize()[0]
    t = frame["time"].to_numpy()
    right, covariance = optimize.curve_fit(
        lambda t, *p: decay(t, np.array(p)[groups], p[-1]), t, frame["signal"], fit.values * 1.01
    )
    assert fit.success and fit.certificate.is_minimum and fit.names[-2:] == (f"a[s{count - 1}]", "k")
    np.testing.assert_allclose(fit.values, right, rtol=1e-5)
    np.testing.assert_allclose(list(fit.errors.values()), np.sqrt(np.diag(covariance)), rtol=1e-4)
    np.testing.assert_allclose(fit.predict([0.0], group="s1"), fit.x["a[s1]"])


@pytest.mark.parametrize("count", [4, 60])
def test_one_bad_group_does_not_spoil_the_others(count):
    frame = table(curves(count, np.linspace(0.3, 2, count)[:, None]))
    frame.loc[frame["sample"] == "s1", "signal"] = np.nan
    frame.loc[frame.index[0], "signal"] = np.nan
    fits = fl.fit(decay, "time", "signal", data=frame, by="sample", nan_policy="omit")
    found = fits.to_frame()
    assert found["status"].tolist() == ["converged", "bad input", *["converged"] * (count - 2)]
    assert "no points after omitting" in fits.reasons["s1"] and found.loc["s0", "omitted"] == 1
    for label, rows in frame.dropna().groupby("sample"):
        row = found.loc[label]
        np.testing.assert_allclose(
            row[["a", "k", "a error", "k error"]].tolist(), by_scipy(rows["time"], rows["signal"]), rtol=1e-4
        )
        assert row["verdict"] == "local minimum"
    np.testing.assert_allclose([fits["s2"].r2, fits["s2"].chi2], found.loc["s2", ["r2", "chi2"]].tolist())


def test_pixels_with_bounds_and_a_start_for_each():
    y = curves(64).reshape(8, 8, -1)
    y[0, 1, 5] = np.nan
    y[0, 2] = 0
    fits = fl.fit(decay, T, y, {"a": np.nan_to_num(y[..., 0]), "k": 1}, upper={"a": 2.5})
    assert fits.status[0, 1] == "bad input" and "nan_policy" in fits.reasons[1]
    assert fits.errors["k"][0, 2] == np.inf and "do not determine k" in fits.reasons[2]
    held = fits.x["a"] == 2.5
    assert held.any() and np.isnan(fits.errors["a"][held]).all() and fits.success[1:].all()
    for place in np.argwhere(np.ones((8, 8)))[8::9]:
        alone = fl.fit(decay, T, y[*place], [1, 1], upper={"a": 2.5})
        np.testing.assert_allclose(fits.values[*place], alone.values, rtol=1e-7)
        np.testing.assert_allclose(fits.covariance[*place], alone.covariance, rtol=1e-3)


@pytest.mark.slow
def test_a_mesh_gives_the_same_fits():
    code = """if True:
        import jax, numpy as np, fallline as fl
        t = np.linspace(0, 5, 24)
        y = np.exp(-0.8 * t) + 0.03 * np.random.default_rng(0).normal(size=(101, 24))
        mesh = jax.sharding.Mesh(jax.devices(), "fits")
        spread, plain = (fl.fit("a*exp(-k*x)", t, y, [1, 1], mesh=mesh) for mesh in (mesh, None))
        print(mesh.size, spread.success.sum(), np.abs(spread.values - plain.values).max() < 1e-9)
    """
    environment = os.environ | {"JAX_NUM_CPU_DEVICES": "2"}
    done = subprocess.run([sys.executable, "-c", code], env=environment, capture_output=True, text=True)
    assert done.stdout.split() == ["2", "101", "True"], done.stderr
