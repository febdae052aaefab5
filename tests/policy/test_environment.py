import sys

import equinox as eqx
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.policy import Environment, Policy, PolicyProblem, as_environment


def test_a_pole_that_has_fallen_is_not_set_up_again(x32):
    problem = PolicyProblem("CartPole-v1")
    played = eqx.filter_jit(problem.evaluation)(Policy(problem.environment))
    assert played.rewards.shape == (500, 32)
    np.testing.assert_array_equal(played.rewards, played.alive)
    assert 15 < np.sum(played.rewards) / 32 < 30  # random pushes hold it for 22 steps
    pendulum = as_environment("Pendulum-v1", 7)
    assert (pendulum.actions, pendulum.horizon) == ((1,), 7)


def test_bad_input(monkeypatch):
    with pytest.raises(InputError, match="step: got a function that returns .* two scalars"):
        Environment(lambda key: (0.0, ()), lambda key, state, action: (0.0, (), jnp.ones(2), False), 2, 5)
    with pytest.raises(InputError, match="did you mean 'CartPole-v1'"):
        as_environment("CartPole")
    monkeypatch.setitem(sys.modules, "gymnax", None)
    with pytest.raises(InputError, match=r"fallline\[gymnax\]"):
        as_environment("Acrobot-v1")
