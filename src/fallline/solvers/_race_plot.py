"""The plots of a race, for `Race.plot` and for reports."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Protocol

import numpy as np

from ..core.results._plots import (
    LINE_COLORS,
    FigureMaker,
    add_grid,
    escape_math_text,
    mask_diverged,
    open_figure,
    suits_log_axis,
)
from ._race_curves import RunCurves, compute_standard_error

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

_LINE_STYLES = ("-", "--", "-.")  # take turns once the colors are used up
_RACE_POINTS = 300  # of a curve in a race; enough for a smooth line
_MIN_RELATIVE_VALUE = 1e-16  # values below this fraction of the largest one are rounding errors, and are not shown
_MIN_LOG_RATIO = 10  # of the largest value to the smallest, from which a loss or the bytes get a logarithmic axis
_MAX_RISE = 10  # times the initial loss. A line above that leaves the picture, since it would flatten all others.
_MAX_MARKED_RECORDS = 25  # More markers would hide the line.
_MARKERS = "os^Dv"  # tell the lines apart in gray print

_AXIS_LABELS = {"cost": "Cost in gradients", "seconds": "Training time (s)", "bytes": "Upload per client (MB)"}


class _Row(Protocol):
    @property
    def name(self) -> str: ...
    @property
    def cost(self) -> float: ...


class _Curve(Protocol):
    @property
    def cost(self) -> np.ndarray: ...
    @property
    def value(self) -> np.ndarray: ...


class _Race(Protocol):
    """What the plot reads of a `Race`."""

    @property
    def cost(self) -> float: ...
    @property
    def judges_end(self) -> bool: ...
    @functools.cached_property
    def curves(self) -> Mapping[str, Sequence[_Curve]]: ...
    def at(self, cost: np.ndarray) -> Mapping[str, np.ndarray]: ...
    def table(self) -> Sequence[_Row]: ...


def plot_race(result: _Race, lower_bound: float | None, new_figure: FigureMaker = open_figure) -> Figure:
    """Plot, for each solver of a race, the value that `Race.at` gives against the cost.

    A line shows the median over the random seeds, and a band their range. A dot marks where a solver stopped by itself;
    after it the line is dotted. Values are shown as the excess over `lower_bound`, or else over the lowest value of
    all, so that the curves can be told apart near the end.
    """
    costs = _choose_costs(result)

    # For each solver's name, an array of shape (seeds, costs).
    values_by_solver = result.at(costs)
    finite_values = np.concatenate([values[np.isfinite(values)] for values in values_by_solver.values()])
    baseline = min(finite_values, default=0.0) if lower_bound is None else lower_bound
    excesses = {name: mask_diverged(solver_values - baseline) for name, solver_values in values_by_solver.items()}

    figure = new_figure(7.2, 4.2)
    axes = figure.subplots()
    finite_excesses = np.concatenate([excess[np.isfinite(excess)] for excess in excesses.values()])

    # An excess of exactly 0 has reached the baseline. It does not rule out a log axis, where it is clipped.
    if suits_log_axis(finite_excesses[finite_excesses != 0]):
        axes.set_yscale("log", nonpositive="clip")
        highest_start = max(curve.value[0] for curves in result.curves.values() for curve in curves) - baseline
        top = min(finite_excesses.max(), _MAX_RISE * highest_start if highest_start > 0 else np.inf)
        bottom = max(finite_excesses[finite_excesses > 0].min(), _MIN_RELATIVE_VALUE * top)
        axes.set_ylim(bottom / 2, 2 * top)

    # The table has a row for each solver, the best first.
    for rank, row in enumerate(result.table()):
        _draw_solver(axes, row, rank, costs, excesses[row.name])

    baseline_name = "the lowest of all" if lower_bound is None else "lower bound"
    axes.set_xlabel("cost of the oracle calls, in gradients")
    axes.set_ylabel(f"{'value' if result.judges_end else 'lowest value so far'} − {baseline_name}")
    add_grid(axes)
    axes.legend(frameon=False)
    return figure


def _draw_solver(axes: Axes, row: _Row, rank: int, costs: np.ndarray, values: np.ndarray) -> None:
    """Plot the median of a solver's `values`, of shape (seeds, costs), and a band for their range."""
    has_value = np.isfinite(values).any(axis=0)
    costs = costs[has_value]
    values = values[:, has_value]
    median = np.nanmedian(values, axis=0)

    color, style = _choose_line(rank)
    is_running = costs <= row.cost
    label = escape_math_text(row.name)
    axes.plot(costs[is_running], median[is_running], linestyle=style, label=label, color=color, linewidth=1.5)

    has_ended_early = is_running.any() and not is_running.all()
    if has_ended_early:
        axes.plot(costs[is_running][-1], median[is_running][-1], "o", markersize=4, color=color)
        axes.plot(costs[~is_running], median[~is_running], linestyle=":", color=color, linewidth=1.5)

    if len(values) > 1:
        lowest = np.nanmin(values, axis=0)
        highest = np.nanmax(values, axis=0)
        axes.fill_between(costs, lowest, highest, color=color, alpha=0.25, linewidth=0)


