"""First-order conditions on kinks such as |z| at z = 0: subgradients (slopes) θ with which the gradient vanishes.

A kink is a nonsmooth operation σ(z), such as |z|, and its gap is its argument z, which is 0 on the kink.
With these slopes the Lagrangian L has each kink σ(z) replaced by θ·z, and is smooth. The weight w of a kink is the
derivative of L with respect to its value. Where all w > 0, the Lagrangian of the problem itself is

    L + Σ w (σ(z) − θ·z) ≥ L,

and rises to first order as a kink is left whose θ is inside its set. So a minimum of L along those kinks is a minimum
of the problem, whether or not the gradients of the gaps are independent (Griewank and Walther 2016, for `abs`).
"""

from typing import NamedTuple

import numpy as np

from ...core.tracing._relaxed_program import INFINITY_SUBSTITUTE
from ...core.tracing._slope_sets import SubgradientSet
from ..problem.active_set import variable_sizes_of
from ..problem.matrices import Matrix, entries, scaled
from ..problem.problem import HostProblem
from ..rounding import SUM_ERROR_IN_EPSILONS
from .layout import KinkLayout
from .relaxation import Relaxation, RelaxationState, draw_nearby_points, rounding_length_scales
from .stationarity import CLEAR_EXCESS, StationarityEquations

__all__ = ["Face", "KinkLocation", "locate_kinks", "solve_kink_conditions"]

# of Newton's method for slopes on which other weights depend; one more for each level of nesting
_MAX_NEWTON_ROUNDS = 8
_FAR_PROBE_DISTANCE = 1e-3  # relative distance at which an effect that is 0 is not merely lost in rounding errors

_MIN_RELATIVE_ERROR = 1e-7  # the floor of the relative tolerances in this module
_SLOPE_ROUNDINGS = 1e4  # the error that a subgradient may have, in machine epsilons
_POINT_ROUNDINGS = 1e3  # a relative distance just beyond the error of the point, in machine epsilons


class KinkLocation(NamedTuple):
    """The exact `gaps`, the size of the terms in each, and the mask of the entries that are on a kink."""

    gaps: np.ndarray
    term_sizes: np.ndarray
    is_on_kink: np.ndarray

    @property
    def is_on_varying_kink(self) -> bool:
        """Whether the point is on a kink whose argument varies with x. A constant argument leaves f smooth."""
        return bool(np.any(self.is_on_kink & (self.term_sizes > 0)))


def locate_kinks(relaxation: Relaxation, x: np.ndarray) -> KinkLocation:
    """Find the kinks at a point: those within a hundred rounding errors, or the accuracy of a linear program."""
    layout = relaxation.layout
    gaps = relaxation.gaps(x)
    finite_gaps = np.where(np.abs(gaps) < INFINITY_SUBSTITUTE / 2, np.abs(gaps), 0)
    sizes = relaxation.typical_gap_changes(x, rounding_length_scales(x)) + finite_gaps
    tolerance = max(1e-9, 100 * relaxation.problem.machine_epsilon)
    is_on = layout.map_blocks(SubgradientSet.distance_to_kink, gaps) <= tolerance * layout.max_per_kink(sizes)
    return KinkLocation(gaps, sizes, is_on)


class Face(NamedTuple):
    """Slopes and `multipliers` that meet the first-order conditions.

    `relaxation_state` gives the smooth piece. `normals` has a row for each equation that keeps the point on the kinks
    whose slopes are inside their sets. `value_rounding_error` is the error of the value from that of the gaps.
    """

    relaxation_state: RelaxationState
    multipliers: np.ndarray
    normals: Matrix
    value_rounding_error: float


def solve_kink_conditions(
    relaxation: Relaxation, x: np.ndarray, location: KinkLocation, tolerance: float
) -> Face | None:
    """Find subgradients of the kinks at `x`, and multipliers, with which the gradient of the Lagrangian vanishes.

    `location` says which kinks `x` lies on. A constraint counts as active within `tolerance` of a limit.

    Return a `Face`, which holds the subgradients, the multipliers, and the normals of the kinks across which the value
    rises. Return None if there is no solution, or if a kink at `x` is not convex.
    """
    subgradient_error = max(_MIN_RELATIVE_ERROR, _SLOPE_ROUNDINGS * relaxation.problem.machine_epsilon)
    solution = _solve_stationarity(relaxation, x, location, tolerance, subgradient_error)
    if solution is None:
        return None

    state, multipliers, kink_weights, argument_gradients = solution

    if not _are_kinks_convex(relaxation, x, state, multipliers, kink_weights, location):
        return None

    # A hinge is a `where` that has been treated as the maximum of its branches. That assumption must hold at `x`.
    if relaxation.has_hinges and not _hinges_are_maxima(relaxation, x, state, location):
        return None

    # If θ is strictly inside its subdifferential, the value rises on leaving the kink, so a minimum stays on it. Each
    # such kink gives a linear equation in the arguments, such as z = 0. Its gradient is a normal.
    min_margin = CLEAR_EXCESS * subgradient_error
    equation_matrix = _select_held_equations(
        relaxation.layout, location, state.slopes, kink_weights, min_margin=min_margin
    )
    return Face(
        relaxation_state=state,
        multipliers=multipliers,
        normals=equation_matrix @ argument_gradients,
        value_rounding_error=_value_error_from_gaps(relaxation, x, location, kink_weights),
    )


