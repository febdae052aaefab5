"""L-BFGS within bounds: the cheap first phase for a function whose Hessian would need finite differences.

SciPy's methods cannot serve here: a checkpoint cannot hold their state, and its BFGS changes the warning filters.

Source: Nocedal and Wright, *Numerical Optimization*, 2nd ed. (2006), Algorithms 7.4 and 7.5, projected onto the bounds.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from ...parts._wolfe import Scalar, wolfe_line_search
from ..loop import IterationMonitor
from ..problem.active_set import variable_sizes_of
from ..problem.problem import HostProblem
from .step import Box

__all__ = ["run_bounded_lbfgs"]

_MAX_PAIRS = 25  # of steps and changes of the gradient; values cost so much that a long memory pays
_MAX_LINE_SEARCH_TRIALS = 20  # of one line search
_FORWARD_DIFFERENCE_STEP = 2.0**-26  # √ε, relative: it balances the errors of truncation and of rounding
_SHORT_STEP = 1e-6  # relative; forward differences resolve about 1e-8, and Newton's method does the rest
_MIN_DECREASE = 1e-10  # relative; below it, Newton's method takes over too
_STEPS_PER_VARIABLE = 10  # a Hessian by differences costs n gradients: after ten of these it is worth its price
_MIN_CURVATURE = 1e-12  # sᵀy of a pair, relative to the sum of its terms' magnitudes; less is a rounding error


class _Point(NamedTuple):
    x: np.ndarray
    value: float
    gradient: np.ndarray


def run_bounded_lbfgs(problem: HostProblem, box: Box, x: np.ndarray, monitor: IterationMonitor) -> np.ndarray:
    """Run L-BFGS within the bounds from `x` until it stops making progress, and return its last point.

    The `monitor` records each iterate and may end the run. If the monitor has a state from a checkpoint, the run
    continues from that state.
    """
    state = monitor.restart_state
    if state is None:
        current = _point_with_gradient(problem, x, problem.objective.value(x))
        if not np.isfinite(current.value + current.gradient.sum()) or _report_iteration(monitor, box, current):
            return x
        steps = list[np.ndarray]()
        gradient_changes = list[np.ndarray]()
    else:
        current = _Point(monitor.x, float(state["value"]), state["gradient"])
        steps = list(state["steps"])
        gradient_changes = list(state["changes"])

    def restart_state() -> dict[str, np.ndarray | float]:
        pairs = {"steps": np.array(steps), "changes": np.array(gradient_changes)}
        return {"value": current.value, "gradient": current.gradient, **pairs}

    # If the Hessian is too large to compute, only the monitor limits the iterations.
    has_hessian = problem.objective.function.has_matrices(x)
    max_steps = _STEPS_PER_VARIABLE * max(len(x), 10) if has_hessian else np.inf
    while monitor.step < max_steps:
        direction = _search_direction(box, current, steps, gradient_changes)
        accepted = _line_search(problem, current, direction)
        if accepted is None:
            break

        has_stalled = _has_stalled(current, accepted)
        steps = [*steps, accepted.x - current.x][-_MAX_PAIRS:]
        gradient_changes = [*gradient_changes, accepted.gradient - current.gradient][-_MAX_PAIRS:]
        current = accepted
        if _report_iteration(monitor, box, current) or has_stalled:
            break
        monitor.mark_restart_point(restart_state)  # offers a checkpoint
    return current.x


def _has_stalled(previous: _Point, current: _Point) -> bool:
    """Whether a step or its decrease is too small for forward differences to lead further."""
    lengths = np.minimum(variable_sizes_of(previous.x), np.abs(previous.x) + 1e-3)  # a variable at 0 has a small length
    is_short = np.all(np.abs(current.x - previous.x) <= _SHORT_STEP * lengths)
    return bool(is_short or previous.value - current.value <= _MIN_DECREASE * abs(previous.value))


def _report_iteration(monitor: IterationMonitor, box: Box, point: _Point) -> bool:
    """Record an iteration, and return whether the monitor ends the run."""
    return monitor(point.x, point.value, np.linalg.norm(box.projected_gradient(point.x, point.gradient)))


def _point_with_gradient(problem: HostProblem, x: np.ndarray, value: float) -> _Point:
    """Return the point with its gradient, by forward differences unless it is given."""
    problem.objective.calls["gradient"] += 1
    return _Point(x, value, problem.objective.function.rough_jacobian(x, _FORWARD_DIFFERENCE_STEP)[0])


def _search_direction(
    box: Box, point: _Point, steps: list[np.ndarray], gradient_changes: list[np.ndarray]
) -> np.ndarray:
    """Return the L-BFGS direction at a point, in the variables that no bound holds.

    `steps` and `gradient_changes` are the stored pairs s and y, the oldest first. The two-loop recursion applies the
    inverse Hessian that they define to the negative gradient, with ρ = 1 / sᵀy (Nocedal and Wright, Algorithm 7.4).
    """
    free = box.is_free(point.x, point.gradient)
    direction = -box.projected_gradient(point.x, point.gradient)
    free_steps = np.reshape(steps, (-1, len(direction))) * free
    free_changes = np.reshape(gradient_changes, free_steps.shape) * free

    # Only pairs with positive curvature in the free variables keep the matrix positive definite.
    term_sizes = np.einsum("ij,ij->i", np.abs(free_steps), np.abs(free_changes))  # Σ |sᵢ yᵢ| for each pair
    min_curvatures = _MIN_CURVATURE * term_sizes
    pairs = []
    for s, y, min_curvature in zip(free_steps, free_changes, min_curvatures.tolist(), strict=True):
        curvature = s @ y
        if curvature > min_curvature:
            pairs.append((s, y, 1 / curvature))
    if not pairs:  # steepest descent, with a length of 1 at most
        return direction / max(float(np.linalg.norm(direction)), 1)

    alphas = []
    for s, y, rho in reversed(pairs):
        alpha = rho * (s @ direction)
        direction = direction - alpha * y
        alphas.append(alpha)

    _, y, rho = pairs[-1]
    direction = direction / (rho * (y @ y))  # the initial matrix is (sᵀy / yᵀy) I, from the newest pair

    for (s, y, rho), alpha in zip(pairs, reversed(alphas), strict=True):
        beta = rho * (y @ direction)
        direction = direction + (alpha - beta) * s
    return direction


def _line_search(problem: HostProblem, current: _Point, direction: np.ndarray) -> _Point | None:
    """Search along `direction`, projected onto the bounds, for a point that meets the weak Wolfe conditions.

    Return it with its gradient, or one that meets at least Armijo's condition, or None. `wolfe_line_search` chooses the
    step lengths, and calls `differentiate` only on a trial whose value it accepts.
    """

    def evaluate(length: Scalar) -> tuple[tuple[np.ndarray, float], float, float]:
        """Return the trial (x, value) at this length, its value, and the change that the linear model predicts."""
        x = problem.inside(current.x + float(length) * direction)
        predicted = np.nan if np.array_equal(x, current.x) else float(current.gradient @ (x - current.x))
        # The value NaN rejects a step that does not descend after its projection, without a call.
        value = problem.objective.value(x) if -np.inf < predicted < 0 else np.nan
        return (x, value), value, predicted

    def differentiate(trial: tuple[np.ndarray, float]) -> tuple[_Point, float]:
        """Return the trial point with its gradient, and the derivative there along the whole step."""
        point = _point_with_gradient(problem, *trial)
        return point, float(point.gradient @ (point.x - current.x))

    point, _ = wolfe_line_search(
        None, float(current.value), evaluate, differentiate, max_trials=_MAX_LINE_SEARCH_TRIALS, is_smooth=True
    )
    return point
