"""Components that lie along no axis: in one flat vector, in a list of modules, or in scalars with names.

Where all components are equal, the variables that play the same *role* in them have equal derivatives. If one variable
of a role then moves, the derivatives in its own component change differently from those in the other components.
"""

from collections.abc import Iterator

import numpy as np

from ..problem.objectives import Squares
from ..problem.problem import HostProblem

__all__ = ["guess_scattered_components"]

_COMPONENT_RANGE = (3, 64)  # A median of fewer shows no exception, and each component costs a gradient.
_MAX_VARIABLES = 20_000  # Among more, many derivatives are equal by chance.
_REFINEMENTS = 3  # Roles with equal derivatives by accident separate once other roles have distinct values.
_MAX_TRIED_ROLES = 3  # One role, such as the weights, may not affect all others.
_MOVE = 0.1  # of a variable's size: far above rounding errors, and the loss stays defined


def guess_scattered_components(problem: HostProblem) -> Iterator[tuple[np.ndarray, np.ndarray, np.ndarray]]:
    """Yield guesses: a row of indices for each component, the variables of several, and a point of equal components."""
    start = problem.flat_start
    if len(start) > _MAX_VARIABLES or problem.must_stay_feasible:
        return

    # A peak has no derivatives far from the data, so its position may have to begin among the larger initial values.
    min_count, max_count = _COMPONENT_RANGE
    for constant in (0.5, float(np.quantile(start, 0.85))):
        x, roles = _find_roles(problem, constant)
        counts = np.bincount(roles)
        plausible_counts = counts[(counts >= min_count) & (counts <= max_count)]
        if not plausible_counts.size:
            continue
        candidates = np.flatnonzero(counts == np.bincount(plausible_counts).argmax())
        tried_roles = np.random.default_rng(0).permutation(candidates)[:_MAX_TRIED_ROLES]
        guesses = [_find_members(problem, x, np.flatnonzero(roles == role)) for role in tried_roles]
        for table in sorted((table for table in guesses if table.size), key=lambda table: -table.size):
            yield table, np.setdiff1d(np.flatnonzero(counts[roles] > 1), table), x


def _find_roles(problem: HostProblem, constant: float) -> tuple[np.ndarray, np.ndarray]:
    """Return a point near the start at which all components are equal, and the number of each variable's role."""
    start = problem.flat_start
    random = np.random.default_rng(0)
    x = problem.clip_to_bounds(np.full(len(start), constant))
    roles = np.zeros(len(start), int)
    for _ in range(_REFINEMENTS):
        gradient = _estimate_gradient(problem, x)
        order = np.lexsort((gradient, roles))
        begins_role = (np.diff(roles[order]) > 0) | _differs(problem, gradient[order[1:]], gradient[order[:-1]])
        roles[order] = np.append(0, np.cumsum(begins_role))

        means = np.bincount(roles, start) / np.bincount(roles)
        means += np.where(means == 0, 1, means) * random.uniform(-_MOVE, _MOVE, len(means))
        x = problem.clip_to_bounds(means[roles])
    return x, roles


def _find_members(problem: HostProblem, x: np.ndarray, role: np.ndarray) -> np.ndarray:
    """Return a row for each variable of a `role`, with the variables of its component; none if their numbers differ."""
    gradients = []
    for index in role:
        moved = x.copy()
        moved[index] += _MOVE * (x[index] or 1)
        gradients.append(_estimate_gradient(problem, problem.clip_to_bounds(moved)))

    is_member = _differs(problem, np.array(gradients), np.median(gradients, axis=0))
    is_member &= is_member.sum(axis=0) == 1
    if np.ptp(is_member.sum(axis=1)) > 0 or not is_member.any():
        return np.zeros((len(role), 0), int)
    return np.nonzero(is_member)[1].reshape(len(role), -1)


def _estimate_gradient(problem: HostProblem, x: np.ndarray) -> np.ndarray:
    """Return the gradient, by forward differences if it needs any. Equal components then have equal errors."""
    objective = problem.objective
    if not objective.function.has_differenced_jacobian or isinstance(objective, Squares):
        return objective.gradient(x)
    return objective.rough_gradient(x, problem.machine_epsilon**0.5)


def _differs(problem: HostProblem, first: np.ndarray, second: np.ndarray) -> np.ndarray:
    """Return where two arrays of derivatives differ by more than their errors, which cancellation may enlarge."""
    precision = problem.machine_epsilon ** (1 / 2 if problem.uses_differences else 1)
    errors = precision**0.5 * np.abs(first) + precision**0.75 * np.max(np.abs(first), initial=0)
    return np.abs(first - second) > errors
