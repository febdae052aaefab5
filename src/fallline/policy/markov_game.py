"""A tabular cooperative Markov game: its exact return, the best return, and the Nash gap."""

from __future__ import annotations

import math
from collections.abc import Callable
from types import ModuleType
from typing import cast

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats, check_finite
from ..core.errors import InputError, check_fraction
from ..core.objectives.problem import Problem
from ..core.running.setup import as_random_key
from .environment import Environment, Transition
from .learnt_graph import FixedGraph

__all__ = ["MarkovGame"]


class MarkovGame(Problem):
    """Minus the exact discounted return of a team that acts along a fixed graph, from a uniformly random state.

    A point has a table of logits for each agent, with the axes `(states, A₁, …, Aₙ)`; the axis of another agent whom
    it does not see has length 1. `start(key)` makes one. Gradient descent on this problem is the exact Bayesian
    network policy gradient, and any other solver runs on it too. A small gradient does not prove an equilibrium, since
    a softmax is flat wherever it saturates: use `nash_gap`.

    **Arguments:**
    - `transitions`: `(states, A₁, …, Aₙ, states)`, the probability of each next state after a joint action.
    - `rewards`: `(states,)` or `(states, A₁, …, Aₙ)`.
    - `graph`: `"empty"`, `"line"`, `"complete"`, or a matrix `(n, n)` whose entry `[j, i]` is 1 where i sees j.
    - `discount`: in [0, 1).

    **Raises:** `InputError` for a graph with a cycle, a discount of 1, rewards that are NaN, probabilities that do not
    sum to 1, and shapes that do not fit.

    **Source:** Chen and Zhang, ICML 2023.
    """

    transitions: Float[np.ndarray, "states ... states"]
    rewards: Float[np.ndarray, "states ..."]
    graph: FixedGraph
    discount: float

    def __init__(
        self, transitions: ArrayLike, rewards: ArrayLike, graph: str | ArrayLike = "complete", discount: float = 0.95
    ):
        """Check the tables, and store the rewards with an axis for the state and one for each agent's action."""
        check_fraction("discount", discount)

        expected = "probabilities of shape (states, A₁, …, Aₙ, states) that sum to 1 along the last axis"
        probabilities = np.asarray(as_floats("transitions", transitions, expected))
        has_valid_shape = probabilities.ndim >= 3 and probabilities.shape[0] == probabilities.shape[-1]
        if not has_valid_shape or probabilities.min() < 0 or not np.allclose(probabilities.sum(-1), 1):
            raise InputError("transitions", got=trees.describe_array(probabilities), expected=expected)

        full_shape = probabilities.shape[:-1]
        state_shape = full_shape[:1]
        expected = f"numbers of shape {state_shape} or {full_shape}"
        reward_table = np.asarray(as_floats("rewards", rewards, expected))
        if reward_table.shape not in (state_shape, full_shape):
            raise InputError("rewards", got=trees.describe_array(reward_table), expected=expected)

        # A reward that depends on the state alone gets an axis of length 1 for each action, and is repeated along
        # these.
        missing_axes = (1,) * (len(full_shape) - reward_table.ndim)
        padded_rewards = reward_table.reshape(reward_table.shape + missing_axes)
        self.rewards = np.broadcast_to(padded_rewards, full_shape).copy()
        self.transitions = probabilities
        self.graph = FixedGraph(graph, agents=len(full_shape) - 1)
        self.discount = 1.0 * discount  # converts to float; unlike `float`, this accepts a traced number

    @property
    def shapes(self) -> tuple[tuple[int, ...], ...]:
        """The shape of each agent's table of logits."""
        states, *actions = self.rewards.shape
        sees_action_of = np.array(self.graph.edges).T | np.eye(len(actions), dtype=bool)
        return tuple((states, *np.where(is_visible, actions, 1).tolist()) for is_visible in sees_action_of)

    def start(self, key: Array | int) -> tuple[Array, ...]:
        """Draw standard normal logits. `sweep` would take this method for a model; pass `lambda k: game.start(k)`."""
        tables = tuple(jax.ShapeDtypeStruct(shape, self.rewards.dtype) for shape in self.shapes)
        size = sum(table.size for table in tables)
        logits = jax.random.normal(as_random_key(key, "a start"), (size,), self.rewards.dtype)
        return trees.unflatten(np.asarray(logits), tables)

    def check(self, x: PyTree) -> None:
        shapes = tuple(np.shape(table) for table in jax.tree.leaves(x))
        if shapes != self.shapes:
            raise InputError("x", got=f"tables of shapes {shapes}", expected=f"{self.shapes}, as from `start`")
        check_finite("x", x)

    def value(self, x: PyTree) -> Float[Array, ""]:
        joint_policy = math.prod(jax.nn.softmax(logits, axis=1 + agent) for agent, logits in enumerate(x))
        return -jnp.mean(self._solve_state_values(cast(Array, joint_policy), jnp))

    def best_return(self) -> float:
        """Compute the return of the best joint policy, which the complete graph can represent."""

        def best_joint_actions(action_values: np.ndarray) -> np.ndarray:
            by_joint_action = action_values.reshape(len(action_values), -1)
            return _one_hot_argmax(by_joint_action, axis=1).reshape(action_values.shape)

        return self._policy_iteration(best_joint_actions)

    def nash_gap(self, x: PyTree) -> float:
        """Compute the Nash gap: the largest gain in return that one agent can get by changing only its own policy.

        `x` has an array of logits for each agent. Each array has an axis for the state, followed by an axis for each
        agent's action. The gap is 0 at an equilibrium.
        """
        from scipy.special import softmax

        self.check(x)
        policies = [softmax(np.asarray(logits, float), axis=1 + agent) for agent, logits in enumerate(x)]

        best_return = max(self._best_response_return(policies, agent) for agent in range(len(policies)))

        # The joint policy is the elementwise product of the agents' policies, which broadcast against each other.
        joint_policy = np.asarray(math.prod(policies))
        state_values = self._solve_state_values(joint_policy, xp=np)
        current_return = float(state_values.mean())
        return max(0.0, best_return - current_return)

    def _best_response_return(self, policies: list[np.ndarray], agent: int) -> float:
        """Compute the highest return that the team can reach if only this `agent` changes its policy.

        Each policy is an array of probabilities, with an axis for the state and an axis for each agent's action.
        """
        # The elementwise product of the other agents' policies is the probability of their actions.
        other_policies = math.prod(policies[:agent] + policies[agent + 1 :])

        # The agent's policy has the length 1 along the action axes of the agents that it does not see.
        hidden_axes = tuple(axis for axis, size in enumerate(policies[agent].shape) if size == 1)

        def improve(action_values: np.ndarray) -> np.ndarray:
            """Return the joint policy in which the agent is greedy, on average over the actions it cannot see."""
            expected_values = np.sum(other_policies * action_values, hidden_axes, keepdims=True)
            return other_policies * _one_hot_argmax(expected_values, axis=1 + agent)

        return self._policy_iteration(improve)

    def environment(self, horizon: int) -> Environment:
        """Turn the game into a simulator, in which every agent observes the state as a one-hot vector.

        **Raises:** `InputError` unless all agents have the same number of actions.
        """
        _, *actions = self.rewards.shape
        if len(set(actions)) > 1:
            raise InputError(
                "transitions", got=f"{actions} actions", expected="the same number of actions for each agent"
            )
        transitions = jnp.asarray(self.transitions)
        rewards = jnp.asarray(self.rewards)
        reset = Partial(_reset, rewards)
        step = Partial(_step, transitions, rewards)
        return Environment(reset, step, actions[0], horizon, agents=len(actions))

    def _solve_state_values(self, joint_policy: Array | np.ndarray, xp: ModuleType) -> Array:
        """Solve Bellman's equation V = r + γ P V for a joint policy `(states, A₁, …, Aₙ)`. `xp` is NumPy or JAX's."""
        states = len(joint_policy)
        by_joint_action = self.transitions.reshape(states, -1, states)
        markov_chain = xp.einsum("sa,sat->st", joint_policy.reshape(states, -1), by_joint_action)
        mean_rewards = (joint_policy * self.rewards).reshape(states, -1).sum(axis=1)
        return xp.linalg.solve(xp.eye(states, dtype=markov_chain.dtype) - self.discount * markov_chain, mean_rewards)

    def _policy_iteration(self, improve: Callable[[np.ndarray], np.ndarray]) -> float:
        """Alternate between evaluating and improving a joint policy until its return stops rising, and return that.

        `improve` maps action values to one of finitely many joint policies, so the loop ends.
        """
        values = np.zeros(len(self.rewards))
        best_return = -np.inf
        while True:
            action_values = self.rewards + self.discount * self.transitions @ values
            values = np.asarray(self._solve_state_values(improve(action_values), np))
            if not values.mean() > best_return:
                return float(best_return)
            best_return = values.mean()


def _one_hot_argmax(values: np.ndarray, axis: int) -> np.ndarray:
    one_hot = np.zeros(values.shape)
    np.put_along_axis(one_hot, np.argmax(values, axis, keepdims=True), 1, axis)
    return one_hot


def _observe(rewards: Array, state: Array) -> Float[Array, "agents states"]:
    """Give every agent the one-hot code of the state. The shape of `rewards` tells the numbers of states and agents."""
    agents = rewards.ndim - 1
    return jnp.tile(jax.nn.one_hot(state, len(rewards)), (agents, 1))


def _reset(rewards: Array, key: Array) -> tuple[Array, Array]:
    state = jax.random.randint(key, (), 0, len(rewards))
    return _observe(rewards, state), state


def _step(transitions: Array, rewards: Array, key: Array, state: Array, action: Array) -> Transition:
    next_state = jax.random.choice(key, len(rewards), p=transitions[state, *action])
    return _observe(rewards, next_state), next_state, rewards[state, *action], False
