"""Policy gradient methods that need one episode a step: they average past gradients, and take normalized steps.

The return J(θ) = E Σ_h γʰ r_h has unbiased estimates of its gradient and its Hessian from one episode τ:

    Φ(τ, θ) = Σ_h (Ψ_h − b_h) log π_θ(a_h | s_h),     Ψ_h = Σ_{i ≥ h} γⁱ r_i
    g = ∇Φ,     B u = g (∇log p(τ | θ) · u) + ∇²Φ u

An average of past gradients lags behind θ. N-PG-IGT makes up for that by playing at a point ahead, and N-HARPG by a
Hessian–vector product from a second episode, played at a uniform point θ̂ of the last step u = θ_t − θ_{t−1}. Neither
needs importance weights.

    N-PG-IGT:  d ← (1 − η_t) d + η_t g(θ_t + u (1 − η_t)/η_t)
    N-HARPG:   d ← (1 − η_t) (d + B(θ̂) u) + η_t g(θ_t)
    θ_{t+1} = θ_t + γ_t d/‖d‖                              (HARPG does not divide by ‖d‖)

| paper | here |
|---|---|
| γ, H | `discount`, `horizon` |
| γ_t | `step_size` × (2/(t + 2))^p: the first step is `step_size` |
| η_t | (2/(t + 2))^q |
| p, q | 1, 4/5 for `"n-pg-igt"`; 1, 1 for `"n-harpg"`; 1/2, 1 for `"harpg"`; 1, 2/3 for `"momentum"` |
| Vanilla-PG | `"plain"`: θ_{t+1} = θ_t + γ_t g(θ_t), with p = 2/3 |

Source: I. Fatkhullin, A. Barakat, A. Kireeva and N. He, *Stochastic Policy Gradient Methods: Improved Sample Complexity
for Fisher-non-degenerate Policies*, ICML 2023, the algorithms N-PG-IGT and (N)-HARPG. The updates are derived anew and
tested; the exponents are those of the authors' code.

Guarantee: for a policy with smooth scores and a Fisher matrix that is bounded below, the return comes within ε of the
best, up to the error of the class of policies, after Õ(ε^−2.5) episodes of N-PG-IGT and Õ(ε^−2) of (N)-HARPG;
normalized momentum takes Õ(ε^−3). Gaussian policies can meet these assumptions. Softmax policies do not.

Departures: the default `schedule="slow"` has p = 1/4 and keeps η_t at 0.1 or above, because the paper's steps add up to
little within some thousand episodes. It has no guarantee; `"paper"` is the table's. The baseline b, on by default, is
not in the paper's algorithms, though the authors' experiments use a linear one too.
Ours is a regression of Ψ on observation and time, fitted to earlier episodes only, so that g and B stay
unbiased. For observations of more than 64 numbers it uses the time alone. `gae_lambda`, which the driver uses for
continuous actions and rare rewards, replaces Ψ − b by generalized advantage estimates; they are biased, and the
guarantee is lost. For rare rewards the driver also adds a bonus for entropy. A `solver` that you pass has neither.

Use it where the simulator is written in JAX and cheap: the length of a step does not depend on the units of the reward.
It learns from each episode only once, which wastes a slow simulator. Prefer N-PG-IGT: the Hessian term is noisy.
"""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable
from typing import ClassVar, NamedTuple, ParamSpec, Protocol, Unpack, cast, overload

import equinox as eqx
import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, PyTree, Scalar

from ..core.algorithms.solver import Solver, State
from ..core.arrays import trees
from ..core.errors import InputError, check_choice, check_count, check_flag, check_fraction, check_positive
from ..core.models.entry import takes_modules
from ..core.objectives.problem import Problem
from ..core.results.calls import Calls
from ..core.running._job import accepts_run_options
from ..core.running.chunk import select_tree
from ..core.running.options import StopOptions
from ..core.running.setup import as_random_key
from ..parts.surrogates import score_surrogate
from ._solved import make_reward_threshold_rule, read_required_reward
from .baseline import (
    MAX_OBSERVATION_SIZE,
    build_normal_equations,
    compute_action_weights,
    compute_observation_statistics,
    count_baseline_features,
)
from .environment import EnvironmentLike
from .networks import Policy
from .rollout import Episodes, EpisodeSolver, PolicyProblem
from .training import Training, train_policy
from .units import has_rare_reward, measure_flat_reward

