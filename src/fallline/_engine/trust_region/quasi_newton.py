"""Quasi-Newton iterations that report to a monitor, for an exact gradient and for one by finite differences."""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterator

import numpy as np

from ...parts._quasi_newton import DenseInverse, LimitedInverse, Point, QuasiNewton
from ..loop import IterationMonitor
from ..plan import keeps_dense_inverse
from ..problem.problem import HostProblem
from ..rounding import vanishing_level
from ..settling import recent_decrease, value_scale
from .step import Box

__all__ = ["descend_by_differences", "iterate_quasi_newton"]

_MAX_PAIRS = 25  # of steps and changes of the gradient; values cost so much that a long memory pays
_FORWARD_DIFFERENCE_STEP = 2.0**-26  # √ε, relative: it balances the errors of truncation and of rounding
_WINDOW = 5  # steps; a single one may gain nothing, far from a minimum
_MIN_DECREASE = 1e-9  # relative, in that window: a thousandth of what a certificate neglects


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


def descend_by_differences(problem: HostProblem, box: Box, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray:
    """Take quasi-Newton steps on a function whose Hessian would need finite differences. Return the last point.

    Forward differences serve until they lead no further. If central ones then still promise a decrease, they take over.
    """
    objective = problem.objective
    state = monitor.phases.descent

    def compute_gradient(point: np.ndarray) -> np.ndarray:
        if state.has_central_differences:
            return objective.gradient(point)
        return objective.rough_gradient(point, _FORWARD_DIFFERENCE_STEP)

    # The errors of forward differences would spoil a curvature for each variable.
    is_dense = keeps_dense_inverse(problem)
    inverse = DenseInverse() if is_dense else LimitedInverse(_MAX_PAIRS, learns_units=False)
    monitor.name_algorithm("self-scaling-bfgs" if is_dense else "l-bfgs")
    method = QuasiNewton(objective.value, compute_gradient, inverse, problem.clip_to_bounds, box.is_free)

    while True:
        for _ in iterate_quasi_newton(method, x, monitor):
            values = [float(value) for value, *_ in monitor.history_rows[-1 - _WINDOW :]]
            if recent_decrease(values, _WINDOW) <= _negligible_decrease(monitor):
                break
        x = monitor.x if monitor.history_rows else x
        may_refine = objective.function.has_differenced_jacobian and not state.has_central_differences
        if monitor.has_ended or inverse.is_empty or not may_refine:
            return x

        # Newton's method would need this gradient too.
        state.has_central_differences = True
        gradient = box.projected_gradient(x, objective.gradient(x))
        if not gradient @ inverse.multiply(gradient) > _negligible_decrease(monitor):
            return x


def _negligible_decrease(monitor: IterationMonitor) -> float:
    """Return the decrease that ends the descent. It has a floor, since a value may converge to 0 for ever."""
    floor = vanishing_level(monitor.first_value, monitor.problem.machine_epsilon)
    return max(_MIN_DECREASE * value_scale([monitor.first_value, float(monitor.metrics["value"])]), floor)
