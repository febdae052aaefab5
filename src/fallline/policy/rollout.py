"""Episodes of a policy in an environment, and its return as a problem for `minimize`."""

from __future__ import annotations

import copy
import functools
import math
from collections.abc import Callable, Mapping
from typing import ClassVar, NamedTuple, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from equinox.internal import unvmap_any
from jax.typing import DTypeLike
from jaxtyping import Array, Bool, Float, PyTree

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.arrays.memory import check_fits_in_memory
from ..core.compilation.compiling import jit_run_once
from ..core.errors import InputError, check_count, check_fraction
from ..core.objectives.problem import Problem
from ..core.results.calls import DEFAULT_ORACLE_COSTS, Calls, counts_as_int32
from ..core.running.chunk import select_tree
from .environment import Environment, EnvironmentLike, as_environment, describe_outputs, trace_outputs

__all__ = ["EpisodeProblem", "EpisodeSolver", "Episodes", "PolicyProblem"]

_EVALUATION_SEED = 0x6576616C  # "eval" in ASCII, a seed that no user is likely to train with
_GREEDY_EPISODES = 100  # Gymnasium's reward thresholds are means of so many
_BYTES_PER_NUMBER = 4  # of an observation in float32


class Episodes(NamedTuple):
    """The steps of several episodes. Every array begins with the axes `(horizon, episodes)`.

    `alive` marks the steps before an episode's end; after it the rewards are 0. `notes` is what the policy stores with
    each action: a team stores the graph that it acted on, and a `Policy` its standardized observation, if it has one.
    """

    observations: Array
    actions: Array
    rewards: Float[Array, "horizon episodes"]
    alive: Bool[Array, "horizon episodes"]
    notes: PyTree


ChooseAction = Callable[[Array, PyTree, PyTree], tuple[Array, PyTree]]
"""A policy as a function `(observation, simulator's state, noise) -> (action, notes to store with it)`."""


class _EpisodeState(NamedTuple):
    """An episode between two steps: its observation, the simulator's state, and whether it has not ended yet."""

    observation: Array
    simulator_state: PyTree
    is_alive: Array


def roll_out(environment: Environment, act: ChooseAction, noise: PyTree, key: Array) -> Episodes:
    """Play a batch of episodes in parallel, and return their observations, actions and rewards.

    **Arguments:**
    - `act`: the policy, `act(observation, state, noise) -> (action, notes)`. The notes are any further values to be
      recorded for the step, such as the log-probability of the action.
    - `noise`: the policy's random numbers for all steps, drawn at once for speed.
    - `key`: the random key of the environment.

    The arrays of `noise` and of the result have the leading axes `(horizon, episodes)`.
    """
    horizon, episode_count = jax.tree.leaves(noise)[0].shape[:2]
    dtype = trees.real_dtype(noise)

    # The first row of keys is for the reset, and the other rows are for the steps.
    keys = jax.random.split(key, (horizon + 1, episode_count))
    advance = jax.vmap(functools.partial(_advance_episode, environment, act, dtype))

    observations, states = jax.vmap(environment.reset)(keys[0])
    initial = _EpisodeState(observations.astype(dtype), states, is_alive=jnp.ones(episode_count, bool))

    # A step may return wider types than the reset, such as a float for a position that begins as the integer 0. Find
    # these types first, since the state of a scan cannot change its types.
    first_randomness = jax.tree.map(lambda stacked: stacked[0], (keys, noise))
    state_types, output_types = jax.eval_shape(advance, initial, first_randomness)

    def step(state: _EpisodeState, randomness: PyTree) -> tuple[_EpisodeState, Episodes]:
        """Advance all episodes by one step. Once all episodes have ended, skip the simulator and record zeros."""

        def simulate() -> PyTree:
            return trees.cast_like(advance(state, randomness), (state_types, output_types))

        def skip() -> PyTree:
            return state, jax.tree.map(jnp.zeros_like, output_types)

        # Under `vmap`, as in a sweep, a condition that differs between runs would execute both branches.
        next_state, (actions, rewards, notes) = jax.lax.cond(unvmap_any(state.is_alive), simulate, skip)
        return next_state, Episodes(state.observation, actions, rewards, alive=state.is_alive, notes=notes)

    _, episodes = jax.lax.scan(step, trees.cast_like(initial, state_types), (keys[1:], noise))
    return episodes


