"""Asymptotes: rays on which the objective falls forever toward a limit, as a separated logit's does with its weight.

Far out on such a ray the derivatives are negligible, and the point looks like a flat minimum. Only values tell the two
apart. They must not rise outward, and inward they must leave their limit gradually. A symmetry does not leave it at
all, and a hinge leaves it at a definite point.
"""

import itertools
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from ....core.errors import join_first_names
from ...problem.active_set import ActiveSetModel
from ...problem.differences import Numerical
from ...problem.feasible_moves import FeasibleMoves
from ...problem.problem import HostProblem
from ...rounding import SUM_ERROR_IN_EPSILONS, underflow_level
from ..budget import Budget, RunSummary
from ..measurements import Finding, LowerPoint, Measurements, Shape
from .neighborhood import CLEAR_DECREASE_FACTOR
from .valley_floor import list_valley_floors

__all__ = ["find_asymptote", "report_overshoot"]

# Candidates for the variables that run away.
_NEGLIGIBLE_RISE_IN_TOLERANCES = 1e3  # of Hᵢᵢxᵢ² / |f|; on e⁻ˣ that is x² times the remaining gain
_MIN_RELATIVE_MOVE = 0.03  # of the largest in a direction; smaller entries are errors of the converged variables
_MAX_SCALING_ERROR = 1e-3  # relative; a flat direction is known no better than the point is
_NEAR_ZERO_SIZE = 1e-6  # of the largest scaled variable; a run finds an optimum of 0 at least this accurately
_MIN_GROWTHS = (10.0, 1e4)  # of a variable since the start; one that has converged may have grown by the first too
_MAX_SINGLE_VARIABLES = 3
_MAX_ARRAY_GROUPS = 3

_OUTWARD_FACTORS = 4.0 ** np.arange(0.5, 20)  # by which the variables grow, up to about 1e12
_MIN_FACTOR = 1e-20  # by which they shrink
_LIMIT_ACCURACY = 1e-6  # of the fall so far; a smaller further fall has reached the limit
_FLOOR_ERROR = 1e-10  # relative; far along a valley's floor, the value is a small difference of large terms

# The excess over the limit grows tenfold over two successive intervals. The inner one is as long as the outer on e⁻ˣ
# and shorter on 1/x, but over twice as long on a hinge up to the third power.
_MAX_INTERVAL_RATIO = 1.6
_EXACT_ERROR_FRACTION = 0.03  # of the bound on the error: three units of rounding, where no value scatters
_MIN_EXCESS = 1e-14  # of the whole fall; nearer to a limit of 0, the intervals on e⁻ˣ are too short to resolve
_BISECTIONS = 14  # They locate a factor to 0.4%.
_MIN_INTERVAL = 0.015  # relative; a shorter one is not resolved

_MAX_NAMES_TESTED = 8
_MAX_NAMES_SHOWN = 4


class _Limit(NamedTuple):
    """The change of the value far out on a ray, its error, and the factor at which it was reached."""

    change: float
    error: float
    factor: float
    is_exact: bool  # whether two far points have the same value


class _Ray:
    """The points x + (factor − 1) · direction. The variable that moves most is multiplied by the factor."""

    def __init__(self, moves: FeasibleMoves, value: float, direction: np.ndarray):
        self.moves = moves
        self.problem = moves.problem
        self.value = value
        self.direction = direction
        self._changes: dict[float, float] = {}

    def change_at(self, factor: float) -> float:
        """Return the change of the value, or NaN where a constraint is violated more than at `x`."""
        if factor not in self._changes:
            self._changes[factor] = self.moves.value_if_feasible(self.point_at(factor)) - self.value
        return self._changes[factor]

    def point_at(self, factor: float) -> np.ndarray:
        return self.problem.clip_to_bounds(self.moves.x - self.direction + factor * self.direction)


