"""LV-HBA: how the suite runs and calls it."""

from __future__ import annotations

from typing import Any

import equinox as eqx
import jax.numpy as jnp
import numpy as np

from conformance.cases.bilevel import fits, follows
from conformance.checks import Case, ticked
from fallline.bilevel import CoupledBilevel, lv_hba
from fallline.bilevel.polyhedra import HalfSpace


class CountedCoupled(CoupledBilevel):
    """Two levels in 5 and 37 coordinates with a budget that the start meets, whose oracles are counted."""

    tick: Any = eqx.field(static=True)

    def __init__(self, dtype, tick):
        super().__init__(fits, follows, HalfSpace(np.ones(42, np.float32), 150.0))
        self.tick = tick

    def value(self, x):
        ticked(self.tick, "value")
        return super().value(x)

    def upper_gradient(self, x, y, sample):
        ticked(self.tick, "upper_gradient")
        return super().upper_gradient(x, y, sample)

    def lagrangian_gradient(self, x, y, multipliers):
        ticked(self.tick, "lagrangian_gradient")
        return super().lagrangian_gradient(x, y, multipliers)


def together(dtype):
    """y near its solution for x, which is slow to move."""
    return jnp.asarray(2 + 0.1 * np.cos(np.arange(5.0)), dtype), jnp.asarray(2 + 0.1 * np.sin(np.arange(37.0)), dtype)


CASE = Case(
    lambda: lv_hba(0.05),
    lambda: lv_hba(0.04, penalty=3.0, growth=0.2, limit=2.0),
    CountedCoupled,
    together,
    copies=2,  # y and θ, which both steps use
)

BUDGET = HalfSpace(np.ones(42, np.float32), 150.0)

CALLS = {CoupledBilevel: {"upper": fits, "lower": follows, "both": BUDGET}}
