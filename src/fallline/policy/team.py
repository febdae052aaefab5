"""The joint policy of cooperative agents that act in the order of a DAG, and its return as a problem."""

from __future__ import annotations

from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_flag
from ..core.running.setup import as_random_key
from .environment import Environment, EnvironmentLike, as_environment
from .learnt_graph import FIXED_GRAPH_NAMES, Drawn, FixedGraph, LearntGraph, compute_edge_density
from .networks import Network, build_tanh_network
from .rollout import EpisodeProblem, Episodes, roll_out
from .units import Units, measure_observation_scaling

__all__ = ["Notes", "TeamPolicy", "TeamProblem"]

_FORBIDDEN_LOGIT = -1e9  # for an action that is not allowed; −∞ would make the entropy NaN


class Notes(NamedTuple):
    """What is stored with a team's actions: the `graph` acted on, the `allowed` actions, and each agent's log π."""

    graph: Drawn
    allowed: Bool[Array, "... agents actions"]
    log_probabilities: Float[Array, "... agents"]


def _team_sizes(environment: Environment) -> tuple[int, ...]:
    """Return the numbers of agents, of features and of actions. Refuse the environment of a single agent."""
    if environment.agents is None:
        raise InputError(
            "environment", got="one agent", expected="a team: Environment(..., agents=n), or one of JaxMARL"
        )
    return (*environment.observation_shape, cast(int, environment.actions))


class TeamPolicy(eqx.Module):
    """The joint policy of a team: π(a | o) = Π_i π_i(a_i | o_i, observations and actions of the parents of i).

    All agents share one network. `policy(observations, key)` samples the actions `(agents,)` for observations
    `(agents, features)`.

    **Arguments:**
    - `environment`: that of a team; see `as_environment`.
    - `graph`: `"learnt"`, `"empty"` (independent agents), `"line"`, `"complete"`, or a matrix `(agents, agents)` whose
      entry `[j, i]` is 1 where i sees j.
    - `width`: of the hidden layers; `key`: a key or a seed; `standardize`: as for `Policy`.

    **Raises:** `InputError` for a graph with a cycle, of another size or with entries other than 0 and 1.
    """

    observation_network: Network
    message_network: Network
    head: Network  # maps the sum of these embeddings to logits
    graph: FixedGraph | LearntGraph
    sizes: tuple[int, ...] = eqx.field(static=True)
    observation_units: Units | None = eqx.field(static=True)

    def __init__(
        self,
        environment: EnvironmentLike,
        graph: str | ArrayLike = "learnt",
        *,
        width: int = 64,
        key: Array | int = 0,
        standardize: bool = True,
    ):
        """Build the graph, and the randomly initialized networks that all agents share.

        **Arguments:**
        - `graph`: which agents see which other agents' actions. It is "learnt", or a fixed graph by name or as a
          matrix.
        - `width`: the size of the networks' hidden layers and embeddings.
        - `key`: the seed of the initial weights.
        - `standardize`: whether to center and scale the observations.
        """
        environment = as_environment(environment)
        self.sizes = _team_sizes(environment)
        agents, features, actions = self.sizes
        check_flag("standardize", standardize)
        check_count("width", width, 1)
        width = int(width)
        if isinstance(graph, str):
            check_choice("graph", graph, ("learnt", *FIXED_GRAPH_NAMES))
        graph_key, observation_key, message_key, head_key = jax.random.split(as_random_key(key, "a new policy"), 4)

        if isinstance(graph, str) and graph == "learnt":
            # From all observations to two square matrices, which score the agents' order and the edges.
            self.graph = LearntGraph(build_tanh_network(graph_key, (agents * features, width, 2 * agents**2)))
        else:
            self.graph = FixedGraph(graph, agents)

        # An agent embeds its own observation, together with a one-hot code of its index.
        own_input_size = features + agents
        self.observation_network = build_tanh_network(observation_key, (own_input_size, width), gain=1.0)

        # It also embeds a message from each parent: the parent's observation, and a one-hot code of (parent, action).
        message_size = features + agents * actions
        self.message_network = build_tanh_network(message_key, (message_size, width), gain=1.0)

        # The head maps the sum of all embeddings to the logits of the agent's actions.
        self.head = build_tanh_network(head_key, (width, width, actions))

        # This is the center and the scale of each observed feature, or None.
        self.observation_units = measure_observation_scaling(environment) if standardize else None

    def __call__(self, observations: Array, key: Array, allowed: Array | None = None) -> Int[Array, " agents"]:
        actions, _ = self.act(jnp.asarray(observations), allowed, self.noise(key, (), explore=False))
        return actions

    def standardized(self, observations: Array) -> Array:
        """Center and scale the observations, if the policy has measured their units."""
        return observations if self.observation_units is None else self.observation_units(observations)

    def independent(self) -> TeamPolicy:
        """Return the same policy without any edge, so that each agent needs its own observation only."""
        return eqx.tree_at(lambda policy: policy.graph, self, FixedGraph("empty", self.sizes[0]))

    def noise(self, key: Array, shape: tuple[int, ...], explore: bool) -> tuple[Array, Array]:
        """Draw Gumbel noise for the actions and for the graphs. That of the graphs is 0 unless `explore` is set."""
        agents, _, actions = self.sizes
        dtype = trees.real_dtype(self)
        graph_key, action_key = jax.random.split(key)

        graph_shape = (*shape, self.graph.noise_layers, agents, agents)
        graph_noise = jax.random.gumbel(graph_key, graph_shape, dtype) if explore else jnp.zeros(graph_shape, dtype)
        action_noise = jax.random.gumbel(action_key, (*shape, agents, actions), dtype)
        return action_noise, graph_noise

    def act(self, observations: Array, allowed: Array | None, noise: tuple[Array, Array]) -> tuple[Array, Notes]:
        """Sample a graph, and let the agents act in its order. Return the actions, and what training needs of them.

        After an agent has acted it sends a message, an embedding of its observation and action, to its children.
        `allowed` masks each agent's actions, or is None. `noise` is the pair of Gumbel noises for the actions and for
        the graph.
        """
        action_noise, graph_noise = noise
        observations = self.standardized(observations)
        graph = self.graph.draw(observations, graph_noise)
        embeddings = self._embed_observations(observations)
        mask = jnp.ones(action_noise.shape, bool) if allowed is None else jnp.asarray(allowed, bool)
        adjacency = graph.adjacency

        def take_turn(messages: Array, agent: Array) -> tuple[Array, tuple[Array, Array]]:
            """Let one agent act on its own embedding plus its parents' messages, and store its own message."""
            features = embeddings[agent] + adjacency[:, agent] @ messages
            log_policy = self._log_policy(features, mask[agent])
            action = jnp.argmax(log_policy + action_noise[agent]).astype(jnp.int32)  # the Gumbel-max trick
            messages = messages.at[agent].set(self._embed_message(agent, observations[agent], action))
            return messages, (action, log_policy[action])

        # The scan's results come in the order of the turns, and are sorted back by agent.
        _, (actions, log_probabilities) = jax.lax.scan(take_turn, jnp.zeros_like(embeddings), graph.order)
        turn_of_agent = jnp.argsort(graph.order)
        return actions[turn_of_agent], Notes(graph, mask, log_probabilities[turn_of_agent])

    def replay(
        self, observations: Array, actions: Array, notes: Notes
    ) -> tuple[Float[Array, "agents actions"], Array | None]:
        """Compute each agent's log π of every action, given the stored graph and what its parents did.

        Also return the logits of the graph's edges, or None for a fixed graph.
        """
        observations = self.standardized(observations)
        adjacency, edge_logits = self.graph.replay(observations, notes.graph)
        messages = self._embed_message(jnp.arange(len(actions)), observations, actions)
        features = self._embed_observations(observations) + adjacency.T @ messages
        return self._log_policy(features, notes.allowed), edge_logits

    def _embed_observations(self, observations: Array) -> Array:
        agent_codes = jnp.eye(len(observations), dtype=bool)
        return self.observation_network(jnp.hstack([observations, agent_codes]))

    def _embed_message(self, agent: Array, observation: Array, action: Array) -> Array:
        agents, _, actions = self.sizes
        agent_and_action = jax.nn.one_hot(agent * actions + action, agents * actions, dtype=bool)
        return self.message_network(jnp.concatenate([observation, agent_and_action], axis=-1))

    def _log_policy(self, features: Array, allowed: Array) -> Array:
        logits = self.head(jnp.tanh(features))
        return jax.nn.log_softmax(jnp.where(allowed, logits, _FORBIDDEN_LOGIT))


