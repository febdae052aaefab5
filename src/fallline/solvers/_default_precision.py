"""How the answer of a run in float64 reaches a program in which JAX computes in float32."""

import jax
import numpy as np

from .._engine.answer import Answer
from .._engine.loop import Run
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import ProblemSpec
from .._engine.rounding import default_tolerance
from ..core.objectives.problem import Objective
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

    rounded_value = problem.value_if_allowed(problem.clip_to_bounds(rounded)) if np.isfinite(rounded).all() else np.inf
    change = abs(rounded_value - run.value)
    max_change = _TOLERANCE * _choose_scale(run, change)
    if change <= max_change:
        return answer, _measure_added_violation(problem, run.x, rounded) > _TOLERANCE

    plain_value = _compute_plain_value(spec, problem, run, rounded_value)
    is_reproduced = abs(plain_value - run.value) <= max(abs(run.value), max_change)
    if is_reproduced or run.status.ending is not Ending.CONVERGED:
        return answer, True
    reason = (
        f"float32 cannot hold this point, where your function gives {plain_value:.6g} for {run.value:.6g}: "
        "center and scale the data, or call jax.config.update('jax_enable_x64', True) first"
    )
    return answer.without_success(reason), True


def _choose_scale(run: Run, change: float) -> float:
    """Return the size of the value. Beside a minimum of 0 any `change` is large, so the run's gain counts, up to 1."""
    if abs(run.value) > _TOLERANCE * change:
        return abs(run.value)
    gain = abs(run.first_value - run.value)
    return min(gain, 1) if gain > change else 1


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