def _choose_line(index: int) -> tuple[str, str]:
    """Return the color and the style of a line."""
    turn, color_index = divmod(index, len(LINE_COLORS))
    return LINE_COLORS[color_index], _LINE_STYLES[turn % len(_LINE_STYLES)]


def _choose_costs(result: _Race) -> np.ndarray:
    """Choose the costs at which the curves of a race are drawn: those of the records, or fewer if there are many."""
    recorded = [curve.cost for curves in result.curves.values() for curve in curves]
    costs = np.unique(np.append(np.concatenate(recorded), result.cost))
    costs = costs[costs <= result.cost]
    if len(costs) <= _RACE_POINTS:
        return costs
    # The geometric indices keep the detail of the first steps.
    even = np.linspace(0, len(costs) - 1, _RACE_POINTS)
    geometric = np.geomspace(1, len(costs) - 1, _RACE_POINTS)
    return costs[np.unique(np.concatenate([even, geometric]).astype(int))]


def plot_metric(runs: Sequence[RunCurves], metric: str, axis: str, label: str, *, is_loss: bool) -> Figure:
    """Plot each solver's mean of a metric over the keys, in a band of one standard error, in a paper's column.

    A line ends with the shortest of its runs, and with a cross if one has diverged.
    """
    from matplotlib.ticker import FuncFormatter, MaxNLocator

    figure = open_figure(4.8, 3.3)
    axes = figure.subplots()
    by_solver = {run.solver: [other for other in runs if other.solver == run.solver] for run in runs}
    has_one_solver_each = len({run.method for run in runs}) == len(by_solver)
    for index, (solver, solver_runs) in enumerate(by_solver.items()):
        positions, values = _align_runs(solver_runs, metric, axis)
        positions = positions / 1e6 if axis == "bytes" else positions
        values = mask_diverged(values)
        mean = values.mean(axis=0)
        error = compute_standard_error(values)

        color, style = _choose_line(index)
        marker = _MARKERS[index % len(_MARKERS)] if len(positions) <= _MAX_MARKED_RECORDS else ""
        name = escape_math_text(solver_runs[0].method if has_one_solver_each else solver)
        axes.plot(positions, mean, linestyle=style, marker=marker, markersize=3.5, color=color, label=name)
        axes.fill_between(positions, mean - error, mean + error, color=color, alpha=0.2, linewidth=0)
        if any(run.has_diverged for run in solver_runs):
            axes.plot(positions[-1], mean[-1], "x", markersize=9, color=color)

    drawn = np.concatenate([line.get_xydata() for line in axes.get_lines()])
    drawn_values = drawn[np.isfinite(drawn[:, 1]), 1]
    if is_loss and len(drawn_values) and 0 < _MIN_LOG_RATIO * drawn_values.min() < drawn_values.max():
        axes.set_yscale("log")
        top = _MAX_RISE * max(run.columns[metric][0] for run in runs)
        if drawn_values.max() > top:
            axes.set_ylim(drawn_values.min() / 2, top)
    ends = [run.columns[axis][-1] for run in runs]
    if axis == "bytes" and 0 < _MIN_LOG_RATIO / 2 * min(ends) < max(ends):
        axes.set_xscale("log", nonpositive="mask")
        axes.xaxis.set_major_formatter(FuncFormatter(lambda number, _: f"{number:g}"))
    elif axis in ("steps", "rounds", "epochs"):
        axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True, steps=[1, 2, 5, 10]))

    axes.set_xlabel(_AXIS_LABELS.get(axis, axis.capitalize()))
    axes.set_ylabel(escape_math_text(label[:1].upper() + label[1:] if label.islower() else label))
    add_grid(axes)

    # Matplotlib would leave out a name that begins with an underscore.
    lines = [line for line in axes.get_lines() if line.get_marker() != "x"]
    axes.legend(lines, [str(line.get_label()) for line in lines], frameon=False, fontsize="small")
    return figure


def _align_runs(runs: Sequence[RunCurves], metric: str, axis: str) -> tuple[np.ndarray, np.ndarray]:
    """Return positions on an axis, and each run's metric there. Runs of different lengths are cut to the shortest."""
    if len({tuple(run.columns["cost"]) for run in runs}) == 1:
        return np.mean([run.columns[axis] for run in runs], axis=0), np.array([run.columns[metric] for run in runs])
    shortest = min((run.columns[axis] for run in runs), key=lambda positions: positions[-1])
    return shortest, np.array([np.interp(shortest, run.columns[axis], run.columns[metric]) for run in runs])
