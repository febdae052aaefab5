"""The first-order tests at kinks, where smooth *pieces* of the objective meet and no gradient describes it.

The exact conditions are published methods of `landscape`, which is imported at its first use.
"""

from typing import TYPE_CHECKING

import numpy as np

from ....core.results.calls import Calls
from ....parts.kinks import Kinks, nearest_kinks
from ...rounding import POINT_ERROR_IN_EPSILONS
from ..by_products.examination import MAX_ORDINARY_POINT_NORM, DescentStep, Examination
from ..by_products.face import Face
from ..by_products.stationarity import find_first_order_descent
from ..by_products.value_search import judge_by_values
from ..measurements import Finding, Shape
from ..rule import is_gain_negligible
from .adjacent_pieces import can_enumerate_pieces
from .traced import KinkState, face_of_piece, trace_face

if TYPE_CHECKING:
    from ....landscape.relu_local_optimality import KinkConditions

__all__ = [
    "HIDDEN_KINKS",
    "RANK_TOLERANCE",
    "are_pieces_cheap_to_test",
    "can_test_kinks_exactly",
    "describe_kinks",
    "is_first_change_a_decrease",
    "judge_first_order_on_kinks",
    "judge_kink_by_values",
    "judge_nonstationary_point",
    "list_kink_normals",
    "locate_nearby_kinks",
]

HIDDEN_KINKS = Finding(Shape.UNKNOWN, "rounding errors hide which kinks the point is on: center and scale the data")
_CLOSE_KINK_DISTANCE = 1e-3  # a kink within this times ‖x‖ may be why the gradient does not vanish
RANK_TOLERANCE = 1e-9  # rows whose independent part is below this count as dependent
_MAX_NORMAL_ENTRIES = 2**25  # entries of the gradients of all kinks at a point
_MIN_KINK_ARGUMENT_ERROR = 1e-11  # of a gap that counts as 0, relative to its terms
_MIN_INDEPENDENCE = 1e-11  # relative singular value of the normals; their test takes a tenth of this for 0
_MAX_CHEAP_KINKS = 6  # all pieces of so many take less time than compiling the test that would spare some of them
_SLOPE_HEADROOM = 1.01  # keeps a tolerance just above a slope that it must accept


def locate_nearby_kinks(examination: Examination) -> Kinks:
    """Locate the kinks around the point, if the problem has any, and record their distance."""
    problem = examination.face.problem
    prepared = problem.traced() if problem.has_kinks else None
    if prepared is None:  # Without a trace, only values and differences of the gradient can show a kink.
        return Kinks()

    objective, point = trace_face(examination.face, prepared)
    kinks = nearest_kinks(objective, point, examination.random, examination.point_norm, examination.machine_epsilon)
    examination.kink_state = KinkState(objective, point, kinks)
    examination.measurements.smooth_radius = kinks.radius
    return kinks


def list_kink_normals(examination: Examination) -> np.ndarray:
    """Return, as rows, the directions across the kinks at the point, with those that revive a unit of zero weights."""
    conditions = examination.kink_state and examination.kink_state.conditions
    return np.concatenate([conditions.normals, conditions.asleep]) if conditions else np.zeros((0, examination.n))


def can_test_kinks_exactly(examination: Examination, kinks: Kinks) -> bool:
    """Whether the exact test for points on kinks applies: there are some, and their gradients fit into memory."""
    if kinks.gap_indices is None or examination.face.has_limits or examination.dtype != np.float64:
        return False
    return 0 < kinks.gap_indices.size * examination.n <= _MAX_NORMAL_ENTRIES


def judge_first_order_on_kinks(examination: Examination, kinks: Kinks) -> Finding | None:
    """Test the first-order optimality conditions at a point on kinks, and return the verdict if they settle it.

    Otherwise return None. The `examination` then uses a smooth function that equals the objective along the kinks,
    ready for the second-order tests.
    """
    try:
        return _test_first_order(examination, kinks)
    except FloatingPointError:
        return judge_by_values(examination, "the point is on kinks, and a piece beside them has no finite gradient")


