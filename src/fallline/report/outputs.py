"""Write answers as files that other programs open: tables as CSV, images as PNG."""

from __future__ import annotations

import csv
import re
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from ..problems.instance import OutputFile, OutputTable

__all__ = ["escape_spreadsheet_formula", "write_outputs", "write_sheet"]

_FORMULA_START = re.compile(r"\s*[=+\-@]|[\t\r]")  # a spreadsheet runs a cell that begins like this
_GAP = r"[ \xa0\u202f\u2009]"  # a space of any width
_DIGITS = rf"[.,]?\d(?:[\d.,]|(?:{_GAP}|['’])(?=\d{{3}}))*(?:[eEdD][-+]?\d+)?"  # with any separator of thousands
_NUMBER = re.compile(rf" *[-+]?(?:[$€£¥]{_GAP}?)?{_DIGITS}(?:{_GAP}?[%$€£¥])? *")  # in any usual notation
_CELLS_PER_BLOCK = 500_000  # are converted to Python objects at once, which takes some tens of megabytes


def write_outputs(folder: Path, outputs: Mapping[str, OutputFile]) -> None:
    """Write each output into a file of its name: a table as CSV, and an array as an image."""
    for name, (_, content) in outputs.items():
        if isinstance(content, OutputTable):
            write_sheet(folder / name, content)
        else:
            _write_image(folder / name, content)


def escape_spreadsheet_formula(cell: str) -> str:
    """Put an apostrophe in front of a cell that a spreadsheet would run as a formula."""
    if _FORMULA_START.match(cell) and not _NUMBER.fullmatch(cell):
        return f"'{cell}"
    return cell


def write_sheet(path: Path, sheet: OutputTable) -> None:
    """Write a table as CSV, with numbers in full precision and NaN as an empty cell.

    Text that a spreadsheet would run as a formula is escaped by `escape_spreadsheet_formula`.
    """
    columns = [_as_array(column) for column in sheet.columns]
    text_columns = [column for column in columns if _holds_text(column)]
    is_ascii = all(str(cell).isascii() for cells in (sheet.header or (), *text_columns) for cell in cells)

    # Excel recognizes UTF-8 only by a byte order mark, which "utf-8-sig" writes.
    encoding = "utf-8" if is_ascii else "utf-8-sig"

    with path.open("w", newline="", encoding=encoding) as file:
        writer = csv.writer(file)
        if sheet.header is not None:
            writer.writerow(map(escape_spreadsheet_formula, sheet.header))

        # Convert the cells to Python objects in blocks of rows, to limit the memory.
        block_rows = max(_CELLS_PER_BLOCK // len(columns), 1)
        for start in range(0, len(columns[0]), block_rows):
            block = [_convert_cells(column[start : start + block_rows]) for column in columns]
            writer.writerows(zip(*block, strict=True))


def _as_array(column: np.ndarray | Sequence[object]) -> np.ndarray:
    """Convert a list to an array of objects, so that NumPy does not give its cells a common type."""
    return np.asarray(column) if isinstance(column, np.ndarray) else np.asarray(column, object)


def _holds_text(column: np.ndarray) -> bool:
    return column.dtype.kind in "OUT"


def _convert_cells(column: np.ndarray) -> list[object]:
    """Convert a column to what the CSV writer takes: safe text, numbers, and an empty string for NaN."""
    if _holds_text(column):
        return [escape_spreadsheet_formula(str(cell)) for cell in column.tolist()]
    if column.dtype.kind == "f" and np.isnan(column).any():
        return np.where(np.isnan(column), np.array("", object), column.astype(object)).tolist()
    return column.tolist()


def _write_image(path: Path, pixels: np.ndarray) -> None:
    """Write pixels with values from 0 to 1: a gray image in 16 bits, and a colored one in 8."""
    from PIL import Image

    dtype = np.uint16 if pixels.ndim == 2 else np.uint8
    # After the first copy, work in place: an image can be large.
    levels = np.nan_to_num(np.clip(pixels, 0, 1, dtype=np.float32), copy=False)
    levels *= np.iinfo(dtype).max
    Image.fromarray(np.rint(levels, out=levels).astype(dtype)).save(path, compress_level=3)
