"""Choose how far each width and each stack shrinks, for the least predicted harm within a limit on the time.

The harms of the dimensions add up, and so do the times that they save. But a deleted block takes its units along: the
harm and the saving of a width count only for the fraction of its layers that is left.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np


class TradeoffCurve(NamedTuple):
    """For each level of one dimension, from the dense model on: the `output_error` and the fraction `time_saved`."""

    output_error: np.ndarray
    time_saved: np.ndarray


class TradeoffModel(NamedTuple):
    """The curves of the `width_curves` and of the `stack_curves`, whose level is the number of deleted blocks.

    `overlap[w, s]` is the fraction of the layers of width w that lies in one block of stack s.
    """

    width_curves: Sequence[TradeoffCurve]
    stack_curves: Sequence[TradeoffCurve]
    overlap: np.ndarray

    def predict_error_and_time(self, levels: Sequence[np.ndarray | int]) -> tuple[np.ndarray, np.ndarray]:
        """Predict the harm of an architecture, and its running time as a fraction of the dense model's.

        The harm is the error of the model's outputs. `levels` has an index into the curve of each width, and then the
        number of blocks deleted from each stack. Arrays of levels broadcast against each other.
        """
        width_levels = levels[: len(self.width_curves)]
        deleted_counts = levels[len(self.width_curves) :]
        harm = np.zeros(())
        time = np.ones(())
        for curve, level in zip(self.stack_curves, deleted_counts, strict=True):
            harm = harm + curve.output_error[level]
            time = time - curve.time_saved[level]

        # Narrowing a layer neither harms nor saves time once its block is deleted. `overlaps` has, for each stack, the
        # fraction of this width's layers that lies in one of its blocks.
        for curve, level, overlaps in zip(self.width_curves, width_levels, self.overlap, strict=True):
            surviving_fraction = 1 - sum(
                overlap * blocks for overlap, blocks in zip(overlaps, deleted_counts, strict=True)
            )
            harm = harm + surviving_fraction * curve.output_error[level]
            time = time - surviving_fraction * curve.time_saved[level]
        return harm, time


def choose_pruning_levels(tradeoff_model: TradeoffModel, max_time_fraction: float) -> tuple[list[int], float]:
    """Choose how far to shrink each width and stack, for the least predicted harm within a fraction of the dense time.

    Return a level for each, which is an index into its curve, and the harm. The method is block coordinate descent from
    the smallest model. If even that is too slow, its levels are returned with infinite harm.
    """
    # A dimension is one width or one stack. Its level 0 is the dense model, and its last level is the smallest.
    level_counts = [len(curve.output_error) for curve in (*tradeoff_model.width_curves, *tradeoff_model.stack_curves)]
    levels = [count - 1 for count in level_counts]
    harm, time = map(float, tradeoff_model.predict_error_and_time(levels))
    if time > max_time_fraction:
        return levels, np.inf

    # At the time limit one dimension can grow only if another shrinks, so all levels of a pair are tried together.
    pairs = list(itertools.combinations(range(len(levels)), min(2, len(levels))))
    has_improved = True
    while has_improved:
        has_improved = False
        for pair in pairs:
            # The pair's dimensions range over all their levels, while the other dimensions keep their current ones.
            grids = np.meshgrid(*(np.arange(level_counts[dimension]) for dimension in pair))
            grid_of = dict(zip(pair, grids, strict=True))
            trial_levels = [grid_of.get(dimension, level) for dimension, level in enumerate(levels)]
            harms, times = tradeoff_model.predict_error_and_time(trial_levels)
            feasible_harms = np.where(times <= max_time_fraction, harms, np.inf)

            if feasible_harms.min() < harm:
                harm = float(feasible_harms.min())
                has_improved = True
                for dimension, grid in grid_of.items():
                    levels[dimension] = int(grid.flat[feasible_harms.argmin()])
    return levels, harm
