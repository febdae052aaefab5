"""Cooperative multi-agent learning: each agent sees the actions of its parents in a DAG, which is learned too.

It trains only its own `TeamPolicy`, with discrete actions. Unlike the paper, it adds no graph to your own actors.

    π(a | s) = Π_i π_i(a_i | s, a_j for the parents j of i)

Without edges these are independent agents; a complete graph can represent any joint policy. For a tabular game,
`MarkovGame` has the exact return and its gradient under any fixed graph. In a simulator, PPO trains the policy and the
network that samples a graph for each observation. With the ratio r_i of agent i's probability now to that when it
acted, and the team's normalized advantage A, it minimizes the mean of

    −min(r_i A, clip(r_i, 0.8, 1.2) A) − β entropy(π_i) + (V − target)²/2,    plus α |density − ρ_t|

The last term anneals the graph: ρ_t falls from 1 to 0 in 40 stages, so that the agents end up independent.

| paper | here |
|---|---|
| G | `graph` |
| α | `sparsity` |
| the step at which ρ_t reaches 0 | `anneal` |
| β | `entropy` |

Source: D. Chen and Q. Zhang, *Context-Aware Bayesian Network Actor-Critic Methods for Cooperative Multi-Agent
Reinforcement Learning*, ICML 2023: the tabular policy gradient, and the practical method on top of MAPPO.

Guarantee: for tabular softmax policies, a fixed graph and small enough steps, the exact gradient converges to a Nash
equilibrium, which need not be the best joint policy. There is none for PPO or for a learned graph.

Departures: each graph is stored with the actions taken on it, and PPO's ratios use that graph; the authors' code
samples another at the update. The networks have no memory, and an agent adds up its parents' messages. Episodes are
played to their end, where the value is 0, and the critic sees all observations and the time. Minibatches are drawn with
replacement. The temperature of the graph's sampler is 1. |density − ρ_t| is replaced by the cross-entropy of
the edges with "closed" while the graph is too dense, and with "open" while it is too sparse. Each edge is pushed the
same way as in the paper, but the push does not vanish for one that has become almost sure, which otherwise stays open.

Use it where agents must agree on one of several good joint actions. Try `graph="empty"` too: it is cheaper, and a graph
does not always help. A learned graph depends on the observations of all agents, so they need each other's at run time,
until `policy.independent()` takes it away.
"""

from __future__ import annotations

import math
from typing import ClassVar, NamedTuple, Unpack

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.arrays.memory import is_oversized_batch, limit_batch_size
from ..core.errors import InputError, check_count, check_nonnegative, check_positive
from ..core.objectives.problem import Problem
from ..core.running.options import StopOptions
from ..parts._ignored import differs_from_default, warn_of_ignored_options
from .baseline import compute_gae_advantages
from .environment import EnvironmentLike
from .learnt_graph import LearntGraph
from .networks import Network, build_tanh_network
from .rollout import Episodes, EpisodeSolver
from .team import TeamPolicy, TeamProblem
from .training import Training, train_policy

__all__ = ["bayesian_network_actor_critic", "team_ppo"]

# These settings are MAPPO's.
_CLIP_RANGE = 0.2
_GAE_LAMBDA = 0.95
_MAX_GRADIENT_NORM = 10.0
_ADAM_EPSILON = 1e-5
_CRITIC_WIDTH = 64

_ANNEALING_STAGES = 40  # the target density falls in so many equal steps
_RETURN_WINDOW = 10  # steps over which the scale of the returns is averaged, so that the critic's targets drift slowly
_DEFAULT_SPARSITY = 0.1


class TeamState(State):
    """A `State` with the `critic`, and with Adam's state.

    `return_statistics` is the running mean and standard deviation of the returns. The critic predicts returns
    standardized by them.
    """

    critic: Network
    optimizer_state: optax.OptState
    return_statistics: Float[Array, " 2"]
    steps: Array


class _PPOSamples(NamedTuple):
    """The training data of PPO. The advantages and the critic's targets are standardized."""

    episodes: Episodes
    critic_inputs: Array
    advantages: Array
    critic_targets: Array


