"""The methods that a global search on the unit cube alternates between. Each call is one run, or "episode".

No method wins everywhere: consensus and scans suit nearly separable functions, CMA-ES rotated valleys and funnels,
multistart a few wide basins, and basin hopping minima that lie close together.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import numpy as np

from .descent import run_local_descent
from .unit_cube import CubeObjective, Point, Points, Values, reflect_into_cube

__all__ = [
    "EXPLORERS",
    "GLOBAL_DEVIATION",
    "MAX_FULL_COVARIANCE_DIMENSION",
    "Explorer",
    "converge_by_cma_es",
    "default_population",
    "draw_sample",
    "iterate_cma_es",
    "latin_hypercube",
    "polish_by_cma_es",
]

Explorer = Callable[[CubeObjective, np.random.Generator, int], None]
"""Runs one episode. Its last argument is the number of earlier episodes of the same method."""

# λΔt and σ√Δt, the defaults of `consensus_based_optimization`
_CONSENSUS_DRIFT = 0.02
_CONSENSUS_NOISE = 0.85
_CONSENSUS_STEPS = 12  # for each variable, and 20 more: the particles then share a basin

_SCAN_POINTS = 24  # along an axis; later scans take more, for finer ripples
_NUM_REFINED_MINIMA = 4  # of a scan; on a coarse grid the lowest sample is often not in the lowest basin
_NUM_REFINEMENTS = 4  # each halves the bracket around a minimum of a scan
_NUM_PARENTS = 8  # the lowest local minima that are recombined

GLOBAL_DEVIATION = 0.25  # of the box, as Hansen advises for a start of CMA-ES
_POLISH_DEVIATION = 1e-3  # of the box; CMA-ES widens or narrows it within a few dozen generations
_MAX_POPULATION_DOUBLINGS = 7  # of CMA-ES; a larger population would spend a budget in a few generations
MAX_FULL_COVARIANCE_DIMENSION = 320  # Beyond it, an update of the matrix takes tens of megabytes.
_MAX_OFFSET = 1e30  # of a CMA-ES whose step size has exploded; its library refuses 1e32
_MAX_DISTANCE_FROM_CUBE = 100  # in widths of the cube; a CMA-ES so far out only wanders among mirror images
_MIN_POPULATION_WIDTH = 1e-15  # of a population; that is the spacing of the numbers

_CHILDREN_PER_VARIABLE = 4  # combinations of two parents that one recombination tries
_MIN_PARENT_DISTANCE = _POLISH_DEVIATION  # a child that is closer to a parent only repeats that minimum

# When a run of CMA-ES ends.
_HOPELESS_RANGE_FRACTION = 0.01  # of the distance to the best value: it would need a hundred times its recent progress
_STAGNATION_WINDOWS = 3  # so many windows of generations without a new lowest value
_RECORD_RUN_ACCURACY = 1e-9  # the relative range of values at which a run with a new best value has converged
_OTHER_RUN_ACCURACY = 1e-4  # the same for any other run


def latin_hypercube(random: np.random.Generator, count: int, dimension: int) -> Points:
    """Draw points of the unit cube, one in each of `count` slices of every axis."""
    slices = random.permuted(np.tile(np.arange(count), (dimension, 1)), axis=1).T
    return (slices + random.random((count, dimension))) / count


def draw_sample(objective: CubeObjective, random: np.random.Generator, count: int) -> Iterator[Points]:
    """Draw `count` points of the objective's cube in batches, each of which is a Latin hypercube."""
    return (latin_hypercube(random, len(batch), objective.dimension) for batch in objective.split_batch(count))


def _descend_from_lowest(objective: CubeObjective, batches: Iterable[Points]) -> bool:
    """Evaluate the batches, and descend from their lowest point. Return whether there was one."""
    lowest_point = None
    lowest_value = np.inf
    for points in filter(len, batches):
        values = objective(points)
        if lowest_point is None or values.min() < lowest_value:
            lowest_point = points[np.argmin(values)]
            lowest_value = values.min()
    if lowest_point is not None:
        run_local_descent(objective, lowest_point)
    return lowest_point is not None