__all__ = ["normalized_policy_gradient", "policy_gradient", "tracked_gradient"]


class _MethodVariant(NamedTuple):
    """A variant of the method. In step t, the step size decays like t^−p and the new gradient's weight like t^−q."""

    step_size_exponent: float
    gradient_weight_exponent: float
    normalizes: bool = True
    looks_ahead: bool = False
    uses_hessian: bool = False


METHOD_VARIANTS = {
    "n-pg-igt": _MethodVariant(1, 4 / 5, looks_ahead=True),
    "n-harpg": _MethodVariant(1, 1, uses_hessian=True),
    "harpg": _MethodVariant(1 / 2, 1, normalizes=False, uses_hessian=True),
    "momentum": _MethodVariant(1, 2 / 3),
    "plain": _MethodVariant(2 / 3, 0, normalizes=False),
}
_SCHEDULES = ("slow", "paper")

# The paper's steps add up to little within some thousand episodes, so the schedule "slow" decays less.
_SLOW_STEP_EXPONENT = 1 / 4
_SLOW_MIN_WEIGHT = 0.1

_FIRST_STEP_LENGTH = 0.05  # by default; much longer steps can make a policy collapse to one action
_LINEAR_STEP_LENGTH = 0.2  # a linear softmax policy needs large weights before it stops taking random actions
_FLAT_REWARD_STEP_LENGTH = 0.1  # longer steps can lose the goal again, and with it the gradient
_DEFAULT_STEPS = 2000
_CALIBRATION_EPISODES = 16  # enough for the rough size of the gradients and of the observations
_BASELINE_DECAY = 0.95  # the baseline's regression follows the changing policy over about 20 steps

# Continuous actions need a richer policy and less noise than the defaults for discrete ones.
_CONTINUOUS_HIDDEN_SIZES = (32,)
_CONTINUOUS_DEVIATION = 1.0
_CONTINUOUS_EPISODES = 8
_CONTINUOUS_GAE_LAMBDA = 0.9

# A rare reward needs less noise too, and a bonus for entropy.
_RARE_REWARD_EPISODES = 4
_RARE_REWARD_GAE_LAMBDA = 0.5
_RARE_REWARD_OBSERVATION_SIZE = 256  # The values of states are worth a costlier regression here.
_RARE_REWARD_ENTROPY_WEIGHT = 0.1  # With a third of it some runs collapse, and with twice as much they stay too random.


class TrackedState(NamedTuple):
    """The number of `steps` so far, the running average of gradients (`direction`), and the `last_step`."""

    steps: Array
    direction: PyTree
    last_step: PyTree


class Query(NamedTuple):
    """Where to sample next: the gradient at `point`; for (N)-HARPG also the Hessian, times `last_step`."""

    point: PyTree
    hessian_point: PyTree = None
    last_step: PyTree = None


class TrackedGradient(optax.GradientTransformationExtraArgs):
    """An Optax transformation that also has `query(state, params, key) -> Query`."""

    query: Callable[..., Query]


