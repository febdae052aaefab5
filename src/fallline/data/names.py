"""The names by which users may call a column."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence

__all__ = ["as_identifier", "columns_by_spelling"]


def as_identifier(name: str) -> str:
    """Turn a name into a single word: `time (s)` becomes `time_s`."""
    return re.sub(r"\W+", "_", name).strip("_")


def columns_by_spelling(columns: Sequence[str]) -> dict[str, str]:
    """Map each accepted spelling to the name of its column.

    The column `time (s)` may also be spelled `time_s` and `time`. A spelling that fits two columns equally well is
    not accepted, and one that is closer to the full name takes precedence.
    """
    column_by_spelling = {name: name for name in columns}
    abbreviations = (str, as_identifier, _strip_unit, lambda name: as_identifier(_strip_unit(name)))
    for abbreviate in abbreviations:
        pairs = [(spelling, name) for name in columns for spelling in _list_lookalikes(abbreviate(name)) if spelling]
        counts = Counter(spelling for spelling, _ in pairs)
        unambiguous = {spelling: name for spelling, name in pairs if counts[spelling] == 1}
        column_by_spelling = unambiguous | column_by_spelling
    return column_by_spelling


def _strip_unit(name: str) -> str:
    """Reduce `time (s)`, `time [s]` and `time / s` to `time`. A name such as `log(x)` has no unit and stays."""
    if re.match(r"(?i)(log\d*|ln|exp|sqrt|abs|sin|cos|tan)\(", name):
        return name
    return re.sub(r"(?:\s*(?:[(（][^()]*[)）]|\[[^\[\]]*\])|\s+/\s+\S+?)(?=(?:#\d+)?$)", "", name)


def _list_lookalikes(name: str) -> set[str]:
    """Return the name with its accents composed, once with the micro sign and once with the Greek mu."""
    name = unicodedata.normalize("NFC", name)
    return {name, name.replace("\u00b5", "\u03bc"), name.replace("\u03bc", "\u00b5")}
