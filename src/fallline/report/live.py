"""A page that grows with a training run, for `Monitor`.

Its curves are drawn here, in about a millisecond: Matplotlib takes seconds for its first figure, and much of a second
for each further one, which is more than a monitor may spend.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import numpy as np

from ..core.errors import InputError
from ..core.results.records import to_json_values
from .figures import LINE_COLORS
from .page import Section, write_page

__all__ = ["live_page"]

_TITLES = {
    "loss": "loss of a batch",
    "noise": "noise over squared gradient",
    "curvature": "largest curvature",
    "edge": "learning rate over the largest stable one",
}

# The size of a curve's panel in pixels, with margins for the numbers and the title.
_WIDTH = 640
_HEIGHT = 120
_LEFT_MARGIN = 60
_RIGHT_MARGIN = 4
_TOP_MARGIN = 24
_BOTTOM_MARGIN = 8

_MAX_POINTS = 1000  # of a curve; more than it has pixels


def live_page(folder: str | Path) -> Callable[[Mapping[str, float]], None]:
    """Make a `log` for `Monitor`, which writes `index.html` into a folder at each measurement.

    The numbers are kept in `monitor.jsonl`, one measurement a line. After a restart the page continues with them.

    **Raises:** `InputError` for a folder that cannot be written.
    """
    folder = Path(folder)
    log_file = folder / "monitor.jsonl"
    try:
        folder.mkdir(parents=True, exist_ok=True)

        # Load the measurements of an earlier run. Opening for appending also checks that the file can be written.
        with log_file.open("a+", encoding="utf-8") as file:
            file.seek(0)
            rows = [json.loads(line) for line in file if line.endswith("}\n")]  # a crash may have cut off a line
    except OSError as error:
        raise InputError("folder", got=folder, expected=f"a folder that can be written ({error.strerror})") from None

    def log(row: Mapping[str, float]) -> None:
        """Append one measurement to the log file and to `rows`, and rewrite the page."""
        record = to_json_values(row)
        rows.append(record)
        with log_file.open("a", encoding="utf-8") as file:
            file.write(json.dumps(record) + "\n")
        lead = f"Step {record['step']:,}."
        sections = [Section("Along the training", figures=[(_draw_curves(rows), "Each point is one measurement.")])]
        write_page(folder / "index.html", title="Training", lead=lead, sections=sections, footer=log_file.name)

    return log


def _draw_curves(rows: Sequence[Mapping[str, float | None]]) -> str:
    """Draw one panel for each monitored quantity, one below the other, and return them as an `<svg>` element.

    Each of the `rows` is one measurement, with its "step". A quantity that a row lacks becomes NaN and is skipped.
    """
    indices = np.unique(np.linspace(0, len(rows) - 1, _MAX_POINTS).astype(int))
    sample = [rows[index] for index in indices]
    steps = np.array([row["step"] for row in sample], float)

    panels: list[str] = []
    for name in _TITLES:
        values = np.array([row.get(name) for row in sample], float)
        is_finite = np.isfinite(values)
        if is_finite.any():
            panel = _draw_panel(name, steps[is_finite], values[is_finite], color=LINE_COLORS[len(panels)])
            panels.append(f'<g transform="translate(0 {_HEIGHT * len(panels)})">{panel}</g>')

    # The panels share the step axis, which is labeled only at its two ends.
    height = _HEIGHT * len(panels) + _TOP_MARGIN
    first_step = _draw_text(_LEFT_MARGIN, height - _BOTTOM_MARGIN, f"step {steps[0]:,.0f}")
    last_step = _draw_text(_WIDTH, height - _BOTTOM_MARGIN, f"{steps[-1]:,.0f}", anchor="end")
    size = f'width="{_WIDTH}" height="{height}" viewBox="0 0 {_WIDTH} {height}"'
    content = "".join([*panels, first_step, last_step])
    return f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-size="11">{content}</svg>'


def _draw_panel(name: str, steps: np.ndarray, values: np.ndarray, color: str) -> str:
    """Return the SVG elements of one panel: the curve of the quantity `name` over the steps, with a dot at its end.

    The title shows the latest value, and the left margin the lowest and highest. `values` must be finite.
    """
    low = float(values.min())
    high = float(values.max())

    spans_a_decade = low > 0 and high > 10 * low
    transform = np.log if spans_a_decade else np.asarray
    axis_min = float(transform(low))
    axis_span = max(float(transform(high)) - axis_min, 1e-30)  # positive for a constant curve too

    def to_y(value: np.ndarray | float) -> np.ndarray:
        """Convert a value to its vertical pixel coordinate, which in SVG grows downward."""
        baseline = _HEIGHT - _BOTTOM_MARGIN
        return baseline - (baseline - _TOP_MARGIN) * (transform(value) - axis_min) / axis_span

    plot_width = _WIDTH - _LEFT_MARGIN - _RIGHT_MARGIN
    xs = _LEFT_MARGIN + plot_width * (steps - steps[0]) / max(steps[-1] - steps[0], 1)
    points = " ".join(f"{x:.1f},{y:.1f}" for x, y in zip(xs, to_y(values), strict=True))

    label_x = _LEFT_MARGIN - 6
    elements = [
        _draw_text(_LEFT_MARGIN, _TOP_MARGIN - 8, f"{_TITLES[name]}: {values[-1]:.3g}"),
        _draw_text(label_x, _TOP_MARGIN + 4, f"{high:.3g}", anchor="end"),
        f'<polyline points="{points}" fill="none" stroke="{color}" stroke-width="1.5"/>',
        f'<circle cx="{xs[-1]:.1f}" cy="{to_y(values[-1]):.1f}" r="2.5" fill="{color}"/>',
    ]
    if high > low:
        elements.append(_draw_text(label_x, _HEIGHT - 4, f"{low:.3g}", anchor="end"))

    # "edge" is the learning rate divided by the largest stable one. Mark the limit of stability, 1, by a dashed line.
    if name == "edge" and low < 1 < high:
        elements.append(f'<path d="M{_LEFT_MARGIN} {to_y(1.0):.1f}H{_WIDTH}" stroke="#888" stroke-dasharray="2 3"/>')
    return "".join(elements)


def _draw_text(x: float, y: float, text: str, anchor: str = "start") -> str:
    return f'<text x="{x}" y="{y}" text-anchor="{anchor}" fill="#444">{text}</text>'
