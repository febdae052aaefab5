"""Small environments that need no other package."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array

from .environment import Environment

__all__ = ["point_mass"]


def point_mass() -> Environment:
    """A mass on a line, to be pushed to the origin and held there for 40 steps.

    It starts at rest at p = ±1, with noise of deviation 0.1. The observation is tanh of (p, v), and the real action a
    gives the force F = tanh a. Then p ← p + 0.3 v and v ← 0.9 v + 0.3 F; the reward is exp(−2p²) − 0.05 F².
    """
    return Environment(_place_mass, _push_mass, (), 40)


def _place_mass(key: Array) -> Any:
    side, noise = jax.random.normal(key, (2,))
    state = jnp.array([jnp.sign(side) + 0.1 * noise, 0.0])
    return jnp.tanh(state), state


def _push_mass(key: Array, state: Array, action: Array) -> Any:
    (position, velocity), force = state, jnp.tanh(action)
    state = jnp.array([position + 0.3 * velocity, 0.9 * velocity + 0.3 * force])
    return jnp.tanh(state), state, jnp.exp(-2 * position**2) - 0.05 * force**2, False
