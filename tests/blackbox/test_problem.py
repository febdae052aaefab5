"""Simulators as problems: noise that depends on a key alone, in JAX and in NumPy."""

import jax
import numpy as np
import pytest

import fallline as fl
from fallline.blackbox import consensus_based_optimization, simulator
from fallline.blackbox.problem import evaluate_on_sample


def noisy(x, key):
    return (x**2).sum() + jax.random.normal(key)


def noisy_in_numpy(x, seed):
    return np.sum(x**2) + np.random.default_rng(seed).standard_normal()


@pytest.mark.slow
@pytest.mark.parametrize("problem", [simulator(noisy, noisy=True), simulator(noisy_in_numpy, noisy=True, numpy=True)])
def test_points_with_the_same_key_share_a_sample(problem, x32):
    x = np.float32([1, 2])
    y = np.float32([0, 1])
    key = jax.random.key(3)
    first = evaluate_on_sample(problem, x, key)
    second = evaluate_on_sample(problem, y, key)
    other = evaluate_on_sample(problem, x, jax.random.key(4))
    assert float(first - second) == pytest.approx(4, abs=1e-5)
    assert abs(float(first - other)) > 1e-3
    assert problem.value(x) == problem.value(x)
    assert problem.random


@pytest.mark.extended
@pytest.mark.slow
def test_a_simulation_in_numpy_runs_as_one_in_jax_does(x64):
    solver = consensus_based_optimization(particles=10, spread=1.0)
    runs = []
    for problem in (simulator(lambda x: (x**2).sum()), simulator(lambda x: np.sum(x**2), numpy=True)):
        runs.append(fl.minimize(problem, np.ones(2), solver, steps=20, key=0))
    np.testing.assert_allclose(runs[0].x, runs[1].x, rtol=1e-12)
    assert set(runs[1].measures) == {"value"}
    assert runs[1].calls.as_dict() == {"value": 1 + 20 * 11}


@pytest.mark.slow
def test_what_is_no_simulator():
    with pytest.raises(fl.InputError, match="fn: got 3; expected a function"):
        simulator(3)
    with pytest.raises(fl.InputError, match="noisy: got 'yes'"):
        simulator(noisy, noisy="yes")
