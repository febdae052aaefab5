"""Quasi-Newton iterations that report to a monitor, for an exact gradient and for one by finite differences."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator

import numpy as np

from ...parts._quasi_newton import LimitedInverse, Point, QuasiNewton
from ..loop import IterationMonitor
from ..problem.active_set import variable_sizes_of
from ..problem.problem import HostProblem
from .step import Box

__all__ = ["iterate_quasi_newton", "run_bounded_lbfgs"]

_MAX_PAIRS = 25  # of steps and changes of the gradient; values cost so much that a long memory pays
_FORWARD_DIFFERENCE_STEP = 2.0**-26  # √ε, relative: it balances the errors of truncation and of rounding
_SHORT_STEP = 1e-6  # relative; forward differences resolve about 1e-8, and Newton's method does the rest
_MIN_DECREASE = 1e-10  # relative; below it, Newton's method takes over too
_STEPS_PER_VARIABLE = 10  # a Hessian by differences costs n gradients: after ten of these it is worth its price
_MIN_COUNTED_VARIABLES = 10  # a smaller problem gets as many iterations as one of this size


def iterate_quasi_newton(
    method: QuasiNewton, x: np.ndarray, monitor: IterationMonitor, step: Callable[[Point], Point | None] | None = None
) -> Iterator[tuple[Point, Point]]:
    """Take steps from `x`, or from the monitor's checkpoint, and yield the points before and after each.

    The steps end when the `monitor` ends the run, or when a line search fails. An initial point whose value or gradient
    is not finite is not reported. `step` replaces that of the `method`.
    """
    step = step or method.step

    def measure(point: Point) -> tuple[float, float]:
        free_gradient = np.where(method.is_free(point.x, point.gradient), point.gradient, 0)
        return point.value, float(np.linalg.norm(free_gradient))

    def export_state(point: Point) -> dict[str, np.ndarray | float]:
        return {"value": point.value, "gradient": point.gradient, **method.inverse.export_state()}

    checkpoint = monitor.restart_state
    monitor.restart_state = None  # A method that continues this run must not resume from it again.
    if checkpoint is None:
        current = Point(x, method.value(x), method.gradient(x))
        if not np.isfinite(measure(current)).all():
            return
        if not monitor.history_rows and monitor(x, *measure(current)):
            return
    else:
        current = Point(monitor.x, float(checkpoint["value"]), checkpoint["gradient"])
        method.inverse.restore_state(checkpoint)

    while accepted := step(current):
        has_ended = monitor(accepted.x, *measure(accepted))
        if has_ended:
            return
        yield current, accepted
        current = accepted
        monitor.mark_restart_point(functools.partial(export_state, current))


def run_bounded_lbfgs(problem: HostProblem, box: Box, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray:
    """Run L-BFGS on a function whose Hessian would need finite differences, until it stalls. Return its last point."""

    def rough_gradient(point: np.ndarray) -> np.ndarray:
        problem.objective.calls["gradient"] += 1
        return problem.objective.function.rough_jacobian(point, _FORWARD_DIFFERENCE_STEP)[0]

    # The errors of forward differences would spoil a curvature for each variable.
    inverse = LimitedInverse(_MAX_PAIRS, learns_units=False)
    method = QuasiNewton(problem.objective.value, rough_gradient, inverse, problem.clip_to_bounds, box.is_free)
    max_iterations = _iteration_limit(problem, x)
    for previous, current in iterate_quasi_newton(method, x, monitor):
        if _has_stalled(previous, current) or monitor.step >= max_iterations:
            break
    return monitor.x if monitor.history_rows else x


def _iteration_limit(problem: HostProblem, x: np.ndarray) -> float:
    """Return the number of iterations after which Newton's method takes over, or infinity if that is too costly."""
    is_hessian_affordable = problem.objective.function.has_matrices(x)
    return _STEPS_PER_VARIABLE * max(len(x), _MIN_COUNTED_VARIABLES) if is_hessian_affordable else np.inf


def _has_stalled(previous: Point, current: Point) -> bool:
    """Whether a step or its decrease is too small for forward differences to lead further."""
    lengths = np.minimum(variable_sizes_of(previous.x), np.abs(previous.x) + 1e-3)  # a variable at 0 has a small length
    is_short = np.all(np.abs(current.x - previous.x) <= _SHORT_STEP * lengths)
    return bool(is_short or previous.value - current.value <= _MIN_DECREASE * abs(previous.value))
