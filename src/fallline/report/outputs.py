"""Write answers as files that other programs open: tables as CSV, images as PNG."""

from __future__ import annotations

import csv
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np

from ..problems.instance import Output, Sheet

__all__ = ["as_text", "write_outputs", "write_sheet"]

_FORMULA = re.compile(r"\s*[=+\-@]|[\t\r]")
_NUMBER = re.compile(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?")
_CELLS = 500_000  # that are converted at once


def write_outputs(folder: Path, outputs: Mapping[str, Output]) -> None:
    """Write each output under its name."""
    for name, (_, content) in outputs.items():
        if isinstance(content, Sheet):
            write_sheet(folder / name, content)
        else:
            _write_image(folder / name, content)


def as_text(cell: str) -> str:
    """The text with an apostrophe in front if a spreadsheet would run it as a formula."""
    return f"'{cell}" if _FORMULA.match(cell) and not _NUMBER.fullmatch(cell) else cell


def write_sheet(path: Path, sheet: Sheet) -> None:
    """Write a table as CSV: numbers with all their digits, NaN as an empty cell, and text so that it stays text."""
    columns = [np.asarray(column, None if isinstance(column, np.ndarray) else object) for column in sheet.columns]
    texts = [sheet.header or (), *(column for column in columns if column.dtype.kind in "OU")]
    plain = all(str(cell).isascii() for cells in texts for cell in cells)
    # Excel takes a file for UTF-8 only if it begins with a byte order mark.
    with path.open("w", newline="", encoding="utf-8" if plain else "utf-8-sig") as file:
        table = csv.writer(file)
        if sheet.header is not None:
            table.writerow(map(as_text, sheet.header))
        step = max(_CELLS // len(columns), 1)
        for start in range(0, len(columns[0]), step):
            table.writerows(zip(*(_cells(column[start : start + step]) for column in columns), strict=True))


def _cells(column: np.ndarray) -> list[Any]:
    if column.dtype.kind in "OU":
        return [as_text(str(cell)) for cell in column.tolist()]
    if column.dtype.kind == "f" and np.isnan(column).any():
        return np.where(np.isnan(column), np.array("", object), column.astype(object)).tolist()
    return column.tolist()


def _write_image(path: Path, pixels: np.ndarray) -> None:
    """Values from 0 to 1: a gray image in 16 bits, a colored one in 8."""
    from PIL import Image

    kind = np.uint16 if pixels.ndim == 2 else np.uint8
    levels = np.nan_to_num(np.clip(pixels, 0, 1, dtype=np.float32), copy=False)
    levels *= np.iinfo(kind).max
    Image.fromarray(np.rint(levels, out=levels).astype(kind)).save(path, compress_level=3)
