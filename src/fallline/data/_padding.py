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
_MIN_ZERO_NUMBER_ROWS = 5  # of plain numbers; fewer may be the replicated blanks of a calibration
_MIN_ZERO_CLOCK_ROWS = 3  # in full rows; fewer may be measurements at midnight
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
    """Return the indices of the lines that pad a table, such as lines with only `0:00:00` below full rows of data.

    The lines are grouped into runs of equal width, which is the number of cells. Lines that begin with text form
    separate runs. A `delimiter` of None splits at whitespace.
    """
    runs = _group_into_runs(lines, delimiter)
    padding = set[int]()
    for index in range(1, len(runs)):
        # Padding is a narrow run right below a wide run. Both must be data: several lines that begin with a number.
        wide_run = runs[index - 1]
        narrow_run = runs[index]
        if not (wide_run.is_data and narrow_run.is_data and narrow_run.width < wide_run.width):
            continue

        # As further evidence, a header must confirm the wide run's width, or all narrow lines must be equal.
        run_above = runs[index - 2] if index >= 2 else None
        has_header = run_above is not None and run_above.width == wide_run.width and not run_above.begins_with_value
        are_all_equal = len({lines[line_index] for line_index in narrow_run.line_indices}) == 1
        if has_header or are_all_equal:
            padding.update(narrow_run.line_indices)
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
    for row in reversed(rows):
        if not _is_zero_row(row, time_column):
            break
        zero_count += 1
    data_rows = rows[: len(rows) - zero_count]

    last_times = [approximate_cell_value(row[time_column]) for row in data_rows[-_TREND_ROWS:]]
    if len(last_times) < 2 or not np.all(np.diff(last_times) > 0):
        return 0

    def count_filled_cells(row: Sequence[str]) -> int:
        return sum(1 for cell in row if cell)

    last_row = rows[-1]
    if ":" in last_row[time_column]:
        # A few complete rows at the clock time 0:00 may be measurements at midnight.
        is_complete = count_filled_cells(last_row) >= count_filled_cells(data_rows[-1])
        may_be_measurements = is_complete and zero_count < _MIN_ZERO_CLOCK_ROWS
    else:
        # A few rows such as `0, 0` may be the blanks of a calibration.
        may_be_measurements = count_filled_cells(last_row) > 1 and zero_count < _MIN_ZERO_NUMBER_ROWS
    return 0 if may_be_measurements else zero_count


def _is_zero_row(row: Sequence[str], time_column: int) -> bool:
    """Return whether the cell in `time_column` is not empty, and all cells of the row are zero or missing."""
    return bool(row[time_column]) and all(
        _ZERO_PATTERN.fullmatch(cell) or classify_cell(cell) == "missing" for cell in row
    )
