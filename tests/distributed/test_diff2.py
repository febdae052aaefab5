"""DIFF2: its iterates without noise against NumPy, and its noise against what the account assumes."""

import dataclasses
import sys

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from conformance.cases.least_squares_clients import DATA, START, clients
from fallline import Ending, InputError, minimize
from fallline.distributed.diff2 import diff2
from fallline.distributed.protocol.federation import make_client
from fallline.federated import Clients


def silent(solver):
    return dataclasses.replace(
        solver, plan=solver.plan._replace(restart_noise=0.0, difference_noise=0.0, local_step_noise=0.0)
    )


def flat(x, rows):
    return 0 * jnp.sum(x) + rows


@pytest.mark.known_answer
@pytest.mark.parametrize(("restart", "clip"), [(4, 1.0), (1, 1.0), (4, 1e6)])
def test_the_iterates_without_noise_which_end_with_the_budget(restart, clip, x64):
    (A, b) = map(np.concatenate, zip(*DATA, strict=True))
    x = START
    before = START
    v = 0
    for r in range(9):  # The tenth round tests the model.
        each = A * (A @ x - b)[:, None]
        radius = clip
        if r % restart:
            each = A * (A @ (x - before))[:, None]
            radius = 2 * clip * np.linalg.norm(x - before)
        v = v * bool(r % restart) + np.mean(each / np.maximum(1, np.linalg.norm(each, axis=1) / radius)[:, None], 0)
        x, before = x - 0.2 * v, x
    solver = silent(diff2(0.2, clip=clip, difference_clip=2 * clip, rounds=10, restart=restart))
    run = minimize(clients("size"), START, solver, key=0)
    np.testing.assert_allclose(run.x, x, atol=1e-12)
    assert run.status.ending is Ending.BUDGET and run.steps == 11


def test_the_differences_of_a_network_add_up_to_its_clipped_gradient():
    """The gradient x has a norm above C₁ throughout, so each step has the length η C₁."""
    problem = Clients(lambda x, rows: (jnp.sum(x[0] ** 2) + jnp.sum(x[1] ** 2)) / 2 + rows, [np.zeros(2)])
    start = [np.full((50, 100), 0.1, np.float32)] * 2  # of norm 10
    run = minimize(problem, start, silent(diff2(1.0, rounds=4, restart=4)), key=0)
    np.testing.assert_allclose(run.x, 0.06, rtol=1e-4)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("noise_by", ["server", "clients"])
@pytest.mark.parametrize("absent", [-1, 2])
def test_the_noise_fits_the_rows_of_those_who_replied(noise_by, absent):
    solver = Absent(**vars(diff2(1.0, clip=3, difference_clip=0.01, noise_by=noise_by)), absent=absent)
    problem = Clients(flat, [np.zeros(n) for n in (4, 6, 30)])
    rows = 40 if absent < 0 else 10
    first, second = (np.asarray(minimize(problem, np.zeros(20000), solver, steps=t, key=0).x) for t in (1, 2))
    assert first.std() == pytest.approx(solver.plan.restart_noise * 2 * 3 / rows, rel=0.02)  # four standard errors
    radius = 0.01 * np.linalg.norm(first)
    assert np.std(second - 2 * first) == pytest.approx(solver.plan.difference_noise * 2 * radius / rows, rel=0.02)


class Absent(type(diff2())):
    absent: int = -1

    def work(self, client, *rest):
        return super().work(client, *rest)._replace(value=jnp.where(client.number == self.absent, jnp.nan, 0))


def test_a_local_step_draws_its_share_without_replacement_and_adds_its_noise():
    problem = Clients(lambda x, places: x[places] ** 2 / 2, [np.arange(21), np.arange(40)])
    solver = diff2(1.0, local_steps=2, sampled=0.5)
    ones = np.ones(20000, np.float32)
    walk = jax.jit(lambda s: s.walk(make_client(problem, 0, jnp.int32(0)), None, (ones, ones), jax.random.key(0)))
    exact, noisy = (np.asarray(walk(s).message) + 1 for s in (silent(solver), solver))
    np.testing.assert_allclose(np.sort(exact[:21]), [0] * 11 + [0.1] * 10, atol=1e-6)
    assert noisy.std() == pytest.approx(solver.plan.local_step_noise * 2 * np.sqrt(20000) / 10, rel=0.02)
    assert walk(solver).value == 0 and solver.spent(100) == pytest.approx(3)


def test_local_steps_are_gradient_descent_if_all_rows_curve_alike(x64):
    solver = silent(diff2(0.1, clip=1e3, difference_clip=2, rounds=4, restart=2, local_steps=3, sampled=0.25))
    problem = Clients(lambda x, rows: jnp.sum((x - rows[0]) ** 2, axis=1) / 2, DATA)
    mean = np.concatenate([A for A, _ in DATA]).mean(0)
    np.testing.assert_allclose(minimize(problem, START, solver, key=0).x, mean + 0.9**9 * (START - mean))


