"""The search for the lowest value of any function in a box: the methods of `explorers` share a budget equally."""

from __future__ import annotations

import contextlib
import itertools
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

import numpy as np

from .descent import run_local_descent
from .explorers import EXPLORERS, draw_sample, polish_by_cma_es
from .unit_cube import BudgetSpent, CubeObjective, Point, Points, Values

__all__ = ["BoxSearchResult", "choose_sample_size", "evaluate_sample", "explore_and_finish", "search_box"]

_FINISH_FRACTION = 0.12  # of the calls, kept for refining the best point
_MIN_FIRST_SAMPLE = 20  # points; fewer say little about the typical value
_MAX_RETURNED_MINIMA = 20  # the caller finishes only the first few
_MIN_SEPARATION = 1e-3  # of the box; descents that were cut short end about this far from their minimum


class BoxSearchResult(NamedTuple):
    """The result of a search.

    `points` are the best distinct ones, the lowest first, and `values` theirs. `calls` is the number of evaluations.
    `sample_values` has the values of the first, space-filling sample.
    """

    points: Points
    values: Values
    calls: int
    sample_values: Values


def search_box(
    values: Callable[[Points], Values],
    lower: Point,
    upper: Point,
    *,
    calls: int,
    seed: int | np.random.Generator,
    seconds: float | None = None,
    stop: Callable[[], bool] = lambda: False,
    starts: Points | None = None,
) -> BoxSearchResult:
    """Search for the lowest value of a function between the finite bounds `lower` and `upper`, without derivatives.

    The search ends when `calls` points are evaluated, `seconds` have passed, or `stop()` is true. The function `values`
    takes points as rows, in batches of varying size, and returns NaN where there is no value. The rows of `starts` join
    the first, space-filling sample.

    Return the best distinct points with their values, the number of calls, and the values of that first sample.
    """
    deadline = np.inf if seconds is None else time.perf_counter() + seconds

    objective = CubeObjective(values, lower, upper, calls, should_stop=lambda: stop() or time.perf_counter() > deadline)
    random = np.random.default_rng(seed)

    batches = draw_sample(objective, random, choose_sample_size(objective.dimension, calls))
    if starts is not None:
        first_batch = np.vstack([objective.from_box(starts), next(batches)])
        batches = itertools.chain([first_batch[:calls]], batches)
    with np.errstate(all="ignore"):
        sample = evaluate_sample(objective, batches)
        if objective.dimension > 0:  # otherwise the bounds fix every variable
            explore_and_finish(objective, random)

    candidates = [(objective.best_value, objective.best_point), *objective.local_minima]
    points, point_values = _select_distinct_minima(candidates)
    return BoxSearchResult(
        points=objective.to_box(points), values=point_values, calls=objective.calls, sample_values=sample
    )


def choose_sample_size(dimension: int, calls: int) -> int:
    """Choose the size of the first sample: ten points for each free variable, but at most a quarter of the budget."""
    if dimension == 0:
        return 1
    return min(max(_MIN_FIRST_SAMPLE, 10 * dimension), max(calls // 4, 1))


def evaluate_sample(objective: CubeObjective, batches: Iterable[Points]) -> Values:
    """Return the values of the first batch of a search, and of the later ones until it is stopped."""
    values: list[Values] = []
    with contextlib.suppress(BudgetSpent):
        for points in batches:
            values.append(objective(points))
    return np.concatenate(values)


def explore_and_finish(objective: CubeObjective, random: np.random.Generator, has_descended: bool = False) -> None:
    """Share most of the calls equally among the search methods, and spend the rest on refining the best point.

    `objective` keeps the best point. It raises `BudgetSpent` once its calls reach `objective.max_calls`, which ends
    each of the two endless loops. A descent from the best point comes first, unless the caller `has_descended`.
    """
    budget = objective.max_calls
    objective.max_calls = max(objective.calls, budget - int(_FINISH_FRACTION * budget))

    # Explore: always run the method that has used the fewest calls so far.
    calls_spent = [0] * len(EXPLORERS)
    episodes = [0] * len(EXPLORERS)
    with contextlib.suppress(BudgetSpent):
        if not has_descended:
            run_local_descent(objective, objective.best_point)
        while True:
            index = int(np.argmin(calls_spent))
            calls_before = objective.calls
            EXPLORERS[index](objective, random, episodes[index])
            calls_spent[index] += objective.calls - calls_before
            episodes[index] += 1

    # Refine: alternate between a gradient descent and a narrow CMA-ES.
    objective.max_calls = budget
    with contextlib.suppress(BudgetSpent):
        while True:
            run_local_descent(objective, objective.best_point)
            polish_by_cma_es(objective, random)


def _select_distinct_minima(minima: list[tuple[float, Point]]) -> tuple[Points, Values]:
    """Select the lowest of the pairs (value, point), leaving out each point that is close to a lower one."""
    (lowest_value, lowest_point), *others = sorted(minima, key=lambda minimum: minimum[0])
    values = [lowest_value]
    points = [lowest_point]
    for value, point in others:
        if len(points) == _MAX_RETURNED_MINIMA or value == np.inf:
            break
        if all(np.abs(point - other).max() > _MIN_SEPARATION for other in points):
            values.append(value)
            points.append(point)
    return np.array(points), np.array(values)