def _solve_stationarity(
    relaxation: Relaxation, x: np.ndarray, location: KinkLocation, tolerance: float, subgradient_error: float
) -> tuple[RelaxationState, np.ndarray, np.ndarray, Matrix] | None:
    """Solve ∇L = 0 for the subgradients θ and the multipliers by Newton's method. Return None if that fails.

    The equations are linear in θ unless kinks are nested, so the iteration ends when their Jacobian no longer changes.

    `tolerance` decides which constraints are active, and `subgradient_error` is the error that θ may have.

    Return the state that holds θ, the multipliers, the weight ∂L/∂σ of each kink, and the rows ∇z of the kinks at `x`.
    """
    is_on_kink = location.is_on_kink

    state = _linearize_kinks(relaxation, location)
    allowed_signs = _allowed_multiplier_signs(relaxation.problem, x, tolerance)
    multipliers = _guess_multipliers(relaxation.relaxed_problem(state), x, allowed_signs)

    last_jacobian = None
    did_last_solve_succeed = False
    for _ in range(_MAX_NEWTON_ROUNDS):
        # Row i of the Jacobian is ∂(∇L)/∂θᵢ = weightᵢ · ∇zᵢ, where the weight is ∂L/∂σᵢ.
        weights = relaxation.kink_weights(x, state, multipliers)
        argument_gradients = relaxation.gap_gradients(x, state, is_on_kink)
        jacobian = scaled(argument_gradients, left=weights[is_on_kink])
        if not np.isfinite(entries(jacobian)).all():
            return None

        # If the last solve has not changed the Jacobian, the equations were linear, and that solve is final.
        if last_jacobian is not None and abs(jacobian - last_jacobian).max() <= subgradient_error * abs(jacobian).max():
            return (state, multipliers, weights, argument_gradients) if did_last_solve_succeed else None

        smooth_problem = relaxation.relaxed_problem(state)
        equations = StationarityEquations(smooth_problem, x, relaxation.layout, is_on_kink, jacobian, allowed_signs)
        subgradients, multipliers, did_last_solve_succeed = equations.solve(
            state.slopes, multipliers, subgradient_error
        )
        state = state._replace(slopes=subgradients)
        last_jacobian = jacobian
    return None


def _linearize_kinks(relaxation: Relaxation, location: KinkLocation) -> RelaxationState:
    """Return the state that replaces each kink σ(z) by θ·z, with a subgradient θ at the point of `location`."""
    layout = relaxation.layout
    arguments = np.where(location.is_on_kink, 0, layout.map_blocks(SubgradientSet.ascent_direction, location.gaps))
    subgradients = layout.map_blocks(SubgradientSet.subgradient, arguments)

    # The penalty 0 makes a kink linear. A norm away from 0 has curvature, which a huge penalty preserves.
    is_smooth_norm = layout.has_slope_set(SubgradientSet.BALL) & ~location.is_on_kink
    return RelaxationState(slopes=subgradients, penalties=np.where(is_smooth_norm, relaxation.exact_penalty, 0))


def _select_held_equations(
    layout: KinkLayout, location: KinkLocation, slopes: np.ndarray, weights: np.ndarray, min_margin: float
) -> Matrix:
    """Return the matrix that maps the gaps at the point to the equations of the kinks that hold the point.

    A kink holds the point if its weight in the Lagrangian is positive, and its slope lies inside its subdifferential
    by more than `min_margin`.
    """
    is_inside = layout.map_blocks(SubgradientSet.distance_to_boundary, slopes) > min_margin
    is_held = location.is_on_kink & (weights > 0) & is_inside
    return layout.held_kink_equations(is_held)[:, np.flatnonzero(location.is_on_kink)]


def _allowed_multiplier_signs(problem: HostProblem, x: np.ndarray, tolerance: float) -> np.ndarray:
    """Return two masks as rows: the multipliers that may be negative, and those that may be positive.

    The constraints come first, and then the bounds.
    """
    at_bounds = np.array([x <= problem.lower, x >= problem.upper])
    if problem.constraints is None:
        return at_bounds
    return np.hstack([np.array(problem.constraints.find_active_limits(x, tolerance)), at_bounds])


