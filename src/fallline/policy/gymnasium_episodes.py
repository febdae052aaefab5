"""A Gymnasium environment as two pure functions, called back from compiled code.

The state of an episode is its seed and its actions so far, which determine it. Copies of the environment run on the
host. An episode for which no copy is waiting is played again from its seed.
"""

from __future__ import annotations

import copy
import itertools
import math
import pickle
import threading
from typing import NamedTuple, SupportsFloat, cast

import jax
import jax.numpy as jnp
import numpy as np
from gymnasium import Env, spaces
from gymnasium.utils import EzPickle
from jax.experimental.buffer_callback import buffer_callback
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..core.errors import InputError, summarize_error
from ..core.objectives.host_calls import recording_callback_error

__all__ = ["GymnasiumEpisodes"]

_PROBE_STEPS = 5  # a few steps expose a wrapper that carries statistics from one episode to the next

# The host returns a step as one float32 vector: the flat observation, then the reward, then 1 if the episode is done.
StepRecord = Float[np.ndarray, " observation+2"]
_OBSERVATION_SLICE = slice(None, -2)
_REWARD_INDEX = -2
_DONE_INDEX = -1


class _Episode(NamedTuple):
    """The state of an episode. `actions` has a row for each step up to the horizon; the first `steps` were taken."""

    seed: Array
    steps: Array
    actions: Array
    has_ended: Array


def _copy_environment(env: Env) -> Env:
    """Copy an environment with its wrappers, and with the settings that were made after its construction."""
    original = env.unwrapped
    if not isinstance(original, EzPickle):
        return copy.deepcopy(env)

    # Such a copy is built anew from the constructor's arguments, since a simulator like Box2D cannot be copied.
    copies: dict[int, object] = {}
    duplicate = copy.deepcopy(original, copies)
    for name, value in vars(original).items():
        num_complete = len(copies)
        try:
            vars(duplicate)[name] = copy.deepcopy(value, copies)
        except TypeError, pickle.PicklingError:  # The new simulator stays, and the incomplete copies are forgotten.
            for key in list(copies)[num_complete:]:
                del copies[key]
    return copy.deepcopy(env, copies)


