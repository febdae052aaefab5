"""How far a point is from the nondifferentiable points (kinks) of its objective.

`core.tracing.pieces` gives numbers that are zero exactly at a kink, the gaps. If the gradient of a gap g has norm s,
the kink is at a distance of about |g| / s.
"""

from __future__ import annotations

from collections import Counter
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.compilation.compiling import jit_with_problem
from ..core.objectives.problem import Problem
from ..core.running.hosts import gather_full_array
from ..core.tracing._discarded import DiscardedEntries
from ..core.tracing.pieces import Pieces
from ._gap_layout import GapLayout, describe_gaps
from .sampling import unit_vector

__all__ = ["Kinks", "nearest_kinks"]

_KINK_TOLERANCE = 1e-11  # a kink at this distance, relative to the point's size, counts as being at the point
_MAX_TYPICAL_SIZE = 100.0  # a norm beyond this may be only the distance to the origin, and counts for rounding alone
_NUM_PROBES = 8  # random directions along which the gradients of the gaps are estimated
_NUM_TERM_PROBES = 4  # the terms of a gap are needed only to an order of magnitude
_NORM_SAFETY_FACTOR = 5.0  # so many probes underestimate a gradient's norm by this factor with probability 2e-5
_ROUNDING_MARGIN = 16  # a kink within so many rounding errors of the point counts as being at the point
_GAP_ROUNDINGS = 300  # of a gap's terms; a stable solve leaves a few, and the terms are only estimated
_SOLVER_GAP_IN_ROOT_EPSILONS = 64  # of the largest gap; a solver that has converged leaves a smaller one
_PROBE_CLEARANCE = 4  # a probe should be this many times shorter than the distance to the nearest other kink


class Kinks(NamedTuple):
    """The kinks around a point. A *gap* is a number that is zero exactly at a kink, such as the operand of `abs`.

    `radius`: the approximate distance to the nearest kink that the point is not on. `operations_at_kink`: for each kind
    of operation, how many operands are at a kink. `unsupported_operations`: operations whose kinks cannot be located.
    `gap_indices`: the indices of the gaps at a kink, or None where one of them belongs to an operation whose smooth
    pieces cannot be selected.
    """

    radius: float = np.inf
    operations_at_kink: dict[str, int] = {}
    unsupported_operations: tuple[str, ...] = ()
    gap_indices: np.ndarray | None = None

    @property
    def clearance(self) -> float:
        """A distance within which there is no other kink, despite the error of the random estimate `radius`."""
        return self.radius / _NORM_SAFETY_FACTOR


class _GapEstimates[Vector](NamedTuple):
    """What probes around x tell about each gap g.

    **Fields:**
    - `distances`: to the kinks that x is not on. The entries of gaps that are zero or constant are infinite.
    - `is_exact_kink`: marks the gaps that are zero at x, but not nearby.
    - `terms`: the norm of the terms xᵢ ∂g/∂xᵢ, which cancel at a kink.
    """

    distances: Vector
    is_exact_kink: Vector
    gaps: Vector
    terms: Vector


def nearest_kinks(
    problem: Problem, x: PyTree, random: np.random.Generator, size: float, rounding: float | None = None
) -> Kinks:
    """Find the kinks that `x` lies on, up to rounding errors, and estimate the distance to the nearest other kink.

    Each kink has a *gap*, a number that is zero exactly on the kink, such as the operand of `abs`.

    **Arguments:**
    - `size`: the norm of `x`.
    - `rounding`: the relative rounding error of `x`, by default the machine epsilon of its arrays.

    **Returns:** `Kinks`, with the fields
    - `radius`: the distance to the nearest other kink.
    - `operations_at_kink`: the number of kinks at `x`, for each kind of operation.
    - `gap_indices`: the indices of the kinks at `x`. It is None if one of them has no formula for its separate smooth
      pieces, such as z and −z for |z|.
    - `unsupported_operations`: the operations whose kinks cannot be located.
    """
    kinks = _locate_kinks(problem, x, random, size, rounding)
    if not (kinks.operations_at_kink and _find_discarded_entries(problem, x).may_hide_kink):
        return kinks

    # Discarded kinks are dropped only if no others remain, since a condition that switches at x could select them.
    kept_kinks = _locate_kinks(_KeptBranches(problem, x), x, random, size, rounding)
    return kinks if kept_kinks.operations_at_kink or kept_kinks.unsupported_operations else kept_kinks


