"""Convert a column of text to numbers, inferring the decimal separator from the column or else from its table."""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Callable, Collection
from typing import NamedTuple

import numpy as np
from pyarrow import ChunkedArray, StringArray

from .arrow import cells_matching, is_text_column, pa
from .arrow import compute as pc
from .cells import MISSING_MARKS
from .reading import join_notes

__all__ = [
    "AmbiguousError",
    "NumberColumn",
    "apply_percent_option",
    "find_decimal_marks",
    "find_missing_cells",
    "read_numbers",
    "set_missing_to_null",
]

_NUMBER_PATTERN = r"^[-+]?(?:(?:\d+\.?\d*|\.\d+)(?:e[-+]?\d+)?|inf|infinity)$"
_AMBIGUOUS_PATTERN = r"^[-+]?[1-9]\d{0,2}[.,]\d{3}$"  # 1,303 may have a thousands separator or three decimals
_PATTERN_BY_DECIMAL_MARK = {
    ".": r"^[-+]?(?:\d*|[1-9]\d{0,2}(?:,\d\d)*(?:,\d{3})+)(?:\.\d*)?(?:e[-+]?\d+)?$",
    ",": r"^[-+]?(?:\d*|[1-9]\d{0,2}(?:\.\d{3})+)(?:,\d+)?(?:e[-+]?\d+)?$",
}
_THOUSANDS_GAP = r"[ '’\x{a0}\x{202f}\x{2009}]"
_FULL_WIDTH = r"[\x{ff01}-\x{ff5e}]"
# Each row has a pattern, its replacement, and a cheaper pattern that shows whether a column needs the replacement.
_REWRITES = (
    (r"[−–]", "-", r"[−–]"),
    (r"^([-+(]?)[$€£¥]\s?|[\s\x{a0}]?[%$€£¥]$", r"\1", r"[%$€£¥]"),
    (r"^\(([\d.,][^()]*)\)$", r"-\1", r"^\("),
    (r"^([\d.,][^-]*)-$", r"-\1", r"-$"),
    *[(rf"^([-+]?\d+){_THOUSANDS_GAP}(\d{{3}}(?:\D|$))", r"\1\2", _THOUSANDS_GAP)] * 4,  # one gap in each pass
    (r"([\d.])[dD]([-+]?\d+)$", r"\1e\2", r"\dd|\.d"),
    (r"^(?i:true)$", "1", "^t"),
    (r"^(?i:false)$", "0", "^f"),
    (r"∞", "inf", "∞"),
)
_TO_FLOAT = pc.CastOptions.safe(pa.float64())
_NULL = pa.scalar(None, pa.string())
_USUALLY_MISSING = pa.array(["", "NA", "N/A", "n/a", "#N/A", "NULL", "null", "None", "-", "?"])

_PEEKED_CELLS = 20  # at the top of a column, in which the fast path looks for the decimal separator
_MAX_FRACTION = 2  # a number from 2 on, which would mean 200%, is not taken for a fraction among percentages
_TWO_OR_THREE_DIGIT_INTEGER = r"^[-+]?[1-9]\d\d?$"
_THREE_DIGIT_INTEGER = r"^[-+]?[1-9]\d\d$"


class NumberColumn(NamedTuple):
    """The numbers of a column, with a note for the user on how they were read.

    `is_faulty` marks the cells that hold other text or an infinite number. `values` is NaN there, and in missing cells.
    """

    values: np.ndarray
    is_faulty: np.ndarray
    note: str = ""


class AmbiguousError(Exception):
    """A column can be read in two ways. The argument is the row of a cell that shows this."""


def find_missing_cells(column: ChunkedArray, missing_marks: Collection[str] = ()) -> np.ndarray:
    """Return a mask of the cells that hold a usual mark of a missing value, or one of the user's `missing_marks`."""
    all_marks = pa.array([*MISSING_MARKS, *missing_marks])
    to_lower = pc.ascii_lower if "".join(missing_marks).isascii() else pc.utf8_lower
    masks = [pc.is_in(to_lower(chunk), all_marks).to_numpy(zero_copy_only=False) for chunk in column.chunks]
    return np.concatenate([np.zeros(0, bool), *masks])


