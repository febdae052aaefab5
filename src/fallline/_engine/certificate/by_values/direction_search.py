"""Search for a feasible direction of descent at a point where the function has no derivative.

Close to such a point the change of the value depends mainly on the direction. Random directions find wide cones of
descent. Narrow ones are found by minimizing the change over a cross-section of all directions, which is a convex
problem wherever the original one is.
"""

import itertools
from collections.abc import Callable, Iterator

import numpy as np

from ....core._warning_filters import recorded_warnings
from ...problem.functions import MAX_DENSE_VARIABLES
from ..measurements import LowerPoint
from .neighborhood import FeasibleRay, Neighborhood

__all__ = ["search_descent_directions"]

_MIN_SAMPLES = 24
_SAMPLES_PER_VARIABLE = 8
_MAX_SAMPLES = 120  # with more variables, random directions all have about the same change
_LOG_DEVIATION = 2.0  # of the logarithms of a random direction's entries; it reaches ratios of about a thousand
_CANDIDATE_DISTANCES = (1e-8, 1e-6, 1e-4, 1e-2)  # the search takes the first one at which changes can be measured
_MIN_CHANGE_TO_ERROR = 1e4  # times the error of the value, so that differences between directions keep a few digits
_FAR_DISTANCE = 1.0  # a further distance, for a function whose changes at all of those are blurred by its errors
# times the error of the value; a smaller change does not show a descent of a percent of the slopes
_BLURRED_CHANGE_TO_ERROR = 100
_MAX_LENGTH_RATIO = 1e12  # between the lengths of two variables after balancing
_MAX_LINE_SEARCHES = 3  # directions of descent that are followed outward
_KINK_OFFSET = 1e-11  # relative distance by which a point may miss its kinks and still count as being on them
_MIN_GROWTH_ORDER = 0.25  # of a change in the distance; a lower one is a jump, which no length balances
_MAX_SLSQP_ITERATIONS = 60  # of each minimization, which only has to find a sign
_DIFFERENCE_STEP = 1e-4  # step of its differences, relative to the direction; about the narrowest cone that is found
_MAX_DIRECTION_ENTRY = 1e3  # of a direction, relative to the largest one of its start; an equation may need long moves
_BOUND_INSET = 3 * _DIFFERENCE_STEP  # by which a direction leaves an active bound, so that no difference reaches it
_NONFINITE_PENALTY = 1e3  # stands for a scaled value that is not finite; all others are about 1
_INEQUALITY_MARGIN = 1e-4  # relative slack that SLSQP keeps to inequalities, which it meets only approximately
_MIN_MEASURED_CHANGE_TO_ERROR = 10  # times the error of the value; a smaller change along an axis is not used
_MAX_SLOPE_ORDER = 1.5  # a change that grows with a lower power of the distance comes from a slope, not a curvature
_MIN_EVEN_WEIGHT = 0.8  # the weights of a direction with similar entries lie between this and 1


def search_descent_directions(neighborhood: Neighborhood, random: np.random.Generator) -> LowerPoint | None:
    """Return a clearly lower feasible point that is reached downhill, or None if the search finds none."""
    # At the shortest distance only slopes count. At a longer one, so do curvatures, which may hide or make a descent.
    for distance in sorted({_choose_distance(neighborhood, random), _CANDIDATE_DISTANCES[-1]}):
        if lower := _search_at_distance(neighborhood, distance, random):
            return lower

    # Beside a large constant in single precision, errors blur the changes at all of these distances.
    ray = FeasibleRay(neighborhood, neighborhood.turn_inward(1) * neighborhood.length_scales)
    if abs(ray.change_at(_CANDIDATE_DISTANCES[-1])) < _BLURRED_CHANGE_TO_ERROR * neighborhood.value_rounding_error:
        return _search_at_distance(neighborhood, _FAR_DISTANCE, random)
    return None


