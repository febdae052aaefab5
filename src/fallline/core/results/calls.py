"""How often a run called each oracle, and what that costs."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import equinox as eqx
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, ArrayLike, Int

from ..errors import InputError, check_choice, check_nonnegative, is_traced

__all__ = [
    "DEFAULT_ORACLE_COSTS",
    "Calls",
    "complete_oracle_costs",
    "count_overflows",
    "counts_as_int32",
    "saturate_overflowed_counts",
    "true_counts_as_floats",
    "true_counts_as_integers",
]

DEFAULT_ORACLE_COSTS: Mapping[str, float] = {"gradient": 1.0, "value": 0.5, "hvp": 2.0, "minibatch": 1.0}
"""What one call of each common oracle costs, in gradients; a minibatch is scaled by its fraction of the data."""

_MAX_INT32 = np.iinfo(np.int32).max
_PRINTED_NAMES = {"hvp": "Hessian-vector", "tangent": "Jacobian-vector"}


class Calls(eqx.Module):
    """Oracle calls of a run, by the oracle's name: `calls.gradient` is an integer scalar. `+` adds.

    A gradient includes the value at the same point: both together count as one `gradient`. A `minibatch` is one
    value and gradient over a sample of a finite sum. The four names of `DEFAULT_ORACLE_COSTS` are always there. Other
    oracles of a problem are counted under their own names, `Calls(component=1)`; the problem's `prices` say what a call
    costs.
    """

    counts: dict[str, Int[Array, ""] | int]

    def __init__(self, **counts: Any):
        self.counts = {**dict.fromkeys(DEFAULT_ORACLE_COSTS, 0), **counts}

    def __getattr__(self, name: str) -> Any:
        counts = self.__dict__.get("counts", {})
        if name in counts:
            return counts[name]
        raise AttributeError(f"no oracle {name!r} among the counts of {', '.join(counts)}")

    def __add__(self, other: Calls) -> Calls:
        names = self.counts | other.counts
        return Calls(**{name: _add_counts(self.counts.get(name, 0), other.counts.get(name, 0)) for name in names})

    def as_dict(self) -> dict[str, int]:
        """The counts by oracle name, without the oracles that were never called."""
        return {name: int(self.counts[name]) for name in self.oracles if int(self.counts[name])}

    @property
    def oracles(self) -> tuple[str, ...]:
        """The counted oracles: those of `DEFAULT_ORACLE_COSTS`, then others. (JAX sorts dictionary keys.)"""
        return (*DEFAULT_ORACLE_COSTS, *(name for name in self.counts if name not in DEFAULT_ORACLE_COSTS))

    def cost(self, prices: Mapping[str, float] = DEFAULT_ORACLE_COSTS, minibatch_share: float = 1.0) -> Any:
        """Return the cost of all calls, in gradients of the full objective.

        `prices` has the cost of one call of each oracle. That of a minibatch is multiplied by `minibatch_share`, the
        fraction of the data that it holds.

        **Raises:** `InputError` for a counted oracle that has no cost weight.
        """
        unpriced = self.counts.keys() - prices.keys()
        if unpriced:
            raise InputError("prices", got=", ".join(prices), expected=f"also {', '.join(sorted(unpriced))}")
        fractions = {"minibatch": minibatch_share}
        return sum(prices[name] * fractions.get(name, 1.0) * count for name, count in self.counts.items())

    def __str__(self) -> str:
        names = {name: name.replace("_", " ") for name in self.counts} | _PRINTED_NAMES
        return ", ".join(f"{count} {names[name]}" for name, count in self.as_dict().items()) or "none"


def _add_counts(a: ArrayLike, b: ArrayLike) -> ArrayLike:
    """Add two counts. Outside compiled code the sum has 64 bits where 32 do not hold it."""
    are_python_integers = type(a) is int and type(b) is int
    if are_python_integers or is_traced((a, b)):
        return a + b

    a = np.asarray(a)
    b = np.asarray(b)
    if a.dtype.kind == "f" or b.dtype.kind == "f":
        return a + b
    return _to_int32_if_possible(a.astype(np.int64) + b)


def _to_int32_if_possible(count: np.ndarray) -> np.ndarray:
    return count.astype(np.int32) if np.all(count <= _MAX_INT32) else count


# Compiled code counts in int32, which overflows. The loop counts the overflows in `laps`: a vector with an entry for
# each oracle, in the order of their sorted names.


def count_overflows(before: Calls, after: Calls) -> Int[Array, " oracles"]:
    """Return 1 for each oracle whose int32 count has overflowed in one step, and 0 for the others."""
    names = sorted(before.counts)
    old = jnp.stack([before.counts[name] for name in names])
    new = jnp.stack([after.counts[name] for name in names])
    return ((old >= 0) & (new < 0)).astype(jnp.int32)


def true_counts_as_floats(calls: Calls, overflows: Int[Array, " oracles"], dtype: DTypeLike) -> Calls:
    """Return the true counts as floats, for compiled code, by adding 2³² for each overflow in `overflows`."""
    totals = {}
    for i, name in enumerate(sorted(calls.counts)):
        totals[name] = jnp.asarray(calls.counts[name], dtype) + 2.0**32 * overflows[i].astype(dtype)
    return Calls(**totals)


def saturate_overflowed_counts(calls: Calls, solver_calls: Calls, overflows: Int[Array, " oracles"]) -> Calls:
    """Replace each overflowed count by the largest int32. `overflows` counts the overflows of `solver_calls`."""
    has_overflowed = {name: overflows[i] > 0 for i, name in enumerate(sorted(solver_calls.counts))}
    capped = {}
    for name, count in calls.counts.items():
        capped[name] = jnp.where(has_overflowed.get(name, False) | (count < 0), _MAX_INT32, count)
    return Calls(**capped)


def true_counts_as_integers(calls: Calls, laps: Int[ArrayLike, "*runs oracles"]) -> Calls:
    """Return the true counts as NumPy integers, by adding 2³² for each overflow in `laps`."""
    overflows_by_oracle = np.moveaxis(np.asarray(laps, np.int64), -1, 0)
    totals = {}
    for name, overflows in zip(sorted(calls.counts), overflows_by_oracle, strict=True):
        totals[name] = _to_int32_if_possible(np.asarray(calls.counts[name], np.int64) + 2**32 * overflows)
    return Calls(**totals)


def complete_oracle_costs(
    weights: Mapping[str, float], default_costs: Mapping[str, float] = DEFAULT_ORACLE_COSTS
) -> dict[str, float]:
    """Check the user's `weights`, the costs of one call by oracle, and complete them with `default_costs`.

    **Raises:** `InputError` for a name that is no oracle, or a weight that is not a number of at least 0.
    """
    if not isinstance(weights, Mapping):
        raise InputError("weights", got=repr(weights), expected="costs by the names of oracles, such as {'hvp': 2.0}")
    for name, price in weights.items():
        check_choice("weights", name, default_costs)
        check_nonnegative(name, price)
    return {**default_costs, **weights}


def counts_as_int32(calls: Calls) -> Calls:
    """The same counts as int32 arrays, as the compiled loop needs them."""
    return Calls(**{name: jnp.asarray(n, jnp.int32) for name, n in calls.counts.items()})