def find_asymptote(
    budget: Budget, measurements: Measurements, finding: Finding, model: ActiveSetModel | None
) -> Finding | None:
    """Search rays from `budget.x` for an asymptote. Return a finding that replaces the derivatives' one, or None.

    `model` is the quadratic model at that point, if a factorization has built one.
    """
    problem, x, run = budget.problem, budget.x, budget.run
    if not _may_be_on_asymptote(problem, measurements, finding):
        return None

    value = problem.objective.uncounted_value(x)
    noise = SUM_ERROR_IN_EPSILONS * problem.machine_epsilon * abs(value) + problem.objective.noise(x)
    noise += underflow_level(problem.dtype)
    moves = FeasibleMoves(problem, x)
    for direction in _list_unbounded_directions(moves, _list_candidates(problem, x, measurements, run)):
        ray = _Ray(moves, value, direction)
        lower_point = _search_inward(ray, measurements.tolerance) if finding.shape is Shape.FLAT else None
        if lower_point is not None:
            return report_overshoot(lower_point)

        limit = _follow_outward(ray, noise)
        if limit is None:
            falls_forever = run is not None and _falls_without_limit(ray)
        else:
            falls_forever = _approaches_gradually(ray, limit) and not _misses_scale_symmetry(ray)
        if falls_forever:
            return _report_asymptote(ray, noise, finding)

    # A run may have drifted far along a symmetry, where large terms Hᵢᵢxᵢ² cancel and leave their rounding errors.
    terms = measurements.flatness.estimate_terms(x).sum()
    noise += _FLOOR_ERROR * abs(value) + problem.machine_epsilon * float(np.sqrt(terms * abs(value)))
    limit = None  # Bounds can bend a level floor inward at once. Its limit then serves the floors that avoid them.
    for floor in list_valley_floors(problem, x, value, measurements, model):
        ray = _Ray(moves, value, floor)
        limit = _follow_outward(ray, noise) or (limit and limit._replace(factor=1.0))
        if limit is not None and _approaches_gradually(ray, limit):
            return _report_asymptote(ray, noise, finding)
    return None


def _report_asymptote(ray: _Ray, noise: float, finding: Finding) -> Finding:
    """Return the finding that replaces the derivatives' `finding` if the values fall forever on the `ray`."""
    reason = (
        f"the loss has no finite minimum here, but keeps falling with {_name_runaways(ray, noise)} growing without "
        "bound: add a penalty such as weight decay, bound the variables, or start elsewhere"
    )
    shape = Shape.SLOPED if finding.shape is Shape.SLOPED else Shape.UNKNOWN
    return Finding(shape, reason, finding.lower_point, obstacle="asymptote")


def report_overshoot(lower_point: LowerPoint) -> Finding:
    """Return the finding on a point whose variables have run past lower values, onto a level stretch."""
    reason = "the objective levels off as variables grow without bound, and is lower where they are smaller"
    return Finding(Shape.UNKNOWN, reason, lower_point, obstacle="asymptote")


def _may_be_on_asymptote(problem: HostProblem, measurements: Measurements, finding: Finding) -> bool:
    """Return whether the point is feasible and neither a minimum nor a saddle, with no other known cause."""
    is_flat = finding.shape is Shape.FLAT and finding.lower_point is None
    is_candidate = is_flat or finding.shape in (Shape.SLOPED, Shape.UNKNOWN)
    # Underflow spoils second derivatives as a kink does, and a vanishing curvature spoils second differences.
    # A hinge that is met has the value 0 exactly.
    function = problem.objective.function
    may_be_spoiled = isinstance(function, Numerical) or abs(measurements.value) < underflow_level(problem.dtype)
    may_mimic_kink = finding.obstacle == "kink" and may_be_spoiled and measurements.value != 0
    is_spurious_kink = may_mimic_kink or (measurements.has_wrong_hessian and function.is_smooth)
    has_other_obstacle = finding.obstacle not in (None, "budget") and not is_spurious_kink
    has_usable_derivatives = np.isfinite(measurements.gradient_scale) and not has_other_obstacle
    return is_candidate and has_usable_derivatives and measurements.is_feasible


def _list_unbounded_directions(moves: FeasibleMoves, candidates: Iterator[np.ndarray]) -> Iterator[np.ndarray]:
    """Yield the distinct candidates, tangent to the equations and without the variables that a bound would stop."""
    problem = moves.problem
    seen: set[int] = set()
    for candidate in candidates if problem.is_quadratic_program else map(moves.make_tangent, candidates):
        direction = np.where(np.isinf(np.where(candidate > 0, problem.upper, problem.lower)), candidate, 0)
        if direction.any() and (fingerprint := hash(direction.tobytes())) not in seen:
            seen.add(fingerprint)
            yield direction


