"""The figures of reports, as SVG text: the history of a run, a race of solvers, forecasts and images."""

from __future__ import annotations

import io
import math
import re
import warnings
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal, cast

import numpy as np
from numpy.typing import ArrayLike

from ..core._warning_filters import recorded_warnings
from ..core.results._plots import (
    GRID_COLOR,
    LINE_COLORS,
    MAX_DRAWN_POINTS,
    add_grid,
    escape_math_text,
    hide_frame,
    plot_history,
)
from ..inference._fan_chart import draw_fan_chart
from ..problems.instance import ClassMap, FanChart
from ..solvers._race_plot import plot_race
from ..solvers.race import Race

if TYPE_CHECKING:
    from matplotlib.axes import Axes
    from matplotlib.figure import Figure

__all__ = [
    "GRID_COLOR",
    "LINE_COLORS",
    "add_grid",
    "hide_frame",
    "MAX_DRAWN_POINTS",
    "draw_history",
    "draw_images",
    "draw_race",
    "escape_math_text",
    "new_figure",
    "to_svg",
]

_CLIPPED_FRACTION = 0.02  # of the pixels at each end of a gray scale, since outliers would reduce the contrast
_MAX_PIXELS = 1200  # along the shorter side of an image; a page shows no more
_MISSING_GLYPH = r"Glyph \d+ .*missing from|Matplotlib currently does not support"


def new_figure(width: float, height: float) -> Figure:
    """Make an empty Matplotlib figure without pyplot and its global state. The sizes are in inches."""
    from matplotlib.figure import Figure

    return Figure(figsize=(width, height), layout="constrained")


def to_svg(figure: Figure) -> str:
    """Render a figure as one `<svg>` element, without ids that differ from run to run.

    Letters are drawn as shapes. If Matplotlib's font lacks one, all text stays text, for the fonts of the browser.
    """
    with recorded_warnings(_MISSING_GLYPH) as caught:
        svg = _render_svg(figure, font_type="path")
        other_warnings = [warning for warning in caught if not re.match(_MISSING_GLYPH, str(warning.message))]
        lacks_a_glyph = len(other_warnings) < len(caught)
        if lacks_a_glyph:
            svg = _render_svg(figure, font_type="none")
    for warning in other_warnings:
        warnings.warn(warning.message, stacklevel=2)
    return svg


def _render_svg(figure: Figure, font_type: Literal["path", "none"]) -> str:
    import matplotlib

    buffer = io.StringIO()
    with matplotlib.rc_context({"svg.hashsalt": "fallline", "svg.fonttype": font_type}):
        figure.savefig(buffer, format="svg", metadata={"Date": None, "Creator": None})
    document = buffer.getvalue()
    return document[document.index("<svg") :]


def draw_history(record: Mapping[str, ArrayLike], lower_bound: float | None) -> str:
    """Plot each quantity in a run's history against the steps, and return SVG."""
    return to_svg(plot_history(record, lower_bound, new_figure))


def draw_race(result: Race, lower_bound: float | None) -> str:
    """Plot each solver's lowest value so far against the cost, and return SVG."""
    return to_svg(plot_race(result, lower_bound, new_figure))


def draw_images(pictures: Mapping[str, ArrayLike] | Sequence[tuple[str, ArrayLike]]) -> str:
    """Draw images side by side with their titles. Zero is in the middle of the color scale."""
    titled_images = list(pictures.items()) if isinstance(pictures, Mapping) else list(pictures)
    figure = new_figure(2.7 * len(titled_images), 2.9)
    panels = figure.subplots(1, len(titled_images), squeeze=False)[0]
    for axes, (title, image) in zip(panels, titled_images, strict=True):
        show_image(axes, title, image)
    return to_svg(figure)


def draw_views(pictures: Mapping[str, FanChart | ClassMap | ArrayLike]) -> str:
    """Draw what a problem shows of a point, by title: either fan charts of forecasts, or photographs."""
    if not isinstance(next(iter(pictures.values())), FanChart):
        return draw_photographs(cast("Mapping[str, ClassMap | ArrayLike]", pictures))
    figure = new_figure(7.2, 3.2 * len(pictures))
    panels = figure.subplots(len(pictures), squeeze=False)[:, 0]
    for axes, (title, fan) in zip(panels, pictures.items(), strict=True):
        draw_fan_chart(axes, title, *cast(FanChart, fan))
    return to_svg(figure)


