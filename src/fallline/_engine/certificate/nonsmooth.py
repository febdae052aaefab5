"""The tests at kinks, where the Hessian does not describe the objective, and the symmetries of ReLU networks.

The exact conditions are published methods of `landscape`, which is imported at its first use.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from ...core.errors import join_first_names
from ...core.results.calls import Calls
from ...core.results.certificate import Verdict
from ...parts.kinks import Kinks, nearest_kinks
from ...parts.linalg import row_basis
from .adjacent_pieces import AdjacentPieces, KinkSelection, PieceOutcome, PieceShape, can_enumerate_pieces
from .continuity import are_switches_continuous
from .curvature import judge_negative_curvature
from .examination import MAX_ORDINARY_POINT_NORM, Examination
from .newton_step import shifted_value_and_gradient
from .rule import Finding, is_gain_negligible
from .spectrum import Spectrum
from .stationarity import find_first_order_descent
from .value_search import DescentStep, search_zero_weights_for_descent

if TYPE_CHECKING:
    from ...landscape.relu_local_optimality import KinkConditions

__all__ = [
    "can_test_kinks_exactly",
    "check_adjacent_pieces",
    "check_saddle_on_kinks",
    "find_duplicate_unit_symmetries",
    "find_relu_symmetries",
    "judge_first_order_on_kinks",
    "judge_kink_by_values",
    "judge_nonstationary_point",
    "judge_zero_weight_units",
    "locate_nearby_kinks",
]

_CLOSE_KINK_DISTANCE = 1e-3  # a kink within this times ‖x‖ may be why the gradient does not vanish
_RANK_TOLERANCE = 1e-9  # rows whose independent part is below this count as dependent
_MAX_NORMAL_ENTRIES = 2**25  # entries of the gradients of all kinks at a point
_SYMMETRY_CURVATURE = 1e-7  # curvature below this, relative to the largest, may be that of a symmetry
_GAP_ERROR = 1e-11  # of a gap that counts as 0, relative to its terms
_MAX_CHEAP_KINKS = 6  # all pieces of so many take less time than compiling the test that would spare some of them
_WEAK_DERIVATIVE_FRACTION = (
    1e-3  # of the slope that counts as 0; a smaller slope across a kink may come from the error of the point
)
_PROBE_LENGTH = 1e-2  # relative step at which a term of high order still changes the gradient
_SAME_VALUE_TOLERANCE = 1e-12  # relative difference of values that count as equal


def locate_nearby_kinks(examination: Examination) -> Kinks:
    """Locate the kinks around the point, if the objective has any, and record their distance."""
    if not examination.problem.kinks(examination.point):
        return Kinks()
    examination.kinks = kinks = nearest_kinks(
        examination.problem, examination.point, examination.random, examination.point_norm, examination.machine_epsilon
    )
    examination.certificate_fields.update(smooth_radius=kinks.radius)
    return kinks


def can_test_kinks_exactly(examination: Examination, kinks: Kinks) -> bool:
    """Whether the exact test for points on kinks applies: there are some, and their gradients fit into memory."""
    if kinks.places is None or not examination.examined.is_unconstrained or examination.dtype != np.float64:
        return False
    return 0 < kinks.places.size * examination.n <= _MAX_NORMAL_ENTRIES


def judge_first_order_on_kinks(examination: Examination, kinks: Kinks) -> Finding | None:
    """Test the first-order conditions at a point on kinks, and return the verdict if they settle it.

    Otherwise return None, and change `examination` for the second-order tests that follow: its problem becomes the
    smooth piece along the kinks. `kinks.on` counts the kinks at the point by the name of their operation.
    """
    tolerance = examination.settings.tolerance
    situation = f"the point is on kinks ({_describe_kinks(kinks)})"

    # Slopes up to `zero_slope` count as 0. `conditions.rest` is the part of the gradient along the kinks.
    zero_slope = max(
        tolerance * examination.hessian_norm * min(examination.point_scale, MAX_ORDINARY_POINT_NORM),
        examination.gradient_noise,
    )
    conditions = _compute_kink_conditions(examination, kinks, zero_slope)
    examination.certificate_fields.update(
        gradient_norm=float(np.linalg.norm(conditions.rest)), gradient_scale=zero_slope / tolerance
    )

    # `unclear` says why the conditions do not apply, if so. A few kinks can still be tested piece by piece later.
    if conditions.unclear and not _are_pieces_cheap_to_test(examination, sum(kinks.on.values())):
        return examination.judge_by_values(f"{situation}, and {conditions.unclear}")

    conditions, direction, is_measured = _find_descent_across_kinks(examination, kinks, conditions, zero_slope)
    if direction is not None:
        # A comparison may make the objective jump, so values must confirm that the piece's descent is real.
        if "comparison" in kinks.on and not _is_first_change_a_decrease(examination, direction):
            return examination.judge_by_values(
                f"{situation}, and one piece falls to first order, but the objective may jump"
            )

        return Finding(Verdict.NOT_STATIONARY, _record_kink_descent(examination, direction, situation), is_measured)

    if not _piece_has_same_value(examination, conditions):
        reason = "the point is close to kinks, but the value can still fall on the way to them: rescale small variables"
        return Finding(Verdict.INCONCLUSIVE, reason, rests_on_values=True)

    # Nothing falls to first order. Continue with the smooth piece, whose Hessian is yet to be computed.
    examination.kink_conditions = conditions
    examination.problem = conditions.piece
    examination.gradient = conditions.rest  # the part of the gradient along the kinks
    examination.hessian = None
    examination.reason_suffix = f", and the value rises across the kinks at this point ({_describe_kinks(kinks)})"
    return None


def _record_kink_descent(examination: Examination, direction: np.ndarray, situation: str) -> str:
    """Record the best trial step along a `direction` of first-order descent, and return the reason for the verdict.

    The reason begins with `situation`, a phrase that names the kinks at the point.
    """
    (decreases,) = examination.measure_decreases(direction[None], examination.trial_steps)
    best = int(np.argmax(decreases))
    advice = examination.describe_endless_descent() or "continue with fallline.landscape.polish"
    reason = f"{situation}, and the value falls to first order: {advice}"
    if decreases[best] > 0:
        descent = DescentStep(direction, step=float(examination.trial_steps[best]), decrease=float(decreases[best]))
        reason += examination.record_descent(descent)
    return reason


def _compute_kink_conditions(examination: Examination, kinks: Kinks, derivative_tolerance: float) -> KinkConditions:
    """Compute the first-order conditions at the kinks, in which slopes up to `derivative_tolerance` count as 0."""
    from ...landscape.relu_local_optimality import check_kink_conditions

    assert kinks.places is not None
    examination.calls += Calls(gradient=2 * kinks.places.size + 2)
    return check_kink_conditions(examination.problem, examination.point, kinks.places, derivative_tolerance)


def _find_descent_across_kinks(
    examination: Examination, kinks: Kinks, kink_conditions: KinkConditions, derivative_tolerance: float
) -> tuple[KinkConditions, np.ndarray | None, bool]:
    """Look for a direction of first-order descent at the kinks, if need be with a stricter tolerance for slopes.

    `kink_conditions` are the first-order conditions, in which slopes up to `derivative_tolerance` count as 0.

    Return the conditions that hold, the direction or None, and whether a significant decrease was measured along it.
    """

    def has_measured_decrease(direction: np.ndarray) -> bool:
        return find_first_order_descent(examination, [direction]) is not None

    if kink_conditions.descent is not None and not examination.examined.is_rescaled:
        return kink_conditions, kink_conditions.descent, has_measured_decrease(kink_conditions.descent)

    # A slope across a kink that is small for the largest curvature may still lower the value by much. The slope along
    # the kinks is left to Newton's step, so the stricter tolerance stays above it.
    slope_along_kinks = float(np.linalg.norm(kink_conditions.rest))
    tolerance = examination.settings.tolerance
    significant_slope = float(np.sqrt(2 * examination.hessian_norm * tolerance * abs(examination.value)))
    strict_zero_slope = max(significant_slope, examination.gradient_noise, 1.01 * slope_along_kinks)

    # Compute the conditions again only if the new tolerance could change their outcome.
    changes_test = strict_zero_slope < derivative_tolerance or slope_along_kinks > derivative_tolerance
    has_flat_side = bool(kink_conditions.flat)
    has_nonconvex_kink = (kink_conditions.limits <= 0).any()  # A limit is the jump of the slope across a kink.
    is_borderline = has_flat_side or kink_conditions.descent is not None or has_nonconvex_kink
    if changes_test and is_borderline:
        strict = _compute_kink_conditions(examination, kinks, strict_zero_slope)
        if not strict.unclear:
            if strict.descent is None:
                return strict, None, False
            if has_measured_decrease(strict.descent):
                return kink_conditions, strict.descent, True

    if kink_conditions.descent is None:
        return kink_conditions, None, False
    return kink_conditions, kink_conditions.descent, has_measured_decrease(kink_conditions.descent)


def _piece_has_same_value(examination: Examination, kink_conditions: KinkConditions) -> bool:
    """Return whether the smooth piece along the kinks has the objective's value at the point, up to the tolerance.

    The values differ if the point only seems to be on the kinks, because its variables are very small.
    """
    no_shift = np.zeros(examination.n, examination.dtype)
    value, _, _ = shifted_value_and_gradient(kink_conditions.piece, examination.point, no_shift)
    piece_value = float(value)
    examination.calls += Calls(gradient=1)
    tolerance = examination.settings.tolerance

    # Near a minimum of value 0, even a variable at 0 has the rounding error of the whole point.
    is_near_zero = abs(piece_value) <= tolerance * abs(examination.value)
    sizes = np.full(examination.n, examination.point_norm) if is_near_zero else np.abs(examination.flat_point)

    # Each kink adds a term of the size |jump of the slope| · |normal|ᵀ sizes, which has rounding errors.
    size_of_terms = float(np.abs(kink_conditions.limits) @ np.abs(kink_conditions.normals) @ sizes)
    errors = max(_GAP_ERROR, 30 * examination.machine_epsilon) * size_of_terms + examination.machine_epsilon**2
    return bool(is_gain_negligible(examination.value - piece_value, examination.value, tolerance, errors))


def judge_nonstationary_point(examination: Examination, kinks: Kinks) -> Finding:
    """Return the verdict where the gradient is not zero: not stationary, unless a kink blocks the steps against it.

    Where a kink blocks the descent, the gradient proves nothing, and a search over values decides. `kinks.on` counts
    the kinks at the point, and `kinks.radius` is the distance to the nearest other kink.
    """
    downhill = -examination.gradient / examination.gradient_norm
    kink_names = _describe_kinks(kinks)
    if kinks.on and not _is_first_change_a_decrease(examination, downhill):
        return examination.judge_by_values(
            f"no step along −∇f lowers the value: there is a kink at the point ({kink_names})"
        )

    # A kink nearby may block the descent too.
    if kinks.radius < examination.point_scale:
        decreases = examination.measure_decreases(downhill[None], examination.trial_steps)
        if not decreases.max() > 100 * examination.machine_epsilon * abs(examination.value):
            location = f"at the point ({kink_names})" if kink_names else f"about {kinks.radius:.1e} away"
            return examination.judge_by_values(f"no step along −∇f lowers the value: there is a kink {location}")

    # The point is not stationary. Add advice on how to go on.
    reason = f"the gradient norm is {examination.gradient_norm:.2e}"
    endless_descent = examination.describe_endless_descent()
    if endless_descent:
        return Finding(Verdict.NOT_STATIONARY, f"{reason}, but {endless_descent}", rests_on_values=True)

    reason += ": keep minimizing"
    if kinks.radius < _CLOSE_KINK_DISTANCE * examination.point_scale:
        reason += f"; there are kinks {kinks.radius:.1e} away: fallline.landscape.polish leads to a minimum on them"
    return Finding(Verdict.NOT_STATIONARY, reason, rests_on_values=True)


def judge_kink_by_values(examination: Examination, kinks: Kinks) -> Finding:
    """Return the verdict at a kink to which the exact test does not apply. Only values can decide there."""
    names = _describe_kinks(kinks)
    if kinks.unknown:
        reason = f"the distance to the kinks of {names} is unknown, and at a kink the Hessian proves nothing"
    else:
        reason = f"the point is at a kink, where the Hessian proves nothing: {names}"
    return examination.judge_by_values(reason)


def check_adjacent_pieces(
    examination: Examination, curvature_tolerance: float, deflated_rows: np.ndarray | None = None
) -> Finding | None:
    """Test the smooth pieces beside the kinks, after the piece along them has passed the second-order test.

    `curvature_tolerance` is the relative curvature that counts as 0. The rows of `deflated_rows` span the directions
    that the earlier test left out: the kinks' normals and the symmetries. Return None if the point is on no kink or no
    piece objects to a minimum, and else the finding that replaces it.
    """
    if examination.kink_conditions is None:
        return None

    # `asleep` holds the directions of a network's units whose weights are all 0. They count as normals here.
    normals = row_basis(
        np.concatenate([examination.kink_conditions.normals, examination.kink_conditions.asleep]), _RANK_TOLERANCE
    )
    if deflated_rows is None:
        deflated_rows = normals

    # Without the normals, the symmetries remain. Their singular values are 1, and all others 0.
    _, singular_values, rows = np.linalg.svd(deflated_rows - deflated_rows @ normals.T @ normals, full_matrices=False)
    symmetries = rows[singular_values > 0.5]
    pieces = AdjacentPieces(
        examination.full_objective,
        examination.point,
        examination.machine_epsilon,
        examination.settings.tolerance,
        curvature_tolerance,
    )
    shape, reason, ray = _test_uncovered_pieces(examination, pieces, symmetries)
    examination.calls += pieces.calls

    # A level piece is constant in some direction. It is accepted only if no direction remains along the kinks.
    if shape is PieceShape.RISES or (shape is PieceShape.LEVEL and len(deflated_rows) == examination.n):
        return None

    # A `ray` of negative curvature makes a saddle if the objective really falls along it.
    if ray is not None and ray.direction is not None and _is_first_change_a_decrease(examination, ray.direction):
        return judge_negative_curvature(examination, ray.direction.astype(examination.dtype), ray.curvature)
    if shape in (PieceShape.FLAT, PieceShape.LEVEL):
        reason = "no curvature is negative, but beside a kink the value is flat; higher derivatives decide"
        return Finding(Verdict.SECOND_ORDER_STATIONARY, reason)
    reason = examination.kink_conditions.unclear or reason
    reason = f"the point is on kinks ({_describe_kinks(examination.kinks)}), and {reason}"
    return judge_zero_weight_units(examination) or examination.judge_by_values(reason)


def _are_pieces_cheap_to_test(examination: Examination, kinks: int) -> bool:
    """Whether testing all pieces of so many kinks takes a small part of the work that is allowed."""
    return kinks <= _MAX_CHEAP_KINKS and can_enumerate_pieces(2 * kinks, examination.n)


def _test_uncovered_pieces(examination: Examination, pieces: AdjacentPieces, symmetries: np.ndarray) -> PieceOutcome:
    """Test the smooth pieces that the first-order conditions do not cover, and return the worst outcome.

    The conditions cover a continuous kink if the value rises on both of its sides. Such a kink is called held. Every
    other kink is called free, and the pieces on both of its sides are tested. The rows of `symmetries` are left out.
    """
    conditions = examination.kink_conditions
    assert examination.kinks.places is not None
    hidden = pieces.find_hidden_kinks(examination.kinks.places)
    if hidden is None:
        return PieceOutcome(PieceShape.UNKNOWN, "an adjacent piece has kinks that cannot be tested")
    all_kinks = np.concatenate([examination.kinks.places, hidden])

    is_held = _mark_held_kinks(examination, conditions)
    held = np.asarray(conditions.piece.places)[: len(is_held)][is_held]  # `places` is padded
    free = np.setdiff1d(all_kinks, held)

    # Test all pieces if the conditions may not apply, or if that is quicker than finding out.
    may_jump = "comparison" in examination.kinks.on
    is_quicker = _are_pieces_cheap_to_test(examination, len(all_kinks)) and (may_jump or len(free) > 0)
    if conditions.unclear or is_quicker:
        return pieces.find_worst_outcome(KinkSelection(all_kinks, symmetries))
    objective = examination.full_objective
    if may_jump and not are_switches_continuous(objective, examination.point, examination.kinks.clearance):
        return pieces.find_worst_outcome(KinkSelection(all_kinks, symmetries))

    if not len(free):
        return PieceOutcome(PieceShape.RISES)
    selection = KinkSelection(free, symmetries, held_indices=held, held_multipliers=conditions.multipliers[is_held])
    return pieces.find_worst_outcome(selection)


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


def _is_first_change_a_decrease(examination: Examination, direction: np.ndarray) -> bool:
    """Whether the first change of the value along a direction that exceeds its errors is a decrease."""
    steps = examination.trial_steps  # the shortest is last
    # The backward steps are not needed, but with them the program of the other searches can be reused.
    decreases = examination.measure_decreases(direction[None], np.concatenate([steps, -steps]))[0, : len(steps)]
    kink_error = examination.hessian_norm * (_RANK_TOLERANCE * examination.point_norm) ** 2
    noise = examination.value_rounding_error(examination.value) + 100 * examination.value_noise + kink_error
    significant = decreases[np.abs(decreases) > noise]
    return bool(len(significant) and significant[-1] > 0)


def check_saddle_on_kinks(examination: Examination, direction: np.ndarray) -> Finding | None:
    """Return a verdict by values if the negative curvature along kinks may belong to a piece that is not valid there.

    Return None if the saddle is real: the kinks are regular and continuous, or the value falls along `direction`.
    """
    if examination.kink_conditions is None or examination.kinks.places is None:
        return None
    rank = len(row_basis(examination.kink_conditions.normals, _RANK_TOLERANCE))
    has_independent_normals = rank == len(examination.kinks.places)
    if has_independent_normals and "comparison" not in examination.kinks.on:
        return None
    if _is_first_change_a_decrease(examination, direction) or _is_first_change_a_decrease(examination, -direction):
        return None
    return examination.judge_by_values(
        f"the point is on kinks ({_describe_kinks(examination.kinks)}), and one piece has negative curvature along them"
    )


def _are_variables_without_effect(examination: Examination, is_unused: np.ndarray) -> bool:
    """Return whether variables without first and second derivatives have no higher ones either, unlike y in x² − x·y².

    `is_unused` masks these variables. They are moved at random. The gradient may then change only along the normals of
    the kinks, and not in these variables themselves.
    """
    lengths = _PROBE_LENGTH * (np.abs(examination.flat_point) + 1)

    # Away from kinks, the step must not reach the nearest one. On kinks, `examination.problem` is a smooth piece, which
    # continues beyond the others.
    if examination.kink_conditions is None:
        lengths = np.minimum(lengths, examination.kinks.clearance / np.sqrt(examination.n))
    step = (is_unused * lengths * np.random.default_rng(0).uniform(-1, 1, examination.n)).astype(examination.dtype)

    _, gradient, _ = shifted_value_and_gradient(examination.problem, examination.point, 0 * step)
    _, gradient_after, _ = shifted_value_and_gradient(examination.problem, examination.point, step)
    examination.calls += Calls(gradient=2)
    change = np.asarray(gradient_after) - np.asarray(gradient)
    if change[is_unused].any():
        return False

    # Project the change onto the orthonormal normals. Nothing may remain.
    normals = (
        np.zeros((0, examination.n))
        if examination.kink_conditions is None
        else row_basis(examination.kink_conditions.normals, _RANK_TOLERANCE)
    )
    return bool(np.linalg.norm(change - normals @ change @ normals) <= _RANK_TOLERANCE * np.linalg.norm(change))


def _may_be_relu_network(examination: Examination) -> bool:
    """Whether to look for the symmetries of a network: the objective has kinks, 64 bits and no constraints."""
    return (
        examination.dtype == np.float64
        and examination.examined.is_unconstrained
        and bool(examination.full_objective.kinks(examination.point))
    )


def find_relu_symmetries(examination: Examination, hessian: np.ndarray) -> np.ndarray:
    """Return, as rows, the directions in which a ReLU network stays the same function.

    These are the axes of the weights of inactive units, and the rescalings that multiply a unit's input weights and
    divide its output weights. There are no rows if the problem is no such network. Inactive units are noted in
    `examination.reason_suffix`, for the certificate's reason.
    """
    if not _may_be_relu_network(examination):
        return np.zeros((0, examination.n))
    from ...landscape.unit_scalings import find_rescaling_directions, name_unused_slices

    # A variable is unused if it appears neither in the gradient, nor in the Hessian, nor in the normal of a kink.
    normals = (
        np.zeros((1, examination.n)) if examination.kink_conditions is None else examination.kink_conditions.normals
    )
    is_unused = ~(hessian.any(axis=0) | normals.any(axis=0) | (np.asarray(examination.gradient) != 0))
    if is_unused.any() and not _are_variables_without_effect(examination, is_unused):
        return np.zeros((0, examination.n))

    names = name_unused_slices(examination.point, is_unused) if examination.examined.has_named_arrays else None
    if names:
        examination.reason_suffix += f"; units are inactive, so that {join_first_names(names, 4)} have no effect here"

    # The rescaling of an inactive unit is among its unused variables already.
    scalings = find_rescaling_directions(examination.full_objective, examination.point, examination.random) * ~is_unused
    is_nonzero = np.linalg.norm(scalings, axis=1) > _RANK_TOLERANCE**0.5 * examination.point_scale
    return np.concatenate([np.eye(len(is_unused))[is_unused], scalings[is_nonzero]])


def find_duplicate_unit_symmetries(examination: Examination, spectrum: Spectrum) -> np.ndarray:
    """Return, as rows, the directions in which duplicate units of a ReLU network can redistribute their weights.

    The candidates are the eigenvectors in `spectrum` without curvature. Only the directions that leave the value
    unchanged are kept, and the certificate's reason mentions them. Any other problem gets no rows.
    """
    no_directions = np.zeros((0, examination.n))
    if not _may_be_relu_network(examination) or spectrum.eigendecomposition is None:
        return no_directions
    from ...landscape.unit_scalings import find_rotation_directions

    eigenvalues, vectors = spectrum.eigendecomposition
    flat_directions = vectors[:, np.abs(eigenvalues) <= _SYMMETRY_CURVATURE * spectrum.largest].T
    if not len(flat_directions):
        return no_directions

    def measure_rises(steps: np.ndarray) -> np.ndarray:
        """Return the rise of the value after each row of steps, and exactly 0 for a rounding error."""
        rises = -examination.measure_decreases(steps, np.ones(1))[:, 0]
        return np.where(np.abs(rises) <= _SAME_VALUE_TOLERANCE * abs(examination.value), 0, rises)

    directions = find_rotation_directions(examination.flat_point, flat_directions, measure_rises)
    if len(directions):
        examination.reason_suffix += "; units that do the same can share their weights in many ways"
    return directions


def judge_zero_weight_units(examination: Examination) -> Finding | None:
    """Return the verdict at a network with units whose weights are all 0, as weight decay leaves them; else None.

    `examination.kink_conditions.asleep` holds the directions of such units. The rest of the network is at a minimum.
    `search_zero_weights_for_descent` searches for small weights of these units that lower the value. If it finds some,
    the point is judged as a saddle along them, and otherwise the verdict is inconclusive.
    """
    if examination.kink_conditions is None or not len(examination.kink_conditions.asleep):
        return None
    from ...landscape.unit_scalings import name_unused_slices

    is_zero = np.abs(examination.flat_point) <= _RANK_TOLERANCE * examination.point_scale
    if not is_zero.any():
        return None
    lower, calls = search_zero_weights_for_descent(
        examination.full_objective,
        examination.point,
        examination.value,
        np.flatnonzero(is_zero),
        examination.point_scale,
        examination.random,
    )
    examination.calls += calls
    names = join_first_names(name_unused_slices(examination.point, is_zero), 4)

    if lower is not None:
        curvature = -2 * lower.decrease / lower.step**2  # of the parabola through the lower point
        verdict, reason, _ = judge_negative_curvature(examination, lower.direction, curvature)
        return Finding(verdict, f"units have no weights, {names} are 0, but small ones lower the value: {reason}")
    reason = (
        f"without the units that have no weights, {names}, this is a local minimum{examination.reason_suffix}; "
        "a search found "
        "no weights for them that lower the value, which proves nothing: remove these units to certify the rest"
    )
    return Finding(Verdict.INCONCLUSIVE, reason)


def _describe_kinks(kinks: Kinks) -> str:
    """Name the kinks at the point, and those that cannot be located, for a message."""
    return ", ".join([*(f"{count} of {name}" for name, count in sorted(kinks.on.items())), *kinks.unknown])
