"""A private run is judged by the noisy changes of its losses, within the sensitivity and the noise of a restart."""

import dataclasses

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.distributed import Sharded, diff2
from fallline.distributed._loss_change import NUM_BINS, bin_loss_changes, shows_rise
from fallline.distributed.protocol.federation import make_client
from fallline.federated import Clients


def logistic_loss(weights, batch):
    return optax.sigmoid_binary_cross_entropy(batch[0] @ weights, batch[1])


@pytest.mark.parametrize("unit", [1e-4, 1.0, 1e6])
@pytest.mark.parametrize("sign", [1, -1])
def test_a_few_large_changes_outweigh_many_small_ones(sign, unit):
    changes = sign * unit * jnp.repeat(jnp.array([-0.7, 20.0]), np.array([95, 5]))
    histogram = bin_loss_changes(changes, jnp.zeros(100), jnp.full(100, 0.01))
    noise = 0.002 * np.random.default_rng(0).normal(size=NUM_BINS)

    assert histogram @ 2.0 ** np.arange(-23, 41) == pytest.approx(sign * unit * 0.335, rel=1e-4)
    assert shows_rise(histogram + noise, 0.002) == (sign > 0)
    assert not shows_rise(noise, 0.002)


def test_no_pair_of_losses_has_a_vector_longer_than_one():
    values = jnp.array([0, 1e-30, 1, -1, 3e38, -3e38, np.inf, -np.inf, np.nan])
    losses, initial_losses = (grid.reshape(-1, 1) for grid in jnp.meshgrid(values, values))
    vectors = jax.vmap(bin_loss_changes, (0, 0, None))(losses, initial_losses, jnp.ones(1))
    assert np.linalg.norm(vectors, axis=1).max() == 1


@pytest.mark.slow
@pytest.mark.parametrize("rate", [1.0, 0.5])
def test_a_judged_restart_has_the_sensitivity_and_the_noise_of_any_other(rate):
    """The one row has a gradient beyond the radius and a change beyond the last bin, so its term is the longest."""
    problem = Clients(lambda x, rows: rows @ x, [np.full((1, 2), 1e15, np.float32)])
    solver = diff2(clip=3.0, noise_by="each", sample_rate=rate)
    silent = dataclasses.replace(solver, plan=solver.plan._replace(restart_noise=0.0))
    client = make_client(problem, 0, jnp.int32(75))
    message = jnp.ones(2), jnp.zeros(2), 0.0
    keys = jax.random.split(jax.random.key(0), 1000)
    work = jax.jit(jax.vmap(lambda solver, key: solver.work(client, None, message, key).message, (None, 0)))

    exact = np.asarray(work(silent, keys))
    assert np.linalg.norm(exact, axis=1).max() == pytest.approx(3 / rate)
    assert np.array_equal(exact[:, 0] > 0, exact[:, -1] > 0)  # Both parts come from one sample.
    assert np.std(work(solver, keys) - exact) == pytest.approx(solver.plan.restart_noise * 2 * 3 / rate, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"restart": 2}, {"noise_by": "each"}, {"sample_rate": 0.5}, {"local_steps": 2}])
def test_clipped_gradients_that_cancel_at_a_high_loss_are_no_success(options):
    """Each gradient is clipped, so they cancel only where the rare class has a probability near 1/‖row‖."""
    random = np.random.default_rng(0)
    features = np.float32(random.normal(100, 10, (2, 4000, 2)))
    labels = np.float32(random.random((2, 4000)) < 0.2)
    problem = Sharded(logistic_loss, (features, labels))
    solver = diff2(0.002, **{"restart": 1, **options})

    solution = fl.minimize(problem, np.zeros(2), solver, key=0)

    assert problem.value(solution.x) > 1.3 * np.log(2)
    assert not solution.success and solution.warnings[0].startswith("worse than the start")


@pytest.mark.slow
def test_a_loss_that_couples_rows_gets_one_at_a_time():
    problem = Clients(lambda x, rows: x[0] * (rows - rows.mean()), [np.arange(300.0)])
    solver = diff2()
    reply = solver.work(
        make_client(problem, 0, jnp.int32(75)), None, (jnp.ones(1), jnp.zeros(1), 0.0), jax.random.key(0)
    )
    assert not reply.message.any()
