"""FedAvg and its kin against loops in NumPy."""

import jax
import numpy as np
import optax
import pytest
from numpy.testing import assert_allclose

from fallline import InputError
from fallline.federated import fed_avg, fed_nova, fed_prox, scaffold, train


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("pull", [0.0, 2.0])
def test_fed_prox_and_without_its_pull_fed_avg(regressions, pull):
    expected = regressions.averaged(lambda i, y, x, k: regressions.gradient(i, y) + pull * (y - x), 20, 3)
    assert_allclose(regressions.train(fed_prox(0.1, pull, local_steps=3), 20).x, expected, atol=1e-13)


@pytest.mark.extended
@pytest.mark.slow
def test_another_optimizer_starts_anew_in_each_round_and_schedules_count_rounds(regressions):
    method = fed_avg(lambda t: 0.1 / (1 + t), local_steps=1, optimizer=optax.adam, server_step_size=0.5)
    x = regressions.start
    for t in range(3):  # the first step of Adam follows the signs
        x = x - 0.05 / (1 + t) * regressions.weights @ np.sign([regressions.gradient(i, x) for i in range(3)])
    assert_allclose(regressions.train(method, 3).x, x, atol=1e-6)


def test_scaffold_finds_the_pooled_optimum_with_absent_clients(regressions):
    fit = regressions.train(scaffold(0.05, sampled=2), 400)
    assert_allclose(fit.x, regressions.optimum, atol=1e-10)
    assert_allclose(fit.state.clients, [regressions.gradient(i, regressions.optimum) for i in range(3)], atol=1e-9)


@pytest.mark.extended
@pytest.mark.slow
def test_fed_nova_gives_more_steps_no_more_weight():
    clients = [np.full(2, 3.0), np.full(8, -1.0)]  # constant slopes; 1 and 4 steps
    fit = train(lambda x, rows: x * rows, 0.0, clients, fed_nova(0.1), rounds=1, batch_size=2, held_out=0)
    assert fit.x == pytest.approx(-0.1 * (0.2 * 1 + 0.8 * 4) * (0.2 * 3 - 0.8), rel=1e-5)
    assert fit.calls.local_gradient == 5


@pytest.mark.extended
@pytest.mark.slow
def test_what_cannot_work_is_refused_by_name(regressions):
    with pytest.raises(InputError, match="sampled: got 4; expected at most the number of clients, 3"):
        regressions.train(fed_avg(sampled=4), 1)
    with pytest.raises(InputError, match="optimizer: .* a function of the step size"):
        fed_avg(optimizer=optax.adam(0.1))
    with pytest.raises(InputError, match="did you mean 'local_steps'"):
        fed_prox(localsteps=3)


def test_a_default_step_size_shares_its_program_with_one_that_is_given():
    assert jax.tree.structure(fed_avg()) == jax.tree.structure(fed_avg(0.05))
    assert (fed_avg().tunable, fed_prox(proximal=1).tunable, fed_avg(0.05).tunable) == ("variables", "step", "")
