"""The default solver from several initial points: a short run from each, and the distinct ends are finished."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from .._deprecated import serve_old_names
from .._global.explorers import latin_hypercube
from ..core.arrays import inputs, trees
from ..core.errors import InputError, check_count
from ..core.objectives.trial_errors import evaluate_trial
from ..core.results.certificate import Certificate
from ..core.results.status import Ending
from ..core.running._host_loop import HostLoop, ProgressView
from ..core.running.sweep import sweep
from .problem.problem import HostProblem
from .solver import MIN_RELATIVE_DECREASE, SHORT_RUN_STEPS, DefaultSolver, Solved

__all__ = ["MAX_MINIMA", "draw_starts", "flatten_starts", "list_minima", "solve_from_starts"]

MAX_MINIMA = 10  # that are finished and certified
_SAME_POINT_TOLERANCE = 1e-4  # how close, in every coordinate, two points are that count as one
_FAR_ORIGIN_RATIO = 100.0  # a coordinate that is so many times larger than the range of the starts has a far origin
_MIN_STARTS_FOR_SWEEP = 500  # starts from which one compiled sweep is quicker than a run for each
_MIN_VIOLATION = 1e-6  # that counts as infeasible: the tolerance of a certificate


class _Endpoints(NamedTuple):
    """The last points of the short runs as rows, their values, and a mask of the infeasible ones."""

    points: np.ndarray
    values: np.ndarray
    is_infeasible: np.ndarray


def solve_from_starts(solver: DefaultSolver, starts: np.ndarray) -> tuple[Solved, tuple[Certificate, ...]]:
    """Minimize from each row of `starts`, and return the best solution and the certificates of the distinct minima.

    Each start gets a short run. The best distinct endpoints then get a full run with a certificate. The best solution
    is the lowest feasible one, or the lowest infeasible one if no solution is feasible.
    """
    is_same_point = _make_point_comparison(starts)

    # Many short runs are quicker as one compiled sweep.
    endpoints = None
    if len(starts) >= _MIN_STARTS_FOR_SWEEP:
        # An error at one trial point ends the whole sweep.
        endpoints = evaluate_trial(lambda: _explore_in_one_sweep(solver, starts), lambda: None, is_start=lambda: False)
    if endpoints is None:
        endpoints = _explore_one_by_one(solver, starts)

    solutions = _finish_distinct_endpoints(solver, endpoints, is_same_point)
    if not solutions:
        solutions = [solver.solve(starts[0])]
    solutions.sort(key=lambda solved: (solved.termination is Ending.INFEASIBLE, solved.run.value))
    minima = list_minima(solutions, is_same_point)

    lowest = solutions[0]
    max_tied_value = lowest.run.value + MIN_RELATIVE_DECREASE * abs(lowest.run.value)
    for solved in solutions:
        if solved.termination is Ending.CONVERGED and solved.run.value <= max_tied_value:
            return solved, minima
    return lowest, minima


def _make_point_comparison(starts: np.ndarray) -> Callable[[np.ndarray, np.ndarray], bool]:
    """Return a function that tests whether two points are equal within a relative tolerance.

    The tolerance is relative to each variable's magnitude. If the rows of `starts` lie close together far from the
    origin, the tolerance is relative to a multiple of their range instead.
    """
    magnitudes = np.max(np.abs(starts), axis=0)
    ranges = np.ptp(starts, axis=0)
    has_far_origin = (ranges > 0) & (magnitudes > _FAR_ORIGIN_RATIO * ranges)

    def is_same_point(point: np.ndarray, other: np.ndarray) -> bool:
        usual_scales = np.maximum(np.abs(point), np.where(magnitudes > 0, magnitudes, 1))
        scales = np.where(has_far_origin, _FAR_ORIGIN_RATIO * ranges, usual_scales)
        return not np.any(np.abs(point - other) > _SAME_POINT_TOLERANCE * scales)

    return is_same_point


def _finish_distinct_endpoints(
    solver: DefaultSolver, endpoints: _Endpoints, is_same_point: Callable[[np.ndarray, np.ndarray], bool]
) -> list[Solved]:
    """Run the full solver from the best distinct endpoints of the short runs, the feasible ones first."""
    points, values, is_infeasible = endpoints
    solutions: dict[int, Solved] = {}
    for index in np.lexsort((values, is_infeasible)).tolist():
        if len(solutions) == MAX_MINIMA or not np.isfinite(values[index]):
            continue
        repeats_point = any(is_same_point(points[index], points[other]) for other in solutions)
        repeats_flat_minimum = any(
            solved.is_flat_minimum_with_value(float(values[index])) for solved in solutions.values()
        )
        if not (repeats_point or repeats_flat_minimum):
            solutions[index] = solver.solve(points[index])
    return list(solutions.values())


def list_minima(
    solutions: Iterable[Solved], is_same_point: Callable[[np.ndarray, np.ndarray], bool]
) -> tuple[Certificate, ...]:
    """Return the certificates of the distinct minima among the solutions, in order, and at most `MAX_MINIMA` of them.

    A flat minimum is not isolated: it may lie in a valley of equally good points. So a later solution that has the
    value of a flat minimum counts as the same minimum, even at another point.
    """

    def repeats(candidate: Solved, known: Solved) -> bool:
        is_in_same_valley = known.is_flat_minimum_with_value(candidate.run.value)
        return is_in_same_valley or is_same_point(candidate.run.x, known.run.x)

    minima: list[Solved] = []
    for candidate in solutions:
        is_minimum = candidate.is_flat_minimum or candidate.passes_tests_of_minimum
        if is_minimum and not any(repeats(candidate, known) for known in minima):
            minima.append(candidate)
    return tuple(minimum.certificate for minimum in minima[:MAX_MINIMA] if minimum.certificate is not None)


def draw_starts(problem: HostProblem, count: int, seed: int) -> np.ndarray:
    """Return the problem's initial point and `count` random ones, as flat rows.

    A variable with two bounds is drawn between them, from a Latin hypercube. Any other is drawn around its initial
    value, and reflected at a bound that it crosses.
    """
    check_count("starts", count, 1)

    x0 = problem.flattener.flatten(problem.template).astype(np.float64)
    random = np.random.default_rng(seed)
    lower = problem.lower
    upper = problem.upper

    # Each start has its own standard deviation, from 10^−0.5 ≈ 0.3 to 10^1 times the size of each variable.
    sizes = np.where(x0 == 0, 1, np.abs(x0))
    spread_factors = 10 ** random.uniform(-0.5, 1, (count, 1))
    normal_draws = x0 + spread_factors * sizes * random.standard_normal((count, len(x0)))
    fractions = latin_hypercube(random, count, len(x0))

    with np.errstate(invalid="ignore"):  # Bounds may be infinite.
        reflected_at_upper = np.where(normal_draws > upper, 2 * upper - normal_draws, normal_draws)
        reflected_draws = np.where(normal_draws < lower, 2 * lower - normal_draws, reflected_at_upper)
        box_draws = (1 - fractions) * lower + fractions * upper

    # An infinite bound makes the draw between the bounds infinite or NaN.
    has_two_bounds = np.isfinite(box_draws)
    return np.vstack([x0, np.where(has_two_bounds, box_draws, reflected_draws)])


def flatten_starts(point: PyTree, starts: PyTree) -> np.ndarray:
    """Return the initial `point` and the user's `starts`, a pytree with a leading axis, as flat rows."""
    try:
        batch, _ = inputs.split_parameters(inputs.integers_to_floats(starts))
    except InputError as error:
        raise InputError(
            "starts", got=trees.describe_array(starts), expected="floating arrays in a pytree like x0"
        ) from error
    shapes = [np.shape(leaf) for leaf in jax.tree.leaves(batch)]
    expected = [np.shape(leaf) for leaf in jax.tree.leaves(point)]

    first_shape = shapes[0] if shapes else ()
    count = first_shape[0] if first_shape else 0
    if not count or shapes != [(count, *shape) for shape in expected]:
        raise InputError(
            "starts", got=f"shapes {shapes}", expected=f"one more leading axis than x0, of shapes {expected}"
        )
    return np.vstack([trees.flatten(point), jax.vmap(trees.flatten)(batch)]).astype(np.float64)