def _search_at_distance(neighborhood: Neighborhood, distance: float, random: np.random.Generator) -> LowerPoint | None:
    """Search for a clearly lower feasible point, by comparing directions at one relative `distance` from the point.

    The best of some random directions get a line search. If that fails in a small problem, SLSQP optimizes the
    direction within two hyperplanes.
    """
    is_small = len(neighborhood.x) <= MAX_DENSE_VARIABLES
    if is_small:
        scales_for_objective = _balance_lengths(neighborhood, distance)
        scales = _adapt_units_to_equations(neighborhood, scales_for_objective, distance)
    else:
        scales = neighborhood.length_scales

    directions = [direction for direction in _draw_directions(neighborhood, scales, random) if direction.any()]
    changes = np.array([_feasible_change(neighborhood, direction, distance) for direction in directions])
    _record_kink_offset_error(neighborhood, changes, distance)

    ranked_directions = [directions[index] for index in np.argsort(changes)]
    for direction in ranked_directions[:_MAX_LINE_SEARCHES]:
        if lower_point := _follow_if_descending(neighborhood, direction, distance):
            return lower_point

    # SLSQP visits infeasible points, so it cannot run if any constraint has `keep_feasible` set.
    if not is_small or neighborhood.problem.must_stay_feasible:
        return None

    # The first hyperplane meets every direction that leaves the active bounds. The second lies across the best one.
    best_direction = ranked_directions[0]
    hyperplanes = [(directions[0], neighborhood.inward_signs), (best_direction, np.sign(best_direction))]
    for start, preferred_normal in hyperplanes:
        normal = preferred_normal if preferred_normal.any() else np.sign(start)
        optimized = _minimize_over_directions(neighborhood, scales, start, normal, distance)
        if lower_point := _follow_if_descending(neighborhood, optimized, distance):
            return lower_point
    return None


def _record_kink_offset_error(neighborhood: Neighborhood, changes: np.ndarray, distance: float) -> None:
    """Estimate how far the value may fall only because the point just misses its kinks, unless that is known.

    The estimate is the typical slope times the error of the point. `changes` holds the changes of the value at the
    relative `distance`, in random directions.
    """
    magnitudes = np.abs(changes[np.isfinite(changes)])
    if magnitudes.any() and not neighborhood.kink_offset_error:
        typical_slope = float(np.median(magnitudes)) / distance
        neighborhood.kink_offset_error = typical_slope * max(_KINK_OFFSET, neighborhood.problem.machine_epsilon)


def _follow_if_descending(neighborhood: Neighborhood, direction: np.ndarray, distance: float) -> LowerPoint | None:
    """Walk outward along a direction if the value at this relative `distance` is lower beyond its rounding error."""
    is_descent = _feasible_change(neighborhood, direction, distance) < -neighborhood.value_rounding_error
    return FeasibleRay(neighborhood, direction).follow_descent() if is_descent else None


def _choose_distance(neighborhood: Neighborhood, random: np.random.Generator) -> float:
    """Return the shortest candidate distance at which the point and the value both change well beyond their errors.

    The change is measured along one random ray. The longest candidate is the fallback.
    """
    ray = FeasibleRay(neighborhood, neighborhood.draw_direction(random))
    value_error = neighborhood.value_error
    *shorter_distances, longest_distance = _CANDIDATE_DISTANCES
    for distance in shorter_distances:
        if distance < neighborhood.relative_rounding_error:
            continue
        is_lost_in_error = abs(ray.change_at(distance)) <= _MIN_CHANGE_TO_ERROR * value_error
        if not is_lost_in_error:
            return distance
    return longest_distance


def _balance_lengths(neighborhood: Neighborhood, distance: float) -> np.ndarray:
    """Return a scale for each variable, such that all variables change the value by about the same amount.

    Each variable is moved alone, by `distance` times its scale in `neighborhood.length_scales`. The smallest change of
    the value is the target. The scales of the variables with larger changes are reduced to meet the target.
    """
    scales = neighborhood.length_scales
    axis_rays = [FeasibleRay(neighborhood, direction) for direction in np.diag(neighborhood.turn_inward(1) * scales)]

    changes = np.abs([ray.change_at(distance) for ray in axis_rays])
    halfway_changes = np.abs([ray.change_at(distance / 2) for ray in axis_rays])
    is_measured = np.isfinite(changes) & (halfway_changes > _MIN_MEASURED_CHANGE_TO_ERROR * neighborhood.value_error)

    # Assume change ∝ distance**exponent, and solve for the exponent. It is 1 for a slope, and 2 for a curvature.
    growth_exponents = np.clip(np.log2(changes / halfway_changes), _MIN_GROWTH_ORDER, None)
    has_slope = growth_exponents < _MAX_SLOPE_ORDER

    # A free variable without a slope changes the value very little, so it would make the target too small.
    may_set_target = is_measured & (neighborhood.is_at_bound | has_slope)
    if not may_set_target.any():
        return scales
    target_change = changes[may_set_target].min()

    # Choose each factor such that change / factor**exponent = target_change.
    shrink_factors = np.where(is_measured, (changes / target_change) ** (1 / growth_exponents), 1)
    return scales / np.clip(shrink_factors, 1, _MAX_LENGTH_RATIO)


