"""Run the barrier method of `barrier.py` to the end: choose its start, restart it where that helps, and polish."""

import numpy as np

from ..loop import IterationMonitor
from ..problem.active_set import polish_by_newton, variable_sizes_of
from ..problem.problem import HostProblem
from .barrier import BarrierMethod
from .barrier_end import find_final_point

__all__ = ["barrier_on_host"]

_MAX_RESTARTS = 3  # with a new scaling, or from beside a point where the violation does not fall
_MAX_SCALING_ERROR = 1e4  # by how much the scaling may be off at the end; more costs digits that the tolerance needs
_RESTART_DISTANCE = 1e-2  # relative distance of a new start from a point where the violation does not fall


def barrier_on_host(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray:
    """Run the filter interior-point method from `x` or from a checkpoint, and return the constraints' multipliers.

    The `monitor` records the iterates and may end the run at its limits. The final point is left in `monitor.x`.
    """
    checkpoint = monitor.restart_state
    if checkpoint is None:
        run = BarrierMethod.start_at(problem, x, monitor, attempt=0)
        far_start = run.find_far_start()
        if far_start is not None:
            run = BarrierMethod.start_at(problem, far_start, monitor, attempt=0)
    else:
        run = BarrierMethod.resume(problem, checkpoint, monitor)

    while True:
        has_ended_infeasible = run.solve()
        final_x, multipliers = find_final_point(run)
        if monitor.has_ended:
            return multipliers

        attempt = int(run.controls.attempt)
        is_scaling_stale = np.any(run.slack_problem.scaling.sizes > _MAX_SCALING_ERROR * variable_sizes_of(final_x))
        if has_ended_infeasible and attempt == 0:
            # The point may be a maximum or a saddle of the violation, so the next attempt starts beside it.
            next_start = problem.draw_normal_point(final_x, _RESTART_DISTANCE * variable_sizes_of(final_x), seed=0)
        elif is_scaling_stale and attempt < _MAX_RESTARTS:
            next_start = final_x  # The next attempt scales the problem anew at this point.
        else:
            break
        run = BarrierMethod.start_at(problem, next_start, monitor, attempt=attempt + 1)

    # Newton's method on the active constraints gives the last digits.
    polished_x, polished_multipliers = polish_by_newton(problem, final_x, multipliers)
    value, stationarity, infeasibility = _compute_metrics(problem, polished_x, polished_multipliers)
    monitor(polished_x, value, stationarity, infeasibility, done=True)
    return polished_multipliers


def _compute_metrics(problem: HostProblem, x: np.ndarray, multipliers: np.ndarray) -> tuple[float, float, float]:
    """Value, stationarity and infeasibility at a point that may be on its bounds."""
    assert problem.constraints is not None
    value, gradient = problem.objective.first_order(x)
    gradient = gradient + multipliers @ problem.constraints.function.jacobian(x)
    is_held = ((x <= problem.lower) & ~(gradient < 0)) | ((x >= problem.upper) & ~(gradient > 0))
    return value, float(np.linalg.norm(gradient[~is_held])), float(np.linalg.norm(problem.constraints.excess(x)))
