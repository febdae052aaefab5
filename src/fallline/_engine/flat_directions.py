"""A flat direction needs a reason: a symmetry, an edge, a variable that nothing depends on, or one behind a hinge.

Only a run's whole way tells these from two failures. *Dormant* variables had no effect at either of its ends, but have
one farther away. The other failure is the subject of `runaway_variables.py`.
"""

import functools
from collections.abc import Iterator
from typing import Literal, NamedTuple

import numpy as np

from ..core.errors import join_first_names
from .certificate.measurements import Edge, Flatness
from .loop import Run
from .problem.active_set import variable_sizes_of
from .problem.feasible_moves import FeasibleMoves
from .problem.problem import HostProblem

__all__ = [
    "COPY_FRACTION",
    "MIN_GROWTH",
    "MIN_TERM_GAIN",
    "MIRROR_FACTOR",
    "UnexplainedFlatness",
    "find_descent_behind_hinge",
    "find_dormant_variables",
    "is_exact_fit",
    "join_names",
    "search_behind_edge",
]

_PROBE_DISTANCES = 2.0 ** np.arange(-1, 21)  # in sizes; a larger ratio would step over the range of the data
_ONSET_CHANGES = (1e3, 1e6)  # relative, in machine epsilons; the first is just measured to a few percent
_MAX_BISECTIONS = 55  # down to the rounding of the distance, where only a jump remains
_MAX_DECAY_LENGTH = 0.1  # of the distance; more belongs to a minimum as flat as x¹⁰
_MIN_TAIL_FRACTION = 0.02  # of the change, two decay lengths earlier: e⁻² on a tail, and 0 before a hinge
_REACH_FACTOR = 8  # times the largest variable at the onset; a peak is felt from about seven widths away
_MIN_MAGNITUDE = 0.01  # So small a weight lowers the value with one of its two signs.
_NUM_SEARCHES, _SEARCH_VALUES = 6, 100  # A single search keeps to the first dip that it finds.
_MAX_FRUITLESS_SEARCHES = 2  # If a term has a useful shape, nearly every search gains at least a little.
_MAX_SINGLE_MOVES = 12  # More dormant variables are weights of a network, or so many that a joint move finds an effect.
_MAX_SHIFT = 16  # entries between a variable and its counterpart in another component
COPY_FRACTION = 0.999  # of the way to that counterpart; two equal components are a saddle
MIN_TERM_GAIN = 0.01  # relative; a spare term gains less than this by fitting the noise
MIN_GROWTH = 1e3  # since the start; a valley that falls as 1/x looks level only after far more
MIRROR_FACTOR = -0.01  # On a floor that falls as 1/x, it gains a hundred times as much as all the way to infinity.


class UnexplainedFlatness(NamedTuple):
    """Why a flat end is no minimum, and the points from which aimed `restarts` may find one."""

    reason: str
    obstacle: Literal["plateau", "asymptote"]
    restarts: list[np.ndarray]


@np.errstate(all="ignore")  # Far trial points overflow.
def find_dormant_variables(problem: HostProblem, run: Run, flatness: Flatness) -> UnexplainedFlatness | None:
    """Move the variables that never had an effect far away, and test how an effect sets in."""
    start, objective = run.start, problem.objective
    if start is None or flatness.curvatures is None:
        return None
    sizes = variable_sizes_of(start)
    negligible = problem.tolerance * min(abs(run.value), abs(run.first_value))
    is_on_bound = np.isinf(flatness.curvatures) & (problem.lower < problem.upper)
    origin = np.where(is_on_bound, start, run.x)  # A bound may hold a weight at 0.
    is_dormant = flatness.curvatures * variable_sizes_of(run.x) ** 2 <= problem.tolerance * abs(run.value)
    if is_dormant.any() and is_on_bound.any():
        is_dormant |= is_on_bound & (np.abs(objective.gradient(run.x)) * sizes <= negligible)
    if edge := flatness.edge:  # Behind a weight of 0, nothing could have an effect.
        origin = np.where(edge.signs != 0, start, origin)
        is_dormant = edge.is_idle
    if is_dormant.any():
        is_dormant = is_dormant & (np.abs(objective.gradient(start)) * sizes <= negligible)
    if not is_dormant.any():
        return None

    moves = FeasibleMoves(problem, origin)
    move = _draw_move(is_dormant * sizes)
    way_back = is_dormant * (start - origin)
    has_run_away = np.any(np.abs(way_back) > MIN_GROWTH * sizes)
    copies = _copy_live_variables(moves, is_dormant)
    directions = [move, -move, *(copy - origin for copy in copies)]
    if 1 < np.count_nonzero(is_dormant) <= _MAX_SINGLE_MOVES:  # Together, a peak may narrow as fast as it approaches.
        directions += _list_single_moves(move)
    for direction in [way_back, *directions] if has_run_away else directions:
        if onset := _find_onset(moves, direction):
            distance, is_tail = onset
            reach = _REACH_FACTOR * np.max(np.abs(origin) + distance * np.abs(direction))
            restart = min(_list_searches(moves, is_dormant, reach), key=objective.value)

            # The lowest step of a staircase is a minimum, unless it is merely the last one that the numbers can hold.
            if is_tail or has_run_away or objective.value(restart) < objective.value(origin) - negligible:
                return _report_plateau(problem, is_dormant, sorted([restart, *copies], key=objective.value))
    return None


