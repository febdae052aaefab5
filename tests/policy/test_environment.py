import sys

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.policy import Environment, Policy, PolicyProblem, as_environment


@pytest.mark.extended
@pytest.mark.slow
def test_a_pole_that_has_fallen_is_not_set_up_again(x32):
    problem = PolicyProblem("CartPole-v1")
    played = eqx.filter_jit(problem.evaluation)(Policy(problem.environment))
    assert played.rewards.shape == (500, 32)
    np.testing.assert_array_equal(played.rewards, played.alive)
    assert 15 < np.sum(played.rewards) / 32 < 30  # random pushes hold it for 22 steps
    pendulum = as_environment("Pendulum-v1", 7)
    assert (pendulum.actions, pendulum.horizon) == ((1,), 7)


@pytest.fixture
def jaxmarl(monkeypatch):
    for stream in ("stdout", "stderr"):  # the import replaces both
        monkeypatch.setattr(sys, stream, getattr(sys, stream))
    return pytest.importorskip("jaxmarl")


@pytest.mark.extended
@pytest.mark.slow
def test_a_team_of_jaxmarl_gets_its_own_actions_the_mean_reward_and_the_whole_episode(jaxmarl, x32):
    theirs = jaxmarl.make("MPE_simple_spread_v3", max_steps=2)
    key = jax.random.key(0)
    ours = as_environment(theirs)
    assert (ours.agents, ours.actions, ours.observation_shape) == (3, 5, (3, 18))
    # stay, right, down
    state = ours.reset(key)[1]
    ends = []
    actions = jnp.array([0, 2, 3])
    assert ours.allowed(state).all()
    for _ in range(ours.horizon):
        rewards = theirs.step_env(key, state, {f"agent_{i}": actions[i] for i in range(3)})[2]
        seen, state, reward, done = ours.step(key, state, actions)
        assert reward == pytest.approx(np.mean(list(rewards.values())))
        ends.append(bool(done))
    assert ends == [False, False, True]
    speed = 0.5 * (1 + 0.75 + 0.75**2)  # each step adds 0.5 and keeps three quarters
    np.testing.assert_allclose(seen[:, :2], [[0, 0], [speed, 0], [0, -speed]], atol=1e-5)


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize("method", ["get_avail_actions", "get_legal_moves"])
def test_the_actions_that_jaxmarl_forbids_are_not_allowed(method, jaxmarl, x32):
    theirs = jaxmarl.make("switch_riddle")
    setattr(theirs, method, lambda state: {theirs.agents[i]: np.arange(3) <= i for i in (2, 0, 1)})
    np.testing.assert_array_equal(as_environment(theirs).allowed(None), np.tri(3))


@pytest.mark.extended
@pytest.mark.slow
def test_bad_input(monkeypatch):
    with pytest.raises(InputError, match="step: got a function that returns .* two scalars"):
        Environment(lambda key: (0.0, ()), lambda key, state, action: (0.0, (), jnp.ones(2), False), 2, 5)
    with pytest.raises(InputError, match="did you mean 'CartPole-v1'"):
        as_environment("CartPole")
    monkeypatch.setitem(sys.modules, "gymnax", None)
    with pytest.raises(InputError, match=r"fallline\[gymnax\]"):
        as_environment("Acrobot-v1")
