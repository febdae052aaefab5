"""The curves of a race's metrics, its frames, its figures and its seconds, against closed forms."""

import itertools
import pickle
import time

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
import scipy.stats
from matplotlib import pyplot

import fallline as fl

pytestmark = pytest.mark.slow

KEYS = (0, 1, 2)


def start(key):
    return 1 + jax.random.uniform(key)


def sgd(rate):
    return fl.optimizer(optax.sgd, learning_rate=rate)


def rows_of_zeros(count=8, width=1):
    """Every batch has the loss x² / 2. With wide rows, a pass over them is left to the pauses of the loop."""
    return fl.FiniteSum(lambda x, rows: (x - rows[:, 0]) ** 2 / 2, np.zeros((count, width)), batch_size=2)


@pytest.fixture(scope="module", params=[1, 2000])
def race(request):
    metrics = {"distance": abs, "seconds": lambda x: 7.0}
    solvers = {"_fast $1$": sgd(0.5), "slow": sgd(0.1)}
    with jax.enable_x64(True):
        result = fl.race(rows_of_zeros(width=request.param), start, solvers, cost=2, keys=KEYS, metrics=metrics)
        return result, np.array([start(jax.random.key(key)) for key in KEYS])


def test_metrics_are_curves_with_several_points_in_a_short_race(race):
    result, starts = race
    curves = result.to_frame("curves").query("solver == 'slow' and key == 1")
    assert curves["epochs"].tolist() == curves["cost"].tolist() == [0, 0.5, 1, 1.5, 2]
    np.testing.assert_allclose(curves["distance"], starts[1] * 0.9 ** curves["steps"])
    np.testing.assert_allclose(curves["value"], curves["distance"] ** 2 / 2)
    assert set(curves["metric seconds"]) == {7} and curves["seconds"].is_monotonic_increasing
    assert result.metrics["slow"]["distance"][1] == curves["distance"].iloc[-1]


def test_the_table_has_means_with_standard_errors_and_the_cost_of_a_target(race):
    result, starts = race
    ends = starts * 0.9**8
    assert result.to_frame("means").loc["slow", "distance"].tolist() == pytest.approx(
        [ends.mean(), scipy.stats.sem(ends)]
    )

    table = result.to_frame("means", target=("distance", 0.2))
    assert table["reached", "mean"].tolist() == [1, 0]
    np.testing.assert_array_equal(table["epochs", "mean"], [1, np.nan])  # Starts from 1 to 2 need 4 halvings.


def test_a_run_that_starts_beyond_a_target_has_reached_it(race):
    result, starts = race
    table = result.to_frame("means", target=("distance", float(starts.min() + 1e-9)))
    assert table["reached", "mean"].tolist() == [1, 1]


def test_the_figure_has_the_mean_in_a_band_of_one_standard_error(race):
    result, starts = race
    (axes,) = result.plot("distance").axes
    expected = starts[:, None] * 0.9 ** np.arange(0, 9, 2)
    np.testing.assert_allclose(axes.lines[1].get_xydata().T, [[0, 0.5, 1, 1.5, 2], expected.mean(0)])
    band = axes.collections[1].get_paths()[0].vertices[:, 1]
    assert band.max() == pytest.approx(starts.mean() + scipy.stats.sem(starts))
    assert (axes.get_xlabel(), axes.get_ylabel()) == ("Epochs", "Distance")
    assert [text.get_text() for text in axes.get_legend().texts] == [r"_fast \$1\$", "slow"]

    (axes,) = result.plot("value", against="seconds").axes
    assert (axes.get_xlabel(), axes.get_ylabel(), axes.get_yscale()) == ("Training time (s)", "Training loss", "log")
    pyplot.close("all")


def test_the_curves_are_stored(race, tmp_path):
    result, _ = race
    fl.save(tmp_path / "race", result)
    for restored in fl.load(tmp_path / "race"), pickle.loads(pickle.dumps(result)):
        assert restored.to_frame("curves").equals(result.to_frame("curves")) and str(restored) == str(result)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda race: race.plot("distanse"), "metric: got 'distanse'.*did you mean 'distance'"),
        (lambda race: race.plot("distance", against="bytes"), "against: got 'bytes'"),
        (lambda race: race.to_frame("mean"), "kind: got 'mean'"),
        (lambda race: race.to_frame("means", target=0.5), "a name and a level"),
        (lambda race: race.to_frame(target=("distance", 0.5)), 'with the kind "means"'),
    ],
)
def test_bad_input(race, call, message):
    with pytest.raises(fl.InputError, match=message):
        call(race[0])


