"""The plot of a forecast, for `Forecast.plot` and for reports."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from ..core.results._plots import LINE_COLORS, MAX_DRAWN_POINTS, escape_math_text

if TYPE_CHECKING:
    from matplotlib.axes import Axes


Intervals = Mapping[str, tuple[Any, Any]]
"""The lower and the upper limits of intervals, by their names."""


def draw_fan_chart(
    axes: Axes,
    title: str,
    observed: np.ndarray,
    medians: np.ndarray,
    intervals: Intervals,
    times: np.ndarray | None = None,
    time_label: str = "step",
) -> None:
    """Draw a fan chart: the end of an observed time series, followed by its forecast."""
    from matplotlib.dates import ConciseDateFormatter

    horizon = len(medians)  # the number of values in the forecast
    times = np.arange(1, len(observed) + horizon + 1) if times is None else times  # past and future

    past_length = 5 * horizon
    shown_count = max(40, past_length)
    past = slice(max(len(observed) - shown_count, 0), len(observed))
    has_many_points = past_length > MAX_DRAWN_POINTS
    axes.plot(times[past], observed[past], ".-", color="#444", linewidth=1, label="record", rasterized=has_many_points)

    # The forecast is drawn from the last observation on, so that the two curves join.
    last_observed = len(observed) - 1
    _draw_forecast(axes, observed[-1], medians, intervals, times[last_observed:], rasterized=has_many_points)

    axes.set(title=escape_math_text(title), xlabel=escape_math_text(time_label))
    has_dates = times.dtype.kind == "M"
    if has_dates:
        axes.xaxis.set_major_formatter(ConciseDateFormatter(axes.xaxis.get_major_locator()))
    axes.legend(frameon=False, fontsize="small", loc="center left", bbox_to_anchor=(1, 0.5))


def _draw_forecast(
    axes: Axes, last_value: float, medians: np.ndarray, intervals: Intervals, times: np.ndarray, *, rasterized: bool
) -> None:
    """Draw the median and the intervals of a forecast, starting from the last observed value.

    `times` has the time of that value and the forecast times. The first interval is filled, and the others are dashed.
    """
    axes.plot(times, [last_value, *medians], color=LINE_COLORS[0], label="median")
    for index, (name, (low, high)) in enumerate(intervals.items()):
        lower_edge = [last_value, *low]
        upper_edge = [last_value, *high]
        band = axes.fill_between(
            times, lower_edge, upper_edge, edgecolor=LINE_COLORS[index], facecolor="none", label=name
        )
        style = {"facecolor": LINE_COLORS[0], "alpha": 0.2} if index == 0 else {"linestyle": "--"}
        band.update({"rasterized": rasterized, **style})
