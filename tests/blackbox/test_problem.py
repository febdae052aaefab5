"""Simulators as problems: noise that depends on a key alone, in JAX and in NumPy."""

import gc
from concurrent.futures import ThreadPoolExecutor

import jax
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.blackbox import consensus_based_optimization, simulator, zeroth_order_cg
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


@pytest.fixture
def compilations():
    """A list that gets the name of each program that JAX compiles."""
    names = []

    def record(event, _seconds, fun_name="", **_):
        if event.endswith("backend_compile_duration"):
            names.append(fun_name)

    jax.monitoring.register_event_duration_secs_listener(record)
    yield names
    jax.monitoring.unregister_event_duration_listener(record)


def solve_simulator(center, **options):
    problem = simulator(lambda x: np.sum((x - center) ** 2), within=fl.constrained.Box(0, 1), numpy=True)
    return fl.minimize(problem, np.zeros(3, np.float32), zeroth_order_cg(), steps=200, key=0, **options).x


def solve_noisy_simulator(center):
    problem = simulator(lambda x, seed: noisy_in_numpy(100 * (x - center), seed), noisy=True, numpy=True)
    solver = consensus_based_optimization(particles=20, spread=1.0)
    return fl.minimize(problem, np.zeros(1, np.float32), solver, steps=50, key=0).x


def solve_oracles(center):
    problem = fl.Oracles(lambda x: np.sum((x - center) ** 2), lambda x: 2 * (x - center))
    return fl.minimize(problem, np.zeros(3, np.float32), fl.optimizer(optax.sgd, learning_rate=0.25), steps=20).x


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(
    "solve", [solve_simulator, solve_oracles, pytest.param(solve_noisy_simulator, marks=pytest.mark.extended)]
)
def test_a_second_numpy_function_compiles_nothing_and_gets_its_own_answer(solve, compilations, x32):
    np.testing.assert_allclose(solve(0.3), 0.3, atol=0.05)
    compilations.clear()
    gc.collect()
    np.testing.assert_allclose(solve(0.6), 0.6, atol=0.05)
    assert compilations == []


@pytest.mark.slow
def test_numpy_simulators_that_share_their_code_do_not_share_a_checkpoint(tmp_path, x32):
    first = solve_simulator(0.3, checkpoint=tmp_path)
    with pytest.raises(fl.InputError, match="its problem is different"):
        solve_simulator(0.6, checkpoint=tmp_path)
    np.testing.assert_array_equal(solve_simulator(0.3, checkpoint=tmp_path), first)


@pytest.mark.slow
def test_numpy_simulators_in_threads_get_their_own_answers(x32):
    centers = [0.2, 0.4, 0.6, 0.8]
    with ThreadPoolExecutor(2) as pool:
        answers = list(pool.map(solve_simulator, centers))
    np.testing.assert_allclose(np.mean(answers, axis=1), centers, atol=0.05)


@pytest.mark.slow
def test_what_is_no_simulator():
    with pytest.raises(fl.InputError, match="fn: got 3; expected a function"):
        simulator(3)
    with pytest.raises(fl.InputError, match="noisy: got 'yes'"):
        simulator(noisy, noisy="yes")
