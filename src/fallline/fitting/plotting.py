"""Plot a fit: the data, the curve, its terms and its confidence band, above the residuals."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Callable
from typing import Any, Protocol, cast

import jax
import matplotlib.pyplot as plt
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure

from ..core.results._plots import shown_once
from ._fitted_curve import Curve
from ._term_lines import draw_terms
from .data_sets import Reader, fill_masked

__all__ = ["plot_fit"]

_LINE_POINTS = 1000  # about one for each pixel
# More of these would only hide each other.
_MAX_MARKERS = 5000
_MAX_ERROR_BARS = 300
_MAX_LEGEND_ENTRIES = 10
_TITLE_WIDTH = 70  # characters


class _PlottableFit(Protocol):
    """What a plot reads of a `Fit`."""

    curves: list[Curve]

    @property
    def values(self) -> np.ndarray: ...
    @property
    def uncertainty(self) -> object: ...
    @property
    def predict(self) -> Callable[..., Any]: ...


def plot_fit(fit: _PlottableFit, reader: Reader, ax: Axes | None = None) -> Figure:
    """Draw each data set of a fit with its curve into `ax`, or into a new figure with the residuals below.

    `reader` has the labels of the axes, and knows whether the input was dates. Return the figure.
    """
    if ax is None:
        _, (main_axes, residual_axes) = plt.subplots(2, sharex=True, height_ratios=(3, 1), layout="constrained")
        residual_axes.axhline(0, color="0.5", linewidth=0.8)
        residual_axes.set_ylabel("residual")
    else:
        main_axes = ax
        residual_axes = None

    for index, curve in enumerate(fit.curves):
        color = f"C{index % 10}"
        if _has_one_real_input(curve):
            _draw_over_input(fit, curve, reader, main_axes, residual_axes, color)
        else:
            _draw_over_fitted_values(fit, curve, main_axes, residual_axes, color)

    # `parse_math=False` keeps a dollar sign in the user's names from starting Matplotlib's math mode.
    x_label, y_label = reader.labels
    if not all(map(_has_one_real_input, fit.curves)):
        x_label = "fitted value"
    (residual_axes or main_axes).set_xlabel(x_label, parse_math=False)
    main_axes.set_ylabel(y_label, parse_math=False)
    title = textwrap.fill(fit.curves[0].model.text, _TITLE_WIDTH, max_lines=3)
    main_axes.set_title(title, fontsize="medium", parse_math=False)

    # In a global fit, the legend names the data sets. Their fitted curves are the lines with the id "curve".
    if 1 < len(fit.curves) <= _MAX_LEGEND_ENTRIES:
        lines = [line for line in main_axes.get_lines() if line.get_gid() == "curve"]
        legend = main_axes.legend(lines, [str(curve.label) for curve in fit.curves])
        for text in legend.get_texts():
            text.set_parse_math(False)
    return shown_once(cast(Figure, main_axes.figure))


def _has_one_real_input(curve: Curve) -> bool:
    """Return whether a data set is a vector of real values over a single input, and so can be drawn as a curve."""
    inputs = jax.tree.leaves(curve.data.x)
    y = curve.data.y
    return len(inputs) == 1 and np.shape(inputs[0]) == np.shape(y) and np.ndim(y) == 1 and not np.iscomplexobj(y)


def _draw_over_input(
    fit: _PlottableFit, curve: Curve, reader: Reader, axes: Axes, residual_axes: Axes | None, color: str
) -> None:
    """Draw a data set over its one input, with the curve, the terms of a sum, the confidence band and the residuals."""
    (masked_x,), input_structure = jax.tree.flatten(curve.data.x)
    x = fill_masked(masked_x)
    y = np.ma.filled(curve.data.y, np.nan)
    residuals = y - np.ravel(fit.predict(group=curve.label))

    # The model takes the grid in the form of its inputs. The axis takes the grid as dates if the input was dates.
    grid, is_logarithmic = _choose_grid(x)
    grid_inputs = input_structure.unflatten([grid])
    grid_on_axis = _restore_dates(grid, reader)

    # A covariance matrix gives no error bars, and too many error bars would hide each other.
    sigma = curve.data.sigma
    has_error_bars = np.shape(sigma) in ((), y.shape) and len(y) <= _MAX_ERROR_BARS
    error_bars = sigma if has_error_bars else None
    _draw_points(_restore_dates(x, reader), y, error_bars, residuals, axes, residual_axes, color)

    axes.plot(grid_on_axis, curve.evaluate_at(fit.values, grid_inputs), color=color, gid="curve")
    if len(fit.curves) == 1:
        terms = fit.predict(grid_inputs, components=True)
        draw_terms(axes, grid_on_axis, terms, data_range=(np.nanmin(y), np.nanmax(y)))
    if fit.uncertainty is not None:
        band = fit.predict(grid_inputs, band="confidence", group=curve.label)
        axes.fill_between(grid_on_axis, band.lower, band.upper, color=color, alpha=0.2, linewidth=0)
    if is_logarithmic:
        axes.set_xscale("log")


def _choose_grid(x: np.ndarray) -> tuple[np.ndarray, bool]:
    """Return a fine grid over the range of `x`, and whether the grid is logarithmic.

    The grid is logarithmic if the inputs span several decades and crowd at the low end.
    """
    low = np.nanmin(x)
    high = np.nanmax(x)
    if low > 0 and high > 300 * low and np.nanmedian(x) < 0.1 * high:
        return np.geomspace(low, high, _LINE_POINTS), True
    return np.linspace(low, high, _LINE_POINTS), False


def _draw_over_fitted_values(
    fit: _PlottableFit, curve: Curve, axes: Axes, residual_axes: Axes | None, color: str
) -> None:
    """Draw a data set with several inputs or complex values over its fitted values, with the diagonal as its curve."""
    y = np.ravel(np.ma.filled(curve.data.y, np.nan))
    fitted = np.ravel(fit.predict(group=curve.label))
    if np.iscomplexobj(y):
        y = np.concatenate([np.real(y), np.imag(y)])
        fitted = np.concatenate([np.real(fitted), np.imag(fitted)])
    _draw_points(fitted, y, None, y - fitted, axes, residual_axes, color)
    diagonal = np.linspace(np.nanmin(fitted), np.nanmax(fitted), _LINE_POINTS)
    axes.plot(diagonal, diagonal, color=color, gid="curve")


def _draw_points(
    x: np.ndarray,
    y: np.ndarray,
    sigma: np.ndarray | None,
    residuals: np.ndarray,
    axes: Axes,
    residual_axes: Axes | None,
    color: str,
) -> None:
    """Draw the data and their residuals as markers. Of long data, only an even sample is drawn."""
    stride = math.ceil(len(y) / _MAX_MARKERS)
    axes.errorbar(x[::stride], y[::stride], sigma, fmt=".", color=color, alpha=0.7, elinewidth=0.7)
    if residual_axes is not None:
        residual_axes.plot(x[::stride], residuals[::stride], ".", color=color, alpha=0.7)


def _restore_dates(x: np.ndarray, reader: Reader) -> np.ndarray:
    """Convert days back to dates if the fit's input was dates."""
    origin = next(iter(reader.origins.values()), None)
    return x if origin is None else origin + (x * 86_400e6).astype("timedelta64[us]")
