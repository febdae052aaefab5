"""The report of a fit: a page with the data, the curve and its confidence band, the residuals and the parameters."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from pathlib import Path
from types import MappingProxyType
from typing import TYPE_CHECKING

import numpy as np
from jaxtyping import Float

from ..core.results.records import environment, format_metrics, write_json
from ..fitting._term_lines import draw_terms
from ..problems.instance import OutputFile
from ._staging import writes_atomically
from .figures import LINE_COLORS, MAX_DRAWN_POINTS, add_grid, escape_math_text, new_figure, to_svg
from .outputs import write_outputs
from .page import (
    JsonObject,
    Section,
    capitalize_first,
    describe_environment,
    fit_to_page_width,
    input_files_section,
    write_page,
)

if TYPE_CHECKING:
    from matplotlib.axes import Axes

__all__ = ["FitPlot", "choose_curve_points", "find_log_axis_range", "write_fit"]

Numbers = Float[np.ndarray, " n"]

_CURVE_POINTS = 500  # about one for each pixel
_POINTS_BELOW_DECADES = 20  # of the curve, on the short linear part of an axis between 0 and its first decade

# A logarithmic axis is used for enough distinct values over two decades, if a linear one would crowd half of them into
# its first 15%.
_MIN_LOG_VALUES = 4
_MIN_LOG_RATIO = 100
_CROWDED_FRACTION = 0.15


def find_log_axis_range(values: Numbers) -> tuple[float, float] | None:
    """Return the smallest and the largest positive value if the values call for a logarithmic axis, or else None."""
    positive = np.unique(values[values > 0])
    if values.min() < 0 or len(positive) < _MIN_LOG_VALUES:
        return None
    low = float(positive[0])
    high = float(positive[-1])
    is_crowded_near_zero = np.median(positive) <= _CROWDED_FRACTION * high
    if high >= _MIN_LOG_RATIO * low and is_crowded_near_zero:
        return low, high
    return None


def choose_curve_points(x: Numbers) -> Numbers:
    """Return points for a curve over the range of `x`, evenly spaced on the linear or logarithmic axis that it gets."""
    log_range = find_log_axis_range(x)
    if log_range is None:
        return np.linspace(x.min(), x.max(), _CURVE_POINTS)
    low, high = log_range
    return np.union1d(np.geomspace(low, high, _CURVE_POINTS), np.linspace(x.min(), low, _POINTS_BELOW_DECADES))


@dataclasses.dataclass(frozen=True)
class FitPlot:
    """What is drawn of a fit.

    The data are `targets` ± `sigma` over `x`, where the model has the values `fitted`. The model's curve, `curve_y` ±
    `band_half_width`, is given over the denser points `curve_x`. So are the `terms` of its formula's sum, by their
    text. `axis_labels` name both axes.
    """

    axis_labels: tuple[str, str]
    x: Numbers
    targets: Numbers
    sigma: Numbers | None
    fitted: Numbers
    curve_x: Numbers
    curve_y: Numbers
    band_half_width: Numbers | None
    terms: Mapping[str, Numbers] = dataclasses.field(default_factory=dict)

    def draw(self) -> str:
        """Draw the data with the curve, and below them the residuals. Return the figure as SVG."""
        figure = new_figure(6.4, 5.2)
        fit_axes, residual_axes = figure.subplots(2, 1, sharex=True, height_ratios=(3, 1))
        self._choose_x_scale(fit_axes)
        self._draw_fit(fit_axes)

        self._draw_points(residual_axes, self.targets - self.fitted)
        residual_axes.axhline(0, color=LINE_COLORS[1], linewidth=1.2)
        residual_axes.set_ylabel("data − fit")
        residual_axes.set_xlabel(escape_math_text(self.axis_labels[0]))

        add_grid(fit_axes)
        add_grid(residual_axes)
        figure.align_ylabels()
        return to_svg(figure)

    def _choose_x_scale(self, axes: Axes) -> None:
        """Make the x axis logarithmic if the data span decades."""
        log_range = find_log_axis_range(self.x)
        if log_range is None:
            return
        if self.x.min() > 0:
            axes.set_xscale("log")
        else:  # a dose of 0 gets a place beside the decades
            axes.set_xscale("symlog", linthresh=10 ** np.floor(np.log10(log_range[0])))

    def _draw_fit(self, axes: Axes) -> None:
        """Draw the data, the fitted curve with its confidence band, and the terms of the formula's sum, with legends.

        `curve_x` holds the x values of the curve, and `band_half_width` the half-width of the band.
        """
        self._draw_points(axes, self.targets, label="data")
        if self.band_half_width is not None:
            low = self.curve_y - self.band_half_width
            high = self.curve_y + self.band_half_width
            axes.fill_between(self.curve_x, low, high, color=LINE_COLORS[1], alpha=0.35, linewidth=0, label="95% band")
        axes.plot(self.curve_x, self.curve_y, color=LINE_COLORS[1], linewidth=1.5, label="fit", zorder=3)

        terms_legend = draw_terms(axes, self.curve_x, self.terms, (self.targets.min(), self.targets.max()))
        if terms_legend:
            axes.add_artist(terms_legend)  # or the main legend would replace it

        log_range = find_log_axis_range(self.targets) if self.targets.min() > 0 else None
        if log_range is not None:
            axes.set_ylim(log_range[0] / 2, log_range[1] * 2)
            axes.set_yscale("log")
        axes.set_ylabel(escape_math_text(self.axis_labels[1]))
        axes.legend(frameon=False, ncols=3, loc="lower left", bbox_to_anchor=(0, 1), borderaxespad=0)

    def _draw_points(self, axes: Axes, y: Numbers, label: str | None = None) -> None:
        """Plot `y` against the data's `x` as dots, with the standard errors `sigma` as error bars.

        The dots shrink with the square root of their number. Very many are drawn as a bitmap, and without error bars.
        """
        has_many_points = len(self.x) > MAX_DRAWN_POINTS
        axes.errorbar(
            self.x,
            y,
            yerr=None if has_many_points else self.sigma,  # so many bars would hide each other
            label=label,
            fmt="o",
            color=LINE_COLORS[0],
            markersize=float(np.clip(60 / np.sqrt(len(self.x)), 1.5, 5)),
            elinewidth=0.8,
            linewidth=0,
            rasterized=has_many_points,
        )


@writes_atomically
def write_fit(
    folder: Path,
    record: JsonObject,
    picture: FitPlot,
    parameters: Sequence[tuple[str, str]],
    search_text: str,
    outputs: Mapping[str, OutputFile] = MappingProxyType({}),
) -> None:
    """Write the report of a fit into an empty folder: `index.html`, `fit.json`, the figure `fit.svg`, and `outputs`.

    `record` is the fit's JSON record. `parameters` has pairs of a name and its formatted value with standard error.
    `search_text` is a sentence on whether other parameters may fit better. `outputs` are further files, by name.
    """
    write_json(folder / "fit.json", record)
    write_outputs(folder, outputs)
    svg = picture.draw()
    (folder / "fit.svg").write_text(svg, encoding="utf-8")

    caption = "The data and the fitted curve"
    if picture.band_half_width is not None:
        caption += ", with the 95% confidence band of the curve"
    write_page(
        folder / "index.html",
        title=record["formula"],
        lead=f"{capitalize_first(record['verdict'])}. {search_text}",
        sections=[
            *_describe_warnings(record),
            Section("Parameters", table=parameters),
            Section("Data and curve", figures=[(fit_to_page_width(svg), f"{caption}; below, the residuals.")]),
            _describe_quality(record),
            *_describe_other_minima(record),
            *describe_inputs_and_files(record, outputs),
        ],
        footer=describe_environment(environment()),
    )


def _describe_warnings(record: JsonObject) -> list[Section]:
    sentences = [f"{capitalize_first(warning)}." for warning in record.get("warnings") or ()]
    return [Section("Warnings", text=" ".join(sentences))] if sentences else []


def _describe_quality(record: JsonObject) -> Section:
    measures = [(name, f"{value:.6g}") for name, value in record["measures"].items()]
    counts = [(name, str(record[name])) for name in ("rows", "degrees of freedom")]
    return Section("How good it is", table=[*measures, *counts])


def _describe_other_minima(record: JsonObject) -> list[Section]:
    rows = [(f"R² {minimum['R²']:.3g}", format_metrics(minimum["parameters"], 3)) for minimum in record["other minima"]]
    return [Section("Other minima", text="Where a fit from another start may end.", table=rows)] if rows else []


def describe_inputs_and_files(record: JsonObject, outputs: Mapping[str, OutputFile]) -> list[Section]:
    """Return the last sections of a page on fits: what was read, which files were written, and the command."""
    files = [(name, output.description) for name, output in outputs.items()]
    return [
        *input_files_section(record),
        Section("Files", table=[*files, ("fit.json", "all of this as JSON"), ("fit.svg", "the picture")]),
        Section("To repeat it", code=record["command"]),
    ]
