"""Ferret against products with a stored matrix of directions."""

import jax
import numpy as np
import pytest
from numpy.testing import assert_allclose
from scipy.stats import kstest, uniform

from fallline.federated import ferret, train
from fallline.federated.directions import budgets, direction, relative_error


def test_rounds_with_fixed_directions_and_momentum(regressions):
    fit = regressions.train(ferret(0.1, 2, server_step_size=0.5, momentum=0.3, redrawn=False, local_steps=1), 10)
    v = np.array([direction(jax.random.wrap_key_data(fit.state.server.seed), k, np.zeros(3)) for k in range(2)])
    x, velocity = regressions.start, 0
    for _ in range(10):
        sent = [v @ (-0.1 * regressions.gradient(i, x)) / (2 / 3) for i in range(3)]
        velocity = 0.3 * velocity + regressions.weights @ sent @ v
        x = x + 0.5 * velocity
    assert_allclose(fit.x, x, atol=1e-12)
    assert float(fit.state.bytes_up) == 10 * 2 * 8


@pytest.mark.slow
def test_new_directions_in_blocks_have_no_bias():
    method = ferret(1e-3, 20, server_step_size=1.0, blockwise=True, local_steps=1)
    start, slope = {"a": np.zeros(2), "b": np.zeros(3)}, np.array([[3.0, 4.0, 1.0, 0.0, 0.0]])
    fit = train(lambda x, rows: rows[:, :2] @ x["a"] + rows[:, 2:] @ x["b"], start, [slope], method, rounds=1000)
    assert budgets(fit.state.server.norms, 20).tolist() == [16, 4]
    assert np.linalg.norm(fit.x["a"] + slope[0, :2]) < 3 * 5 * np.sqrt(relative_error(2, 16) / 1000)
    assert np.linalg.norm(fit.x["b"] + slope[0, 2:]) < 3 * np.sqrt(relative_error(3, 4) / 1000)


def test_directions_are_uniform_and_uncorrelated():
    size = 100_000
    v = np.array([direction(jax.random.key(0), k, np.zeros(size, np.float32)) for k in range(20)], float)
    assert kstest(v.ravel(), uniform(-1, 2).cdf).pvalue > 0.01
    shifted = np.vstack([v, np.roll(v, 1, axis=1), np.roll(v, 32, axis=1)])
    assert np.abs(np.corrcoef(shifted) - np.eye(60)).max() < 5 / size**0.5
    assert relative_error(4, 1) == pytest.approx(4 + uniform.stats(moments="k") + 3 - 2)


def test_the_default_server_step_is_stable_on_a_regression_and_the_downlink_is_short():
    draw = np.random.default_rng(6)
    w = draw.normal(0, 0.1, 100)
    clients = [(X, X @ w) for X in draw.normal(size=(3, 500, 100))]
    fit = train(lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2, np.zeros(100), clients, ferret(directions=10))
    assert fit.mean_loss < 0.05
    assert 0.5 < float(fit.state.server.update.step_size) / (10 / 110) < 2
    assert float(fit.state.bytes_down) == 100 * 4 * (10 + 1 + 2 * 3)  # coefficients, step, two seeds and budgets