def _adapt_units_to_equations(neighborhood: Neighborhood, scales: np.ndarray, distance: float) -> np.ndarray:
    """Rescale the variables, so that steps of the free variables can keep the equality constraints satisfied.

    The caller will take steps of `distance` · `scales`. For example, take 100·x + y = 0, with x at a bound and y free.
    A step in x must be offset by a step in y that is 100 times as long. This ratio, 100, is the imbalance.

    Return new scales, in which the free variables have grown by the imbalance relative to the variables at bounds.
    """
    constraints = neighborhood.problem.constraints
    if constraints is None:
        return scales

    is_free = ~neighborhood.is_at_bound
    absolute_jacobian = abs(neighborhood.constraint_jacobian)
    change_by_free = absolute_jacobian @ (scales * is_free)
    change_by_bounded = absolute_jacobian @ (scales * neighborhood.is_at_bound)

    # Only an equation that involves free variables can be balanced.
    is_equation = constraints.lower_limits == constraints.upper_limits
    can_balance = is_equation & (change_by_free > 0) & np.isfinite(change_by_free + change_by_bounded)
    ratios = change_by_bounded[can_balance] / change_by_free[can_balance]
    imbalance = min(np.max(ratios, initial=1), _MAX_LENGTH_RATIO)

    # Enlarge the free variables' scales by `imbalance`, but keep their steps within the longest search distance. Shrink
    # the other scales to make up for the rest of the imbalance.
    max_factor = max(_CANDIDATE_DISTANCES) / distance
    factor_if_free = min(imbalance, max_factor)
    factor_if_at_bound = factor_if_free / imbalance
    return scales * np.where(is_free, factor_if_free, factor_if_at_bound)


def _draw_directions(
    neighborhood: Neighborhood, units: np.ndarray, random: np.random.Generator
) -> Iterator[np.ndarray]:
    """Yield random directions that point away from the active bounds.

    A direction is signs · units · weights, where `units` holds a step length for each variable. Four kinds take turns:

    - "even": all weights are close to 1.
    - "log-normal": the weights differ by orders of magnitude.
    - "sparse": only a random subset of the variables moves.
    - "log-normal, original scales": as the second kind, but with `neighborhood.length_scales` in place of `units`.
    """
    n = len(neighborhood.x)
    num_samples = min(_MIN_SAMPLES + _SAMPLES_PER_VARIABLE * n, _MAX_SAMPLES)
    kinds = itertools.cycle(["even", "log-normal", "sparse", "log-normal, original scales"])
    for kind in itertools.islice(kinds, num_samples):
        signs = neighborhood.turn_inward(random.integers(2, size=n) * 2 - 1)

        weights = random.uniform(_MIN_EVEN_WEIGHT, 1, n)
        if kind == "sparse":
            random_ranks = random.permutation(n)
            num_moving = 1 + random.integers(n)
            weights *= random_ranks < num_moving
        elif kind in ("log-normal", "log-normal, original scales"):
            weights = np.exp(_LOG_DEVIATION * random.standard_normal(n))

        lengths = neighborhood.length_scales if kind == "log-normal, original scales" else units
        yield signs * lengths * weights / weights.max()


def _feasible_change(neighborhood: Neighborhood, direction: np.ndarray, distance: float) -> float:
    """Return the change of the value at the feasible point in a direction; infinity if there is none."""
    point = FeasibleRay(neighborhood, direction).feasible_point(distance)
    change = np.nan if point is None else neighborhood.value_change_at(point)
    return np.inf if np.isnan(change) else change


