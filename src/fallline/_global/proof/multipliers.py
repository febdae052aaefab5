"""Multipliers for many small convex problems at once, by a primal–dual interior-point method.

Each box has the problem

    min  gᵀz + Σ vᵢ² / (2hᵢ)   with   v = c + Az + e∘ξ,   z, ξ ∈ [−1, 1],

in which a row with hᵢ = 0 is the constraint vᵢ = 0. Any λ gives the lower bound

    λᵀc − eᵀ|λ| − ½ Σ hᵢλᵢ² − ‖g + Aᵀλ‖₁,

so the accuracy of this method decides how good a bound is, and never whether it holds.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

__all__ = ["Relaxation", "multipliers"]

_MAX_ITERATIONS = 20  # at a reduction of the gap by 5 to 10 in each, enough for a relative gap of 1e-12
_CENTERING = 0.1  # fraction of the mean complementarity at which a step aims
_TO_BOUNDARY = 0.99
_PENALTY = 1e-10  # relative h of a constraint; the normal equations then keep five digits


class Relaxation(NamedTuple):
    """The problems of the module's docstring, with a first axis of boxes."""

    g: np.ndarray
    a: np.ndarray
    c: np.ndarray
    e: np.ndarray
    h: np.ndarray


def _times(matrices: np.ndarray, vectors: np.ndarray) -> np.ndarray:
    return (matrices @ vectors[..., None])[..., 0]


def _transposed_times(matrices: np.ndarray, vectors: np.ndarray) -> np.ndarray:
    return (vectors[:, None] @ matrices)[:, 0]


def multipliers(problem: Relaxation, target: np.ndarray) -> np.ndarray:
    """The best λ for each box. A box is left once its bound is above its `target`, or its minimum is below."""
    g, a, c, e, h = problem
    boxes, rows, columns = a.shape
    best, best_bound = np.zeros((boxes, rows)), -np.abs(g).sum(axis=1)

    is_constraint = h == 0
    outside = np.sign(c) * np.maximum(np.abs(c) - e, 0)
    guess = np.where(is_constraint, 0, outside / h)
    scale = (np.abs(g + _transposed_times(a, guess)).sum(axis=1) + (e * np.abs(guess)).sum(axis=1)) / (rows + columns)
    scale = (scale + np.abs(target) / (rows + columns) + 1e-200)[:, None]
    reach = np.abs(a).sum(axis=2) + np.abs(c) + 1e-100
    penalized = np.where(is_constraint, _PENALTY * reach**2 / scale, h)

    active = np.arange(boxes)
    x = np.zeros((boxes, columns + rows))  # z and ξ
    above, below = scale + x, scale + x  # multipliers of their upper and lower bounds
    for iteration in range(_MAX_ITERATIONS):
        room_above, room_below = 1 - x, 1 + x
        barrier = _CENTERING * np.mean(above * room_above + below * room_below, axis=1, keepdims=True) / 2
        stiffness = above / room_above + below / room_below
        force = barrier / room_above - barrier / room_below

        # Newton's equations, with ξ and λ eliminated
        compliance = e / stiffness[:, columns:]
        weights = 1 / (penalized + e * compliance)
        residual = c + _times(a, x[:, :columns]) + e * x[:, columns:] - compliance * force[:, columns:]
        normal = (a * weights[..., None]).transpose(0, 2, 1) @ a
        diagonal = np.einsum("bii->bi", normal)
        diagonal += stiffness[:, :columns] + 1e-15 * diagonal
        right = g + force[:, :columns] + _transposed_times(a, weights * residual)
        try:
            step_z = -np.linalg.solve(normal, right[..., None])[..., 0]
        except np.linalg.LinAlgError:
            break
        estimate = weights * (residual + _times(a, step_z))
        step = np.hstack([step_z, -(e * estimate + force[:, columns:]) / stiffness[:, columns:]])

        bound = np.sum(estimate * (c - h * estimate / 2) - e * np.abs(estimate), axis=1)
        bound -= np.abs(g + _transposed_times(a, estimate)).sum(axis=1)
        is_better = bound > best_bound[active]
        best[active[is_better]], best_bound[active[is_better]] = estimate[is_better], bound[is_better]

        step_above = (barrier + above * step) / room_above - above
        step_below = (barrier - below * step) / room_below - below
        primal = np.maximum(step / room_above, -step / room_below).max(axis=1, keepdims=True)
        dual = np.maximum(-step_above / above, -step_below / below).max(axis=1, keepdims=True)
        length = 1 / np.maximum(np.maximum(primal, dual) / _TO_BOUNDARY, 1)
        x, above, below = x + length * step, above + length * step_above, below + length * step_below

        excess = np.maximum(np.abs(c + _times(a, x[:, :columns])) - e, 0)
        value = np.sum(g * x[:, :columns], axis=1) + np.sum(excess**2 / (2 * penalized), axis=1)
        is_open = (best_bound[active] <= target) & ((value > target) | (iteration == 0)) & np.isfinite(value)
        if not is_open.any():
            break
        if not is_open.all():
            kept = (array[is_open] for array in (active, g, a, c, e, h, penalized, target, x, above, below))
            active, g, a, c, e, h, penalized, target, x, above, below = kept
    return best