class TeamProblem(EpisodeProblem):
    """The return of a `TeamPolicy`, as a problem for `minimize` and `sweep`.

    Arguments, metrics and counts are those of `PolicyProblem`. One more metric, `density`, is the fraction of the
    possible edges that the team used, from 0 for independent agents to 1. Graphs are measured without their noise.

    **Raises:** `InputError` for a discount outside [0, 1), and for the environment of a single agent.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "team_episodes"})
    measures: ClassVar[tuple[str, ...]] = (*EpisodeProblem.measures, "density")

    def __init__(self, environment: EnvironmentLike, discount: float = 0.99, *, evaluations: int = 32):
        super().__init__(environment, discount, evaluations)
        _team_sizes(self.environment)  # refuses a single agent

    def check_policy(self, policy: PyTree) -> None:
        """Refuse anything but a `TeamPolicy` for this environment's numbers of agents, features and actions."""
        sizes = _team_sizes(self.environment)
        expected = f"a TeamPolicy for (agents, features, actions) = {sizes}"
        if not isinstance(policy, TeamPolicy):
            raise InputError("policy", got=type(policy).__name__, expected=expected)
        if policy.sizes != sizes:
            raise InputError("policy", got=policy.sizes, expected=expected)

    def episodes(self, x: PyTree, key: Array, count: int, explore: bool = False) -> Episodes:
        """Play `count` episodes with the team's policy `x`. With `explore`, a learned graph is sampled with noise."""
        environment = self.environment
        policy_key, environment_key = jax.random.split(key)

        def act(observations: Array, state: PyTree, noise: tuple[Array, Array]) -> tuple[Array, Notes]:
            allowed = None if environment.allowed is None else environment.allowed(state)
            return x.act(observations, allowed, noise)

        noise = x.noise(policy_key, (environment.horizon, count), explore)
        return roll_out(environment, act, noise, environment_key)

    def judge(self, episodes: Episodes) -> dict[str, Array]:
        mean_density = jnp.mean(compute_edge_density(episodes.notes.graph.adjacency), where=episodes.alive)
        return {**super().judge(episodes), "density": mean_density}
