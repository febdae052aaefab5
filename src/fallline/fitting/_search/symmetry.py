"""Among parameters that differ in their signs but give the same curve, choose those that the model's author means."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable

import numpy as np

from .._limited_calls import try_limited_call

__all__ = ["normalize_signs"]

_NUM_NEIGHBORS = 3  # to each side of a parameter, among which those of the same term are looked for
_SAME_CURVE_TOLERANCE = 1e-12  # relative; a symmetry is exact but for rounding
_LINEARITY_TOLERANCE = 1e-7  # relative to the change of the curve, which may be much smaller than the curve


@np.errstate(all="ignore")
def normalize_signs(
    curve: Callable[[np.ndarray], np.ndarray],
    point: np.ndarray,
    start: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
) -> np.ndarray:
    """Flip signs of the parameters `point` toward those of `start`, wherever that leaves `curve(point)` unchanged.

    Each nonlinear parameter with the wrong sign is flipped in turn, alone or together with one or two other parameters,
    its partners. For example, w in a·sin(w·x) can flip together with a. A linear parameter such as a flips only as a
    partner, since the data determine its sign once the other parameters are set. Where `start` is NaN, the desired sign
    is positive.

    The result stays within the bounds. If nothing changes, `point` itself is returned.
    """
    desired_signs = np.sign(np.nan_to_num(start, nan=1.0))
    if not np.any(point * desired_signs < 0):
        return point
    original_curve = try_limited_call(curve, point)
    if original_curve is None:  # The model has failed, or has taken too long.
        return point

    @functools.cache  # Linearity belongs to the model, so each parameter is tested once, at the current point.
    def is_linear(i: int) -> bool:
        return _is_linear_in(curve, point, i, original_curve, lower, upper)

    def must_keep_sign(j: int, flipped_index: int) -> bool:
        """Tell whether parameter j is an earlier nonlinear parameter whose sign is already right."""
        # `not … <= 0` is true for the right sign, and also for NaN.
        return j < flipped_index and not point[j] * desired_signs[j] <= 0 and not is_linear(j)

    # Each accepted flip replaces `point`. The two functions above always see the latest `point`.
    for i in range(len(point)):
        if point[i] * desired_signs[i] >= 0 or is_linear(i):
            continue
        others = [j for j in range(len(point)) if j != i and point[j] != 0]
        possible_partners = [j for j in others if not must_keep_sign(j, flipped_index=i)]
        for indices in _list_joint_flips(i, possible_partners):
            flipped = _scale_entries(point, indices, -1)
            tolerance = _SAME_CURVE_TOLERANCE * np.max(np.abs(original_curve))
            if _is_close(_evaluate_within_bounds(curve, flipped, lower, upper), original_curve, tolerance):
                point = flipped
                break
    return point


def _evaluate_within_bounds(
    curve: Callable[[np.ndarray], np.ndarray], point: np.ndarray, lower: np.ndarray, upper: np.ndarray
) -> np.ndarray | None:
    """Return `curve(point)`, or None if the point is out of bounds, or if the call fails or takes too long."""
    is_feasible = np.all((lower <= point) & (point <= upper))
    return try_limited_call(curve, point) if is_feasible else None


def _is_linear_in(
    curve: Callable[[np.ndarray], np.ndarray],
    point: np.ndarray,
    index: int,
    curve_values: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
) -> bool:
    """Test whether the curve is linear in the parameter with this index. `curve_values` is `curve(point)`.

    A linear curve changes half as much when the parameter shrinks by 1/4 as when it shrinks by 1/2.
    """
    at_half = try_limited_call(curve, _scale_entries(point, [index], 0.5))
    if at_half is None:  # The model has failed, or has taken too long.
        return False
    change = at_half - curve_values
    at_three_quarters = _evaluate_within_bounds(curve, _scale_entries(point, [index], 0.75), lower, upper)
    return _is_close(at_three_quarters, curve_values + change / 2, _LINEARITY_TOLERANCE * np.max(np.abs(change)))


def _scale_entries(point: np.ndarray, indices: list[int], factor: float) -> np.ndarray:
    """Return a copy of a point in which the entries with these indices are multiplied by the factor."""
    scaled = point.copy()
    scaled[indices] *= factor
    return scaled


def _is_close(values: np.ndarray | None, expected: np.ndarray, tolerance: float) -> bool:
    """Return whether there are values, and all are within an absolute tolerance of the expected values."""
    return values is not None and bool(np.max(np.abs(values - expected)) <= tolerance)


def _list_joint_flips(index: int, partners: list[int]) -> list[list[int]]:
    """List the sets of parameters to flip: `index` alone, with any one partner, and with two partners near it."""
    nearby_partners = [j for j in partners if abs(j - index) <= _NUM_NEIGHBORS]
    with_one = [[index, j] for j in partners]
    with_two = [[index, j, k] for j, k in itertools.combinations(nearby_partners, 2)]
    return [[index], *with_one, *with_two]