def draw_photographs(pictures: Mapping[str, ClassMap | ArrayLike]) -> str:
    """Draw images in a grid of two columns, and return SVG.

    `pictures` maps each title to a gray image (height, width), a color image (height, width, 3) with values from 0 to
    1, or a map of `ClassMap`, whose array `numbers` has the class of each pixel.
    """
    # All panels get the aspect ratio of the first image, within limits.
    first_image = next(iter(pictures.values()))
    height, width = np.shape(first_image.numbers if isinstance(first_image, ClassMap) else first_image)[:2]
    aspect_ratio = float(np.clip(height / width, 0.2, 1.5))
    rows = math.ceil(len(pictures) / 2)
    figure = new_figure(8.0, rows * (4.0 * aspect_ratio + 0.4))
    panels = figure.subplots(rows, 2, squeeze=False).reshape(-1)

    for axes, (title, image) in zip(panels, pictures.items(), strict=False):
        axes.set_title(escape_math_text(title), fontsize=9)
        if isinstance(image, ClassMap):
            _show_classes(axes, image)
        elif np.ndim(image) == 3:
            axes.imshow(_subsample(image), interpolation="antialiased")
        else:
            _show_gray(axes, _subsample(image))
    for axes in panels:
        axes.set_axis_off()
    return to_svg(figure)


def _subsample(image: ArrayLike) -> np.ndarray:
    """Keep every so many pixels of a large image, since Matplotlib would copy all of them several times."""
    pixels = np.asarray(image)
    stride = math.ceil(min(pixels.shape[:2]) / _MAX_PIXELS)
    return pixels[::stride, ::stride]


def _show_gray(axes: Axes, image: np.ndarray) -> None:
    """Draw a gray image with a color bar, whose scale leaves out the darkest and the brightest few pixels."""
    low, high = np.nanquantile(image, [_CLIPPED_FRACTION, 1 - _CLIPPED_FRACTION])
    if not low < high:  # nearly all pixels are equal
        low = np.nanmin(image)
        high = np.nanmax(image)
    mappable = axes.imshow(image, cmap="gray", vmin=low, vmax=high, interpolation="antialiased")
    colorbar = axes.figure.colorbar(mappable, ax=axes, extend="both", shrink=0.8)
    colorbar.ax.tick_params(labelsize=7)


def _show_classes(axes: Axes, image: ClassMap) -> None:
    """Draw a map of classes, each in a color of its own, with a legend below.

    `image.numbers` has the class of each pixel, counted from 1, or 0 for none, which is drawn white.
    """
    from matplotlib import colormaps
    from matplotlib.colors import ListedColormap
    from matplotlib.patches import Patch

    # "tab20" has strong colors at its even indices and pale ones at its odd indices. The index below runs through 0, 2,
    # …, 18 and then 1, 3, …, 19, so that the strong colors are used first.
    palette = colormaps["tab20"]
    colors = [palette((2 * index + index // 10) % 20) for index in range(len(image.names))]

    class_numbers = _subsample(image.numbers)
    interpolation = "none" if class_numbers.size < 1e5 else "nearest"  # "none" puts every pixel into the SVG
    axes.imshow(
        class_numbers, cmap=ListedColormap(["white", *colors]), vmin=0, vmax=len(colors), interpolation=interpolation
    )

    patches = [
        Patch(color=color, label=escape_math_text(name)) for color, name in zip(colors, image.names, strict=True)
    ]
    axes.legend(handles=patches, loc="upper center", bbox_to_anchor=(0.5, 0), ncols=3, fontsize=7, frameon=False)


def show_image(axis: Axes, title: str, image: ArrayLike) -> None:
    """Draw an image without ticks, with zero in the middle of the color scale."""
    limit = float(np.max(np.abs(image))) or 1.0
    axis.imshow(image, cmap="RdBu_r", vmin=-limit, vmax=limit, interpolation="nearest")
    axis.set_title(escape_math_text(title), fontsize=9)
    axis.set_xticks([])
    axis.set_yticks([])
    axis.spines[:].set_visible(False)
