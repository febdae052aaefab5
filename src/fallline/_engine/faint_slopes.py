"""Slopes along directions whose curvature is too faint for the Hessian, as in a polynomial of timestamps.

Such a direction looks like a symmetry. Only a far move shows its slope, and that move must be conjugate to all curved
directions to more digits than the Hessian has. Values at ever larger distances supply these digits. Where the
next power of the polynomial would be too faint even for them, a level direction proves no symmetry.
"""

import numpy as np

from .flat_directions import UnexplainedFlatness
from .loop import Run
from .problem.differences import Numerical
from .problem.feasible_moves import FeasibleMoves
from .problem.matrices import unit_diagonal_block
from .problem.objectives import Squares
from .problem.problem import HostProblem
from .rounding import MAX_NULL_CURVATURE
from .runaway_variables import measure_noise

__all__ = ["find_faint_slope"]

_MAX_EXACT_VARIABLES = 10  # An exact Hessian resolves so much more that only a search of a few calls pays.
_MAX_DIRECTIONS = 3  # A cubic has so many faint ones. A mixture of a symmetry and a faint direction is faint too.
_MAX_DOUBTFUL_CURVATURE = 1e-3  # in a Hessian with a unit diagonal; differences of a robust loss may err so much
_PROBE_RISE_IN_TOLERANCES = 100  # It is far above the noise, and a likelihood is still about quadratic.
_MAX_OVERSHOOT = 10  # of that rise, by a step that has grown
_MAX_ROUNDING = 1e-3  # relative error of the value, from the rounding of the large terms at a far point
_MIN_VISIBLE_CURVATURE = 1e-24  # Along a fainter direction, the rounding of the terms soon exceeds the gain.
_MIN_CANCELLATION = 1e12  # of the terms over the value; with less, the next power of a polynomial is visible
_MIN_SINGULAR_VALUE_IN_EPSILONS = 10  # of unit columns; the rounding of their entries gives about one
_GROWTH = 30  # of a step; its curvature may have been lost in the noise so far
_MOVE_FRACTIONS = (1, 1 / 4, 1 / 16, 1 / 64)  # of the way to the vertex of a parabola, which may fit poorly
_MIN_GAIN_IN_NOISES = 10  # The best of a dozen values is up to three deviations too low, and their estimate is rough.
_MIN_GAIN_IN_TOLERANCES = 10  # A descent may stall so far above its minimum.