def _list_candidates(
    problem: HostProblem, x: np.ndarray, measurements: Measurements, run: RunSummary | None
) -> Iterator[np.ndarray]:
    """Yield guesses of a direction in which `x` diverges. Most are `x` with all but the suspect variables set to 0.

    The guesses are: the variables whose Hᵢᵢxᵢ² is negligible, together and singly; Newton's step; the part of
    `x` without curvature; the variables that have grown in the `run`; all of `x`; and single parameter arrays.
    """
    flatness = measurements.flatness
    if flatness.curvatures is not None:
        max_rise = _NEGLIGIBLE_RISE_IN_TOLERANCES * measurements.tolerance * abs(measurements.value)
        uncurved_part = np.where(flatness.curvatures * x**2 <= max_rise, x, 0)
        yield uncurved_part
        for index in np.argsort(-np.abs(uncurved_part))[:_MAX_SINGLE_VARIABLES]:
            yield np.where(np.arange(len(x)) == index, uncurved_part, 0)

    for direction in (flatness.newton_step, flatness.flat_part):
        if direction is not None:
            yield _normalize_outward(direction, x)
    if run is not None and run.start is not None:
        initial_sizes = np.where(run.start == 0, 1, np.abs(run.start))
        yield from (np.where(np.abs(x) > growth * initial_sizes, x, 0) for growth in _MIN_GROWTHS)
    yield x
    yield from _list_layer_scalings(problem, x)


def _normalize_outward(direction: np.ndarray, x: np.ndarray) -> np.ndarray:
    """Scale a direction so that it doubles the variable that grows most, and drop its negligible entries."""
    relative_moves = np.nan_to_num(direction / x, posinf=0, neginf=0)
    max_growth = np.max(relative_moves[relative_moves <= 2], initial=0)  # A variable that moves more is near 0.
    if not max_growth > 0:
        return np.zeros(len(x))
    is_kept = np.abs(relative_moves) > _MIN_RELATIVE_MOVE * max_growth

    # A ray that just misses the origin would leave a symmetry of scale gradually, as if that were an asymptote.
    is_scaled = np.abs(relative_moves / max_growth - 1) <= _MAX_SCALING_ERROR
    return np.select([is_scaled, is_kept], [x, direction / max_growth], 0)


