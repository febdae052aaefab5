"""The names by which users may call a column."""

from __future__ import annotations

import re
import unicodedata
from collections import Counter
from collections.abc import Sequence

__all__ = ["identifier", "spellings"]


def identifier(name: str) -> str:
    """The name as one word: `time (s)` becomes `time_s`."""
    return re.sub(r"\W+", "_", name).strip("_")


def spellings(columns: Sequence[str]) -> dict[str, str]:
    """The column that each spelling means: `time (s)` is also `time_s` and `time`, unless another column is too."""
    found = {name: name for name in columns}
    for shorten in (str, identifier, _without_unit, lambda name: identifier(_without_unit(name))):
        pairs = [(form, name) for name in columns for form in _forms(shorten(name)) if form]
        counts = Counter(form for form, _ in pairs)
        found = {form: name for form, name in pairs if counts[form] == 1} | found
    return found


def _without_unit(name: str) -> str:
    """`time` of `time (s)`, `time [s]` and `time / s`; but `log(x)` is not `log`."""
    if re.match(r"(?i)(log\d*|ln|exp|sqrt|abs|sin|cos|tan)\(", name):
        return name
    return re.sub(r"(?:\s*(?:[(（][^()]*[)）]|\[[^\[\]]*\])|\s+/\s+\S+?)(?=(?:#\d+)?$)", "", name)


def _forms(name: str) -> set[str]:
    """The name in the forms that look alike: composed accents, the micro sign and the Greek mu."""
    name = unicodedata.normalize("NFC", name)
    return {name, name.replace("\u00b5", "\u03bc"), name.replace("\u03bc", "\u00b5")}