def _run_multistart(objective: CubeObjective, random: np.random.Generator, episode: int) -> None:
    """Descend from the best of a sample. Small samples also reach narrow basins whose surroundings are high."""
    sample_sizes = (10 * objective.dimension, 4, 1)
    _descend_from_lowest(objective, draw_sample(objective, random, sample_sizes[episode % len(sample_sizes)]))


def _run_consensus(objective: CubeObjective, random: np.random.Generator, episode: int) -> None:
    """Run consensus-based optimization with anisotropic noise, in which the best particle is the consensus."""
    particles = latin_hypercube(random, 5 + 3 * episode, objective.dimension)
    consensus = particles[0]
    for _ in range(20 + _CONSENSUS_STEPS * objective.dimension):
        consensus = particles[np.argmin(objective(particles))]
        stretch = 1 - _CONSENSUS_DRIFT + _CONSENSUS_NOISE * random.standard_normal(particles.shape)
        particles = reflect_into_cube(consensus + stretch * (particles - consensus))
    run_local_descent(objective, consensus)


def _run_axis_scans(objective: CubeObjective, random: np.random.Generator, episode: int) -> None:
    """Search globally along each axis through the best point, and descend if that has found a better one."""
    value_before = objective.best_value
    for axis in random.permutation(objective.dimension):
        _scan_axis(objective, random, int(axis), _SCAN_POINTS * (1 + episode))
    if objective.best_value < value_before:
        run_local_descent(objective, objective.best_point)


def _scan_axis(objective: CubeObjective, random: np.random.Generator, axis: int, count: int) -> None:
    """Sample one axis through the best point at `count` jittered grid points, and refine the lowest local minima.

    Nothing is returned, since the objective keeps the best point that it has seen. All positions are in the unit cube.
    """
    anchor = objective.best_point

    def evaluate_at(positions: np.ndarray) -> np.ndarray:
        """Return the values where this axis has these positions, and the other coordinates are the anchor's."""
        points = np.tile(anchor, (positions.size, 1))
        points[:, axis] = np.clip(positions.ravel(), 0, 1)
        return objective(points).reshape(positions.shape)

    positions = (np.arange(count) + random.random(count)) / count
    values = evaluate_at(positions)

    # A local minimum of the sample is no higher than its left neighbor and lower than its right one.
    padded = np.pad(values, 1, constant_values=np.inf)
    minima = np.flatnonzero((values <= padded[:-2]) & (values < padded[2:]))
    if len(minima) == 0:
        return
    lowest_minima = minima[np.argsort(values[minima])[:_NUM_REFINED_MINIMA]]
    positions = positions[lowest_minima]
    values = values[lowest_minima]

    # Move each minimum to the best of itself and its two neighbors. The neighbors get twice as close each time.
    for step in 0.5 ** np.arange(1, 1 + _NUM_REFINEMENTS) / count:
        candidates = np.stack([positions, positions - step, positions + step])
        neighbor_values = evaluate_at(candidates[1:])
        candidate_values = np.vstack([values, neighbor_values])
        positions = np.choose(candidate_values.argmin(axis=0), candidates)
        values = candidate_values.min(axis=0)


def _run_basin_hopping(objective: CubeObjective, random: np.random.Generator, episode: int) -> None:
    """Descend from the best of a few points at a random distance from the best point."""
    distance = 10 ** random.uniform(-2.3, -0.5)  # from the ripples that a scan resolves to a third of the box
    count = 1 if episode % 2 == 0 else 2 * objective.dimension
    center = objective.best_point

    def draw_neighbors(batch: range) -> Points:
        directions = random.standard_normal((len(batch), objective.dimension))
        lengths = np.linalg.norm(directions, axis=1, keepdims=True)
        return reflect_into_cube(center + distance * directions / lengths)

    _descend_from_lowest(objective, map(draw_neighbors, objective.split_batch(count)))