class TeamPPO(EpisodeSolver):
    """The solver that `team_ppo` builds and describes."""

    needs: ClassVar[frozenset[str]] = frozenset({"team_episodes"})

    step_size: float
    entropy_weight: float
    annealing_steps: int | None
    sparsity_weight: float
    minibatch_count: int = eqx.field(static=True)
    batch_size: int = eqx.field(static=True)

    def check(self, problem: Problem, x: PyTree) -> None:
        super().check(problem, x)
        if self.annealing_steps is not None and not isinstance(x.graph, LearntGraph):
            raise InputError(
                "anneal",
                got=self.annealing_steps,
                expected="None with a fixed graph: only a learned one can be annealed",
            )

    def _make_optimizer(self) -> optax.GradientTransformation:
        adam = optax.adam(self.step_size, eps=_ADAM_EPSILON)
        return optax.flatten(optax.chain(optax.clip_by_global_norm(_MAX_GRADIENT_NORM), adam))

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> TeamState:
        """Build a random critic, and one optimizer state for both the policy `x` and the critic."""
        assert isinstance(problem, TeamProblem) and key is not None
        dtype = trees.real_dtype(x)
        input_size = math.prod(problem.environment.observation_shape) + 1  # all observations, and the time
        critic = build_tanh_network(key, (input_size, _CRITIC_WIDTH, _CRITIC_WIDTH, 1), dtype=dtype)

        models: PyTree = (x, critic)
        common_fields = self.make_initial_state_fields(x)
        optimizer_state = self._make_optimizer().init(models)

        # The running mean and standard deviation of the returns standardize the critic's targets. Both start at 0, and
        # the first batch replaces them.
        initial_return_statistics = jnp.zeros(2, dtype)
        return TeamState(
            **common_fields,
            critic=critic,
            optimizer_state=optimizer_state,
            return_statistics=initial_return_statistics,
            steps=jnp.zeros((), jnp.int32),
        )

    def step(self, problem: Problem, state: TeamState, *, key: Array | None) -> TeamState:
        """Play a batch of episodes, and update the policy and the critic on random minibatches of their time steps."""
        assert isinstance(problem, TeamProblem) and key is not None
        episode_count = self.episodes
        episode_key, batch_key = jax.random.split(key)
        played_episodes = problem.episodes(state.x, episode_key, episode_count, explore=True)
        samples, return_statistics = _prepare_samples(problem, state, played_episodes)

        def update(carry: PyTree, flat_indices: Array) -> tuple[PyTree, None]:
            """Take one Adam update on the samples with these indices into the flattened axes (time, episode)."""
            models, optimizer_state = carry
            times = flat_indices // episode_count
            episode_indices = flat_indices % episode_count
            batch = jax.tree.map(lambda leaf: leaf[times, episode_indices], samples)
            transitions, critic_inputs, advantages, critic_targets = batch
            gradient = jax.grad(self.loss)(models, transitions, critic_inputs, advantages, critic_targets, state.steps)
            model_changes, optimizer_state = self._make_optimizer().update(gradient, optimizer_state)
            return (optax.apply_updates(models, model_changes), optimizer_state), None

        # Draw uniformly, with replacement, from the time steps before each episode's end.
        alive = played_episodes.alive
        probabilities = alive.ravel() / alive.sum()
        batch_size = limit_batch_size(self.batch_size, alive.size)
        minibatches = jax.random.choice(batch_key, alive.size, (self.minibatch_count, batch_size), p=probabilities)

        old_models = (state.x, state.critic)
        (models, optimizer_state), _ = jax.lax.scan(update, (old_models, state.optimizer_state), minibatches)

        policy, critic = models
        common_fields = self.make_next_state_fields(problem, state, policy, played_episodes)
        return TeamState(
            **common_fields,
            critic=critic,
            optimizer_state=optimizer_state,
            return_statistics=return_statistics,
            steps=state.steps + 1,
        )

    def loss(
        self,
        models: tuple[TeamPolicy, Network],
        batch: Episodes,
        critic_inputs: Array,
        team_advantages: Array,
        critic_targets: Array,
        steps: Array,
    ) -> Array:
        """Compute PPO's loss of the policy and the critic on a minibatch, with an optional penalty on the graph.

        The graph says which agents see which other agents' actions. The penalty steers the density of its edges toward
        a target. That target falls in stages from 1 to 0 during the first `annealing_steps` solver steps. `steps` is
        the number of solver steps taken so far.
        """
        policy, critic = models
        recorded = batch.notes  # the sampled graph and the log-probabilities at the time when the agents acted

        # Recompute each agent's log-probabilities, with the shape (batch, agents, actions), and pick those of its
        # action.
        log_policies, edge_logits = jax.vmap(policy.replay)(batch.observations, batch.actions, recorded)
        log_probabilities = jnp.take_along_axis(log_policies, batch.actions[..., None], axis=-1)[..., 0]

        # Each agent has its own probability ratio, and all share the team's advantage.
        ratios = jnp.exp(log_probabilities - recorded.log_probabilities)
        advantage = team_advantages[:, None]
        clipped_ratios = jnp.clip(ratios, 1 - _CLIP_RANGE, 1 + _CLIP_RANGE)
        surrogate = jnp.minimum(ratios * advantage, clipped_ratios * advantage)
        entropy = -jnp.sum(jnp.exp(log_policies) * log_policies, axis=-1)

        critic_loss = jnp.mean((critic(critic_inputs)[:, 0] - critic_targets) ** 2) / 2
        loss = critic_loss - jnp.mean(surrogate + self.entropy_weight * entropy)
        if self.annealing_steps is None:
            return loss

        # If the graph is too sparse, the cross-entropy raises every edge's probability. Otherwise it lowers them all.
        assert edge_logits is not None
        stage = _ANNEALING_STAGES * steps // self.annealing_steps
        target_density = jnp.maximum(1 - stage / _ANNEALING_STAGES, 0)
        is_too_sparse = jnp.mean(jax.nn.sigmoid(edge_logits)) < target_density
        cross_entropy = jax.nn.softplus(jnp.where(is_too_sparse, -edge_logits, edge_logits))
        return loss + self.sparsity_weight * jnp.mean(cross_entropy)


