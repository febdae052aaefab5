"""Gymnasium's environments give the episodes that a plain loop over them gives."""

import threading
from unittest import mock

import jax
import jax.numpy as jnp
import numpy as np
import pytest

import fallline as fl
from fallline.core.checkpoints._revisions import REVISIONS
from fallline.policy import as_environment, normalized_policy_gradient, policy_gradient
from fallline.policy._solved import read_required_reward
from fallline.policy.rollout import roll_out

gym = pytest.importorskip("gymnasium")


class Counted(gym.Wrapper):
    steps = 0

    def step(self, action):
        Counted.steps += 1
        return super().step(action)


def played(environment, actions, key):
    return roll_out(
        environment, lambda observation, state, action: (action.astype(kind(environment)), None), actions, key
    )


def kind(environment):
    return jnp.int32 if environment.is_discrete else jnp.float32


def by_hand(env, environment, key, actions):
    """Observations and rewards up to the end of one episode."""
    observation = env.reset(seed=int(environment.reset(key)[1].seed))[0]
    rows = []
    for action in actions:
        seen = gym.spaces.flatten(env.observation_space, observation)
        observation, reward, terminated, truncated, _ = env.step(int(action) if environment.is_discrete else action)
        rows.append([*seen, reward])
        if terminated or truncated:
            break
    return np.array(rows)


@pytest.mark.parametrize("name", ["CartPole-v1", "FrozenLake-v1", "Pendulum-v1"])
def test_episodes_are_those_of_a_plain_loop_and_no_step_is_played_twice(name):
    env = gym.wrappers.TransformReward(gym.make(name, max_episode_steps=30), lambda reward: 2 * reward + 1)
    environment = as_environment(Counted(env))
    draw = np.random.default_rng(0)
    key = jax.random.key(1)
    actions = draw.integers(2, size=(30, 3)) if environment.is_discrete else 3 * draw.normal(size=(30, 3, 1))
    actions = actions.astype(np.float32)
    Counted.steps = 0
    found = played(environment, actions, key)
    assert int(found.alive.sum()) == Counted.steps
    for i, own in enumerate(jax.random.split(key, (31, 3))[0]):
        rows = np.column_stack([found.observations[:, i], found.rewards[:, i]])[np.asarray(found.alive[:, i])]
        np.testing.assert_allclose(rows, by_hand(env, environment, own, actions[:, i]), rtol=1e-6)


def test_episodes_that_share_their_seed_and_first_actions_stay_apart():
    environment = as_environment(gym.make("CartPole-v1"), horizon=12)
    key = jax.random.key(0)
    actions = np.float32([[0, 1] * 6, [0, 1] * 6, [0, 1, 0] + [0] * 9])[..., None]
    together = jax.vmap(lambda actions: played(environment, actions, key).observations)(actions)
    np.testing.assert_array_equal(together[0], together[1])
    np.testing.assert_array_equal(together[2], played(environment, actions[2], key).observations)


def test_the_time_limit_of_an_unregistered_environment_is_the_horizon():
    own = type(gym.make("CartPole-v1").unwrapped)()
    assert as_environment(gym.wrappers.TimeLimit(own, 15)).horizon == 15


@pytest.mark.extended
@pytest.mark.slow
def test_a_policy_learns_and_resumes(tmp_path):
    def train(steps, **options):
        return normalized_policy_gradient(
            gym.make("CartPole-v1", max_episode_steps=60), steps=steps, every=30, **options
        )

    train(30, checkpoint=tmp_path)
    resumed = train(60, checkpoint=tmp_path)
    whole = train(60)
    assert whole.success
    np.testing.assert_array_equal(resumed.history["total_reward"], whole.history["total_reward"])