def _run_recombination(objective: CubeObjective, random: np.random.Generator, episode: int) -> None:
    """Combine pairs of the best known local minima (parents) into new points (children), and descend from the best.

    Local minima often form regular patterns, so such a combination may land near a further minimum. `episode` counts
    the earlier runs of this method. If all children repeat their parents, basin hopping runs instead.
    """
    lowest_minima = sorted(objective.local_minima, key=lambda minimum: minimum[0])[:_NUM_PARENTS]
    parents = np.array([point for _, point in lowest_minima])
    num_children = _CHILDREN_PER_VARIABLE * objective.dimension
    first_indices, second_indices = random.integers(len(parents), size=(2, num_children))
    best = objective.best_point

    # Episodes alternate between the children (a + b) / 2 and the children best + (a − b).
    uses_midpoints = episode % 2 == 1

    def make_new_children(batch: range) -> Points:
        a, b = parents[first_indices[batch]], parents[second_indices[batch]]
        children = (a + b) / 2 if uses_midpoints else reflect_into_cube(best + a - b)
        distance_to_parents = np.min([np.abs(children - parent).max(axis=1) for parent in parents], axis=0)
        return children[distance_to_parents > _MIN_PARENT_DISTANCE]

    if not _descend_from_lowest(objective, map(make_new_children, objective.split_batch(num_children))):
        _run_basin_hopping(objective, random, episode)


def _run_global_cma_es(objective: CubeObjective, random: np.random.Generator, episode: int) -> None:
    """Run CMA-ES from a random point, with twice the population at each restart (Auger and Hansen 2005)."""
    start = random.uniform(0.2, 0.8, objective.dimension)
    growth = 2 ** min(episode, _MAX_POPULATION_DOUBLINGS)
    run_local_descent(
        objective, _run_cma_es(objective, random, start, deviation=GLOBAL_DEVIATION, population_factor=growth)
    )


def _run_local_cma_es(objective: CubeObjective, random: np.random.Generator, episode: int) -> None:
    """Run CMA-ES around the best point at a random scale, which averages over smaller ripples."""
    _run_cma_es(objective, random, objective.best_point, deviation=10 ** random.uniform(-3, -1))


def polish_by_cma_es(objective: CubeObjective, random: np.random.Generator) -> None:
    """Run CMA-ES close to the best point. It passes the kinks and jumps at which a descent stops."""
    _run_cma_es(objective, random, objective.best_point, deviation=_POLISH_DEVIATION, is_final=True)


def converge_by_cma_es(
    objective: CubeObjective, random: np.random.Generator, restart: int, value_to_beat: float, resolution: float
) -> None:
    """Run CMA-ES from a random point until its values vary by less than `resolution`, or cannot reach `value_to_beat`.

    The population doubles with each `restart`.
    """
    n = objective.dimension
    population = 2 ** min(restart, _MAX_POPULATION_DOUBLINGS) * default_population(n)
    progress = _CMAProgress(n, population, value_to_beat, is_final=True, resolution=resolution)
    for _, values in iterate_cma_es(objective, random, random.uniform(0.2, 0.8, n), GLOBAL_DEVIATION, population):
        if progress.record_generation(values):
            return


def _run_cma_es(
    objective: CubeObjective,
    random: np.random.Generator,
    start: Point,
    *,
    deviation: float,
    population_factor: int = 1,
    is_final: bool = False,
) -> Point:
    """Run CMA-ES from `start` with this initial standard deviation, and return the best point of its last generation.

    The population is `population_factor` times the default one. The run ends when its values stall, or when the
    population has collapsed or drifted far from the unit cube. With `is_final` it goes on to full accuracy.
    """
    population = population_factor * default_population(objective.dimension)
    progress = _CMAProgress(objective.dimension, population, objective.best_value, is_final)
    best_point = start
    for points, values in iterate_cma_es(objective, random, start, deviation, population):
        best_point = points[np.argmin(values)]
        if progress.record_generation(values):
            break
    return best_point


