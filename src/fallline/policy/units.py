"""The units of an environment's observations and rewards, measured in episodes with random actions."""

from __future__ import annotations

import dataclasses
import math

import jax
import jax.core
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.compilation.compiling import jit_run_once
from ..core.errors import is_traced
from ..parts.scaling import column_scales
from .environment import Environment
from .rollout import roll_out

__all__ = ["Units", "has_rare_reward", "measure_flat_reward", "measure_observation_scaling", "measure_reward_offset"]

# So many random episodes, of at most so many steps, tell the order of magnitude.
_NUM_PROBE_EPISODES = 32
_MAX_PROBE_STEPS = 500
_ACTION_DEVIATION = 0.5  # of random continuous actions, as for a new `Policy`

# Observations are left as they are if every feature has a range near 1 and a center near 0.
_MIN_RANGE = 0.1
_MAX_RANGE = 10.0
_MAX_CENTER = 3.0

# a feature that reaches further, such as a rare entry of a one-hot code, gets a larger scale
_MAX_STANDARDIZED_VALUE = 5.0
_MAX_SCALE_WIDENING = 5.0  # the largest factor by which such a scale may exceed the usual one
_MAX_REWARD_OFFSET = 10.0  # standard deviations; a larger mean hides how the rewards vary
_MIN_FLAT_FRACTION = 0.75  # of the random episodes; the others are then too rare to guide steps of one episode


@dataclasses.dataclass(frozen=True)
class Units:
    """A center and a scale for each feature along the last axis. They are not arrays, so training leaves them alone."""

    center: tuple[float, ...]
    scale: tuple[float, ...]

    def __call__(self, observations: Array) -> Array:
        """Standardize the observations."""
        dtype = jnp.result_type(observations, 1.0)
        return (observations - jnp.asarray(self.center, dtype)) / jnp.asarray(self.scale, dtype)


def measure_observation_scaling(environment: Environment) -> Units | None:
    """Measure a center and a scale for each observed feature, in episodes with random actions.

    Return None if the features need no standardization, or if they cannot be measured.
    """
    if is_traced(environment):
        return None
    samples = _sample_features(environment)
    if samples.size == 0:
        return None

    statistics = column_scales(samples)
    extreme_distances = np.max(np.abs(samples - statistics.center), axis=0)
    has_moderate_range = (extreme_distances >= _MIN_RANGE) & (extreme_distances <= _MAX_RANGE)
    is_well_scaled = statistics.constant | has_moderate_range
    is_centered = np.abs(statistics.center) <= _MAX_CENTER
    if is_well_scaled.all() and is_centered.all():
        return None

    # Widen the scale of a feature with rare extremes, so that the standardized extremes stay moderate. The scale is
    # never narrowed.
    scale_for_extremes = extreme_distances / _MAX_STANDARDIZED_VALUE
    widest_scale = _MAX_SCALE_WIDENING * statistics.scale
    scale = np.clip(scale_for_extremes, statistics.scale, widest_scale)
    return Units(center=tuple(statistics.center.tolist()), scale=tuple(scale.tolist()))


def _sample_features(environment: Environment) -> np.ndarray:
    """Play episodes with random actions, and return the finite observations as the rows of a matrix.

    A row is a flattened observation, or in a team the observation of one agent.
    """
    with jax.core.eval_context():  # a policy may be made inside `jit` or `vmap`
        observations, _, alive = map(np.asarray, _play_random_episodes(environment))

    live_observations = observations[alive].astype(np.float64)
    feature_count = live_observations.shape[-1] if environment.agents else math.prod(live_observations.shape[1:])
    rows = live_observations.reshape(-1, feature_count)
    return rows[np.isfinite(rows).all(axis=1)]


def measure_reward_offset(environment: Environment) -> float | None:
    """Return the mean reward of random actions if it is so large that it should be subtracted, and otherwise None.

    It is never subtracted if an episode ends early, since a constant reward then is a bonus for survival.
    """
    if is_traced(environment):
        return None
    with jax.core.eval_context():
        _, rewards, alive = map(np.asarray, _play_random_episodes(environment))
    if not (alive.all() and np.isfinite(rewards).all()):
        return None

    mean = float(rewards.mean(dtype=np.float64))
    deviation = float(rewards.std(dtype=np.float64))
    hides_variation = deviation > 0 and abs(mean) > _MAX_REWARD_OFFSET * deviation
    return mean if hides_variation else None


def measure_flat_reward(environment: Environment) -> float | None:
    """Return the reward of every step if random actions seldom reach a goal before the time limit, and else None."""
    if is_traced(environment):
        return None
    with jax.core.eval_context():
        _, rewards, alive = map(np.asarray, _play_random_episodes(environment))
    lowest = float(rewards.min())
    is_flat = np.all(alive & (rewards == lowest), axis=0)

    # A positive reward is a bonus for survival, so that these episodes are the best ones.
    return lowest if lowest <= 0 and is_flat.mean() >= _MIN_FLAT_FRACTION else None


def has_rare_reward(environment: Environment) -> bool:
    """Return whether most episodes with random actions earn nothing at all, however they end."""
    if is_traced(environment):
        return False
    with jax.core.eval_context():
        _, rewards, _ = map(np.asarray, _play_random_episodes(environment))
    return bool(np.all(rewards == 0, axis=0).mean() >= _MIN_FLAT_FRACTION)


@jit_run_once
def _play_random_episodes(environment: Environment) -> tuple[Array, Array, Array]:
    """Play episodes with random actions.

    Return the observations, the rewards, and a mask of the time steps at which each episode was still running.
    """
    action_key, environment_key = jax.random.split(jax.random.key(0))
    steps = min(environment.horizon, _MAX_PROBE_STEPS)

    noise_shape = (steps, _NUM_PROBE_EPISODES, *environment.action_like(float).shape)

    # For discrete actions, `actions` is their number. Each possible action gets its own random score.
    if isinstance(environment.actions, int):
        noise_shape = (*noise_shape, environment.actions)
    noise = _ACTION_DEVIATION * jax.random.normal(action_key, noise_shape)

    def act(observation: Array, state: PyTree, noise: Array) -> tuple[Array, None]:
        """Choose an action from this step's noise, and return it with no auxiliary output (None).

        A continuous action is the noise itself. A discrete action is the allowed one with the largest noise.
        """
        if not environment.is_discrete:
            return noise, None
        allowed = True if environment.allowed is None else jnp.asarray(environment.allowed(state), bool)
        return jnp.argmax(jnp.where(allowed, noise, -jnp.inf), axis=-1).astype(jnp.int32), None

    episodes = roll_out(environment, act, noise, environment_key)
    return episodes.observations, episodes.rewards, episodes.alive
