"""`Multistart`: the record of a search for a lower minimum, which says how far to trust its answer."""

from __future__ import annotations

import dataclasses
import math
from typing import TYPE_CHECKING

import numpy as np

from ._outcome import Outcome
from ._plots import LINE_COLORS, add_grid, mask_diverged, open_figure, suits_log_axis

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = ["Multistart"]


@dataclasses.dataclass(frozen=True, eq=False)
class Multistart(Outcome):
    """What `minimize(..., starts=)` has found. Even if all chains agree, a lower minimum may exist.

    **Fields:**
    - `first_value`: the minimum of a call without `starts`; NaN if that run has diverged, collapsed or is infeasible.
    - `best_value`: the value of the solution.
    - `chain_values`: the value at which each independent chain has ended, the lowest first. A descent from a given or
      drawn start counts as a chain.
    - `num_reached`: the number of chains that have reached the best value.
    - `num_diverged`: the number of descents that were discarded because they collapsed or diverged.
    - `history`: arrays of the lowest `"value"` so far, and of the work until then in `"gradients"`.
    """

    first_value: float
    best_value: float
    chain_values: np.ndarray
    num_reached: int
    num_diverged: int
    history: dict[str, np.ndarray] = dataclasses.field(repr=False)

    def __str__(self) -> str:
        if not len(self.chain_values):
            return "search: no descent reached a minimum"
        first = "found no minimum" if math.isnan(self.first_value) else f"ended at {self.first_value:.6g}"
        chains = "1 chain" if len(self.chain_values) == 1 else f"{len(self.chain_values)} chains"
        return f"search: the first descent {first}; {self.num_reached} of {chains} reached {self.best_value:.6g}"

    def plot(self) -> Figure:
        """Draw the lowest value against the work, and the sorted ends of the chains. Return Matplotlib's figure."""
        from matplotlib.ticker import MaxNLocator

        best_color, first_color, *_ = LINE_COLORS
        figure = open_figure(7.2, 3.0)
        progress, chains = figure.subplots(1, 2)
        lowest_values = mask_diverged(self.history["value"])
        progress.step(self.history["gradients"], lowest_values, where="post", color=best_color)
        progress.set(xlabel="work in gradients", ylabel="lowest value so far", xlim=(0, None))
        progress.xaxis.set_major_locator(MaxNLocator(4))

        ranks = np.arange(1, len(self.chain_values) + 1)
        values = mask_diverged(self.chain_values)
        is_best = ranks <= self.num_reached
        chains.plot(ranks[is_best], values[is_best], "o", color=best_color, label="reached the best value")
        chains.plot(ranks[~is_best], values[~is_best], "o", color="gray", fillstyle="none", label="ended higher")
        chains.set(xlabel="chains, sorted", ylabel="value at the end")
        chains.xaxis.set_major_locator(MaxNLocator(6, integer=True, min_n_ticks=1))

        for axes, shown in ((progress, lowest_values), (chains, values)):
            if math.isfinite(self.first_value):
                axes.axhline(self.first_value, color=first_color, linestyle=":", label="first descent")
            if np.all(shown > 0) and suits_log_axis(shown):
                axes.set_yscale("log")
            add_grid(axes)
        figure.legend(*chains.get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
        return figure
