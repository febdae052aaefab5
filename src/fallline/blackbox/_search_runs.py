"""Divide the calls of `search` among its runs.

Each run has an equal share of the remaining calls. But five runs that are cut short find less than one that converges,
so a descent or CMA-ES may overdraw the share. Runs exchange no points: earlier values only decide when a method stops.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable

import numpy as np

from .._global.descent import run_local_descent
from .._global.explorers import converge_by_cma_es, latin_hypercube
from .._global.search import choose_sample_size, explore_and_finish, search_box
from .._global.unit_cube import BudgetSpent, CubeObjective, Point, Points, Values
from ._search_agreement import Noise, RunEnds, value_resolution
from ._search_noise import count_measuring_calls, measure_afresh, minimize_mean

__all__ = ["MIN_CALLS_PER_RUN", "Runs"]

MIN_CALLS_PER_RUN = 10  # for a sample and one gradient by differences
_NOISE_CHECKS = 3  # calls at most; a random count often repeats itself once

# A small random count mostly repeats its lowest value. So whole numbers get more checks, for a few of a run's calls.
_MAX_COUNT_CHECKS = 20
_COUNT_CHECK_FRACTION = 0.03


class Runs:
    """The runs of one search, which evaluate `calls` rows between the bounds unless `should_stop()` ends them early."""

    def __init__(
        self,
        evaluate: Callable[[Points], Values],
        bounds: tuple[Point, Point],
        calls: int,
        random: np.random.Generator,
        should_stop: Callable[[], bool],
    ):
        self._function = evaluate
        self._bounds = bounds
        self._remaining_calls = calls
        self._random = random
        self._should_stop = should_stop

        self._points: list[Point] = []
        self._values: list[float] = []
        self._sample_values = np.empty(0)
        self._cma_values: list[float] = []  # at which the long runs of CMA-ES have ended
        self._measuring_calls = 0  # kept for the end, once noise has shown

    def run(self, count: int) -> RunEnds:
        """Make `count` runs, and measure their ends again if the function is noisy."""
        with np.errstate(all="ignore"):
            while len(self._values) < count and not self._should_stop():
                self._run_once(count)

            ends = self._collect_ends()
            if not self._measuring_calls:
                return ends
            ends = ends._replace(noise=Noise())
            return measure_afresh(self._evaluate, ends, self._remaining_calls, self._should_stop)

    def run_with_equal_shares(self, count: int) -> RunEnds:
        """Make `count` runs that neither overdraw nor test for noise. Checkpoints up to 0.5.0 hold their calls."""
        while len(self._values) < count and not self._should_stop():
            share = self._remaining_calls // (count - len(self._values))
            result = search_box(self._evaluate, *self._bounds, calls=share, seed=self._random, stop=self._should_stop)
            self._points.append(result.points[0])
            self._values.append(result.values[0])
            self._sample_values = np.append(self._sample_values, result.sample_values)
        return self._collect_ends()

    def _collect_ends(self) -> RunEnds:
        return RunEnds(
            np.array(self._points), np.array(self._values), int(np.argmin(self._values)), self._sample_values
        )

    def _evaluate(self, points: Points) -> Values:
        self._remaining_calls -= len(points)
        return self._function(points)

    def _run_once(self, count: int) -> None:
        """Make the next of `count` runs, from a random sample of its own."""
        later_runs = count - len(self._values) - 1
        share = (self._remaining_calls - self._measuring_calls) // (later_runs + 1)
        objective = CubeObjective(self._evaluate, *self._bounds, share, self._should_stop)
        sample = latin_hypercube(self._random, choose_sample_size(objective.dimension, share), objective.dimension)
        self._sample_values = np.append(self._sample_values, objective(sample))

        if not self._measuring_calls and self._detect_noise(objective):
            self._measuring_calls = count_measuring_calls(self._remaining_calls, count)

        available_calls = objective.calls + self._remaining_calls - self._measuring_calls
        share = max(available_calls // (later_runs + 1), objective.calls)
        objective.max_calls = max(available_calls - MIN_CALLS_PER_RUN * later_runs, share)
        if objective.dimension == 0:  # The bounds fix every variable.
            point, value = objective.best_point, objective.best_value
        elif self._measuring_calls:
            point, value = minimize_mean(objective, self._random, share)
        else:
            point, value = self._minimize_exact_values(objective, share)
        self._points.append(objective.to_box(point[None])[0])
        self._values.append(value)

    def _detect_noise(self, objective: CubeObjective) -> bool:
        """Repeat the lowest call of all runs, which under noise was a lucky one. Return whether its value changes."""
        points = [*self._points, objective.to_box(objective.best_point[None])[0]]
        values = [*self._values, objective.best_value]
        best = int(np.argmin(values))
        if not np.isfinite(values[best]):
            return False
        resolution = value_resolution(values[best], self._sample_values)

        def repeat() -> float:
            return np.nan if self._should_stop() else self._evaluate(points[best][None])[0]

        def differ(first: float, second: float) -> bool:
            return bool(resolution < abs(first - second) < np.inf)

        # A batch of another size may be rounded differently, so single calls must also differ from each other.
        repeated = repeat()
        checks = _NOISE_CHECKS if differ(repeated, values[best]) else 0
        if float(objective.best_value).is_integer():
            count_checks = min(int(_COUNT_CHECK_FRACTION * objective.max_calls), _MAX_COUNT_CHECKS)
            checks = max(checks, count_checks)
        return any(differ(repeated, repeat()) for _ in range(checks))

    def _minimize_exact_values(self, objective: CubeObjective, share: int) -> tuple[Point, float]:
        """Descend, run CMA-ES where that promises more, and spend what is left of `share` on all methods in turn."""
        record = min(self._values, default=np.inf)
        resolution = value_resolution(record, self._sample_values)

        def has_lost_right_to_overdraw() -> bool:
            return objective.calls >= share and objective.best_value >= record - resolution

        with contextlib.suppress(BudgetSpent), objective.stopping_when(has_lost_right_to_overdraw):
            run_local_descent(objective, objective.best_point)

        # The second run tries CMA-ES. Later ones repeat it, with larger populations, as long as it holds the record.
        is_cma_promising = not self._cma_values or min(self._cma_values) <= record + resolution
        has_confirmed_record = abs(objective.best_value - record) <= resolution
        if np.isfinite(record) and is_cma_promising and not has_confirmed_record:
            with contextlib.suppress(BudgetSpent):
                converge_by_cma_es(objective, self._random, len(self._cma_values), record, resolution)
            self._cma_values.append(objective.best_value)

        objective.max_calls = max(share, objective.calls)
        explore_and_finish(objective, self._random, has_descended=True)
        return objective.best_point, objective.best_value
