"""Lines below the data that an instrument writes for the readings that it has not taken, such as `0:00:00`."""

from __future__ import annotations

import itertools
import re
from collections.abc import Sequence

import numpy as np

from .cells import kind, rough_value

__all__ = ["count_zero_rows", "without_padding"]

_ZERO = re.compile(r"[0:.,]*")
_MIN_ZERO_ROWS = 3  # that have all cells; one or two may be the blanks of a calibration


def without_padding(lines: Sequence[str]) -> list[str]:
    """The lines, with a blank one for each in a run of short rows below full ones. The layout is found from these.

    Short rows that differ from each other count only below a header that fits the full ones.
    """
    lines = list(lines)
    for delimiter in ("\t", ";", ",", None):
        filled = [(i, line.split(delimiter)) for i, line in enumerate(lines) if line.strip()]
        forms = itertools.groupby(filled, lambda row: (len(row[1]), kind(row[1][0].strip()) == "value"))
        runs = [(width, has_value, list(rows)) for (width, has_value), rows in forms]
        is_found = False
        for k in range(1, len(runs)):
            (width, has_value, full), (short_width, is_data, short) = runs[k - 1], runs[k]
            if not (has_value and is_data and short_width < width and len(full) > 1 and len(short) > 1):
                continue
            is_named = k > 1 and runs[k - 2][:2] == (width, False)
            if is_named or len({lines[i] for i, _ in short}) == 1:
                is_found = True
                for i, _ in short:
                    lines[i] = ""
        if is_found:
            break
    return lines


def count_zero_rows(rows: Sequence[Sequence[str]], place: int) -> int:
    """How many of these last rows of a table have only zeros, where the column at `place` has increased before."""
    count = next((k for k, row in enumerate(reversed(rows)) if not _is_zero(row, place)), 0)
    values = [rough_value(row[place]) for row in rows[max(len(rows) - count - 5, 0) : len(rows) - count]]
    is_full = count and sum(map(bool, rows[-1])) >= sum(map(bool, rows[-count - 1]))
    return count if len(values) > 1 and np.all(np.diff(values) > 0) and count >= _MIN_ZERO_ROWS * is_full else 0


def _is_zero(row: Sequence[str], place: int) -> bool:
    return bool(row[place]) and all(_ZERO.fullmatch(cell) or kind(cell) == "missing" for cell in row)