def _advance_episode(
    environment: Environment, act: ChooseAction, dtype: DTypeLike, episode_state: _EpisodeState, randomness: PyTree
) -> tuple[_EpisodeState, tuple[Array, Array, PyTree]]:
    """Take one step of one episode. An episode that has ended stays as it is, and earns the reward 0.

    `randomness` is the pair of the environment's key and the policy's noise.

    Return the new state of the episode, and a record of the step: the action, the reward, and any auxiliary output of
    the policy `act`.
    """
    key, noise = randomness
    old_observation = episode_state.observation
    old_simulator_state = episode_state.simulator_state
    was_running = episode_state.is_alive

    action, auxiliary_output = act(old_observation, old_simulator_state, noise)
    new_observation, new_simulator_state, raw_reward, done = environment.step(key, old_simulator_state, action)
    is_still_running = was_running & jnp.logical_not(done)

    # A terminal observation may not be finite, so a finished episode keeps its last observation before the end.
    observation = select_tree(is_still_running, jnp.asarray(new_observation, dtype), old_observation)

    # The two conditions below differ only in the step at which the episode ends. Normally the terminal state of that
    # step is stored, so that the simulator can skip the remaining steps.
    # But `environment.allowed`, if given, computes the allowed actions from the state. Then the last state before the
    # end is kept, so that it is never called on a terminal state.
    stores_terminal_state = environment.allowed is None
    should_update_simulator = was_running if stores_terminal_state else is_still_running
    simulator_state = select_tree(should_update_simulator, new_simulator_state, old_simulator_state)

    reward = jnp.where(was_running, raw_reward, 0).astype(dtype)
    return _EpisodeState(observation, simulator_state, is_still_running), (action, reward, auxiliary_output)


class EpisodeProblem(Problem):
    """The base of the problems of one agent and of a team. A policy is evaluated by episodes with fixed keys.

    `rebuild` makes the user's model of the arrays that are trained. `reward_offset` is a constant reward that solvers
    subtract.
    """

    measures: ClassVar[tuple[str, ...]] = ("value", "total_reward", "uncertainty")
    measuring: ClassVar[Calls] = Calls(value=1)

    environment: Environment
    discount: float
    evaluations: int = eqx.field(static=True)
    rebuild: Callable[[PyTree], PyTree] | None
    reward_offset: float | None

    def __init__(self, environment: EnvironmentLike, discount: float, evaluations: int):
        check_fraction("discount", discount)
        check_count("evaluations", evaluations, 1)
        self.environment = as_environment(environment)
        self.discount = 1.0 * discount
        self.evaluations = int(evaluations)
        self.rebuild = None
        self.reward_offset = None
        self.check_room_for("evaluations", self.evaluations)

    def check_room_for(self, argument: str, count: int) -> None:
        """Refuse a number of episodes whose observations do not fit in memory."""
        nbytes = _BYTES_PER_NUMBER * count * self.environment.horizon * math.prod(self.environment.observation_shape)
        check_fits_in_memory(argument, count, nbytes, "fewer episodes, or a shorter horizon")

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        self.check_policy(rebuild(x))
        problem = copy.copy(self)
        object.__setattr__(problem, "rebuild", rebuild)
        return problem

    def with_level(self, level: float | None) -> EpisodeProblem:
        """Copy the problem, so that its solvers subtract a constant reward of this size as a `baseline`."""
        problem = copy.copy(self)
        object.__setattr__(problem, "reward_offset", level)
        return problem

    def check_policy(self, policy: PyTree) -> None:
        """Raise `InputError` for a policy that does not fit the environment."""
        raise NotImplementedError

    def episodes(self, x: PyTree, key: Array, count: int) -> Episodes:
        """Play `count` episodes with the policy `x`."""
        raise NotImplementedError

    def evaluation(self, x: PyTree) -> Episodes:
        """Play the episodes by which `x` is evaluated. Their random numbers are the same for every policy."""
        return self.episodes(x, jax.random.key(_EVALUATION_SEED), self.evaluations)

    def discounts(self, dtype: DTypeLike) -> Float[Array, "horizon 1"]:
        """Compute the weight γʰ of the reward of each step h."""
        return jnp.asarray(self.discount, dtype) ** jnp.arange(self.environment.horizon, dtype=dtype)[:, None]

    def baseline(self, episodes: Episodes) -> Float[Array, "horizon episodes"] | float:
        """Compute the discounted return of the constant `reward_offset` from each step on, or 0 if there is none."""
        if self.reward_offset is None:
            return 0.0
        remaining_weights = jnp.cumsum(self.discounts(episodes.rewards.dtype), axis=0)[::-1]
        return episodes.alive * self.reward_offset * remaining_weights

    def judge(self, episodes: Episodes) -> dict[str, Array]:
        """Compute minus the mean discounted return, and the mean total reward with its standard error."""
        mean_rewards = jnp.mean(episodes.rewards, axis=1, keepdims=True)
        episode_totals = jnp.sum(episodes.rewards, axis=0)
        return {
            "value": -jnp.sum(self.discounts(mean_rewards.dtype) * mean_rewards),
            "total_reward": jnp.sum(mean_rewards),
            "uncertainty": jnp.std(episode_totals) / math.sqrt(max(len(episode_totals) - 1, 1)),
        }

    def measure(self, x: PyTree) -> dict[str, Array]:
        return self.judge(self.evaluation(x))

    def value(self, x: PyTree) -> Float[Array, ""]:
        return self.judge(self.evaluation(x))["value"]

    @property
    def prices(self) -> Mapping[str, float]:
        """An episode of full length costs as much as a gradient."""
        return {
            **DEFAULT_ORACLE_COSTS,
            "value": DEFAULT_ORACLE_COSTS["value"] * self.evaluations,
            "environment_step": 1 / self.environment.horizon,
        }


