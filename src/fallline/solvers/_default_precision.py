"""How the answer of a run in float64 reaches a program in which JAX computes in float32."""

import jax
import numpy as np

from .._engine.answer import Answer
from .._engine.loop import Run
from .._engine.problem.domain_errors import log_failures
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import ProblemSpec
from .._engine.rounding import default_tolerance
from .._engine.whole_call import FLOAT32_ERROR
from ..core.objectives.problem import Objective
from ..core.objectives.trial_errors import tolerating_trial_errors
from ..core.results.status import Ending

__all__ = ["review_for_float32"]

_TOLERANCE = default_tolerance(float(np.finfo(np.float32).eps))


@np.errstate(all="ignore")
def review_for_float32(spec: ProblemSpec, answer: Answer) -> tuple[Answer, bool]:
    """Return the answer, and whether its point must stay in float64 since rounding would spoil it, as on timestamps.

    The answer loses its success if the user's function rounds that point itself, and so misses the value by far.
    """
    problem, run = answer.solver.problem, answer.best.run
    rounded = run.x.astype(np.float32).astype(np.float64)
    has_settled = run.status.ending in (Ending.CONVERGED, Ending.UNCERTIFIED)
    if not has_settled or np.array_equal(rounded, run.x):
        return answer, False

    rounded_value = _probe(problem, rounded) if np.isfinite(rounded).all() else np.inf
    change = abs(rounded_value - run.value)

    # Beside a minimum of 0 any change is relatively large, so it is then compared with the data, and with 1.
    gain = abs(run.first_value - run.value)
    is_tiny = change <= _TOLERANCE * abs(run.value) + FLOAT32_ERROR**2 * min(gain, 1)
    data_size = gain if is_tiny else _measure_data_size(problem, run)
    is_zero = abs(run.value) <= _TOLERANCE * change
    max_change = _TOLERANCE * abs(run.value) + (_TOLERANCE if is_zero else FLOAT32_ERROR**2) * min(data_size, 1)
    if change <= max_change:
        return answer, _measure_added_violation(problem, run.x, rounded) > _TOLERANCE
    if run.status.ending is not Ending.CONVERGED:
        return answer, True

    plain_value = _compute_plain_value(spec, problem, run, rounded_value)
    if abs(plain_value - run.value) <= max(abs(run.value), FLOAT32_ERROR * data_size):
        return answer, True
    reason = (
        f"float32 cannot hold this point, where your function gives {plain_value:.6g} for {run.value:.6g}: "
        "center and scale the data, or call jax.config.update('jax_enable_x64', True) first"
    )
    return answer.without_success(reason), True


def _measure_data_size(problem: HostProblem, run: Run) -> float:
    """Return the size of the data, as the value at 0 shows it. The run's gain would depend on the start."""
    size = abs(_probe(problem, 0 * run.x) - run.value)
    return size if 0 < size < np.inf else max(abs(run.first_value - run.value), 1)


def _probe(problem: HostProblem, x: np.ndarray) -> float:
    """Return the value at a point that the run has not chosen, or NaN if the function fails there."""
    with log_failures(is_probing=True), tolerating_trial_errors():
        return problem.value_if_allowed(problem.clip_to_bounds(x))


def _measure_added_violation(problem: HostProblem, x: np.ndarray, rounded: np.ndarray) -> float:
    """Return the largest change in the violation of a bound or a constraint that the rounding of `x` causes."""
    clipped = problem.clip_to_bounds(rounded)
    violations = np.abs(clipped - rounded)
    if problem.constraints is not None:
        added_excess = problem.constraints.excess(clipped) - problem.constraints.excess(x)
        violations = np.append(violations, np.abs(added_excess))
    return float(violations.max())


def _compute_plain_value(spec: ProblemSpec, problem: HostProblem, run: Run, rounded_value: float) -> float:
    """Return what the user's function gives outside of the solver at the run's end, held in NumPy's float64."""
    objective, _ = spec.split_off_constraints()
    if not isinstance(objective, Objective):
        return run.value
    point = problem.rebuild(problem.tree(run.x))
    try:
        with jax.enable_x64(False):
            return np.asarray(objective.value(point), np.float64).item()
    except Exception:  # A function that takes only arrays of JAX, as one with `x.at` does, must get the rounded point.
        return rounded_value
