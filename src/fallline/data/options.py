"""The options that override each guess of the table reader."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any, Literal

from ..core.errors import InputError, check_choice

__all__ = ["DELIMITERS", "TableOptions"]

DELIMITERS = {"tab": "\t", "semicolon": ";", "bar": "|", "comma": ",", "space": " ", "none": "\x1f"}
"""Delimiters by name. A space stands for any run of spaces and tabs, and `none` for a single column."""

_CHOICES = {
    "decimal": ("point", "comma"),
    "dates": ("dmy", "mdy", "ymd", "none"),
    "bad_rows": ("error", "skip"),
    "totals": ("keep", "skip"),
    "percent": ("number", "fraction"),
    "clock": ("h:mm", "m:ss"),
}
_BOOLEAN_OPTIONS = ("index", "midnight")
_LINE_COUNT_OPTIONS = ("header", "skip", "footer")
_LATEST_FIRST_YEAR = 9900  # the hundred years from then on still have four digits


@dataclasses.dataclass(frozen=True)
class TableOptions:
    """How to read a table. An option that is not set is inferred from the file.

    Parameters
    ----------
    delimiter
        What separates the cells: comma, semicolon, tab, bar, space, another character, or none for a single column.
    decimal
        The decimal separator, point or comma. The other one may then separate thousands.
    encoding
        The text encoding, if it is not UTF-8. Excel often writes cp1252, cp1250 or utf-16.
    header
        The number of the line with the column names, or 0 if there is none.
    skip
        The number of lines above the first row of data, the header included.
    footer
        The number of rows to leave out at the end. 0 also keeps rows such as Total.
    comment
        What comment lines begin with, or none. By default #, % and //.
    missing
        More marks of missing values, separated by commas, such as -999,BDL.
    columns
        Names for the columns, separated by commas, in place of those in the file.
    index
        Whether the first column labels the rows, rather than holding data.
    dates
        The order of day, month and year in dates such as 01/02/03. With none, 20240128 is a number.
    sheet
        The name or number of a workbook's sheet. By default the one with the most numbers.
    bad_rows
        What to do with a row that has too many or too few cells, or text in place of a number.
    totals
        What to do with rows that have a label such as Total or A Subtotal. By default they are skipped, unless the
        label looks like a category.
    first_year
        The earliest year that two digits can mean, such as 1950.
    midnight
        Whether a time of day that is earlier than the one above it belongs to the next day.
    percent
        Whether 17% is the number 17, as by default, or the fraction 0.17.
    clock
        Whether 1:30 is hours and minutes, or minutes and seconds.
    block
        Which of several tables below each other to read: its number, or all, which adds the column `block`.
    """

    delimiter: str | None = None
    decimal: str | None = None
    encoding: str | None = None
    header: int | None = None
    skip: int | None = None
    footer: int | None = None
    comment: str | None = None
    missing: str | None = None
    columns: str | None = None
    index: bool | None = None
    dates: Literal["dmy", "mdy", "ymd", "none"] | None = None
    sheet: str | None = None
    bad_rows: Literal["error", "skip"] | None = None
    totals: Literal["keep", "skip"] | None = None
    first_year: int | None = None
    midnight: bool | None = None
    percent: Literal["number", "fraction"] | None = None
    clock: Literal["h:mm", "m:ss"] | None = None
    block: str | int | None = None

    def __post_init__(self) -> None:
        """Check each option that is set, and that the options agree with each other."""
        for name, value in self.explicit_options().items():
            _check_option(name, value)

        delimiter = self.delimiter_mark
        if delimiter is not None and not _can_delimit(delimiter):
            raise InputError(
                "--delimiter", got=repr(self.delimiter), expected=f"one of {', '.join(DELIMITERS)}, or a single sign"
            )
        if self.header is not None and self.skip is not None and self.header > self.skip:
            raise InputError("--skip", got=self.skip, expected=f"at least {self.header}, the line of --header")

    @staticmethod
    def from_mapping(given: TableOptions | Mapping[str, Any] | None) -> TableOptions:
        """Return the options for a mapping from their names to their values, or the defaults for None."""
        if given is None or isinstance(given, TableOptions):
            return given or TableOptions()
        if not isinstance(given, Mapping):
            raise InputError("read", got=repr(given), expected="a mapping of options, such as {'decimal': 'comma'}")

        option_names = [field.name for field in dataclasses.fields(TableOptions)]
        for name in given:
            check_choice("read", name, option_names)
        return TableOptions(**given)

    def explicit_options(self) -> dict[str, Any]:
        """Return the options that are set, by name."""
        return {name: value for name, value in dataclasses.asdict(self).items() if value is not None}

    @property
    def delimiter_mark(self) -> str | None:
        """The delimiter as a character."""
        if self.delimiter is None:
            return None
        if self.delimiter == "\\t":  # as typed in a shell
            return "\t"
        return DELIMITERS.get(self.delimiter, self.delimiter)

    @property
    def decimal_mark(self) -> str | None:
        """The decimal separator as a character."""
        if self.decimal is None:
            return None
        return {"point": ".", "comma": ","}.get(self.decimal, self.decimal)

    @property
    def comment_marks(self) -> tuple[str, ...]:
        """The strings with which a comment line may begin."""
        if self.comment is None:
            return ("#", "%", "//")
        if self.comment in ("none", ""):
            return ()
        return (self.comment,)

    @property
    def missing_marks(self) -> tuple[str, ...]:
        """The user's marks of missing values, in lower case."""
        marks = (self.missing or "").split(",")
        return tuple(mark.strip().lower() for mark in marks if mark.strip())


def _check_option(name: str, value: object) -> None:
    """Raise an `InputError` that names the command-line flag if an option of the table reader has an invalid value."""
    flag = f"--{name.replace('_', '-')}"
    if name in _LINE_COUNT_OPTIONS:
        if type(value) is not int or value < 0:
            raise InputError(flag, got=repr(value), expected="a whole number of at least 0")
    elif name == "first_year":
        if type(value) is not int or not 1000 <= value <= _LATEST_FIRST_YEAR:
            raise InputError(flag, got=repr(value), expected="a year of four digits, such as 1950")
    elif name == "block":
        is_positive_integer = str(value).isdecimal() and int(str(value)) > 0
        if value != "all" and not is_positive_integer:
            raise InputError(flag, got=repr(value), expected="a number from 1 on, or all")
    elif name in _BOOLEAN_OPTIONS:
        if not isinstance(value, bool):
            raise InputError(flag, got=repr(value), expected="true or false")
    elif not isinstance(value, str):
        raise InputError(flag, got=repr(value), expected="text")
    elif name in _CHOICES:
        # The decimal separator may also be given as the character itself.
        is_decimal_character = name == "decimal" and value in (".", ",")
        if not is_decimal_character:
            check_choice(flag, str(value), _CHOICES[name])


def _can_delimit(text: str) -> bool:
    """Return whether a text is one ASCII character that is no letter, digit, quote, line break or zero byte."""
    return len(text) == 1 and text.isascii() and not text.isalnum() and text not in '"\r\n\0'