def _prepare_samples(problem: TeamProblem, state: TeamState, episodes: Episodes) -> tuple[_PPOSamples, Array]:
    """Compute the advantages and the critic's targets for new episodes, by generalized advantage estimation.

    The critic predicts standardized returns. The standardization uses a running mean and standard deviation.

    Return the training samples, and the updated mean and standard deviation.
    """
    alive = episodes.alive
    rewards = episodes.rewards
    critic_inputs = _build_critic_inputs(episodes, state.x)

    # All rewards may contain a large constant offset. The return of that offset is known, so the critic predicts only
    # the rest of the return.
    offset_return = problem.baseline(episodes)

    # With values of 0 and λ = 1, the advantages are the plain discounted returns.
    full_returns = compute_gae_advantages(rewards, jnp.zeros_like(rewards), problem.discount, gae_lambda=1.0)
    returns_without_offset = full_returns - offset_return

    # The running statistics are a plain mean at first, and later an exponential mean.
    window = jnp.minimum(state.steps + 1, _RETURN_WINDOW)
    batch_statistics = _mean_and_deviation(returns_without_offset, alive)
    return_statistics = state.return_statistics + (batch_statistics - state.return_statistics) / window

    mean, deviation = return_statistics
    values_without_offset = alive * (mean + deviation * state.critic(critic_inputs)[..., 0])

    # GAE sees the raw rewards, so give it values that include the offset too. The offset then cancels in the
    # advantages.
    advantages = compute_gae_advantages(rewards, offset_return + values_without_offset, problem.discount, _GAE_LAMBDA)
    samples = _PPOSamples(
        episodes=episodes,
        critic_inputs=critic_inputs,
        advantages=_standardize(advantages, _mean_and_deviation(advantages, alive)),
        critic_targets=_standardize(
            values_without_offset + advantages, return_statistics
        ),  # without the offset, like the values
    )
    return samples, return_statistics


def _build_critic_inputs(episodes: Episodes, policy: TeamPolicy) -> Float[Array, "horizon episodes inputs"]:
    """Join the standardized observations of all agents, and the time scaled to [−1, 1]."""
    horizon, count = episodes.alive.shape
    observations = policy.standardized(episodes.observations).reshape(horizon, count, -1)
    time = jnp.linspace(-1, 1, horizon, dtype=episodes.rewards.dtype)
    return jnp.dstack([observations, jnp.broadcast_to(time[:, None], (horizon, count))])


def _mean_and_deviation(values: Array, mask: Array) -> Float[Array, " 2"]:
    return jnp.stack([jnp.mean(values, where=mask), jnp.std(values, where=mask)])


def _standardize(values: Array, statistics: Float[Array, " 2"]) -> Array:
    mean, deviation = statistics
    return (values - mean) / jnp.where(deviation == 0, 1, deviation)


