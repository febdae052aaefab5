"""Four of Gymnasium's tasks of classic control, and LunarLander, with 40 CPU seconds of training.

An answer is right if its most likely actions reach the reward threshold, on average over 20 new episodes. Pendulum
declares none, and is given −200. PPO is that of `stable-baselines3`, with the settings that RL Baselines3 Zoo has tuned
for each task, but with constant rates. The halves differ in their seeds.
"""

import functools
import time
from collections.abc import Callable
from typing import NamedTuple

import equinox
import gymnasium
import numpy as np
from stable_baselines3 import PPO
from stable_baselines3.common.env_util import make_vec_env
from stable_baselines3.common.vec_env import VecNormalize

from benchmarks.suites.runner import Outcome, run_suite
from fallline.policy import policy_gradient

SECONDS = 40
TEST_EPISODES = 20

# The number of parallel environments, whether they are normalized, and the options.
PPO_SETTINGS = {
    "CartPole-v1": (
        8,
        False,
        {"n_steps": 32, "batch_size": 256, "gae_lambda": 0.8, "gamma": 0.98, "n_epochs": 20, "learning_rate": 1e-3},
    ),
    "Acrobot-v1": (16, True, {"n_steps": 256, "gae_lambda": 0.94, "n_epochs": 4}),
    "MountainCar-v0": (16, True, {"n_steps": 16, "gae_lambda": 0.98, "n_epochs": 4}),
    "Pendulum-v1": (
        4,
        False,
        {"n_steps": 1024, "gamma": 0.9, "learning_rate": 1e-3, "use_sde": True, "sde_sample_freq": 4},
    ),
    "LunarLander-v3": (
        16,
        False,
        {"n_steps": 1024, "gae_lambda": 0.98, "gamma": 0.999, "n_epochs": 4, "ent_coef": 0.01},
    ),
}

Answer = tuple[Callable[[np.ndarray], np.ndarray], bool]  # the action for an observation, and the tool's success


class Instance(NamedTuple):
    name: str
    seed: int


def run_policy_gradient(instance: Instance, _seed: int) -> Answer:
    deadline = time.process_time() + SECONDS
    environment = gymnasium.make(instance.name)
    run = policy_gradient(environment, key=instance.seed, callback=lambda _: time.process_time() > deadline)
    policy = equinox.filter_jit(run.x)
    if isinstance(environment.action_space, gymnasium.spaces.Discrete):
        return lambda observation: np.asarray(policy(observation)).argmax(), run.success
    return lambda observation: np.asarray(policy(observation)[0]), run.success


def run_ppo(instance: Instance, _seed: int) -> Answer:
    deadline = time.process_time() + SECONDS
    count, normalizes, options = PPO_SETTINGS[instance.name]
    environments = VecNormalize(
        make_vec_env(instance.name, count), training=normalizes, norm_obs=normalizes, norm_reward=normalizes
    )
    model = PPO("MlpPolicy", environments, seed=instance.seed, **options)
    model.learn(10**9, callback=lambda *_: time.process_time() < deadline)
    return lambda observation: model.predict(environments.normalize_obs(observation), deterministic=True)[0][()], True


def judge(instance: Instance, answer: Answer) -> Outcome:
    act, success = answer
    environment = gymnasium.make(instance.name)
    mean_return = 0.0
    for episode in range(TEST_EPISODES):
        observation, _ = environment.reset(seed=1000 + episode)
        has_ended = False
        while not has_ended:
            observation, reward, terminated, truncated, _ = environment.step(act(observation))
            mean_return += float(reward) / TEST_EPISODES
            has_ended = terminated or truncated
    return Outcome(mean_return >= environment.spec.reward_threshold, success, {instance.name: mean_return})


if __name__ == "__main__":
    gymnasium.spec("Pendulum-v1").reward_threshold = -200
    instances = {
        f"{name}, seed {seed}": functools.partial(Instance, name, seed) for name in PPO_SETTINGS for seed in (0, 20)
    }
    run_suite(instances, {"fallline": run_policy_gradient, "PPO": run_ppo}, judge)
