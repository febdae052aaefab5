"""Guard against misreading JCAMP-DX spectra, whose tables look like delimited text even where a line is not a row."""

from __future__ import annotations

import re

from ..core.errors import InputError

__all__ = ["describe_jcamp_factors", "refuse_packed_jcamp"]

_HEAD_BYTES = 1 << 20  # within which a table begins
# A label, and the form of its table, such as (X++(Y..Y)), (XY..XY) or (XYW).
_TABLE_PATTERN = re.compile(
    rb"##[\w /-]{1,20}=\s{0,20}(?P<form>\((?:[\w+( ]{1,20}\.\.[\w) ]{1,20}|XY[A-Z]{0,3}\)))[^\n]*"
)
_FACTOR_PATTERN = re.compile(
    rb"##(?P<axis>[XY])[ _-]?FACTOR ?=[ \t]*(?P<number>[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?)"
)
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


def describe_jcamp_factors(data: bytes) -> list[str]:
    """Write a note for each axis of a JCAMP-DX file whose stored numbers are not in the file's units."""
    factors = {
        match["axis"].decode(): float(match["number"]) for match in _FACTOR_PATTERN.finditer(data, 0, _HEAD_BYTES)
    }
    return [
        f"##{axis}FACTOR is not applied: multiply {axis.lower()} by {factor:.12g} for the file's units"
        for axis, factor in factors.items()
        if factor != 1
    ]