def _guess_multipliers(smooth_piece: HostProblem, x: np.ndarray, allowed_signs: np.ndarray) -> np.ndarray:
    """Guess multipliers of the `allowed_signs` and the right order. With 0, a constraint's kinks have no weight."""
    if smooth_piece.constraints is None:
        return np.zeros(0)
    may_be_negative, may_be_positive = allowed_signs[:, : len(smooth_piece.constraints.lower_limits)]
    constraint_changes = abs(smooth_piece.constraints.function.jacobian(x)) @ rounding_length_scales(x)
    objective_change = float(np.abs(smooth_piece.objective.gradient(x)) @ rounding_length_scales(x))
    directions = np.where(may_be_positive, 1, -1.0 * may_be_negative)
    return directions * objective_change / np.where(constraint_changes > 0, constraint_changes, 1)


def _are_kinks_convex(
    relaxation: Relaxation,
    x: np.ndarray,
    state: RelaxationState,
    multipliers: np.ndarray,
    weights: np.ndarray,
    location: KinkLocation,
) -> bool:
    """Return whether each kink at `x` is convex, like +|z|, or has no effect on the Lagrangian L.

    The weight of a kink σ(z) is ∂L/∂σ, such as 3 in 3|z|. A kink passes in any of three cases: its weight stays
    positive, its weight stays 0, or its argument z is constant. Each case is tested by perturbing both `x` and the
    arguments of the kinks.

    `weights` holds the weights at `x`, for the subgradients in `state` and the constraints' `multipliers`.
    """
    is_on_kink = location.is_on_kink

    # Case 1: the weight stays positive under a perturbation that is just larger than the rounding errors. `lengths` are
    # the sizes of the moves of x. `changes` are the sizes of the offsets that are added to the arguments.
    relative_distance = max(_MIN_RELATIVE_ERROR, _POINT_ROUNDINGS * relaxation.problem.machine_epsilon)
    near_point, near_argument_offsets = _perturb_point_and_kinks(
        relaxation,
        x,
        is_on_kink,
        lengths=relative_distance * rounding_length_scales(x),
        changes=relative_distance * location.term_sizes,
    )
    near_weights = relaxation.kink_weights(near_point, state, multipliers, near_argument_offsets)
    stays_positive = (weights > 0) & (np.abs(near_weights - weights) <= weights / 2)
    if stays_positive[is_on_kink].all():
        return True

    # Case 2: the weight stays 0 even under a larger perturbation.
    sizes = variable_sizes_of(x)
    far_offset_sizes = _FAR_PROBE_DISTANCE * relaxation.typical_gap_changes(x, sizes)
    far_point, far_argument_offsets = _perturb_point_and_kinks(
        relaxation, x, is_on_kink, lengths=_FAR_PROBE_DISTANCE * sizes, changes=far_offset_sizes
    )
    far_weights = relaxation.kink_weights(far_point, state, multipliers, far_argument_offsets)
    stays_zero = (weights == 0) & (near_weights == 0) & (far_weights == 0)
    if (stays_positive | stays_zero)[is_on_kink].all():
        return True

    # Case 3: no argument of the kink changes under the larger perturbation.
    far_arguments = relaxation.offset_gaps(far_point, state, far_argument_offsets)
    arguments_at_x = relaxation.offset_gaps(x, state, offsets=0 * far_argument_offsets)
    is_constant = relaxation.layout.max_per_kink(np.abs(far_arguments - arguments_at_x)) == 0
    return bool((stays_positive | stays_zero | is_constant)[is_on_kink].all())


