"""The summary of what was read from a file, which every command prints."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike

from ..core.errors import join_first_names

__all__ = [
    "ANSI_ESCAPE_PATTERN",
    "ReadSummary",
    "escape_control_characters",
    "format_count",
    "format_line_ranges",
    "format_name_list",
]

ANSI_ESCAPE_PATTERN = r"\x1b\[[0-9;]*m"
"""The pattern of a terminal's color codes."""

LineNumbers = Sequence[int] | np.ndarray

_MAX_NAME_LENGTH = 200  # characters that are shown; a question of a survey fits
_CONTROL_CHARACTERS = re.compile("[\x00-\x09\x0b-\x1f\x7f-\x9f\u202a-\u202e\u2066-\u2069\ud800-\udfff]")


@dataclasses.dataclass(frozen=True)
class ReadSummary:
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
    left_out: Mapping[str, LineNumbers] = dataclasses.field(default_factory=dict)
    notes: tuple[str, ...] = ()

    def with_notes(self, *notes: str) -> ReadSummary:
        """Return a copy with these notes added."""
        return dataclasses.replace(self, notes=(*self.notes, *notes))

    def with_dropped_lines(self, reason: str, lines: LineNumbers) -> ReadSummary:
        """Return a copy in which these lines of the table are also left out, for the given reason."""
        old_count = self.rows or 0
        new_count = old_count - len(lines)
        left_out = {**self.left_out, reason: np.union1d(self.left_out.get(reason, lines), lines)}
        content = self.content.replace(format_count(old_count, "row"), format_count(new_count, "row"), 1)
        return dataclasses.replace(self, content=content, rows=new_count, left_out=left_out)

    def as_json_dict(self) -> dict[str, Any]:
        """Return the summary as plain values, for JSON. The entry `text` has the lines that are printed."""
        left_out = [
            {"reason": reason, "count": len(lines), "lines": format_line_ranges(lines)}
            for reason, lines in self.left_out.items()
        ]
        return {
            "file": self.file,
            "format": self.format,
            "columns": list(self.columns),
            "rows": self.rows,
            "left out": left_out,
            "notes": list(self.notes),
            "text": str(self).splitlines(),
        }

    def __str__(self) -> str:
        summary = [f"read {self.file} ({self.format}): {self.content}"]
        for reason, lines in self.left_out.items():
            summary.append(f"  left out {format_count(len(lines), 'row')}, {reason}: {format_line_ranges(lines)}")
        summary += [f"  {note}" for note in self.notes]
        return "\n".join(escape_control_characters(line.replace("\n", " ")) for line in summary)


def escape_control_characters(text: str) -> str:
    """Escape all control characters except line breaks, so that no terminal obeys them."""
    return _CONTROL_CHARACTERS.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def format_count(number: int, noun: str) -> str:
    """Write a number with its noun in the singular or plural: `1 row`, `2 rows`."""
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def format_name_list(names: Sequence[str], max_count: int = 12) -> str:
    """Join up to `max_count` names with commas, and shorten very long ones."""
    return join_first_names([shorten(name, _MAX_NAME_LENGTH) for name in names], max_count)


def format_line_ranges(lines: ArrayLike, max_count: int = 6) -> str:
    """Write line numbers as up to `max_count` ranges: `lines 1-3, 7`."""
    lines = np.unique(lines)
    run_starts = np.flatnonzero(np.diff(lines, prepend=-2) > 1)
    run_ends = np.append(run_starts[1:], len(lines)) - 1

    runs = zip(lines[run_starts[:max_count]], lines[run_ends[:max_count]], strict=True)
    text = ", ".join(str(first) if first == last else f"{first}-{last}" for first, last in runs)
    if len(run_starts) > max_count:
        text += ", …"
    return f"lines {text}" if len(lines) > 1 else f"line {text}"


def shorten(text: str, max_length: int) -> str:
    """Cut a text after `max_length` characters, and mark the cut with an ellipsis."""
    return text if len(text) <= max_length else f"{text[:max_length]}…"


def join_notes(*notes: str) -> str:
    """Join the notes that are not empty with semicolons."""
    return "; ".join(note for note in notes if note)


def explain_os_error(error: BaseException) -> str:
    """Return the operating system's reason for an error, in brackets for the end of a message; or an empty string."""
    if isinstance(error, OSError) and error.strerror:
        return f" ({error.strerror})"
    return ""
