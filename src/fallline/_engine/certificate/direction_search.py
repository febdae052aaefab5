"""Search for a feasible direction of descent at a point where the function has no derivative.

Close to such a point the change of the value depends mainly on the direction. Random directions find wide cones of
descent. Narrow ones are found by minimizing the change over a cross-section of all directions, which is a convex
problem wherever the original one is.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterator

import numpy as np

from ...core._warning_filters import recorded_warnings
from ..problem.functions import MAX_DENSE_VARIABLES
from .neighborhood import FeasibleRay, LowerPoint, Neighborhood

__all__ = ["search_descent_directions"]

_MIN_SAMPLES = 24
_SAMPLES_PER_VARIABLE = 8
_MAX_SAMPLES = 120  # with more variables, random directions all have about the same change
_LOG_DEVIATION = 2.0  # of the logarithms of a random direction's entries; it reaches ratios of about a thousand
_CANDIDATE_DISTANCES = (1e-8, 1e-6, 1e-4, 1e-2)  # the search takes the first one at which changes can be measured
_MIN_CHANGE_TO_ERROR = 1e4  # times the error of the value, so that differences between directions keep a few digits
_FAR_DISTANCE = 1.0  # a further distance, for a function whose changes at all of those are blurred by its errors
_BLURRED_CHANGE_TO_ERROR = (
    100  # times the error of the value; a smaller change does not show a descent of a percent of the slopes
)
_MAX_LENGTH_RATIO = 1e12  # between the lengths of two variables after balancing
_MAX_WALKS = 3  # directions of descent that are followed outward
_KINK_OFFSET = 1e-11  # relative distance by which a point may miss its kinks and still count as being on them
_MIN_GROWTH_ORDER = 0.25  # of a change in the distance; a lower one is a jump, which no length balances
_MAX_SLSQP_ITERATIONS = 60  # of each minimization, which only has to find a sign
_DIFFERENCE_STEP = 1e-4  # step of its differences, relative to the direction; about the narrowest cone that is found
_MAX_DIRECTION_ENTRY = 1e3  # of a direction, relative to the largest one of its start; an equation may need long moves
_BOUND_INSET = 3 * _DIFFERENCE_STEP  # by which a direction leaves an active bound, so that no difference reaches it
_NONFINITE_PENALTY = 1e3  # stands for a scaled value that is not finite; all others are about 1
_INEQUALITY_MARGIN = 1e-4  # relative slack that SLSQP keeps to inequalities, which it meets only approximately


def search_descent_directions(neighborhood: Neighborhood, random: np.random.Generator) -> LowerPoint | None:
    """Return a clearly lower feasible point that is reached downhill, or None if the search finds none."""
    # At the shortest distance only slopes count. At a longer one, so do curvatures, which may hide or make a descent.
    for distance in sorted({_choose_distance(neighborhood, random), _CANDIDATE_DISTANCES[-1]}):
        if lower := _search_at_distance(neighborhood, distance, random):
            return lower
    return (
        _search_at_distance(neighborhood, _FAR_DISTANCE, random)
        if _is_change_lost_in_noise(neighborhood, _CANDIDATE_DISTANCES[-1])
        else None
    )


def _is_change_lost_in_noise(neighborhood: Neighborhood, distance: float) -> bool:
    """Whether errors blur the change of the value at a distance, as beside a large constant in single precision."""
    ray = FeasibleRay(
        neighborhood,
        np.where(neighborhood.inward_signs != 0, neighborhood.inward_signs, 1) * neighborhood.length_scales,
    )
    return (
        abs(neighborhood.value_change_at(ray.point_in_bounds(distance)))
        < _BLURRED_CHANGE_TO_ERROR * neighborhood.value_rounding_error
    )


def _search_at_distance(neighborhood: Neighborhood, distance: float, random: np.random.Generator) -> LowerPoint | None:
    """Search for a clearly lower feasible point, by comparing directions at one relative `distance` from the point.

    The best of some random directions are followed outward. If that fails in a small problem, a solver optimizes the
    direction. As a side effect, `neighborhood.kink_offset_error` is set if it is still 0.

    Return the lower point, or None.
    """
    # Choose a unit for each variable, so that no variable dominates the random directions.
    is_small = len(neighborhood.x) <= MAX_DENSE_VARIABLES
    units = neighborhood.length_scales
    if is_small:
        units = _adapt_units_to_equations(neighborhood, _balance_lengths(neighborhood, distance), distance)

    directions = list(_draw_directions(neighborhood, units, random))
    changes = np.array([_feasible_change(neighborhood, direction, distance) for direction in directions])
    _record_kink_offset_error(neighborhood, changes, distance)

    ranking = np.argsort(changes)
    for index in ranking[:_MAX_WALKS]:
        if lower_point := _follow_if_descending(neighborhood, directions[index], distance):
            return lower_point

    # The solver visits infeasible points, which constraints with `keep_feasible` forbid.
    constraints = neighborhood.problem.constraints
    must_stay_feasible = constraints is not None and constraints.kept.any()
    if not is_small or must_stay_feasible:
        return None
    return _search_two_hyperplanes(neighborhood, units, directions[0], directions[ranking[0]], distance)


def _record_kink_offset_error(neighborhood: Neighborhood, changes: np.ndarray, distance: float) -> None:
    """Estimate how far the value may fall only because the point just misses its kinks, unless that is known.

    The estimate is the typical slope times the error of the point. `changes` holds the changes of the value at the
    relative `distance`, in random directions.
    """
    magnitudes = np.abs(changes[np.isfinite(changes)])
    if magnitudes.any() and not neighborhood.kink_offset_error:
        typical_slope = float(np.median(magnitudes)) / distance
        neighborhood.kink_offset_error = typical_slope * max(_KINK_OFFSET, neighborhood.problem.rounding)


def _follow_if_descending(neighborhood: Neighborhood, direction: np.ndarray, distance: float) -> LowerPoint | None:
    """Walk outward along a direction if the value at this relative `distance` is lower beyond its rounding error."""
    is_descent = _feasible_change(neighborhood, direction, distance) < -neighborhood.value_rounding_error
    return FeasibleRay(neighborhood, direction).follow_descent() if is_descent else None


def _search_two_hyperplanes(
    neighborhood: Neighborhood,
    units: np.ndarray,
    random_direction: np.ndarray,
    best_direction: np.ndarray,
    distance: float,
) -> LowerPoint | None:
    """Optimize the direction of descent within two hyperplanes, and return a clearly lower point or None.

    The first hyperplane passes through `random_direction`, and meets every direction that leaves the active bounds.
    The second hyperplane lies across `best_direction`. Directions are compared at the relative `distance`.
    """

    def change_along(direction: np.ndarray) -> float:
        return _feasible_change(neighborhood, direction, distance)

    hyperplanes = [(random_direction, neighborhood.inward_signs), (best_direction, np.sign(best_direction))]
    for start, preferred_normal in hyperplanes:
        normal = preferred_normal if preferred_normal.any() else np.sign(start)
        iterates = _minimize_over_directions(neighborhood, units, start, normal, distance)
        if lower_point := _follow_if_descending(neighborhood, min(iterates, key=change_along), distance):
            return lower_point
    return None


def _choose_distance(neighborhood: Neighborhood, random: np.random.Generator) -> float:
    """Return the shortest candidate distance at which the point and the value both change well beyond their errors.

    The change is measured along one random ray. The longest candidate is the fallback.
    """
    ray = FeasibleRay(neighborhood, neighborhood.draw_direction(random))
    value_error = neighborhood.value_rounding_error + neighborhood.value_noise
    *shorter_distances, longest_distance = _CANDIDATE_DISTANCES
    for distance in shorter_distances:
        if distance < neighborhood.relative_rounding_error:
            continue
        change = neighborhood.value_change_at(ray.point_in_bounds(distance))
        is_lost_in_error = abs(change) <= _MIN_CHANGE_TO_ERROR * value_error
        if not is_lost_in_error:
            return distance
    return longest_distance


def _balance_lengths(neighborhood: Neighborhood, distance: float) -> np.ndarray:
    """Return a length for each variable, such that all variables change the value by about the same amount.

    The change of the value is measured along each axis, at this relative `distance`. The axis with the smallest
    change is the reference. The default lengths of the steeper axes are shortened to match the reference.
    """
    # Each axis points away from its variable's bound. The inward sign is 0 for a variable at no bound.
    is_at_bound = neighborhood.inward_signs != 0
    signs = np.where(is_at_bound, neighborhood.inward_signs, 1)
    axes = [FeasibleRay(neighborhood, direction) for direction in np.diag(signs * neighborhood.length_scales)]

    changes = np.abs([neighborhood.value_change_at(axis.point_in_bounds(distance)) for axis in axes])
    halfway_changes = np.abs([neighborhood.value_change_at(axis.point_in_bounds(distance / 2)) for axis in axes])
    value_error = neighborhood.value_rounding_error + neighborhood.value_noise
    is_measured = np.isfinite(changes) & (halfway_changes > 10 * value_error)

    # Along each axis the change grows like distance**order. The order is 1 for a slope, and 2 for a curvature.
    orders = np.clip(np.log2(changes / halfway_changes), _MIN_GROWTH_ORDER, None)
    has_slope = orders < 1.5

    # A free variable without a slope cannot be the reference, since its change is tiny.
    may_be_reference = is_measured & (is_at_bound | has_slope)
    if not may_be_reference.any():
        return neighborhood.length_scales
    reference_change = changes[may_be_reference].min()
    shrink_factors = np.where(is_measured, (changes / reference_change) ** (1 / orders), 1)
    return neighborhood.length_scales / np.clip(shrink_factors, 1, _MAX_LENGTH_RATIO)


def _adapt_units_to_equations(neighborhood: Neighborhood, units: np.ndarray, distance: float) -> np.ndarray:
    """Rescale the `units` of the variables, so that the free variables can keep the equality constraints satisfied.

    The variables at bounds may change an equation more than the free variables can undo. The largest ratio of these
    two changes is the imbalance. The units of the free variables grow by the imbalance, as far as a step of the
    relative `distance` stays short. The other units shrink to remove the remaining imbalance.
    """
    constraints = neighborhood.problem.constraints
    if constraints is None:
        return units

    is_free = neighborhood.inward_signs == 0
    slopes = abs(neighborhood.constraint_jacobian)
    change_by_free = slopes @ (units * is_free)
    change_by_bounded = slopes @ (units * ~is_free)

    # Only an equation that involves free variables can be balanced.
    is_equation = constraints.least == constraints.most
    can_balance = is_equation & (change_by_free > 0) & np.isfinite(change_by_free + change_by_bounded)
    ratios = change_by_bounded[can_balance] / change_by_free[can_balance]
    imbalance = min(np.max(ratios, initial=1), _MAX_LENGTH_RATIO)

    max_distance = _CANDIDATE_DISTANCES[-1]
    growth = min(imbalance, max_distance / distance)
    return units * np.where(is_free, growth, growth / imbalance)


def _draw_directions(
    neighborhood: Neighborhood, units: np.ndarray, random: np.random.Generator
) -> Iterator[np.ndarray]:
    """Yield random directions that point away from the active bounds.

    A direction is signs · units · weights. Four kinds of directions take turns:

    - "even": all weights are close to 1.
    - "uneven": the weights are log-normal.
    - "sparse": only a random subset of the variables moves.
    - "uneven, unbalanced": the weights are log-normal, and the default lengths replace `units`.
    """
    n = len(neighborhood.x)
    num_samples = min(_MIN_SAMPLES + _SAMPLES_PER_VARIABLE * n, _MAX_SAMPLES)
    kinds = itertools.cycle(["even", "uneven", "sparse", "uneven, unbalanced"])
    for kind in itertools.islice(kinds, num_samples):
        random_signs = random.integers(2, size=n) * 2 - 1
        signs = np.where(neighborhood.inward_signs != 0, neighborhood.inward_signs, random_signs)

        weights = random.uniform(0.8, 1, n)
        if kind == "sparse":
            is_moving = random.permutation(n) <= random.integers(n)
            weights *= is_moving
        elif kind in ("uneven", "uneven, unbalanced"):
            weights = np.exp(_LOG_DEVIATION * random.standard_normal(n))

        lengths = neighborhood.length_scales if kind == "uneven, unbalanced" else units
        yield signs * lengths * weights / weights.max()


def _feasible_change(neighborhood: Neighborhood, direction: np.ndarray, distance: float) -> float:
    """Return the change of the value at the feasible point in a direction; infinity if there is none."""
    point = FeasibleRay(neighborhood, direction).feasible_point(distance)
    change = np.nan if point is None else neighborhood.value_change_at(point)
    return np.inf if np.isnan(change) else change


def _minimize_over_directions(
    neighborhood: Neighborhood, units: np.ndarray, start: np.ndarray, normal: np.ndarray, distance: float
) -> list[np.ndarray]:
    """Minimize the objective at x + distance · d over the directions d in a hyperplane, by SLSQP.

    The solver's variables are z = d / units, without the fixed variables, whose unit is 0. The hyperplane excludes
    d = 0. It passes through the direction `start`, and has this `normal` in z.

    Return the directions of all iterates, since at a kink the last iterate may not be the best.
    """
    from scipy.optimize import Bounds, minimize

    problem = neighborhood.problem
    is_free = units > 0
    free_normal = normal[is_free]
    z0 = start[is_free] / units[is_free]
    z0 /= np.abs(z0).max()

    def direction_of(z: np.ndarray) -> np.ndarray:
        direction = np.zeros(len(units))
        direction[is_free] = z * units[is_free]
        return direction

    def point_of(z: np.ndarray) -> np.ndarray:
        return problem.inside(neighborhood.x + distance * direction_of(z))

    # The objective is divided by its larger change along two sample directions, so that its size is about 1.
    sample_changes = [neighborhood.value_change_at(point_of(z)) for z in (z0, z0 * np.linspace(0, 1, len(z0)))]
    typical_change = float(np.nanmax(np.abs([*sample_changes, 0]))) or 1.0

    def objective(z: np.ndarray) -> float:
        change = neighborhood.value_change_at(point_of(z)) / typical_change
        penalty = _NONFINITE_PENALTY
        return float(np.nan_to_num(change, nan=penalty, posinf=penalty, neginf=-penalty))

    # The solver must stay on the hyperplane, and within the user's constraints.
    conditions = [{"type": "eq", "fun": lambda z: free_normal @ (z - z0), "jac": lambda z: free_normal}]
    if problem.constraints is not None:
        equations, slacks = _scaled_constraints(neighborhood, distance * units)
        conditions.append({"type": "eq", "fun": lambda z: equations(point_of(z))})
        conditions.append({"type": "ineq", "fun": lambda z: slacks(point_of(z)) - _INEQUALITY_MARGIN})

    box = Bounds(*_limits_of_directions(neighborhood, distance * units, is_free))  # pyright: ignore[reportArgumentType]
    iterates = [z0]
    options = {"maxiter": _MAX_SLSQP_ITERATIONS, "eps": _DIFFERENCE_STEP, "ftol": 1e-8}
    with recorded_warnings():  # SLSQP warns when it clips a step to the bounds.
        result = minimize(
            objective, z0, method="SLSQP", bounds=box, constraints=conditions, callback=iterates.append, options=options
        )
    return [direction_of(z) for z in (*iterates, result.x) if np.isfinite(z).all()]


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
    neighborhood: Neighborhood, lengths: np.ndarray
) -> tuple[Callable[[np.ndarray], np.ndarray], Callable[[np.ndarray], np.ndarray]]:
    """Return two functions of a point: the residuals of the equations, and the slacks of the active inequalities.

    A residual is the change of a constraint from the neighborhood's center. A slack is the distance to the nearer
    limit of a constraint, and is positive on the feasible side. Both are divided by the constraint's typical change
    over these `lengths`. NaN is replaced by a large violation.
    """
    constraints = neighborhood.problem.constraints
    assert constraints is not None
    center_values = neighborhood.constraint_values
    is_equation = constraints.least == constraints.most
    is_active_inequality = neighborhood.is_constraint_active & ~is_equation
    is_at_lower_limit = np.abs(center_values - constraints.least) <= np.abs(center_values - constraints.most)
    limits = np.where(is_at_lower_limit, constraints.least, constraints.most)
    signs = np.where(is_at_lower_limit, 1, -1)

    # At a kink the Jacobian may be 0 or infinite. So the typical changes are measured, by a step along each axis.
    inward_steps = np.diag(np.where(neighborhood.inward_signs < 0, -lengths, lengths))
    points = (FeasibleRay(neighborhood, step).point_in_bounds(distance=1) for step in inward_steps)
    changes_by_axis = [np.abs(constraints.function.values(point) - center_values) for point in points]
    total_changes = np.nansum(changes_by_axis, axis=0)
    typical_changes = np.where(total_changes > 0, total_changes, 1)

    def equations(point: np.ndarray) -> np.ndarray:
        residuals = (constraints.function.values(point) - center_values) / typical_changes
        return np.nan_to_num(residuals, nan=_NONFINITE_PENALTY)[is_equation]

    def slacks(point: np.ndarray) -> np.ndarray:
        distances = signs * (constraints.function.values(point) - limits) / typical_changes
        return np.nan_to_num(distances, nan=-_NONFINITE_PENALTY)[is_active_inequality]

    return equations, slacks