def _test_first_order(examination: Examination, kinks: Kinks) -> Finding | None:
    """Return a finding if a point on kinks may not be stationary. Else prepare the curvature tests, and return None."""
    # Slopes up to tolerance · ‖H‖·‖x‖ count as 0. The norm ‖x‖ is capped, so that a far origin does not loosen this.
    tolerance = examination.settings.tolerance
    capped_point_norm = min(examination.point_scale, MAX_ORDINARY_POINT_NORM)
    slope_tolerance = max(tolerance * examination.hessian_norm * capped_point_norm, examination.gradient_noise)
    initial_conditions = _compute_kink_conditions(examination, kinks, slope_tolerance)
    gradient_along_kinks = initial_conditions.rest
    examination.measurements.gradient_norm = float(np.linalg.norm(gradient_along_kinks / examination.face.units))
    examination.measurements.gradient_scale = slope_tolerance / tolerance

    if _does_rounding_hide_kinks(examination, initial_conditions):
        return HIDDEN_KINKS

    # If the conditions do not apply, the only exact test left is to try all sides of the kinks.
    why_undecided = initial_conditions.unclear
    if why_undecided and not are_pieces_cheap_to_test(examination, sum(kinks.operations_at_kink.values())):
        return judge_by_values(examination, f"the point is on kinks ({describe_kinks(kinks)}), and {why_undecided}")

    conditions, descent = _find_descent_across_kinks(examination, kinks, initial_conditions, slope_tolerance)
    if descent is not None:
        return _judge_descent(examination, kinks, descent)
    return _restrict_to_kinks(examination, kinks, conditions)


def _does_rounding_hide_kinks(examination: Examination, conditions: KinkConditions) -> bool:
    """Return whether huge terms cancel in kinks whose normals are nearly dependent, as for a nearly constant column."""
    terms = np.abs(conditions.limits) @ np.abs(conditions.normals) @ np.abs(examination.flat_point)
    largest_blurred_value = examination.machine_epsilon * terms / examination.settings.tolerance
    if largest_blurred_value <= abs(examination.value):
        return False
    normals = conditions.normals / np.max(np.abs(conditions.normals), axis=0, initial=1.0)

    # A column that is constant to all digits looks exactly dependent. Only the size of the data then gives it away.
    do_terms_swamp_data = 0 < abs(examination.face.value(-examination.flat_point)) < largest_blurred_value
    full_rank = min(normals.shape) if do_terms_swamp_data else np.linalg.matrix_rank(normals)
    return bool(np.linalg.matrix_rank(normals, rtol=_MIN_INDEPENDENCE) < full_rank)


def _judge_descent(examination: Examination, kinks: Kinks, descent: np.ndarray) -> Finding:
    """Report a direction of `descent`, if values confirm it. Where the objective may jump, the nearest ones must."""
    situation = f"the point is on kinks ({describe_kinks(kinks)})"
    if "comparison" in kinks.operations_at_kink and not is_first_change_a_decrease(examination, descent):
        reason = f"{situation}, and one piece falls to first order, but the objective may jump"
        return judge_by_values(examination, reason)
    step = _search_all_steps(examination, descent)
    if step is None:
        return judge_by_values(examination, f"{situation}, and no step confirms that one piece falls to first order")
    reason = f"{situation}, and the value falls to first order: continue with fallline.landscape.polish"
    return Finding(Shape.SLOPED, reason + examination.record_descent(step))


def _restrict_to_kinks(examination: Examination, kinks: Kinks, conditions: KinkConditions) -> Finding | None:
    """Switch to the smooth piece along the kinks. Return a finding if that is lower, as the point is only near them."""
    state = examination.kink_state
    assert state is not None
    piece = face_of_piece(conditions.piece, state.point, examination.face)
    if not _piece_has_same_value(examination, piece, conditions):
        reason = "the point is close to kinks, but the value can still fall on the way to them: rescale small variables"
        return Finding(Shape.UNKNOWN, reason)

    state.conditions = conditions
    examination.restrict_to_piece(piece, gradient=np.asarray(conditions.rest, np.float64))
    examination.reason_suffix = f", and the value rises across the kinks at this point ({describe_kinks(kinks)})"
    return None


