"""Of the points that give the same curve, the one that the author of the model means."""

from __future__ import annotations

import functools
import itertools
from collections.abc import Callable

import numpy as np

from .._limited_calls import trial_call

__all__ = ["plainest"]

_NEIGHBORS = 3  # to each side of a parameter, among which those of the same term are looked for


@np.errstate(all="ignore")
def plainest(
    curve: Callable[[np.ndarray], np.ndarray],
    point: np.ndarray,
    start: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
) -> np.ndarray:
    """The point whose nonlinear parameters have the signs of `start`, as far as that leaves the curve the same.

    Where the start is NaN, they are to be positive. A width changes its sign alone or with an area, and a frequency
    with its phase and its amplitude. Earlier parameters go first.
    """
    signs = np.sign(np.nan_to_num(start, nan=1.0))
    if not np.any(point * signs < 0) or (values := trial_call(curve, point)) is None:
        return point

    def changed(places: list[int], factor: float) -> np.ndarray:
        other = point.copy()
        other[places] *= factor
        return other

    def has_values(other: np.ndarray, expected: np.ndarray, tolerance: float) -> bool:
        found = trial_call(curve, other) if np.all((lower <= other) & (other <= upper)) else None
        return found is not None and bool(np.max(np.abs(found - expected)) <= tolerance)

    @functools.cache
    def is_amplitude(i: int) -> bool:
        half = trial_call(curve, changed([i], 0.5))
        change = 0.0 if half is None else half - values
        return half is not None and has_values(changed([i], 0.75), values + change / 2, 1e-7 * np.max(np.abs(change)))

    for i in range(len(point)):
        if point[i] * signs[i] >= 0 or is_amplitude(i):
            continue
        free = [j for j in range(len(point)) if j != i and point[j]]
        partners = [j for j in free if j > i or point[j] * signs[j] <= 0 or is_amplitude(j)]
        pairs = itertools.combinations([j for j in partners if abs(j - i) <= _NEIGHBORS], 2)
        for group in ((), *((j,) for j in partners), *pairs):
            if has_values(other := changed([i, *group], -1), values, 1e-12 * np.max(np.abs(values))):
                point = other
                break
    return point
