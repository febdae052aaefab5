"""Spectra in JCAMP-DX, whose tables pass for delimited text even where their lines are no rows."""

from __future__ import annotations

import re

from ..core.errors import InputError

__all__ = ["note_factors", "refuse_packed"]

_HEAD_BYTES = 1 << 20  # within which a table begins
# A label, and the form of its table, such as (X++(Y..Y)), (XY..XY) or (XYW).
_TABLE = re.compile(rb"##[\w /-]{1,20}=\s{0,20}(?P<form>\((?:[\w+( ]{1,20}\.\.[\w) ]{1,20}|XY[A-Z]{0,3}\)))[^\n]*")
_FACTOR = re.compile(rb"##(?P<axis>[XY])[ _-]?FACTOR ?=[ \t]*(?P<number>[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?)")
_COMMENT = re.compile(rb"\$\$[^\n]*|<[^<>\n]*>")  # or the text of an assignment


def refuse_packed(data: bytes, file: str, argument: str) -> None:
    """Refuse a table with several points in any line, which would pass for the columns of one point."""
    for table in _TABLE.finditer(data, 0, _HEAD_BYTES):
        end = data.find(b"##", table.end())
        rows = _COMMENT.sub(b"", data[table.end() : end if end >= 0 else None])
        form = table["form"].decode().strip()
        width = len(re.findall(r"[A-Za-z]", form.partition(".")[0]))
        too_many = re.compile(rb"(?<![^\s,;()])(?:[^\s,;()]+[ \t,;()]+){%d}[^\s,;()]" % width)
        if "++" in form or too_many.search(rows):
            got = f"{file}, a JCAMP-DX table of the form {form} with several points in a line"
            raise InputError(argument, got, "one point in each line: export the spectrum as CSV")


def note_factors(data: bytes) -> list[str]:
    """A note for each axis whose stored numbers are not in the file's units."""
    factors = {found["axis"].decode(): float(found["number"]) for found in _FACTOR.finditer(data, 0, _HEAD_BYTES)}
    return [
        f"##{axis}FACTOR is not applied: multiply {axis.lower()} by {factor:.12g} for the file's units"
        for axis, factor in factors.items()
        if factor != 1
    ]
