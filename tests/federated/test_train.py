"""What `train` reports, and whom it leaves out."""

import re

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose

from fallline import Ending, InputError
from fallline.distributed import double_squeeze
from fallline.federated import Clients, fed_avg, train
from fallline.federated.clients import split_held_out_rows


@pytest.mark.known_answer
@pytest.mark.slow
def test_the_losses_are_those_of_rows_that_were_not_trained_on(regressions):
    fit = regressions.train(fed_avg(0.3, local_steps=1), 400, held_out=0.2)
    training, testing = zip(
        *(split_held_out_rows(own, 0.2, i) for i, own in enumerate(regressions.clients)), strict=True
    )
    best = np.linalg.lstsq(*map(np.concatenate, zip(*training, strict=True)))[0]
    losses = [regressions.loss(best, own).mean() for own in testing]
    assert_allclose(fit.losses, losses, rtol=1e-6)
    assert f"worst {max(losses):.4g} (client {np.argmax(losses)})" in str(fit)
    assert float(fit.state.bytes_up) == 3 * 8 * int(fit.status.step)


def root(x, rows):
    return (x - jnp.sqrt(rows)) ** 2 / 2


def means(clients, step_size=1.0):
    return train(root, 0.0, clients, fed_avg(step_size, local_steps=1), rounds=3, batch_size=None, held_out=0)


CLIENTS = [np.full(n, n**2.0) for n in range(1, 12)]  # more than are simulated at once


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("bad", [np.nan, -1.0])
def test_a_client_with_nan_in_its_data_or_its_reply_is_left_out_and_named(bad):
    with pytest.warns(UserWarning, match=r"client 10 \(3 times\)"):
        fit = means([*CLIENTS[:10], np.full(11, bad)])
    assert fit.x == pytest.approx(385 / 55) and fit.left_out == {10: 3}
    assert fit.calls.local_gradient == 33 and np.isfinite(fit.worst_loss)


@pytest.mark.may_diverge
def test_a_run_that_fails_says_so():
    assert "no better than the initial point" in str(means(CLIENTS, 3.0))
    lost = means(CLIENTS, 1e30)
    assert lost.status.ending is Ending.DIVERGED and np.isfinite(lost.x)


def test_a_method_without_weights_refuses_them_and_nan():
    with pytest.raises(InputError, match="weights: got 'size'"):
        train(root, 0.0, CLIENTS, double_squeeze(0.1), weights="size")
    with pytest.raises(InputError, match=r"clients\[1\]: .* NaN"):
        train(root, 0.0, [np.ones(3), np.full(3, np.nan)], double_squeeze(0.1))


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.may_diverge
def test_without_a_server_nan_in_the_first_round_gives_back_the_start():
    fit = train(root, 0.5, [np.ones(3), np.ones(3), -np.ones(3)], double_squeeze(0.1))
    assert fit.status.ending is Ending.DIVERGED and fit.x == 0.5


@pytest.mark.extended
@pytest.mark.slow
def test_memory_does_not_grow_with_the_number_of_clients():
    def used(count):
        problem = Clients(lambda x, rows: rows * (x @ x), [np.ones(1)] * count)
        key = jax.random.key(0)
        state = eqx.filter_eval_shape(fed_avg().init, problem, jnp.zeros(10**6), key=key)
        step = jax.jit(lambda state: fed_avg().step(problem, state, key=key))
        return step.lower(state).compile().memory_analysis().temp_size_in_bytes

    assert used(2000) < 1.05 * used(20) < 40e6


@pytest.mark.extended
@pytest.mark.slow
def test_a_bad_client_that_is_sampled_again_and_again_does_not_end_the_run():
    with pytest.warns(UserWarning, match="client 1"):
        fit = train(root, 0.0, [np.full(9, 4.0), np.full(3, -1.0)], fed_avg(sampled=1))
    assert fit.status.ending is Ending.STEP_LIMIT and fit.x == pytest.approx(2, rel=1e-5)
    assert "no rows to test on: client 1" in str(fit)


@pytest.mark.extended
@pytest.mark.slow
def test_a_callback_gets_the_whole_model(monkeypatch):
    monkeypatch.setattr("fallline.core.running.pacing.CHUNK_SECONDS", 1e-9)
    model = eqx.nn.MLP("scalar", "scalar", 2, 1, key=jax.random.key(0))
    seen = []
    train(lambda m, rows: jax.vmap(m)(rows) ** 2, model, CLIENTS[:1], callback=lambda now: seen.append(now.point()))
    assert seen[0].activation is model.activation


@pytest.mark.extended
@pytest.mark.slow
def test_success_rests_on_the_final_model(regressions):
    clients = [(rows, noise + 5 * rows[:, 1]) for rows, noise in regressions.clients]
    perfect, early = (regressions.train(fed_avg(0.3, local_steps=1), rounds, clients=clients) for rounds in (400, 1))
    assert perfect.success and perfect.status.ending is Ending.STEP_LIMIT and not perfect.warnings
    assert "success: True" in str(perfect) and "a constant prediction" in str(perfect)
    far = train(root, 1e3, CLIENTS, fed_avg(0.8, local_steps=1), rounds=3, batch_size=None, held_out=0)
    assert far.quality.beats_baseline and not far.success and "no minimum" in far.warnings[0]
    assert not means(CLIENTS, 3.0).success and early.quality.value > perfect.quality.value


def test_a_step_size_that_is_given_is_used_in_the_models_own_variables(regressions):
    clients = [(rows * [100, 1, 1], targets) for rows, targets in regressions.clients]
    gradient = sum(rows.T @ (rows @ regressions.start - targets) for rows, targets in clients) / 21
    with pytest.warns(UserWarning, match="the units of column 1, column 2 are far smaller"):
        given = regressions.train(fed_avg(1e-5, local_steps=1), 1, clients=clients)
    assert_allclose(given.x, regressions.start - 1e-5 * gradient)
    measured = regressions.train(fed_avg(local_steps=1), 400, clients=clients)
    assert_allclose(measured.x * np.array([100, 1, 1]), regressions.optimum, rtol=1e-4)
    assert_allclose(measured.state.x, measured.x)


@pytest.mark.extended
@pytest.mark.slow
def test_a_wide_network_takes_longer_steps_unless_its_checkpoint_did_not(tmp_path, monkeypatch):
    draw = np.random.default_rng(0)
    X = np.float32(2 * draw.random((128, 100)))
    clients = [(X[i::2], np.int32(X[i::2, 0] > 0.4 + 1.2 * i)) for i in range(2)]
    start = [np.float32(draw.normal(size=shape) * (2 / shape[0]) ** 0.5) for shape in ((100, 100), (100, 2))]

    def step_size(rounds, **options):
        fit = train(loss, start, clients, rounds=rounds, held_out=0, **options)
        return float(re.search(r"the step size is ([\d.]+)|$", " ".join(fit.remarks))[1] or 0.1)

    def loss(w, batch):
        return optax.softmax_cross_entropy_with_integer_labels(jax.nn.relu(batch[0] @ w[0]) @ w[1], batch[1])

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr("fallline.federated.conditioning.MIN_WIDE_NETWORK_PARAMETERS", 10**9)
        stable = step_size(1, checkpoint=tmp_path)
    assert 1.9 * stable < step_size(2) <= 0.4
    assert step_size(2, checkpoint=tmp_path) == stable
