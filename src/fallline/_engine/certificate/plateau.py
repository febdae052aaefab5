"""Plateaus: regions where a penalty or an underflow makes the objective constant, so that derivatives say nothing."""

from __future__ import annotations

import dataclasses

import numpy as np

from ...core.results.certificate import Certificate, Verdict
from ..problem.active_set import variable_sizes_of
from ..problem.problem import HostProblem
from .value_check import with_lower_point

__all__ = ["check_discontinuity", "check_plateau"]

_PLATEAU_REASON = "the objective is constant around this point, a plateau: start where it has a slope"

_ZERO_PLATEAU_REASON = (
    "the value has fallen to 0 and no lower one was found, but the edge of this plateau may be a kink"
)
_LEVEL_DISTANCE = 1e-3  # relative distance over which a plateau is level; a minimum as flat as x⁴ + 1 is not
_JUMP_DISTANCES = (1e-4, 1e-6, 1e-8)  # relative; across a jump the value changes by the same amount at each
_EDGE_SEARCH_DISTANCES = (
    0.1,
    0.3,
    1.0,
    3.0,
    10.0,
    30.0,
)  # of the search for its edge, relative to each variable's size
_NUM_RANDOM_DIRECTIONS = 8  # random ones, each searched both ways
# From this size on, a variable may have run off along an asymptote, as the width of a peak beside the data does.
_RUNAWAY_SIZE = 1e3
_MIN_ASYMPTOTE_DECREASE = (
    1e-3  # relative decrease that shows the asymptote; it is far above the tolerance of a certificate
)
_LEVEL_DECADES = 6  # over which the value hardly depends on variables that have run off; a real scale shows sooner
_MAX_PROBES = 20  # one call for each decade; variables beyond 1e20 get wider steps
_NOISE_EPSILONS = 1e3  # rounding errors of the value that a long sum may collect; a smaller rise counts as none


def check_discontinuity(problem: HostProblem, x: np.ndarray, certificate: Certificate) -> Certificate:
    """Return the certificate, made inconclusive if the objective jumps at `x` or is constant on one side of it.

    In both cases finite differences make up a slope or a curvature. A jump shows as a change of the value that stays
    the same as the distance shrinks.
    """
    value = problem.objective.uncounted_value(x)

    # Probe both ways along one random direction, but always away from the bounds that `x` is at.
    inward_signs = np.select([x <= problem.lower, x >= problem.upper], [1, -1], default=0)
    lengths = np.random.default_rng(0).uniform(0.5, 1, len(x)) * variable_sizes_of(x)
    directions = [np.where(inward_signs != 0, inward_signs, sign) * lengths for sign in (1, -1)]

    # `changes` has a column for each direction and a row for each distance. The shortest distance comes last.
    values = [[problem.objective.value(problem.inside(x + t * v)) for v in directions] for t in _JUMP_DISTANCES]
    changes = np.array(values) - value

    nearest_changes = np.abs(changes[-1])
    is_same_at_all_distances = np.ptp(changes, axis=0) < 0.1 * nearest_changes
    is_jump = is_same_at_all_distances & (nearest_changes > certificate.tolerance * abs(value))
    if is_jump.any():
        height = nearest_changes[is_jump].max()
        reason = f"the objective jumps by {height:.2g} at this point; global_minimize needs no slope"
        return dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason, obstacle=None)

    is_constant_on_one_side = (changes == 0).all(axis=0).any()
    return _mark_plateau(certificate) if is_constant_on_one_side else certificate


def _mark_plateau(certificate: Certificate) -> Certificate:
    return dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=_PLATEAU_REASON, obstacle="plateau")


