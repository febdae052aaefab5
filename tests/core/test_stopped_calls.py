"""A stopped call ends soon, a resumed one gets ahead, and a checkpoint belongs to one call."""

import itertools
import signal

import equinox as eqx
import jax.numpy as jnp
import numpy as np
import pandas as pd
import pytest
import scipy.sparse
from scipy.optimize import LinearConstraint, rosen

import fallline as fl
from fallline.core.checkpoints._state_files import build_call_header

PROBLEMS = {
    "smooth": (lambda x: rosen(np.asarray(x)), {}),
    "constrained": (lambda x: rosen(np.asarray(x)), {"constraints": LinearConstraint([[1, 1]], ub=1)}),
    "kinks": (lambda x: jnp.sum(jnp.abs(x)) + (x[0] - 3) ** 2 + x[1] ** 2, {}),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", PROBLEMS)
def test_calls_that_are_too_short_for_a_step_still_finish_a_run(name, tmp_path):
    function, options = PROBLEMS[name]
    calls = (fl.minimize(function, [-1.2, 1], seconds=1e-9, checkpoint=tmp_path, **options) for _ in range(80))
    assert next(calls).status.ending is fl.Ending.BUDGET
    last = next(found for found in calls if found.status.ending is not fl.Ending.BUDGET)
    np.testing.assert_array_equal(last.x64, fl.minimize(function, [-1.2, 1], **options).x64)


@pytest.mark.parametrize("pressed_at", [20, 500, 3000])
@pytest.mark.usefixtures("long_call")
def test_ctrl_c_ends_the_search_of_a_fit_soon(pressed_at):
    calls = itertools.count()

    def model(t, a, k, w):
        if next(calls) == pressed_at:
            signal.raise_signal(signal.SIGINT)
        return float(a) * np.exp(-k * t) * np.cos(w * t)

    t = np.linspace(0, 9, 40)
    y = model(t, 3, 0.3, 2) + 0.02 * np.random.default_rng(0).normal(size=40)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)  # a background job ignores the signal
    try:
        found = fl.fit(model, t, y)
    finally:
        signal.signal(signal.SIGINT, previous)
    assert found.status.ending is fl.Ending.INTERRUPTED
    assert found.value < y @ y / 2
    assert next(calls) < pressed_at + 300  # the whole search takes over 6,000


class Power(eqx.Module):
    exponent: int = eqx.field(static=True)


@pytest.mark.parametrize(
    "make",
    [
        Power,
        lambda n: {str(n): 0.5},
        lambda n: pd.DataFrame(np.eye(2), columns=np.roll(["a", "b"], n)),
        lambda n: scipy.sparse.eye(1, n),
        lambda n: np.arange(4).reshape(n, -1).tolist(),
    ],
)
def test_the_same_numbers_in_another_structure_are_another_call(make):
    first, again, other = (build_call_header("tool", {"data": make(n)}, []) for n in (1, 1, 2))
    assert first == again != other
