"""Kinks in the directions that active bounds and constraints hold, where JAX's gradient is only one of many."""

from __future__ import annotations

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.objectives.constrained import Constrained
from ...core.objectives.problem import Problem
from ...core.results.calls import Calls
from ...core.results.certificate import Verdict
from ...parts.kinks import nearest_kinks
from .adjacent_pieces import AdjacentPieces, KinkSelection, PieceShape
from .examination import ExaminationSettings
from .rule import Finding

__all__ = ["check_kinks_at_active_limits"]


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
            slacks.append(_distance_to_lower_limit(constraint_values, self.inner.least))
            slacks.append(_distance_to_lower_limit(-constraint_values, -self.inner.most))
        return self.inner.value(point) + 0 * jnp.sum(jnp.abs(jnp.concatenate(slacks)))


def _distance_to_lower_limit(values: Array, lower: np.ndarray) -> Array:
    """Return the distances of values from their lower limits; 1 where there is no limit."""
    return jnp.where(jnp.isfinite(lower), values - lower, 1).astype(values.dtype)


def check_kinks_at_active_limits(
    finding: Finding,
    problem: Problem,
    point: PyTree,
    lower: np.ndarray | None,
    upper: np.ndarray | None,
    settings: ExaminationSettings,
) -> tuple[Finding, Calls]:
    """Check that a minimum along the free directions survives the kinks at the active bounds and constraints.

    There, JAX's gradient is only one of many, so each feasible smooth piece at the point is tested. The slacks of the
    bounds and constraints are treated as further kinks, of which only the positive side is feasible. A kink is
    identified by the index of its gap, the argument that is 0 on it.

    Return `finding`, weakened if a piece fails, and the calls that were made.
    """
    claims = (Verdict.LOCAL_MINIMUM, Verdict.MINIMUM_MODULO_SYMMETRY, Verdict.SECOND_ORDER_STATIONARY)
    if finding.verdict not in claims or not problem.kinks(point):
        return finding, Calls()

    flat_point = np.asarray(trees.flatten(point))
    lower = np.full_like(flat_point, -np.inf) if lower is None else lower
    upper = np.full_like(flat_point, np.inf) if upper is None else upper
    with_slacks = _WithSlacks(problem, lower, upper)
    kinks = nearest_kinks(with_slacks, point, settings.random, float(np.linalg.norm(flat_point)))
    if kinks.places is None:  # the indices of the gaps that are 0 at the point, if they can be split into sides
        return Finding(Verdict.INCONCLUSIVE, "kinks at the active bounds or constraints cannot be tested"), Calls()

    eps = float(np.finfo(flat_point.dtype).eps)
    pieces = AdjacentPieces(with_slacks, point, eps, settings.tolerance, settings.curvature_tolerance)
    num_constraints = len(problem.least) if isinstance(problem, Constrained) else 0

    # The slacks are the last gaps: two for each variable and each constraint.
    first_slack = len(pieces.gaps) - 2 * (len(flat_point) + num_constraints)
    if np.all(kinks.places >= first_slack):  # the point is on no kink of the functions themselves
        return finding, pieces.calls

    # The axes of fixed variables are left out of the test, as symmetries are.
    fixed_axes = 1.0 * (np.flatnonzero(lower == upper)[:, None] == np.arange(len(flat_point)))
    objection = _test_feasible_pieces(pieces, kinks.places, first_slack, fixed_axes)
    return objection or finding, pieces.calls


def _test_feasible_pieces(
    pieces: AdjacentPieces, kink_indices: np.ndarray, first_slack: int, fixed_axes: np.ndarray
) -> Finding | None:
    """Test the feasible smooth pieces at a point. Return the finding of a piece that fails, or None.

    `kink_indices` lists the gaps that are 0 at the point. The gaps from the index `first_slack` on are slacks of bounds
    and constraints, of which only the positive side is feasible. The rows of `fixed_axes` are left out of the test.
    """
    situation = "the point is on kinks at active bounds or constraints"
    hidden_indices = pieces.find_hidden_kinks(kink_indices)
    if hidden_indices is None:
        return Finding(Verdict.INCONCLUSIVE, f"{situation}, some of which cannot be tested")

    indices = np.concatenate([kink_indices, hidden_indices])
    selection = KinkSelection(
        two_sided_indices=indices[indices < first_slack],
        symmetry_directions=fixed_axes,
        positive_side_indices=indices[indices >= first_slack],
    )
    outcome = pieces.find_worst_outcome(selection)
    if outcome.shape is PieceShape.FLAT:
        return Finding(Verdict.SECOND_ORDER_STATIONARY, f"{situation}, beside which higher derivatives decide")
    if outcome.shape in (PieceShape.UNKNOWN, PieceShape.CURVES_DOWN):
        return Finding(Verdict.INCONCLUSIVE, f"{situation}, and {outcome.reason}")
    return None