def set_missing_to_null(column: ChunkedArray, missing: np.ndarray) -> ChunkedArray:
    """Replace the cells in the mask `missing` by null."""
    return pc.if_else(pa.array(missing), _NULL, column) if missing.any() else column


def read_numbers(
    column: ChunkedArray,
    decimal: str | None,
    missing_marks: Collection[str],
    delimiter: str,
    get_table_decimals: Callable[[], set[str]],
) -> NumberColumn:
    """Convert a column to numbers, with NaN for missing and faulty cells.

    **Arguments:**
    - `decimal`: the decimal separator, if the user has set it.
    - `missing_marks`: the user's marks of missing values.
    - `delimiter`: the character that separates the cells of the file.
    - `get_table_decimals`: returns the decimal separators that the table's columns use. It is called only if this
      column does not show its separator.

    **Raises:** `AmbiguousError` where nothing tells 1,303 from 1.303.
    """
    values, is_faulty, note = _convert_to_floats(column, decimal, missing_marks, delimiter, get_table_decimals)

    # A numeric mark is compared by value, so that -999 also covers -999.0.
    for missing_mark in missing_marks:
        with contextlib.suppress(ValueError):
            values = np.where(values == float(missing_mark), np.nan, values)

    # An infinite number counts as a faulty cell.
    is_infinite = np.isinf(values)
    if is_infinite.any():
        return NumberColumn(np.where(is_infinite, np.nan, values), is_faulty | is_infinite, note)
    return NumberColumn(values, is_faulty, note)


def apply_percent_option(column: ChunkedArray, numbers: NumberColumn, percent: str | None) -> NumberColumn:
    """Adjust the `numbers` that were read from a `column` of text, according to the option `percent`.

    - "fraction": `17%` becomes 0.17.
    - "number": `17%` stays 17.
    - None: `17%` stays 17, with a note for the user if only some cells have a `%`.

    **Raises:** `AmbiguousError` with the row of a cell that may be a fraction among percentages, as 0.19 beside 17%.
    """
    if percent == "number" or not is_text_column(column):
        return numbers
    has_percent = pc.match_substring(column, "%").fill_null(False).to_numpy()
    if not has_percent.any():
        return numbers
    if percent == "fraction":
        return numbers._replace(values=np.where(has_percent, numbers.values / 100, numbers.values))

    # Zeros are ignored, since 0 and 0% mean the same.
    magnitudes = np.abs(numbers.values)
    is_percentage = has_percent & (magnitudes > 0)
    is_plain = ~has_percent & (magnitudes > 0)
    if not is_percentage.any() or not is_plain.any():
        return numbers

    # A plain number may be a fraction if it is small, and ten times smaller than the typical percentage.
    is_far_smaller = 10 * magnitudes < np.median(magnitudes[is_percentage])
    may_be_fraction = is_plain & is_far_smaller & (magnitudes < _MAX_FRACTION)
    if may_be_fraction.any():
        first_ambiguous_row = int(np.argmax(may_be_fraction))
        raise AmbiguousError(first_ambiguous_row)

    row = int(np.argmax(is_percentage))  # The note shows the first percentage as an example.
    note = f"only some cells have a percent sign; {column[row].as_py()} is {numbers.values[row]:g} (--percent fraction)"
    return numbers._replace(note=join_notes(numbers.note, note))


def find_decimal_marks(column: ChunkedArray) -> set[str]:
    """Return each decimal separator, "." or ",", that is the only valid one for some cell of the column."""
    if not is_text_column(column):
        return set()
    fits_point = cells_matching(column, _PATTERN_BY_DECIMAL_MARK["."])
    fits_comma = cells_matching(column, _PATTERN_BY_DECIMAL_MARK[","])
    has_digit = cells_matching(column, r"\d")

    marks = set[str]()
    if (has_digit & fits_point & ~fits_comma).any():
        marks.add(".")
    if (has_digit & fits_comma & ~fits_point).any():
        marks.add(",")
    return marks


