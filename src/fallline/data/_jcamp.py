"""JCAMP-DX spectra, whose tables look like delimited text, but may be scaled or have several points in a line."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Collection
from decimal import Decimal

from ..core.errors import InputError

__all__ = ["apply_jcamp_factors", "refuse_packed_jcamp"]

_HEAD_BYTES = 1 << 20  # within which a table begins
# A label, and the form of its table, such as (X++(Y..Y)), (XY..XY) or (XYW).
_TABLE_PATTERN = re.compile(
    rb"##[\w /-]{1,20}=\s{0,20}(?P<form>\((?:[\w+( ]{1,20}\.\.[\w) ]{1,20}|XY[A-Z]{0,3}\)))[^\n]*"
)
_TABLE_LABELS = (b"XYDATA", b"XYPOINTS", b"PEAKTABLE", b"PEAKASSIGNMENTS", b"DATATABLE")
_FACTOR_PATTERN = re.compile(rb"##[XY _-]{0,4}FACTOR *=", re.IGNORECASE)
_BLOCK_START = re.compile(rb"^(?=[ \t]*##TITLE)", re.IGNORECASE | re.MULTILINE)
_RECORD_START = re.compile(rb"^(?=[ \t]*##)", re.MULTILINE)
_NUMBER_PATTERN = re.compile(rb"[-+]?(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][-+]?\d{1,3})?")
_ROW_PATTERN = re.compile(rb"^([ \t(]*)([^\s,;()$]+)([ \t,;]+)([^\s,;()$]+)", re.MULTILINE)  # up to its second cell
_COMMENT_PATTERN = re.compile(rb"\$\$[^\n]*|<[^<>\n]*>")  # or the text of an assignment


def refuse_packed_jcamp(data: bytes, file_name: str, argument: str) -> None:
    """Refuse a JCAMP-DX table with several points in a line, which would be mistaken for the columns of one point.

    `data` is the text of any file. The `InputError` is raised for `argument`, and shows the name `file_name`.
    """
    for table in _TABLE_PATTERN.finditer(data, 0, _HEAD_BYTES):
        # A table's rows reach from its label to the next one. Comments are removed.
        next_label = data.find(b"##", table.end())
        end = next_label if next_label >= 0 else len(data)
        rows = _COMMENT_PATTERN.sub(b"", data[table.end() : end])

        # The form (XY..XY) says that a point consists of the two numbers X and Y.
        form = table["form"].decode().strip()
        first_point, _, _ = form.partition(".")
        numbers_per_point = len(re.findall(r"[A-Za-z]", first_point))

        # The form (X++(Y..Y)) always has several points in a line.
        if "++" in form or _has_line_with_more_numbers(rows, numbers_per_point):
            got = f"{file_name}, a JCAMP-DX table of the form {form} with several points in a line"
            raise InputError(argument, got, expected="one point in each line: export the spectrum as CSV")


def _has_line_with_more_numbers(text: bytes, count: int) -> bool:
    """Return whether any line has more than `count` numbers, which spaces, commas, semicolons or brackets separate."""
    number_character = rb"[^\s,;()]"
    separator_within_line = rb"[ \t,;()]+"
    start_of_number = rb"(?<!%b)" % number_character
    first_numbers = rb"(?:%b+%b){%d}" % (number_character, separator_within_line, count)
    return re.search(start_of_number + first_numbers + number_character, text) is not None


def apply_jcamp_factors(data: bytes, missing_marks: Collection[str], file_name: str, argument: str) -> bytes:
    """Multiply the points of each JCAMP-DX table by the factors of its block. Any other text stays as it is."""
    if not _FACTOR_PATTERN.search(data, 0, _HEAD_BYTES):
        return data

    missing_values = set[float]()
    for mark in missing_marks:
        with contextlib.suppress(ValueError):
            missing_values.add(float(mark))

    pieces = list[bytes]()
    for block in _BLOCK_START.split(data):
        records = _RECORD_START.split(block)
        value_by_label = dict(map(_read_label_and_value, records))
        for record in records:
            label, form = _read_label_and_value(record)
            texts = _find_factors(form, value_by_label) if label in _TABLE_LABELS else []
            if not all(map(_NUMBER_PATTERN.fullmatch, texts)):
                got = f"{file_name}, a JCAMP-DX table with the factors {b' and '.join(texts).decode()}"
                raise InputError(argument, got, expected="a number for each FACTOR, with a decimal point")
            factors = [Decimal(text.decode()) for text in texts]
            is_scaled = any(factor != 1 for factor in factors)
            pieces.append(_scale_rows(record, factors, missing_values) if is_scaled else record)
    return b"".join(pieces)


def _read_label_and_value(record: bytes) -> tuple[bytes, bytes]:
    """Split the first line of a record. The standard ignores the case and the punctuation of a label."""
    first_line, _, _ = record.partition(b"\n")
    label, _, value = _COMMENT_PATTERN.sub(b"", first_line).upper().partition(b"=")
    return label.translate(None, b"# \t_-/"), value.strip()


def _find_factors(form: bytes, value_by_label: dict[bytes, bytes]) -> list[bytes]:
    """Return the factors of a table's first two columns, from `XFACTOR` and `YFACTOR` or from the list `FACTOR`."""
    symbols = value_by_label.get(b"SYMBOL", b"X,Y").replace(b" ", b"").split(b",")
    listed_factors = dict(zip(symbols, value_by_label.get(b"FACTOR", b"").split(b","), strict=False))
    axes = re.match(rb"\(([A-Z])([A-Z])", form)
    return [
        value_by_label.get(axis + b"FACTOR") or listed_factors.get(axis, b"").strip() or b"1"
        for axis in (axes.groups() if axes else (b"X", b"Y"))
    ]


def _scale_rows(record: bytes, factors: list[Decimal], missing_values: set[float]) -> bytes:
    """Multiply the first two cells of each row by their factors, in exact decimal arithmetic."""

    def scale(cell: bytes, factor: Decimal) -> bytes:
        if not _NUMBER_PATTERN.fullmatch(cell) or float(cell) in missing_values:
            return cell
        # With an exponent, a product such as 1.303 cannot be mistaken for a number with a thousands separator.
        return f"{Decimal(cell.decode()) * factor:E}".encode()

    def scale_row(row: re.Match[bytes]) -> bytes:
        indent, x, separator, y = row.groups()
        return indent + scale(x, factors[0]) + separator + scale(y, factors[1])

    return _ROW_PATTERN.sub(scale_row, record)