def tracked_gradient(learning_rate: float, method: str = "n-pg-igt", schedule: str = "slow") -> TrackedGradient:
    """Build the optimizer of `policy_gradient` as an Optax transformation, for your own loop. It minimizes.

    The optimizer steps against a running average of the gradients. Some methods need derivatives at other points than
    the current parameters, so each step has three parts:

    1. `query = optimizer.query(state, params, key)` chooses these points. 2. You estimate the `gradient` at
    `query.point`. For `"harpg"` and `"n-harpg"`, you also estimate the `product` of the Hessian at
    `query.hessian_point` with `query.last_step`. 3. `optimizer.update(gradient, state, query=query, product=product)`
    returns the step and the new state.

    The optimizer assumes that its steps are applied unchanged. So it must come last in an `optax.chain`.

    **Arguments:**
    - `learning_rate`: the first step size, which `policy_gradient` calls `step_size`.
    - `method`: the variant, as in `policy_gradient`. The default takes its gradients at an extrapolated point.
    - `schedule`: `"slow"` shrinks the steps like t^(−1/4). `"paper"` uses the rates of the paper's convergence proof.

    **Raises:** `InputError` for an unknown name or a rate that is not positive. `update` raises it for a missing
    `query` or `product`, since the loop would otherwise silently run another method.
    """
    check_positive("learning_rate", learning_rate)
    check_choice("method", method, METHOD_VARIANTS)
    check_choice("schedule", schedule, _SCHEDULES)
    rule = METHOD_VARIANTS[method]

    # At step t, with decay = 2 / (t + 2) and the method's exponent q:
    #     step size = learning_rate · decay^p,    weight of the new gradient = max(decay^q, least).
    # The short names `p` and `least` cannot change, because saved checkpoints contain them.
    p = rule.step_size_exponent if schedule == "paper" else _SLOW_STEP_EXPONENT
    least = 0.0 if schedule == "paper" else _SLOW_MIN_WEIGHT

    def rates(state: TrackedState) -> tuple[Array, Array]:
        """Return the step size, and the weight of the new gradient in the running average."""
        decay = 2 / (state.steps.astype(trees.real_dtype(state.last_step)) + 2)
        return learning_rate * decay**p, jnp.maximum(decay**rule.gradient_weight_exponent, least)

    def init(params: PyTree) -> TrackedState:
        direction = jax.tree.map(jnp.zeros_like, params)
        last_step = jax.tree.map(jnp.zeros_like, params)
        return TrackedState(steps=jnp.zeros((), jnp.int32), direction=direction, last_step=last_step)

    def choose_query(state: TrackedState, params: PyTree, key: Array | None = None) -> Query:
        """Say where the next derivatives are needed: on the line through the last step, ahead of or behind `params`."""

        def extrapolate(factor: Array) -> PyTree:
            """Return params + factor · (the last step)."""
            return jax.tree.map(lambda x, move: (x + factor * move).astype(x.dtype), params, state.last_step)

        _, weight = rates(state)
        if rule.uses_hessian:
            fraction = jax.random.uniform(as_random_key(key, method), (), weight.dtype)
            return Query(point=params, hessian_point=extrapolate(-fraction), last_step=state.last_step)
        if rule.looks_ahead:
            return Query(point=extrapolate((1 - weight) / weight))
        return Query(point=params)

    def update(
        updates: PyTree,
        state: PyTree,
        params: PyTree = None,
        *,
        query: Query | None = None,
        product: PyTree = None,
        **_: object,
    ) -> tuple[PyTree, TrackedState]:
        """Average the gradient `updates` into the running direction, and step against that direction."""
        if rule.looks_ahead and query is None:
            raise InputError(
                "query", got=None, expected="the result of query(state, params), and a gradient taken at its point"
            )
        if rule.uses_hessian and product is None:
            raise InputError("product", got=None, expected="the Hessian at query.hessian_point times query.last_step")
        step_size, weight = rates(state)

        direction = state.direction
        if rule.uses_hessian:  # the product transports the old average to the current point
            direction = jax.tree.map(jnp.add, direction, product)
        direction = jax.tree.map(lambda old, new: (1 - weight) * old + weight * new, direction, updates)

        if rule.normalizes:
            norm = trees.norm(direction)
            step_size = step_size / jnp.where(norm == 0, 1, norm)
        step = jax.tree.map(lambda leaf: -step_size * leaf, direction)
        new_state = trees.cast_like(TrackedState(steps=state.steps + 1, direction=direction, last_step=step), state)
        return new_state.last_step, new_state

    transformation = TrackedGradient(init, update)
    transformation.query = choose_query
    return transformation


