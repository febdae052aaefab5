"""`End`: where a descent of the search has stopped, and whether that point may be taken for a minimum."""

import enum
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ...core.results.status import Ending
from ..collapse import explain_failure_by_collapse
from ..loop import Run, metric_names_of
from ..named_arrays import NamedArrays, extract_section, join_sections
from ..problem.active_set import variable_sizes_of
from ..problem.problem import HostProblem
from ..solved import Solved
from ..trust_region.step import Box

__all__ = [
    "End",
    "EndKind",
    "end_of_run",
    "end_of_solution",
    "STOPPED",
    "export_ends",
    "free_gradient",
    "reject_if_unbounded",
    "restore_ends",
    "value_tolerance",
]

STOPPED = (Ending.BUDGET, Ending.INTERRUPTED)  # the endings of a run that end the whole call

_SAME_VALUE_FRACTION = 3e-6  # three times a certificate's tolerance, since the descents of a search stop earlier
_VALUE_ERROR_IN_EPSILONS = 20  # of a long sum
_MAX_STEEPENING = 3  # of the gradient along a descent; toward a minimum it flattens
_PROBE_FRACTIONS = (1e-4, 1e-3, 1e-2)  # of the way back to the start; float32 resolves no shorter one
_KINK_RATIO_RANGE = (2, 30)  # of the rises there: 10 at a kink, 3 at a cusp, and 100 or 1 in a funnel
_MIN_ESCAPE = 1e6  # times its initial size, from which a variable that still has a slope counts as running away


class EndKind(enum.IntEnum):
    """How a descent has ended. Checkpoints store these numbers."""

    SETTLED = 1
    UNFINISHED = 2  # It has given up, or run out of steps.
    INFEASIBLE = 3
    DIVERGED = 4  # This includes a collapse.


class End(NamedTuple):
    """The last point `x` of a descent from `start`. Its `metrics` begin with the value."""

    x: np.ndarray
    metrics: np.ndarray
    kind: EndKind
    start: np.ndarray
    first_value: float

    @property
    def value(self) -> float:
        """The objective at `x`."""
        return float(self.metrics[0])

    @property
    def is_valid(self) -> bool:
        """Whether the point may lead a chain, or be the answer of a stopped search."""
        return self.kind in (EndKind.SETTLED, EndKind.UNFINISHED)

    @property
    def rank(self) -> tuple[bool, float]:
        """The key by which ends are sorted, the best first."""
        return not self.is_valid, self.value


def export_ends(ends: Sequence[End]) -> NamedArrays:
    """Return the arrays that a checkpoint stores for some ends."""
    return join_sections({str(index): end._asdict() for index, end in enumerate(ends)})


def restore_ends(state: NamedArrays) -> list[End]:
    """Return the ends that `export_ends` has stored."""
    ends: list[End] = []
    while arrays := extract_section(state, str(len(ends))):
        kind = EndKind(int(arrays["kind"]))
        ends.append(End(arrays["x"], arrays["metrics"], kind, arrays["start"], float(arrays["first_value"])))
    return ends


def value_tolerance(problem: HostProblem, value: float, first_value: float) -> float:
    """Return the difference up to which another value counts as the same as the `value` that a descent has reached.

    It is relative to at most the descent's gain, which no added constant changes. Near 0 it is a rounding error.
    """
    scale = min(abs(value), abs(first_value - value))
    rounding_error = _VALUE_ERROR_IN_EPSILONS * problem.machine_epsilon * abs(value)
    zero = np.finfo(np.float64).eps * min(abs(first_value), 1)
    return float(max(_SAME_VALUE_FRACTION * scale, rounding_error, zero))


def end_of_run(problem: HostProblem, run: Run) -> End:
    """Return the end of a run of the default solver."""
    assert run.start is not None
    metrics = np.array([run.measures[name] for name in metric_names_of(problem)], np.float64)
    if run.status.ending is Ending.DIVERGED or not np.isfinite(metrics).all():
        kind = EndKind.DIVERGED
    elif not problem.infeasibility(run.x) <= problem.tolerance:
        kind = EndKind.INFEASIBLE
    else:
        kind = EndKind.SETTLED if run.status.ending is Ending.CONVERGED else EndKind.UNFINISHED
    return End(run.x, metrics, kind, run.start, run.first_value)


def end_of_solution(problem: HostProblem, solved: Solved) -> End:
    """Return the end of a whole run. Unless a certificate has accepted it, the run may have been collapsing."""
    end = end_of_run(problem, solved.run)
    is_accepted = solved.termination is Ending.CONVERGED and solved.certificate is not None
    return end if is_accepted else reject_if_unbounded(problem, end)


def reject_if_unbounded(problem: HostProblem, end: End, target: float = np.inf) -> End:
    """Mark a valid end below the `target` as diverged if its descent was collapsing or running away."""
    if end.is_valid and end.value < target and _falls_without_bound(problem, end):
        return end._replace(kind=EndKind.DIVERGED)
    return end


def free_gradient(problem: HostProblem, x: np.ndarray, gradient: np.ndarray) -> np.ndarray:
    """Return the gradient at `x` with zeros for the variables that a bound holds."""
    if not problem.is_bounded:
        return gradient
    return Box(problem.lower, problem.upper).projected_gradient(x, gradient)


def _falls_without_bound(problem: HostProblem, end: End) -> bool:
    """Return whether a descent was collapsing or running away, although its end has a finite value.

    A small gradient rules both out. A large one may also belong to a kink, a constraint or an unfinished descent.
    """
    gradient = free_gradient(problem, end.x, problem.objective.gradient(end.x))
    slopes = np.abs(gradient) * variable_sizes_of(end.x)
    is_sloped = ~(slopes <= value_tolerance(problem, end.value, end.first_value))
    if not is_sloped.any():
        return False

    if problem.constraints is None:
        if _still_falls_far_away(problem, end, is_sloped):
            return True
        if _has_steepened(problem, end, gradient) and not _rises_as_from_kink(problem, end):
            return True
    return bool(explain_failure_by_collapse(problem, end.start, end.x, end.first_value))


def _still_falls_far_away(problem: HostProblem, end: End, is_sloped: np.ndarray) -> bool:
    """Return whether some sloped variables have grown enormously, and would gain from doubling again."""
    has_escaped = is_sloped & (np.abs(end.x) > _MIN_ESCAPE * variable_sizes_of(end.start))
    farther = problem.clip_to_bounds(np.where(has_escaped, 2 * end.x, end.x))
    return bool(has_escaped.any()) and not problem.objective.value(farther) >= end.value


def _has_steepened(problem: HostProblem, end: End, gradient: np.ndarray) -> bool:
    """Return whether the end is much steeper than the start and the way between them, as the wall of a funnel is."""
    slope = np.linalg.norm(gradient) / _MAX_STEEPENING
    if slope * np.linalg.norm(end.x - end.start) <= end.first_value - end.value:
        return False
    return not slope <= np.linalg.norm(free_gradient(problem, end.start, problem.objective.gradient(end.start)))


def _rises_as_from_kink(problem: HostProblem, end: End) -> bool:
    """Return whether the loss rises about linearly toward the start. In a funnel it rises quadratically, or jumps."""
    points = (problem.clip_to_bounds(end.x + fraction * (end.start - end.x)) for fraction in _PROBE_FRACTIONS)
    rises = np.array([problem.objective.value(point) - end.value for point in points])
    ratios = rises[1:] / rises[:-1]
    min_ratio, max_ratio = _KINK_RATIO_RANGE
    return bool(np.all((min_ratio <= ratios) & (ratios <= max_ratio)))