def _perturb_point_and_kinks(
    relaxation: Relaxation, x: np.ndarray, is_on_kink: np.ndarray, *, lengths: np.ndarray, changes: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return a random point at about these `lengths` from `x`, and random offsets to add to the kinks at `x`.

    An offset turns |z| into |z| + offset, and has about the size of the kink's entry of `changes`. The offsets reveal
    that −|x|·|y| is not convex, although its derivatives with respect to |x| and |y| are 0 at the origin.
    """
    layout = relaxation.layout
    point = next(draw_nearby_points(relaxation.problem, x, lengths))

    # The arrays have an entry for each argument of a kink. All arguments of one kink get their largest number.
    random_numbers = np.random.default_rng(1).uniform(0.5, 1, layout.size)
    random_factors = layout.max_per_kink(random_numbers * is_on_kink)
    offset_sizes = layout.max_per_kink(changes * is_on_kink)
    return point, random_factors * offset_sizes


def _hinges_are_maxima(relaxation: Relaxation, x: np.ndarray, state: RelaxationState, location: KinkLocation) -> bool:
    """Return whether each `where(a > b, p, q)` that is treated as max(p, q) really equals that maximum around `x`.

    This holds if p − q is a nonnegative multiple of a − b. A `where` that does not switch near `x` passes too. Both
    differences are sampled at random perturbations of `x`, with the subgradients in `state`.
    """
    # A sample is a point, together with offsets for the arguments of the kinks. The first sample is `x` itself. The
    # next two arrays have a row for each sample, and a column for each kink.
    samples = _draw_perturbations(relaxation, x, location)
    p_minus_q = np.array([relaxation.offset_gaps(point, state, offsets, output="gaps") for point, offsets in samples])
    a_minus_b = np.array(
        [relaxation.offset_gaps(point, state, offsets, output="comparison_margins") for point, offsets in samples]
    )

    # A `where` is far from its switch if |a − b| at `x` exceeds a small fraction of its spread over the samples.
    distances_to_switch = np.abs(a_minus_b[0])
    thresholds = _FAR_PROBE_DISTANCE * np.ptp(a_minus_b, axis=0)
    is_far_from_switch = ~location.is_on_kink & (distances_to_switch > thresholds)

    # The differences have the relative size `_FAR_PROBE_DISTANCE` of the perturbations. So divide the rounding error of
    # a long sum by that size.
    relative_error = SUM_ERROR_IN_EPSILONS * relaxation.problem.machine_epsilon / _FAR_PROBE_DISTANCE
    is_multiple = _is_nonnegative_multiple(p_minus_q, a_minus_b, tolerance=max(relative_error, _MIN_RELATIVE_ERROR))
    return bool(np.all(is_far_from_switch | is_multiple))


def _is_nonnegative_multiple(y: np.ndarray, x: np.ndarray, *, tolerance: float) -> np.ndarray:
    """Return for each column whether y = c·x for some c ≥ 0, within a relative `tolerance`."""
    # The factor c is the nonnegative least-squares estimate.
    squares = np.sum(x**2, axis=0)
    factors = np.maximum(np.sum(y * x, axis=0), 0) / np.where(squares > 0, squares, 1)
    residuals = np.abs(y - factors * x).max(axis=0)
    return residuals <= tolerance * np.abs(y).max(axis=0)


def _draw_perturbations(
    relaxation: Relaxation, x: np.ndarray, location: KinkLocation
) -> list[tuple[np.ndarray, np.ndarray]]:
    """Return pairs (point, offsets) that sample the problem around `x`. The first pair is `x` with offsets of 0.

    An offset is added to the output of a kink at `x`, so that |z| becomes |z| + offset. The offsets reach narrow
    regions between kinks that random points alone would miss.
    """
    layout = relaxation.layout
    variable_sizes = variable_sizes_of(x)
    max_offsets = _choose_max_offsets(relaxation, x, variable_sizes, location.is_on_kink)

    random = np.random.default_rng(2)
    perturbations = [(x, 0 * max_offsets)]
    for point in draw_nearby_points(relaxation.problem, x, lengths=_FAR_PROBE_DISTANCE * variable_sizes):
        # A kink may have several arguments, which must all get the same random fraction.
        fractions = layout.max_per_kink(random.random(layout.size))
        perturbations.append((point, max_offsets * fractions))
    return perturbations


def _choose_max_offsets(
    relaxation: Relaxation, x: np.ndarray, variable_sizes: np.ndarray, is_on_kink: np.ndarray
) -> np.ndarray:
    """Return the size of a small perturbation of each kink's output, and 0 for the kinks that `x` is not on.

    The size is in proportion to the change of the kink's arguments when x changes by `variable_sizes`. It is repeated
    for each argument of the kink.
    """
    layout = relaxation.layout
    argument_changes = relaxation.typical_gap_changes(x, variable_sizes) * is_on_kink
    offsets = _FAR_PROBE_DISTANCE * layout.max_per_kink(argument_changes)

    # A kink at `x` with constant arguments is treated as if they changed by 1.
    is_kink_at_x = layout.max_per_kink(is_on_kink)
    return np.where(offsets > 0, offsets, _FAR_PROBE_DISTANCE * is_kink_at_x)


def _value_error_from_gaps(relaxation: Relaxation, x: np.ndarray, location: KinkLocation, weights: np.ndarray) -> float:
    """The error of the value from that of the gaps on kinks.

    A variable at 0 has a size only by convention (`rounding_length_scales`), which in small units would excuse any
    value.
    """
    errors = 30 * relaxation.problem.machine_epsilon * np.abs(weights) * location.is_on_kink
    of_zeros = min(float(errors @ location.term_sizes), relaxation.problem.machine_epsilon**2)
    return float(errors @ relaxation.typical_gap_changes(x, np.abs(x))) + of_zeros