class PolicyGradientState(State):
    """The state of `policy_gradient`.

    - `optimizer_state`: the running average of the gradients.
    - `normal_equations`: those of the baseline, of shape `(features, features + 1)`; None without a baseline.
    - `measured_step_size`: None if the step size was given.
    - `observation_statistics`: the mean and the standard deviation of the first observations, if `gae_lambda` is given.
    """

    optimizer_state: TrackedState
    normal_equations: Array | None
    measured_step_size: Array | None = None
    observation_statistics: Array | None = None


class PolicyGradient(EpisodeSolver):
    """The solver that `policy_gradient` builds and describes.

    Episodes in which every step earns `flat_reward` have no gradient, and normalized steps would follow their noise.
    Until the first other episode, each step therefore draws new standard normal weights.

    After a few lucky episodes, the weights that all states share, such as a bias, can make one action certain in every
    state. A softmax has no gradient there. `entropy_weight` prevents that by a bonus for entropy. It is relative to the
    mean size of the advantages, and so does not depend on the units of the reward.
    """

    needs: ClassVar[frozenset[str]] = frozenset({"episodes"})

    step_size: float | None
    method: str = eqx.field(static=True)
    schedule: str = eqx.field(static=True)
    baseline: bool = eqx.field(static=True)
    gae_lambda: float | None = None
    flat_reward: float | None = None
    entropy_weight: float | None = None

    def _algorithm_ids(self) -> tuple[str, ...]:
        return ("reinforce",) if self.method == "plain" else ("normalized-policy-gradient",)

    def init(self, problem: Problem, x: PyTree, *, key: Array | None) -> PolicyGradientState:
        """Build the initial state for the policy `x`.

        A few episodes are played first in two cases. If the user gave no step size, they serve to choose one. With
        generalized advantage estimation (GAE), they serve to fit a baseline for the first step.
        """
        assert isinstance(problem, PolicyProblem) and key is not None
        uses_gae = self.gae_lambda is not None
        max_size = MAX_OBSERVATION_SIZE if self.entropy_weight is None else _RARE_REWARD_OBSERVATION_SIZE
        common_fields = self.make_initial_state_fields(x)

        # The optimizer keeps a running average of the gradients. Its initial state does not depend on the learning
        # rate, so any rate will do.
        optimizer = tracked_gradient(learning_rate=_FIRST_STEP_LENGTH)
        optimizer_state = cast(TrackedState, optimizer.init(x))

        # The baseline is a linear regression. Its normal equations are stored as one matrix [XᵀX, Xᵀy].
        normal_equations = None
        if self.baseline:
            regressor_count = count_baseline_features(problem, with_fourier_features=uses_gae, max_size=max_size)
            normal_equations = jnp.zeros((regressor_count, regressor_count + 1), trees.real_dtype(x))

        must_measure_step_size = self.step_size is None
        needs_first_episodes = must_measure_step_size or uses_gae
        if not needs_first_episodes:
            return PolicyGradientState(
                **common_fields, optimizer_state=optimizer_state, normal_equations=normal_equations
            )

        episodes = problem.episodes(x, key, _CALIBRATION_EPISODES)

        common_fields["calls"] += Calls(environment_step=jnp.sum(episodes.alive, dtype=jnp.int32))
        observation_statistics = compute_observation_statistics(problem, episodes, max_size) if uses_gae else None
        if self.baseline:
            normal_equations = build_normal_equations(problem, episodes, observation_statistics)

        measured_step_size = None
        if must_measure_step_size:
            measured_step_size = self._measure_step_size(problem, x, episodes, normal_equations, observation_statistics)
        return PolicyGradientState(
            **common_fields,
            optimizer_state=optimizer_state,
            normal_equations=normal_equations,
            measured_step_size=measured_step_size,
            observation_statistics=observation_statistics,
        )

    def _measure_step_size(
        self,
        problem: PolicyProblem,
        x: PyTree,
        episodes: Episodes,
        baseline_equations: Array | None,
        observation_statistics: Array | None,
    ) -> Scalar:
        """Choose a step size from the gradients of single episodes at the policy `x`.

        The step size is the default step length, divided by the root mean square of the gradients' norms.
        """

        def gradient_norm(episode: Episodes) -> Scalar:
            estimate_gradient = make_gradient_estimator(
                problem, episode, baseline_equations, observation_statistics, self.gae_lambda
            )
            return trees.norm(estimate_gradient(x))

        # Turn the axes (horizon, episodes) into (episodes, horizon, 1), so that each episode is a batch of its own.
        single_episodes = jax.tree.map(lambda leaf: jnp.moveaxis(leaf[:, :, None], 1, 0), episodes)
        norms = jax.vmap(gradient_norm)(single_episodes)
        root_mean_square = trees.norm(norms) / math.sqrt(_CALIBRATION_EPISODES)
        return _FIRST_STEP_LENGTH / jnp.where(root_mean_square > 0, root_mean_square, 1)

    def step(self, problem: Problem, state: PolicyGradientState, *, key: Array | None) -> PolicyGradientState:
        """Play new episodes, update the running average of the policy gradient, and take a step along it."""
        assert isinstance(problem, PolicyProblem) and key is not None
        episode_count = self.episodes
        optimizer_state = state.optimizer_state

        step_size = self.step_size if state.measured_step_size is None else state.measured_step_size
        optimizer = tracked_gradient(cast(float, step_size), self.method, self.schedule)

        def make_estimator(episodes: Episodes) -> Callable[[PyTree], PyTree]:
            return make_gradient_estimator(
                problem,
                episodes,
                state.normal_equations,
                state.observation_statistics,
                self.gae_lambda,
                self.entropy_weight,
            )

        # The optimizer keeps the running average. It also chooses the policy at which the next gradient is estimated,
        # `query.point`, which may lie ahead of the current policy.
        query_key, gradient_key, hessian_key = jax.random.split(key, 3)
        query = optimizer.query(optimizer_state, state.x, query_key)
        episodes = problem.episodes(query.point, gradient_key, episode_count)
        estimate_gradient = make_estimator(episodes)
        gradient = estimate_gradient(query.point)
        all_episodes = [episodes]

        # Some variants also need the Hessian times the last step, at a random point along that step.
        hessian_point, last_step = query.hessian_point, query.last_step
        hessian_product = None
        if hessian_point is not None:
            hessian_episodes = problem.episodes(hessian_point, hessian_key, episode_count)
            _, hessian_product = jax.jvp(make_estimator(hessian_episodes), (hessian_point,), (last_step,))
            all_episodes.append(hessian_episodes)
        update, new_optimizer_state = optimizer.update(gradient, optimizer_state, query=query, product=hessian_product)

        # The baseline learns from these episodes only after they were used, so that the gradient stays unbiased.
        new_equations = None
        if state.normal_equations is not None:
            new_equations = _BASELINE_DECAY * state.normal_equations + build_normal_equations(
                problem, episodes, state.observation_statistics
            )

        x = optax.apply_updates(state.x, update)
        if self.flat_reward is not None:
            is_flat = jnp.all(episodes.alive & (episodes.rewards == self.flat_reward))
            is_exploring = is_flat & (optimizer_state.steps == 0)
            x = select_tree(is_exploring, optax.tree_utils.tree_random_like(query_key, x), x)
            new_optimizer_state = select_tree(is_exploring, optimizer_state, new_optimizer_state)

        common_fields = self.make_next_state_fields(problem, state, x, *all_episodes)
        return PolicyGradientState(
            **common_fields,
            optimizer_state=cast(TrackedState, new_optimizer_state),
            normal_equations=new_equations,
            measured_step_size=state.measured_step_size,
            observation_statistics=state.observation_statistics,
        )