def test_the_budget_is_spread_over_the_rounds_of_train():
    solver = diff2(epsilon=2, accountant="zcdp", restart_share=0.25).prepare_run(None, None, 30)[2]
    rho = (np.sqrt(np.log(1e5) + 2) - np.sqrt(np.log(1e5))) ** 2
    assert solver.plan[:4] == pytest.approx((30, 8, np.sqrt(4 / (0.5 * rho)), np.sqrt(26 / (1.5 * rho))))
    assert solver.spent(15) < solver.spent(30) == solver.spent(99) == pytest.approx(1.56, abs=0.01)


def test_the_default_step_of_a_network_is_as_long_as_its_noise_allows():
    network = [np.full((100, 100), 0.1, np.float32)] * 2

    def step_size(solver, rows, x=network):
        return solver.public_step_size(Clients(flat, [np.zeros(rows)] * 2), x)

    solver = diff2(rounds=100, restart=1, clip=2.0)
    drift = 2 * 2.0 / 10_000 * solver.plan.restart_noise * 10  # of 100 steps of size 1 with 10,000 rows
    assert step_size(solver, 5000) == pytest.approx(0.05 / drift, rel=0.05)
    assert (step_size(solver, 50), step_size(solver, 500_000)) == (0.1, 1.5)
    assert step_size(diff2(0.1), 5000) is None and step_size(solver, 5000, network[:1]) is None


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("options", [{"epsilon": 0}, {"delta": 1}, {"restart": 0}, {"sampled": 0.1, "local_steps": 2}])
def test_bad_input(options):
    with pytest.raises(InputError, match=f"^{next(iter(options))}:"):
        minimize(clients(), START, diff2(**options), key=0)


class AbsentFromWalks(Absent):
    def walk(self, client, *rest):
        return super().walk(client, *rest)._replace(value=jnp.where(client.number == self.absent, jnp.nan, 0))


def test_the_local_steps_are_left_to_a_client_who_has_replied():
    solver = AbsentFromWalks(**vars(diff2(0.1, local_steps=2, sampled=0.5)), absent=1)
    run = minimize(Clients(flat, [np.zeros(4), np.zeros(4)]), np.zeros(2), solver, steps=8, key=0)
    assert run.state.missed_requests.tolist() == [0, 8]


def test_a_poisson_sample_has_each_row_independently_however_large_it_is(monkeypatch):
    monkeypatch.setattr(sys.modules[diff2.__module__], "_BLOCK_MARGIN", -2)  # so that most samples take several blocks
    problem = Clients(lambda x, places: x[places], [np.arange(32), np.arange(40)])
    solver = diff2(1.0, sample_rate=0.25, noise_by="each")
    client = make_client(problem, 0, jnp.int32(0))
    x = jnp.zeros(40, np.float32)
    keys = jax.random.split(jax.random.key(0), 2000)
    work = jax.jit(jax.vmap(lambda solver, key: solver.work(client, None, (x, x, 0.0, 1.0), key), (None, 0)))

    exact = work(silent(solver), keys)
    is_drawn = 8 * np.asarray(exact.message)[:, :40]
    assert set(is_drawn.ravel()) == {0, 1} and not is_drawn[:, 32:].any()
    np.testing.assert_allclose(is_drawn[:, :32].mean(0), 0.25, atol=0.04)
    assert is_drawn.sum(1).var() == pytest.approx(32 * 0.25 * 0.75, rel=0.1)
    assert np.ptp(exact.calls.local_gradient) == 0
    noise = np.asarray(work(solver, keys).message)[:, :40] - is_drawn / 8
    assert noise.std() == pytest.approx(solver.plan.restart_noise * 2 / 8, rel=0.02)


def test_a_network_restarts_in_every_round():
    solver = diff2().for_model([np.ones((2, 2)), np.zeros(2)])
    assert solver.plan.restart_period == 1 and solver.spent(100) == pytest.approx(3)


def test_the_step_shrinks_only_while_the_published_estimates_oscillate():
    solver = diff2().for_model([np.ones((2, 2)), np.zeros(2)])
    old = np.float32([0.5, 0])
    x = -0.5 * 0.1 * old  # after half of the planned step
    damping = jax.jit(lambda estimate: solver._compute_damping(x, estimate, (old, 0 * x), jnp.int32(1)))
    assert damping(-old) == pytest.approx(0.5 * np.exp(4 * (0.03 - 0.25)))
    assert damping(old) == pytest.approx(0.6)
