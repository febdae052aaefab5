"""A private run is judged by the noisy changes of its losses, within the sensitivity and the noise of a restart."""

import dataclasses
import functools

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

import fallline as fl
from fallline.distributed import Sharded, diff2
from fallline.distributed._loss_change import NUM_BINS, NoisyMean, bin_changes, cap_changes, shows_rise, subtract_losses
from fallline.distributed.protocol.federation import make_client
from fallline.federated import Clients


def logistic_loss(weights, batch):
    return optax.sigmoid_binary_cross_entropy(batch[0] @ weights, batch[1])


@pytest.mark.parametrize("unit", [1e-4, 1.0, 1e6])
@pytest.mark.parametrize("sign", [1, -1])
def test_a_few_large_changes_outweigh_many_small_ones(sign, unit):
    changes = sign * unit * jnp.repeat(jnp.array([-0.7, 20.0]), np.array([95, 5]))
    histogram = bin_changes(changes, jnp.full(100, 0.01))
    noise = 0.002 * np.random.default_rng(0).normal(size=NUM_BINS)
    no_test = NoisyMean.begin((), np.float32)

    assert histogram @ 2.0 ** np.arange(-23, 41) == pytest.approx(sign * unit * 0.335, rel=1e-4)
    assert shows_rise(NoisyMean(histogram + noise, 0.002**2, 1), no_test) == (sign > 0)
    assert not shows_rise(NoisyMean(noise, 0.002**2, 1), no_test)


def test_no_pair_of_losses_has_a_vector_longer_than_one():
    values = jnp.array([0, 1e-30, 1, -1, 3e38, -3e38, np.inf, -np.inf, np.nan])
    losses, initial_losses = (grid.reshape(-1, 1) for grid in jnp.meshgrid(values, values))
    changes = subtract_losses(losses, initial_losses)
    vectors = jax.vmap(bin_changes, (0, None))(changes, jnp.ones(1))
    assert np.linalg.norm(vectors, axis=1).max() == 1
    for cap in values:
        assert np.ptp(cap_changes(changes, cap, 0.25)) <= 2 and np.abs(cap_changes(changes, cap, 1.0)).max() <= 1


@pytest.mark.slow
@pytest.mark.parametrize("rate", [1.0, 0.5])
def test_a_judged_restart_has_the_sensitivity_and_the_noise_of_any_other(rate):
    """The one row has a gradient beyond the radius and a change beyond the last bin, so its term is the longest."""
    problem = Clients(lambda x, rows: rows @ x, [np.full((1, 2), 1e15, np.float32)])
    solver = diff2(clip=3.0, noise_by="each", sample_rate=rate)
    silent = dataclasses.replace(solver, plan=solver.plan._replace(restart_noise=0.0))
    client = make_client(problem, 0, jnp.int32(75))
    message = jnp.ones(2), jnp.zeros(2), 0.0, 1.0
    keys = jax.random.split(jax.random.key(0), 1000)
    work = jax.jit(jax.vmap(lambda solver, key: solver.work(client, None, message, key).message, (None, 0)))

    exact = np.asarray(work(silent, keys))
    assert np.linalg.norm(exact, axis=1).max() == pytest.approx(3 / rate)
    assert np.array_equal(exact[:, 0] > 0, exact[:, -1] > 0)  # Both parts come from one sample.
    assert np.std(work(solver, keys) - exact) == pytest.approx(solver.plan.restart_noise * 2 * 3 / rate, rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize(("restart", "multiplier"), [(1, "restart_noise"), (25, "difference_noise")])
def test_a_test_of_the_final_model_has_the_sensitivity_and_the_noise_of_its_round(restart, multiplier):
    solver = diff2(clip=3.0, noise_by="each", restart=restart)
    keys = jax.random.split(jax.random.key(0), 1000)

    def reply(row, key):
        client = make_client(Clients(lambda x, rows: rows @ x, [np.full((1, 2), row, np.float32)]), 0, jnp.int32(99))
        return solver.work(client, None, (jnp.ones(2), jnp.zeros(2), 0.0, 1.0), key).message

    rises, falls = (jax.vmap(functools.partial(reply, row))(keys) for row in (1e15, -1e15))
    assert np.linalg.norm(rises - falls, axis=1) == pytest.approx(2 * 3, rel=1e-3)
    assert np.std(rises[:, 3:]) == pytest.approx(getattr(solver.plan, multiplier) * 2 * 3, rel=0.02)


def train_with_many_keys(features, labels, solver):
    """Return the success of 50 runs, and their final losses over the first one."""
    problem = Sharded(logistic_loss, (np.float32(features)[None], np.float32(labels)[None]))
    keys = jax.random.split(jax.random.key(0), 50)
    solutions = jax.jit(jax.vmap(lambda key: fl.minimize(problem, jnp.zeros(2), solver, key=key)))(keys)
    return np.asarray(solutions.success), jax.vmap(problem.value)(solutions.x) / np.log(2)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("restart", [None, 1])
def test_a_rare_class_with_huge_losses_cannot_hide_in_the_noise(restart):
    """On the raw column, nine tenths of the rows get the loss 0, and the others spread over many bins."""
    random = np.random.default_rng(0)
    incomes = random.lognormal(10, 1, 1000)
    labels = random.random(1000) < 0.1

    successes, ratios = train_with_many_keys(np.c_[incomes, np.ones(1000)], labels, diff2(restart=restart))
    assert np.median(ratios) > 10 and not successes[ratios > 1].any()

    successes, ratios = train_with_many_keys(np.c_[incomes / 5e4 - 1, np.ones(1000)], labels, diff2(restart=restart))
    assert ratios.max() < 0.6 and successes.mean() > 0.9


@pytest.mark.extended
@pytest.mark.slow
def test_a_run_that_is_too_noisy_to_judge_says_what_to_do():
    def run(size, epsilon):
        problem = Clients(lambda x, rows: (rows - x[0]) ** 2 / 2, [np.linspace(0, 2, size)])
        return fl.minimize(problem, np.zeros(1), diff2(epsilon=epsilon), key=0)

    noisy = run(100, 3.0)
    assert not noisy.success and "use more rows, or raise `epsilon`" in noisy.warnings[0]
    assert run(2000, 3.0).success and run(100, 100.0).success


@pytest.mark.extended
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
        make_client(problem, 0, jnp.int32(75)), None, (jnp.ones(1), jnp.zeros(1), 0.0, 1.0), jax.random.key(0)
    )
    assert not reply.message.any()