def make_gradient_estimator(
    problem: PolicyProblem,
    episodes: Episodes,
    baseline_equations: Array | None,
    observation_statistics: Array | None = None,
    gae_lambda: float | None = None,
    entropy_weight: float | None = None,
) -> Callable[[PyTree], PyTree]:
    """Build the score-function estimate of the gradient of minus the return, as a function of the policy.

    Evaluate it at the policy that played the `episodes`. Its derivative there is an unbiased estimate of the Hessian.
    `baseline_equations`, `observation_statistics` and `gae_lambda` describe the baseline, as for
    `compute_action_weights`. With `entropy_weight`, as in `PolicyGradient`, the estimates are biased.
    """
    weights = compute_action_weights(problem, episodes, baseline_equations, observation_statistics, gae_lambda)

    def surrogate_loss(policy: PyTree, sampling_policy: PyTree) -> Array:
        log_probabilities = problem.log_probabilities(policy, episodes)
        action_weights = weights
        if entropy_weight is not None:
            action_weights += entropy_weight * _compute_entropy_bonus(problem, episodes, weights, log_probabilities)
        weighted_scores = jnp.sum(action_weights * log_probabilities, axis=0)
        log_likelihoods = jnp.sum(problem.log_probabilities(sampling_policy, episodes), axis=0)
        return -jnp.mean(score_surrogate(weighted_scores, log_likelihoods))

    # The gradient is in the first argument only. A second derivative sees both, and so the sampling distribution too.
    return lambda policy: jax.grad(surrogate_loss)(policy, policy)


