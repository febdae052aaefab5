"""How much a traced program computes, beside how much of it there is to compile."""

from __future__ import annotations

import math
from typing import NamedTuple

import jax
import jax.extend.core as jex

__all__ = ["WorkEstimate", "count_iterations", "estimate_equation", "estimate_work"]

_WHILE_ITERATIONS = 30  # assumed for a `while` loop in set-up code, such as a power iteration
_PARTIAL_READS = ("gather", "dynamic_slice", "slice")
_PARTIAL_WRITES = ("dynamic_update_slice", "scatter")  # as prefixes of the primitives' names


class WorkEstimate(NamedTuple):
    """The number of operations, the array entries that they handle, and those entries with every iteration counted.

    `square_roots` counts the entries whose square root is taken.
    """

    operations: int
    entries: int
    repeated_entries: int
    square_roots: int = 0


def estimate_work(jaxpr: jex.Jaxpr) -> WorkEstimate:
    """Estimate the work of a program, including that of the programs inside it."""
    return _add_up([estimate_equation(eqn) for eqn in jaxpr.eqns])


def _add_up(parts: list[WorkEstimate]) -> WorkEstimate:
    return WorkEstimate(
        operations=sum(part.operations for part in parts),
        entries=sum(part.entries for part in parts),
        repeated_entries=sum(part.repeated_entries for part in parts),
        square_roots=sum(part.square_roots for part in parts),
    )


def count_iterations(eqn: jex.JaxprEqn) -> int:
    """Return how often an equation runs its inner program. For a `while` loop a typical count is assumed."""
    return _WHILE_ITERATIONS if eqn.primitive.name == "while" else int(eqn.params.get("length", 1))


def estimate_equation(eqn: jex.JaxprEqn) -> WorkEstimate:
    """Estimate the work of an equation: that of its inner programs, or else the size of its largest array.

    The main counts of the estimate are:
    - `operations`: the number of operations.
    - `entries`: the array entries that they handle, with the body of a loop counted once.
    - `repeated_entries`: the same, but with the body of a loop counted once for each iteration.
    """
    name = eqn.primitive.name

    # A partial write is a `dynamic_update_slice` or a scatter. Prefixes also match variants such as "scatter-add".
    is_partial_write = name.startswith(_PARTIAL_WRITES)
    parameters = jax.tree.leaves(list(eqn.params.values()))
    inner_programs = [value for value in parameters if isinstance(value, jex.Jaxpr)]

    # Ignore the inner program of a scatter, which only says how to combine two numbers.
    if inner_programs and not is_partial_write:
        work = _add_up([estimate_work(body) for body in inner_programs])
        return work._replace(repeated_entries=count_iterations(eqn) * work.repeated_entries)

    # Reading or writing a part of an array does not touch the rest of it.
    if name in _PARTIAL_READS:
        arrays = eqn.outvars
    elif is_partial_write:
        arrays = eqn.invars[1:]  # the updates and indices, without the target
    else:
        arrays = [*eqn.invars, *eqn.outvars]
    entries = max((math.prod(getattr(array.aval, "shape", ())) for array in arrays), default=0)
    square_roots = entries if name == "sqrt" else 0
    return WorkEstimate(operations=1, entries=entries, repeated_entries=entries, square_roots=square_roots)
