"""Results stay true after they are returned, ask for the code that their files lack, and draw themselves."""

import contextlib
import functools
import pickle
import sys
from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest
from matplotlib import pyplot

import fallline as fl
from conformance.results import check_result, copy_aligned, run_and_check_ownership
from fallline._saving.decoding import decode_content
from fallline._saving.encoding import Encoder
from fallline.core.checkpoints.array_file import write_arrays

X = np.linspace(0, 5, 30)
NOISE = np.sin(40 * X) / 50
raises_for_change = functools.partial(pytest.raises, fl.InputError, match="changed since the run")


@pytest.fixture
def reload(tmp_path):
    def save_and_load(result, model=None):
        fl.save(tmp_path / "result", result)
        return fl.load(tmp_path / "result", model=model)

    return save_and_load


@pytest.mark.known_answer
@pytest.mark.parametrize(("size", "gaps", "xp"), [(30, 0, np), (3000, 1, np), (30, 1, jnp)])
def test_a_fit_stays_true_when_a_variable_of_its_model_moves_on(size, gaps, xp, reload, tmp_path):
    tau = 1.0
    x = np.linspace(0, 5, size)
    y = np.ma.masked_array(3 * np.exp(-x) + np.sin(40 * x) / 50, np.arange(size) < gaps)
    fit = fl.fit(lambda x, a: a * xp.exp(-x / tau), x, y, [1.0])
    tau = 5.0

    with pytest.warns(UserWarning, match="model has changed") if xp is np else contextlib.nullcontext():
        loaded = reload(fit)
    for each in (fit, loaded, pickle.loads(pickle.dumps(fit))):
        assert each.r2 > 0.99 and np.nanmax(np.abs(each.residuals)) < 0.05
        np.testing.assert_allclose(each.predict(), 3 * np.exp(-x), atol=0.02)
    for use in (lambda: fit.predict(1.0), lambda: fit.interval("a"), fit.plot):
        with raises_for_change():
            use()

    tau = 1.0
    assert fit.predict(1.0) == pytest.approx(3 / np.e, abs=0.01)
    check_result(fit, tmp_path / "fit")


def test_many_fits_keep_their_labels_and_notice_a_change(reload):
    power = 1
    days = pd.to_datetime(["2024-03-01", "2024-03-02"]).repeat(30)
    fits = fl.fit(lambda x, a: a * x**power, np.r_[X, X], np.r_[X + NOISE, 2 * X + NOISE], [1.0], by=days)
    loaded = reload(fits)
    power = 2
    with raises_for_change():
        fits[fits.labels[1]]
    pd.testing.assert_frame_equal(loaded.to_frame(), fits.to_frame())
    assert loaded[fits.labels[1]].predict(3.0) == pytest.approx(6, abs=0.01)


@pytest.mark.extended
@pytest.mark.slow
def test_a_variational_fit_is_judged_on_its_own_data(reload):
    import numpyro
    from numpyro.distributions import Normal
    from numpyro.infer.autoguide import AutoNormal

    def model():
        numpyro.sample("y", Normal(numpyro.sample("mean", Normal(0, 5))), obs=observed)

    observed = first = copy_aligned(np.linspace(-1, 1, 5, dtype=np.float32))
    fit = fl.inference.fit(model, AutoNormal(model), steps=600)
    first += 3
    observed = first.copy()

    assert fit.success and reload(fit).success and pickle.loads(pickle.dumps(fit)).success
    draws = fit.sample(100)["mean"]  # which need only the guide
    with raises_for_change():
        fit.estimate()
    with pytest.raises(fl.InputError, match=r"model=\(model, guide\)"):
        reload(fit).sample()
    np.testing.assert_array_equal(reload(fit, (model, AutoNormal(model))).sample(100)["mean"], draws)


@pytest.mark.slow
def test_a_learned_prior_needs_its_own_loss(reload):
    def loss(x, y):
        return (y - x["mean"] - shift) ** 2 / 2

    shift = 0.0
    tasks = [NOISE[:5] + mean for mean in (-4, 0, 5, 9)]
    prior = fl.inference.niw_meta(loss, {"mean": 0.0}, tasks)
    assert reload(prior, loss).adapt(tasks[0]).x == prior.adapt(tasks[0]).x
    with pytest.raises(fl.InputError, match="model=loss"):
        reload(prior).adapt(tasks[0])
    shift = 1.0
    with raises_for_change():
        prior.adapt(tasks[0])


@pytest.mark.slow
def test_a_plan_keeps_its_cost_function(reload):
    def cost(x, y):
        return price * jnp.sum(jnp.abs(x - y))

    def solve():
        return fl.transport.sinkhorn(fl.transport.costs(X[:3, None], X[:3, None] + 1, cost), eta=1.0)

    price = 1.0
    plan = solve()
    assert reload(plan).cost == pytest.approx(1, rel=1e-3) == reload(plan, cost).cost
    price = 2.0
    assert solve().cost == pytest.approx(2, rel=1e-3)
    with raises_for_change():
        plan.apply(np.ones((3, 7)))


def test_costs_own_their_arrays():
    points = np.eye(4, dtype=np.float32)
    for arguments in ([points], [points, points]):
        run_and_check_ownership(functools.partial(fl.transport.costs, *arguments))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # one step is not meant to succeed
