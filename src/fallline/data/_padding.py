"""Recognize padding: lines below the data that an instrument writes for readings it has not taken, as `0:00:00`."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from .cells import approximate_cell_value, classify_cell

__all__ = ["blank_out_padding", "count_zero_rows"]

_ZERO_PATTERN = re.compile(r"[0:.,]*")
_MIN_ZERO_ROWS = 5  # of plain numbers; fewer may be the replicated blanks of a calibration
_MIN_ZERO_TIMES = 3  # in full rows; fewer may be measurements at midnight
_TREND_ROWS = 5  # above the zeros, over which the column must increase


class _LineRun(NamedTuple):
    """Consecutive lines that have the same number of cells, and of which all or none begin with a value."""

    width: int
    begins_with_value: bool
    line_indices: list[int]

    @property
    def is_data(self) -> bool:
        return self.begins_with_value and len(self.line_indices) > 1


def blank_out_padding(lines: Sequence[str]) -> list[str]:
    """Replace each run of short rows below full rows by blank lines, so that it cannot decide the table's layout."""
    for delimiter in ("\t", ";", ",", None):
        padding = _find_padding(lines, delimiter)
        if padding:
            return ["" if index in padding else line for index, line in enumerate(lines)]
    return list(lines)


def _find_padding(lines: Sequence[str], delimiter: str | None) -> set[int]:
    """Return the indices of the lines in runs of short rows that directly follow wider rows of data.

    A run is a stretch of lines with equally many cells, of which all or none begin with a value. A short run is padding
    if its lines are all equal, or if the wider rows have a header of their own width. A `delimiter` of None splits at
    whitespace.
    """
    runs = _group_into_runs(lines, delimiter)
    padding = set[int]()
    for index in range(1, len(runs)):
        full_run = runs[index - 1]
        short_run = runs[index]
        if not (full_run.is_data and short_run.is_data and short_run.width < full_run.width):
            continue

        run_above = runs[index - 2] if index >= 2 else None
        has_header = run_above is not None and run_above.width == full_run.width and not run_above.begins_with_value
        are_all_equal = len({lines[line_index] for line_index in short_run.line_indices}) == 1
        if has_header or are_all_equal:
            padding.update(short_run.line_indices)
    return padding


def _group_into_runs(lines: Sequence[str], delimiter: str | None) -> list[_LineRun]:
    """Group the lines that are not blank by their number of cells, and by whether their first cell is a value."""

    def classify(index: int) -> tuple[int, bool]:
        cells = lines[index].split(delimiter)
        return len(cells), classify_cell(cells[0].strip()) == "value"

    nonblank = [index for index, line in enumerate(lines) if line.strip()]
    groups = itertools.groupby(nonblank, classify)
    return [_LineRun(width, begins_with_value, list(indices)) for (width, begins_with_value), indices in groups]


def count_zero_rows(rows: Sequence[Sequence[str]], time_column: int) -> int:
    """Count the rows of zeros that pad the end of a table. Return 0 if these rows may be measurements.

    The zeros are padding only if the times in `time_column` were increasing above them.
    """
    zero_count = 0
    while zero_count < len(rows) and _is_zero_row(rows[-1 - zero_count], time_column):
        zero_count += 1
    data_rows = rows[: len(rows) - zero_count]

    last_times = [approximate_cell_value(row[time_column]) for row in data_rows[-_TREND_ROWS:]]
    if len(last_times) < 2 or not np.all(np.diff(last_times) > 0):
        return 0

    # A few zero rows may be measurements if enough of their cells are filled. A row with a clock time needs as many
    # filled cells as the last row of data. A row with a plain number needs two.
    last_row = rows[-1]
    filled_count = sum(map(bool, last_row))
    if ":" in last_row[time_column]:
        looks_measured = filled_count >= sum(map(bool, data_rows[-1]))
        min_padding_rows = _MIN_ZERO_TIMES
    else:
        looks_measured = filled_count > 1
        min_padding_rows = _MIN_ZERO_ROWS
    return 0 if looks_measured and zero_count < min_padding_rows else zero_count


def _is_zero_row(row: Sequence[str], time_column: int) -> bool:
    """Return whether the cell in `time_column` is not empty, and all cells of the row are zero or missing."""
    return bool(row[time_column]) and all(
        _ZERO_PATTERN.fullmatch(cell) or classify_cell(cell) == "missing" for cell in row
    )