def check_plateau(
    problem: HostProblem, x: np.ndarray, first_value: float, certificate: Certificate, start: np.ndarray | None = None
) -> Certificate:
    """Return the certificate of a flat point, made inconclusive if the objective is constant around `x` (a plateau).

    A lower point is added if one is found. `first_value` is the run's value at its first point, `start`. Two constant
    regions are genuine flat minima, and keep their certificate:

    - The run has brought a positive value down to 0, as with a hinge loss.
    - The run only searches for a feasible point: its objective is constant, and is 0 or has an infeasible `start`.
    """
    value = problem.objective.uncounted_value(x)
    directions = np.random.default_rng(0).standard_normal((_NUM_RANDOM_DIRECTIONS, len(x))) * variable_sizes_of(x)
    directions = np.concatenate([directions, -directions])
    value_error = 10 * problem.rounding * abs(value) + np.finfo(problem.dtype).tiny ** 0.5  # its square would underflow

    def change_at(point: np.ndarray) -> float:
        return problem.objective.value(point) - value

    # An earlier test may have marked the plateau already. Otherwise probe it, at points clipped to the bounds.
    is_known_plateau = certificate.obstacle == "plateau"
    is_plateau = is_known_plateau or all(
        abs(change_at(problem.inside(x + _LEVEL_DISTANCE * v))) <= value_error for v in directions
    )
    if not is_plateau:
        return _check_asymptote(problem, x, value, certificate)

    # Look for the plateau's edge, toward the origin and far out in random directions.
    far_points = [x / 2, x / 10, 0 * x, *(x + distance * v for distance in _EDGE_SEARCH_DISTANCES for v in directions)]
    far_points = [problem.inside(point) for point in far_points]
    changes = np.nan_to_num([change_at(point) for point in far_points], nan=np.inf)
    lowest = int(np.argmin(changes))

    seeks_feasibility = problem.constraints is not None and np.all(changes <= value_error)
    if seeks_feasibility and value != 0 and start is not None:
        seeks_feasibility = problem.infeasibility(start) > certificate.tolerance
    has_fallen_to_zero = value == 0 and first_value > 0

    if changes[lowest] < -value_error:
        return with_lower_point(_mark_plateau(certificate), problem, far_points[lowest] - x, -float(changes[lowest]))
    if has_fallen_to_zero and is_known_plateau:
        return dataclasses.replace(certificate, reason=_ZERO_PLATEAU_REASON, obstacle="kink")
    if has_fallen_to_zero or seeks_feasibility:
        return certificate
    return _mark_plateau(certificate)


def _check_asymptote(problem: HostProblem, x: np.ndarray, value: float, certificate: Certificate) -> Certificate:
    """Return the certificate of a flat point, made inconclusive if large variables have run off along an asymptote.

    `value` is the objective at `x`. The large variables are shrunk together, decade by decade. On an asymptote the
    value then falls, or it rises slightly for many decades. At a true minimum it rises at once or stays constant, as
    where only the ratios of the variables matter.
    """
    is_far = np.abs(x) > _RUNAWAY_SIZE
    if problem.constraints is not None or not is_far.any():
        return certificate

    decades = int(np.log10(np.max(np.abs(x))))
    factors = np.logspace(-1, -decades, min(decades, _MAX_PROBES))
    points = [problem.inside(np.where(is_far, factor * x, x)) for factor in factors]
    changes = np.nan_to_num([problem.objective.value(point) - value for point in points], nan=np.inf)
    lowest = int(np.argmin(changes))

    reason = "the objective levels off as variables grow without bound: start elsewhere, or bound them"
    inconclusive = dataclasses.replace(certificate, verdict=Verdict.INCONCLUSIVE, reason=reason)
    if changes[lowest] < -_MIN_ASYMPTOTE_DECREASE * abs(value):
        return with_lower_point(inconclusive, problem, points[lowest] - x, -float(changes[lowest]))

    is_above_noise = changes > _NOISE_EPSILONS * problem.rounding * abs(value)
    rises_slightly = is_above_noise & (changes < _MIN_ASYMPTOTE_DECREASE * abs(value))
    return inconclusive if np.count_nonzero(rises_slightly) >= _LEVEL_DECADES else certificate