def _search_all_steps(examination: Examination, direction: np.ndarray) -> DescentStep | None:
    """Return the best trial step that lowers the value. Between kinks, no model tells which of the steps matter."""
    steps = examination.trial_steps.tolist()
    descents = (DescentStep(direction, step, examination.measure_decrease(step * direction)) for step in steps)
    best = max(descents, key=lambda descent: descent.decrease)
    return best if best.decrease > 0 else None


def _compute_kink_conditions(examination: Examination, kinks: Kinks, derivative_tolerance: float) -> KinkConditions:
    """Compute the first-order conditions at the kinks, in which slopes up to `derivative_tolerance` count as 0."""
    from ....landscape.relu_local_optimality import check_kink_conditions

    state = examination.kink_state
    assert state is not None and kinks.gap_indices is not None
    examination.count(Calls(gradient=2 * kinks.gap_indices.size + 2))
    return check_kink_conditions(state.objective, state.point, kinks.gap_indices, derivative_tolerance)


def _find_descent_across_kinks(
    examination: Examination, kinks: Kinks, conditions: KinkConditions, slope_tolerance: float
) -> tuple[KinkConditions, np.ndarray | None]:
    """Return the first-order conditions that later tests should use, and a direction of descent or None.

    The given `conditions` ignore slopes up to `slope_tolerance`. Unless values confirm their descent, a close case is
    rechecked with a scale-invariant tolerance. That can clear the point, or supply a descent that values confirm.
    """

    def lowers_value(direction: np.ndarray | None) -> bool:
        return direction is not None and find_first_order_descent(examination, [direction]) is not None

    if lowers_value(conditions.descent):
        return conditions, conditions.descent

    rechecked = _recheck_close_case(examination, kinks, conditions, slope_tolerance)
    if rechecked is not None and rechecked.descent is None:
        return rechecked, None
    if rechecked is not None and lowers_value(rechecked.descent):
        return conditions, rechecked.descent
    return conditions, conditions.descent


def _recheck_close_case(
    examination: Examination, kinks: Kinks, conditions: KinkConditions, old_tolerance: float
) -> KinkConditions | None:
    """Compute the first-order conditions at the kinks again, if another tolerance for slopes may change them.

    The given `conditions` have ignored slopes up to `old_tolerance`. The new tolerance is the slope s whose guaranteed
    decrease s² / 2‖H‖ equals tolerance · |f|.

    Return the new conditions. Return None if they cannot differ from the old ones, or if they are not applicable.
    """
    value_tolerance = examination.settings.tolerance
    significant_slope = float(np.sqrt(2 * examination.hessian_norm * value_tolerance * abs(examination.value)))

    # A later test judges the gradient along the kinks, so keep the new tolerance above its norm.
    slope_along_kinks = float(np.linalg.norm(conditions.rest))
    new_tolerance = max(significant_slope, examination.gradient_noise, _SLOPE_HEADROOM * slope_along_kinks)

    # The new tolerance can matter if it is stricter, or if it accepts that gradient and the old one has not.
    can_new_tolerance_matter = new_tolerance < old_tolerance or slope_along_kinks > old_tolerance

    has_nonconvex_kink = (conditions.limits <= 0).any()
    is_outcome_sensitive = bool(conditions.flat) or conditions.descent is not None or has_nonconvex_kink
    if not (can_new_tolerance_matter and is_outcome_sensitive):
        return None

    new_conditions = _compute_kink_conditions(examination, kinks, new_tolerance)
    return None if new_conditions.unclear else new_conditions