@pytest.mark.may_diverge
@pytest.mark.parametrize("width", [1, 2000])
def test_a_run_on_minibatches_counts_where_it_ended(width, x32):
    def late(peak):
        return fl.optimizer(optax.sgd, learning_rate=lambda step: jnp.where(step < 8, 0.5, peak))

    solvers = {"late": late(6.0), "lost": late(1e30), "calm": sgd(0.1)}
    with pytest.warns(UserWarning, match="late has blown up in 1 of 1 runs"):
        result = fl.race(rows_of_zeros(width=width), 1.0, solvers, cost=3, metrics={"distance": abs})
    rows = [(row.name, row.status, row.value, row.metrics["distance"]) for row in result.table()]
    assert rows == [
        ("calm", "budget", pytest.approx(0.9**24 / 2), pytest.approx(0.9**12)),
        ("late", "blown up", pytest.approx((5**4 / 2**8) ** 2 / 2), pytest.approx(5**4 / 2**8)),
        ("lost", "diverged", np.inf, pytest.approx(np.nan, nan_ok=True)),
    ]
    assert [line.get_marker() for line in result.plot("distance").axes[0].lines].count("x") == 1
    assert result.plot().axes[0].get_ylabel().startswith("value −")
    pyplot.close("all")


def test_a_run_that_has_blown_up_leaves_the_picture(x64):
    with pytest.warns(UserWarning, match="wild has blown up"):
        result = fl.race(rows_of_zeros(), 1.0, {"wild": sgd(1000.0), "calm": sgd(0.1)}, cost=2)
    for figure in result.plot(), result.plot("value"):
        bottom, top = figure.axes[0].get_ylim()
        assert bottom < 0.1 and 0.5 < top < 20
    pyplot.close("all")


def test_the_records_of_a_large_model_on_few_rows_are_left_to_the_pauses(x64):
    problem = fl.FiniteSum(lambda x, rows: jnp.mean(x**2) + rows[:, 0], np.zeros((100, 10)), batch_size=2)
    (run,) = fl.race(problem, np.ones(5000), {"sgd": sgd(0.1)}, cost=2).solutions["sgd"]
    assert run.history["step"].tolist() == [0, 25, 50, 75, 100]


def test_the_step_that_reaches_the_cost_counts(x64):
    assert fl.race(rows_of_zeros(7, 2000), 1.0, {"sgd": sgd(0.5)}, cost=1).at(1)["sgd"] == [0.5**8 / 2]


def test_a_rule_on_the_value_ends_a_run_whose_records_are_costly(x64):
    result = fl.race(rows_of_zeros(width=2000), 1.0, {"sgd": sgd(0.5)}, stop=fl.below("value", 1e-4))
    assert str(result.solutions["sgd"][0].status) == "converged by below('value', 0.0001) at step 8"


def test_seconds_leave_out_the_metrics(x64, monkeypatch):
    """Each reading of the clock takes a millisecond, and each metric an hour."""
    hours = []
    ticks = itertools.count(time.perf_counter(), 1e-3)
    monkeypatch.setattr(time, "perf_counter", lambda: next(ticks) + 3600 * len(hours))
    metrics = {"slow": lambda x: hours.append(1) or 0.0}
    result = fl.race(rows_of_zeros(width=2000), 1.0, {"sgd": sgd(0.5)}, cost=2, metrics=metrics, stop=fl.time_limit(60))
    (row,) = result.table()
    assert len(hours) == 5 and row.steps == 8 and row.seconds < 60


def test_federated_rules_have_curves_against_rounds_and_bytes(x32):
    clients = fl.federated.Clients(lambda x, rows: ((x - rows) ** 2).sum(1), [np.ones((64, 100))] * 2, batch_size=1)
    rule = fl.federated.fed_avg(0.1, local_steps=1)
    result = fl.race(clients, np.zeros(100), {"avg": rule}, steps=20, metrics={"mean": jnp.mean})
    curves = result.to_frame("curves")
    assert curves["rounds"].tolist() == list(range(0, 21, 2))
    np.testing.assert_allclose(curves["epochs"], curves["rounds"] / 64)
    np.testing.assert_allclose(curves["bytes"], 400 * curves["rounds"])
    np.testing.assert_allclose(curves["mean"], 1 - 0.8 ** curves["rounds"], rtol=1e-5)
    assert result.plot("mean").axes[0].get_xlabel() == "Rounds"
    assert result.plot("mean", against="bytes").axes[0].lines[0].get_xdata()[-1] == pytest.approx(0.008)
    pyplot.close("all")


@pytest.mark.extended
def test_a_network_in_training_mode_has_running_statistics_in_its_metrics_and_from_a_checkpoint(x32, tmp_path):
    nnx = pytest.importorskip("flax.nnx")
    rows = 3 + np.random.default_rng(0).normal(size=(64, 2))
    problem = fl.FiniteSum(lambda layer, batch: (layer(batch) ** 2).sum(1), rows, batch_size=16)
    options = {"cost": 1, "metrics": {"mean": lambda layer: layer.mean[0]}, "checkpoint": tmp_path}
    for _ in range(2):
        result = fl.race(problem, nnx.BatchNorm(2, rngs=nnx.Rngs(0)), {"sgd": sgd(0.1)}, **options)
        assert result.metrics["sgd"]["mean"] == (result.solutions["sgd"][0].x.mean[0],)
        assert result.metrics["sgd"]["mean"][0] == pytest.approx(3, abs=0.3)
