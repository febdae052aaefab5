"""The random points from which the search descends: the start of a chain, and a neighbor of its minimum."""

from collections.abc import Sequence

import numpy as np

from ..problem.active_set import variable_sizes_of
from ..problem.problem import HostProblem
from .components import Components, index_arrays
from .hops import hop
from .starts import draw_starts

__all__ = ["Moves"]

# Noise, as a fraction of the components' spread. A copy stays near its original, so that the two split one job.
_COPY_NOISE = 0.3
_BIRTH_NOISE = 0.6
_MAX_WIDENING = 32  # of the start's spread; a convex model would otherwise be restarted ever farther away
_MERGE_PROBABILITY = 0.5  # A merge suits two components that share a job, but spoils the neighbor of an idle one.
_NUM_PROPOSALS = 6  # The lowest of them mostly replaces a component of little use. More would always pick the same.
_DEVIATIONS_PER_MEDIAN = 1.48  # the standard deviation of a normal law over its median absolute deviation
_MIN_SPREAD = 1e-3  # of the largest deviation; the median is no measure if most components coincide
_RESTART_PROBABILITY = 0.15  # without components; where the minima form no funnel, hops do worse than restarts
_RESTART_SHARES = (0.25, 0.5, 0.25)  # wide, shuffled, noisy; the shuffled start most resembles what the user would draw
_MAX_HALVINGS = 10  # of a move that leaves the domain, after which it is too short to matter

# Entries that are almost equal say nothing about the size of a move. So a smaller spread counts as none.
_MIN_START_SPREAD = 0.01  # of the way from the start to the minimum; less is a jitter that only breaks ties
_MIN_SPREAD_IN_ROUNDING_ERRORS = 100
_MIN_SPREAD_AFTER_EQUAL_START = 0.1  # of that way or of the start, for the spread of the minimum
_COMPONENT_SPREAD_FACTOR = 1e-3  # for both fractions; components may be close together, and far from their start


