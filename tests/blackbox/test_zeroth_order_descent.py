"""Steps from values in all coordinates: the cubic step in closed form, sparse minima, saddles."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest
from scipy.optimize import minimize as scipy_minimize

import fallline as fl
from fallline.blackbox import (
    central_differences,
    simulator,
    truncated_zeroth_order_sgd,
    zeroth_order_cubic_newton,
    zeroth_order_sgd,
)
from fallline.blackbox.zeroth_order_descent import cubic_step
from fallline.core.algorithms.solver import init_solver_state, numbers_as_arrays
from fallline.parts.prox import Box


def first_five(x):
    """Only five coordinates matter."""
    return jnp.sum((x[:5] - 1) ** 2) / 2


def saddle(x):
    return x[0] ** 4 / 4 - x[0] ** 2 / 2 + jnp.sum(x[1:] ** 2)


def run(solver, fn, x, steps):
    """The state after some steps, with one program compiled."""
    problem = simulator(fn)
    solver = numbers_as_arrays(solver, np.float64)
    state = init_solver_state(solver, problem, jnp.asarray(x), None)
    step = jax.jit(lambda state, key: solver.step(problem, state, key=key))
    for t in range(steps):
        state = step(state, jax.random.key(t))
    return state


@pytest.mark.slow
def test_the_cubic_step_is_the_minimum_of_the_model(x64):
    draw = np.random.default_rng(0)
    step = jax.jit(cubic_step)
    for i in range(6):
        a = draw.normal(size=(4, 4))
        g = draw.normal(size=4)
        h = a + a.T + 2 * i * np.eye(4)
        m = 10.0 ** draw.uniform(-1, 1)

        def model(s, g=g, h=h, m=m):
            return g @ s + s @ h @ s / 2 + m / 6 * np.linalg.norm(s) ** 3

        starts = draw.normal(size=(8, 4)) * 3
        best = min(scipy_minimize(model, s, tol=1e-12).fun for s in starts)
        assert float(model(np.asarray(step(g, h, m)))) == pytest.approx(best, abs=1e-6)


def test_the_cubic_step_leaves_a_saddle_without_a_slope(x64):
    s = np.asarray(cubic_step(jnp.zeros(2), jnp.diag(jnp.asarray([-1.0, 2.0])), 0.5))
    np.testing.assert_allclose(np.abs(s), [4, 0], atol=1e-6)  # −t²/2 + t³/12 is least at t = 4


def test_newton_from_a_saddle(x64):
    solver = zeroth_order_cubic_newton(6.0, estimator=central_differences(200), curvature=central_differences(2000))
    found = run(solver, saddle, np.zeros(3), 15)
    np.testing.assert_allclose(np.abs(found.x), [1, 0, 0], atol=0.02)
    assert found.calls.as_dict() == {"value": 15 * (400 + 4001)}


def test_sparse_steps_find_the_coordinates(x64):
    found = run(truncated_zeroth_order_sgd(0.5, 10), first_five, np.zeros(300), 40)
    np.testing.assert_allclose(found.x[:5], 1, atol=1e-3)
    assert np.count_nonzero(found.x) <= 10
    directions = int(np.ceil(40 * np.log(300)))
    assert found.calls.as_dict() == {"value": 40 * (directions + 1)}


def test_plain_steps_in_numpy_and_within_a_set(x64):
    solver = zeroth_order_sgd(0.1)
    start = np.array([0.0, 0.5])
    problem = simulator(lambda x: jnp.sum(x) ** 2 - 4 * x[0], within=Box(0.0, 1.0))
    x = start
    for t in range(5):
        u = np.asarray(jax.random.normal(jax.random.split(jax.random.fold_in(jax.random.key(0), t + 1))[0], (2,)))
        x = np.clip(x - 0.1 * u * (u @ (2 * np.sum(x) - np.array([4.0, 0]))), 0, 1)
    found = fl.minimize(problem, start, solver, steps=5, key=0, stop=None)
    np.testing.assert_allclose(found.x, x, atol=1e-4)


def test_what_the_methods_refuse():
    problem = simulator(first_five, within=Box(0.0, 1.0))
    with pytest.raises(fl.InputError, match="problem: got Objective within a set"):
        fl.minimize(problem, np.zeros(6, np.float32), zeroth_order_cubic_newton(), key=0)
    with pytest.raises(fl.InputError, match="sparsity: got 7; expected at most the number of variables, 6"):
        fl.minimize(simulator(first_five), np.zeros(6, np.float32), truncated_zeroth_order_sgd(0.1, 7), key=0)
    with pytest.raises(fl.InputError, match="sparsity: got 1.5"):
        truncated_zeroth_order_sgd(0.1, 1.5)