def _compute_entropy_bonus(
    problem: PolicyProblem, episodes: Episodes, weights: Array, log_probabilities: Array
) -> Array:
    """Return the weights of the actions that estimate the entropy's gradient, in units of the mean absolute weight."""
    discounts = problem.discounts(weights.dtype) * episodes.alive
    surprises = -jax.lax.stop_gradient(log_probabilities)
    mean_surprise = jnp.sum(discounts * surprises) / jnp.sum(discounts)
    mean_weight = jnp.sum(jnp.abs(weights) * episodes.alive) / jnp.sum(discounts)
    return mean_weight * discounts * (surprises - mean_surprise)


_P = ParamSpec("_P")


class _SolverFactoryOrTraining(Protocol[_P]):
    @overload
    def __call__(self, environment: EnvironmentLike, *args: PyTree, **options: PyTree) -> Training: ...

    @overload
    def __call__(self, *args: _P.args, **options: _P.kwargs) -> PolicyGradient: ...


def _trains_in_an_environment(make_solver: Callable[_P, PolicyGradient]) -> _SolverFactoryOrTraining[_P]:
    """Hand a call that begins with an environment on to `normalized_policy_gradient`."""

    @functools.wraps(make_solver)
    def dispatch(*args: PyTree, **options: PyTree) -> PolicyGradient | Training:
        first = args[0] if args else options.get("environment")
        function: Callable[..., PolicyGradient | Training] = (
            normalized_policy_gradient if _is_environment(first) else make_solver
        )
        return function(*args, **options)

    return cast(_SolverFactoryOrTraining[_P], dispatch)


def _is_environment(argument: object) -> bool:
    """Tell an environment, its name, or gymnax's pair from a step size or a misplaced method."""
    if isinstance(argument, str):
        return argument[:1].isupper()
    if isinstance(argument, tuple) and argument:
        argument = argument[0]
    return hasattr(argument, "reset")