@np.errstate(all="ignore")
def find_descent_behind_hinge(problem: HostProblem, run: Run, flatness: Flatness) -> UnexplainedFlatness | None:
    """Test whether the variables that never had any effect can lower the value, as a dead center of k-means can.

    In a network, a hinge is a reason if the value can rise behind it, as it does for a dead ReLU unit.
    """
    objective = problem.objective
    if run.start is None or flatness.curvatures is None or flatness.curvatures.all():
        return None
    is_dormant = (flatness.curvatures == 0) & (objective.gradient(run.start) == 0)
    if not is_dormant.any():
        return None

    moves = FeasibleMoves(problem, run.x)
    level = objective.value(run.x)
    negligible = problem.tolerance * abs(level)
    copies = _copy_live_variables(moves, is_dormant)
    move = _draw_move(is_dormant * variable_sizes_of(run.x))
    if any(objective.value(copy) < level - negligible for copy in copies):
        ways = (distance * way for way in (move, -move, copies[0] - run.x) for distance in _PROBE_DISTANCES)
        if not any(moves.value_if_feasible(run.x + way) > level + negligible for way in ways):
            return _report_plateau(problem, is_dormant, copies)
    if objective.function.work.multiplies_matrices or np.count_nonzero(is_dormant) > _MAX_SINGLE_MOVES:
        return None

    # A peak of finite width has an effect once it is moved or widened far enough.
    def find_onset(way: np.ndarray) -> np.ndarray:
        points = (run.x + distance * way for distance in _PROBE_DISTANCES)
        return next((x for x in points if negligible < abs(moves.value_if_feasible(x) - level) < np.inf), 0 * way)

    reach = _REACH_FACTOR * np.max(np.abs([find_onset(way) for way in _list_single_moves(move)]))
    searches = _list_searches(moves, is_dormant, reach) if reach else []
    restart = min(searches, key=objective.value, default=run.x)
    return _report_plateau(problem, is_dormant, [restart]) if objective.value(restart) < level - negligible else None


def _list_single_moves(move: np.ndarray) -> list[np.ndarray]:
    """Split a move into those of its variables, each in both directions."""
    return [sign * move * (np.arange(len(move)) == i) for i in np.flatnonzero(move) for sign in (1, -1)]


def _draw_move(sizes: np.ndarray) -> np.ndarray:
    """Return a move of about these sizes. Equal moves could cancel."""
    return np.random.default_rng(0).uniform(0.5, 1, len(sizes)) * sizes


def _report_plateau(problem: HostProblem, is_dormant: np.ndarray, restarts: list[np.ndarray]) -> UnexplainedFlatness:
    reason = f"the loss has a plateau in {join_names(problem, is_dormant)}: start where it has a slope"
    return UnexplainedFlatness(reason, "plateau", restarts)


