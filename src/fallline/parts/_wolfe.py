"""The line search of the quasi-Newton methods, for NumPy and for compiled code.

A step s from a point with gradient g meets the weak Wolfe conditions if the value falls by at least −c₁ gᵀs (Armijo),
and the new gradient has g₊ᵀs ≥ c₂ gᵀs. Unlike the strong conditions, they can be met across a kink.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NamedTuple

import numpy as np
from jaxtyping import Array, PyTree

from .backends import backend_of

__all__ = ["Scalar", "Search", "search_wolfe", "start_search", "try_length"]

Scalar = float | np.floating | Array

_ARMIJO = 1e-4  # c₁, the usual one
_CURVATURE = 0.9  # c₂, the usual one for quasi-Newton methods


class Search(NamedTuple):
    """The longest step that met Armijo's condition with its point and value, the shortest that failed, and the next."""

    point: PyTree
    value: Scalar
    low: Scalar
    high: Scalar
    length: Scalar
    trials: int | Array
    is_found: bool | Array


def search_wolfe(
    start: PyTree,
    value: Scalar,
    evaluate: Callable[[Scalar], tuple[PyTree, Scalar, Scalar]],
    differentiate: Callable[[PyTree], tuple[PyTree, Scalar]],
    *,
    trials: int,
    curvature: float = _CURVATURE,
    rounding: float = 0.0,
    is_smooth: bool = False,
) -> tuple[PyTree, bool | Array]:
    """A point along a path from `start`, whose `value` is given, and whether the search has succeeded.

    **Arguments:**
    - `evaluate(length)`: a trial point, its value, and gᵀs; NaN for that ends the search.
    - `differentiate(trial)`: the point with its gradient, and g₊ᵀs. It is called only after a sufficient decrease.
    - `curvature`: c₂; `rounding`: a rise of the value that does not count.
    - `is_smooth`: whether to interpolate, and to accept Armijo's condition alone once a step was too long. Otherwise
      the length is doubled and bisected (Lewis and Overton 2013).
    """
    xp, _, _, while_loop = backend_of(value)
    settings = {"trials": trials, "curvature": curvature, "rounding": rounding, "is_smooth": is_smooth}
    advance = functools.partial(try_length, value=value, evaluate=evaluate, differentiate=differentiate, **settings)
    first = start_search(start, value)
    last = while_loop(lambda now: xp.logical_not(now.is_found) & (now.trials < trials), advance, first)
    return last.point, last.low > 0 if is_smooth else last.is_found


def start_search(start: PyTree, value: Scalar) -> Search:
    """The search before its first trial, which has the length 1."""
    zero = backend_of(value).xp.zeros_like(value)
    return Search(start, value, zero, zero + np.inf, zero + 1, 0, False)


def try_length(
    now: Search,
    value: Scalar,
    evaluate: Callable[[Scalar], tuple[PyTree, Scalar, Scalar]],
    differentiate: Callable[[PyTree], tuple[PyTree, Scalar]],
    *,
    trials: int,
    curvature: float = _CURVATURE,
    rounding: float = 0.0,
    is_smooth: bool = False,
) -> Search:
    """The search after one more trial, for a caller with a loop of its own. Arguments are those of `search_wolfe`."""
    xp, select, cond, _ = backend_of(value)
    zero = xp.zeros_like(value)
    trial, reached, slope = evaluate(now.length)
    is_lower = reached < (now.value if is_smooth else value) + rounding
    is_lower &= reached <= value + _ARMIJO * slope + rounding
    point, end_slope = cond(is_lower, lambda: differentiate(trial), lambda: (now.point, zero + np.nan))
    accepted = now._replace(point=point, value=reached, low=now.length)
    now = select(xp.isfinite(end_slope), accepted, now._replace(high=now.length))
    is_found = xp.isfinite(end_slope) & (end_slope >= curvature * slope)
    shorter = (now.low + now.high) / 2
    if is_smooth:
        is_found |= (now.low > 0) & (now.high < np.inf)
        # The minimum of the parabola through value, slope and new value, within the usual safeguards.
        fraction = xp.where(xp.isfinite(reached), xp.divide(-0.5 * slope, reached - value - slope), 0.25)
        shorter = now.length * xp.clip(xp.nan_to_num(fraction, nan=0.25), 0.1, 0.5)
    length = select(now.high < np.inf, shorter, (4 if is_smooth else 2) * now.low)
    return now._replace(length=length, trials=select(xp.isfinite(slope), now.trials + 1, trials), is_found=is_found)
