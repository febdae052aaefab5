"""List the gaps of an objective: the numbers that are zero exactly at its kinks, such as the operand of `abs`."""

from __future__ import annotations

import dataclasses

import jax
from jaxtyping import PyTree

from ..core.compilation.compiling import jit_with_problem
from ..core.objectives.problem import Problem
from ..core.tracing.pieces import Pieces

__all__ = ["GapLayout", "describe_gaps"]


@jax.tree_util.register_static
@dataclasses.dataclass(frozen=True)
class GapLayout:
    """The gaps of an objective, grouped by the operation that has the kink.

    For each such operation there is its name, its number of gaps, and whether its smooth pieces on both sides can be
    selected. `unlocated_kinks` names the operations whose kinks cannot be located.
    """

    operation_names: tuple[str, ...]
    sizes: tuple[int, ...]
    has_sides: tuple[bool, ...]
    unlocated_kinks: tuple[str, ...]


@jit_with_problem
def describe_gaps(problem: Problem, x: PyTree) -> GapLayout:
    """Trace an objective for the layout of its gaps. Equal programs share the answer, and so are traced only once."""
    pieces = Pieces()
    gap_shapes = jax.eval_shape(lambda x: pieces.gaps(problem, x), x)
    return GapLayout(
        operation_names=tuple(pieces.operation_names),
        sizes=tuple(gap.size for gap in gap_shapes),
        has_sides=tuple(pieces.has_sides),
        unlocated_kinks=tuple(sorted(set(pieces.unlocated_kinks))),
    )
