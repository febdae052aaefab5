"""`Monitor` on a quadratic, whose curvature and stable rate are known, and its share of the time."""

import json
import sys
from types import SimpleNamespace

import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.report import live_page

CURVATURE = np.array([1.0, 4.0, 25.0])


def loss(x, batch):
    return 0.5 * jnp.sum(jnp.asarray(CURVATURE, x.dtype) * (x - batch.mean(axis=0)) ** 2)


def batches(count):
    return np.random.default_rng(0).normal(size=(count, 8, 3))


@pytest.fixture
def stopped_clock(monkeypatch):
    """Measurements take no time, so that each call makes one."""
    monkeypatch.setattr(sys.modules[fl.Monitor.__module__], "time", SimpleNamespace(perf_counter=lambda: 0.0))


@pytest.mark.known_answer
def test_it_finds_curvature_and_rate_and_its_page_survives_a_restart(tmp_path, x64, stopped_clock):
    update = optax.sgd(0.01, momentum=0.9)
    x = np.ones(3)
    steps = 0
    measured = 0
    for _ in range(2):
        monitor = fl.Monitor(loss, update, share=0.9, log=live_page(tmp_path), steps=steps)
        state = update.init(x)
        while len(monitor.rows) < 15:
            for batch in batches(10):
                monitor(x, state, batch)
                steps += 1
        measured += len(monitor.rows)
    last = monitor.rows[-1]
    assert last["curvature"] == pytest.approx(25, rel=1e-3)
    assert last["edge"] == pytest.approx(0.01 * 25 / 3.8, rel=1e-2)  # the largest stable rate is 2 (1 + β) / λ
    kept = [json.loads(line) for line in (tmp_path / "monitor.jsonl").read_text("utf-8").splitlines()]
    assert len(kept) == measured and all(a["step"] < b["step"] for a, b in zip(kept, kept[1:], strict=False))
    assert "largest stable one" in (tmp_path / "index.html").read_text("utf-8")


def test_a_large_negative_eigenvalue_does_not_hide_the_largest_one(x64, stopped_clock):
    def saddle(x, batch):
        return 0.5 * jnp.sum(jnp.array([-40.0, 1.0, 25.0]) * (x - batch.mean(axis=0)) ** 2)

    update = optax.sgd(0.01)
    x = np.ones(3)
    monitor = fl.Monitor(saddle, update, share=0.9)
    while len(monitor.rows) < 15:
        for batch in batches(10):
            monitor(x, update.init(x), batch)
    assert monitor.rows[-1]["curvature"] == pytest.approx(25, rel=1e-3)
    assert monitor.rows[-1]["edge"] == pytest.approx(0.01 * 25 / 2, rel=1e-2)


@pytest.mark.extended
@pytest.mark.slow
def test_noise_over_slope_is_that_of_the_batches(x64, stopped_clock):
    monitor = fl.Monitor(loss)
    x = np.full(3, 10.0)
    for epoch in batches(400).reshape(4, 100, 8, 3):
        for batch in (*epoch, epoch[0, :3]):  # and the rest of an epoch
            monitor(x, None, batch)
    assert len(monitor.rows) == 396
    scatter = np.sum(CURVATURE**2) / 8
    slope = np.sum((CURVATURE * x) ** 2)
    assert np.mean([row["noise"] for row in monitor.rows]) == pytest.approx(scatter / slope, rel=0.2)


def test_it_keeps_its_share_with_a_live_page(tmp_path, monkeypatch):
    """By the test's own clock a step takes 10 ms, and writing the page 50."""
    clock = SimpleNamespace(now=0.0, perf_counter=lambda: clock.now)
    page = live_page(tmp_path)
    monkeypatch.setattr(sys.modules[fl.Monitor.__module__], "time", clock)

    def log(*row):
        clock.now += 0.05
        page(*row)

    monitor = fl.Monitor(loss, share=0.05, log=log)
    x = np.ones(3, np.float32)
    for _ in range(500):
        clock.now += 0.01
        monitor(x, None, batches(1)[0])
    assert len(monitor.rows) > 3 and 0.03 < monitor.overhead <= 0.05


@pytest.mark.slow
def test_it_measures_where_shapes_change_from_step_to_step():
    monitor = fl.Monitor(lambda x, batch: loss(x, batch.mean(axis=1)), share=0.5)
    x = np.ones(3, np.float32)
    for length in (5, 6):
        monitor(x, None, np.ones((8, length, 3), np.float32))
    assert monitor.rows[0]["curvature"] == pytest.approx(25, rel=1e-3)


def test_it_is_a_callback_of_minimize(x64):
    """Minibatches of a quadratic all have the same curvature."""
    rows = batches(50).reshape(-1, 3)  # so many that no two minibatches are the same
    problem = fl.FiniteSum(lambda x, rows: 0.5 * jnp.sum(CURVATURE * (x - rows) ** 2, axis=1), rows, 2)
    monitor = fl.Monitor()
    solver = fl.optimizer(optax.sgd, learning_rate=0.01, momentum=0.9)
    until_measured = lambda now: monitor(now) or monitor.rows  # noqa: E731
    fl.minimize(problem, np.ones(3), solver, key=0, steps=10**9, stop=None, callback=until_measured)
    last = monitor.rows[0]
    assert last["curvature"] == pytest.approx(25, rel=1e-3) and last["edge"] == pytest.approx(0.25 / 3.8, rel=1e-2)
    assert last["step"] > 0 and last["noise"] > 0


@pytest.mark.parametrize(
    ("changed", "words"),
    [
        ({"share": 1.5}, "share: got 1.5"),
        ({"share": 0}, "share: got 0"),
        ({"log": 3}, "log: got 3"),
        ({"loss": 3}, "loss"),
    ],
)
def test_what_cannot_be_used_is_refused(changed, words):
    with pytest.raises(fl.InputError, match=words):
        fl.Monitor(**{"loss": loss, **changed})


def test_it_does_not_end_a_training_that_is_not_finite_for_a_while(tmp_path):
    monitor = fl.Monitor(loss, share=0.99, log=live_page(tmp_path))
    x = np.ones(3, np.float32)
    batch = batches(1)[0]
    for model, rows in ((x, batch), (x, batch * np.nan), (x * np.nan, batch), (x * 1e30, batch), (x, batch)):
        count = len(monitor.rows)
        while len(monitor.rows) == count:
            monitor(model, None, rows)
    assert [row["loss"] == np.inf for row in monitor.rows] == [False, True, True, True, False]
    assert monitor.rows[-1]["curvature"] == pytest.approx(25, rel=1e-3)
    with pytest.raises(fl.InputError, match="batch: got None"):
        monitor(x, batch)
