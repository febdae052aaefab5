"""Whether an answer in float64 holds for the user's own function, after its point is rounded to float32."""

from __future__ import annotations

from collections.abc import Callable

import jax
import numpy as np

from ...core.results.status import Ending
from ...core.running._job import current_stop_reason
from ..certificate.rule import default_tolerance, is_step_short
from ..problem.interacting_rows import join_like
from ..problem.problem import HostProblem
from .answer import Answer, RoundedPoint

__all__ = ["choose_after_rounding", "name_precision_if_doubtful"]

_EPSILON = float(np.finfo(np.float32).eps)
_TOLERANCE = default_tolerance(_EPSILON)
_CANCELLATION_IN_EPSILONS = 10  # of the run's whole decrease, which is the size of the terms that may cancel in a value

# Columns that are collinear but for their rounding let float64 fit those errors. That gains about 1/n for n rows.
_MAX_SPURIOUS_GAIN = 0.05

_RETREAT_FRACTIONS = 0.9 ** np.arange(20)  # A logarithm becomes noisy at less than half of its limit in float64.
_MAX_EDGE_ERROR = 10 * _EPSILON**0.5  # Noise of ε·x balances a remainder of 1/x at about √ε.

_ADVICE = "start from float64, or center and scale the data"
_UNFINISHED = (Ending.INTERRUPTED, Ending.BUDGET, Ending.STEP_LIMIT)


def name_precision_if_doubtful(answer: Answer) -> Answer:
    """Add a warning to a finished answer in float32 that has no proof of a minimum."""
    best = answer.best
    if best.termination in _UNFINISHED or best.certificate is None or best.passes_tests_of_minimum:
        return answer
    precision = answer.solver.problem.dtype
    return answer.with_warnings(f"the point was judged in {precision}, which may hide a lower value; {_ADVICE}")


@np.errstate(all="ignore")
def choose_after_rounding(problem: HostProblem, wide: Answer, solve_in_float32: Callable[[], Answer]) -> Answer:
    """Return the `wide` answer if the user's own `problem` confirms it, and else compare it with one in float32."""
    run = wide.best.run
    problem = join_like(problem, wide.solver.problem)
    point = _round_point(problem, wide)
    value = point.value
    rounded = wide._replace(rounded=point)
    is_unfinished = wide.best.termination in _UNFINISHED and np.isfinite(value)
    is_feasible = _stays_feasible(problem, wide, point.x)
    if current_stop_reason() or is_unfinished or (is_feasible and _agree(value, run.value, run.first_value)):
        return rounded

    # A run in float32 would end in the noise that keeps the point from its limit.
    if wide.best.edge and is_feasible and abs(value - run.value) <= _MAX_EDGE_ERROR * abs(run.value):
        return rounded.with_warnings(f"float32 cannot compute the loss any nearer to its limit, {run.value:.6g}")

    narrow = name_precision_if_doubtful(solve_in_float32())
    if narrow.best.termination in _UNFINISHED or not _is_clearly_lower(wide, narrow):
        return narrow
    reason = f"float64 reaches the value {run.value:.6g}, at a point where float32 gives {value:.6g}; {_ADVICE}"
    return (rounded if is_feasible and value < narrow.best.run.value else narrow).without_success(reason)


def _round_point(problem: HostProblem, wide: Answer) -> RoundedPoint:
    """Round the answer's point. At the edge of a range, retreat from where float32 overflows or is mostly noise."""
    run, edge = wide.best.run, wide.best.edge

    def round_at(x: np.ndarray) -> RoundedPoint:
        rounded_x = problem.clip_to_bounds(x)
        return RoundedPoint(rounded_x, problem.objective.plain_value(rounded_x))

    def measure_error(point: RoundedPoint) -> float:
        with jax.enable_x64(True):
            values = np.array([point.value, wide.solver.problem.objective.value(point.x)])
        return float(np.nan_to_num(np.abs(values - run.value).max(), nan=np.inf))

    point = round_at(run.x)
    if edge is None or _agree(point.value, run.value, run.first_value):
        return point
    retreats = (np.where(edge.signs != 0, fraction * edge.near_x, run.x) for fraction in _RETREAT_FRACTIONS)
    return min(map(round_at, retreats), key=measure_error)


def _agree(value: float, wide_value: float, first_value: float) -> bool:
    """Return whether a value in float32 equals one in float64, up to the errors of the former."""
    cancellation = _CANCELLATION_IN_EPSILONS * _EPSILON * abs(first_value - wide_value)
    return bool(np.isfinite(wide_value) and abs(value - wide_value) <= _TOLERANCE * abs(wide_value) + cancellation)


def _stays_feasible(problem: HostProblem, wide: Answer, rounded_x: np.ndarray) -> bool:
    """Return whether the user's constraints at the rounded point are violated by little more than the widened ones."""
    constraints, wide_constraints = problem.constraints, wide.solver.problem.constraints
    if constraints is None or wide_constraints is None:
        return True
    x = wide.best.run.x
    violations = np.abs(constraints.excess(rounded_x))
    with jax.enable_x64(True):
        added_violations = violations - np.abs(wide_constraints.excess(x))
        if wide.best.certificate is None or np.all(added_violations <= 0):  # Only a certificate leaves a Jacobian.
            return bool(np.isfinite(violations).all())
        terms = abs(wide_constraints.function.jacobian(x)) @ np.maximum(np.abs(x), 1)
        terms = terms + np.abs(wide_constraints.function.values(x))
    return bool(np.all(added_violations <= _CANCELLATION_IN_EPSILONS * _EPSILON * terms))


def _is_clearly_lower(wide: Answer, narrow: Answer) -> bool:
    """Return whether float64 has converged at a point that is much lower than the end of the run in float32."""
    problem, wide_run, narrow_run = wide.solver.problem, wide.best.run, narrow.best.run

    # A run that starts beside an exact fit has no decrease by which to measure the rounding of its value.
    has_hardly_moved = is_step_short(wide_run.x - problem.flat_start, wide_run.x, _TOLERANCE)
    if wide.best.termination is not Ending.CONVERGED or has_hardly_moved:
        return False
    with jax.enable_x64(True):
        first_value, value = map(problem.objective.value, (problem.flat_start, narrow_run.x))
    is_same_function = _agree(narrow_run.first_value, first_value, wide_run.value)
    scale = min(abs(value), abs(first_value - wide_run.value))
    is_lower = min(value, narrow_run.value) - wide_run.value > _MAX_SPURIOUS_GAIN * scale
    return is_same_function and is_lower and not _agree(narrow_run.value, wide_run.value, first_value)
