"""A better start for the barrier method, where linear constraints are far from the user's initial point.

Steps must stay inside the bounds. From a point beside its bounds, such as 0 with x ≥ 0, each step covers only a tiny
part of a long way. Solvers of linear programs therefore project the point onto the equations, and then move it off its
bounds by a comparable distance (Mehrotra, SIAM J. Optim. 2, 1992).
"""

import numpy as np

from ..problem.problem import HostProblem
from .slack_problem import SlackProblem

__all__ = ["choose_far_start"]

_MIN_DISTANCE = 10  # in sizes of a variable; a nearer point may be the user's choice among several local minima
_MAX_MODEL_RATIO = 10  # beyond it the objective grows much faster than a quadratic, and the way back would be slow


def choose_far_start(slack_problem: SlackProblem, v: np.ndarray, projection_step: np.ndarray) -> np.ndarray | None:
    """Return a new initial point in the user's units, or None if the run should go on from v = (x, slacks).

    `projection_step` is the shortest step from `v` that meets the constraints, regardless of the bounds.
    """
    distances = np.abs(projection_step[: slack_problem.n])
    if not distances.max() > _MIN_DISTANCE:
        return None

    lower, upper = slack_problem.bounds
    margins = np.minimum(distances.mean(), (upper - lower) / 2)
    centered = np.clip(v + projection_step, lower + margins, upper - margins)

    x = slack_problem.to_user_point(v)
    is_constrained = abs(slack_problem.constraints.function.jacobian(x)).sum(axis=0) > 0
    start = np.where(is_constrained, slack_problem.to_user_point(centered), x)
    return start if _changes_moderately(slack_problem.problem, x, start) else None


def _changes_moderately(problem: HostProblem, x: np.ndarray, target: np.ndarray) -> bool:
    """Whether the objective is defined at `target`, and has changed about as its quadratic model at `x` allows."""
    value, gradient = problem.objective.first_order(x)
    lengths = np.abs(target - x)
    model_change = np.abs(gradient) @ lengths + lengths @ (abs(problem.objective.hessian(x)) @ lengths) / 2
    return bool(abs(problem.objective.value(target) - value) <= _MAX_MODEL_RATIO * model_change)
