"""Kinks in the directions that active bounds and constraints hold, where JAX's gradient is only one of many."""

from __future__ import annotations

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike, PyTree

from ....core.arrays import trees
from ....core.objectives.constrained import Constrained
from ....core.objectives.problem import Problem
from ....parts.kinks import nearest_kinks
from ...problem.problem import HostProblem
from ..measurements import Finding, Shape
from .adjacent_pieces import AdjacentPieces, KinkSelection, PieceShape, evaluate_gaps
from .piece_classifier import find_worst_outcome

__all__ = ["check_kinks_at_active_limits", "locate_kinks_and_limits"]


class _WithSlacks(Problem):
    """An objective whose last gaps are the slacks of its bounds and constraints. Fixed variables do not vary."""

    inner: Problem
    lower: np.ndarray
    upper: np.ndarray

    def value(self, x: PyTree) -> Array:
        """Return the objective plus 0 · Σ |slack|, so that each bound and each constraint appears as a kink."""
        flat = jnp.where(self.lower == self.upper, self.lower, trees.flatten(x))
        point = trees.unflatten(flat, x)

        # An upper limit is a lower limit of the negated quantity.
        slacks = [_distance_to_lower_limit(flat, self.lower), _distance_to_lower_limit(-flat, -self.upper)]
        if isinstance(self.inner, Constrained):
            constraint_values = self.inner.constraint(point)
            slacks.append(_distance_to_lower_limit(constraint_values, self.inner.lower_limits))
            slacks.append(_distance_to_lower_limit(-constraint_values, -self.inner.upper_limits))
        return self.inner.value(point) + 0 * jnp.sum(jnp.abs(jnp.concatenate(slacks)))


def _distance_to_lower_limit(values: Array, lower: np.ndarray) -> Array:
    """Return the distances of values from their lower limits; 1 where there is no limit."""
    return jnp.where(jnp.isfinite(lower), values - lower, 1).astype(values.dtype)


class _KinksAndLimits(NamedTuple):
    """The gaps of `with_slacks` that are 0 at a point. `indices` is None if some kink there has no smooth pieces."""

    with_slacks: _WithSlacks
    indices: np.ndarray | None
    first_slack_index: int

    @property
    def has_kinks(self) -> bool:
        """Whether the point is on a kink of the user's functions, and not only on bounds and constraints."""
        return self.indices is None or bool(np.any(self.indices < self.first_slack_index))


def locate_kinks_and_limits(
    problem: Problem, point: PyTree, lower: ArrayLike | None, upper: ArrayLike | None
) -> _KinksAndLimits:
    """Find the kinks at a point, together with its active bounds and constraints, which are treated as kinks too."""
    flat_point = np.asarray(trees.flatten(point))
    lower = np.full_like(flat_point, -np.inf) if lower is None else np.asarray(lower)
    upper = np.full_like(flat_point, np.inf) if upper is None else np.asarray(upper)
    with_slacks = _WithSlacks(problem, lower, upper)
    kinks = nearest_kinks(with_slacks, point, np.random.default_rng(0), size=float(np.linalg.norm(flat_point)))

    # The slacks come last. Each variable and each constraint has one for its lower limit, and one for its upper limit.
    num_constraints = len(problem.lower_limits) if isinstance(problem, Constrained) else 0
    num_gaps = len(evaluate_gaps(with_slacks, point, None, 0 * flat_point))
    return _KinksAndLimits(with_slacks, kinks.gap_indices, num_gaps - 2 * (len(flat_point) + num_constraints))


def check_kinks_at_active_limits(
    problem: HostProblem, x: np.ndarray, tolerance: float, curvature_tolerance: float
) -> Finding | None:
    """Check that a minimum along the free directions survives the kinks at the active bounds and constraints.

    For example, −|x| subject to x ≥ 0 has a kink on its bound. JAX returns an arbitrary subgradient there, which may
    suggest a minimum. So each smooth piece of the objective that is feasible at the point is tested separately.

    Return the finding on a piece that fails the test, or None.
    """
    prepared = None if all(function.is_smooth for function in problem.functions) else problem.traced()
    if prepared is None:
        return None

    point = problem.tree(x)
    located = locate_kinks_and_limits(prepared.problem, point, *problem.traced_bounds)
    if located.indices is None:
        return Finding(Shape.UNKNOWN, "kinks at the active bounds or constraints cannot be tested")
    if not located.has_kinks:
        return None

    with_slacks = located.with_slacks
    pieces = AdjacentPieces(with_slacks, point, problem.machine_epsilon, tolerance, curvature_tolerance)
    fixed_axes = _unit_vectors_at(with_slacks.lower == with_slacks.upper)
    finding = _test_feasible_pieces(pieces, located.indices, located.first_slack_index, fixed_axes)
    problem.objective.calls.update(pieces.calls.as_dict())
    return finding


def _unit_vectors_at(mask: np.ndarray) -> np.ndarray:
    """Return the rows of the identity matrix that a boolean `mask` selects, without building the whole matrix."""
    indices = np.flatnonzero(mask)
    rows = np.zeros((len(indices), len(mask)))
    rows[np.arange(len(indices)), indices] = 1
    return rows


def _test_feasible_pieces(
    pieces: AdjacentPieces, indices_at_point: np.ndarray, first_constraint_index: int, fixed_axes: np.ndarray
) -> Finding | None:
    """Test whether a point is a minimum of each feasible smooth piece of the objective that meets there.

    **Arguments:**
    - `indices_at_point`: the indices of the kinks and of the active constraints that the point is known to lie on.
    - `first_constraint_index`: indices from this one on stand for bounds or constraints, and lower ones for kinks.
    - `fixed_axes`: the unit vectors of the fixed variables, as rows.

    Return None if all pieces pass. Otherwise return a finding: "second-order stationary" or "inconclusive".
    """
    situation = "the point is on kinks at active bounds or constraints"
    hidden_indices = pieces.find_hidden_kinks(indices_at_point)
    if hidden_indices is None:
        return Finding(Shape.UNKNOWN, f"{situation}, some of which cannot be tested")

    # Both sides of a kink are tested, but only the feasible side of a constraint. The test skips all
    # `symmetry_directions`, so pass the axes of the fixed variables under that name.
    indices = np.concatenate([indices_at_point, hidden_indices])
    is_constraint = indices >= first_constraint_index
    selection = KinkSelection(
        two_sided_indices=indices[~is_constraint],
        symmetry_directions=fixed_axes,
        slack_indices=indices[is_constraint],
    )
    outcome = find_worst_outcome(pieces, selection)
    if outcome.shape is PieceShape.FLAT:
        return Finding(Shape.FLAT, f"{situation}, beside which higher derivatives decide")
    if outcome.shape in (PieceShape.UNKNOWN, PieceShape.CURVES_DOWN):
        return Finding(Shape.UNKNOWN, f"{situation}, and {outcome.reason}")
    return None
