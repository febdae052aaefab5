"""Quasi-Newton iterations that report to a monitor, for an exact gradient and for one by finite differences."""

import functools
from collections.abc import Callable, Iterator

import numpy as np

from ...parts._quasi_newton import DenseInverse, LimitedInverse, Point, QuasiNewton
from ...parts.trust_region import truncated_step
from ..loop import IterationMonitor
from ..plan import keeps_dense_inverse
from ..problem.active_set import variable_sizes_of
from ..problem.differences import Numerical
from ..problem.problem import HostProblem
from ..rounding import MIN_RESOLVED_STEP, vanishing_level
from ..settling import recent_decrease, value_scale
from .step import Box

__all__ = ["descend_by_differences", "iterate_quasi_newton"]

_MAX_PAIRS = 25  # of steps and changes of the gradient; values cost so much that a long memory pays
_FORWARD_DIFFERENCE_STEP = 2.0**-26  # √ε, relative: it balances the errors of truncation and of rounding
_WINDOW = 5  # steps; a single one may gain nothing, far from a minimum
_MIN_DECREASE = 1e-9  # relative, in that window: a thousandth of what a certificate neglects

_MIN_PRODUCTS = 20  # A short descent may have overlooked a direction of little curvature.
_MIN_VARIABLES_PER_PRODUCT = 2  # With fewer, the whole Hessian is hardly dearer.
_CG_TOLERANCE = 1e-3  # about the error of one-sided second differences
_MAX_FINISHING_GAIN = 10  # negligible decreases; more show that the descent has stalled, and not converged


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
        if not inverse.is_empty:
            _finish_within_budget(problem, box, monitor)
        x = monitor.x if monitor.history_rows else x
        may_refine = objective.function.has_differenced_jacobian and not state.has_central_differences
        if monitor.has_ended or inverse.is_empty or not may_refine:
            return x

        # Newton's method would need this gradient too.
        state.has_central_differences = True
        gradient = box.projected_gradient(x, objective.gradient(x))
        if not gradient @ inverse.multiply(gradient) > _negligible_decrease(monitor):
            return x


def _finish_within_budget(problem: HostProblem, box: Box, monitor: IterationMonitor) -> None:
    """Where a Hessian would cost more than the descent, take Newton's steps by as many rough products as it had steps.

    End the run if a step gains hardly anything, or is too short to matter. Otherwise costlier methods must follow.
    """
    objective = problem.objective
    products_left = max(monitor.step, _MIN_PRODUCTS)
    if not objective.function.has_differenced_jacobian or len(monitor.x) <= _MIN_VARIABLES_PER_PRODUCT * products_left:
        return
    while products_left > 0 and not monitor.has_ended:
        x = monitor.x
        value = objective.value(x)
        max_gain = _MAX_FINISHING_GAIN * _negligible_decrease(monitor)
        step, gain, num_products = _rough_newton_step(problem, box, x, max_gain, products_left)
        products_left -= max(num_products, 1)
        is_short = np.all(np.abs(step) <= MIN_RESOLVED_STEP * np.minimum(np.abs(x), 1))
        has_converged = gain <= max_gain or (is_short and gain < np.inf)

        trial = problem.clip_to_bounds(x + step)
        is_lower = objective.value(trial) < value
        if not (is_lower or has_converged):
            return
        x = trial if is_lower else x
        value, gradient = objective.first_order(x)
        monitor(x, value, np.linalg.norm(box.projected_gradient(x, gradient)), done=has_converged)


def _rough_newton_step(
    problem: HostProblem, box: Box, x: np.ndarray, negligible_gain: float, max_products: int
) -> tuple[np.ndarray, float, int]:
    """Return a step by conjugate gradients, its gain, and the number of products, each of which takes n values.

    The gain is infinite if the model has no minimum nearby.
    """
    objective = problem.objective
    assert isinstance(objective.function, Numerical)
    gradient = objective.gradient(x)
    steps = objective.function.difference_steps
    divisors = np.where(steps > 0, steps, np.inf)
    center = np.clip(x, problem.lower + steps, problem.upper - 2 * steps)

    def slopes_at(point: np.ndarray, sign: float = 1) -> np.ndarray:
        return objective.rough_gradient(point, sign * steps / variable_sizes_of(point))

    # In these units the Hessian has a unit diagonal, and no variable moves by more than its size within `min_radius`.
    slopes = slopes_at(center)
    curvatures = np.abs(slopes - slopes_at(center, -1)) / divisors
    min_radius = np.sqrt(negligible_gain) / _CG_TOLERANCE
    units = box.is_free(x, gradient) * np.minimum(curvatures**-0.5, variable_sizes_of(x) / min_radius)
    scaled_gradient = units * box.projected_gradient(x, gradient)
    radius = max(min_radius, np.linalg.norm(scaled_gradient) / _CG_TOLERANCE)

    def product(v: np.ndarray) -> np.ndarray:
        inverse_length = np.max(np.abs(units * v) / divisors)
        return units * (slopes_at(center + units * v / inverse_length) - slopes) * inverse_length

    step, gain, on_boundary, count = truncated_step(product, scaled_gradient, radius, _CG_TOLERANCE, max_products)  # pyright: ignore[reportArgumentType]
    return units * np.asarray(step), np.inf if on_boundary else float(gain), int(count)


def _negligible_decrease(monitor: IterationMonitor) -> float:
    """Return the decrease that ends the descent. It has a floor, since a value may converge to 0 for ever."""
    floor = vanishing_level(monitor.first_value, monitor.problem.machine_epsilon)
    return max(_MIN_DECREASE * value_scale([monitor.first_value, float(monitor.metrics["value"])]), floor)
