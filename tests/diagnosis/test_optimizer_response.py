"""The step of an optimizer as a linear filter: known stability limits, and where runs on a quadratic really explode."""

import jax
import jax.numpy as jnp
import numpy as np
import optax
import pytest

from fallline.diagnosis.optimizer_response import optimizer_response

RATE = 0.1
BETA = 0.9


def measured(update, steps=300):
    """The response after some steps with gradients of size 1."""
    slopes = np.random.default_rng(0).choice([-1.0, 1.0], (steps, 50))
    x = jnp.ones(50)
    state, _ = jax.lax.scan(lambda state, slope: (update.update(slope, state, x)[1], None), update.init(x), slopes)
    return optimizer_response(update, state, x)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("update", "limit"),
    [
        (optax.sgd(RATE), 2 / RATE),
        (optax.sgd(RATE, momentum=BETA), 2 * (1 + BETA) / RATE),
        (optax.sgd(RATE, momentum=BETA, nesterov=True), 2 * (1 + BETA) / (1 + 2 * BETA) / RATE),
        (optax.adam(RATE), 2 * (1 + BETA) / (1 - BETA) / RATE),
        (optax.adamw(RATE, weight_decay=0.1), 2 * (1 + BETA) / (1 - BETA) / RATE),
        (optax.chain(optax.clip_by_global_norm(1e9), optax.rmsprop(RATE)), 2 / RATE),
    ],
    ids=["sgd", "momentum", "nesterov", "adam", "adamw", "rmsprop"],
)
def test_the_largest_stable_curvature_is_that_of_the_theory(update, limit, x64):
    found = measured(update)
    assert found.is_linear
    np.testing.assert_allclose(2 / (found.rates * found.momentum_factor), limit, rtol=0.01)


@pytest.mark.slow
@pytest.mark.parametrize("update", [optax.sgd(RATE, momentum=BETA), optax.sgd(RATE, momentum=BETA, nesterov=True)])
def test_runs_on_a_quadratic_explode_beyond_it(update, x64):
    found = measured(update)
    limit = float(2 / (found.rates[0] * found.momentum_factor))
    curvatures = jnp.array([0.98, 1.02]) * limit
    x = jnp.ones(2)

    def step(_, carry):
        change, state = update.update(curvatures * carry[0], carry[1])
        return carry[0] + change, state

    x, _ = jax.lax.fori_loop(0, 2000, step, (x, update.init(x)))
    assert (np.abs(x) < 1).tolist() == [True, False]


@pytest.mark.slow
@pytest.mark.parametrize("steps", [1, 3])
def test_the_rates_of_adam_are_exact_in_its_first_steps(steps, x64):
    schedule = optax.linear_schedule(0, RATE, 10)
    found = measured(optax.adam(schedule, b2=0.95), steps)
    np.testing.assert_allclose(found.rates, schedule(steps) * (1 - BETA) / (1 - BETA**steps), rtol=1e-6)


@pytest.mark.slow
def test_sign_descent_is_no_filter(x64):
    assert not measured(optax.lion(RATE)).is_linear