def _find_discarded_entries(problem: Problem, x: PyTree) -> DiscardedEntries:
    program = jax.make_jaxpr(problem.value)(x)
    return DiscardedEntries(program, [True] * len(jax.tree.leaves(x)), for_derivatives=False)


class _KeptBranches(Problem):
    """An objective whose entries that are discarded at `center` stay constant. It is exact until a condition flips."""

    objective: Problem
    center: PyTree

    def value(self, x: PyTree) -> Array:
        entries = _find_discarded_entries(self.objective, x)
        values = entries.compute_values(jax.tree.leaves(self.center))
        masks = entries.compute_masks_around(values)
        return entries.evaluate(jax.tree.leaves(x), masks, values)[0]


def _locate_kinks(
    problem: Problem, x: PyTree, random: np.random.Generator, size: float, rounding: float | None
) -> Kinks:
    """Do the work of `nearest_kinks` for all kinks of the program, also those that it discards."""
    layout = describe_gaps(problem, x)

    # If the kinks of some operation cannot be located, a kink may be anywhere.
    if layout.unlocated_kinks:
        return Kinks(radius=0.0, operations_at_kink={}, unsupported_operations=layout.unlocated_kinks)
    has_kinks = bool(layout.sizes)
    if not has_kinks:
        return Kinks(gap_indices=np.zeros(0, int))

    dtype = np.dtype(trees.real_dtype(x))
    eps = float(np.finfo(dtype).eps)
    length_scale = float(np.clip(size, 1, _MAX_TYPICAL_SIZE))
    relative_error = rounding or eps
    on_kink_distance = max(_KINK_TOLERANCE * length_scale, _ROUNDING_MARGIN * relative_error * size)

    # Finite differences use the usual step ε^(1/3), but at least 1000 times the rounding error of x.
    probe_length = max(eps ** (1 / 3) * length_scale, 1e3 * eps * size)
    seed = np.uint32(random.integers(2**32))

    def probe(length: float) -> _GapEstimates[np.ndarray]:
        estimates = _estimate_distances(problem, x, seed, dtype.type(length))
        return _GapEstimates(*(np.asarray(gather_full_array(array)) for array in estimates))

    distances, is_exact_kink, gaps, terms = probe(probe_length)

    # One huge slope, as the weight of timestamps has, makes every kink seem near. So the gap must be small too.
    gap_scale = min(np.fmax.reduce(np.abs(gaps), initial=0), 1)
    solver_error = _SOLVER_GAP_IN_ROOT_EPSILONS * relative_error**0.5 * gap_scale
    max_gaps = _GAP_ROUNDINGS * relative_error * terms + solver_error + on_kink_distance
    is_near = (distances <= on_kink_distance) & ~(np.abs(gaps) > max_gaps)  # A probe may give NaN.
    nearest_other = float(np.min(distances[~is_near], initial=np.inf))

    # A gap that is 0 all around x is no kink. An example is a gap that depends only on a ReLU that is switched off. But
    # a probe that is long enough to switch that ReLU on sees the gap change, and reports a kink. So if another kink is
    # within reach of the probe, repeat the test with a shorter probe.
    if is_exact_kink.any() and nearest_other < _PROBE_CLEARANCE * probe_length:
        is_exact_kink = probe(nearest_other / _PROBE_CLEARANCE).is_exact_kink

    is_on_kink = is_exact_kink | is_near
    counts, can_fix_sides = _count_by_operation(layout, is_on_kink)

    # If the smooth pieces cannot be separated and x is exactly on a kink, report the distance 0.
    if not can_fix_sides:
        return Kinks(radius=0.0 if is_exact_kink.any() else nearest_other, operations_at_kink=counts, gap_indices=None)
    radius = float(np.min(distances[~is_on_kink], initial=np.inf))
    return Kinks(radius=radius, operations_at_kink=counts, gap_indices=np.flatnonzero(is_on_kink))


