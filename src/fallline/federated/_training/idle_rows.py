"""Interchangeable rows of weights that have no effect, but could have one, such as the center of an empty cluster.

No gradient leads such a row to the data. It is *idle* if a copy of the next row can replace it without changing the
training loss at all. It could have an effect if the loss falls when it is put beside the row that matters most.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from .constant_fit import ROUNDING

TrialModel = Callable[[PyTree, PyTree], PyTree]  # a function of the initial and the trained weights

MAX_TESTED_ROWS = 128  # Each costs an evaluation, and a start that leaves many clusters empty shows among so many.
_OFFSETS = [4.0**exponent for exponent in range(-5, 2)]  # in moves of a center; one is near its cluster's radius


class _Layout(NamedTuple):
    """Where the rows may be: all arrays of one `shape` are stacked, reshaped to `view`, and split along its `axis`.

    The axis counts from the end, since personal models are stacked along a further first one.
    """

    shape: tuple[int, ...]
    view: tuple[int, ...]
    axis: int

    @property
    def rows(self) -> np.ndarray:
        return np.arange(self.view[self.axis])

    def rearrange(self, sources: np.ndarray, offsets: np.ndarray, start: PyTree, trained: PyTree) -> PyTree:
        """Take the rows `sources` of the trained weights, and add `offsets` times their moves."""
        leaves, structure = jax.tree.flatten(trained)
        initial_leaves = structure.flatten_up_to(start)
        indices = [index for index, leaf in enumerate(initial_leaves) if tuple(leaf.shape) == self.shape]
        stack_axis = -len(self.shape) - 1
        stack = arrays.array_namespace(trained).stack
        x = stack([leaves[index] for index in indices], stack_axis)
        moves = stack([leaves[index] - initial_leaves[index] for index in indices], stack_axis)

        def take_rows(array: PyTree) -> PyTree:
            return array.reshape(*x.shape[:stack_axis], *self.view).swapaxes(self.axis, -1)[..., sources]

        rows = take_rows(x) + arrays.convert_like(offsets, x) * take_rows(moves)
        rearranged = rows.swapaxes(self.axis, -1).reshape(x.shape)
        for position, index in enumerate(indices):
            leaves[index] = rearranged[..., position, *[slice(None)] * len(self.shape)]
        return structure.unflatten(leaves)


def _list_layouts(shapes: Sequence[Sequence[int]]) -> list[_Layout]:
    """List the ways in which the largest arrays may hold rows: along an axis, one each, or in a flattened matrix."""
    shape = tuple(max(shapes, key=math.prod))
    count = sum(tuple(other) == shape for other in shapes)
    view = (count, *shape)
    layouts = [_Layout(shape, view, axis) for axis in (*range(-len(shape), 0), -len(view))]
    if len(shape) == 1:
        # Groups of interchangeable rows are interchangeable too, so the finest division comes first.
        for row_count in range(min(shape[0] // 2, MAX_TESTED_ROWS), 1, -1):
            row_length, remainder = divmod(shape[0], row_count)
            if not remainder:
                layouts.append(_Layout(shape, (count, row_count, row_length), -2))
                layouts.append(_Layout(shape, (count, row_length, row_count), -1))
    return [layout for layout in layouts if len(layout.rows) > 1]


def compute_relocated_losses(
    compute_loss: Callable[[TrialModel], float], final_loss: float, shapes: Sequence[Sequence[int]]
) -> list[float]:
    """Return for each row of the largest arrays the loss after its relocation, or NaN if it is not idle.

    So an average of several clients' results is finite for the rows that are idle on all of them.
    """
    losses = np.full(MAX_TESTED_ROWS, np.nan)

    def has_interchangeable_rows(layout: _Layout) -> bool:
        # A rotation alone may only move the entries of an idle row to the wrong places.
        orders = np.roll(layout.rows, 1), np.flip(layout.rows).copy()
        trials = (functools.partial(layout.rearrange, order, np.zeros(len(order))) for order in orders)
        return all(math.isclose(compute_loss(trial), final_loss, rel_tol=ROUNDING) for trial in trials)

    layout = next(filter(has_interchangeable_rows, _list_layouts(shapes)), None)
    if layout is None:
        return losses.tolist()
    rows = layout.rows

    def compute_after_replacing(row: int, source: int, offset: float = 0.0) -> float:
        sources = np.where(rows == row, source, rows)
        return compute_loss(functools.partial(layout.rearrange, sources, offset * (rows == row)))

    copied_losses = np.array([compute_after_replacing(row, (row + 1) % len(rows)) for row in rows[:MAX_TESTED_ROWS]])
    idle_rows = np.flatnonzero(copied_losses == final_loss)
    if idle_rows.size:
        row = int(idle_rows[-1])
        source = int(np.nanargmax(copied_losses))
        losses[idle_rows] = np.fmin.reduce([compute_after_replacing(row, source, offset) for offset in _OFFSETS])
    return losses.tolist()
