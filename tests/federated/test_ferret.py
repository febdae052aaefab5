"""Ferret against products with a stored matrix of directions."""

import jax
import numpy as np
import pytest
from numpy.testing import assert_allclose
from scipy.stats import truncnorm

from fallline.federated import ferret, train
from fallline.federated.directions import budgets, relative_error


def test_rounds_with_fixed_directions_and_momentum(regressions):
    fit = regressions.train(ferret(0.1, 2, server_step_size=0.5, momentum=0.3, redrawn=False, local_steps=1), 10)
    key, bound = jax.random.wrap_key_data(fit.state.server.seed), 3**-0.5
    v = np.array([jax.random.truncated_normal(jax.random.fold_in(key, k), -bound, bound, (3,)) for k in range(2)])
    x, velocity = regressions.start, 0
    for _ in range(10):
        sent = [v @ (-0.1 * regressions.gradient(i, x)) / (2 * truncnorm.var(-bound, bound)) for i in range(3)]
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


@pytest.mark.slow
def test_the_law_has_the_kurtosis_of_the_entries():
    assert relative_error(4, 1) == pytest.approx(4 + truncnorm.stats(-0.5, 0.5, moments="k") + 3 - 2)
    assert relative_error(10**9, 1) - 10**9 == pytest.approx(-0.2, abs=1e-5)
