"""The tests of curvature at kinks, where smooth *pieces* of the objective meet, as the two sides of |z| do."""

from typing import TYPE_CHECKING

import numpy as np

from ....parts.linalg import row_basis
from ..by_products.curvature import judge_negative_curvature
from ..by_products.examination import MAX_ORDINARY_POINT_NORM, Examination
from ..by_products.value_search import judge_by_values
from ..measurements import Finding, Shape
from .adjacent_pieces import AdjacentPieces, KinkSelection, PieceOutcome, PieceShape
from .continuity import are_switches_continuous
from .nonsmooth import RANK_TOLERANCE, are_pieces_cheap_to_test, describe_kinks, is_first_change_a_decrease
from .piece_classifier import find_worst_outcome
from .relu_networks import judge_zero_weight_units
from .traced import KinkState

if TYPE_CHECKING:
    from ....landscape.relu_local_optimality import KinkConditions

__all__ = ["check_adjacent_pieces", "check_saddle_on_kinks"]

# of the slope that counts as 0; a smaller slope across a kink may come from the error of the point
_WEAK_DERIVATIVE_FRACTION = 1e-3


def check_adjacent_pieces(examination: Examination, symmetries: np.ndarray) -> Finding | None:
    """Test the smooth pieces on all sides of the kinks, at a point that is a minimum along the kinks.

    The rows of `symmetries` are orthonormal, and orthogonal to the kinks' normals.

    Return None if the point is on no kink, or if it is a minimum of all pieces. Otherwise return the finding that
    replaces the verdict "minimum".
    """
    state = examination.kink_state
    if state is None or state.conditions is None:
        return None
    pieces = AdjacentPieces(state.objective, state.point, examination.settings.budget)
    worst_outcome = _test_uncovered_pieces(examination, state, pieces, symmetries)
    examination.count(pieces.calls)

    # On a LEVEL piece the value never falls, but is constant in some direction. Accept such a piece only if the kinks
    # and symmetries leave no direction free.
    has_no_free_direction = examination.measurements.dimension == 0
    if worst_outcome.shape is PieceShape.RISES or (worst_outcome.shape is PieceShape.LEVEL and has_no_free_direction):
        return None

    # Negative curvature of the piece makes a saddle if the objective itself falls in that direction.
    ray = worst_outcome.descent_ray
    if ray is not None and ray.direction is not None and is_first_change_a_decrease(examination, ray.direction):
        return judge_negative_curvature(examination, ray.direction, ray.curvature)

    if worst_outcome.shape in (PieceShape.FLAT, PieceShape.LEVEL):
        reason = "no curvature is negative, but beside a kink the value is flat; higher derivatives decide"
        return Finding(Shape.FLAT, reason)
    why_undecided = state.conditions.unclear or worst_outcome.reason
    reason = f"the point is on kinks ({describe_kinks(state.kinks)}), and {why_undecided}"
    return judge_zero_weight_units(examination) or judge_by_values(examination, reason)


def _test_uncovered_pieces(
    examination: Examination, state: KinkState, pieces: AdjacentPieces, symmetries: np.ndarray
) -> PieceOutcome:
    """Test the smooth pieces around a point on kinks that the first-order conditions do not already cover.

    The test usually stays on the held kinks, across which the value rises to first order, and tries both sides of each
    other kink. The rows of `symmetries` need no test.
    """
    conditions = state.conditions
    assert conditions is not None and state.kinks.gap_indices is not None
    hidden_kinks = pieces.find_hidden_kinks(state.kinks.gap_indices)
    if hidden_kinks is None:
        return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has kinks that cannot be tested")
    all_kinks = np.concatenate([state.kinks.gap_indices, hidden_kinks])

    is_held = _mark_held_kinks(examination, conditions)
    padded_indices = np.asarray(conditions.piece.kink_indices)
    used_kinks = padded_indices[: len(is_held)]
    held_kinks = used_kinks[is_held]
    unheld_kinks = np.setdiff1d(all_kinks, held_kinks)

    settings = examination.settings
    if len(unheld_kinks) and not (settings.uses_dense_hessian or settings.has_cheap_hessian):
        return PieceOutcome(PieceShape.UNKNOWN, "the Hessians of the adjacent pieces are too costly")

    # The conditions hold only for a continuous objective, and only a comparison such as x > 0 can make it jump.
    # If a test is needed and the kinks are few, that of all sides is quicker than a selective one.
    may_jump = "comparison" in state.kinks.operations_at_kink
    needs_test = may_jump or len(unheld_kinks) > 0
    if (
        conditions.unclear
        or (needs_test and are_pieces_cheap_to_test(examination, len(all_kinks)))
        or (may_jump and not are_switches_continuous(state.objective, state.point, state.kinks.clearance))
    ):
        return find_worst_outcome(pieces, KinkSelection(all_kinks, symmetries))
    if not len(unheld_kinks):
        return PieceOutcome(PieceShape.RISES)
    held_multipliers = conditions.multipliers[is_held]
    selection = KinkSelection(unheld_kinks, symmetries, held_indices=held_kinks, held_multipliers=held_multipliers)
    return find_worst_outcome(pieces, selection)


def _mark_held_kinks(examination: Examination, conditions: KinkConditions) -> np.ndarray:
    """Return a mask of the kinks on both sides of which the value rises with a clear slope."""
    # A kink's multiplier λ lies between 0 and a limit μ. The slopes on its two sides are λ and μ − λ.
    smaller_slopes = np.minimum(conditions.multipliers, conditions.limits - conditions.multipliers)
    point_size = min(examination.point_scale, MAX_ORDINARY_POINT_NORM)
    zero_slope = examination.settings.tolerance * examination.hessian_norm * point_size
    is_held = smaller_slopes * np.linalg.norm(conditions.normals, axis=1) > _WEAK_DERIVATIVE_FRACTION * zero_slope

    kinks_with_flat_side = [kink for kink, _ in conditions.flat]
    is_held[kinks_with_flat_side] = False
    return is_held


def check_saddle_on_kinks(examination: Examination, direction: np.ndarray) -> Finding | None:
    """Return a verdict by values if the negative curvature along kinks may belong to a piece that is not valid there.

    Return None if the saddle is real: the kinks are regular and continuous, or the value falls along `direction`.
    """
    state = examination.kink_state
    if state is None or state.conditions is None or state.kinks.gap_indices is None:
        return None
    rank = len(row_basis(state.conditions.normals, RANK_TOLERANCE))
    has_independent_normals = rank == len(state.kinks.gap_indices)
    if has_independent_normals and "comparison" not in state.kinks.operations_at_kink:
        return None
    if is_first_change_a_decrease(examination, direction) or is_first_change_a_decrease(examination, -direction):
        return None
    reason = f"the point is on kinks ({describe_kinks(state.kinks)}), and one piece has negative curvature along them"
    return judge_by_values(examination, reason)
