"""Fits in float32 whose variables differ by many orders of magnitude reach the misfit of the planted values."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl

pytestmark = pytest.mark.slow

FREQUENCIES = (2j * np.pi * np.logspace(-1, 5, 50)).astype(np.complex64)
NOISE = (1 + 0.01 * np.random.default_rng(0).standard_normal(50)).astype(np.float32)


def test_a_circuit_in_ohms_and_farads_is_fitted_within_bounds():
    torch = pytest.importorskip("torch")
    frequencies = torch.tensor(FREQUENCIES)

    def impedance(p):
        return p[0] + 1 / (p[2] * frequencies ** p[3] + 1 / (p[1] + p[4] / frequencies.sqrt()))

    planted = torch.tensor([20, 250, 3e-6, 0.9, 400])
    measured = impedance(planted) * torch.tensor(NOISE)

    def loss(p):
        return ((impedance(p) - measured).abs() ** 2 / measured.abs() ** 2).mean()

    bounds = {"lower": torch.tensor([0, 0, 1e-9, 0.1, 0]), "upper": torch.tensor([1e4, 1e5, 1e-2, 1, 1e5])}
    solution = fl.minimize(loss, torch.tensor([10, 100, 1e-5, 0.8, 100]), **bounds)
    assert solution.success and solution.value <= loss(planted)


@pytest.mark.parametrize("transform", [lambda function: function, jax.jit])
def test_a_slow_decay_of_large_counts_is_fitted_in_jax(transform):
    seconds = np.linspace(0, 3e5, 50, dtype=np.float32)

    def counts(p):
        return p[0] * jnp.exp(-p[1] * seconds) + p[2]

    planted = jnp.array([2e5, 1e-5, 3e3], jnp.float32)
    measured = counts(planted) * NOISE

    def loss(p):
        return jnp.mean(jnp.logaddexp(counts(p) / measured - 1, 1 - counts(p) / measured))

    value = transform(lambda start: fl.minimize(loss, start).value)(jnp.array([1e5, 2e-5, 1e3], jnp.float32))
    assert value <= loss(planted)
