"""Derivative-free problems: a simulation, a game, an external service."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import ClassVar, Protocol, cast

import equinox as eqx
import jax
import jax.numpy as jnp
from jaxtyping import Array, ArrayLike, Float, PyTree

from ..core.errors import InputError, check_flag
from ..core.objectives.binding import trace_problem
from ..core.objectives.oracles import Oracles
from ..core.objectives.problem import Objective, Problem
from ..core.results.calls import Calls

__all__ = ["ValuesOnly", "evaluate_on_sample", "is_noisy", "project_to_feasible_set", "simulator"]

_DROPPED_SEED_BITS = 8  # of 32, so that a seed crosses over to NumPy exactly as a 32-bit float


class ConvexSet(Protocol):
    """A set of allowed points, or a problem that has one. Either method may be missing."""

    def project(self, x: PyTree, /) -> PyTree: ...

    def lmo(self, g: PyTree, /) -> PyTree: ...


class ValuesOnly(Problem):
    """The values of another problem, without its derivatives; `simulator` makes it of a function.

    `noisy`: the last argument of `inner` is the key of a sample. The `feasible_set` is one of
    `fallline.parts.prox`, or None.
    """

    measures: ClassVar[tuple[str, ...]] = ("value",)
    measuring: ClassVar[Calls] = Calls(value=1)

    inner: Problem
    noisy: bool = eqx.field(static=True, default=False)
    feasible_set: PyTree = None

    @property
    def oracles(self) -> frozenset[str]:  # type: ignore[override]
        set_oracles = [name for name in ("lmo", "project") if hasattr(self.feasible_set, name)]
        return frozenset({"value", *set_oracles})

    def lmo(self, g: PyTree) -> PyTree:
        """Return the allowed point s that minimizes ⟨g, s⟩."""
        return self.feasible_set.lmo(g)

    def project(self, x: PyTree) -> PyTree:
        """Return the allowed point nearest to `x`."""
        return self.feasible_set.project(x)

    def measure(self, x: PyTree) -> dict[str, Float[Array, ""]]:
        return {"value": self.value(x)}

    @property
    def random(self) -> bool:
        return self.noisy

    def value(self, x: PyTree) -> Float[Array, ""]:
        """Return the value at `x`. For a noisy function it is that on one sample, always the same."""
        return self.at_sample(x, jax.random.key(0))

    def at_sample(self, x: PyTree, key: Array) -> Float[Array, ""]:
        """Return the value on the sample of noise that `key` draws. Points with the same key share their sample."""
        if not self.noisy:
            return self.inner.value(x)
        if isinstance(self.inner, Oracles):  # a NumPy function, which gets a seed beside the point
            seed = jax.random.bits(key, (), jnp.uint32) >> _DROPPED_SEED_BITS
            return self.inner.value((x, seed.astype(jnp.float32)))
        with_key = eqx.tree_at(lambda problem: problem.args[0], self.inner, key)
        return with_key.value(x)

    def of_arrays(self, x: PyTree, rebuild: Callable[[PyTree], PyTree]) -> Problem:
        if not isinstance(self.inner, Objective):  # a NumPy function cannot be traced
            return self
        return dataclasses.replace(self, inner=trace_problem(self.inner, x, rebuild))

    @property
    def label(self) -> str:
        return self.inner.label


def evaluate_on_sample(problem: Problem, x: PyTree, key: Array) -> Float[Array, ""]:
    """Evaluate any problem at `x`: on the sample that `key` draws, if the problem is a noisy simulator."""
    return problem.at_sample(x, key) if isinstance(problem, ValuesOnly) else problem.value(x)


def is_noisy(problem: Problem) -> bool:
    """Tell whether the values of `evaluate_on_sample` depend on the key."""
    return isinstance(problem, ValuesOnly) and problem.noisy


def project_to_feasible_set(problem: Problem, x: PyTree) -> PyTree:
    """Project `x` on the problem's set. Without a set, or without its projection, return `x`."""
    return cast(ConvexSet, problem).project(x) if "project" in problem.oracles else x


def minimize_linear(problem: Problem, g: PyTree) -> PyTree:
    """Return the point s of the problem's set that minimizes ⟨g, s⟩. The problem must have the oracle "lmo"."""
    return cast(ConvexSet, problem).lmo(g)


def simulator(
    fn: Callable[..., ArrayLike], *, within: object = None, noisy: bool = False, numpy: bool = False
) -> ValuesOnly:
    """Wrap a function as a problem without derivatives, for `minimize`, `sweep` and `race`.

    **Arguments:**
    - `fn`: `fn(x)` returns a real number, NaN where the objective is not defined.
    - `within`: the set of allowed points, such as `fallline.parts.prox.Box(0, 1)`; by default all are.
    - `noisy`: the function is `fn(x, key)`, and its noise depends on the key of `jax.random` alone, so that two points
      can share a sample. The values in a run's records are all computed with one fixed key.
    - `numpy`: the function is not written in JAX. It gets `x` as float64 NumPy arrays, and an integer as the seed of
      its noise instead of the key. It must not call JAX.

    **Raises:** `InputError` if `fn` is not a function, `within` is not a set, or a flag is not a boolean. A run also
    raises it if the function fails.
    """
    if not callable(fn) or isinstance(fn, Problem):
        raise InputError("fn", got=repr(fn), expected="a function from a point to a real number")
    is_set = hasattr(within, "project") or hasattr(within, "lmo")
    if within is not None and not is_set:
        raise InputError(
            "within", got=repr(within), expected="a set with `project` or `lmo`, such as fallline.parts.prox.Box(0, 1)"
        )
    check_flag("noisy", noisy)
    check_flag("numpy", numpy)

    if not numpy:
        # A JAX function becomes an `Objective`. Solvers later replace this placeholder key by the key of each sample.
        args = (jax.random.key(0),) if noisy else ()
        return ValuesOnly(Objective(fn, args), noisy, within)

    def seeded(point_and_seed: tuple[PyTree, float]) -> ArrayLike:
        """Call a noisy NumPy function. `evaluate_on_sample` passes the seed beside the point, as a float."""
        point, seed = point_and_seed
        return fn(point, int(seed))

    # `Oracles` wraps a function that JAX cannot trace.
    return ValuesOnly(Oracles(seeded if noisy else fn), noisy, within)
