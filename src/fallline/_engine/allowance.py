"""The one budget of the stages after a descent: its restarts, its search across kinks, and its retreat from noise."""

import numpy as np

from .account import count_work
from .loop import HostMethod, IterationMonitor, Run
from .problem.problem import HostProblem
from .settling import value_scale

__all__ = ["choose_max_work", "limit_work"]

_MIN_COUNTED_STEPS = 90  # for three short restarts; a descent that began at a saddle or on a kink has taken hardly any
_NOTICEABLE_CHANGE = 1e-8  # relative: a hundredth of what a certificate neglects
_STEEP_FALL = 1e-6  # ratio of two values; rounding errors around a minimum of 0 scatter far less


def choose_max_work(problem: HostProblem, run: Run) -> float:
    """Return the work at which the stages after the certificate of a `run` have cost as much as all before them."""
    work = count_work(problem)
    return work + work * max(1, _MIN_COUNTED_STEPS / max(run.steps, 1))


def limit_work(method: HostMethod, max_work: float, previous_run: Run, *, is_tentative: bool) -> HostMethod:
    """Return a method that ends beyond `max_work`, unless the second half of its run has changed the value noticeably.

    For a run that `is_tentative`, only values below that of the `previous_run` count. For another, a steep fall
    toward 0 counts too, however small the values are, since a minimum may lie at its end.
    """
    max_value = previous_run.value if is_tentative else np.inf
    min_change = _NOTICEABLE_CHANGE * abs(value_scale([previous_run.first_value, previous_run.value]))

    def run(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray | None:
        def is_spent() -> bool:
            if count_work(problem) <= max_work:
                return False
            recent_values = [min(float(value), max_value) for value, *_ in monitor.history_rows[monitor.step // 2 :]]
            falls_steeply = not is_tentative and abs(recent_values[-1]) < _STEEP_FALL * abs(recent_values[0])
            return bool(np.ptp(recent_values) <= min_change) and not falls_steeply

        with monitor.handing_over_if(is_spent):
            return method(problem, x, monitor)

    return run
