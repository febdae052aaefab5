"""Classify single cells, to locate a table in its file. The values themselves are converted by whole columns."""

from __future__ import annotations

import math
import re
from collections.abc import Collection
from typing import Literal

__all__ = [
    "CODE_PATTERN",
    "DAYS_PATTERN",
    "HORIZONTAL_RULE_PATTERN",
    "MISSING_MARKS",
    "MONTH_PATTERN",
    "SUMMARY_LABEL_PATTERN",
    "CellKind",
    "approximate_cell_value",
    "classify_cell",
    "is_unit",
]

CellKind = Literal["missing", "value", "text"]

MAX_INSPECTED_COLUMNS = 100
"""How many cells at the start of a row decide what the row is. This bounds the time for very wide tables."""

MISSING_MARKS = frozenset({
    "", "na", "n/a", "n.a.", "<na>", "nan", "-nan", "nat", "null", "none", "nil", "missing", "nd", "n.d.", "\\n",
    "-", "--", "---", "–", "—", "?", ".", "..", "...", "…", "*",
    "#n/a", "#na", "#nv", "#div/0!", "#value!", "#num!", "#ref!", "#name?", "#null!",
})  # fmt: skip
"""Marks of missing values, in lower case."""

MONTH_PATTERN = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
"""The pattern of an English name of a month, in lower case."""

CODE_PATTERN = r"^(?:0\d+|\d{16,})$"
"""The pattern of digits that are no quantity: they begin with a zero, or are more than a float can hold."""

DAYS_PATTERN = r"\d{1,4}(?: ?d(?:ays?)?,? ?|\.)"
"""The pattern of the whole days of a duration, as Python, pandas and .NET write them."""

HORIZONTAL_RULE_PATTERN = r"^(?:[-=_*~+:| ]{3,}|(?:```|~~~)\w*)$"
"""The pattern of a horizontal rule, such as the one under a header, or of the fence of a block of code."""

SUMMARY_LABEL_PATTERN = (
    r"^(?:(?:grand|sub|overall|column)[ -]?)?(?:totals?|sum|summe|gesamt|somme|suma|totale|totaal|mean|average|avg"
    r"|mittelwert|median|std|st\.? ?dev|sd|min|max|minimum|maximum|count|итого|всего|合計|合计|总计)"
    r"(?: ?[:.(].*| \d{4}| all)?$"
)
"""The pattern of the label of a row that summarizes the others, such as `Total` or `Mean`."""

_FULL_WIDTH_TO_ASCII = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)}
_MAX_VALUE_LENGTH = 400  # characters; the largest float has 309 digits, and longer cells would be slow to match
_MAX_UNIT_LENGTH = 30  # characters; a longer text in brackets is a remark
_SIGN = "[-+−–]?"
_DIGITS = r"(?:\d{1,3}(?:[,.'’ \u00a0\u202f\u2009]\d{3})+(?:[.,]\d+)?|\d+(?:[.,]\d+|\.)?|[.,]\d+)"
_NUMBER = rf"\(?{_SIGN}[$€£¥]? ?{_SIGN}{_DIGITS}(?:[ed]{_SIGN}\d+)?\s?[%$€£¥]?[-)]?|{_SIGN}(?:inf|infinity|∞)"
_CLOCK = r"\d{1,3}:\d\d(?::\d\d(?:\.\d+)?)?\s?(?:[ap]m)?\s?(?:z|utc|gmt|[+-]\d\d:?(?:\d\d)?)?"
_DAY = (
    r"\d{1,4}[-/.]\d\d?[-/.]\d{1,4}|\d{4}[-/]\d\d?|\d\d?[-/]\d{4}|\d{4}[- ]?[qmw]\d\d?|q\d[- /]?\d{4}|\d{4}年[\d月日]+"
    rf"|(?:\d{{1,4}}[-./ ]*)?{MONTH_PATTERN}[-./ ]*\d{{1,4}}(?:(?:, |[-/ ])\d{{2,4}})?|\d{{4}}[- ]{MONTH_PATTERN}"
)
_DURATION = rf"(?:{DAYS_PATTERN})?\d{{1,5}}:\d\d(?::\d\d)?(?:[.,]\d+)?"
_VALUE_PATTERN = re.compile(rf"{_NUMBER}|(?:{_DAY})(?:(?:,? |t){_CLOCK})?|{_CLOCK}|{_DURATION}", re.IGNORECASE)
_UNIT_PATTERN = re.compile(
    r"[(\[].*[)\]]|(?:(?:[pnuµμmcdhkMGT]?(?:s|m|g|l|L|V|A|W|J|N|K|M|F|T|S|Pa|Hz|eV|Ω|[Oo]hm|mol|bar|Wh|rad|B)"
    r"|°\s?[CFK]?|º[CF]|℃|[Dd]eg\s?[CF]?|C|%|‰|Å|h|d|1|[$€£¥]|USD|EUR|GBP|TS|RN|ppm|ppb|rpm|psi|atm|dBm?|AU|mAU|a\.u\."
    r"|(?i:sec|second|min|minute|hr|hour|day|week|month|yr|year|degree|volt|amp|meter|metre|count|cp|unit|pc|ft|in|lb"
    r"|percent|celsius|kelvin|arb\.?)s?)(?:\^?-?\d|[⁻¹²³]+)?(?:[/*·. ]|$))+"
)


def classify_cell(cell: str, missing_marks: Collection[str] = ()) -> CellKind:
    """Classify a cell as "missing", "value" (a number, date or time) or "text". `missing_marks` count as missing."""
    if cell.lower() in MISSING_MARKS or cell.lower() in missing_marks:
        return "missing"
    if len(cell) >= _MAX_VALUE_LENGTH:
        return "text"
    if not cell.isascii():
        cell = cell.translate(_FULL_WIDTH_TO_ASCII)
    return "value" if _VALUE_PATTERN.fullmatch(cell) else "text"


def approximate_cell_value(cell: str) -> float:
    """Convert a plain number or a time such as 1:30 to a float by which rows can be ordered. Other cells give NaN."""
    try:
        value, *sexagesimal_digits = map(float, cell.replace(",", ".").split(":"))
    except ValueError:
        return math.nan
    for digit in sexagesimal_digits:
        value = 60 * value + digit
    return value


def is_unit(cell: str) -> bool:
    """Return whether a cell looks like a unit: `mV`, `m/s²`, or anything in brackets."""
    return len(cell) < _MAX_UNIT_LENGTH and bool(_UNIT_PATTERN.fullmatch(cell))