@np.errstate(all="ignore")
def find_faint_slope(problem: HostProblem, run: Run, hessian: np.ndarray | None) -> UnexplainedFlatness | None:
    """Minimize along the directions that look flat, each after making it conjugate to the earlier ones."""
    is_numerical = isinstance(problem.objective.function, Numerical)
    if hessian is None:
        return None
    diagonal = np.abs(hessian.diagonal())
    terms = float(diagonal @ run.x**2)
    if not (is_numerical or len(run.x) <= _MAX_EXACT_VARIABLES or terms > _MIN_CANCELLATION * abs(run.value)):
        return None
    is_used = (hessian.diagonal() > 0) & (problem.lower < run.x) & (run.x < problem.upper)
    units, block = unit_diagonal_block(hessian, is_used)
    curvatures, axes = np.linalg.eigh(block)

    # A step along each of these rows raises the value by `rise`, unless the row is flat.
    rise = _PROBE_RISE_IN_TOLERANCES * problem.tolerance * abs(run.value)
    rows = np.zeros((len(curvatures), len(run.x)))
    rows[:, is_used] = (units[:, None] * axes * np.sqrt(2 * rise / np.maximum(curvatures, MAX_NULL_CURVATURE))).T
    num_doubtful = min(np.count_nonzero(curvatures <= _MAX_DOUBTFUL_CURVATURE), _MAX_DIRECTIONS) if is_numerical else 0
    flat, curved = np.split(rows, [max(np.count_nonzero(curvatures <= MAX_NULL_CURVATURE), num_doubtful)])
    max_steps = _MAX_ROUNDING * np.sqrt(abs(run.value) / diagonal) / problem.machine_epsilon
    moves = FeasibleMoves(problem, run.x)
    x, level = run.x, run.value

    # The last step may overshoot a concave floor, or reach a negative variance, so the earlier ones count too.
    lower_probes: list[np.ndarray] = []

    def value_at(point: np.ndarray) -> float:
        value = moves.value_if_feasible(point)
        rounding = problem.machine_epsilon * np.sqrt(abs(run.value) * diagonal @ point**2)
        if level - value > _MIN_GAIN_IN_NOISES * rounding + rise:
            lower_probes.append(point)
        return value

    def measure_slopes(point: np.ndarray) -> np.ndarray:
        return np.array([value_at(point + row) - value_at(point - row) for row in curved]) / 2

    def fit_parabola(step: np.ndarray) -> tuple[float, float]:
        forward = value_at(x + step)
        backward = value_at(x - step)
        return (forward - backward) / 2, forward + backward - 2 * level

    curvatures[: len(flat)] = 0  # A direction counts as level until a far probe shows its curvature.
    for index in range(len(flat))[::-1][:_MAX_DIRECTIONS]:
        step = flat[index]
        lower_probes.clear()
        while True:
            slope, curvature = fit_parabola(step)
            if curvature > rise:
                step = step - (measure_slopes(x + step) - measure_slopes(x - step)) @ curved / (4 * rise)
                slope, curvature = fit_parabola(step)
            if not (curvature <= rise and np.all(_GROWTH * np.abs(step) < max_steps) and step.any()):
                break
            step = (min(np.sqrt(_MAX_OVERSHOOT * rise / curvature), _GROWTH) if curvature > 0 else _GROWTH) * step
        curvatures[index] = abs(curvature) / (diagonal @ step**2)
        if curvature > rise:
            curved = np.vstack([curved, step * np.sqrt(2 * rise / curvature)])

        move = -slope / np.fmax(curvature, abs(slope) / _GROWTH) * step
        points = [x + fraction * move for fraction in _MOVE_FRACTIONS] + lower_probes
        if trials := [problem.clip_to_bounds(point) for point in points if np.isfinite(point).all()]:
            values = np.nan_to_num([moves.value_if_feasible(trial) for trial in trials], nan=np.inf)
            best = trials[np.argmin(values)]
            gain = level - values.min()
            if gain > 0 and gain > _MIN_GAIN_IN_NOISES * measure_noise(FeasibleMoves(problem, best), best - x):
                x, level = best, level - gain

    if run.value - level > _MIN_GAIN_IN_TOLERANCES * problem.tolerance * abs(run.value):
        reason = "the loss still falls along a nearly flat direction: center and scale the data"
        return UnexplainedFlatness(reason, "plateau", [x])
    may_hide_slope = len(flat) and _may_rounding_hide_slope(problem, run, terms, np.sort(curvatures))
    if may_hide_slope and not _is_shown_by_jacobian(problem, run, terms):
        reason = "rounding errors may hide a slope along a nearly flat direction: center and scale the data"
        return UnexplainedFlatness(reason, "plateau", [])
    return None


def _may_rounding_hide_slope(problem: HostProblem, run: Run, terms: float, curvatures: np.ndarray) -> bool:
    """Return whether a level direction may be the next of the sorted `curvatures`, or the `terms` drown all probes."""
    epsilon = problem.machine_epsilon

    # The curvatures of a polynomial's powers form a geometric sequence.
    visible = curvatures[curvatures > (epsilon / _MAX_ROUNDING) ** 2]
    if 1 < len(visible) < len(curvatures) and visible[0] * np.min(visible[:-1] / visible[1:]) < _MIN_VISIBLE_CURVATURE:
        return True

    # A nearly exact fit is noisy too, but its terms are no larger than its data.
    is_noisy = epsilon**2 * terms > (_PROBE_RISE_IN_TOLERANCES * problem.tolerance) ** 2 * abs(run.value)
    return is_noisy and terms > _MIN_CANCELLATION * abs(problem.probe(0 * run.x))


def _is_shown_by_jacobian(problem: HostProblem, run: Run, terms: float) -> bool:
    """Return whether a fit's Jacobian has full rank, and a Gauss-Newton step gains only the rounding of the `terms`.

    The Jacobian resolves twice as many digits of a faint direction as the Hessian.
    """
    objective = problem.objective
    if not isinstance(objective, Squares) or problem.uses_differences:
        return False
    jacobian = objective.function.jacobian(run.x)
    if not isinstance(jacobian, np.ndarray):
        return False
    unit_columns = np.nan_to_num(jacobian / np.linalg.norm(jacobian, axis=0))
    basis, singular_values, _ = np.linalg.svd(unit_columns, full_matrices=False)
    gain = float(np.sum((objective.loss_derivatives(run.x) @ basis) ** 2)) / 2
    has_full_rank = float(singular_values[-1]) > _MIN_SINGULAR_VALUE_IN_EPSILONS * problem.machine_epsilon
    return has_full_rank and gain <= problem.tolerance * abs(run.value) + problem.machine_epsilon**2 * terms
