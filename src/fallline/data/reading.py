"""The summary of what was read from a file, which every command prints."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from ..core.errors import first_names

__all__ = ["ESCAPES", "Reading", "counted", "listed", "printable", "ranges"]

ESCAPES = r"\x1b\[[0-9;]*m"
"""The pattern of a terminal's color codes."""

_NAME_LENGTH = 200  # characters that are shown; a question of a survey fits
_CONTROLS = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


@dataclasses.dataclass(frozen=True)
class Reading:
    """What was taken from a file.

    **Fields:**
    - `file`, `format`: its name, and how it was read, such as `semicolon-separated, UTF-16`.
    - `content`: what was used, in words.
    - `columns`, `rows`: of a table, the names of the columns and the number of rows that were used.
    - `left_out`: by reason, the numbers of the lines that were not used.
    - `notes`: guesses and changes, each with the option that overrides it.
    """

    file: str
    format: str
    content: str
    columns: tuple[str, ...] = ()
    rows: int | None = None
    left_out: Mapping[str, Any] = dataclasses.field(default_factory=dict)
    notes: tuple[str, ...] = ()

    def noting(self, *notes: str) -> Reading:
        """The same with more notes."""
        return dataclasses.replace(self, notes=(*self.notes, *notes))

    def without(self, reason: str, lines: Any) -> Reading:
        """The same with more of the rows of a table left out."""
        rows = (self.rows or 0) - len(lines)
        left_out = {**self.left_out, reason: np.union1d(self.left_out.get(reason, lines), lines)}
        content = self.content.replace(counted(self.rows or 0, "row"), counted(rows, "row"), 1)
        return dataclasses.replace(self, content=content, rows=rows, left_out=left_out)

    def about(self) -> dict[str, Any]:
        """As plain values, for JSON. `text` has the lines that are printed."""
        left_out = [{"reason": why, "count": len(at), "lines": ranges(at)} for why, at in self.left_out.items()]
        fields = {"file": self.file, "format": self.format, "columns": list(self.columns), "rows": self.rows}
        return {**fields, "left out": left_out, "notes": list(self.notes), "text": str(self).splitlines()}

    def __str__(self) -> str:
        lines = [f"read {self.file} ({self.format}): {self.content}"]
        lines += [f"  left out {counted(len(at), 'row')}, {why}: {ranges(at)}" for why, at in self.left_out.items()]
        lines += [f"  {note}" for note in self.notes]
        return "\n".join(printable(line.replace("\n", " ")) for line in lines)


def printable(text: str) -> str:
    """The text with its control characters, but for line breaks, written out, so that no terminal obeys them."""
    return _CONTROLS.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def counted(number: int, noun: str) -> str:
    """`1 row`, `2 rows`."""
    return f"{number} {noun}{'s' * (number != 1)}"


def listed(names: Sequence[str], most: int = 12) -> str:
    """The first names, with commas between them."""
    return first_names([name[:_NAME_LENGTH] + "…" * (len(name) > _NAME_LENGTH) for name in names], most)


def ranges(lines: Any, most: int = 6) -> str:
    """Numbers of lines in words: `lines 1-3, 7`."""
    lines = np.unique(lines)
    starts = np.flatnonzero(np.diff(lines, prepend=-2) > 1)
    pairs = zip(lines[starts[:most]], lines[np.append(starts[1:], len(lines))[:most] - 1], strict=True)
    shown = [str(first) if first == last else f"{first}-{last}" for first, last in pairs]
    return f"line{'s' * (len(lines) > 1)} {', '.join(shown)}{', …' * (len(starts) > most)}"