def _piece_has_same_value(examination: Examination, piece: Face, kink_conditions: KinkConditions) -> bool:
    """Return whether moving the point exactly onto its kinks would lower the value only negligibly.

    A point near a kink can be mistaken for a point on it: |x| at x = 1e-12 looks like |x| at 0. To detect this, the
    objective is compared with `piece`, the smooth function that equals the objective on the kinks.
    """
    value_on_kinks, _ = piece.value_and_gradient(np.zeros(examination.n))
    tolerance = examination.settings.tolerance

    # Assume that the error of each variable is proportional to its magnitude. If the value on the kinks is practically
    # 0, that is too strict for variables near 0, so add the norm of the whole point, unless their slopes are huge.
    is_zero_on_kinks = abs(value_on_kinks) <= tolerance * abs(examination.value)
    slopes = np.max(np.abs(kink_conditions.normals), axis=0, initial=1.0)
    sizes = np.abs(examination.flat_point) + is_zero_on_kinks * examination.point_norm / slopes

    # An error δx changes the argument of a kink by normal · δx, and the value by that times the jump of the slope.
    sensitivity = float(np.abs(kink_conditions.limits) @ np.abs(kink_conditions.normals) @ sizes)
    relative_error = max(_MIN_KINK_ARGUMENT_ERROR, POINT_ERROR_IN_EPSILONS * examination.machine_epsilon)
    absolute_floor = examination.machine_epsilon**2
    value_error = relative_error * sensitivity + absolute_floor

    possible_decrease = abs(examination.value - value_on_kinks)
    return bool(is_gain_negligible(possible_decrease, examination.value, tolerance, value_error))


def judge_nonstationary_point(examination: Examination, kinks: Kinks) -> Finding:
    """Return the verdict where the gradient is not zero: "not stationary", unless a kink blocks the descent.

    Where a kink blocks the descent, the gradient proves nothing, and a search over values decides.
    """
    downhill = -examination.gradient / examination.gradient_norm
    kink_names = describe_kinks(kinks)

    if kinks.operations_at_kink and not is_first_change_a_decrease(examination, downhill):
        reason = f"no step along −∇f lowers the value: there is a kink at the point ({kink_names})"
        return judge_by_values(examination, reason)

    # With a kink nearby, the requirement is weaker: some step along −∇f, of any length, must lower the value.
    if kinks.radius < examination.point_scale and not _does_any_step_lower_value(examination, downhill):
        location = f"at the point ({kink_names})" if kink_names else f"about {kinks.radius:.1e} away"
        return judge_by_values(examination, f"no step along −∇f lowers the value: there is a kink {location}")

    reason = f"the gradient norm is {examination.measurements.gradient_norm:.2e}: keep minimizing"
    if kinks.radius < _CLOSE_KINK_DISTANCE * examination.point_scale:
        reason += f"; there are kinks {kinks.radius:.1e} away: fallline.landscape.polish leads to a minimum on them"
    return Finding(Shape.SLOPED, reason)


def _does_any_step_lower_value(examination: Examination, direction: np.ndarray) -> bool:
    """Return whether any trial step along `direction` lowers the value by more than its rounding error."""
    decreases = (examination.measure_decrease(step * direction) for step in examination.trial_steps)
    return any(decrease > examination.summation_error for decrease in decreases)


def judge_kink_by_values(examination: Examination, kinks: Kinks) -> Finding:
    """Return the verdict at a kink to which the exact test does not apply. Only values can decide there."""
    names = describe_kinks(kinks)
    if kinks.unsupported_operations:
        reason = f"the distance to the kinks of {names} is unknown, and at a kink the Hessian proves nothing"
    else:
        reason = f"the point is at a kink, where the Hessian proves nothing: {names}"
    return judge_by_values(examination, reason)


def are_pieces_cheap_to_test(examination: Examination, kinks: int) -> bool:
    """Whether testing all pieces of so many kinks takes a small part of the work that is allowed."""
    return kinks <= _MAX_CHEAP_KINKS and can_enumerate_pieces(2 * kinks, examination.n)


def is_first_change_a_decrease(examination: Examination, direction: np.ndarray) -> bool:
    """Whether the first change of the value along a direction that exceeds its errors is a decrease."""
    kink_error = examination.hessian_norm * (RANK_TOLERANCE * examination.point_norm) ** 2
    noise = examination.value_rounding_error(examination.value) + 100 * examination.value_noise + kink_error
    decreases = (examination.measure_decrease(step * direction) for step in examination.trial_steps)
    return next((decrease > 0 for decrease in decreases if abs(decrease) > noise), False)


def describe_kinks(kinks: Kinks) -> str:
    """Name the kinks at the point, and those that cannot be located, for a message."""
    located = [f"{count} of {name}" for name, count in sorted(kinks.operations_at_kink.items())]
    return ", ".join([*located, *kinks.unsupported_operations])
