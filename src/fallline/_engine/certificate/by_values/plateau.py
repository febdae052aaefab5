"""Plateaus: regions where a penalty or an underflow makes the objective constant, so that derivatives say nothing."""

import numpy as np

from ...problem.active_set import variable_sizes_of
from ...problem.problem import HostProblem
from ...rounding import underflow_level
from ..budget import Budget
from ..measurements import Finding, LowerPoint, Measurements, Shape

__all__ = ["find_discontinuity", "find_plateau"]

_ON_PLATEAU = Finding(
    Shape.UNKNOWN,
    "the objective is constant around this point, a plateau: start where it has a slope",
    obstacle="plateau",
)
_ZERO_PLATEAU_REASON = (
    "the value has fallen to 0 and no lower one was found, but the edge of this plateau may be a kink"
)
_PLATEAU_PROBE_DISTANCE = 1e-3  # relative distance over which a plateau is level; a minimum as flat as x⁴ + 1 is not
_MIN_PARABOLA_RISE = 1e4  # in units of rounding, over that distance; otherwise a minimum looks level in float32
_JUMP_DISTANCES = (1e-4, 1e-6, 1e-8)  # relative; across a jump the value changes by the same amount at each
_EDGE_SEARCH_DISTANCES = (0.1, 0.3, 1.0, 3.0, 10.0, 30.0)  # relative to each variable's size
_NUM_RANDOM_DIRECTIONS = 8  # random ones, each searched both ways
_MAX_JUMP_VARIATION = 0.1  # relative; changes at different distances that differ by less count as the same
_VALUE_ERROR_IN_EPSILONS = 10  # values on a plateau may differ by this relative rounding error


def find_discontinuity(problem: HostProblem, x: np.ndarray, tolerance: float) -> Finding | None:
    """Return a finding if the objective jumps at `x` or is constant on one side of it, and else None.

    In both cases, finite differences report a slope or a curvature that does not exist. A jump shows as a change of the
    value that stays the same as the distance shrinks.
    """
    value = problem.objective.uncounted_value(x)

    # A variable at a bound moves inward in both directions.
    inward_signs = np.select([x <= problem.lower, x >= problem.upper], [1, -1], default=0)
    random_offsets = np.random.default_rng(0).uniform(0.5, 1, len(x)) * variable_sizes_of(x)
    directions = [np.where(inward_signs != 0, inward_signs, sign) * random_offsets for sign in (1, -1)]

    # `changes` has a column for each direction and a row for each distance. The shortest distance comes last.
    values_by_distance = []
    for distance in _JUMP_DISTANCES:
        clipped_points = [problem.clip_to_bounds(x + distance * direction) for direction in directions]
        values_by_distance.append([problem.objective.value(point) for point in clipped_points])
    changes = np.array(values_by_distance) - value

    nearest_changes = np.abs(changes[-1])
    is_same_at_all_distances = np.ptp(changes, axis=0) < _MAX_JUMP_VARIATION * nearest_changes
    is_jump = is_same_at_all_distances & (nearest_changes > tolerance * abs(value))
    if is_jump.any():
        height = nearest_changes[is_jump].max()
        reason = f"the objective jumps by {height:.2g} at this point; global_minimize needs no slope"
        return Finding(Shape.UNKNOWN, reason)

    is_constant_on_one_side = (changes == 0).all(axis=0).any()
    return _ON_PLATEAU if is_constant_on_one_side else None


def find_plateau(budget: Budget, measurements: Measurements, finding: Finding) -> Finding | None:
    """Test whether the budget's run has ended on a plateau. Return None if not, and otherwise the finding to report.

    Derivatives mean nothing where their squares underflow, so such a point is tested whatever they show. That needs
    a problem without constraints, which the far points ignore.

    Two kinds of plateau are genuine minima, and keep the earlier `finding`:

    - The run has brought a positive value down to 0, as with a hinge loss.
    - The objective is constant everywhere, because the user only wants a feasible point.
    """
    problem, x, run = budget.problem, budget.x, budget.run
    was_marked_as_plateau = finding.obstacle == "plateau"  # An earlier test found f constant on one side.
    is_flat = finding.shape is Shape.FLAT and finding.lower_point is None and finding.obstacle != "corner"
    looks_level = is_flat or was_marked_as_plateau
    has_underflowed = abs(measurements.value) < underflow_level(problem.dtype) and not finding.is_minimum
    if run is None or not (looks_level or (has_underflowed and problem.constraints is None)):
        return None

    value = problem.objective.uncounted_value(x)
    forward = np.random.default_rng(0).standard_normal((_NUM_RANDOM_DIRECTIONS, len(x))) * variable_sizes_of(x)
    directions = np.concatenate([forward, -forward])

    # Two values count as equal within rounding, or if their difference is so tiny that its square underflows.
    value_error = _VALUE_ERROR_IN_EPSILONS * problem.machine_epsilon * abs(value) + underflow_level(problem.dtype)

    probe_distance = max(_PLATEAU_PROBE_DISTANCE, (_MIN_PARABOLA_RISE * problem.machine_epsilon) ** 0.5)
    nearby_points = (problem.clip_to_bounds(x + probe_distance * direction) for direction in directions)
    is_level = (abs(problem.objective.value(point) - value) <= value_error for point in nearby_points)
    if not was_marked_as_plateau and not all(is_level):
        return None

    # The point is on a plateau. Look far away for a lower value, and for any sign that the objective varies at all.
    toward_origin = [x / 2, x / 10, 0 * x]
    outward = [x + distance * direction for distance in _EDGE_SEARCH_DISTANCES for direction in directions]
    far_points = [problem.clip_to_bounds(point) for point in toward_origin + outward]
    changes = np.nan_to_num([problem.objective.value(point) - value for point in far_points], nan=np.inf)
    lowest = int(np.argmin(changes))
    if changes[lowest] < -value_error:
        return _ON_PLATEAU._replace(lower_point=LowerPoint(far_points[lowest], -float(changes[lowest])))
    if not looks_level:
        return None

    # Nothing is lower, so test for the two genuine minima. At the value 0, only a kink at the edge remains in doubt.
    has_fallen_to_zero = value == 0 and run.first_value > 0
    if has_fallen_to_zero and was_marked_as_plateau:
        return finding._replace(reason=_ZERO_PLATEAU_REASON, obstacle="kink")
    is_constant_everywhere = np.all(changes <= value_error)
    if is_constant_everywhere and _may_be_feasibility_problem(problem, value, run.start, measurements.tolerance):
        return finding
    return finding if has_fallen_to_zero else _ON_PLATEAU


def _may_be_feasibility_problem(problem: HostProblem, value: float, start: np.ndarray | None, tolerance: float) -> bool:
    """Return whether an objective with the constant `value` may be intended, because only the constraints matter.

    The constant 0 is the usual choice for that. Another constant is suspect if the run's `start` was already feasible.
    """
    if problem.constraints is None:
        return False
    if value == 0 or start is None:
        return True
    return problem.infeasibility(start) > tolerance
