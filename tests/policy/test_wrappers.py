"""Wrappers, truncation and bounds of gymnax and JaxMARL keep their meaning."""

import sys

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
import pytest

from fallline import InputError
from fallline.policy import Policy, PolicyProblem, as_environment

pytestmark = [pytest.mark.slow, pytest.mark.extended]
KEY = jax.random.key(0)


@pytest.fixture
def gymnax():
    return pytest.importorskip("gymnax")


@pytest.fixture
def jaxmarl(monkeypatch):
    for name in ("stdout", "stderr"):  # importing it replaces them
        monkeypatch.setattr(sys, name, getattr(sys, name))
    return pytest.importorskip("jaxmarl")


def total_reward(env, params, horizon=None):
    environment = as_environment((env, params), horizon)
    measure = eqx.filter_jit(PolicyProblem(environment).measure)
    return float(measure(Policy(environment, standardize=False))["total_reward"])


def test_a_wrapper_of_gymnax_acts_inside_another_one(gymnax):
    from gymnax.wrappers.purerl import FlattenObservationWrapper, GymnaxWrapper, LogWrapper

    class Penalty(GymnaxWrapper):
        def step(self, *args):
            observation, state, reward, *rest = self._env.step(*args)
            return observation, state, -reward, *rest

    env, params = gymnax.make("CartPole-v1")
    assert total_reward(LogWrapper(Penalty(env)), params.replace(max_steps_in_episode=2), 4) == -4
    assert as_environment(FlattenObservationWrapper(gymnax.make("Catch-bsuite")[0])).observation_shape == (50,)


def test_an_environments_own_truncation_ends_the_episode(gymnax):
    env, params = gymnax.make("CartPole-v1")

    class Short(type(env)):
        def is_truncated(self, state, params):
            return state.time >= 3

    assert total_reward(Short(), params) == 3


def test_the_simulator_gets_actions_within_its_box(gymnax):
    reacher = as_environment("Reacher-misc")
    state = reacher.reset(KEY)[1]
    np.testing.assert_array_equal(*(reacher.step(KEY, state, jnp.full(2, a))[0] for a in (1.0, 100.0)))


def test_a_wrapper_of_jaxmarl_acts_and_keeps_the_forbidden_actions(jaxmarl):
    from jaxmarl.wrappers.baselines import CTRolloutManager, LogWrapper

    class Bonus(LogWrapper):
        def step(self, *args):
            observations, state, rewards, *rest = super().step(*args)
            return observations, state, jax.tree.map(lambda r: r + 100, rewards), *rest

    env = jaxmarl.make("switch_riddle")
    env.get_avail_actions = lambda state: {a: jnp.arange(3) != state.step for a in env.agents}
    team = as_environment(Bonus(env), 5)
    state = team.reset(KEY)[1]
    assert team.step(KEY, state, jnp.zeros(3, int))[2] == 100
    assert team.allowed(state).tolist() == [[False, True, True]] * 3
    spread = jaxmarl.make("MPE_simple_spread_v3")
    assert as_environment(LogWrapper(spread)).agents == 3
    with pytest.raises(InputError, match="CTRolloutManager"):
        as_environment(CTRolloutManager(spread, 2))
