"""The style of all plots, and the plots of a history and of a search. Matplotlib is imported at first use."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import numpy as np
from numpy.typing import ArrayLike

from ._multistart import Multistart
from ._outcome import escape_unprintable

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

LINE_COLORS = ("#1f5fa8", "#c2571a", "#2f7d4f", "#7a4fa3")
"""Colors of lines, in order."""

MAX_DRAWN_POINTS = 1500
"""More points are drawn as an image, whose size does not grow with their number."""

GRID_COLOR = "#e3e3e3"

_MAX_VALUE = 1e100  # larger values come from diverged runs, and would overflow in Matplotlib's axes

FigureMaker = Callable[[float, float], "Figure"]
"""Makes an empty figure of a width and a height in inches."""


def open_figure(width: float, height: float) -> Figure:
    """Make a figure that `pyplot.show` and notebooks show."""
    from matplotlib import pyplot

    return shown_once(pyplot.figure(figsize=(width, height), layout="constrained"))


def shown_once(figure: Figure) -> Figure:
    """Keep a notebook from showing a figure twice: as the value of a cell, and among its open figures."""
    vars(figure)["_repr_mimebundle_"] = functools.partial(_close_inline, figure)  # IPython calls it for the value
    return figure


def _close_inline(figure: Figure, **_: object) -> None:
    from matplotlib import pyplot

    if "inline" in pyplot.get_backend():
        pyplot.close(figure)


def hide_frame(axes: Axes) -> None:
    """Remove the top and the right side of a plot's frame."""
    axes.spines[["top", "right"]].set_visible(False)


def add_grid(axes: Axes) -> None:
    """Replace the top and the right side of a plot's frame by a faint grid."""
    axes.grid(color=GRID_COLOR, linewidth=0.6)
    hide_frame(axes)


def escape_math_text(text: str) -> str:
    """Escape text so that Matplotlib shows it as it is. It would read what is between dollar signs as mathematics."""
    return "\n".join(map(escape_unprintable, text.split("\n"))).replace("$", r"\$")


def plot_history(
    record: Mapping[str, ArrayLike],
    lower_bound: float | None,
    new_figure: FigureMaker = open_figure,
    labels: Sequence[str] = (),
) -> Figure:
    """Plot each quantity in a run's history against the steps, one panel each.

    `record` maps "step" and the name of each quantity to an array. If the objective has a known `lower_bound`, the
    panel of "value" shows the excess over it. A sweep has `labels` for the first axis of its arrays.
    """
    from matplotlib.ticker import MaxNLocator

    names = [name for name in record if name != "step"]
    steps = np.asarray(record["step"])
    figure = new_figure(7.2, 2.3 * len(names) + 0.3)
    panels = figure.subplots(len(names), 1, sharex=True, squeeze=False)[:, 0]

    for index, (axes, name) in enumerate(zip(panels, names, strict=True)):
        series = mask_diverged(np.asarray(record[name], np.float64))
        label = name.replace("_", " ")
        if name == "value" and lower_bound is not None:
            series = series - lower_bound
            label = "value − lower bound"
        runs = series.reshape(-1, series.shape[-1])  # a sweep has leading axes
        if suits_log_axis(runs[np.isfinite(runs)]):
            axes.set_yscale("log")
            runs = np.where(runs > 0, runs, np.nan)
        steps_by_run = np.broadcast_to(steps, series.shape).reshape(runs.shape)
        for number, run in enumerate(runs):
            color = f"C{number * len(labels) // len(runs)}" if labels else LINE_COLORS[index % len(LINE_COLORS)]
            _draw_series(axes, steps_by_run[number], run, color)
        axes.set_ylabel(escape_math_text(label))
        add_grid(axes)

    if labels:
        lines = panels[0].get_lines()
        panels[0].legend(lines[:: len(lines) // len(labels)], [*map(escape_math_text, labels)], frameon=False)
    panels[-1].set_xlabel("step")
    panels[-1].xaxis.set_major_locator(MaxNLocator("auto", integer=True, steps=[1, 2, 5, 10]))
    figure.align_ylabels(panels)
    return figure


def plot_multistart(record: Multistart) -> Figure:
    """Draw the lowest value of a search against the work, and the sorted ends of the chains."""
    from matplotlib.ticker import MaxNLocator

    best_color, first_color, *_ = LINE_COLORS
    figure = open_figure(7.2, 3.0)
    progress, chains = figure.subplots(1, 2)
    lowest_values = mask_diverged(record.history["value"])
    progress.step(record.history["gradients"], lowest_values, where="post", color=best_color)
    progress.set(xlabel="work in gradients", ylabel="lowest value so far", xlim=(0, None))
    progress.xaxis.set_major_locator(MaxNLocator(4))

    ranks = np.arange(1, len(record.chain_values) + 1)
    values = mask_diverged(record.chain_values)
    is_best = ranks <= record.num_reached
    chains.plot(ranks[is_best], values[is_best], "o", color=best_color, label="reached the best value")
    chains.plot(ranks[~is_best], values[~is_best], "o", color="gray", fillstyle="none", label="ended higher")
    chains.set(xlabel="chains, sorted", ylabel="value at the end")
    chains.xaxis.set_major_locator(MaxNLocator(6, integer=True, min_n_ticks=1))

    for axes, shown in ((progress, lowest_values), (chains, values)):
        if math.isfinite(record.first_value):
            axes.axhline(record.first_value, color=first_color, linestyle=":", label="first descent")
        if np.all(shown > 0) and suits_log_axis(shown):
            axes.set_yscale("log")
        add_grid(axes)
    figure.legend(*chains.get_legend_handles_labels(), loc="outside upper center", ncols=3, frameon=False)
    return figure


def mask_diverged(values: np.ndarray) -> np.ndarray:
    """Replace the values that are too large to draw by NaN."""
    return np.where(np.abs(values) < _MAX_VALUE, values, np.nan)


def _draw_series(axes: Axes, steps: np.ndarray, series: np.ndarray, color: str) -> None:
    indices = _find_outline_indices(series)
    marker = "." if len(steps) < 3 else None  # so few points would hardly show as a line
    axes.plot(steps[indices], series[indices], color=color, linewidth=1.4, marker=marker)


def _find_outline_indices(series: np.ndarray) -> np.ndarray:
    """Return the indices of the points that shape a long curve: its ends, and the extremes of each short window."""
    window = math.ceil(len(series) / MAX_DRAWN_POINTS)
    if window <= 2:
        return np.arange(len(series))
    windows = np.pad(series, (0, -len(series) % window), constant_values=np.nan).reshape(-1, window)
    starts = window * np.arange(len(windows))
    minima = starts + np.nan_to_num(windows, nan=np.inf).argmin(1)
    maxima = starts + np.nan_to_num(windows, nan=-np.inf).argmax(1)
    return np.unique(np.concatenate([[0, len(series) - 1], minima, maxima]))


def suits_log_axis(values: np.ndarray) -> bool:
    """Tell whether finite values are mostly positive and span more than a decade."""
    positive = values[values > 0]
    # A few values at or below zero come from rounding errors at the end, and need not be shown.
    return len(positive) > 0.9 * len(values) and positive.max() > 10 * positive.min()
