"""Collapses: the loss falls without bound in an ever narrower funnel, as when a Gaussian shrinks onto one data point.

No straight ray stays inside such a funnel, so the evidence is the way back toward the start. A variable *runs away* if

1. the last stretch of its way has gained about as much as the one before, so that the fall does not level off; and
2. that gain is lost when the other variables move very slightly, unlike the steady gain toward a kink.
"""

from collections.abc import Iterator

import numpy as np

from ..core.errors import join_first_names
from ..core.results.status import Ending
from .loop import FinalPoint, IterationMonitor
from .problem.active_set import variable_sizes_of
from .problem.problem import HostProblem
from .rounding import SUM_ERROR_IN_EPSILONS

__all__ = ["end_if_collapsed", "explain_failure_by_collapse"]

_MIN_GRADIENT_GROWTH = 100  # since the start; the walls of a funnel steepen far more, and other runs pay for no test
_CHECK_INTERVAL = 5  # steps, since each check costs a value
_STRETCH_FRACTION = 1 / 8  # of a variable's way; the last two stretches then lie inside the funnel
_MAX_GAIN_RATIO = 2  # between these stretches; toward a quadratic minimum it is 3
_MAX_CANDIDATES = 8  # of the growing variables, and as many of the shrinking ones; each costs up to five values
_MAX_NAMES_SHOWN = 4


def end_if_collapsed(monitor: IterationMonitor) -> bool:
    """End a run as diverged if it is in a funnel as narrow as rounding errors. Return whether it was ended.

    The test costs evaluations. So it runs only every few steps, and only once the gradient has grown far beyond its
    initial norm, as it does on the walls of a funnel.
    """
    if monitor.step % _CHECK_INTERVAL != 0:
        return False

    _, first_gradient_norm, *_ = monitor.history_rows[0]
    recent_gradient_norm = max(float(norm) for _, norm, *_ in monitor.history_rows[-_CHECK_INTERVAL:])
    if recent_gradient_norm > _MIN_GRADIENT_GROWTH * float(first_gradient_norm):
        monitor.phases.descent.has_steepened = True
    if not monitor.phases.descent.has_steepened:
        return False

    problem = monitor.problem
    relative_width = SUM_ERROR_IN_EPSILONS * problem.machine_epsilon
    reason = _describe_collapse(problem, monitor.start, monitor.x, monitor.first_value, relative_width)
    if reason:
        monitor.termination = Ending.DIVERGED
        monitor.final_point = FinalPoint(monitor.x, monitor.history_rows[-1], reason)
    return bool(reason)


def explain_failure_by_collapse(problem: HostProblem, start: np.ndarray, x: np.ndarray, first_value: float) -> str:
    """Return the reason why a run from `start` has failed at `x` if that is a collapse, and else an empty string."""
    width = problem.machine_epsilon ** (1 / 3)  # Central differences cannot enter a narrower funnel.
    return _describe_collapse(problem, start, x, first_value, width)


@np.errstate(all="ignore")
def _describe_collapse(problem: HostProblem, start: np.ndarray, x: np.ndarray, first_value: float, width: float) -> str:
    """Return a message if the run from `start` to `x` has ended in a collapse, and otherwise an empty string.

    In a collapse, a perturbation of `x` by the relative amount `width` leaves the funnel and raises the loss. Also, at
    least one variable *runs away*: its movement still lowers the loss steadily, but only inside the funnel. A change of
    the loss counts if it exceeds a small fraction of the whole decrease from `first_value`.
    """
    if problem.must_stay_feasible or not np.isfinite(x).all():
        return ""
    objective = problem.objective
    value = objective.uncounted_value(x)
    min_gain = problem.tolerance * (first_value - value)
    if not 0 < min_gain < np.inf:
        return ""

    # Perturb each variable in proportion to its magnitude, or to its typical size if it has hardly moved.
    sizes = variable_sizes_of(start)
    has_moved = np.abs(x - start) > width * sizes
    lengths = np.where(has_moved, np.maximum(np.abs(x), np.abs(start)), sizes)
    perturbed_x = problem.clip_to_bounds(x + width * lengths)
    if objective.value(perturbed_x) - value <= min_gain:
        return ""

    names = []
    for index, path in _list_candidate_paths(start, x, objective.gradient(x), min_gain):
        if _runs_away(problem, x, perturbed_x, index, path, min_gain):
            names.append(problem.names[index])
    if not names:
        return ""
    return (
        f"the loss has no finite minimum that {problem.dtype} resolves, but keeps falling with "
        f"{join_first_names(names, _MAX_NAMES_SHOWN)} running away, as when a component of a mixture collapses onto "
        "one point: bound these variables away from that limit, or add a penalty"
    )


def _list_candidate_paths(
    start: np.ndarray, x: np.ndarray, gradient: np.ndarray, min_gain: float
) -> Iterator[tuple[int, np.ndarray]]:
    """Yield the variables that have grown or shrunk most, each with the three ends of its last two stretches.

    A growing variable, such as the logarithm of a scale, has stretches of equal length. A shrinking one, such as the
    scale itself, has stretches of equal ratio.
    """
    fractions_back = _STRETCH_FRACTION * np.array([2, 1, 0])
    is_settled = np.abs(gradient * x) <= min_gain

    def select_largest(ratios: np.ndarray) -> list[int]:
        indices = np.flatnonzero((ratios > 1) & np.isfinite(ratios) & ~is_settled)
        return indices[np.argsort(-ratios[indices])][:_MAX_CANDIDATES].tolist()

    for index in select_largest(np.abs(x) / variable_sizes_of(start)):
        yield index, x[index] + (start[index] - x[index]) * fractions_back
    for index in select_largest(start / x):
        yield index, x[index] * (start[index] / x[index]) ** fractions_back


def _runs_away(
    problem: HostProblem, x: np.ndarray, perturbed_x: np.ndarray, index: int, path: np.ndarray, min_gain: float
) -> bool:
    """Return whether the variable `index` lowers the loss steadily inside the funnel, but not outside of it.

    `path` holds three successive positions of that variable, and ends at `x[index]`. A *gain* is the decrease of the
    loss from one position to the next. The gains are measured with the other variables at `x`, which is inside the
    funnel, and at `perturbed_x`, which is just outside.
    """
    if x[index] in (problem.lower[index], problem.upper[index]):
        return False

    def measure_gains(base_point: np.ndarray, positions: np.ndarray) -> np.ndarray:
        points = (np.where(np.arange(len(x)) == index, position, base_point) for position in positions)
        return -np.diff([problem.objective.value(point) for point in points])

    earlier_gain, last_gain = measure_gains(x, path)
    is_steady = last_gain > min_gain and 1 / _MAX_GAIN_RATIO <= earlier_gain / last_gain <= _MAX_GAIN_RATIO
    if not is_steady:
        return False
    (perturbed_gain,) = measure_gains(perturbed_x, path[1:])
    return not perturbed_gain > min_gain
