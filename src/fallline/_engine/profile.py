"""The profile of a valley: the lowest value for each value of one variable, the *leader*."""

import dataclasses
from collections.abc import Callable, Iterator
from typing import NamedTuple

import numpy as np

from ..core.results.status import Ending
from .certificate.rule import default_tolerance
from .loop import Run
from .problem.problem import HostProblem

__all__ = ["Descend", "Floor", "Profile"]

type Descend = Callable[[HostProblem, np.ndarray], Run]

_WALK_FRACTIONS = (0.004, 0.04, 0.15, 0.35, 0.55, 0.78, 1)  # of log(factor); the first steps learn the tangent


class Floor(NamedTuple):
    """A point of the floor, whose leader is `factor` times that of the run's end, and its `rise` above that end."""

    factor: float
    x: np.ndarray
    rise: float


@dataclasses.dataclass
class Profile:
    """The `floors` found so far around the end of a `run`, where the objective has this `hessian` if that is known."""

    problem: HostProblem
    run: Run
    leader: int
    has_grown: np.ndarray
    hessian: np.ndarray | None
    descend: Descend

    def __post_init__(self) -> None:
        self.is_leader = np.arange(len(self.run.x)) == self.leader
        self.floors = [Floor(1.0, self.run.x, 0.0)]

    def jump(self, origin: Floor, factor: float) -> Floor:
        """Return the floor at `factor` times the leader of `origin`, by one descent. It may end in another valley."""
        return self._descend_from(np.where(self.has_grown, factor * origin.x, origin.x), origin.factor * factor)

    def walk(self, origin: Floor, factor: float, max_rise: float) -> Floor:
        """Return that floor by continuation with a secant predictor, or the first one that exceeds `max_rise`."""
        first_factor = factor ** _WALK_FRACTIONS[0]
        starts = (origin.x + (first_factor - 1) * tangent for tangent in self._guess_tangents(origin.x))
        start = min(map(self.problem.clip_to_bounds, starts), key=self.problem.objective.value)
        path = [origin, self._descend_from(start, origin.factor * first_factor)]
        for fraction in _WALK_FRACTIONS[1:]:
            if path[-1].rise <= max_rise:
                path.append(self._follow_secant(path[-2], path[-1], origin.factor * factor**fraction))
        return path[-1]

    def _guess_tangents(self, x: np.ndarray) -> Iterator[np.ndarray]:
        """Yield moves along the floor that double the leader: a scaling, and the one that the Hessian predicts."""
        yield self.has_grown * x
        if self.hessian is not None:
            follows = ~self.is_leader & (self.hessian.diagonal() > 0)
            units = self.hessian.diagonal()[follows] ** -0.5
            block = units[:, None] * self.hessian[np.ix_(follows, follows)] * units
            rates = self.is_leader.astype(float)
            rates[follows] = -units * np.linalg.lstsq(block, units * self.hessian[follows, self.leader])[0]
            yield x[self.leader] * rates

    def refine_minimum(self) -> None:
        """Add the floor at the vertex of the parabola through the run's end and the nearest floors."""
        nearest = sorted(self.floors, key=lambda floor: abs(floor.factor - 1))[:3]
        offsets, rises = np.transpose([(floor.factor - 1, floor.rise) for floor in nearest])
        if np.isfinite(rises).all():
            curvature, slope, _ = np.polyfit(offsets, rises, 2)
            if abs(slope) < curvature:  # Otherwise the parabola has no minimum nearby.
                self._follow_secant(nearest[1], nearest[0], 1 - slope / (2 * curvature))

    def _follow_secant(self, previous: Floor, last: Floor, factor: float) -> Floor:
        tangent = (last.x - previous.x) / (last.factor - previous.factor)
        return self._descend_from(last.x + (factor - last.factor) * tangent, factor)

    def _descend_from(self, x: np.ndarray, factor: float) -> Floor:
        """Descend with the leader fixed. The rise is NaN if that fails."""
        problem = self.problem
        x = problem.clip_to_bounds(x)
        end = self.descend(problem.with_fixed_variables(self.is_leader, x), x)
        is_feasible = problem.infeasibility(end.x) <= default_tolerance(problem.machine_epsilon)
        has_descended = end.status.ending in (Ending.CONVERGED, Ending.STEP_LIMIT)  # Such a valley is slow to follow.
        rise = end.value - self.run.value if is_feasible and has_descended else np.nan
        self.floors.append(Floor(factor, end.x, rise))
        return self.floors[-1]
