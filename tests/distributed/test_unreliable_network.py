"""The lossy averaging against a loop over messages, and its constants against all outcomes."""

import itertools

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from conformance.cases.least_squares_clients import DATA, START, clients, gradients, squares
from fallline import Ending, InputError, minimize
from fallline.distributed.serverless.replicas import draw_arrivals
from fallline.distributed.unreliable_network import mixing_constants, unreliable_network
from fallline.federated import train

draw = jax.jit(lambda t, p: draw_arrivals(4, 2, p, jax.random.fold_in(jax.random.fold_in(jax.random.key(0), t), 4)))


@pytest.mark.known_answer
@pytest.mark.parametrize("average", ["models", "gradients", "gradients or zero"])
def test_the_replicas_are_those_of_a_loop_over_messages(average, x64):
    x = np.tile(START, (4, 1))
    for t in range(1, 21):
        there, back = map(np.asarray, draw(t, 0.4))
        sent = x - 0.1 * gradients(x) if average == "models" else gradients(x)
        got = sent * (average != "gradients or zero")
        for j, block in enumerate([slice(0, 2), slice(2, 3)]):
            got[back[:, j], block] = sent[there[:, j], block].mean(0)
        x = got if average == "models" else x - 0.1 * got
    run = minimize(clients(), START, unreliable_network(0.1, 0.4, average=average, blocks=2), steps=20, key=0)
    np.testing.assert_allclose(run.state.models, x, atol=1e-12)
    np.testing.assert_allclose(run.x, x.mean(0), atol=1e-12)


@pytest.mark.extended
@pytest.mark.slow
def test_a_worker_who_cannot_send_is_heard_only_where_it_serves():
    rates = np.zeros((4, 4), np.float32)
    rates[0] = 1
    there, back = map(np.asarray, jax.vmap(draw, (0, None))(np.arange(2000), rates))
    assert there[:, 1:].all() and back[:, 0].all() and (back[:, 1] == ~there[:, 0]).all()
    assert not there[:, 0].all(axis=1).any()  # nobody serves two blocks
    np.testing.assert_allclose(there[:, 0].mean(0), 0.25, atol=0.04)  # four standard errors


def test_the_constants_are_the_mean_over_all_outcomes():
    n = 4
    p = 0.3
    traces = np.zeros(2)
    for fates in itertools.product([0, 1], repeat=6):
        there = np.array([1, *fates[:3]])
        back = np.array([1, *fates[3:]])
        W = np.where(back, there[:, None] / there.sum(), np.eye(n))
        traces += np.prod(np.where(fates, 1 - p, p)) * np.array([np.sum(W**2), np.sum(W.sum(1) ** 2) / n])
    np.testing.assert_allclose(mixing_constants(n, p)[:2], (traces - 1) / (n - 1))


@pytest.mark.may_diverge
def test_a_worker_with_nan_is_named():
    data = [(A, b, np.full(len(b), -1.0 if i == 2 else 1.0)) for i, (A, b) in enumerate(DATA)]
    found = train(
        lambda x, rows: squares(x, rows) * jnp.sqrt(rows[2]), START, data, unreliable_network(), batch_size=None
    )
    assert found.status.ending is Ending.DIVERGED and found.status.cause.endswith("worker 2")
    assert np.isfinite(found.x).all()


@pytest.mark.parametrize("options", [{"loss_rate": 1.0}, {"loss_rate": np.zeros((3, 3))}, {"blocks": 4}])
def test_bad_input(options):
    with pytest.raises(InputError, match=f"^{next(iter(options))}:"):
        minimize(clients(), START, unreliable_network(**options), key=0)