class PolicyProblem(EpisodeProblem):
    """The return of one agent's policy, as a problem for `minimize` and `sweep`. A point is a model like `Policy`.

    The metrics are means over episodes on fixed keys, which training never sees: `value`, minus the discounted return,
    and `total_reward`, the plain sum of an episode's rewards, whose standard error is `uncertainty`. Measuring counts
    as one `value` and plays all these episodes, so pass `every=50` or so to `minimize`.
    `calls.environment_step` counts the steps of training.

    **Arguments:** `environment`, as for `as_environment`; `discount`; `evaluations`, the episodes of one measurement.

    **Raises:** `InputError` for a discount outside [0, 1), and for the environment of a team.
    """

    oracles: ClassVar[frozenset[str]] = frozenset({"value", "episodes"})

    def __init__(self, environment: EnvironmentLike, discount: float = 0.99, *, evaluations: int = 32):
        super().__init__(environment, discount, evaluations)
        agents = self.environment.agents
        if agents is not None:
            raise InputError(
                "environment", got=f"a team of {agents}", expected="one agent; see bayesian_network_actor_critic"
            )

    def check_policy(self, policy: PyTree) -> None:
        """Refuse a policy that does not map an observation to logits, or to a Gaussian's mean and deviation."""
        actions = self.environment.actions  # the number of discrete actions, or the shape of a continuous action
        if self.environment.is_discrete:
            expected = f"a model observation -> {actions} logits"
            valid_output_shapes = [(actions,)]  # one array of logits
        else:
            expected = f"a model observation -> (mean, standard deviation) of shape {actions}"

            # The output is a pair (mean, deviation), so each entry here is a pair of shapes. The deviation may be a
            # scalar.
            valid_output_shapes = [(actions, actions), (actions, ())]

        observation = jax.ShapeDtypeStruct(self.environment.observation_shape, "float32")
        outputs = trace_outputs("policy", expected, policy, observation)
        if jax.tree.map(lambda output: output.shape, outputs) not in valid_output_shapes:
            raise InputError("policy", got=describe_outputs(outputs), expected=expected)

    def _rebuild_policy(self, x: PyTree) -> PyTree:
        """Return the callable policy whose trained arrays are `x`."""
        return x if self.rebuild is None else self.rebuild(x)

    def episodes(self, x: PyTree, key: Array, count: int, *, is_greedy: bool = False) -> Episodes:
        """Play `count` episodes with the policy `x`, whose actions are sampled, or else the most likely ones."""
        environment = self.environment
        policy_key, environment_key = jax.random.split(key)
        dtype = trees.real_dtype(eqx.filter(x, eqx.is_inexact_array))

        # A `Policy` may store a function that standardizes observations, as `observation_units`. Other models do not.
        standardize = getattr(self._rebuild_policy(x), "observation_units", None)

        # Draw all of the policy's noise at once: Gumbel noise for each discrete action, or else normal noise.
        leading_axes = (environment.horizon, count)
        if isinstance(environment.actions, int):  # the number of discrete actions
            noise = jax.random.gumbel(policy_key, (*leading_axes, environment.actions), dtype)
        else:
            noise = jax.random.normal(policy_key, (*leading_axes, *environment.actions), dtype)

        def act(observation: Array, state: PyTree, noise: Array) -> tuple[Array, Array | None]:
            """Sample an action. Store the standardized observation with it, for the baseline's regression."""
            policy = self._rebuild_policy(x)
            if isinstance(environment.actions, int):
                logits = policy(observation)
                action = jnp.argmax(logits + noise).astype(jnp.int32)  # the Gumbel-max trick
            else:
                mean, deviation = policy(observation)
                action = mean + deviation * noise
            standardized_observation = None if standardize is None else standardize(jnp.ravel(observation))
            return action, standardized_observation

        return roll_out(environment, act, jnp.zeros_like(noise) if is_greedy else noise, environment_key)

    def log_probabilities(self, x: PyTree, episodes: Episodes) -> Float[Array, "horizon episodes"]:
        """Compute log π(action | observation) of each step under the policy `x`. It is 0 after an episode's end."""

        def log_probability(observation: Array, action: Array) -> Array:
            if self.environment.is_discrete:
                logits = self._rebuild_policy(x)(observation)
                return jax.nn.log_softmax(logits)[action]
            mean, deviation = self._rebuild_policy(x)(observation)
            return jnp.sum(jax.scipy.stats.norm.logpdf(action, mean, deviation))

        log_probabilities = jax.vmap(jax.vmap(log_probability))(episodes.observations, episodes.actions)
        return jnp.where(episodes.alive, log_probabilities, 0)


