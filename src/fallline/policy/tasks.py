"""Small environments that need no other package."""

from __future__ import annotations

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from numpy.typing import ArrayLike

from ..core.errors import InputError, check_count
from .environment import Environment, Transition
from .markov_game import MarkovGame

__all__ = ["aloha", "coordination_game", "point_mass"]

_MAX_AGENTS = 8  # the coordination game has 8ⁿ transition probabilities
_MAX_BACKLOG = 5  # packets that an Aloha station can hold
_STATION_GRID = (2, 5)


def point_mass() -> Environment:
    """A mass on a line, to be pushed to the origin and held there for 40 steps.

    It starts at rest at p = ±1, with noise of standard deviation 0.1. The observation is tanh of (p, v), and the real
    action a gives the force F = tanh a. Then v ← 0.9 v + 0.3 F, then p ← p + 0.3 v, and the reward is exp(−2p²) − 0.05
    F².
    """
    return Environment(_reset_point_mass, _step_point_mass, actions=(), horizon=40)


def _reset_point_mass(key: Array) -> tuple[Array, Array]:
    side, noise = jax.random.normal(key, (2,))
    state = jnp.array([jnp.sign(side) + 0.1 * noise, 0.0])
    return jnp.tanh(state), state


def _step_point_mass(key: Array, state: Array, action: Array) -> Transition:
    """Take a step of the dynamics that `point_mass` describes. The state is (position, velocity)."""
    force = jnp.tanh(action)
    velocity = 0.9 * state[1] + 0.3 * force
    position = state[0] + 0.3 * velocity
    state = jnp.array([position, velocity])
    reward = jnp.exp(-2 * position**2) - 0.05 * force**2
    return jnp.tanh(state), state, reward, False


def coordination_game(agents: int = 2, graph: str | ArrayLike = "complete") -> MarkovGame:
    """The coordination game of Chen and Zhang (ICML 2023), with a discount of 0.95.

    The state has one bit for each agent. Each agent chooses the action 0 or 1, and its next bit equals that action with
    probability 0.9. A majority of the bits is clear if it leads by more than `agents // 2`. The team's reward is
    - 3 for a clear majority of zeros,
    - 2 for a clear majority of ones,
    - 1 for a narrow majority of ones,
    - 0 otherwise.

    So "all choose 1" is a suboptimal equilibrium: no single agent gains by switching to 0.

    **Raises:** `InputError` for fewer than 2 or more than 8 agents, and for a `graph` that `MarkovGame` rejects.
    """
    check_count("agents", agents, 2)
    agents = int(agents)
    if agents > _MAX_AGENTS:
        # With n agents, the transition table has 2ⁿ states × 2ⁿ joint actions × 2ⁿ next states.
        raise InputError("agents", got=agents, expected=f"at most {_MAX_AGENTS}: the tables grow eightfold with each")

    # Row k lists the agents' bits in state k, and equally their actions in joint action k.
    action_shape = (2,) * agents
    bits = np.indices(action_shape).reshape(agents, -1).T
    zeros_minus_ones = agents - 2 * bits.sum(axis=1)
    has_clear_majority = abs(zeros_minus_ones) > agents // 2
    majority_rewards = np.where(zeros_minus_ones > 0, 3, 2)
    split_rewards = np.where(zeros_minus_ones < 0, 1, 0)
    rewards = np.where(has_clear_majority, majority_rewards, split_rewards)

    # Entry [a, s] is the probability of the next state s after the joint action a. It does not depend on the current
    # state, so all states share this table.
    joint_actions = bits[:, None, :]
    next_states = bits[None, :, :]
    bit_probabilities = np.where(joint_actions == next_states, 0.9, 0.1)
    next_state_probabilities = np.prod(bit_probabilities, axis=-1).astype(jax.dtypes.canonicalize_dtype(float))

    # Give each agent's action an axis of its own, and repeat the table for each current state.
    state_count = len(bits)
    table_of_one_state = next_state_probabilities.reshape(*action_shape, state_count)
    transitions = np.stack([table_of_one_state] * state_count)
    return MarkovGame(transitions, rewards, graph)


def aloha() -> Environment:
    """Ten radio stations on a grid of 2 × 5, each of which waits (0) or sends (1) in each of 20 steps.

    A station observes its own backlog: one packet at first, another with probability 0.6 in each step, five at most.
    The team gets 0.1 for a packet sent while the neighbors are silent, and −10 for each pair of neighbors that send
    together, whose packets stay. Silence earns 0, and no policy earns more than 10. The rules follow the description
    of the task in the literature, and are not checked against its authors' simulator.
    """
    return Environment(_reset_aloha, _step_aloha, actions=2, horizon=20, agents=10)


def _observe_backlogs(packets: Array) -> Float[Array, "stations 1"]:
    return packets.reshape(-1, 1) / _MAX_BACKLOG


def _reset_aloha(key: Array) -> tuple[Array, Array]:
    packets = jnp.ones(_STATION_GRID, jnp.int32)
    return _observe_backlogs(packets), packets


def _step_aloha(key: Array, packets: Array, action: Array) -> Transition:
    """Take a step of `aloha`: deliver the packets of stations whose neighbors are silent, and add new arrivals."""
    is_sending = action.reshape(_STATION_GRID) * (packets > 0)
    padded = jnp.pad(is_sending, ((0, 0), (1, 1)))
    sending_neighbors = is_sending[::-1] + padded[:, 2:] + padded[:, :-2]  # in the other row, to the right and left
    delivered = is_sending * (sending_neighbors == 0)
    collisions = jnp.sum(is_sending * sending_neighbors) // 2

    arrivals = jax.random.bernoulli(key, 0.6, _STATION_GRID)
    packets = jnp.minimum(packets - delivered + arrivals, _MAX_BACKLOG)
    reward = 0.1 * jnp.sum(delivered) - 10 * collisions
    return _observe_backlogs(packets), packets, reward, False