def _minimize_over_directions(
    neighborhood: Neighborhood, scales: np.ndarray, start_direction: np.ndarray, normal: np.ndarray, distance: float
) -> np.ndarray:
    """Return the direction d that minimizes the objective at x + distance · d, by SLSQP.

    SLSQP works with the scaled direction z = d / `scales`. Fixed variables have the scale 0, and are left out. The
    initial guess z0 is `start_direction`, scaled to a largest entry of 1. To keep z away from 0, z is restricted to the
    hyperplane through z0 that is orthogonal to `normal`.
    """
    from scipy.optimize import Bounds

    from ....parts._private_scipy import scipy_minimize

    problem = neighborhood.problem
    is_free = scales > 0
    free_normal = normal[is_free]
    scaled_start = start_direction[is_free] / scales[is_free]
    z0 = scaled_start / np.abs(scaled_start).max()

    def direction_of(z: np.ndarray) -> np.ndarray:
        direction = np.zeros(len(scales))
        direction[is_free] = z * scales[is_free]
        return direction

    def point_of(z: np.ndarray) -> np.ndarray:
        return problem.clip_to_bounds(neighborhood.x + distance * direction_of(z))

    # The objective is normalized to a size of about 1. Its change along z0 may be 0, so a second direction is sampled.
    second_z = z0 * np.linspace(0, 1, len(z0))
    sample_changes = [neighborhood.value_change_at(point_of(z)) for z in (z0, second_z)]
    typical_change = float(np.nanmax(np.abs([*sample_changes, 0]))) or 1.0

    def objective(z: np.ndarray) -> float:
        change = neighborhood.value_change_at(point_of(z)) / typical_change
        penalty = _NONFINITE_PENALTY
        return float(np.nan_to_num(change, nan=penalty, posinf=penalty, neginf=-penalty))

    slsqp_constraints = [{"type": "eq", "fun": lambda z: free_normal @ (z - z0), "jac": lambda z: free_normal}]
    if problem.constraints is not None:
        slsqp_constraints += _scaled_constraints(neighborhood, distance * scales, point_of)

    box = Bounds(*_limits_of_directions(neighborhood, distance * scales, is_free))  # pyright: ignore[reportArgumentType]
    iterates = [z0]
    options = {"maxiter": _MAX_SLSQP_ITERATIONS, "eps": _DIFFERENCE_STEP, "ftol": 1e-8}
    with recorded_warnings():  # SLSQP warns when it clips a step to the bounds.
        result = scipy_minimize(
            objective,
            z0,
            method="SLSQP",
            bounds=box,
            constraints=slsqp_constraints,
            callback=iterates.append,
            options=options,
        )

    # At a kink, the last iterate may not be the best.
    directions = [direction_of(z) for z in (*iterates, result.x) if np.isfinite(z).all()]
    return min(directions, key=lambda direction: _feasible_change(neighborhood, direction, distance))


def _limits_of_directions(
    neighborhood: Neighborhood, lengths: np.ndarray, is_free: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return the limits on the multiples z of these lengths, for the variables that move.

    A variable at a bound stays a little inside, since differences on a face of the bounds would mislead again.
    """
    problem = neighborhood.problem
    inward = neighborhood.inward_signs[is_free]
    lowest = np.maximum((problem.lower - neighborhood.x)[is_free] / lengths[is_free], -_MAX_DIRECTION_ENTRY)
    highest = np.minimum((problem.upper - neighborhood.x)[is_free] / lengths[is_free], _MAX_DIRECTION_ENTRY)
    return np.where(inward > 0, _BOUND_INSET, lowest), np.where(inward < 0, -_BOUND_INSET, highest)


def _scaled_constraints(
    neighborhood: Neighborhood, lengths: np.ndarray, point_of: Callable[[np.ndarray], np.ndarray]
) -> list[dict]:
    """Return SLSQP's constraints on z: at `point_of(z)`, equations keep their values and active inequalities hold.

    Each is divided by its change when the variables move by these `lengths`. NaN counts as a large violation.
    """
    constraints = neighborhood.constraints
    lower_limits, upper_limits = constraints.lower_limits, constraints.upper_limits
    values_at_x = neighborhood.constraint_values
    is_equation = lower_limits == upper_limits
    is_active_inequality = neighborhood.is_constraint_active & ~is_equation
    is_at_lower_limit = np.abs(values_at_x - lower_limits) <= np.abs(values_at_x - upper_limits)
    active_limits = np.where(is_at_lower_limit, lower_limits, upper_limits)
    signs = np.where(is_at_lower_limit, 1, -1)
    typical_changes = _measure_constraint_changes(neighborhood, lengths)

    def equations(z: np.ndarray) -> np.ndarray:
        residuals = neighborhood.constraint_changes_at(point_of(z)) / typical_changes
        return np.nan_to_num(residuals, nan=_NONFINITE_PENALTY)[is_equation]

    def slacks(z: np.ndarray) -> np.ndarray:
        distances = signs * (constraints.function.values(point_of(z)) - active_limits) / typical_changes
        return np.nan_to_num(distances, nan=-_NONFINITE_PENALTY)[is_active_inequality] - _INEQUALITY_MARGIN

    return [{"type": "eq", "fun": equations}, {"type": "ineq", "fun": slacks}]


def _measure_constraint_changes(neighborhood: Neighborhood, lengths: np.ndarray) -> np.ndarray:
    """Move each variable in turn by its entry of `lengths`, and sum the absolute changes of each constraint.

    The Jacobian is not used, since it may be 0 or infinite at a kink. A constraint that does not change gets 1.
    """
    points = neighborhood.problem.clip_to_bounds(neighborhood.x + np.diag(neighborhood.turn_inward(1) * lengths))
    changes_by_variable = np.abs([neighborhood.constraint_changes_at(point) for point in points])
    total_changes = np.nansum(changes_by_variable, axis=0)
    return np.where(total_changes > 0, total_changes, 1)
