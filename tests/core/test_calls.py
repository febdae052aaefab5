"""Counts of oracle calls beyond 32 bits."""

import dataclasses

import jax
import numpy as np
import pytest

import fallline as fl

BILLION = 10**9


class Costly(fl.Solver):
    """Halves the point, and counts a billion values for each step."""

    def init(self, problem, x, *, key):
        return fl.State(x, fl.Calls())

    def step(self, problem, state, *, key):
        return dataclasses.replace(state, x=state.x / 2, calls=state.calls + fl.Calls(value=BILLION))


def bowl(x):
    return x @ x


X0 = np.ones(2, np.float32)


def test_sums_on_the_host_are_exact():
    most = fl.Calls(gradient=np.int32(2**31 - 1))
    assert (most + most).as_dict() == {"gradient": 2**32 - 2}


@pytest.mark.slow
def test_a_run_its_records_and_its_checkpoint_count_beyond_32_bits(x32, tmp_path):
    options = {"stop": None, "record": ("value", "calls.value"), "checkpoint": tmp_path}
    fl.minimize(bowl, X0, Costly(), steps=7, **options)
    assert fl.read_checkpoint(tmp_path).calls.value == 7 * BILLION
    found = fl.minimize(bowl, X0, Costly(), steps=20, **options)
    assert found.calls.value == 20 * BILLION
    np.testing.assert_allclose(found.history["calls.value"], BILLION * np.arange(21.0), rtol=1e-6)


@pytest.mark.slow
def test_a_budget_beyond_32_bits_ends_the_run(x32):
    found = fl.minimize(bowl, X0, Costly(), stop=fl.call_budget(4.2 * BILLION))  # a value costs a half
    assert found.status.ending is fl.Ending.BUDGET and found.steps == 9


@pytest.mark.slow
def test_a_sweep_is_exact_and_a_traced_run_saturates(x32):
    assert fl.sweep(bowl, X0, [Costly()] * 2, steps=20, stop=None).calls.value.tolist() == [20 * BILLION] * 2
    assert jax.jit(lambda x: fl.minimize(bowl, x, Costly(), steps=20, stop=None).calls.value)(X0) == 2**31 - 1
