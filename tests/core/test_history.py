"""The records of long runs: few of them stay, always the same ones."""

import jax
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.core.results.history import MAX_RECORDS, History
from fallline.core.running import pacing, sweep


def expected(values, most):
    """Every 2ᵏ-th record for the smallest k that leaves at most `most`; the first of the lowest values; the last."""
    spacing = 1
    while len(values[::spacing]) > most:
        spacing *= 2
    lowest = np.argmin(np.where(np.isfinite(values), values, np.inf))
    return sorted({*range(0, len(values), spacing), int(lowest), len(values) - 1})


@pytest.mark.slow
@pytest.mark.parametrize("most", [2, 5, 16])
@pytest.mark.parametrize("count", [1, 2, 16, 17, 33, 250])
def test_what_stays_depends_on_the_records_alone(count, most):
    draw = np.random.default_rng(count)
    rows = draw.integers(0, 50, size=(count, 2)).astype(np.float32)  # with ties
    rows[draw.random(count) < 0.2, 1] = np.nan
    rows[0, 1] = 40
    stay = expected(rows[:, 1], most)
    for cuts in ([], np.arange(1, count), np.sort(draw.integers(1, count + 1, 5))):
        first, *blocks = np.split(rows, cuts)
        kept = History(first, 1, most)
        for block in blocks:
            kept.extend(block)
            kept = History.from_table(*kept.numbers_and_rows(), 1, most)  # as a run does that goes on after each
        numbers, table = kept.numbers_and_rows()
        assert numbers.tolist() == stay
        np.testing.assert_array_equal(table, rows[stay])


def climb(x):
    """Each step of size 1 adds 1 to `x`, and to the value, but for one step at which that is low."""
    return -x + jax.lax.stop_gradient(2 * x - 1e6 * (x == 150_001))


@pytest.mark.slow
def test_a_long_run_keeps_few_records_and_goes_on_with_the_same(tmp_path, x32):
    steps = 2 * MAX_RECORDS + 77
    sgd = fl.optimizer(optax.sgd, learning_rate=1.0)
    whole = fl.minimize(climb, np.float32(0), sgd, steps=steps, stop=None)
    fl.minimize(climb, np.float32(0), sgd, steps=150_501, stop=None, checkpoint=tmp_path)
    resumed = fl.minimize(climb, np.float32(0), sgd, steps=steps, stop=None, checkpoint=tmp_path)
    for run in (whole, resumed):
        step = run.history["step"]
        assert step.tolist() == sorted({*range(0, steps, 4), 150_001, steps})
        np.testing.assert_array_equal(run.history["value"], np.where(step == 150_001, 150_001 - 1e6, step))
        assert len(run.history["gradient_norm"]) == len(step) and run.steps == steps


@pytest.mark.slow
@pytest.mark.parametrize(("entries", "best"), [(40, True), (1, False)])
def test_a_long_sweep_keeps_few_records(entries, best, monkeypatch, x32):
    """The lowest value of each lane is kept too where there is room for as many records as lanes."""
    monkeypatch.setattr(pacing, "MAX_RECORDS_PER_CHUNK", 16)
    monkeypatch.setattr(sweep, "_HISTORY_ENTRIES", entries)
    rates = [fl.optimizer(optax.sgd, learning_rate=rate) for rate in (1.0, 2.0)]
    swept = fl.sweep(lambda x: -x + jax.lax.stop_gradient(2 * x - 1e3 * (x == 42)), np.float32(0), rates, steps=101,
                     stop=None)  # fmt: skip
    step = swept.history["step"]
    assert step.tolist() == sorted([*range(0, 101, 8), *([21, 42] if best else []), 101])
    x = np.outer([1, 2], step)
    np.testing.assert_array_equal(swept.history["value"], x - 1e3 * (x == 42))


def test_inside_jit_a_history_beyond_the_memory_is_refused(x32):
    sgd = fl.optimizer(optax.sgd, learning_rate=1.0)
    record = ("value", "gradient_norm") * 1000
    run = jax.jit(lambda x: fl.minimize(climb, x, sgd, steps=2**31 - 1, record=record).x)
    with pytest.raises(fl.InputError, match=r"^steps: got 2147483647, which takes 17.2 TB; .*every=1"):
        run(np.float32(0))