def _convert_to_floats(
    column: ChunkedArray,
    decimal: str | None,
    missing_marks: Collection[str],
    delimiter: str,
    get_table_decimals: Callable[[], set[str]],
) -> NumberColumn:
    """Convert a column to numbers: by a fast cast if its cells are plain numbers, or else by regular expressions.

    **Arguments:**
    - `decimal`: the decimal separator that the user has set, or None.
    - `delimiter`: the character between the cells of the file. It helps to guess the decimal separator.
    - `get_table_decimals`: returns the decimal separators of the whole table. It is used only when the column itself
      leaves the separator open.
    """
    no_faulty_cells = np.zeros(len(column), bool)
    if not is_text_column(column):
        return NumberColumn(pc.cast(column, pa.float64(), safe=False).to_numpy(), no_faulty_cells)

    # Fast path: the cast succeeds only if all filled cells are plain numbers, so `missing_marks` is not needed.
    cast_separator = decimal or _find_separator_for_cast(column)
    if cast_separator is not None:
        values = _cast_column(column, cast_separator)
        if values is not None:
            # The third field is a note for the user.
            return NumberColumn(values, no_faulty_cells, "decimal comma" if cast_separator == "," else "")

    is_missing = find_missing_cells(column, missing_marks)
    normalized = _normalize_notation(set_missing_to_null(column, is_missing))
    return _convert_by_patterns(normalized, is_missing, decimal, delimiter, get_table_decimals)


def _find_separator_for_cast(column: ChunkedArray) -> str | None:
    """Return a decimal separator with which a cast cannot misread the column, or None if there is no safe choice."""
    separator_in_first_cells = _peek_decimal_mark(column)
    if separator_in_first_cells is not None:
        return separator_in_first_cells

    # If no cell contains a period, "." is safe: integers are read correctly, and a cell with a comma fails the cast.
    has_period = pc.any(pc.match_substring(column, ".")).as_py()
    return None if has_period else "."


def _peek_decimal_mark(column: ChunkedArray) -> str | None:
    """Return the decimal separator of the first cell near the top that has an unambiguous one."""
    for scalar in itertools.islice(column, _PEEKED_CELLS):
        cell = scalar.as_py()
        match = re.fullmatch(r"[-+]?\d*([.,])\d+(?:[eE][-+]?\d+)?", cell)
        if match and not re.fullmatch(_AMBIGUOUS_PATTERN, cell):
            return match[1]
    return None


def _convert_by_patterns(
    column: ChunkedArray,
    is_missing: np.ndarray,
    decimal: str | None,
    delimiter: str,
    get_table_decimals: Callable[[], set[str]],
) -> NumberColumn:
    """Convert a column that may have thousands separators or faulty cells to numbers.

    A cell such as 1,303 is ambiguous. The user's separator `decimal` decides how to read it. Without that separator,
    the other cells of the column decide, or else the separators of the whole table, from `get_table_decimals()`.

    **Raises:** `AmbiguousError` if nothing decides.
    """
    decimal_marks = {decimal} if decimal else find_decimal_marks(column)
    note = ""

    is_ambiguous = cells_matching(column, _AMBIGUOUS_PATTERN)
    if is_ambiguous.any():
        row = int(np.argmax(is_ambiguous))
        cell = column[row].as_py()
        chosen_mark = _choose_decimal_mark(cell, column, decimal_marks or get_table_decimals(), delimiter)
        if chosen_mark is None:
            raise AmbiguousError(row)
        decimal_marks = {chosen_mark}
        if not decimal:
            note = _explain_choice(cell, chosen_mark, delimiter)

    values = _parse_with_decimal_marks(column, decimal_marks or {"."})
    if not note and "," in decimal_marks:
        note = "decimal comma"
    return NumberColumn(values, is_faulty=np.isnan(values) & ~is_missing, note=note)


def _parse_with_decimal_marks(column: ChunkedArray, decimal_marks: set[str]) -> np.ndarray:
    """Parse each cell that is a valid number with one of these decimal separators. The other cells become NaN."""
    values = np.full(len(column), np.nan)
    for mark in decimal_marks:
        thousands_mark = "," if mark == "." else "."
        without_thousands = pc.replace_substring(column, thousands_mark, "")
        with_decimal_points = pc.replace_substring(without_thousands, ",", ".")
        fits_mark = cells_matching(column, _PATTERN_BY_DECIMAL_MARK[mark]) | cells_matching(column, "inf")
        is_valid = cells_matching(with_decimal_points, _NUMBER_PATTERN) & fits_mark
        values[is_valid] = pc.cast(with_decimal_points.filter(pa.array(is_valid)), pa.float64()).to_numpy()
    return values


