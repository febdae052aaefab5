"""Moves away from a flat end of a run, after which a descent may find a lower point. They are the same in each call."""

import itertools

import numpy as np

from .problem.active_set import variable_sizes_of
from .problem.problem import HostProblem

__all__ = ["find_dead_moves", "perturb", "random_direction", "reverse_one_array"]

_PERTURBATION = 0.3  # the root mean square of the move along flat directions, relative to each variable's size
_MIN_DEAD_MOVE = 0.1  # relative to a variable's size; a perturbation moves it further than that anyway
_MAX_DEAD_RISE = 1e-3  # of the value, as the curvature predicts it for all moves together; a few steps regain it


def random_direction(n: int) -> np.ndarray:
    """Return a random unit vector of length n, the same in every call."""
    v = np.random.default_rng(n).standard_normal(n)
    return v / np.linalg.norm(v)


def perturb(x: np.ndarray, flat_direction: np.ndarray | None) -> np.ndarray:
    """Move a point along a direction without curvature, or at random. A symmetry then hardly raises the value."""
    sizes = variable_sizes_of(x)
    relative_move = random_direction(len(x)) if flat_direction is None else flat_direction / sizes
    root_mean_square = np.linalg.norm(relative_move) / np.sqrt(len(x))
    return x + sizes * np.clip(_PERTURBATION * relative_move / root_mean_square, -1, 1)


def reverse_one_array(problem: HostProblem, move: np.ndarray) -> np.ndarray:
    """Reverse a move in the array that moves most. A term that couples it to another array then changes its sign."""
    arrays = np.searchsorted(problem.array_ends, np.arange(len(move)), side="right")
    return np.where(arrays == arrays[np.argmax(np.abs(move))], -move, move)


@np.errstate(all="ignore")  # A variable on its bound has an infinite curvature.
def find_dead_moves(
    problem: HostProblem, start: np.ndarray | None, x: np.ndarray, value: float, curvatures: np.ndarray | None
) -> np.ndarray:
    """Return the moves from `start` to `x` of the variables that have lost all effect, and 0 for the others.

    A dead component of a mixture and a saturated unit are such variables. If the other entries of an array have
    drifted together, as the weights of a softmax do, a move counts from that drift.
    """
    if start is None or curvatures is None:
        return np.zeros(len(x))
    moves = x - start
    has_moved = np.abs(moves) > _MIN_DEAD_MOVE * variable_sizes_of(start)
    is_dead = has_moved & (curvatures * moves**2 <= _MAX_DEAD_RISE * abs(value) / len(x))
    for array in itertools.starmap(slice, itertools.pairwise(problem.array_ends)):
        live_moves = moves[array][~is_dead[array]]
        if len(live_moves) > 1 and np.ptp(live_moves) < abs(live_moves.mean()):
            moves[array] -= live_moves.mean()
    return np.where(is_dead, moves, 0)