def _count_by_operation(layout: GapLayout, is_on_kink: np.ndarray) -> tuple[dict[str, int], bool]:
    """Count the marked gaps for each kind of operation, and tell whether all of them have selectable smooth pieces."""
    counts = Counter[str]()
    can_select_pieces = True
    start = 0
    for name, size, has_sides in zip(layout.operation_names, layout.sizes, layout.has_sides, strict=True):
        count = int(np.sum(is_on_kink[start : start + size]))
        counts[name] += count
        if count > 0 and not has_sides:
            can_select_pieces = False
        start += size
    return {name: count for name, count in counts.items() if count > 0}, can_select_pieces


@jit_with_problem
def _estimate_distances(problem: Problem, x: PyTree, seed: Array, length: Array) -> _GapEstimates[Array]:
    """Estimate the distance from x to each kink as |g| / ‖∇g‖, where the gap g is a number that is zero exactly there.

    The norms ‖∇g‖ come from differences over `length` in random directions, which `seed` determines. The terms of the
    gaps come from a second round of differences, in which each variable moves in proportion to its size.
    """
    flat_x = trees.flatten(x)
    key = jax.random.key(seed)
    relative_length = jnp.finfo(flat_x.dtype).eps ** (1 / 3)

    def compute_gaps(point: Array) -> Array:
        """Return the gaps of all nonsmooth operations at a flat point, as one vector."""
        gaps_by_operation = Pieces().gaps(problem, trees.unflatten(point, x))
        empty = jnp.zeros(0, point.dtype)  # `concatenate` needs at least one array.
        return jnp.concatenate([empty, *gaps_by_operation])

    def add_probe(carry: tuple[Array, Array], index: Array) -> tuple[tuple[Array, Array], None]:
        """Add the squared changes of the gaps along one random direction to the row of its round."""
        gaps_at_x, squared_changes = carry

        # Iteration 0 evaluates x itself, and stores the gaps there. Later iterations evaluate x plus a step along a
        # random unit vector. Using one loop for all means that the objective is compiled only once.
        is_probe = index > 0
        is_second_round = index > _NUM_PROBES
        direction = unit_vector(jax.random.fold_in(key, index), flat_x.size, flat_x.dtype)
        step_lengths = jnp.where(is_second_round, relative_length * flat_x, length)
        gaps = compute_gaps(flat_x + jnp.where(is_probe, step_lengths, 0) * direction)
        gaps_at_x = jnp.where(is_probe, gaps_at_x, gaps)
        return (gaps_at_x, squared_changes.at[is_second_round.astype(int)].add((gaps - gaps_at_x) ** 2)), None

    zeros = jnp.zeros(jax.eval_shape(compute_gaps, flat_x).shape, flat_x.dtype)
    indices = jnp.arange(_NUM_PROBES + _NUM_TERM_PROBES + 1)
    (gaps, squared_changes), _ = jax.lax.scan(add_probe, (zeros, jnp.stack([zeros, zeros])), indices)

    # For a random unit vector u in n dimensions, the mean of (∇g · u)² is ‖∇g‖² / n.
    gradient_norms = jnp.sqrt(squared_changes[0] * flat_x.size / _NUM_PROBES) / length
    terms = jnp.sqrt(squared_changes[1] * flat_x.size / _NUM_TERM_PROBES) / relative_length
    varies = gradient_norms > 0
    distances = jnp.where(varies & (gaps != 0), jnp.abs(gaps) / gradient_norms, jnp.inf)
    return _GapEstimates(distances, is_exact_kink=(gaps == 0) & varies, gaps=gaps, terms=terms)