def _choose_decimal_mark(cell: str, column: ChunkedArray, known_separators: set[str], delimiter: str) -> str | None:
    """Choose the decimal separator of a column with an ambiguous `cell` such as 1,303. Return None if it is undecided.

    `known_separators` are the decimal separators of unambiguous cells. `delimiter` separates the cells of the file.
    """
    # If the unambiguous cells use one separator, it decides. If they use both, nothing can.
    if len(known_separators) == 1:
        return next(iter(known_separators))
    if known_separators:
        return None

    separator_in_cell = cell[-4]  # It stands before the last three digits.
    if separator_in_cell == ".":
        # A period is normally decimal. But beside integers such as 697, the cell 1.303 may mean 1303. A comma-separated
        # file is exempt, since it would not use decimal commas.
        may_be_thousands = delimiter != "," and cells_matching(column, _TWO_OR_THREE_DIGIT_INTEGER).any()
        return None if may_be_thousands else "."

    # Beside integers such as 697, the comma in 1,303 separates thousands. The decimal separator is then the period.
    if cells_matching(column, _THREE_DIGIT_INTEGER).any():
        return "."

    # Files with decimal commas usually separate their cells by semicolons.
    return "," if delimiter == ";" else None


def _explain_choice(cell: str, decimal: str, delimiter: str) -> str:
    """Write a note on how an ambiguous cell such as 1,303 was read, unless that was the obvious way."""
    separator = cell[-4]
    if separator == decimal == "." and delimiter != ";":
        return ""
    outcome = "has three decimals" if separator == decimal else f"is read as {cell.replace(separator, '')}"
    alternative = "comma" if decimal == "." else "point"
    return f"{cell} {outcome} (--decimal {alternative} if not)"


def _cast_column(column: ChunkedArray, decimal: str) -> np.ndarray | None:
    """Cast a column with the separator `decimal` to floats, with NaN for missing cells.

    Return None unless each cell is a plain number or a usual mark of a missing one.
    """
    values = np.empty(len(column))
    start = 0
    has_missing_cells = False
    for chunk in column.chunks:  # each is small enough to be copied
        text = chunk if decimal == "." else _swap_commas_and_points(chunk)

        # Once a chunk has had missing cells, the attempt without masking them is skipped.
        floats = None if has_missing_cells else _try_cast(text)
        if floats is None:
            has_missing_cells = True
            floats = _try_cast(pc.if_else(pc.is_in(text, _USUALLY_MISSING), _NULL, text))
        if floats is None:
            return None

        values[start : start + len(chunk)] = floats
        start += len(chunk)
    return values


def _try_cast(text: StringArray) -> np.ndarray | None:
    """Cast strings to floats, or return None if one of them is not a number."""
    try:
        return pc.cast(text, options=_TO_FLOAT).to_numpy(zero_copy_only=False)
    except pa.ArrowInvalid:
        return None


def _swap_commas_and_points(chunk: StringArray) -> StringArray:
    """Turn decimal commas into points. Points become commas, so that a cell with one fails the cast."""
    validity, offsets, text = chunk.buffers()
    swapped = text.to_pybytes().translate(bytes.maketrans(b",.", b".,")) if text else b""
    buffers = [validity, offsets, pa.py_buffer(swapped)]
    return pa.Array.from_buffers(pa.string(), len(chunk), buffers, offset=chunk.offset)


def _normalize_notation(column: ChunkedArray) -> ChunkedArray:
    """Remove currency signs, percent signs and gaps between thousands, and write each minus as a leading `-`."""
    has_special_notation = cells_matching(column, r"[^-+.,\de]|-$").any()
    if not has_special_notation:
        return column

    if cells_matching(column, _FULL_WIDTH).any():
        is_full_width = pc.match_substring_regex(column, _FULL_WIDTH)
        column = pc.if_else(is_full_width, pc.utf8_normalize(column, "NFKC"), column)
    for pattern, replacement, trigger in _REWRITES:
        if cells_matching(column, trigger).any():
            column = pc.replace_substring_regex(column, pattern, replacement)
    return column
