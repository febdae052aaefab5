"""Keep a run out of the far range of a variable, in which large terms cancel and the loss is rounding noise.

The size of a negative binomial has such a range. A descent finds values there that lie below the true infimum.
"""

import dataclasses
from collections.abc import Callable

import numpy as np

from .certificate.by_values.axis import MIN_FAR_POSITION, Axis
from .loop import Run
from .problem.feasible_moves import FeasibleMoves
from .problem.problem import HostProblem

__all__ = ["exclude_noisy_ranges"]

_MAX_QUIET_VARIABLES = 3  # Noisy variables are among the largest, and each test costs at least five values.
_TAIL_FRACTION = 0.03  # of a negligible change, so that the rest of the tail is clearly negligible
_RESOLUTION = 0.02  # relative, of the position at which the noise begins

# Beyond e³⁶ = 1/ε, small terms are absorbed entirely, and wrong values may be smooth. The way there is still noisy.
_NOISY_LOGARITHM = 30.0
_MAX_LOGARITHM = 710.0  # The exponential of a larger number overflows.


@np.errstate(all="ignore")
def exclude_noisy_ranges(problem: HostProblem, run: Run, *, has_failed: bool) -> HostProblem | None:
    """Return the problem with bounds before the noise in which a `run` has ended, or None if there is no such noise.

    Derivatives turn into noise before values do. So a run that `has_failed` also retreats from noise that lies ahead.
    """
    if not (np.isfinite(run.x).all() and np.isfinite(run.value)):
        return None
    x = run.x.copy()
    far_indices = np.flatnonzero((np.abs(x) > MIN_FAR_POSITION) & (problem.lower < problem.upper))
    value = run.value
    value_scale = np.fmin(abs(value), abs(run.first_value))  # The last value may be mostly noise.
    negligible = problem.tolerance * value_scale

    num_quiet = 0
    for index in far_indices[np.argsort(-np.abs(x[far_indices]))].tolist():
        axis = Axis(FeasibleMoves(problem, x), index, value, negligible)
        position = _find_start_of_tail(axis) if has_failed else None
        if position is None:
            position = _find_last_quiet_position(axis)
        if position is None:
            num_quiet += 1
        else:
            x[index] = position
            value = problem.objective.value(x)
        if num_quiet == _MAX_QUIET_VARIABLES:
            break

    if np.array_equal(x, run.x):
        return None
    lower = np.where(x > run.x, x, problem.lower)
    upper = np.where(x < run.x, x, problem.upper)
    return dataclasses.replace(problem, lower=lower, upper=upper)


def _find_last_quiet_position(axis: Axis) -> float | None:
    """Return the position at which the noise begins. Return None if the variable is not noisy, or is so everywhere."""
    noisy = axis.position
    quiet = float(np.copysign(MIN_FAR_POSITION, noisy))
    if _NOISY_LOGARITHM < abs(noisy) < _MAX_LOGARITHM:
        noisy = float(np.copysign(_NOISY_LOGARITHM, noisy))
    if not axis.is_noisy(noisy) or axis.is_noisy(quiet):
        return None
    return _bisect(axis, quiet, noisy, is_too_far=axis.is_noisy)


def _find_start_of_tail(axis: Axis) -> float | None:
    """Return the position from which the value is nearly level, if the variable is on such a tail before noise."""
    near, far = np.copysign([MIN_FAR_POSITION, _NOISY_LOGARITHM], axis.position).tolist()
    if abs(axis.position) >= _NOISY_LOGARITHM or not axis.is_noisy(far) or axis.is_noisy(axis.position):
        return None

    def is_on_tail(position: float) -> bool:
        return abs(axis.change_at(position)) <= _TAIL_FRACTION * axis.negligible

    if is_on_tail(near) or not is_on_tail(axis.position / (1 + _RESOLUTION)):
        return None
    return _bisect(axis, near, axis.position, is_too_far=is_on_tail)


def _bisect(axis: Axis, near: float, far: float, is_too_far: Callable[[float], bool]) -> float:
    """Return the last position between `near` and `far` that is not too far, within the bounds."""
    while far / near > 1 + _RESOLUTION:
        middle = axis.midpoint(near, far)
        if is_too_far(middle):
            far = middle
        else:
            near = middle
    return float(axis.point_at(near)[axis.index])
