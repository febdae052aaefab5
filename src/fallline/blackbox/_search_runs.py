"""Divide the calls of `search` among its runs.

Each run has an equal share of the remaining calls. But five runs that are cut short find less than one that converges,
so a descent or CMA-ES may overdraw the share. Runs exchange no points: earlier values only decide when a method stops.

The first run begins with a quadratic model. In a short search all runs do, and each takes the calls that it needs.

If the budget is a ceiling, all runs first take a part of their shares. The search ends if all agree, and otherwise they
go on from there. A majority would not suffice, since short runs may meet in a local minimum of a rugged function.
"""

from __future__ import annotations

import contextlib
import itertools
from collections.abc import Callable, Generator

import numpy as np

from .._global.descent import run_local_descent
from .._global.explorers import converge_by_cma_es, draw_sample, polish_by_cma_es
from .._global.search import choose_sample_size, evaluate_sample, explore_and_finish
from .._global.unit_cube import BudgetSpent, CubeObjective, Point, Points, Values
from ._search_agreement import Noise, RunEnds, count_agreeing, has_converged, value_resolution
from ._search_model import ModelDescents
from ._search_noise import count_measuring_calls, measure_afresh, minimize_mean

__all__ = ["MIN_CALLS_PER_RUN", "Runs"]

MIN_CALLS_PER_RUN = 10  # for a sample and one gradient by differences
_SHORT_SAMPLE_PER_VARIABLE = 6  # points of a run in a short search; from 4 to 8 do equally well
_NOISE_CHECKS = 3  # calls at most; a random count often repeats itself once

# A small random count mostly repeats its lowest value. So whole numbers get more checks, for a few of a run's calls.
_MAX_COUNT_CHECKS = 20
_COUNT_CHECK_FRACTION = 0.03

# The calls of a run before an early end, for each variable. Converging follows a narrow valley in ten variables, and
# exploring gives the methods of `explorers` a chance to refute the answer.
_EARLY_CONVERGING_CALLS = 150
_EARLY_EXPLORING_CALLS = 50
_MAX_EARLY_FRACTION = 0.8  # of a run's share, which must also hold its sample, the model and the tests for noise


@contextlib.contextmanager
def _limiting_calls(objective: CubeObjective, calls_per_variable: int) -> Generator[None]:
    """End this block once the objective has taken so many further calls."""
    objective.max_calls = objective.calls + calls_per_variable * objective.dimension
    with contextlib.suppress(BudgetSpent):
        yield


