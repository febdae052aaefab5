"""Ferret against products with a stored matrix of directions."""

import jax
import numpy as np
import pytest
from numpy.testing import assert_allclose
from scipy.stats import kstest, uniform

from fallline.federated import ferret, train
from fallline.federated._ferret.directions import generate_direction, relative_error
from fallline.federated._ferret.projection import Projection, Sketch


@pytest.mark.known_answer
def test_rounds_with_fixed_directions_and_momentum(regressions):
    method = ferret(0.1, 2, server_step_size=0.5, momentum=0.3, redrawn=False, local_steps=1, shared=True, dense=True)
    fit = regressions.train(method, 10)
    v = np.array(
        [generate_direction(jax.random.wrap_key_data(fit.state.server.seed), k, np.zeros(3)) for k in range(2)]
    )
    x = regressions.start
    velocity = 0
    for _ in range(10):
        sent = [v @ (-0.1 * regressions.gradient(i, x)) / (2 / 3) for i in range(3)]
        velocity = 0.3 * velocity + regressions.weights @ sent @ v
        x = x + 0.5 * velocity
    assert_allclose(fit.x, x, atol=1e-12)
    assert float(fit.state.bytes_up) == 10 * 3 * 8  # with the norm of the change


@pytest.mark.extended
@pytest.mark.slow
def test_new_directions_in_blocks_have_no_bias():
    method = ferret(1e-3, 20, server_step_size=1.0, blockwise=True, dense=True, local_steps=1)
    start = {"a": np.zeros(2), "b": np.zeros(3)}
    slope = np.array([[3.0, 4.0, 1.0, 0.0, 0.0]])
    fit = train(lambda x, rows: rows[:, :2] @ x["a"] + rows[:, 2:] @ x["b"], start, [slope], method, rounds=1000)
    assert fit.state.server.update.sketches.budget.tolist() == [[15, 5]]  # 1 each, and 18 as 5 √2 to √3
    assert np.linalg.norm(fit.x["a"] + slope[0, :2]) < 3 * 5 * np.sqrt(relative_error(2, 15) / 1000)
    assert np.linalg.norm(fit.x["b"] + slope[0, 2:]) < 3 * np.sqrt(relative_error(3, 5) / 1000)


def test_directions_are_uniform_and_uncorrelated():
    size = 100_000
    v = np.array([generate_direction(jax.random.key(0), k, np.zeros(size, np.float32)) for k in range(20)], float)
    assert kstest(v.ravel(), uniform(-1, 2).cdf).pvalue > 0.01
    shifted = np.vstack([v, np.roll(v, 1, axis=1), np.roll(v, 32, axis=1)])
    assert np.abs(np.corrcoef(shifted) - np.eye(60)).max() < 5 / size**0.5
    assert relative_error(4, 1) == pytest.approx(4 + uniform.stats(moments="k") + 3 - 2)


@pytest.mark.extended
def test_the_default_server_step_is_stable_on_a_regression_and_the_downlink_is_short():
    draw = np.random.default_rng(6)
    w = draw.normal(0, 0.1, 100)
    clients = [(X, X @ w) for X in draw.normal(size=(3, 500, 100))]
    fit = train(lambda w, batch: (batch[0] @ w - batch[1]) ** 2 / 2, np.zeros(100), clients, ferret(directions=10))
    assert fit.mean_loss < 0.05
    assert 0.5 < float(fit.state.server.update.step_size) / (30 / 120) < 2
    assert float(fit.state.bytes_down) == 99 * 4 * (3 * (10 + 2 + 1) + 1)  # coefficients, seeds, budgets, and the step


@pytest.mark.parametrize("sizes", [(50,), (20, 30)])
def test_sparse_directions_have_no_bias_and_the_stated_error(sizes):
    projection = Projection(sizes, 8)
    change = [np.ones((4, 5), np.float32), -np.ones(30, np.float32)]
    budget = projection.allocate_directions(np.sqrt(sizes))

    def error(seed):
        sketch = Sketch(seed[None], budget[None], projection.encode(change, seed, budget)[None])
        return projection.add_decoded([-a for a in change], sketch)

    errors = jax.jit(jax.vmap(error))(np.arange(8000, dtype=np.uint32).reshape(-1, 2))
    errors = np.hstack([np.reshape(a, (4000, -1)) for a in errors])
    law = projection.relative_errors(budget) @ sizes
    assert law == pytest.approx((50 / 8 - 1) * 50, rel=0.01)
    assert np.sum(errors**2) / 4000 == pytest.approx(law, rel=0.03)
    assert np.sum(errors.mean(0) ** 2) < 2 * law / 4000


def test_no_block_gets_more_sparse_directions_than_entries():
    allot = Projection((4, 100, 400, 50), 67).allocate_directions
    assert allot(np.array([1e3, 1, 1, 0])).tolist() == [4, 21, 41, 1]
    assert allot(np.zeros(4)).sum() == 67


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("shared", "error"), [(False, 1.9), (True, 19)])
def test_own_directions_divide_the_error_by_the_number_of_clients(shared, error):
    method = ferret(1.0, 2000, server_step_size=1.0, local_steps=1, shared=shared)
    fit = train(lambda x, rows: rows * x.sum(), np.zeros(40_000), [np.ones(2)] * 10, method, rounds=1, evaluate=False)
    assert np.mean((fit.x + 1) ** 2) == pytest.approx(error, rel=0.1)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("momentum", [0.0, 0.5])
def test_no_download_exceeds_the_model(momentum):
    method = ferret(0.1, 10, sampled=1, momentum=momentum, local_steps=1)
    options = {"rounds": 40, "record": ("bytes_down",), "every": 1}
    fit = train(lambda x, rows: rows * (x @ x), np.ones(40, np.float32), [np.ones(2)] * 4, method, **options)
    assert set(4 * np.diff(fit.history["bytes_down"])) == {0, 56, 2 * 56, 160}  # an update has 14 words