class Moves:
    """The moves for a problem with these sets of `components`. `minimum` is the end of the first descent, or the start.

    `scales` has a typical change of each variable.
    """

    def __init__(self, problem: HostProblem, components: Sequence[Components], minimum: np.ndarray):
        self.components = components
        self.problem = problem
        self._start = problem.flat_start

        self._arrays = index_arrays(problem)
        self._tables = [table for group in components for table in group.tables]
        self._start_spread, self.scales = self._measure_start_and_scales(minimum)

        # Equal initial components, as in a start of zeros, do not show how the user would draw others.
        is_varied = any(self._start_spread[table].any() for table in self._tables)
        self.has_equal_start = bool(components) and not is_varied
        self._center = minimum if self.has_equal_start else self._start
        self._hop_spread = np.where(self._start_spread > 0, self._start_spread, self.scales)
        if not is_varied:
            self._start_spread = self._hop_spread
        self.widening = 1.0
        self._last_spread = np.zeros(0), np.zeros(0)  # a minimum, which many moves leave from, and its spread

    def adapt_widening(self, *, has_repeated: bool) -> None:
        """Widen the noise around the start if a new chain has begun with a known minimum, and else narrow it again."""
        self.widening = float(np.clip(self.widening * (2 if has_repeated else 0.5), 1, _MAX_WIDENING))

    def learn_scales(self, inverse_curvatures: np.ndarray) -> None:
        """Move the ratios of the `scales` halfway to those that precondition a descent with these curvatures."""
        widths = np.sqrt(inverse_curvatures)
        for table in self._tables:
            widths[table] = np.median(widths[table], axis=0)
        factors = np.sqrt(widths / self.scales)
        if np.all(np.isfinite(factors) & (factors > 0)):
            self.scales = self.scales * factors / np.median(factors)

    def draw_start(self, random: np.random.Generator) -> np.ndarray:
        """Return the start of an independent chain: the user's initial components, shuffled and perturbed.

        Without components it may also be a wide draw, which knows the bounds, or have the rows of each array shuffled.
        """
        kind = "noisy" if self.components else random.choice(["wide", "shuffled", "noisy"], p=_RESTART_SHARES)
        if kind == "wide":
            _, wide_draw = draw_starts(self.problem, 1, int(random.integers(2**31)))
            return self._keep_in_domain(self._start, wide_draw)

        x = self._center.copy()
        tables = self._arrays if kind == "shuffled" else self._tables
        for table in map(np.atleast_1d, tables):
            x[table] = x[random.permutation(table)]
        noise = self.widening * (_BIRTH_NOISE if tables else 1.0)
        return self._keep_in_domain(self._start, x + noise * self._start_spread * random.standard_normal(len(x)))

    def move(self, x: np.ndarray, failures: int, random: np.random.Generator) -> np.ndarray:
        """Return the start of the next descent from the minimum `x`, after so many `failures` in a row.

        Hops take over as the distinct replacements of a component run out, which is soon if these are few.
        """
        num_replacements = sum(2 * group.size * (group.size - 1) for group in self.components)
        if self.components and failures <= random.exponential(num_replacements):
            return self._replace_component(x, random)
        if not self.components and random.random() < _RESTART_PROBABILITY:
            return self.draw_start(random)
        return self._keep_in_domain(x, hop(x, self._center, self.widening * self._hop_spread, self._arrays, random))

    def _replace_component(self, x: np.ndarray, random: np.random.Generator) -> np.ndarray:
        """Return the minimum `x` with one new component. Half of the time it is the lowest of several proposals."""
        if self._last_spread[0] is not x:
            self._last_spread = x, self._measure_spread(x)
        _, spread = self._last_spread
        if random.random() < 0.5:
            return self._keep_in_domain(x, self._propose(x, spread, random))
        proposals = [self._propose(x, spread, random) for _ in range(_NUM_PROPOSALS)]
        values = np.array([self.problem.value_if_allowed(proposal) for proposal in proposals])
        lowest = np.argmin(np.where(np.isfinite(values), values, np.inf))
        return proposals[lowest] if np.isfinite(values[lowest]) else self._keep_in_domain(x, proposals[lowest])

    def _propose(self, x: np.ndarray, spread: np.ndarray, random: np.random.Generator) -> np.ndarray:
        """Replace a random component by a noisy copy of another one, or of a component of the start."""
        group = self.components[int(random.integers(len(self.components)))]
        replaced, copied = random.choice(group.size, 2, replace=False)
        proposal = x.copy()
        if random.random() < _MERGE_PROBABILITY:
            _merge_into_neighbor(proposal, group, replaced, spread)

        is_copy = random.random() < 0.5
        source = proposal if is_copy else self._center
        noise = _COPY_NOISE * spread if is_copy else self.widening * _BIRTH_NOISE * self._start_spread
        for table in group.tables:
            original = table[copied]
            proposal[table[replaced]] = source[original] + noise[original] * random.standard_normal(len(original))
        proposal[group.reset] = self._start[group.reset]
        return self._reflect_at_bounds(proposal)

    def _measure_start_and_scales(self, minimum: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return the spread of the start, which is 0 where it is negligible, and a typical change of each variable."""
        epsilon = self.problem.machine_epsilon
        travel = np.abs(minimum - self._start)
        distance = np.maximum(travel, np.abs(self._start))
        has_stayed_at_zero = (self._start == 0) & (travel < epsilon**0.5)
        distance[has_stayed_at_zero] = 1

        factors = np.ones(len(minimum))
        for table in self._tables:
            factors[table] = _COMPONENT_SPREAD_FACTOR

        rounding = _MIN_SPREAD_IN_ROUNDING_ERRORS * epsilon * np.abs(self._start)
        start_spread = self._measure_spread(self._start)
        start_spread[start_spread < np.maximum(_MIN_START_SPREAD * factors * travel, rounding)] = 0

        spread = np.maximum(start_spread, self._measure_spread(minimum))
        is_telling = (start_spread > 0) | (spread > _MIN_SPREAD_AFTER_EQUAL_START * factors * distance)
        return start_spread, np.where(is_telling, spread, distance)

    def _measure_spread(self, x: np.ndarray) -> np.ndarray:
        """Return a standard deviation for each variable: over the components, or else over its own array."""
        spread = np.zeros(len(x))
        for array in self._arrays:
            # One flat vector may hold variables of very different units.
            spread[array] = np.minimum(_robust_deviation(x[array.ravel()]), variable_sizes_of(x[array]))
        for table in self._tables:
            spread[table] = _robust_deviation(x[table])
        return spread

    def _reflect_at_bounds(self, x: np.ndarray) -> np.ndarray:
        """Return a point within the bounds. A clipped one would often have a weight or a variance of exactly 0."""
        problem = self.problem
        return problem.clip_to_bounds(2 * np.clip(x, problem.lower, problem.upper) - x)

    def _keep_in_domain(self, origin: np.ndarray, x: np.ndarray) -> np.ndarray:
        """Shorten the move from `origin` to `x` until the objective is defined at its end."""
        x = self._reflect_at_bounds(x)
        for _ in range(_MAX_HALVINGS):
            if np.isfinite(self.problem.value_if_allowed(x)):
                return x
            x = self.problem.clip_to_bounds((origin + x) / 2)
        return origin


def _merge_into_neighbor(x: np.ndarray, group: Components, removed: int, spread: np.ndarray) -> None:
    """Set the component that most resembles a `removed` one to the mean of both, so that it takes over their job.

    Two components may also cancel each other with huge weights. So one very different variable must count little.
    """
    table = np.hstack(group.tables)
    differences = np.abs(x[table] - x[table[removed]]) / np.where(spread[table] > 0, spread[table], np.inf)
    distances = np.sqrt(np.minimum(differences, 1)).sum(axis=1)
    distances[removed] = np.inf
    neighbor = np.argmin(distances)
    x[table[neighbor]] = (x[table[neighbor]] + x[table[removed]]) / 2


def _robust_deviation(rows: np.ndarray) -> np.ndarray:
    """Return the standard deviation of each column. It comes from medians, since a useless component may be far."""
    deviations = np.abs(rows - np.median(rows, axis=0))
    by_median = _DEVIATIONS_PER_MEDIAN * np.median(deviations, axis=0)
    return np.where(by_median > _MIN_SPREAD * deviations.max(axis=0), by_median, deviations.mean(axis=0))
