"""Draw phase diagrams: success rates as colors, and a line where a given rate is reached."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np
from jaxtyping import Float

from ..core.errors import InputError
from ..recovery.phase_diagram import PhaseDiagram
from .figures import LINE_COLORS, new_figure, to_svg

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["draw_phase_diagram", "save_phase_diagram"]


def draw_phase_diagram(diagram: PhaseDiagram, axes: Axes, *, rate: float | None = 0.5) -> None:
    """Draw a phase diagram on Matplotlib axes: `first` on the horizontal axis, `second` on the vertical one.

    **Arguments:**
    - `axes`: Matplotlib axes. A color bar is added.
    - `rate`: a line is drawn at `PhaseDiagram.threshold`, where this success rate is reached. None draws no line.
    """
    from matplotlib.colors import LinearSegmentedColormap

    # `rates` is indexed by (first, second), and Matplotlib expects (y, x).
    colormap = LinearSegmentedColormap.from_list("success", ["#10243d", LINE_COLORS[0], "#f4f6f8"])
    x_edges = _find_cell_edges(diagram.first)
    y_edges = _find_cell_edges(diagram.second)
    mesh = axes.pcolormesh(
        x_edges, y_edges, diagram.rates.T, cmap=colormap, vmin=0, vmax=1, linewidth=0, rasterized=True
    )
    trials = "1 trial" if diagram.seeds == 1 else f"{diagram.seeds} trials"
    colorbar = axes.figure.colorbar(mesh, ax=axes, label=f"success rate of {trials}", pad=0.02)
    colorbar.ax.spines["outline"].set_visible(False)

    axes.set(xlabel=diagram.labels[0], ylabel=diagram.labels[1])

    for axis, values in ((axes.xaxis, diagram.first), (axes.yaxis, diagram.second)):
        if len(values) == 1:
            axis.set_ticks(values)
    axes.spines[:].set_visible(False)
    if rate is None:
        return

    # For each row, `threshold` gives the value of `first` at which the rate is reached. Draw a staircase along the left
    # edges of those cells, with a gap (NaN) in rows that never reach it.
    threshold_column = np.searchsorted(diagram.first, diagram.threshold(rate))
    is_reached = threshold_column < len(diagram.first)
    boundary_x = np.where(is_reached, x_edges[threshold_column], np.nan)
    axes.stairs(boundary_x, y_edges, orientation="horizontal", baseline=None, color=LINE_COLORS[1], linewidth=1.8)
    if is_reached.any():
        colorbar.ax.axhline(rate, color=LINE_COLORS[1], linewidth=1.8)


def _find_cell_edges(centers: Float[np.ndarray, " k"]) -> Float[np.ndarray, " k+1"]:
    """Put the edges of cells halfway between their centers. The first and the last cell are symmetric."""
    if len(centers) == 1:
        return centers[0] + np.array([-0.5, 0.5])
    inner_edges = (centers[1:] + centers[:-1]) / 2
    return np.concatenate([[2 * centers[0] - inner_edges[0]], inner_edges, [2 * centers[-1] - inner_edges[-1]]])


def save_phase_diagram(diagram: PhaseDiagram, path: str | Path, *, rate: float | None = 0.5) -> Path:
    """Write a phase diagram to a PNG or SVG file, and return its path.

    **Raises:** `InputError` for another suffix, or a folder that does not exist.
    """
    path = Path(path)
    if path.suffix not in (".png", ".svg"):
        raise InputError("path", got=path, expected="a name that ends in .png or .svg")
    if not path.parent.is_dir():
        raise InputError("path", got=path, expected=f"a file in a folder that exists: there is no {path.parent}")
    figure = new_figure(5.6, 4.0)
    draw_phase_diagram(diagram, figure.subplots(), rate=rate)
    if path.suffix == ".svg":
        path.write_text(to_svg(figure), encoding="utf-8")
    else:
        figure.savefig(path, dpi=160)
    return path