@jit_run_once
def measure_greedy_reward(problem: PolicyProblem, policy: PyTree) -> Float[Array, ""]:
    """Return the mean total reward of a policy's most likely actions, in episodes that no evaluation has seen."""
    episodes = problem.episodes(policy, jax.random.key(_EVALUATION_SEED + 1), _GREEDY_EPISODES, is_greedy=True)
    return problem.judge(episodes)["total_reward"]


class EpisodeSolver(Solver):
    """A method that plays `episodes` episodes at a time. It never says that it has converged or stalled."""

    random: ClassVar[bool] = True

    episodes: int = eqx.field(static=True)

    def check(self, problem: Problem, x: PyTree) -> None:
        cast(EpisodeProblem, problem).check_room_for("episodes", self.episodes)

    def stopping(self) -> None:
        return None

    def cause(self, problem: Problem, state: State, *, key: Array | None) -> str:
        return "a reward or an update is not finite; check what the environment returns, then lower the step size"

    def make_initial_state_fields(self, x: PyTree) -> dict[str, PyTree]:
        """Return the initial values of the fields that every `State` has.

        Having the field `done` keeps the loop from calling it a stall when the return stays at its maximum.
        """
        return {
            "x": x,
            "calls": counts_as_int32(Calls(environment_step=0)),
            "batch_value": jnp.zeros((), trees.real_dtype(x)),
            "done": jnp.zeros((), bool),
        }

    def make_next_state_fields(
        self, problem: EpisodeProblem, state: State, x: PyTree, *played_episodes: Episodes
    ) -> dict[str, PyTree]:
        """Return the fields that every `State` has, after a step to `x` that used `played_episodes`.

        If the return or the new point is not finite, the old point is kept and the run is marked as diverged.
        """
        value = problem.judge(played_episodes[0])["value"]
        # Logits that are NaN still choose an action and earn a finite return, so the point itself is tested too.
        is_finite = jnp.isfinite(value) & jnp.isfinite(trees.norm(x))
        environment_steps = sum(jnp.sum(episodes.alive, dtype=jnp.int32) for episodes in played_episodes)
        return {
            "x": select_tree(is_finite, x, state.x),
            "calls": state.calls + Calls(environment_step=environment_steps),
            "batch_value": jnp.where(is_finite, value, jnp.nan),
            "done": state.done,
        }
