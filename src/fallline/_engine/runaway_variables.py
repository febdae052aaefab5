"""*Runaway* variables have grown along a valley, straight or curved, whose floor falls toward a limit.

The *profile* of the valley shows this. It is the lowest value for each value of one variable, the *leader*.
"""

import dataclasses
import math
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from ..core.results.status import Ending
from .certificate.measurements import Flatness
from .flat_directions import MIN_GROWTH, UnexplainedFlatness, join_names
from .loop import Run
from .problem.active_set import variable_sizes_of
from .problem.feasible_moves import FeasibleMoves
from .problem.matrices import unit_diagonal_block
from .problem.problem import HostProblem

__all__ = ["MIN_FLOAT32_GROWTH", "find_runaway_variables", "is_still_in_valley", "measure_noise"]

type _Descend = Callable[[HostProblem, np.ndarray], Run]

MIN_FLOAT32_GROWTH = 10  # In float32, such a valley has a singular Hessian after little more.
_MAX_CURVE_PARAMETERS = 6  # With so few, the further descents are cheap enough for smaller suspects too.
_MIN_CURVE_SIZE = 10  # of such a suspect; a descent by differences stalls on a sigmoid with the height 100
_MIN_COARSE_CURVE_SIZE = 2  # Second differences of float32 have about three digits, and stall sooner.
_MIN_FLAT_RATE = 0.3  # of the largest relative move along a flat direction; a squared variable has a half
_MAX_POWER = 4  # of the leader, in another variable; a larger one belongs to a variable with a far origin
_NOISE_STEPS = 1e-3 * np.arange(-6, 7)  # relative; nearer points would round e⁻ˣ alike for a tiny x.
_MAX_NOISE = 0.01  # relative; a larger change over so short a move belongs to a variable with a far origin
_MAX_FIRST_RISE = 1e3  # in negligible changes; a tenth of x has 100 times the excess on 1/x², and far more at a wall
_NARROW_FLOOR_ERROR = 10  # in negligible changes; a descent in a narrow valley stalls so far above its floor
_MAX_LEADERS = 3  # More grown variables are weights that have grown together.
_MAX_VALLEY_GAIN = 1e-4  # relative; a floor that looks level has about a certificate's tolerance left to gain
_WALK_FRACTIONS = (0.004, 0.04, 0.15, 0.35, 0.55, 0.78, 1)  # of log(factor); the first steps learn the tangent


class _Floor(NamedTuple):
    """A point of the floor, whose leader is `factor` times that of the run's end, and its `rise` above that end."""

    factor: float
    x: np.ndarray
    rise: float


