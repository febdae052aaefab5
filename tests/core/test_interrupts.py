"""Ctrl-C ends a loop of short calls, and is never lost."""

import signal

import numpy as np
import pytest

import fallline as fl
from fallline.core.running._interrupts import deferring_interrupts


def press(*_):
    signal.raise_signal(signal.SIGINT)


def pressing_at(call):
    calls = []

    def objective(x):
        calls.append(None)
        if len(calls) == call:
            press()
        return float(np.sum(np.cosh(np.asarray(x) - 3)))

    return objective


@pytest.mark.parametrize(
    "call",
    [
        lambda: fl.minimize(pressing_at(30), np.zeros(2)),
        lambda: fl.blackbox.search(pressing_at(30), [0, 0], 5),
        lambda: fl.global_minimize(pressing_at(30), [0, 0], 5),
    ],
    ids=["minimize", "search", "global_minimize"],
)
def test_ctrl_c_early_in_a_call_raises(call, monkeypatch):
    monkeypatch.setattr(
        "fallline.core.running._interrupts.MIN_SECONDS_FOR_PARTIAL_RESULT", 1e9
    )  # however slow this machine is
    with pytest.raises(KeyboardInterrupt):
        call()
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler


@pytest.mark.usefixtures("long_call")
def test_ctrl_c_later_returns_the_result_so_far():
    assert fl.minimize(pressing_at(30), np.zeros(2)).status.ending is fl.Ending.INTERRUPTED


@pytest.mark.usefixtures("long_call")
def test_ctrl_c_after_the_last_step_raises():
    def press_at_end(progress):
        if progress.step == 3:
            press()

    with pytest.raises(KeyboardInterrupt):
        fl.minimize(pressing_at(0), np.zeros(2), steps=3, callback=press_at_end)


@pytest.mark.usefixtures("long_call")
def test_an_inner_block_that_has_stopped_its_work_keeps_the_result():
    with deferring_interrupts(lambda: False) as outer, deferring_interrupts() as inner:
        press()
        assert inner()
    assert outer()
