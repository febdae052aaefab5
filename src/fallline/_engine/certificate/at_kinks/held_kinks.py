"""Kinks at active bounds and constraints. A kink joins smooth *pieces* where its *gap*, such as the z of |z|, is 0."""

from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ....core.arrays import trees
from ....core.objectives.constrained import Constrained
from ....core.objectives.problem import Problem
from ....parts.kinks import nearest_kinks
from ...problem.problem import HostProblem
from ..budget import Budget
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


def locate_kinks_and_limits(problem: HostProblem, x: np.ndarray) -> _KinksAndLimits | None:
    """Find the kinks and the active bounds and constraints at `x`. Return None if the point is on no kink.

    The term 0 · Σ |slack| is added to f, so that the tracer lists each active limit as a further kink.
    """
    prepared = problem.traced() if problem.has_kinks else None
    if prepared is None:
        return None
    traced = prepared.problem
    point = problem.tree(x)
    flat_point = np.asarray(trees.flatten(point))
    with_slacks = _WithSlacks(traced, problem.lower.astype(problem.dtype), problem.upper.astype(problem.dtype))
    kinks = nearest_kinks(with_slacks, point, np.random.default_rng(0), size=float(np.linalg.norm(flat_point)))

    # The list of gaps ends with the slacks: two for each variable and constraint, to its lower and its upper limit.
    num_constraints = len(traced.lower_limits) if isinstance(traced, Constrained) else 0
    num_gaps = len(evaluate_gaps(with_slacks, point, None, 0 * flat_point))
    first_slack_index = num_gaps - 2 * (len(x) + num_constraints)

    # The indices are None if the point is on a kink whose smooth pieces are unknown.
    is_on_kink = kinks.gap_indices is None or np.any(kinks.gap_indices < first_slack_index)
    return _KinksAndLimits(with_slacks, kinks.gap_indices, first_slack_index) if is_on_kink else None


def check_kinks_at_active_limits(budget: Budget) -> Finding | None:
    """Check that a minimum along the free directions survives the kinks at the active bounds and constraints.

    For example, −|x| subject to x ≥ 0 has a kink on its bound. JAX returns an arbitrary subgradient there, which may
    suggest a minimum. So each smooth piece of the objective that is feasible at the point is tested separately.

    Return the finding on a piece that fails the test, or None.
    """
    problem = budget.problem
    located = locate_kinks_and_limits(problem, budget.x)
    if located is None:
        return None
    if located.indices is None:
        return Finding(Shape.UNKNOWN, "kinks at the active bounds or constraints cannot be tested")

    pieces = AdjacentPieces(located.with_slacks, problem.tree(budget.x), budget)
    finding = _test_feasible_pieces(pieces, located)
    problem.objective.calls.update(pieces.calls.as_dict())
    return finding


def _test_feasible_pieces(pieces: AdjacentPieces, located: _KinksAndLimits) -> Finding | None:
    """Return None if the point is a minimum of each feasible piece that meets there, and else the worst finding.

    `located.indices` numbers the kinks at the point, followed by the active limits, whose slacks count as kinks too.
    A *hidden* kink is one that shows only on some of the pieces.
    """
    assert located.indices is not None
    situation = "the point is on kinks at active bounds or constraints"
    hidden_indices = pieces.find_hidden_kinks(located.indices)
    if hidden_indices is None:
        return Finding(Shape.UNKNOWN, f"{situation}, some of which cannot be tested")

    # Fixed variables need no test, so their rows of the identity matrix are passed as symmetries.
    is_fixed = located.with_slacks.lower == located.with_slacks.upper
    fixed_axes = np.equal.outer(np.flatnonzero(is_fixed), np.arange(len(is_fixed))).astype(float)

    indices = np.concatenate([located.indices, hidden_indices])
    is_slack = indices >= located.first_slack_index
    selection = KinkSelection(indices[~is_slack], symmetry_directions=fixed_axes, slack_indices=indices[is_slack])
    outcome = find_worst_outcome(pieces, selection)
    if outcome.shape is PieceShape.FLAT:
        return Finding(Shape.FLAT, f"{situation}, beside which higher derivatives decide")
    if outcome.shape in (PieceShape.UNKNOWN, PieceShape.CURVES_DOWN):
        return Finding(Shape.UNKNOWN, f"{situation}, and {outcome.reason}")
    return None
