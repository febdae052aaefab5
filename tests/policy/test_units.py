"""Both methods learn with their defaults from observations and rewards in any units."""

import jax
import jax.numpy as jnp
import pytest

from fallline.policy import (
    Environment,
    Policy,
    bayesian_network_actor_critic,
    normalized_policy_gradient,
    policy_gradient,
)

pytestmark = [pytest.mark.slow, pytest.mark.extended]
CENTER = jnp.array([2000.0, 0.0])
SCALE = jnp.array([1.0, 1e4])


def guessing(reward, agents=None):
    """The reward goes to those who say whether the first number is above its center; the second one is noise."""

    def reset(key):
        state = jax.random.normal(key, (2,) if agents is None else (agents, 2))
        return CENTER + SCALE * state, state

    def step(key, state, action):
        return *reset(key), reward * jnp.mean(action == (state[..., 0] > 0)), False

    return Environment(reset, step, 2, 10, agents=agents)


@pytest.mark.parametrize(("method", "reward"), [("n-pg-igt", 1e5), ("plain", 1e5), ("plain", 1e-5)])
def test_one_agent(method, reward):
    found = normalized_policy_gradient(guessing(reward), solver=policy_gradient(method=method))
    assert found.success and not found.warnings and found.quality.value > 8.5 * reward
    assert jnp.argmax(found.x(jnp.array([2001.0, 3e3]))) == 1 and "success: True" in str(found)


def test_a_team():
    found = bayesian_network_actor_critic(guessing(1e5, agents=2), "empty", steps=40)
    assert found.success and found.quality.value > 8.5e5
    assert found.x(jnp.array([[2002.0, 0.0], [1998.0, 0.0]]), jax.random.key(0)).tolist() == [1, 0]


def test_a_policy_made_inside_jit_has_the_same_units():
    environment = guessing(1.0)
    assert jax.jit(lambda key: Policy(environment, key=key))(jax.random.key(0)).observation_units == (
        Policy(environment).observation_units
    )
