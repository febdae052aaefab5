"""What a single cell looks like. This finds a table in its file; the values come from whole columns."""

from __future__ import annotations

import functools
import math
import re
from collections.abc import Collection
from typing import Literal

__all__ = ["DAYS", "MISSING", "MONTH", "RULE", "SUMMARY", "Kind", "is_unit", "kind", "rough_value"]

Kind = Literal["missing", "value", "text"]

MISSING = frozenset({
    "", "na", "n/a", "n.a.", "<na>", "nan", "-nan", "nat", "null", "none", "nil", "missing", "nd", "n.d.", "\\n",
    "-", "--", "---", "–", "—", "?", ".", "..", "...", "…", "*",
    "#n/a", "#na", "#nv", "#div/0!", "#value!", "#num!", "#ref!", "#name?", "#null!",
})  # fmt: skip
"""Marks of missing values, in lower case."""

MONTH = "(?:jan|feb|mar|apr|may|jun|jul|aug|sep|oct|nov|dec)[a-z]*"
DAYS = r"\d{1,4}(?: ?d(?:ays?)?,? ?|\.)"
"""The whole days of a duration, as Python, pandas and .NET write them."""

RULE = r"^(?:[-=_*~+:| ]{3,}|(?:```|~~~)\w*)$"
"""A line that only draws: under a header, or the fence of a block of code."""

SUMMARY = (
    r"^(?:(?:grand|sub|overall|column)[ -]?)?(?:totals?|sum|summe|gesamt|somme|suma|totale|totaal|mean|average|avg"
    r"|mittelwert|median|std|st\.? ?dev|sd|min|max|minimum|maximum|count|итого|всего|合計|合计|总计)"
    r"(?: ?[:.(].*| \d{4}| all)?$"
)
"""The label of a row that sums up the others."""

_NARROW = {code: code - 0xFEE0 for code in range(0xFF01, 0xFF5F)}  # full-width forms
_SIGN = "[-+−–]?"
_DIGITS = r"(?:\d{1,3}(?:[,.'’ \u00a0\u202f\u2009]\d{3})+(?:[.,]\d+)?|\d+(?:[.,]\d+|\.)?|[.,]\d+)"
_NUMBER = rf"\(?{_SIGN}[$€£¥]? ?{_SIGN}{_DIGITS}(?:[ed]{_SIGN}\d+)?\s?[%$€£¥]?[-)]?|{_SIGN}(?:inf|infinity|∞)"
_CLOCK = r"\d{1,3}:\d\d(?::\d\d(?:\.\d+)?)?\s?(?:[ap]m)?\s?(?:z|utc|gmt|[+-]\d\d:?(?:\d\d)?)?"
_DAY = (
    r"\d{1,4}[-/.]\d\d?[-/.]\d{1,4}|\d{4}[-/]\d\d?|\d\d?[-/]\d{4}|\d{4}[- ]?[qmw]\d\d?|q\d[- /]?\d{4}|\d{4}年[\d月日]+"
    rf"|(?:\d{{1,4}}[-./ ]*)?{MONTH}[-./ ]*\d{{1,4}}(?:(?:, |[-/ ])\d{{2,4}})?|\d{{4}}[- ]{MONTH}"
)
_DURATION = rf"(?:{DAYS})?\d{{1,5}}:\d\d(?::\d\d)?(?:[.,]\d+)?"
_VALUE = re.compile(rf"{_NUMBER}|(?:{_DAY})(?:(?:,? |t){_CLOCK})?|{_CLOCK}|{_DURATION}", re.IGNORECASE)
_UNIT = re.compile(
    r"[(\[].*[)\]]|(?:(?:[pnuµμmcdhkMGT]?(?:s|m|g|l|L|V|A|W|J|N|K|M|F|T|S|Pa|Hz|eV|Ω|[Oo]hm|mol|bar|Wh|rad|B)"
    r"|°\s?[CFK]?|º[CF]|℃|[Dd]eg\s?[CF]?|C|%|‰|Å|h|d|1|[$€£¥]|USD|EUR|GBP|TS|RN|ppm|ppb|rpm|psi|atm|dBm?|AU|mAU|a\.u\."
    r"|(?i:sec|second|min|minute|hr|hour|day|week|month|yr|year|degree|volt|amp|meter|metre|count|cp|unit|pc|ft|in|lb"
    r"|percent|celsius|kelvin|arb\.?)s?)(?:\^?-?\d|[⁻¹²³]+)?(?:[/*·. ]|$))+"
)


def kind(cell: str, marks: Collection[str] = ()) -> Kind:
    """Whether a cell is missing, a number or date, or other text. `marks` are more marks of missing values."""
    if cell.lower() in MISSING or cell.lower() in marks:
        return "missing"
    return (
        "value" if len(cell) < 400 and _VALUE.fullmatch(cell if cell.isascii() else cell.translate(_NARROW)) else "text"
    )


def rough_value(cell: str) -> float:
    """A number that grows with a plain number or a time, to see whether rows are in order; NaN for any other cell."""
    try:
        return functools.reduce(lambda high, low: 60 * high + low, map(float, cell.replace(",", ".").split(":")))
    except ValueError:
        return math.nan


def is_unit(cell: str) -> bool:
    """Whether a cell looks like a unit: `mV`, `m/s²`, or anything in brackets."""
    return len(cell) < 30 and bool(_UNIT.fullmatch(cell))
