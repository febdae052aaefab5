"""`iterate` and `driver`, on a random walk in two stages."""

import signal
import sys
from types import SimpleNamespace

import jax
import numpy as np
import pytest

import fallline as fl
from fallline.core.running._host_loop import run_host_loop
from fallline.core.running._job import accepts_run_options, current_stop_reason, using_point_transform
from fallline.core.running.progress import ProgressBar


def step(state, t):
    return np.append(state[0], state[1].normal()), state[1]


@accepts_run_options
def walk(seed=0, steps=3, **options):
    state = np.zeros(0), np.random.default_rng(seed)
    for _ in range(2):
        with using_point_transform(np.negative):
            state = run_host_loop("walk", state, step, steps, get_point=lambda now: now[0]).state
    return state[0].tolist(), current_stop_reason()


def draws(count):
    return np.random.default_rng(0).normal(size=count).tolist()


def test_each_call_with_a_time_limit_gets_one_step_further(tmp_path):
    found = [walk(checkpoint=tmp_path, seconds=1e-9) for _ in range(6)]
    assert found == [(draws(n), fl.Ending.BUDGET) for n in range(1, 6)] + [(draws(6), None)]
    assert (-fl.read_checkpoint(tmp_path).x).tolist() == draws(6)


def test_more_steps_in_the_first_stage_discard_the_second(tmp_path):
    walk(checkpoint=tmp_path)
    assert walk(steps=5, checkpoint=tmp_path) == (draws(10), None)
    with pytest.raises(fl.InputError, match="at least 5"):
        walk(checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match="its seed is different"):
        walk(1, 5, checkpoint=tmp_path)


def test_a_callback_sees_the_end_of_each_stage_and_cannot_spoil_it(monkeypatch):
    monkeypatch.setattr("fallline.core.running.pacing.CHUNK_SECONDS", np.inf)
    seen = []

    def meddle(progress):
        seen.append((-progress.point()).tolist())
        progress.state()[0].fill(0)
        progress.state()[1].normal()
        assert walk() == (draws(6), None)

    assert walk(callback=meddle) == (draws(6), None)
    assert seen == [draws(3), draws(6)]
    assert walk(callback=lambda progress: True) == (draws(3), fl.Ending.INTERRUPTED)


def test_ctrl_c_is_raised_where_no_result_can_report_it():
    with pytest.raises(KeyboardInterrupt):
        run_host_loop("estimator", 0, lambda state, t: signal.raise_signal(signal.SIGINT), 5)


def test_a_time_limit_is_refused_inside_jit():
    with pytest.raises(fl.InputError, match="^seconds.*inside jit"):
        jax.jit(lambda: walk(seconds=1))()


def test_a_notebook_gets_a_bar_in_which_text_stays_text(monkeypatch):
    shown = []

    def display(content, **_):
        shown.append(content)
        return SimpleNamespace(update=display)

    monkeypatch.setitem(sys.modules, "IPython", SimpleNamespace(get_ipython=lambda: SimpleNamespace(kernel=None)))
    monkeypatch.setitem(sys.modules, "IPython.display", SimpleNamespace(display=display))
    bar = ProgressBar("<b>", 10, "auto", start=-np.inf)
    bar.update(3, "value 1")
    bar.close()
    assert shown[0]["text/html"] == '<progress value="3" max="10"></progress> &lt;b&gt; 3/10 value 1'
    assert shown[1] == {"text/plain": ""}


@pytest.mark.parametrize("p0", [None, [1.0, 1.0]])
def test_a_fit_returns_what_it_has_at_its_time_limit(p0):
    x = np.linspace(0, 5, 30)
    y = 3 * np.exp(-0.4 * x) + 0.01 * np.sin(40 * x)

    def decay(x, a, k):
        return a * np.exp(-k * np.asarray(x))

    early = fl.fit(decay, x, y, p0, seconds=1e-9)
    assert "budget by the time limit" in str(early) and not early.success and np.isfinite(early.values).all()
    np.testing.assert_array_equal(fl.fit(decay, x, y, p0, seconds=3600).values, fl.fit(decay, x, y, p0).values)
    assert fl.fit(decay, x, np.stack([y, y]), p0, seconds=1e-9).status.tolist() == ["budget"] * 2
