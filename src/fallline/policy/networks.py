"""The networks that policies and critics are made of."""

from __future__ import annotations

import functools
import itertools
import math

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, Float, PyTree

from ..core.compilation.compiling import AdaptiveEffortJit
from ..core.errors import InputError, check_count, check_flag, check_positive
from ..core.running.setup import as_random_key
from ..parts.nets import mlp
from .environment import EnvironmentLike, as_environment
from .units import Units, measure_observation_scaling

__all__ = ["Network", "Policy", "build_tanh_network"]

DEFAULT_ACTION_DEVIATION = 0.5  # explores a good part of the usual range of actions, from −1 to 1


class Network(eqx.Module):
    """Dense layers with tanh between them, applied along the last axis."""

    layers: list[tuple[Array, Array]]

    def __call__(self, x: Float[Array, "... inputs"]) -> Float[Array, "... outputs"]:
        return mlp(self.layers, x, jnp.tanh)


@functools.partial(AdaptiveEffortJit, static=("sizes", "dtype"), runs_once=True)
def build_tanh_network(key: Array, sizes: tuple[int, ...], gain: float = 0.01, dtype: DTypeLike = float) -> Network:
    """Build a network with layers of these `sizes`, normal weights of variance 1 / fan-in, and zero biases.

    The last layer is scaled by `gain`. With a small gain, a policy first tries every action.
    """
    shapes = list(itertools.pairwise(sizes))
    boundaries = np.cumsum([fan_in * fan_out for fan_in, fan_out in shapes])
    normals = jax.random.normal(key, (int(boundaries[-1]),), dtype)  # one draw compiles faster than one for each layer
    flat_weights = jnp.split(normals, boundaries[:-1].tolist())
    flat_weights[-1] *= gain

    layers = []
    for flat, (fan_in, fan_out) in zip(flat_weights, shapes, strict=True):
        weights = flat.reshape(fan_in, fan_out) / fan_in**0.5
        layers.append((weights, jnp.zeros(fan_out, dtype)))
    return Network(layers)


class Policy(eqx.Module):
    """A policy for one agent, ready to be trained.

    Called with an observation it returns the logits `(actions,)` of discrete actions, or the mean and the standard
    deviation of Gaussian ones, both in the shape of an action. Any model that does so can take its place.

    **Arguments:**
    - `environment`: as for `as_environment`.
    - `hidden`: the widths of the hidden layers. Without any, the policy is linear.
    - `key`: a key or a seed.
    - `standardize`: whether the policy centers and scales its observations, by its `measure_observation_scaling`. It
      does so only if they are not of a size near 1 in some episodes with random actions.
    - `deviation`: the initial standard deviation of continuous actions.

    **Raises:** `InputError` for widths that are not a tuple of positive integers.
    """

    body: Network
    log_deviation: Array | None
    observation_units: Units | None = eqx.field(static=True)

    def __init__(
        self,
        environment: EnvironmentLike,
        hidden: tuple[int, ...] = (),
        *,
        key: Array | int = 0,
        standardize: bool = True,
        deviation: float = DEFAULT_ACTION_DEVIATION,
    ):
        """Build a random network from the environment's observations to its actions."""
        environment = as_environment(environment)
        check_flag("standardize", standardize)
        check_positive("deviation", deviation)
        if not isinstance(hidden, tuple):
            raise InputError("hidden", got=repr(hidden), expected="a tuple of widths, such as (32, 32)")
        for width in hidden:
            check_count("hidden", width, 1)

        input_size = math.prod(environment.observation_shape)
        output_size = int(np.prod(environment.actions))
        self.body = build_tanh_network(as_random_key(key, "a new policy"), (input_size, *map(int, hidden), output_size))

        if environment.is_discrete:
            self.log_deviation = None
        else:
            self.log_deviation = jnp.full(environment.actions, math.log(deviation), float)
        self.observation_units = measure_observation_scaling(environment) if standardize else None

    def __call__(self, observation: Array) -> PyTree:
        features = jnp.ravel(observation)
        if self.observation_units is not None:
            features = self.observation_units(features)
        outputs = self.body(features)
        if self.log_deviation is None:
            return outputs
        return outputs.reshape(self.log_deviation.shape), jnp.exp(self.log_deviation)
