"""The baseline of policy gradients: a regression of the return on observation and time, and advantages from it.

Returns and values are discounted from the episode's start.
"""

from __future__ import annotations

import math

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float

from .rollout import Episodes, PolicyProblem

__all__ = [
    "MAX_OBSERVATION_SIZE",
    "build_normal_equations",
    "compute_action_weights",
    "compute_gae_advantages",
    "compute_observation_statistics",
    "count_baseline_features",
]

MAX_OBSERVATION_SIZE = 64  # by default, larger observations are not used, since each step costs the cube of this
_NUM_TIME_POWERS = 4  # the regression has a cubic polynomial of the time
_RIDGE = 1e-4  # relative to the number of episodes; it keeps the normal equations solvable in float32

_NUM_FOURIER_FEATURES = 48
_MEAN_SQUARED_FREQUENCY = 3.0  # so that a wave changes by about two radians over a standard deviation


def compute_gae_advantages(
    rewards: Array, values: Array, discount: float | Array, gae_lambda: float | Array
) -> Float[Array, "horizon episodes"]:
    """Compute generalized advantage estimates: the sums of future temporal-difference errors, weighted by (γλ)ᵏ.

    γ is `discount` and λ is `gae_lambda`. The rewards and the values must be 0 after an episode's end.
    """
    discount = jnp.asarray(discount, rewards.dtype)
    td_errors = (rewards - values).at[:-1].add(discount * values[1:])

    def accumulate(next_advantage: Array, td_error: Array) -> tuple[Array, Array]:
        advantage = td_error + discount * gae_lambda * next_advantage
        return advantage, advantage

    _, estimates = jax.lax.scan(accumulate, jnp.zeros_like(td_errors[0]), td_errors, reverse=True)
    return estimates


def count_baseline_features(
    problem: PolicyProblem, with_fourier_features: bool, max_size: int = MAX_OBSERVATION_SIZE
) -> int:
    """Count the features of the regression. With `with_fourier_features` they include the random Fourier features."""
    fourier_features = _NUM_FOURIER_FEATURES if with_fourier_features else 0
    return _NUM_TIME_POWERS + 2 * _regression_observation_size(problem, max_size) + fourier_features


def compute_observation_statistics(
    problem: PolicyProblem, episodes: Episodes, max_size: int = MAX_OBSERVATION_SIZE
) -> Float[Array, "2 observed"]:
    """Compute the mean and the standard deviation of the observations, which scale the random Fourier features.

    Advantages that trust the regression need these features: powers of single numbers fit a value function too poorly.
    The result is empty for observations of more than `max_size` numbers, which the regression then leaves out.
    """
    observations = _observations_for_regression(problem, episodes, max_size)
    alive = episodes.alive[..., None]
    mean = jnp.mean(observations, (0, 1), where=alive)
    deviation = jnp.std(observations, (0, 1), where=alive)
    return jnp.stack([mean, jnp.where(deviation > 0, deviation, 1)])


def build_normal_equations(
    problem: PolicyProblem, episodes: Episodes, observation_statistics: Array | None = None
) -> Array:
    """Compute the Gram matrix of the regression on these episodes, with the right-hand side as a last column."""
    features = _compute_baseline_features(problem, episodes, observation_statistics)
    features_and_returns = jnp.dstack([features, _rewards_to_go(problem, episodes)])
    return jnp.einsum("hei,hej->ij", features, features_and_returns)


def compute_action_weights(
    problem: PolicyProblem,
    episodes: Episodes,
    baseline_equations: Array | None,
    observation_statistics: Array | None,
    gae_lambda: float | None,
) -> Float[Array, "horizon episodes"]:
    """Compute the weight of each action's log-probability in the policy gradient.

    The weight is the return from that step on, minus the value that the baseline predicts. With `gae_lambda`, the
    weight is the generalized advantage estimate instead.

    **Arguments:**
    - `baseline_equations`: the normal equations [XᵀX, Xᵀy] of the baseline's regression, or None for no baseline.
    - `observation_statistics`: the mean and the standard deviation of the observations, for Fourier features, or None.
    """
    if baseline_equations is None:
        return _rewards_to_go(problem, episodes)

    features = _compute_baseline_features(problem, episodes, observation_statistics)
    values = features @ _solve_ridge_regression(baseline_equations)
    if gae_lambda is None:
        return _rewards_to_go(problem, episodes) - values

    # Here, rewards and values are all discounted from the episode's start: step t carries the factor `discounts[t]`.
    discounts = problem.discounts(values.dtype)

    # The rewards may all contain a large constant. The fitted values leave out the return of that constant, which
    # `problem.baseline` computes. GAE uses the raw rewards, so add that return back.
    offset_return = problem.baseline(episodes)
    full_values = values + discounts * offset_return

    # The discounts are already applied, so GAE must not apply them again.
    return compute_gae_advantages(
        discounts * episodes.rewards, full_values, discount=1.0, gae_lambda=jnp.asarray(gae_lambda, full_values.dtype)
    )


