"""Interchangeable rows of weights that have no effect, but could have one, such as the center of an empty cluster.

No gradient leads such a row to the data. It is *idle* if a copy of the next row can replace it without changing the
training loss at all. It could have an effect if the loss falls when it is put beside the row that matters most.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from .constant_fit import ROUNDING

TrialModel = Callable[[PyTree, PyTree], PyTree]  # a function of the initial and the trained weights

MAX_TESTED_ROWS = 128  # Each costs an evaluation, and a start that leaves many clusters empty shows among so many.
_OFFSETS = [4.0**exponent for exponent in range(-5, 2)]  # in moves of a center; one is near its cluster's radius


def compute_relocated_losses(
    compute_loss: Callable[[TrialModel], float], final_loss: float, shapes: Sequence[Sequence[int]]
) -> list[float]:
    """Return for each row of the largest array the loss after its relocation, or NaN if it is not idle.

    So an average of several clients' results is finite for the rows that are idle on all of them.
    """
    shape = tuple(max(shapes, key=math.prod))
    losses = np.full(MAX_TESTED_ROWS, np.nan)

    def has_interchangeable_rows(axis: int) -> bool:
        rotation = functools.partial(_rearrange, shape, axis, np.roll(np.arange(shape[axis]), 1), np.zeros(shape[axis]))
        return shape[axis] > 1 and math.isclose(compute_loss(rotation), final_loss, rel_tol=ROUNDING)

    # The axes count from the end, since personal models are stacked along a further first one.
    axis = next(filter(has_interchangeable_rows, range(-len(shape), 0)), None)
    if axis is None:
        return losses.tolist()
    rows = np.arange(shape[axis])

    def compute_after_replacing(row: int, source: int, offset: float = 0.0) -> float:
        sources = np.where(rows == row, source, rows)
        return compute_loss(functools.partial(_rearrange, shape, axis, sources, offset * (rows == row)))

    copied_losses = np.array([compute_after_replacing(row, (row + 1) % len(rows)) for row in rows[:MAX_TESTED_ROWS]])
    idle_rows = np.flatnonzero(copied_losses == final_loss)
    if idle_rows.size:
        row = int(idle_rows[-1])
        source = int(np.nanargmax(copied_losses))
        losses[idle_rows] = np.fmin.reduce([compute_after_replacing(row, source, offset) for offset in _OFFSETS])
    return losses.tolist()


def _rearrange(
    shape: tuple[int, ...], axis: int, sources: np.ndarray, offsets: np.ndarray, start: PyTree, trained: PyTree
) -> PyTree:
    """In the arrays of this shape, take the rows `sources`, and add `offsets` times their moves."""

    def rearrange(x0: PyTree, x: PyTree) -> PyTree:
        if tuple(x0.shape) != shape:
            return x
        rows, moves = (array.swapaxes(axis, -1)[..., sources] for array in (x, x - x0))
        return (rows + arrays.convert_like(offsets, x) * moves).swapaxes(axis, -1)

    return jax.tree.map(rearrange, start, trained)
