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

    Many models have such symmetries: a width may change its sign alone or with an area, and a frequency with its phase
    and its amplitude. Only nonlinear parameters are corrected, the earlier ones first; where `start` is NaN, they are
    to be positive. The result stays within the bounds. If nothing changes, `point` itself is returned.
    """
    desired_signs = np.sign(np.nan_to_num(start, nan=1.0))
    if not np.any(point * desired_signs < 0):
        return point

    # `try_limited_call` returns None if the model fails or takes too long.
    curve_values = try_limited_call(curve, point)
    if curve_values is None:
        return point

    def scale(indices: list[int], factor: float) -> np.ndarray:
        """Return a copy of the current point with the parameters of these indices multiplied by the factor."""
        scaled = point.copy()
        scaled[indices] *= factor
        return scaled

    def gives_curve(trial: np.ndarray, expected: np.ndarray, tolerance: float) -> bool:
        """Tell whether the parameters `trial` are within the bounds, and give the expected values."""
        is_feasible = np.all((lower <= trial) & (trial <= upper))
        trial_values = try_limited_call(curve, trial) if is_feasible else None
        return trial_values is not None and bool(np.max(np.abs(trial_values - expected)) <= tolerance)

    @functools.cache
    def is_linear(i: int) -> bool:
        """Test whether the curve is linear in parameter i: at 3/4 of it, it must be halfway to that at 1/2."""
        at_half = try_limited_call(curve, scale([i], 0.5))
        if at_half is None:
            return False
        change = at_half - curve_values
        return gives_curve(scale([i], 0.75), curve_values + change / 2, _LINEARITY_TOLERANCE * np.max(np.abs(change)))

    for i in range(len(point)):
        if point[i] * desired_signs[i] >= 0 or is_linear(i):
            continue

        # Try to flip this parameter alone, with any one partner, or with two partners near it in the vector. An earlier
        # nonlinear parameter whose sign is right already must not flip.
        others = [j for j in range(len(point)) if j != i and point[j] != 0]
        partners = [j for j in others if j > i or point[j] * desired_signs[j] <= 0 or is_linear(j)]
        nearby_pairs = itertools.combinations([j for j in partners if abs(j - i) <= _NUM_NEIGHBORS], 2)
        for companions in ((), *((j,) for j in partners), *nearby_pairs):
            flipped = scale([i, *companions], -1)
            if gives_curve(flipped, curve_values, _SAME_CURVE_TOLERANCE * np.max(np.abs(curve_values))):
                point = flipped
                break
    return point