def _copy_live_variables(moves: FeasibleMoves, is_dormant: np.ndarray) -> list[np.ndarray]:
    """Return the lowest point, if any has an effect, at which the dormant variables take the values of nearby entries.

    A live component lies among the data, whose range may be too narrow for any probe to hit.
    """
    problem, x = moves.problem, moves.x
    max_shift = min(_MAX_SHIFT, len(x) // 2)
    shifts = [shift for shift in range(-max_shift, max_shift + 1) if shift]
    if (num_dormant := np.count_nonzero(is_dormant)) > _MAX_SHIFT:  # They may be whole rows of a wide matrix.
        shifts += [-num_dormant, num_dormant]
    ways = (is_dormant * (np.roll(x, shift) - x) for shift in shifts)
    points = [problem.clip_to_bounds(x + COPY_FRACTION * way) for way in ways]
    level = problem.objective.value(x)
    values = np.array([moves.value_if_feasible(point) for point in points])
    has_effect = np.isfinite(values) & (np.abs(values - level) > problem.tolerance * abs(level))
    return [points[np.argmin(np.where(has_effect, values, np.inf))]] if has_effect.any() else []


def _find_onset(moves: FeasibleMoves, direction: np.ndarray) -> tuple[float, bool] | None:
    """Return how far a ray is level if that ends in steps or in a tail like that of e⁻ˣ, and whether it is a tail."""
    problem, origin = moves.problem, moves.x
    value = problem.objective.value(origin)

    @functools.cache
    def change_at(distance: float) -> float:
        return abs(moves.value_if_feasible(origin + distance * direction) - value)

    def locate(change: float) -> float | None:
        level, beyond = 0.0, next((far for far in _PROBE_DISTANCES.tolist() if not change_at(far) <= change), None)
        for _ in range(_MAX_BISECTIONS):
            if beyond is not None and not change_at(beyond) <= 10 * change:
                middle = (level + beyond) / 2
                level, beyond = (middle, beyond) if change_at(middle) <= change else (level, middle)
        return beyond

    near, far = (locate(change * problem.machine_epsilon * abs(value)) for change in _ONSET_CHANGES)
    if near is None or far is None or not np.isfinite(change_at(far)):
        return None
    slopes = problem.objective.gradient(problem.clip_to_bounds(origin + far * direction))
    if change_at(far) <= 2 * change_at(near) or not slopes[direction != 0].any():
        return far, False
    decay_length = (far - near) / np.log(change_at(far) / change_at(near))
    is_gradual = change_at(near - 2 * decay_length) > _MIN_TAIL_FRACTION * change_at(near)
    return (far, True) if is_gradual and decay_length < _MAX_DECAY_LENGTH * near else None


@np.errstate(all="ignore")
def search_behind_edge(problem: HostProblem, run: Run, edge: Edge) -> list[np.ndarray]:
    """Return starts at which a term that the `edge` has switched off is used again: a lower point, or a live copy.

    The weight 0 is optimal only for the shape that its term happens to have, such as the rate b in exp(a + bt).
    """
    value_at = problem.objective.value
    negligible = problem.tolerance * abs(run.value)

    # Where several variables switch off the same term, none of them can switch it on alone.
    single_returns = (np.where(np.arange(len(run.x)) == i, edge.near_x, edge.far_x) for i in np.flatnonzero(edge.signs))
    has_shape = edge.is_idle.any() or any(abs(value_at(x) - run.value) <= negligible for x in single_returns)
    if not has_shape:
        return []
    reach = _REACH_FACTOR * np.max(variable_sizes_of(edge.near_x))
    searches = _list_searches(FeasibleMoves(problem, run.x), edge.is_undetermined, reach)
    may_gain = edge.is_idle.any()  # Without idle variables, the shape may be mere logits of a softmax.
    for count, x in enumerate(searches, 1):
        gain = run.value - value_at(x)
        if gain > MIN_TERM_GAIN * abs(run.value):
            return [x]
        may_gain |= gain > negligible
        if count == _MAX_FRUITLESS_SEARCHES and not may_gain:
            break
    if run.start is None or not edge.is_idle.any():
        return []
    return _copy_live_variables(FeasibleMoves(problem, np.where(edge.signs != 0, run.start, run.x)), edge.is_idle)


def _list_searches(moves: FeasibleMoves, mask: np.ndarray, reach: float) -> Iterator[np.ndarray]:
    return (_search_at_random(moves, mask, reach, seed) for seed in range(_NUM_SEARCHES))


def _search_at_random(moves: FeasibleMoves, mask: np.ndarray, reach: float, seed: int) -> np.ndarray:
    """Return the lowest point found where the masked variables have an effect, with magnitudes up to `reach`."""
    problem, x = moves.problem, moves.x
    random, n = np.random.default_rng(seed), len(x)
    level, lowest = problem.objective.value(x), np.inf
    reach = max(reach, _MIN_MAGNITUDE)
    for _ in range(_SEARCH_VALUES):
        # A position is about uniform among the data, while a weight or a width may have any order of magnitude.
        magnitudes = random.uniform(0, reach, n), np.exp(random.uniform(np.log(_MIN_MAGNITUDE), np.log(reach), n))
        draws = random.choice([-1, 1], n) * np.where(random.random(n) < 1 / 3, *magnitudes)
        trial = problem.clip_to_bounds(np.where(mask & (random.random(n) < 0.5), draws, x))
        if -np.inf < (value := moves.value_if_feasible(trial)) < lowest and value != level:
            x, lowest = trial, value
    return x


@np.errstate(all="ignore")  # A run without a minimum ends near overflow.
def is_exact_fit(problem: HostProblem, run: Run, flatness: Flatness) -> bool:
    """Return whether the value has vanished beside the first one, and beside its own terms, as tiny data have not."""
    tolerance = problem.tolerance
    terms = np.inf if flatness.curvatures is None else flatness.estimate_terms(run.x).sum()
    return abs(run.value) <= min(problem.machine_epsilon * min(abs(run.first_value), 1), tolerance**2 * terms)


def join_names(problem: HostProblem, mask: np.ndarray) -> str:
    """Name the masked variables in a message."""
    return join_first_names([problem.names[index] for index in np.flatnonzero(mask)], 4)