@dataclasses.dataclass
class _Profile:
    """The `floors` found so far around the end of a `run`, where the objective has this `hessian` if that is known."""

    problem: HostProblem
    run: Run
    leader: int
    has_grown: np.ndarray
    hessian: np.ndarray | None
    descend: _Descend

    def __post_init__(self) -> None:
        self.is_leader = np.arange(len(self.run.x)) == self.leader
        self.floors = [_Floor(1.0, self.run.x, 0.0)]
        self.rates = None  # of each variable with the leader, along the floor
        if self.hessian is not None:
            follows = ~self.is_leader & (self.hessian.diagonal() > 0)
            units, block = unit_diagonal_block(self.hessian, follows)
            self.rates = self.is_leader.astype(float)
            self.rates[follows] = -units * np.linalg.lstsq(block, units * self.hessian[follows, self.leader])[0]

    def jump(self, origin: _Floor, factor: float) -> _Floor:
        """Return the floor at `factor` times the leader of `origin`, by one descent. It may end in another valley."""
        powers = (np.nan_to_num(tangent / self.run.x) for tangent in self._guess_tangents(self.run.x))
        starts = (origin.x * factor**power for power in powers if np.abs(power).max() <= _MAX_POWER)
        return self._descend_from(self._choose_lowest(starts), origin.factor * factor)

    def walk(self, origin: _Floor, factor: float, max_rise: float) -> _Floor:
        """Return that floor by continuation with a secant predictor, or the first one that exceeds `max_rise`."""
        first_factor = factor ** _WALK_FRACTIONS[0]
        start = self._choose_lowest(origin.x + (first_factor - 1) * way for way in self._guess_tangents(origin.x))
        path = [origin, self._descend_from(start, origin.factor * first_factor)]
        for fraction in _WALK_FRACTIONS[1:]:
            if path[-1].rise <= max_rise:
                path.append(self.follow_secant(path[-2], path[-1], origin.factor * factor**fraction))
        return path[-1]

    def _choose_lowest(self, points: Iterator[np.ndarray]) -> np.ndarray:
        return min(map(self.problem.clip_to_bounds, points), key=self.problem.objective.value)

    def _guess_tangents(self, x: np.ndarray) -> Iterator[np.ndarray]:
        """Yield moves along the floor that double the leader: a scaling, and the one that the Hessian predicts."""
        yield self.has_grown * x
        if self.rates is not None:
            yield x[self.leader] * self.rates

    def refine_minimum(self) -> None:
        """Add the floor at the vertex of the parabola through the run's end and the nearest floors."""
        nearest = sorted(self.floors, key=lambda floor: abs(floor.factor - 1))[:3]
        offsets, rises = np.transpose([(floor.factor - 1, floor.rise) for floor in nearest])
        if np.isfinite(rises).all():
            curvature, slope, _ = np.polyfit(offsets, rises, 2)
            if abs(slope) < curvature:  # Otherwise the parabola has no minimum nearby.
                self.follow_secant(nearest[1], nearest[0], 1 - slope / (2 * curvature))

    def follow_secant(self, previous: _Floor, last: _Floor, factor: float) -> _Floor:
        """Return the floor at this `factor`, by a descent from the line through two known floors."""
        tangent = (last.x - previous.x) / (last.factor - previous.factor)
        return self._descend_from(last.x + (factor - last.factor) * tangent, factor)

    def _descend_from(self, x: np.ndarray, factor: float) -> _Floor:
        """Descend with the leader fixed. The rise is NaN if that fails."""
        problem = self.problem
        x = problem.clip_to_bounds(x)
        end = self.descend(problem.with_fixed_variables(self.is_leader, x), x)
        is_feasible = problem.infeasibility(end.x) <= problem.tolerance
        has_descended = end.status.ending in (Ending.CONVERGED, Ending.STEP_LIMIT)  # Such a valley is slow to follow.
        rise = end.value - self.run.value if is_feasible and has_descended else np.nan
        self.floors.append(_Floor(factor, end.x, rise))
        return self.floors[-1]


@np.errstate(all="ignore")
def find_runaway_variables(
    problem: HostProblem, run: Run, flatness: Flatness, descend: _Descend
) -> UnexplainedFlatness | None:
    """Follow the floor of the valley: fix a variable that has grown, and `descend` in the others."""
    growths = _measure_growths(problem, run, flatness)
    has_grown = growths > 0
    if not has_grown.any():
        return None
    reason = f"the loss levels off as {join_names(problem, has_grown)} run away: bound them, or start elsewhere"
    terms = flatness.estimate_terms(run.x)

    # Terms that exceed the data by all digits cancel, and their noise hides the slope of the floor.
    zeros = problem.clip_to_bounds(0 * run.x)
    if np.finfo(float).eps * terms[has_grown].max() > abs(problem.probe(zeros)) + abs(run.value):
        from_zeros = descend(problem, zeros)
        is_lower = from_zeros.value < run.value - _MAX_NOISE * abs(run.value)
        if is_lower and problem.infeasibility(from_zeros.x) <= problem.tolerance:
            return UnexplainedFlatness(reason, "asymptote", [zeros])

    # Smaller terms leave noise too, above all if a part of the loss is computed in float32. A move that leaves the
    # valley may change the value so fast that it passes for noise.
    moves = FeasibleMoves(problem, run.x)
    noise = np.fmin(measure_noise(moves, has_grown * run.x), measure_noise(moves, run.x))
    negligible = problem.tolerance * abs(run.value) + (4 * noise if noise < _MAX_NOISE * abs(run.value) else 0)

    # The variable that has grown most may be an offset that the data determine.
    num_grown = np.count_nonzero(has_grown)
    for leader in np.argsort(-growths)[: num_grown if num_grown <= _MAX_LEADERS else 1]:
        profile = _Profile(problem, run, leader, has_grown, flatness.hessian, descend)
        restart = _search_profile(profile, max(int(np.log10(growths[leader])), 1), negligible)
        if restart is not None:
            return UnexplainedFlatness(reason, "asymptote", [restart])
    return None