def _solve_ridge_regression(equations: Array) -> Array:
    """Return the coefficients of a ridge regression from its normal equations [XᵀX, Xᵀy]."""
    gram = equations[:, :-1]
    right_side = equations[:, -1]

    # The ridge grows with the amount of data, which the entry of the first, constant feature measures.
    data_weight = jnp.maximum(equations[0, 0], 1)
    ridge = _RIDGE * data_weight * jnp.eye(len(equations), dtype=equations.dtype)
    return jnp.linalg.solve(gram + ridge, right_side)


def _rewards_to_go(problem: PolicyProblem, episodes: Episodes) -> Float[Array, "horizon episodes"]:
    """Sum the discounted rewards from each step on, and subtract the return of the problem's constant reward."""
    discounts = problem.discounts(episodes.rewards.dtype)
    return jax.lax.cumsum(discounts * episodes.rewards, reverse=True) - discounts * problem.baseline(episodes)


def _regression_observation_size(problem: PolicyProblem, max_size: int) -> int:
    size = math.prod(problem.environment.observation_shape)
    return size if size <= max_size else 0


def _observations_for_regression(
    problem: PolicyProblem, episodes: Episodes, max_size: int
) -> Float[Array, "horizon episodes observed"]:
    """Flatten the observations, standardized if the policy stored them so. Large ones give an empty last axis."""
    observations = episodes.observations if episodes.notes is None else episodes.notes
    return observations.reshape(*episodes.rewards.shape, -1)[..., : _regression_observation_size(problem, max_size)]


def _compute_baseline_features(
    problem: PolicyProblem, episodes: Episodes, observation_statistics: Array | None
) -> Float[Array, "horizon episodes features"]:
    """Compute the baseline's regressors for each step: powers of the time and of the observation, times the discount.

    `observation_statistics` is the mean and the standard deviation of the observations. With it, random Fourier
    features are added. The regressors are 0 after an episode's end.
    """
    horizon, episode_count = episodes.rewards.shape
    dtype = episodes.rewards.dtype
    max_size = MAX_OBSERVATION_SIZE if observation_statistics is None else observation_statistics.shape[1]
    observations = _observations_for_regression(problem, episodes, max_size)

    squashed = jnp.tanh(observations)  # so that the baseline is bounded
    time = jnp.broadcast_to(jnp.linspace(0, 1, horizon, dtype=dtype)[:, None], (horizon, episode_count))
    features = [time**power for power in range(_NUM_TIME_POWERS)]
    features += [squashed, squashed**2]

    if observation_statistics is not None:
        rng = np.random.default_rng(0)  # every call must draw the same features
        observation_size = observations.shape[-1]

        # Each frequency vector has the same expected squared norm, whatever the size of the observations.
        frequency_scale = math.sqrt(_MEAN_SQUARED_FREQUENCY / max(observation_size, 1))
        frequencies = jnp.asarray(rng.normal(0, frequency_scale, (observation_size, _NUM_FOURIER_FEATURES)), dtype)
        phases = jnp.asarray(rng.uniform(0, 2 * np.pi, _NUM_FOURIER_FEATURES), dtype)
        mean, deviation = observation_statistics
        standardized = (observations - mean) / deviation
        features.append(jnp.cos(standardized @ frequencies + phases))

    # The returns to be predicted are discounted from the episode's start, so the regressors are too.
    step_weights = problem.discounts(dtype) * episodes.alive
    return step_weights[..., None] * jnp.dstack(features)