class Runs:
    """The runs of one search, which evaluate `calls` rows between the bounds unless `should_stop()` ends them early.

    The first run's sample includes `first_point`, if there is one.
    """

    def __init__(
        self,
        evaluate: Callable[[Points], Values],
        bounds: tuple[Point, Point],
        calls: int,
        random: np.random.Generator,
        should_stop: Callable[[], bool],
        model: ModelDescents,
        first_point: Point | None = None,
    ):
        self._function = evaluate
        self._bounds = bounds
        self._calls = calls
        self._remaining_calls = calls
        self._model = model
        self._first_point = first_point
        self._has_opened = False
        self._random = random
        self._should_stop = should_stop

        self._points: list[Point] = []
        self._values: list[float] = []
        self._sample_values = np.empty(0)
        self._cma_values: list[float] = []  # at which the long runs of CMA-ES have ended
        self._measuring_calls = 0  # kept for the end, once noise has shown
        self._begun_runs: list[CubeObjective] = []  # those that `_try_to_end_early` has left unfinished

    def run(self, count: int, *, may_end_early: bool) -> RunEnds:
        """Make `count` runs, and measure their ends again if the function is noisy."""
        is_short = self._calls == len(self._model.points)
        run_once = self._run_briefly if is_short else self._run_once
        with np.errstate(all="ignore"):
            has_ended_early = may_end_early and self._try_to_end_early(count)
            while len(self._values) < count and not has_ended_early and not self._should_stop():
                run_once(count)

            ends = self._collect_ends()
            if not self._measuring_calls:
                return ends
            ends = ends._replace(noise=Noise())
            return measure_afresh(self._evaluate, ends, self._remaining_calls, self._should_stop)

    def _collect_ends(self) -> RunEnds:
        points = [*self._points, *(run.to_box(run.best_point[None])[0] for run in self._begun_runs)]
        values = [*self._values, *(run.best_value for run in self._begun_runs)]
        return RunEnds(np.array(points), np.array(values), int(np.argmin(values)), self._sample_values)

    def _evaluate(self, points: Points) -> Values:
        self._remaining_calls -= len(points)
        return self._function(points)

    def _try_to_end_early(self, count: int) -> bool:
        """Begin one run after the other as long as all agree. Return whether all `count` of them have converged."""
        lower, upper = self._bounds
        dimension = int(np.sum(lower < upper))
        early_calls = (2 * _EARLY_CONVERGING_CALLS + _EARLY_EXPLORING_CALLS) * dimension
        share = self._calls // count
        if count == 1 or dimension == 0 or early_calls > _MAX_EARLY_FRACTION * share:
            return False

        def do_all_agree() -> bool:
            return count_agreeing(self._collect_ends(), upper - lower) == len(self._begun_runs)

        polished_runs = 0
        for _ in range(count):
            objective = self._begin_run(share, count)
            self._begun_runs.append(objective)
            if self._measuring_calls:  # All calls serve to average the noise.
                return False
            self._open_by_model(objective)
            with _limiting_calls(objective, _EARLY_CONVERGING_CALLS):
                run_local_descent(objective, objective.best_point)

            # Descents that stop at kinks or jumps disagree even in one basin.
            if not do_all_agree():
                for run in self._begun_runs[polished_runs:]:
                    with _limiting_calls(run, _EARLY_CONVERGING_CALLS):
                        polish_by_cma_es(run, self._random)
                polished_runs = len(self._begun_runs)
            if self._should_stop() or not do_all_agree():
                return False

        for run in self._begun_runs:
            with _limiting_calls(run, _EARLY_EXPLORING_CALLS):
                explore_and_finish(run, self._random, has_descended=True)
        return do_all_agree() and has_converged(self._collect_ends(), count, upper - lower)

    def _run_briefly(self, count: int) -> None:
        """Make the next of `count` runs of a short search. It leaves at least one call for each later run."""
        later_runs = count - len(self._values) - 1
        max_calls = self._remaining_calls - self._measuring_calls - later_runs
        objective = CubeObjective(self._evaluate, *self._bounds, max_calls, self._should_stop)
        sample_size = min(_SHORT_SAMPLE_PER_VARIABLE * objective.dimension, max(max_calls // 4, 1))
        self._draw_sample(objective, sample_size)

        if not self._values and self._detect_noise(objective):
            self._measuring_calls = count_measuring_calls(self._remaining_calls, count)
        objective.max_calls = objective.calls + self._remaining_calls - self._measuring_calls - later_runs

        # A run that has reached the best value confirms it, and leaves its calls to the next.
        earlier_best = min(self._values, default=np.inf)
        resolution = value_resolution(earlier_best, self._sample_values)
        with objective.stopping_when(lambda: abs(objective.best_value - earlier_best) <= resolution):
            self._descend_by_model(objective)
        if later_runs == 0:
            explore_and_finish(objective, self._random, has_descended=True)
        self._points.append(objective.to_box(objective.best_point[None])[0])
        self._values.append(objective.best_value)

    def _draw_sample(self, objective: CubeObjective, size: int) -> None:
        batches = draw_sample(objective, self._random, size)
        if self._first_point is None or len(self._sample_values):
            self._sample_values = np.append(self._sample_values, evaluate_sample(objective, batches))
        else:
            batches = itertools.chain([objective.from_box(self._first_point[None])], batches)
            self._sample_values = evaluate_sample(objective, batches)[1:]  # Only random points serve as a baseline.

    def _descend_by_model(self, objective: CubeObjective) -> None:
        self._model.descend(objective, self._calls - self._remaining_calls, self._sample_values)

    def _open_by_model(self, objective: CubeObjective) -> None:
        """Let a quadratic model choose the first calls of the first run."""
        if not self._has_opened and len(self._model.points):
            self._descend_by_model(objective)
        self._has_opened = True

    def _begin_run(self, share: int, count: int) -> CubeObjective:
        """Draw the random sample of one of `count` runs, and test for noise."""
        objective = CubeObjective(self._evaluate, *self._bounds, share, self._should_stop)
        self._draw_sample(objective, choose_sample_size(objective.dimension, share))

        if not self._measuring_calls and self._detect_noise(objective):
            self._measuring_calls = count_measuring_calls(self._remaining_calls, count)
        return objective

    def _run_once(self, count: int) -> None:
        """Make the next of `count` runs, from a random sample of its own."""
        later_runs = count - len(self._values) - 1
        share = (self._remaining_calls - self._measuring_calls) // (later_runs + 1)
        objective = self._begun_runs.pop(0) if self._begun_runs else self._begin_run(share, count)

        available_calls = objective.calls + self._remaining_calls - self._measuring_calls
        share = max(available_calls // (later_runs + 1), objective.calls)
        objective.max_calls = max(available_calls - MIN_CALLS_PER_RUN * later_runs, share)
        if objective.dimension == 0:  # The bounds fix every variable.
            point, value = objective.best_point, objective.best_value
        elif self._measuring_calls:
            point, value = minimize_mean(objective, self._random, share)
        else:
            point, value = self._minimize_without_noise(objective, share)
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

    def _minimize_without_noise(self, objective: CubeObjective, share: int) -> tuple[Point, float]:
        """Make one run on a function without noise, and return its best point and value.

        The run descends from its best sample, and may then try CMA-ES. Both may take more than its `share` of calls.
        If they take fewer, all methods in turn get the rest.
        """
        earlier_best = min(self._values, default=np.inf)
        resolution = value_resolution(earlier_best, self._sample_values)

        self._open_by_model(objective)

        # Only a descent that beats all earlier runs is worth the calls of later ones.
        def should_end_descent() -> bool:
            has_spent_share = objective.calls >= share
            is_no_better = objective.best_value >= earlier_best - resolution
            return has_spent_share and is_no_better

        with contextlib.suppress(BudgetSpent), objective.stopping_when(should_end_descent):
            run_local_descent(objective, objective.best_point)

        if self._should_try_cma_es(objective.best_value, earlier_best, resolution):
            num_restarts = len(self._cma_values)
            with contextlib.suppress(BudgetSpent):
                converge_by_cma_es(objective, self._random, num_restarts, earlier_best, resolution)
            self._cma_values.append(objective.best_value)

        objective.max_calls = max(share, objective.calls)
        explore_and_finish(objective, self._random, has_descended=True)
        return objective.best_point, objective.best_value

    def _should_try_cma_es(self, descent_value: float, earlier_best: float, resolution: float) -> bool:
        """Return whether a descent disagrees with the best earlier run, and CMA-ES is untried or has done best."""
        if not np.isfinite(earlier_best):  # There is nothing to compare with, as in the first run.
            return False
        if abs(descent_value - earlier_best) <= resolution:  # Two runs agree, so descents seem to suffice.
            return False
        return not self._cma_values or min(self._cma_values) <= earlier_best + resolution