def _measure_growths(problem: HostProblem, run: Run, flatness: Flatness) -> np.ndarray:
    """Return the growth of each variable if a run may stall after so much, and otherwise 0."""
    x = run.x
    is_float32 = problem.machine_epsilon > np.finfo(float).eps
    min_growth = MIN_FLOAT32_GROWTH if is_float32 and not problem.route.descends_first else MIN_GROWTH
    growths = np.where(run.growths > min_growth, run.growths, 0)

    # The start itself may have run away, in a search for initial values or in an earlier call.
    if flatness.flat_direction is not None:
        rates = np.abs(flatness.flat_direction) / variable_sizes_of(x)
        min_curve_size = _MIN_COARSE_CURVE_SIZE if is_float32 and problem.uses_differences else _MIN_CURVE_SIZE
        is_large = np.abs(x) > (min_curve_size if len(x) <= _MAX_CURVE_PARAMETERS else MIN_GROWTH)
        growths = np.where(is_large & (rates > _MIN_FLAT_RATE * rates.max()), np.abs(x), growths)
    return np.where(flatness.edge.is_undetermined, 0, growths) if flatness.edge else growths


def measure_noise(moves: FeasibleMoves, direction: np.ndarray) -> float:
    """Return the standard deviation of the value's errors along a direction, after Moré and Wild."""
    differences = np.diff([moves.value_if_feasible(moves.x + step * direction) for step in _NOISE_STEPS], 6)
    return float(np.sqrt(np.mean(differences**2) / math.comb(12, 6)))


def _search_profile(profile: _Profile, decades: int, negligible: float) -> np.ndarray | None:
    """Return a start for a new descent if the floor is lower elsewhere, or is that of an asymptote.

    On a symmetry the floor is level all the way back. On an asymptote it is level outward, and rises gradually inward.
    """
    max_gradual_rise = _MAX_FIRST_RISE * negligible
    max_level_rise, max_trusted_rise = negligible, max_gradual_rise
    end = inner = jumped = profile.floors[0]
    for _ in range(decades):
        if -negligible <= inner.rise <= max_level_rise:
            origin = inner
            inner = jumped = profile.jump(origin, 0.1)
            if jumped.rise > max_trusted_rise:  # The jump may have left a narrow valley.
                max_level_rise = max_trusted_rise = _NARROW_FLOOR_ERROR * negligible
                inner = profile.walk(origin, 0.1, max_level_rise)
    outer = profile.jump(end, 2.0) if inner.rise > max_level_rise else end._replace(rise=np.nan)

    # A descent stalls in noise some way above the floor, so a slight rise outward proves no minimum.
    size = abs(profile.run.value)
    is_noisy = negligible > (_MAX_VALLEY_GAIN + profile.problem.tolerance) * size
    falls_outward = is_noisy and outer.rise <= jumped.rise <= _MAX_NOISE * size
    if outer.rise > negligible:
        outer = profile.walk(end, 2.0, negligible)

    # The descents inward may have stalled above the floor of a straight symmetry, whose direction is now known.
    if abs(outer.rise) <= negligible and abs(profile.follow_secant(outer, end, 0.1**decades).rise) <= negligible:
        return None
    if falls_outward or outer.rise <= (negligible if inner.rise <= max_gradual_rise else -negligible):
        # A floor that falls as 1/x goes on falling beyond infinity, where the variables have the other sign.
        return np.where(profile.has_grown, -inner.x, inner.x)

    if outer.rise > negligible:
        profile.refine_minimum()
    lowest = min(profile.floors, key=lambda floor: floor.rise)
    return lowest.x if lowest.rise < -negligible else None


def is_still_in_valley(run: Run, runaway: Run) -> bool:
    """Return whether a `run` that went on from a `runaway` one has huge variables too, and has hardly gained."""
    has_grown = np.any(run.growths > MIN_GROWTH)
    return bool(has_grown and runaway.value - run.value <= _MAX_VALLEY_GAIN * abs(run.value))