@_trains_in_an_environment
def policy_gradient(
    step_size: float | None = None,
    method: str = "n-pg-igt",
    schedule: str = "slow",
    *,
    episodes: int = 1,
    baseline: bool = True,
    gae_lambda: float | None = None,
) -> PolicyGradient:
    """Build a policy gradient method as a solver of a `PolicyProblem`, for `minimize` and `sweep`.

    `policy_gradient(environment, ...)` trains a policy at once: it is short for `normalized_policy_gradient`.

    **Arguments:**
    - `step_size`: the length of the first step. Long steps learn sooner, but can make a policy collapse to a poor
      action. The unnormalized methods `"harpg"` and `"plain"` multiply the gradient by `step_size`. By default the
      first step is about 0.05 long. To achieve that, an unnormalized method first measures the gradient in 16 episodes.
    - `method`: how the gradients are averaged over the steps.
        - `"n-pg-igt"`: normalized steps, with gradients taken at an extrapolated point (implicit gradient transport).
        - `"harpg"`: Hessian-aided recursive policy gradient, which corrects the average by a Hessian–vector product.
        - `"n-harpg"`: the same with normalized steps.
        - `"momentum"`: normalized steps along an ordinary running average.
        - `"plain"`: the plain policy gradient, without averaging.
    - `schedule`: `"slow"` shrinks the steps like t^(−1/4). `"paper"` uses the rates of the paper's convergence proof.
    - `episodes`: the number of episodes in a gradient estimate. A Hessian–vector product takes as many again.
    - `baseline`: whether an estimate of each state's value is subtracted, which reduces the variance.
    - `gae_lambda`: λ in [0, 1) for generalized advantage estimation, which trades a bias for much less variance. By
      default the gradient is unbiased.

    **Returns:** a solver.

    **Raises:** `InputError` for an unknown name or a number out of range.

    **Source:** Fatkhullin, Barakat, Kireeva and He, ICML 2023.
    """
    check_choice("method", method, METHOD_VARIANTS)

    # Without a step size, a normalized method takes steps of the default length. The others keep None, and measure
    # their step size at the start.
    if step_size is not None:
        check_positive("step_size", step_size)
        step_size = 1.0 * step_size  # unlike `float`, this accepts a traced number
    elif METHOD_VARIANTS[method].normalizes:
        step_size = _FIRST_STEP_LENGTH

    check_choice("schedule", schedule, _SCHEDULES)
    check_count("episodes", episodes, 1)
    check_flag("baseline", baseline)
    if gae_lambda is not None:
        check_fraction("gae_lambda", gae_lambda)
        if not baseline:
            raise InputError("gae_lambda", got=gae_lambda, expected="None without a baseline, whose values it needs")
        gae_lambda = 1.0 * gae_lambda

    return PolicyGradient(
        episodes=int(episodes),
        step_size=step_size,
        method=method,
        schedule=schedule,
        baseline=baseline,
        gae_lambda=gae_lambda,
    )


