"""Keep a run out of the far range of a variable, in which large terms cancel and the loss is rounding noise.

The size of a negative binomial has such a range. A descent finds values there that lie below the true infimum.
"""

from __future__ import annotations

import dataclasses

import numpy as np

from .certificate.by_values.axis import MIN_FAR_POSITION, Axis
from .certificate.rule import default_tolerance
from .loop import Run
from .problem.feasible_moves import FeasibleMoves
from .problem.problem import HostProblem

__all__ = ["exclude_noisy_ranges"]

_MAX_QUIET_VARIABLES = 3  # Noisy variables are among the largest, and each test costs five values.
_RESOLUTION = 0.02  # relative, of the position at which the noise begins

# Beyond e³⁶ = 1/ε, small terms are absorbed entirely, and wrong values may be smooth. The way there is still noisy.
_NOISY_LOGARITHM = 30.0
_MAX_LOGARITHM = 710.0  # The exponential of a larger number overflows.


@np.errstate(all="ignore")
def exclude_noisy_ranges(problem: HostProblem, run: Run) -> HostProblem | None:
    """Return the problem with bounds before the noise in which a `run` has ended, or None if there is no such noise."""
    if not (np.isfinite(run.x).all() and np.isfinite(run.value)):
        return None
    x = run.x.copy()
    far_indices = np.flatnonzero((np.abs(x) > MIN_FAR_POSITION) & (problem.lower < problem.upper))
    value = run.value
    value_scale = np.fmin(abs(value), abs(run.first_value))  # The last value may be mostly noise.
    negligible = default_tolerance(problem.machine_epsilon) * value_scale

    num_quiet = 0
    for index in far_indices[np.argsort(-np.abs(x[far_indices]))].tolist():
        position = _find_last_quiet_position(Axis(FeasibleMoves(problem, x), index, value, negligible))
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
    while noisy / quiet > 1 + _RESOLUTION:
        middle = axis.midpoint(quiet, noisy)
        if axis.is_noisy(middle):
            noisy = middle
        else:
            quiet = middle
    return float(axis.point_at(quiet)[axis.index])