@pytest.mark.extended
@pytest.mark.slow
def test_a_stored_run_with_shorter_steps_restarts_and_is_no_success_below_the_threshold(tmp_path):
    env = gym.make("CartPole-v1")
    with mock.patch.dict(REVISIONS, clear=True):
        stored = policy_gradient(env, solver=policy_gradient(0.05), steps=100, checkpoint=tmp_path)
    with pytest.warns(UserWarning, match="has changed"):
        restarted = policy_gradient(env, checkpoint=tmp_path, callback=lambda progress: True)
    assert stored.success and restarted.history["total_reward"][0] > 0.7 * stored.history["total_reward"][-1]
    assert not restarted.success and "the reward threshold is 475" in str(restarted)


class Alternating(gym.Env):
    """Each change of the action earns 1, and the agent observes nothing."""

    observation_space = gym.spaces.Box(0, 1, (1,))
    action_space = gym.spaces.Discrete(2)

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        self.last_action = 0
        return np.ones(1, np.float32), {}

    def step(self, action):
        reward = float(action != self.last_action)
        self.last_action = action
        return np.ones(1, np.float32), reward, False, False, {}


@pytest.mark.extended
@pytest.mark.slow
def test_a_policy_that_needs_its_random_actions_is_no_success():
    spec = gym.envs.registration.EnvSpec("Alternating-v0", Alternating, reward_threshold=3, max_episode_steps=20)
    run = policy_gradient(gym.make(spec))
    assert run.measures["total_reward"] > 3
    assert not run.success
    assert "the most likely actions earn only" in str(run)


def test_a_changed_environment_need_not_reach_the_threshold():
    assert read_required_reward(gym.make("Acrobot-v1")) == -100
    assert read_required_reward(gym.make("CartPole-v1", max_episode_steps=60)) is None
    assert read_required_reward(gym.wrappers.ClipReward(gym.make("CartPole-v1"), 0, 0.5)) is None


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: gym.wrappers.NormalizeObservation(gym.make("CartPole-v1")), "NormalizeObservation.* differs when"),
        (lambda: gym.make("CartPole-v1").unwrapped.__class__(), "without a time limit; expected `as_environment"),
    ],
)
def test_what_cannot_be_honored_is_named(make, words):
    with pytest.raises(fl.InputError, match=words):
        as_environment(make())


class Guess(gym.Env, gym.utils.EzPickle):
    """Rewards the action `target`. Like the environments of Box2D, it has a simulator that cannot be copied."""

    action_space = gym.spaces.Discrete(2)
    observation_space = gym.spaces.Box(-1, 1, (1,))

    def __init__(self):
        gym.utils.EzPickle.__init__(self)
        self.simulator = threading.Lock()
        self.target = 0
        self.prizes = {"right": 1.0}

    def reset(self, *, seed=None, options=None):
        super().reset(seed=seed)
        return np.zeros(1, np.float32), {}

    def step(self, action):
        with self.simulator:
            return np.zeros(1, np.float32), self.prizes["right"] * (action == self.target), True, False, {}


@pytest.mark.parametrize("wrap", [lambda env: env, lambda env: gym.wrappers.TimeLimit(env, 5)])
def test_an_environment_keeps_the_settings_made_after_its_construction(wrap):
    guess = Guess()
    guess.target = 1
    guess.prizes["right"] = 3.0
    environment = fl.policy.as_environment(wrap(guess), horizon=1)
    key = jax.random.key(0)
    _, state = environment.reset(key)
    _, _, reward, _ = environment.step(key, state, jnp.int32(1))
    assert reward == 3


def test_copies_of_an_environment_with_many_settings_are_equal():
    """Python reuses the address of a freed object, which must not pass for that of a setting that was copied."""
    from fallline.policy.gymnasium_episodes import _copy_environment

    guess = Guess()
    vars(guess).update({f"setting_{i}": {"values": [i]} for i in range(20)})
    duplicate = gym.wrappers.TimeLimit(guess, 7)
    for _ in range(20):
        duplicate = _copy_environment(duplicate)
    assert duplicate.unwrapped.setting_19 == {"values": [19]}
    assert duplicate.unwrapped.setting_19 is not guess.setting_19
