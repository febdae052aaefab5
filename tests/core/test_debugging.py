"""Runs under JAX's switches for NaN and infinity, and without a console."""

import io
import sys

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl

TIMES = np.arange(5, dtype=np.float32)
ADAM = fl.optimizer(optax.adam, learning_rate=0.1)


def bowl(x):
    return jnp.sum((x - 1) ** 2)


CALLS = {
    "default": lambda: fl.minimize(bowl, jnp.zeros(2)).status.converged,
    "bounds": lambda: fl.minimize(bowl, jnp.zeros(2), upper=0.5).status.converged,
    "constraints": lambda: fl.minimize(bowl, jnp.zeros(2), constraints=lambda x: x[0] - 0.5, lower=-1).status.converged,
    "fit": lambda: fl.minimize(fl.Residuals(lambda x, t: x * t, TIMES, TIMES + 1), 0.0).status.converged,
    "rule": lambda: fl.minimize(bowl, jnp.zeros(2), ADAM, stop=fl.decrease(1e-3, 5)).status.converged,
    "certify": lambda: fl.certify(bowl, jnp.ones(2), lower=0.0).is_minimum,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["rule", *(pytest.param(n, marks=pytest.mark.slow) for n in CALLS if n != "rule")])
def test_the_switches_are_silent_for_a_finite_objective(name):
    with jax.debug_nans(True), jax.debug_infs(True):
        assert CALLS[name]()


def test_debug_nans_names_the_operation_at_which_a_run_diverges():
    with jax.debug_nans(True), pytest.raises(FloatingPointError, match="sqrt"):
        fl.minimize(lambda x: jnp.sqrt(x), 1.0, fl.optimizer(optax.sgd, learning_rate=1.0))


def closed():
    stream = io.StringIO()
    stream.close()
    return stream


@pytest.mark.slow
@pytest.mark.parametrize("progress", ["auto", True])
@pytest.mark.parametrize("stream", [None, closed()])
def test_a_program_without_a_console_can_minimize(stream, progress, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(sys, "stderr", stream)
        patch.setattr(sys, "stdout", stream)
        found = fl.minimize(bowl, jnp.zeros(2), ADAM, steps=2, progress=progress)
    assert found.steps == 2