def team_ppo(
    step_size: float = 2e-3,
    *,
    episodes: int = 16,
    updates: int = 8,
    batch_size: int = 128,
    entropy: float = 0.01,
    anneal: int | None = None,
    sparsity: float = _DEFAULT_SPARSITY,
) -> TeamPPO:
    """Build multi-agent PPO with a centralized critic, as a solver of a `TeamProblem` for `minimize` and `sweep`.

    **Arguments:**
    - `step_size`: Adam's learning rate, for the policy, the graph and the critic.
    - `episodes`, `updates`, `batch_size`: a step of the solver plays `episodes` episodes, and then makes `updates`
      updates, each on `batch_size` of the transitions.
    - `entropy`: the weight of the entropy bonus.
    - `anneal`: the number of steps over which a penalty removes the edges of a learned graph, so that the agents end up
      acting independently. A typical choice is 70% of the run.
    - `sparsity`: the weight of that penalty. Raise it if the metric `density` shows that edges remain.

    **Raises:** `InputError` for a number out of range.

    **Source:** Chen and Zhang, ICML 2023.
    """
    check_positive("step_size", step_size)
    check_count("episodes", episodes, 1)
    check_count("updates", updates, 1)
    check_count("batch_size", batch_size, 1)
    check_nonnegative("entropy", entropy)
    check_nonnegative("sparsity", sparsity)
    if anneal is not None:
        check_count("anneal", anneal, 1)
    is_sparsity_ignored = anneal is None and differs_from_default(sparsity, _DEFAULT_SPARSITY)
    warn_of_ignored_options("without `anneal`", sparsity=is_sparsity_ignored)

    # Unlike `float`, a product with 1.0 also accepts the traced numbers of a sweep.
    return TeamPPO(
        episodes=int(episodes),
        step_size=1.0 * step_size,
        entropy_weight=1.0 * entropy,
        annealing_steps=anneal,
        sparsity_weight=1.0 * sparsity,
        minibatch_count=int(updates),
        batch_size=int(batch_size),
    )


def bayesian_network_actor_critic(
    environment: EnvironmentLike,
    graph: str | ArrayLike = "learnt",
    solver: Solver | None = None,
    *,
    discount: float = 0.99,
    steps: int = 200,
    every: int = 10,
    key: Array | int = 0,
    **options: Unpack[StopOptions],
) -> Training:
    """Train a team: cooperative agents that share their reward.

    **Arguments:**
    - `environment`: an `Environment` with `agents`, or one of JaxMARL; see `as_environment`.
    - `graph`: who sees whose action, as for `TeamPolicy`.
    - `solver`: a `team_ppo(...)`. With `team_ppo(anneal=140)` the agents learn to do without the graph.
    - `discount`: the discount factor per step, in [0, 1).
    - `steps`, `every`, `key`, and `options` such as `checkpoint`: as for `minimize`.

    **Returns:** a `Solution` whose `x` is a `TeamPolicy`. Its history has `total_reward` and the graph's `density`.
    It is a `success` if the total reward has risen by more than two standard errors; else it says "no clear gain".

    **Raises:** `InputError` for a graph with a cycle, a discount outside [0, 1), or rewards that are not finite from
    the start. A later reward that is not finite ends the run as diverged, with a policy from before it.

    **Source:** Chen and Zhang, ICML 2023.

    **Example:** Two agents earn 1 when they choose the same of three actions. A random policy earns a third.

    ```pycon
    >>> import jax.numpy as jnp
    >>> import fallline as fl
    >>> reset = lambda key: (jnp.eye(2), ())
    >>> step = lambda key, state, actions: (jnp.eye(2), state, 1.0 * (actions[0] == actions[1]), False)
    >>> game = fl.policy.Environment(reset, step, actions=3, horizon=1, agents=2)
    >>> run = fl.policy.bayesian_network_actor_critic(game, "line", steps=100)
    >>> print(f"{run.measures['total_reward']:.1f}")
    1.0
    ```
    """
    problem = TeamProblem(environment, discount)
    policy = TeamPolicy(problem.environment, graph, key=key)
    solver = team_ppo() if solver is None else solver

    algorithm = "training of a policy"
    if isinstance(solver, TeamPPO) and is_oversized_batch(
        solver.batch_size, solver.episodes * problem.environment.horizon
    ):
        algorithm = "oversized batches"
    return train_policy(problem, policy, solver, algorithm=algorithm, steps=steps, every=every, key=key, **options)