@takes_modules("policy", results=["x"])
@accepts_run_options
def normalized_policy_gradient(
    environment: EnvironmentLike,
    policy: PyTree = None,
    solver: Solver | None = None,
    *,
    discount: float = 0.99,
    steps: int | None = None,
    every: int = 100,
    key: Array | int = 0,
    **options: Unpack[StopOptions],
) -> Training:
    """Train a policy in an environment.

    **Arguments:**
    - `environment`: an `Environment`, a Gymnasium or gymnax environment, or the name of a gymnax environment. See
      `as_environment`.
    - `policy`: the initial policy, a model from an observation to logits or to a Gaussian's
      `(mean, standard deviation)`. The default is a `Policy`: linear for discrete actions, and with
      `hidden=(32,)` and `deviation=1` for continuous ones.
    - `solver`: a `policy_gradient(...)`; the default takes normalized steps with implicit gradient transport
      (N-PG-IGT) and a baseline. For continuous actions it has `episodes=8` and `gae_lambda=0.9`. For the default
      linear policy and a reward threshold it has `step_size=0.2`. If random actions seldom reach a goal, it has 0.1,
      and first tries random weights until one episode does. If most random episodes earn nothing, as in FrozenLake, it
      has `episodes=4`, `gae_lambda=0.5` and a bonus for entropy.
    - `discount`: the discount factor per step, in [0, 1).
    - `steps`, `every`, `key`, and `options` such as `checkpoint`: as for `minimize`. `steps` is 2,000 by default.

    **Returns:** a `Training`, which is a `Solution` whose `x` is the policy. `history["total_reward"]` is the learning
    curve, and `calls.environment_step` counts the steps of the environment.

    A run ends at its step limit, since no test can tell that a policy is the best. Without `stop`, a run in a Gymnasium
    environment also ends at that environment's `reward_threshold`. The run is a `success` if the total reward has risen
    by more than two standard errors. Otherwise its status says "no clear gain". With neither `steps` nor `stop`,
    success means reaching the threshold, if the environment has one and no wrapper or time limit of your own.

    **Raises:** `InputError` for a discount outside [0, 1), a policy that does not fit, or rewards that are not finite
    from the start. A later reward that is not finite ends the run as diverged, and an earlier policy is returned.

    **Source:** Fatkhullin, Barakat, Kireeva and He, ICML 2023.

    **Example:** Learn to push a point mass to the origin. Success means that the total reward rose by two standard
    errors.

    ```pycon
    >>> import fallline as fl
    >>> run = fl.policy.normalized_policy_gradient(fl.policy.point_mass(), steps=500)
    >>> print(run.success)
    True
    ```
    """
    problem = PolicyProblem(environment, discount)

    is_discrete = problem.environment.is_discrete
    algorithm = "training of a policy"
    if solver is None and is_discrete:
        solver = _choose_discrete_solver(problem, policy is None, read_required_reward(environment) is not None)
        if solver.entropy_weight is not None:
            algorithm = "policy gradient for rare rewards"
    elif solver is None:
        solver = policy_gradient(episodes=_CONTINUOUS_EPISODES, gae_lambda=_CONTINUOUS_GAE_LAMBDA)

    if policy is None and is_discrete:
        policy = Policy(problem.environment, (), key=key)
    elif policy is None:
        policy = Policy(problem.environment, _CONTINUOUS_HIDDEN_SIZES, key=key, deviation=_CONTINUOUS_DEVIATION)

    # A run to a limit of the user's choice is not expected to solve the task.
    required_reward = read_required_reward(environment) if steps is None and "stop" not in options else None

    if "stop" not in options:
        stopping_rule = make_reward_threshold_rule(environment)
        if stopping_rule is not None:
            options["stop"] = stopping_rule

    return train_policy(
        problem,
        policy,
        solver,
        algorithm=algorithm,
        required_reward=required_reward,
        steps=_DEFAULT_STEPS if steps is None else steps,
        every=every,
        key=key,
        **options,
    )


def _choose_discrete_solver(problem: PolicyProblem, has_default_policy: bool, has_threshold: bool) -> PolicyGradient:
    """Return the default solver for a task with discrete actions."""
    flat_reward = measure_flat_reward(problem.environment) if has_default_policy else None
    has_small_observations = math.prod(problem.environment.observation_shape) <= _RARE_REWARD_OBSERVATION_SIZE
    if has_small_observations and has_rare_reward(problem.environment):
        step_size = _LINEAR_STEP_LENGTH if has_default_policy else _FLAT_REWARD_STEP_LENGTH
        solver = policy_gradient(step_size, episodes=_RARE_REWARD_EPISODES, gae_lambda=_RARE_REWARD_GAE_LAMBDA)
        return dataclasses.replace(solver, flat_reward=flat_reward, entropy_weight=_RARE_REWARD_ENTROPY_WEIGHT)

    if flat_reward is not None:
        return dataclasses.replace(policy_gradient(_FLAT_REWARD_STEP_LENGTH), flat_reward=flat_reward)
    if has_default_policy and has_threshold:  # Long steps may collapse to a poor action, which only that reveals.
        return policy_gradient(_LINEAR_STEP_LENGTH)
    return policy_gradient()
