"""A loss that falls toward 0 on an asymptote. Further descents would only crawl on until it underflows."""

from __future__ import annotations

import numpy as np

from ..core.results.certificate import Certificate
from .certificate.by_values.plateau import search_far_points
from .loop import Run
from .problem.problem import HostProblem
from .rounding import vanishing_level

__all__ = ["find_point_below_zero", "has_vanished_on_asymptote"]

_NEAR_UNDERFLOW_EXPONENT = 0.25  # of the least float; a descent from there may reach values whose squares underflow


def has_vanished_on_asymptote(problem: HostProblem, run: Run, certificate: Certificate) -> bool:
    """Return whether the run has ended on an asymptote, with a negligible value and no clearly lower point nearby."""
    if problem.constraints is not None:  # The search below would ignore them.
        return False
    negligible_value = _negligible_value(problem, run)
    has_vanished = abs(certificate.value) <= negligible_value and (certificate.decrease or 0) <= negligible_value
    return certificate.obstacle == "asymptote" and has_vanished


def find_point_below_zero(problem: HostProblem, run: Run) -> np.ndarray | None:
    """Search as from the plateau on which the loss would underflow. Return a point below that plateau, or None."""
    lowest, _ = search_far_points(problem, run.x, run.value)
    return lowest.x if lowest.decrease > 2 * abs(run.value) else None  # Farther out, it gains |value| at most.


def _negligible_value(problem: HostProblem, run: Run) -> float:
    """Return a size that is tiny in itself too, since a huge first value vanishes long before a minimum is reached."""
    near_underflow = float(np.finfo(problem.dtype).tiny) ** _NEAR_UNDERFLOW_EXPONENT
    return min(vanishing_level(run.first_value, problem.machine_epsilon), near_underflow)