def _list_layer_scalings(problem: HostProblem, x: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the steepest directions that scale up one pytree leaf, or two such as a layer's weights and biases."""
    offsets = problem.array_ends
    if offsets == [0, len(x)]:  # The flat vector holds only one array.
        return
    single_arrays = [slice(start, stop) for start, stop in itertools.pairwise(offsets)]
    adjacent_pairs = [slice(start, stop) for start, stop in zip(offsets, offsets[2:], strict=False)]
    gradient = problem.objective.gradient(x)

    def slope_of(group: slice) -> float:
        return float(gradient[group] @ x[group] / (np.linalg.norm(x[group]) or 1))

    for group in sorted(single_arrays + adjacent_pairs, key=slope_of)[:_MAX_ARRAY_GROUPS]:
        if slope_of(group) < 0:
            yield np.pad(x[group], (group.start, len(x) - group.stop))


def _search_inward(ray: _Ray, tolerance: float) -> LowerPoint | None:
    """Return a clearly lower point with the ray's variables divided by a power of 10, if they are large."""
    size = float(np.max(np.abs(ray.direction)))
    factors = [factor for factor in np.geomspace(0.1, _MIN_FACTOR, 20).tolist() if factor * size >= 1]
    min_decrease = CLEAR_DECREASE_FACTOR * tolerance * abs(ray.value)
    lower_factors = [factor for factor in factors if ray.change_at(factor) < -min_decrease]
    lowest = min(lower_factors, key=ray.change_at, default=None)
    return None if lowest is None else LowerPoint(ray.point_at(lowest), -ray.change_at(lowest))


def _follow_outward(ray: _Ray, noise: float) -> _Limit | None:
    """Return the limit of f − f(x) as the ray's variables grow by large factors; None if f rises or keeps falling."""
    previous_change = 0.0
    for factor in _OUTWARD_FACTORS.tolist():
        change = ray.change_at(factor)
        if not change <= noise:
            return None

        # An inexact direction makes the values rise a little, but less than they have fallen.
        further_fall = previous_change - change
        has_leveled_off = further_fall <= noise + _LIMIT_ACCURACY * abs(change)
        if has_leveled_off and factor > _OUTWARD_FACTORS[0]:
            error = noise + 2 * abs(further_fall)
            return _Limit(min(change, previous_change), error, factor, is_exact=further_fall == 0)
        previous_change = change
    return None


def _falls_without_limit(ray: _Ray) -> bool:
    """Return whether the values on a ray still fall where the squares of its variables are about to overflow."""
    last_factor = float(np.finfo(ray.problem.dtype).max) ** 0.45 / np.max(np.abs(ray.direction))
    factors = [*_OUTWARD_FACTORS.tolist(), max(last_factor, 2 * _OUTWARD_FACTORS[-1])]
    changes = itertools.chain([0.0], map(ray.change_at, factors))
    return all(outer < inner or outer == -np.inf for inner, outer in itertools.pairwise(changes))


def _approaches_gradually(ray: _Ray, limit: _Limit) -> bool:
    """Return whether the values approach their limit as on an asymptote, and not at a definite point."""
    whole_fall = ray.change_at(_MIN_FACTOR) - limit.change
    excesses = max(limit.error, _MIN_EXCESS * min(whole_fall, 1)) * np.array([1, 10, 100])
    if limit.is_exact and whole_fall <= 2 * excesses[-1]:  # A rare category gains so little in float32.
        excesses *= _EXACT_ERROR_FRACTION
    is_most_ahead = -limit.change > whole_fall / 2  # as along a random weight of tanh, which has not run away
    if whole_fall <= excesses[-1] or is_most_ahead:
        return False
    outer, middle, inner = (_locate_change(ray, limit.change + excess, limit.factor) for excess in excesses)
    return outer - middle > _MIN_INTERVAL * outer and 0 < middle - inner < _MAX_INTERVAL_RATIO * (outer - middle)


def _misses_scale_symmetry(ray: _Ray) -> bool:
    """Return whether the values rise inward only because variables near 0 do not shrink with those that are scaled."""
    x = ray.moves.x
    is_scaled = ray.direction == x
    is_near_zero = ~is_scaled & (np.abs(x) <= _NEAR_ZERO_SIZE * np.max(np.abs(x[is_scaled]), initial=0))
    if not is_near_zero.any():
        return False
    scaling = _Ray(ray.moves, ray.value, np.where(is_near_zero, x, ray.direction))
    return abs(scaling.change_at(_MIN_FACTOR)) <= _LIMIT_ACCURACY * ray.change_at(_MIN_FACTOR)


def _locate_change(ray: _Ray, change: float, max_factor: float) -> float:
    """Return the factor at which the falling values on a ray pass this `change`, by bisection of its logarithm."""
    too_small = _MIN_FACTOR
    large_enough = max_factor
    for _ in range(_BISECTIONS):
        factor = (too_small * large_enough) ** 0.5
        if ray.change_at(factor) <= change:
            large_enough = factor
        else:
            too_small = factor
    return large_enough


def _name_runaways(ray: _Ray, noise: float) -> str:
    """Name the variables that move most on a ray. If they are few, leave out those without an effect."""
    moving = np.flatnonzero(ray.direction)
    moving = moving[np.argsort(-np.abs(ray.direction[moving]))].tolist()

    def has_effect(index: int) -> bool:
        single_ray = _Ray(ray.moves, ray.value, np.where(np.arange(ray.direction.size) == index, ray.direction, 0))
        return not abs(single_ray.change_at(0.0)) <= max(noise, _LIMIT_ACCURACY * abs(ray.change_at(_MIN_FACTOR)))

    if len(moving) <= _MAX_NAMES_TESTED:
        moving = list(filter(has_effect, moving)) or moving
    return join_first_names([ray.problem.names[index] for index in moving], _MAX_NAMES_SHOWN)
