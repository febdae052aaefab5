"""L-BFGS for convex functions that may have kinks, in one compiled loop.

The step along a direction is found by halving and doubling until it meets the weak conditions of Wolfe: the value has
fallen enough, and the slope has risen enough. Optax's search bounds the slope from both sides, which no step may meet
where the slope jumps.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int

__all__ = ["Memory", "Run", "begun", "descended", "lowest"]

_MEMORY = 20  # steps that the curvature is estimated from
_TRIALS = 30  # of a length, after which the run ends
_DECREASE, _SLOPE = 1e-4, 0.9  # Wolfe's two numbers
_OFTEN, _LEAST, _STEEP = 20, 1e-6, 1e-3  # at a kink: so many steps fall by less, and the gradient is still larger


class Memory(NamedTuple):
    """The last steps, the changes of the gradient, and one over their products; the newest at the end."""

    steps: Float[Array, "memory n"]
    changes: Float[Array, "memory n"]
    weights: Float[Array, " memory"]

    @staticmethod
    def empty(like: Float[Array, " n"]) -> Memory:
        none = jnp.zeros((_MEMORY, len(like)), like.dtype)
        return Memory(none, none, none[:, 0])

    def add(self, step: Float[Array, " n"], change: Float[Array, " n"]) -> Memory:
        product = jnp.vdot(step, change)
        weight = jnp.where(product > 0, 1 / jnp.where(product > 0, product, 1), 0)
        return Memory(*(jnp.append(a[1:], b[None], axis=0) for a, b in zip(self, (step, change, weight), strict=True)))

    def times(self, g: Float[Array, " n"], inverse: Callable[[Array], Array] | None = None) -> Float[Array, " n"]:
        """The estimated inverse of the Hessian times `g`, by the two loops of L-BFGS.

        `inverse` multiplies by the estimate without any steps; by default that is a number.
        """

        def back(g: Array, pair: Memory) -> tuple[Array, Array]:
            part = pair.weights * jnp.vdot(pair.steps, g)
            return g - part * pair.changes, part

        def forth(g: Array, given: tuple[Memory, Array]) -> tuple[Array, None]:
            pair, part = given
            return g + (part - pair.weights * jnp.vdot(pair.changes, g)) * pair.steps, None

        rest, parts = jax.lax.scan(back, g, self, reverse=True)
        if inverse is not None:
            return jax.lax.scan(forth, inverse(rest), (self, parts))[0]
        newest, change = self.weights[-1], self.changes[-1]
        unit = jnp.where(newest > 0, 1 / (newest * jnp.vdot(change, change)), 1 / jnp.maximum(1, jnp.linalg.norm(g)))
        return jax.lax.scan(forth, unit * rest, (self, parts))[0]


class Run(NamedTuple):
    """The last point, the direction from there, the length to try next and its bounds.

    `mark` is a value some steps ago, and `is_stuck` says that it has hardly fallen since.
    """

    x: Float[Array, " n"]
    value: Float[Array, ""]
    gradient: Float[Array, " n"]
    memory: Memory
    direction: Float[Array, " n"]
    length: Float[Array, ""]
    low: Float[Array, ""]
    high: Float[Array, ""]
    steps: Int[Array, ""]
    trials: Int[Array, ""]
    mark: Float[Array, ""]
    is_stuck: Bool[Array, ""]


def lowest(
    fn: Callable[[Array], tuple[Array, Array]], x: Float[Array, " n"], tolerance: Any, steps: Any
) -> tuple[Float[Array, " n"], Float[Array, ""], Int[Array, ""]]:
    """Minimize `fn`, which returns value and gradient: the last point, its value, and the number of steps.

    It ends when the magnitudes of the gradient's entries add up to at most `tolerance`, or where the value hardly falls
    because of a kink. Values are taken to be of the order of 1: a rise by a few units of rounding does not count.
    """
    found = descended(fn, begun(x), tolerance, steps)
    return found.x, found.value, found.steps - 1


def begun(x: Float[Array, " n"]) -> Run:
    """The run before its first attempt, which goes nowhere, gives value and gradient at x, and counts as a step."""
    zero = jnp.zeros((), x.dtype)
    return Run(
        x, zero + jnp.inf, jnp.zeros_like(x), Memory.empty(x), jnp.zeros_like(x),
        zero, zero, zero + jnp.inf, jnp.int32(0), jnp.int32(0), zero + jnp.inf, jnp.bool_(False),
    )  # fmt: skip


def descended(fn: Callable[[Array], tuple[Array, Array]], start: Run, tolerance: Any, steps: Any) -> Run:
    """The run of `lowest`, continued until it ends or has taken `steps` in all."""
    rounding = 4 * jnp.finfo(start.x.dtype).eps

    def attempt(now: Run) -> Run:
        there = now.x + now.length * now.direction
        value, gradient = fn(there)
        slope = jnp.vdot(now.gradient, now.direction)
        is_long = ~(value <= now.value + _DECREASE * now.length * slope + rounding)  # also where it is not finite
        is_short = ~is_long & (jnp.vdot(gradient, now.direction) < _SLOPE * slope)
        low, high = jnp.where(is_short, now.length, now.low), jnp.where(is_long, now.length, now.high)
        length = jnp.where(jnp.isfinite(high), (low + high) / 2, 2 * low)
        again = now._replace(length=length, low=low, high=high, trials=now.trials + 1)
        memory = now.memory.add(there - now.x, gradient - now.gradient)
        fresh = (jnp.ones_like(length), jnp.zeros_like(low), jnp.full_like(high, jnp.inf), now.steps + 1, jnp.int32(0))
        is_time = now.steps % _OFTEN == 0
        is_stuck = is_time & (now.mark - value < _LEAST) & (jnp.sum(jnp.abs(gradient)) > _STEEP)
        mark = jnp.where(is_time, value, now.mark)
        moved = Run(there, value, gradient, memory, -memory.times(gradient), *fresh, mark, is_stuck)
        return jax.tree.map(lambda a, b: jnp.where(is_long | is_short, a, b), again, moved)

    def goes_on(now: Run) -> Array:
        is_done = (now.steps > 0) & (jnp.sum(jnp.abs(now.gradient)) <= tolerance)
        return ~is_done & (now.steps <= steps) & (now.trials < _TRIALS) & ~now.is_stuck

    return jax.lax.while_loop(goes_on, attempt, start)