def default_population(dimension: int) -> int:
    """Return Hansen's population size for CMA-ES."""
    return max(6, 4 + int(3 * np.log(dimension)))


def iterate_cma_es(
    objective: CubeObjective, random: np.random.Generator, start: Point, deviation: float, population: int
) -> Iterator[tuple[Points, Values]]:
    """Yield the generations of CMA-ES with their values, until the population collapses or drifts far away.

    With many variables it learns only a diagonal covariance (Ros and Hansen 2008).
    """
    from cmaes import CMA, SepCMA

    variant = CMA if len(start) <= MAX_FULL_COVARIANCE_DIMENSION else SepCMA

    # `CMA` samples unbounded offsets, beginning with the mean 0 and the deviation 1. An offset stands for the point
    # start + deviation · offset, reflected into the unit cube.
    strategy = variant(np.zeros(len(start)), 1.0, seed=int(random.integers(2**31)), population_size=population)
    while True:
        offsets = np.array([strategy.ask() for _ in range(population)])
        points = reflect_into_cube(start + deviation * offsets)
        values = objective(points)
        if not np.all(np.abs(offsets) < _MAX_OFFSET):  # the step size has exploded
            return
        strategy.tell(list(zip(offsets, values, strict=True)))
        yield points, values

        is_population_spread_out = np.ptp(points, axis=0).max() > _MIN_POPULATION_WIDTH
        is_near_cube = np.abs(offsets).max() * deviation < _MAX_DISTANCE_FROM_CUBE
        if not is_population_spread_out or not is_near_cube:
            return


class _CMAProgress:
    """Follows the values of a CMA-ES run, to end it once it is unlikely to lower the search's best value further."""

    def __init__(self, dimension: int, population: int, value_to_beat: float, is_final: bool, resolution: float = 0.0):
        self._window = 10 + 30 * dimension // population  # generations; Hansen's window for a stagnating value
        self._resolution = resolution
        self._value_to_beat = value_to_beat
        self._is_final = is_final
        self._generation_minima: list[float] = []
        self._initial_range = 0.0

    def record_generation(self, values: Values) -> bool:
        """Record the lowest of a CMA-ES generation's `values`, and return whether the run should end."""
        minima = self._generation_minima
        minima.append(float(values.min()))

        num_recent = (self._window + 1) // 2
        recent_range = np.ptp([*minima[-num_recent:], np.median(values)])

        # The first range that is positive and finite is kept as the scale for later ranges.
        has_initial_range = 0 < self._initial_range < np.inf
        if not has_initial_range:
            self._initial_range = recent_range

        if len(minima) < self._window // 2:
            return False

        # A run is hopeless if its values vary far less than their distance from the best value of earlier runs.
        excess_over_earlier_best = minima[-1] - self._value_to_beat
        is_hopeless = recent_range < _HOPELESS_RANGE_FRACTION * excess_over_earlier_best
        do_values_vary = recent_range > self._resolution
        if is_hopeless or not do_values_vary or self._is_stagnant():
            return True

        # The search's final run goes on to full accuracy.
        if self._is_final:
            return False

        # A run that has beaten all earlier runs must become very accurate. For any other run, a rough result is enough.
        is_very_accurate = recent_range <= _RECORD_RUN_ACCURACY * self._initial_range
        is_roughly_accurate = recent_range < _OTHER_RUN_ACCURACY * self._initial_range
        return bool(is_very_accurate or (is_roughly_accurate and excess_over_earlier_best >= 0))

    def _is_stagnant(self) -> bool:
        """Return whether the last few windows of generations have found nothing lower than the generations before."""
        minima = self._generation_minima
        num_recent = _STAGNATION_WINDOWS * self._window
        has_enough_history = len(minima) > num_recent + self._window
        return has_enough_history and min(minima[-num_recent:]) >= min(minima[:-num_recent])


EXPLORERS: tuple[Explorer, ...] = (
    _run_multistart,
    _run_axis_scans,
    _run_consensus,
    _run_basin_hopping,
    _run_recombination,
    _run_global_cma_es,
    _run_local_cma_es,
)