def _explore_one_by_one(solver: DefaultSolver, starts: np.ndarray) -> _Endpoints:
    """Make a short run without a certificate from each row of `starts` in turn, and return where they end.

    After an interruption, only the endpoints so far are returned, of which there is at least one.
    """
    quiet_solver = DefaultSolver(solver.problem)  # without the user's options, callback and progress bar
    runs = []

    def run_next() -> None:
        """Run from the first start that has no run yet."""
        runs.append(quiet_solver.run_algorithm(starts[len(runs)], min(solver.steps, SHORT_RUN_STEPS)))

    with HostLoop(
        "starts", len(starts), lambda: ProgressView(len(runs)), display_options={"progress": solver.options.progress}
    ) as loop:
        # The first run is outside of `loop.run`, so that there is at least one result.
        run_next()
        loop.run(run_next, lambda: len(runs) < len(starts))

    # Short runs may all end slightly infeasible. So a run counts as infeasible only if its violation exceeds both a
    # fixed floor and 10 times the smallest violation. The negated comparison also counts NaN as infeasible.
    violations = np.array([run.measures.get("infeasibility", 0.0) for run in runs])
    max_violation = max(_MIN_VIOLATION, 10 * np.nanmin(violations, initial=np.inf))
    return _Endpoints(
        points=np.array([run.x for run in runs]),
        values=np.array([run.value for run in runs]),
        is_infeasible=~(violations <= max_violation),
    )


def _explore_in_one_sweep(solver: DefaultSolver, starts: np.ndarray) -> _Endpoints | None:
    """Make a short run from each row of `starts` in one compiled sweep, and return where they end.

    Return None if JAX cannot trace the problem. The calls of all runs are added to the problem's count.
    """
    problem = solver.problem
    compiled_solver = solver.to_compiled_solver(solver.steps)
    if compiled_solver is None:
        return None

    # `sweep` makes one run for each seed, and asks a function of a random key for each initial point. Here the points
    # are given, so the keys are ignored and the seeds only count the runs.
    remaining_starts = iter(starts)

    def next_start(_key: object) -> object:
        """Return the next start, clipped to the bounds and converted to a pytree."""
        clipped_start = problem.clip_to_bounds(next(remaining_starts))
        return problem.tree(clipped_start)

    traceable_problem = compiled_solver.prepared.problem
    dummy_seeds = range(len(starts))
    runs = sweep(
        traceable_problem,
        next_start,
        compiled_solver.method,
        dummy_seeds,
        steps=min(solver.steps, SHORT_RUN_STEPS),
        record=(),
        progress=solver.options.progress,
    )

    calls_per_run = runs.calls.counts
    total_calls = {name: int(np.sum(np.asarray(counts))) for name, counts in calls_per_run.items()}
    problem.objective.calls.update(total_calls)  # `Counter.update` adds to the counts.

    return _Endpoints(
        points=np.asarray(jax.vmap(trees.flatten)(runs.x), np.float64),
        values=np.asarray(runs.value, np.float64),
        is_infeasible=~np.asarray(runs.state.is_feasible) if problem.constraints else np.zeros(len(starts), bool),
    )


serve_old_names(__name__)