def test_a_restorer_needs_its_own_operator(reload):
    def amplify(x):
        return gain * np.asarray(x)

    gain = 2.0
    signals = np.random.default_rng(0).normal(size=(40, 3)).astype(np.float32)
    restorer = fl.recovery.neumann_networks(
        fl.recovery.FromFunctions(amplify, amplify, 3), 2 * signals, signals, steps=1
    )
    np.testing.assert_array_equal(reload(restorer, amplify)(signals[:4]), restorer(signals[:4]))
    with pytest.raises(fl.InputError, match="model=function"):
        reload(restorer)(signals[:4])
    gain = 3.0
    with raises_for_change():
        restorer(signals[:4])


class Point(NamedTuple):
    slope: jax.Array
    layer: eqx.nn.MLP


def sgd():
    return fl.optimizer(optax.sgd, learning_rate=0.1)


@pytest.mark.slow
def test_a_model_of_the_users_class_is_loaded_as_arrays_or_into_a_model(reload):
    start = Point(jnp.ones(1), eqx.nn.MLP(1, 1, 2, 1, lambda x: x**2, key=jax.random.key(0)))
    solution = fl.minimize(lambda point: point.layer(point.slope)[0] ** 2, start, sgd(), steps=2)
    assert reload(solution).x["slope"] == solution.x.slope
    assert eqx.tree_equal(reload(solution, start).x, solution.x)
    assert pickle.loads(pickle.dumps(solution)).x.layer(start.slope) == solution.x.layer(start.slope)
    for other in (start._replace(layer=None), np.exp):
        with pytest.raises(fl.InputError, match="^model: got"):
            reload(solution, other)


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::UserWarning")  # two rounds are not meant to succeed
def test_the_pytorch_modules_of_clients_are_saved(reload):
    import torch

    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.BatchNorm1d(2), torch.nn.Linear(2, 1))
    clients = [(torch.randn(20, 2) + shift, torch.randn(20)) for shift in (0, 3)]
    trained = fl.federated.train(
        lambda module, batch: (module(batch[0])[:, 0] - batch[1]) ** 2, module, clients, rounds=2, statistics="local"
    )
    torch.testing.assert_close(reload(trained).x, trained.x.state_dict())
    for other in (reload(trained, module), pickle.loads(pickle.dumps(trained))):
        torch.testing.assert_close(other.model(1).state_dict(), trained.model(1).state_dict())


@pytest.mark.slow
def test_a_point_of_tensors_is_saved(tmp_path):
    import torch

    solution = fl.minimize(lambda x: torch.sum((x - 1) ** 2), torch.zeros(2))
    check_result(solution, tmp_path / "solution")
    torch.testing.assert_close(fl.load(tmp_path / "solution").x, solution.x)


@pytest.mark.parametrize(
    "labels",
    [
        np.array(["cat", "Größe"]),
        np.array(["2024-03-01", "NaT"], "M8[D]"),
        np.array([None, 1, "a"], object),
        {(1, "a"): np.str_("b"), 2: range(3), pd.Period("2024-03"): pd.Interval(0, 1)},
        pd.DataFrame({"a": [1.5], 3: ["b"]}, pd.MultiIndex.from_tuples([("u", 1)], names=["k", None])),
        pd.Series([1.0], pd.to_datetime(["2024-03-01"]), name="level"),
    ],
)
def test_labels_keep_their_types(labels):
    assert repr(decode_content(Encoder(arrays := []).encode(labels), arrays)) == repr(labels)


@pytest.mark.parametrize(
    "place",
    [
        "this:s",
        "fallline.__main__:main",
        "fallline._saving.files:Path",
        "fallline._saving.files:load",
        "optax._src.alias_test:AliasTest",
    ],
)
def test_a_file_names_nothing_but_records(place, tmp_path, capsys):
    write_arrays(tmp_path / "file", [], {"kind": "solution", "fields": {"object": Encoder([]).encode([place, [], {}])}})
    with pytest.raises(fl.CheckpointError, match="a part of a result"):
        fl.load(tmp_path / "file")
    assert not capsys.readouterr().out and "optax._src.alias_test" not in sys.modules


def test_a_notebook_shows_a_certificate_in_words(tmp_path):
    certify = functools.partial(fl.certify, lambda x: (x[0] ** 2 - 1) ** 2 + (x[1] ** 2 - 1) ** 2, np.float32([0, 1]))
    certificate = run_and_check_ownership(certify)
    assert "strict saddle" in certificate._repr_html_() and "=None" not in certificate._repr_html_()
    check_result(certificate, tmp_path / "certificate")


@pytest.mark.filterwarnings("ignore:Do not trust the intervals")
def test_a_forecast_shows_and_draws_its_numbers():
    series = 555 + np.random.default_rng(0).normal(size=20)
    forecast = run_and_check_ownership(functools.partial(fl.inference.forecast, series, 3))
    assert "55" in forecast._repr_html_()
    pyplot.close(figure := forecast.plot())
    np.testing.assert_array_equal(figure.axes[0].lines[1].get_ydata()[1:], forecast.median())


@pytest.mark.slow
def test_races_and_solutions_draw_themselves_once(monkeypatch):
    race = fl.race(lambda x: x @ x, jnp.ones(2), {"<b>$": sgd()}, cost=5)
    assert "&lt;b&gt;$" in race._repr_html_()
    (solution,) = race.solutions["<b>$"]
    figures = race.plot(), solution.plot()
    assert figures[0].axes[0].lines[0].get_label() == r"<b>\$"
    assert any(np.array_equal(axes.lines[0].get_ydata(), solution.history["value"]) for axes in figures[1].axes)

    monkeypatch.setattr(pyplot, "get_backend", lambda: "inline")
    for figure in figures:
        assert pyplot.fignum_exists(figure.number)
        figure._repr_mimebundle_()
        assert not pyplot.fignum_exists(figure.number)
