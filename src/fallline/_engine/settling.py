"""When a quasi-Newton descent ends, judged from the `values` of its steps. An added constant does not end it sooner."""

from collections.abc import Sequence

import numpy as np

from .account import count_work
from .certificate.rule import is_step_short
from .plan import MAX_DENSE_SPECTRUM_SIZE, keeps_dense_inverse
from .problem.problem import HostProblem

__all__ = ["CONVERGENCE_WINDOW", "VALUE_ERROR_IN_EPSILONS", "has_settled", "recent_decrease", "value_scale"]

VALUE_ERROR_IN_EPSILONS = 2  # A value changes by so much when only its last additions round differently.
CONVERGENCE_WINDOW = 10  # steps; a single one may gain nothing, far from a minimum
_MIN_SMOOTH_DECREASE = 1e-12  # relative, in that window; the rounding errors of a long program come close to it

# Across kinks the steps never converge. At this decrease, 10,000 more would add a hundredth to the gain so far.
_KINK_WINDOW = 100
_MIN_KINK_DECREASE = 1e-4

_MAX_WORK_FOR_ALL_DIGITS = 1e8  # array entries, or less than compiling takes
_TOLERANCE_MARGIN = 0.1  # of the decrease that a certificate neglects, since a run only estimates what remains
_MIN_TOLERANCE_WINDOW = 3  # steps, in which a superlinear method gains more than in all later ones

# Lanczos' method takes about 200 products, and must be repeated if the point is not yet near enough for a proof.
_STEP_MARGIN = 30  # A descent gains this factor in a quarter as many steps again.
_MAX_QUICK_STEPS = 150  # In a longer descent, those steps would cost more than they are likely to save.


def has_settled(problem: HostProblem, values: Sequence[float], previous_x: np.ndarray, x: np.ndarray) -> bool:
    """Return whether a descent whose last step has led from `previous_x` to `x` should end."""
    return (
        _gains_only_rounding_errors(problem, values)
        or _creeps_along_kinks(problem, values)
        or _is_within_tolerance(problem, values, x - previous_x, x)
    )


def recent_decrease(values: Sequence[float], window: int) -> float:
    """Return the decrease in so many of the latest steps, or infinity if there are fewer."""
    return values[-1 - window] - values[-1] if len(values) > window else np.inf


def _gains_only_rounding_errors(problem: HostProblem, values: Sequence[float]) -> bool:
    eps = problem.machine_epsilon

    # Without a floor, a value that converges to 0 would seem to become ever more accurate.
    rounding_error = VALUE_ERROR_IN_EPSILONS * eps * max(abs(values[-1]), eps * abs(values[0]))
    min_decrease = max(_MIN_SMOOTH_DECREASE * value_scale(values), rounding_error)
    return recent_decrease(values, CONVERGENCE_WINDOW) <= min_decrease


def _creeps_along_kinks(problem: HostProblem, values: Sequence[float]) -> bool:
    """Return whether the latest steps have gained hardly anything, beside all steps after the first fast descent."""
    may_have_kinks = problem.route.cost.program.has_norm or problem.has_kinks
    if not may_have_kinks or len(values) <= 2 * _KINK_WINDOW:
        return False
    return recent_decrease(values, _KINK_WINDOW) <= _MIN_KINK_DECREASE * (values[_KINK_WINDOW] - values[-1])


def _is_within_tolerance(problem: HostProblem, values: Sequence[float], step: np.ndarray, x: np.ndarray) -> bool:
    """Return whether a costly run is so near a minimum that further steps would not matter to a certificate.

    A run that converges linearly gains less after the last tenth of its steps than in that tenth.
    """
    if count_work(problem) * problem.route.cost.gradient_work < _MAX_WORK_FOR_ALL_DIGITS:
        return False

    # A certificate needs the minimum to be nearer than any kink, and the last steps of BFGS converge quickly.
    if not problem.objective.function.is_smooth and keeps_dense_inverse(problem):
        return False
    tolerance = problem.tolerance
    window = max(_MIN_TOLERANCE_WINDOW, len(values) // 10)
    is_decrease_small = recent_decrease(values, window) <= _TOLERANCE_MARGIN * tolerance * value_scale(values)
    needs_lanczos = len(x) > MAX_DENSE_SPECTRUM_SIZE and problem.objective.function.num_blocks == 1
    margin = _STEP_MARGIN if needs_lanczos and len(values) <= _MAX_QUICK_STEPS else 1
    return is_decrease_small and bool(is_step_short(margin * window * step, x, tolerance))


def value_scale(values: Sequence[float]) -> float:
    """Return the last value's magnitude, but at most the decrease so far, which no constant can raise."""
    return min(abs(values[-1]), values[0] - values[-1])
