"""Consensus-based optimization: how the suite runs and calls it."""

from __future__ import annotations

from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np

from conformance.checks import Case, ticked
from conformance.instances import bowl
from fallline import Problem
from fallline.blackbox import Found, consensus_based_optimization, search, simulator


class CountedValues(Problem):
    """A function whose values are counted for each point, under `vmap` too."""

    fn: Any = eqx.field(static=True)
    tick: Any = eqx.field(static=True)

    def value(self, x):
        if self.tick is not None:
            jax.debug.callback(lambda _: self.tick("value"), x)
        return self.fn(x)

    def value_and_gradient(self, x):
        ticked(self.tick, "gradient")
        return jax.value_and_grad(self.fn)(x)


def start(dtype):
    return jnp.asarray(0.3 * np.sin(np.arange(7.0)), dtype)


CASE = Case(
    lambda: consensus_based_optimization(particles=20, spread=1.0),
    lambda: consensus_based_optimization(0.01, particles=20, spread=1.0, noise=4.0, alpha=30.0, cooling=0.99),
    lambda dtype, tick: CountedValues(bowl, tick),
    start,
    copies=1,
)

CALLS = {
    Found: None,
    search: {"value": lambda x: float(np.sum(x**2)), "lower": [-1.0, -1.0], "upper": 1.0, "calls": 100},
    simulator: {"fn": bowl},
}
