"""The shortcuts of simulated rounds give what the plain way does, and wide networks get a measured step size."""

import jax
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose, assert_array_equal

import fallline as fl
from fallline import distributed as fd
from fallline.distributed.codecs import largest

pytestmark = [pytest.mark.slow, pytest.mark.extended]

ROWS = np.random.default_rng(0).normal(size=(3, 40, 4)).astype(np.float32)


@pytest.mark.parametrize("kind", [fd.Sharded, fl.federated.Clients])
def test_one_backward_pass_gives_the_mean_of_the_workers_gradients(kind):
    def loss(x, rows, key):
        """It couples the rows of a worker, as batch normalization does, and it draws."""
        return ((rows - rows.mean(0)) @ x - jax.random.normal(key, rows.shape[:1])) ** 2

    class Unpooled(kind):
        pass

    solver = fd.Round(fd.Gradient(0.5), fd.Plain(), fd.Mean(), None, fd.Step(optax.sgd, learning_rate=0.1))
    start = np.ones(4, np.float32)
    problems = [own(loss, ROWS if kind is fd.Sharded else [ROWS[0], ROWS[1, :9]], 5) for own in (kind, Unpooled)]
    assert [problem.can_pool(start) for problem in problems] == [True, False]
    assert_allclose(*(fl.minimize(problem, start, solver, steps=5, key=0).x for problem in problems), atol=1e-6)


@pytest.mark.parametrize("size", [300, 1001, 30_001])
def test_counting_finds_the_largest_entries_with_ties_and_nan(size):
    normal = np.random.default_rng(size).normal(size=size).astype(np.float32)
    select = jax.jit(lambda v: largest(v, 300))
    for v in (normal, normal.round(), 0 * normal, np.where(normal > 2.5, np.nan, normal)):
        order = np.argsort(-np.nan_to_num(np.abs(v), nan=np.inf), kind="stable")
        assert_array_equal(select(v), np.sort(order[:300]))


def test_a_wide_model_gets_a_step_size_at_which_it_converges():
    problem = fd.Sharded(lambda x, rows: 20 * (rows @ (x[:4] - 1)) ** 2, ROWS, 16)  # 0.1 diverges
    start = np.zeros(10_000, np.float32)
    assert_allclose(fl.minimize(problem, start, fd.unreliable_network(), steps=60, key=0).x[:4], 1, atol=1e-2)
    drained = fd.co2().drained(problem, fl.minimize(problem, start, fd.co2(), steps=40, key=0).state)
    assert_allclose(drained[:4], 1, atol=1e-2)
    assert_allclose(fd.co2_overlapped(problem, start, fd.co2(), rounds=40, key=0), drained, atol=1e-6)
