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
        """Predict the output error of a pruned architecture, and its running time relative to the unpruned model.

        A model shrinks in two ways: sets of layers are narrowed, and blocks are deleted from stacks of residual blocks.
        Each set and each stack has a curve of measured errors and saved times. The prediction adds up one point of each
        curve.

        `levels` has the index of that point for each curve, first for `width_curves` and then for `stack_curves`.
        Arrays of indices broadcast against each other.
        """
        layer_set_count = len(self.width_curves)
        narrowing_levels = levels[:layer_set_count]
        deleted_counts = levels[layer_set_count:]

        # The index into the curve of a stack is the number of its deleted blocks.
        error = np.zeros(())
        time = np.ones(())
        for curve, deleted_count in zip(self.stack_curves, deleted_counts, strict=True):
            error = error + curve.output_error[deleted_count]
            time = time - curve.time_saved[deleted_count]

        # Narrowing has no effect on deleted layers, so only the surviving share of each set of layers counts.
        for curve, level, block_shares in zip(self.width_curves, narrowing_levels, self.overlap, strict=True):
            # Deleting one block of stack s deletes the share `block_shares[s]` of this set.
            deleted_share = sum(share * count for share, count in zip(block_shares, deleted_counts, strict=True))
            surviving_share = 1 - deleted_share
            error = error + surviving_share * curve.output_error[level]
            time = time - surviving_share * curve.time_saved[level]
        return error, time


def choose_pruning_levels(tradeoff_model: TradeoffModel, max_time_fraction: float) -> tuple[list[int], float]:
    """Minimize the predicted output error subject to a limit on the running time, by block coordinate descent.

    Each coordinate is an integer level that says how far a layer width, or a sequence of repeated blocks, shrinks.
    Level 0 is the dense model, and the last level is the smallest model. The descent starts at the smallest model.

    Return the levels and their predicted error. If even the smallest model takes more than `max_time_fraction` of the
    dense model's time, the error is infinite.
    """
    # Each coordinate has a curve, which holds the measured output error at each of its levels.
    error_curves = (*tradeoff_model.width_curves, *tradeoff_model.stack_curves)
    level_counts = [len(curve.output_error) for curve in error_curves]
    levels = [count - 1 for count in level_counts]
    best_error, min_time = map(float, tradeoff_model.predict_error_and_time(levels))
    if min_time > max_time_fraction:
        return levels, np.inf

    # At the time limit, one part of the model can grow only if another part shrinks. So coordinates move in pairs. If
    # there is only one coordinate, it moves alone.
    coordinate_pairs = list(itertools.combinations(range(len(levels)), min(2, len(levels))))
    has_improved = True
    while has_improved:
        has_improved = False
        for pair in coordinate_pairs:
            # Try all combinations of the pair's levels at once.
            grids = np.meshgrid(*(np.arange(level_counts[coordinate]) for coordinate in pair))
            grid_by_coordinate = dict(zip(pair, grids, strict=True))

            # The other coordinates keep their scalar levels, which broadcast against the grids.
            broadcast_levels = [grid_by_coordinate.get(coordinate, level) for coordinate, level in enumerate(levels)]
            errors, times = tradeoff_model.predict_error_and_time(broadcast_levels)
            feasible_errors = np.where(times <= max_time_fraction, errors, np.inf)

            if feasible_errors.min() < best_error:
                best_error = float(feasible_errors.min())
                has_improved = True

                # Move the pair to the best grid point. `argmin` gives an index into the flattened grid.
                for coordinate, grid in grid_by_coordinate.items():
                    levels[coordinate] = int(grid.flat[feasible_errors.argmin()])
    return levels, best_error
