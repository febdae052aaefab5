"""Policies for environments whose observations, rewards and actions have their own units."""

import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import policy
from units.harness import FEW, check

pytestmark = [pytest.mark.slow, pytest.mark.extended, pytest.mark.parametrize("variant", FEW, ids=str)]


def guessing(variant, agents=None):
    """The reward is for the sign of the second of three numbers. It has the units of the first."""
    scale = np.float32(variant.scale(3))
    shift = np.float32(variant.shift(3))

    def observed(state):
        return (state if agents is None else jnp.stack([state] * agents)) * scale + shift

    def reset(key):
        state = jax.random.normal(key, (3,))
        return observed(state), state

    def step(key, state, action):
        return *reset(key), jnp.mean(action == (state[1] > 0)) * scale[0] + shift[0], False

    return policy.Environment(reset, step, actions=2, horizon=8, agents=agents)


def mostly_guesses(variant):
    return lambda run: variant.restore([run.measures["total_reward"] / 8])[0] > 0.8


def test_normalized_policy_gradient(variant):
    check(variant, lambda: policy.normalized_policy_gradient(guessing(variant), steps=1000), mostly_guesses(variant))


def test_bayesian_network_actor_critic(variant):
    check(
        variant,
        lambda: policy.bayesian_network_actor_critic(guessing(variant, 2), "line", steps=30),
        mostly_guesses(variant),
    )
