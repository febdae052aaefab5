"""The terms of a fitted sum in a plot, for `Fit.plot` and for the command's report."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.legend import Legend

__all__ = ["draw_terms"]

_COLORS = ("C2", "C3", "C4", "C5", "C6", "C7", "C8", "C9")  # the data and the curve have the first two
_LONGEST_LABEL = 36  # characters


def draw_terms(
    ax: Axes, x: np.ndarray, terms: Mapping[str, np.ndarray], data_range: tuple[float, float]
) -> Legend | None:
    """Draw two or more terms as dashed lines. They widen the axis by at most twice the range of the data."""
    if len(terms) < 2:
        return None
    lines = [
        ax.plot(x, values, "--", color=_COLORS[i % len(_COLORS)], linewidth=1, gid="term", zorder=1.5)[0]
        for i, values in enumerate(terms.values())
    ]
    low, high = data_range
    least, most = (float(end(list(terms.values()))) for end in (np.nanmin, np.nanmax))
    if high > low and (least < low - 2 * (high - low) or most > high + 2 * (high - low)):
        ax.set_ylim(low - 0.05 * (high - low), high + 0.05 * (high - low))
    if len(terms) > len(_COLORS):
        return None
    labels = [text if len(text) <= _LONGEST_LABEL else f"{text[: _LONGEST_LABEL - 1]}…" for text in terms]
    legend = ax.legend(
        lines, [f" {label}" for label in labels], fontsize="x-small", framealpha=0.6
    )  # a leading _ hides one
    for text in legend.get_texts():
        text.set_parse_math(False)
    return legend
