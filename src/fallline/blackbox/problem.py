"""Derivative-free problems: a simulation, a game, an external service."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any, ClassVar

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree

from ..core.binding import bind
from ..core.calls import Calls
from ..core.errors import InputError, check_flag
from ..core.oracles import Oracles
from ..core.problem import Objective, Problem

__all__ = ["ValuesOnly", "at_sample", "is_noisy", "nearest_allowed", "simulator"]

_SEEDS = 8  # bits that a seed has less than 32, so that it crosses over to NumPy exactly as a 32-bit float


class ValuesOnly(Problem):
    """The values of another problem, without its derivatives; `simulator` makes it of a function.

    `noisy`: the last argument of `inner` is the key of a sample. `within`: the set of allowed points, one of
    `fallline.parts.prox`, or None.
    """

    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    inner: Any
    noisy: bool = eqx.field(static=True, default=False)
    within: Any = None

    @property
    def oracles(self) -> frozenset[str]:  # type: ignore[override]
        return frozenset({"value", *(name for name in ("lmo", "project") if hasattr(self.within, name))})

    def lmo(self, g: PyTree) -> PyTree:
        """The allowed point s with the least ⟨g, s⟩."""
        return self.within.lmo(g)

    def project(self, x: PyTree) -> PyTree:
        """The allowed point nearest to `x`."""
        return self.within.project(x)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}

    @property
    def random(self) -> bool:
        return self.noisy

    def value(self, x: PyTree) -> Float[Array, ""]:
        """The value at `x`; of a noisy function that on one sample, always the same."""
        return self.at_sample(x, jax.random.key(0))

    def at_sample(self, x: PyTree, key: Array) -> Float[Array, ""]:
        """The value on the sample that `key` draws: points with the same key share it."""
        if not self.noisy:
            return self.inner.value(x)
        if isinstance(self.inner, Oracles):
            return self.inner.value((x, (jax.random.bits(key, (), jnp.uint32) >> _SEEDS).astype(jnp.float32)))
        return eqx.tree_at(lambda problem: problem.args[0], self.inner, key).value(x)

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        traced = isinstance(self.inner, Objective)
        return dataclasses.replace(self, inner=bind(self.inner, x, rebuild)) if traced else self

    @property
    def label(self) -> str:
        return self.inner.label


def at_sample(problem: Problem, x: PyTree, key: Array) -> Float[Array, ""]:
    """The value of any problem at `x`, on the sample that `key` draws where the problem is a noisy simulator."""
    return problem.at_sample(x, key) if isinstance(problem, ValuesOnly) else problem.value(x)


def is_noisy(problem: Problem) -> bool:
    """Whether the values of `at_sample` depend on the key."""
    return isinstance(problem, ValuesOnly) and problem.noisy


def nearest_allowed(problem: Any, x: PyTree) -> PyTree:
    """The projection of `x` onto the problem's set, or `x` if it has none."""
    return problem.project(x) if "project" in problem.oracles else x


def simulator(fn: Callable[..., Any], *, within: Any = None, noisy: bool = False, numpy: bool = False) -> ValuesOnly:
    """A function as a problem without derivatives, for `minimize`, `sweep` and `race`.

    **Arguments:**
    - `fn`: `fn(x)` returns a real number, NaN where the objective is not defined.
    - `within`: the set of allowed points, such as `fallline.parts.prox.Box(0, 1)`; by default all are.
    - `noisy`: the function is `fn(x, key)`, and its noise depends on the key of `jax.random` alone, so that two points
      can share a sample. Records show the value on one sample, always the same.
    - `numpy`: the function is not written in JAX. It gets `x` as float64 NumPy arrays, and an integer as the seed of
      its noise instead of the key. It must not call JAX.

    **Raises:** `InputError` for anything but a function, a set and flags; a run raises it where the function fails.
    """
    if not callable(fn) or isinstance(fn, Problem):
        raise InputError("fn", repr(fn), "a function from a point to a real number")
    if within is not None and not (hasattr(within, "project") or hasattr(within, "lmo")):
        raise InputError("within", repr(within), "a set with `project` or `lmo`, such as fallline.parts.prox.Box(0, 1)")
    check_flag("noisy", noisy)
    check_flag("numpy", numpy)
    if not numpy:
        return ValuesOnly(Objective(fn, (jax.random.key(0),) if noisy else ()), noisy, within)

    def seeded(both: tuple[PyTree, Any]) -> Any:
        return fn(both[0], int(both[1]))

    return ValuesOnly(Oracles(seeded if noisy else fn), noisy, within)