class GymnasiumEpisodes:
    """The `reset` and `step` of an `Environment`. The user's environment itself is never stepped, only its copies.

    **Raises:** `InputError` for actions other than `Discrete` and `Box`, and for an environment that cannot be copied
    or whose episodes do not follow from seed and actions.
    """

    def __init__(self, env: Env, horizon: int):
        """Copy the environment, and check that an episode is determined by its seed and its actions."""
        space = env.action_space
        if not isinstance(space, spaces.Discrete | spaces.Box):
            raise InputError("environment", got=f"actions in a {type(space).__name__}", expected="a Discrete or a Box")
        try:
            self._template = _copy_environment(env)
            self._record_size = spaces.flatdim(env.observation_space) + 2  # with the reward and the flag `done`
        except Exception as error:
            expected = "one that `copy.deepcopy` can copy, with observations of a fixed size"
            raise InputError(
                "environment", got=f"{env}, which fails with {summarize_error(error)}", expected=expected
            ) from error

        # As in `Environment`, `actions` is the number of discrete actions, or the shape of a continuous action.
        self.actions = int(space.n) if isinstance(space, spaces.Discrete) else space.shape
        self._action_space = space
        self._action_size = math.prod(space.shape or ())
        self._has_box_observations = isinstance(env.observation_space, spaces.Box)
        self._horizon = horizon

        # A copy in the middle of an episode is stored under the key (seed, actions so far). Idle copies are reused.
        self._paused_copies: dict[tuple[int, bytes], Env] = {}
        self._idle_copies: list[Env] = []
        self._max_paused = 0  # the capacity of `_paused_copies`, which grows with the batch size
        self._lock = threading.Lock()

        # Play the same short episode twice on one copy, which exposes state that survives a reset.
        probe = self._play_determinism_probe()
        if not np.array_equal(probe, self._play_determinism_probe(), equal_nan=True):
            # A common cause is a wrapper that normalizes the observations by running statistics. The message says that
            # such a wrapper is not needed.
            expected = "one whose episodes follow from seed and actions; `Policy` standardizes observations itself"
            raise InputError(
                "environment", got=f"{env}, in which the same episode differs when repeated", expected=expected
            )

        # A checkpoint recognizes an object by its `__wrapped__`, if it has one. Give it a description that stays the
        # same across runs, unlike the mutable copies above.
        self.__wrapped__ = str(env), horizon, probe

    def reset(self, key: Array) -> tuple[Array, _Episode]:
        """Begin an episode with a random seed. Return its first observation and its state."""
        episode = _Episode(
            seed=jax.random.randint(key, (), 0, 2**31 - 1, jnp.int32),
            steps=jnp.int32(0),
            actions=jnp.zeros((self._horizon, self._action_size), jnp.float32),
            has_ended=jnp.bool_(False),
        )
        observation, _, _ = self._call_host(episode)
        return observation, episode

    def step(self, key: Array, state: _Episode, action: Array) -> tuple[Array, _Episode, Array, Array]:
        """Append an action to the episode. Return the observation, the new state, the reward, and `done`."""
        episode = _Episode(
            seed=state.seed,
            steps=state.steps + 1,
            actions=state.actions.at[state.steps].set(jnp.ravel(action).astype(jnp.float32), mode="drop"),
            has_ended=state.has_ended | (state.steps >= self._horizon),
        )
        observation, reward, done = self._call_host(episode)
        return observation, episode._replace(has_ended=done), reward, done

    def _call_host(self, episode: _Episode) -> tuple[Array, Array, Array]:
        """From compiled code, fetch the observation, the reward and `done` after the episode's last action."""
        record_type = jax.ShapeDtypeStruct((self._record_size,), jnp.float32)
        if jax.default_backend() == "cpu":  # it shares the buffers, and takes a tenth of the time of `pure_callback`
            record = buffer_callback(self, record_type, vmap_method="broadcast_all")(*episode)
        else:
            record = jax.pure_callback(self._play_batch, record_type, *episode, vmap_method="broadcast_all")
        return record[_OBSERVATION_SLICE], record[_REWARD_INDEX], record[_DONE_INDEX] > 0

    def __call__(self, context: object, out: ArrayLike, *arrays: ArrayLike) -> None:
        """Serve as the callback of `buffer_callback`, which expects the result in `out`."""
        np.asarray(out)[...] = self._play_batch(*arrays)

    def _play_batch(self, *episode_fields: ArrayLike) -> np.ndarray:
        """For each episode of a batch, return the record (observation, reward, done) after its last action.

        `episode_fields` is (seeds, numbers of steps, actions so far, flags of ended episodes), all with the batch's
        leading axes. Each record is one float32 vector.

        This runs on the host. Between calls, each episode's copy of the environment is kept as a paused copy, so that
        only the last action needs to be played. Without such a copy, the episode is replayed from its seed.
        """
        seeds, steps, actions, has_ended = map(np.asarray, episode_fields)
        records = np.zeros((*seeds.shape, self._record_size), np.float32)
        records[..., _DONE_INDEX] = 1  # ended episodes are skipped below, and keep this flag
        records_by_history = {}  # identical episodes in the batch are played once

        with self._lock, recording_callback_error():
            for index in itertools.product(*map(range, seeds.shape)):
                if has_ended[index]:
                    continue
                seed = int(seeds[index])
                actions_taken = actions[index][: steps[index]]
                history = (seed, actions_taken.tobytes())
                if history not in records_by_history:
                    records_by_history[history] = self._play_last_action(seed, actions_taken)
                records[index] = records_by_history[history]

            # Keep paused copies for at most two batches. Older ones belong to abandoned episodes. Move them to the idle
            # copies, which new episodes reuse.
            self._max_paused = max(self._max_paused, 2 * seeds.size)
            while len(self._paused_copies) > self._max_paused:
                oldest = next(iter(self._paused_copies))
                self._idle_copies.append(self._paused_copies.pop(oldest))
        return records

    def _play_last_action(self, seed: int, actions: np.ndarray) -> StepRecord:
        """Return the record (observation, reward, done) after the last of an episode's `actions`.

        Paused copies of the environment are filed under their seed and their actions so far. If one is paused before
        the last action, it takes that action. Otherwise the whole episode is replayed from its seed.
        """
        env = None
        if len(actions) > 0:
            env = self._paused_copies.pop((seed, actions[:-1].tobytes()), None)

        if env is not None:
            record = self._take_action(env, actions[-1])
        else:
            env = self._idle_copies.pop() if self._idle_copies else _copy_environment(self._template)
            record = self._replay_episode(env, seed, actions)[-1]

        if record[_DONE_INDEX] or len(actions) == self._horizon:
            self._idle_copies.append(env)
        else:
            self._paused_copies[seed, actions.tobytes()] = env
        return record

    def _replay_episode(self, env: Env, seed: int, actions: np.ndarray) -> list[StepRecord]:
        """Reset `env` with the seed, and take the actions until the episode ends. Return all records."""
        observation, _ = env.reset(seed=seed)
        records = [self._pack_step_record(env, observation, reward=0.0, done=False)]
        for action in actions:
            if records[-1][_DONE_INDEX]:
                break
            records.append(self._take_action(env, action))
        return records

    def _take_action(self, env: Env, flat_action: np.ndarray) -> StepRecord:
        """Convert an action to the environment's space, clipped to its bounds, and take it."""
        space = self._action_space
        if isinstance(space, spaces.Discrete):
            action = int(space.start) + int(flat_action[0])
        else:
            action = np.clip(flat_action.reshape(space.shape), space.low, space.high).astype(space.dtype)
        observation, reward, terminated, truncated, _ = env.step(action)
        return self._pack_step_record(env, observation, reward, done=terminated or truncated)

    def _pack_step_record(self, env: Env, observation: PyTree, reward: SupportsFloat, done: bool) -> StepRecord:
        """Write the outcome of a step into one vector."""
        record = np.empty(self._record_size, np.float32)
        if self._has_box_observations:
            record[_OBSERVATION_SLICE] = np.ravel(observation)
        else:
            record[_OBSERVATION_SLICE] = cast(np.ndarray, spaces.flatten(env.observation_space, observation))
        record[_REWARD_INDEX:_DONE_INDEX] = reward  # a slice also accepts a reward that is an array of one entry
        record[_DONE_INDEX] = done
        return record

    def _play_determinism_probe(self) -> np.ndarray:
        """Play a few steps from a fixed seed. Every call uses the same copy, so that hidden state would show."""
        if not self._idle_copies:
            self._idle_copies.append(_copy_environment(self._template))
        actions = np.zeros((_PROBE_STEPS, self._action_size), np.float32)
        return np.stack(self._replay_episode(self._idle_copies[0], 0, actions))
