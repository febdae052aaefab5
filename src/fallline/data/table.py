"""The one reader of tables: text files in any common dialect, workbooks and Parquet files.

`grid.py` splits a file into cells, `layout.py`, `_blocks.py` and `rows.py` tell its data from the rest, and
`numbers.py` and `dates.py` convert the columns that are asked for.
"""

from __future__ import annotations

import functools
import re
import unicodedata
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from pyarrow import ChunkedArray

from ..core.errors import InputError, check_choice
from ._block_choice import choose_blocks
from .arrow import cells_matching, is_text_column, pa
from .arrow import compute as pc
from .cells import MAX_INSPECTED_COLUMNS, classify_cell
from .dates import DateColumn, read_dates
from .grid import CellGrid, make_grid_reader
from .layout import consecutive_integer_labels, default_column_names
from .names import columns_by_spelling
from .numbers import (
    AmbiguousError,
    NumberColumn,
    apply_percent_option,
    find_decimal_marks,
    find_missing_cells,
    read_numbers,
    set_missing_to_null,
)
from .options import TableOptions
from .reading import ANSI_ESCAPE_PATTERN, LineNumbers, ReadSummary, format_count, format_name_list, join_notes, shorten
from .rows import find_data_rows
from .short_dates import parse_compact_dates, unwrap_midnight
from .source import EXPECTED_TABLE

__all__ = ["ColumnSelection", "Table", "read_table"]

_INDEX_NAMES = re.compile(r"(?i)index|idx|id|no\.?|nr\.?|#|row|rownames?|row[ _.]?(id|number)|obs|\.\.\.1")
_SKIP_HINT = "--bad-rows skip leaves such rows out"
_MAX_NOTES = 5  # on columns, so that the summary stays short
_MAX_CELL_LENGTH = 60  # characters of a cell that a message shows
_MAX_NUMBERS_AMONG_LABELS = 0.25  # as a fraction; a column with more is one of numbers with faulty cells

# Cheap tests on a part of a column spare most long columns a conversion that would be in vain.
_LONG_COLUMN_ROWS = 1000
_SAMPLED_ROWS = 200
_PEEKED_ROWS = 10_000


class ColumnSelection(NamedTuple):
    """Some columns of a table by name, the indices of the rows that have them all, and a summary for the user."""

    columns: dict[str, np.ndarray]
    rows: np.ndarray
    read_summary: ReadSummary


class _ColumnValues(NamedTuple):
    """A converted column, with masks of its missing and its faulty cells, and a note for the user."""

    values: np.ndarray
    is_missing: np.ndarray
    is_faulty: np.ndarray
    note: str


class _RowSelection:
    """The mask `is_kept` of the rows that are still selected, and by reason the lines that were `dropped_lines`."""

    def __init__(self, lines: np.ndarray, left_out: Mapping[str, LineNumbers]):
        self.lines = lines
        self.is_kept = np.ones(len(lines), bool)
        self.dropped_lines = dict(left_out)

    def drop(self, mask: np.ndarray, reason: str) -> None:
        dropped = mask & self.is_kept
        if dropped.any():
            self.dropped_lines[reason] = self.lines[dropped]
            self.is_kept[dropped] = False


def read_table(
    path: Path | str, options: TableOptions | Mapping[str, Any] | None = None, argument: str = "DATA"
) -> Table:
    """Read a table from a file, or from standard input for `-`. `argument` is what errors call it.

    **Raises:** `InputError` for a file that cannot be read, has no rows of data, or is beyond `data.limits`.
    """
    options = TableOptions.from_mapping(options)
    file = "standard input" if str(path) == "-" else Path(path).name
    grid = choose_blocks(make_grid_reader(Path(path), file, options, argument), file, options, argument)
    return Table(grid, file, options, argument)


class Table:
    """The rows of data in a file. A column is converted when it is first asked for, by any spelling of its name.

    `names` are those of the header, with the units if a row has them; without one `x`, `y`, `column3`, … `header` has
    the header's cells as they are, or is None. In a Parquet file, `line_numbers` count the rows.
    """

    def __init__(self, grid: CellGrid, file: str, options: TableOptions, argument: str):
        """Make a table from a grid of cells: keep the rows of data, trim empty columns, and name the columns.

        `file` and `argument` are the names of the file and of the user's argument, for error messages.
        """
        self.file = file
        self.options = options
        self.argument = argument
        self.layout = grid.layout
        self._format = grid.format

        # Keep only the rows of data.
        is_data, dropped_lines = find_data_rows(grid, options)
        if not is_data.any() or not grid.columns:
            raise InputError(argument, got=f"{file} without data", expected=EXPECTED_TABLE)
        self._check_header_width()

        # Map each reason, such as "comments", to the lines that were dropped for it.
        self._left_out = _list_skipped_preamble(grid) | dropped_lines

        # For each kept row, store its line in the file, and how many cells it had there.
        untrimmed_columns, self.line_numbers, self._row_widths = _filter_rows(grid, is_data)

        # Trim empty columns without a name from both sides. Column k of the table is `_grid_indices[k]` in the grid.
        untrimmed_header = _clean_header(grid)
        self._grid_width = len(untrimmed_columns)
        self._grid_indices = _find_used_columns(untrimmed_columns, untrimmed_header, grid)
        self.header = [untrimmed_header[index] for index in self._grid_indices] if self.layout.header else None
        self._columns = [untrimmed_columns[index] for index in self._grid_indices]
        self._duration_columns = {k for k, index in enumerate(self._grid_indices) if index in grid.duration_columns}

        # These caches map k to the converted column k.
        self._numbers: dict[int, NumberColumn] = {}
        self._dates: dict[int, DateColumn | None] = {}
        self._compact_dates: dict[int, DateColumn | None] = {}  # dates without separators, such as 20240128

        # `rename_columns` also sets the initial names.
        self.rename_columns(self._choose_names())

    def _check_header_width(self) -> None:
        """Refuse a header with names that cannot be matched to the columns, unless the user names the columns."""
        layout = self.layout
        if layout.long_header and self.options.columns is None:
            header = layout.long_header
            columns = format_count(layout.width, "column")
            got = f"{self.file}, line {header.line}: {len(header.cells)} names above {columns}"
            expected = "as many of each; name the columns by --columns, or pass --header 0 if the line is a title"
            raise InputError(self.argument, got, expected)
        if layout.short_header and self.options.columns is None:
            name_count = len(layout.short_header.cells)
            got = f"{self.file}, line {layout.first_data_line}: {layout.width} cells below {name_count} names"
            raise InputError(
                self.argument, got, expected="as many of each; see --delimiter, or name the columns by --columns"
            )

    # ---- names -------------------------------------------------------------------------------------------

    def _choose_names(self) -> list[str]:
        """Name the columns by the option `columns`, else by the header and its units, else by their positions."""
        column_count = len(self._columns)
        if self.options.columns is not None:
            names = [name.strip() for name in self.options.columns.split(",")]

            # There must be one name for each column, and no name may be empty or repeated.
            if len(names) != column_count or len(set(names) - {""}) != column_count:
                raise InputError(
                    "--columns", got=repr(self.options.columns), expected=f"{column_count} different names, with commas"
                )
            return names

        if not self.header:
            return self.positional_names()

        # pandas writes the header 0, 1, 2, … for unnamed columns. Such columns are called x, y, column3, … instead.
        if self.header == consecutive_integer_labels(column_count):
            return self.positional_names()

        # If pandas has also written its index, the header begins with an empty cell. Then x is the second column.
        if self.header == ["", *consecutive_integer_labels(column_count - 1)]:
            return ["column1", *self.positional_names(skipped=1)]

        names = [name or f"column{number}" for number, name in enumerate(self.header, 1)]

        # Append each unit in brackets. The row of units is untrimmed, so skip its cells left of the table's first
        # column, `_grid_indices.start`.
        if self.layout.units:
            unit_cells = self.layout.units.cells[self._grid_indices.start :]
            for position, cell in enumerate(unit_cells[:column_count]):
                unit = _clean_text(cell).strip("()[]")
                if classify_cell(unit) != "missing":
                    names[position] += f" ({unit})"
        return names

    def positional_names(self, skipped: int = 0) -> list[str]:
        """Return the names `x`, `y`, `column3`, … for all but the first `skipped` columns."""
        names = default_column_names(len(self._columns))
        return ["x", "y", *names[2 + skipped :]][: len(names) - skipped]

    def rename_columns(self, names: Sequence[str]) -> None:
        """Give the columns these names, and number the repetitions of a name.

        The names `a, b, a` become `a, b, a#2`. The first `a` also gets the alias `a#1`.
        """
        self.duplicate_names = {name for name, count in Counter(names).items() if count > 1}
        occurrences = Counter[str]()
        self.names: list[str] = []
        for name in names:
            occurrences[name] += 1
            self.names.append(name if occurrences[name] == 1 else f"{name}#{occurrences[name]}")

        self.aliases = [f"{name}#1" for name in self.names if name in self.duplicate_names]
        position_by_name = {name: position for position, name in enumerate(self.names)}
        position_by_alias = {alias: position_by_name[alias.removesuffix("#1")] for alias in self.aliases}
        self._position_by_name = position_by_name | position_by_alias

    def duplicate_column_names(self, name: str) -> list[str]:
        """Return a distinct name for each of the columns that have this name in the file."""
        if name not in self.duplicate_names:
            return [name]
        later_copies = [other for other in self.names if re.fullmatch(rf"{re.escape(name)}#\d+", other)]
        return [f"{name}#1", *later_copies]

    def resolve_column_name(self, name: str, argument: str) -> str:
        """Return the name of the column that a user means, who may have left out the unit or changed the case.

        Raise `InputError` for the `argument` if no column, or more than one, fits.
        """
        if name in self._position_by_name:
            return name
        column_by_spelling = columns_by_spelling([*self.names, *self.aliases])
        if name in column_by_spelling:
            return column_by_spelling[name]

        matches_ignoring_case = {
            column for spelling, column in column_by_spelling.items() if spelling.casefold() == name.casefold()
        }
        if len(matches_ignoring_case) != 1:
            check_choice(argument, name, self.names)  # raises, and suggests a name
        return matches_ignoring_case.pop()

    def column_position(self, name: str) -> int:
        """Return the index of a column, by any spelling of its name."""
        return self._position_by_name[self.resolve_column_name(name, "column")]

    # ---- what a column holds -----------------------------------------------------------------------------

    def is_duration(self, name: str) -> bool:
        """Return whether the file stores a column as durations. Its numbers are then seconds."""
        return self.column_position(name) in self._duration_columns

    @functools.cached_property
    def index_column(self) -> str | None:
        """The name of the first column if it labels the rows, or else None.

        The option `index` decides if it is set. Otherwise the first column labels the rows in two cases:
        - Its cell in the header is empty.
        - It has a name such as `id`, and holds increasing integers.
        """
        name = self.names[0]
        if self.options.index is not None:
            return name if self.options.index else None
        if self.header is None or len(self.names) < 2:
            return None

        # `name` may have been generated or changed, so the file's own header is examined. Pandas writes "Unnamed: 0"
        # for a column that had no name.
        name_in_file = self.header[0]
        if not name_in_file or name_in_file.startswith("Unnamed: "):
            return name
        if not _INDEX_NAMES.fullmatch(name_in_file) or self.column_kind(name) != "numbers":
            return None
        values = self.read_numbers(name)
        are_increasing_integers = np.all(values % 1 == 0) and np.all(np.diff(values) > 0)
        return name if are_increasing_integers else None

    def is_row_counter(self, name: str) -> bool:
        """Return whether a column is 0, 1, 2, … or 1, 2, 3, …"""
        if self.column_kind(name) != "numbers":
            return False
        values = self.read_numbers(name)
        return len(values) > 2 and values[0] in (0, 1) and bool(np.all(np.diff(values) == 1))

    def column_kind(self, name: str) -> str:
        """Say what most cells of a column hold: "numbers", "dates" or "text"; or "nothing" if all are missing."""
        position = self.column_position(name)

        # A cheap test on a sample spares a long column of text the conversion to numbers.
        if not self._is_evidently_not_numeric(position):
            try:
                numbers = self._convert_numbers(position)
            except InputError:  # they are numbers, but can be read in two ways
                return "numbers"

            number_count = np.sum(~np.isnan(numbers.values))
            faulty_count = numbers.is_faulty.sum()
            if number_count == faulty_count == 0:
                return "nothing"
            if number_count >= faulty_count:
                # Numbers such as 20240128 are dates.
                return "numbers" if self._read_compact_dates(position) is None else "dates"
        return "text" if self.read_dates(name) is None else "dates"

    def _is_evidently_not_numeric(self, position: int) -> bool:
        """Test cheaply, on a sample of its cells, whether a long column is mostly not numbers.

        The result is False if a full conversion is cheap anyway: for a short column, or one that is already numbers.
        """
        column = self._columns[position]
        has_cached_numbers = position in self._numbers
        if not is_text_column(column) or has_cached_numbers or len(column) <= _LONG_COLUMN_ROWS:
            return False

        rows = range(0, len(column), len(column) // _SAMPLED_ROWS)
        sample = pa.chunked_array([pa.array([column[row].as_py() for row in rows])])

        def is_mostly_unreadable(decimal_mark: str) -> bool:
            # The last two arguments only help to guess the decimal mark. It is given here, so they are left empty.
            missing_marks = self.options.missing_marks
            numbers = read_numbers(sample, decimal_mark, missing_marks, delimiter="", get_table_decimals=set)
            unreadable_fraction = numbers.is_faulty.mean()
            return bool(unreadable_fraction > 0.5)

        return is_mostly_unreadable(".") and is_mostly_unreadable(",")

    def can_label_rows(self, name: str) -> bool:
        """Return whether a column can label rows: it holds dates, or text with hardly any numbers."""
        column_kind = self.column_kind(name)
        if column_kind == "text":
            return float(np.mean(~np.isnan(self.read_numbers(name)))) < _MAX_NUMBERS_AMONG_LABELS
        return column_kind == "dates"

    # ---- conversion --------------------------------------------------------------------------------------

    def read_numbers(self, name: str) -> np.ndarray:
        """Return a column as numbers, with NaN where a cell has none. `select` tells missing cells from faulty ones."""
        return self._convert_numbers(self.column_position(name)).values

    def _convert_numbers(self, position: int) -> NumberColumn:
        """Convert the column at this position to numbers, and cache the result.

        If the column can be read in two ways, raise an `InputError` that names the option which decides.
        """
        if position in self._numbers:
            return self._numbers[position]

        options = self.options
        column = self._columns[position]
        try:
            numbers = read_numbers(
                column,
                decimal=options.decimal_mark,
                missing_marks=options.missing_marks,
                delimiter=self.layout.delimiter,
                get_table_decimals=lambda: self._decimal_marks,  # This scans all columns, so it is done only on demand.
            )
        except AmbiguousError as error:  # A cell such as 1,303 may mean 1303 or 1.303.
            (ambiguous_row,) = error.args
            got = f"{self._describe_cell(position, row=ambiguous_row)}, which may have thousands or three decimals"
            raise InputError(self.argument, got, expected="--decimal point or --decimal comma") from None

        try:
            numbers = apply_percent_option(column, numbers, options.percent)
        except AmbiguousError as error:  # Beside 17%, a cell such as 0.19 may mean 19% or 0.19%.
            (ambiguous_row,) = error.args
            got = f"{self._describe_cell(position, row=ambiguous_row)}, which may be a fraction among percentages"
            expected = "--percent fraction (17% is 0.17) or --percent number (17% is 17)"
            raise InputError(self.argument, got, expected) from None

        self._numbers[position] = numbers
        return numbers

    @functools.cached_property
    def _decimal_marks(self) -> set[str]:
        """The decimal separators that the first rows of any column use unambiguously."""
        columns = self._columns[:MAX_INSPECTED_COLUMNS]
        return {mark for column in columns for mark in find_decimal_marks(column[:_PEEKED_ROWS])}

    def read_dates(self, name: str) -> DateColumn | None:
        """Return a column as dates or times, or None if most of its cells have none."""
        position = self.column_position(name)
        if self.options.dates == "none":
            return None
        compact = self._read_compact_dates(position)
        if compact is not None:
            return compact
        if position not in self._dates and is_text_column(self._columns[position]):
            self._dates[position] = self._convert_dates(position)
        return self._dates.get(position)

    def _convert_dates(self, position: int) -> DateColumn | None:
        """Convert a column of text to dates. If day and month can be swapped, the error names the option for it."""
        options = self.options
        column = self._columns[position]
        column = set_missing_to_null(column, find_missing_cells(column, options.missing_marks))
        has_digits = cells_matching(column[:_PEEKED_ROWS], r"\d").any()
        if not has_digits:
            return None
        try:
            return read_dates(column, options.dates, options.first_year, self.names[position], options.clock)
        except AmbiguousError as error:
            got = f"{self._describe_cell(position, row=error.args[0])}, where day and month may be in either order"
            raise InputError(self.argument, got, expected="--dates dmy or --dates mdy") from None

    def _read_compact_dates(self, position: int) -> DateColumn | None:
        """Return a column as dates if all its numbers are like 20240128, or else None. The result is cached."""
        if position not in self._compact_dates:
            self._compact_dates[position] = self._convert_compact_dates(position)
        return self._compact_dates[position]

    def _convert_compact_dates(self, position: int) -> DateColumn | None:
        """Read the numbers of a column as dates without separators, such as 20240128. Return None if they are not."""
        column = self._columns[position]
        if self.options.dates == "none":
            return None

        # As a cheap test, one of the first cells must have 6 to 14 digits.
        if is_text_column(column) and not cells_matching(column[:_LONG_COLUMN_ROWS], r"^\d{6,14}(?:\.0)?$").any():
            return None

        numbers = self._convert_numbers(position)
        is_mostly_numbers = numbers.is_faulty.mean() < 0.5
        dates_and_form = parse_compact_dates(numbers.values, self.options.dates) if is_mostly_numbers else None
        if dates_and_form is None:
            return None
        dates, form = dates_and_form
        return DateColumn(dates, note=f"the numbers are read as dates, {form} (--dates none keeps them numbers)")

    def read_texts(self, name: str) -> list[str]:
        """Return a column as text, without color codes, and with accents and spaces normalized."""
        column = pc.cast(self._columns[self.column_position(name)], pa.string()).fill_null("")
        encoded = pc.dictionary_encode(column.combine_chunks())  # so that each distinct text is cleaned once
        distinct_texts = np.array([_clean_text(text) for text in encoded.dictionary.to_pylist()], object)
        return distinct_texts[encoded.indices.to_numpy()].tolist()

    def get_cells(self, name: str) -> ChunkedArray:
        """Return a column as the file has it, without the spaces and quotes around its cells."""
        return self._columns[self.column_position(name)]

    def get_headings(self) -> list[str] | None:
        """Return the names of the columns as the user gave them or the file has them, or None if there are none."""
        if self.options.columns is not None:
            return self.names
        if self.layout.header is None:
            return None
        cells = [*self.layout.header.cells, *[""] * self._grid_width]
        return [cells[index].strip() for index in self._grid_indices]

    def check_times_unambiguous(self, name: str) -> None:
        """Refuse times such as 1:30 whose unit is in doubt. A caller that needs only their order need not check."""
        dates = self.read_dates(name)
        if dates is not None and dates.ambiguous_row is not None:
            cell = self._describe_cell(self.column_position(name), row=dates.ambiguous_row)
            got = f"{cell}, which may be hours and minutes, or minutes and seconds"
            raise InputError(self.argument, got, expected="--clock h:mm or --clock m:ss")

    def _describe_cell(self, position: int, row: int) -> str:
        """Quote a cell and say where it is, for a message."""
        text = shorten(str(self._columns[position][row].as_py()), _MAX_CELL_LENGTH)
        return f"{text!r} in column {self.names[position]}, line {self.line_numbers[row]} of {self.file}"

    # ---- selection ---------------------------------------------------------------------------------------

    def select(
        self,
        numbers: Sequence[str] = (),
        dates: Sequence[str] = (),
        texts: Sequence[str] = (),
        keeps_missing: bool = False,
        series_labels: np.ndarray | None = None,
    ) -> ColumnSelection:
        """Convert the named columns to numbers, dates and texts, and keep the rows in which no value is missing.

        **Arguments:**
        - `keeps_missing`: whether rows with missing values stay. Missing numbers are then NaN.
        - `series_labels`: for each row, the label of the time series to which it belongs. Clock times that pass
          midnight are continued into the next day, separately for each series.

        **Raises:** `InputError` for a faulty row, unless the options say to skip it, and if no row is left.
        """
        # A name that several columns share is accepted only if these columns are equal.
        positions = {name: self.column_position(name) for name in (*numbers, *dates, *texts)}
        for name in sorted(self.duplicate_names.intersection(positions)):
            self._check_copies_agree(name)

        # The selection records why each line is dropped, beginning with the lines that are not data. A row is ragged
        # if it has too many cells, or ends before the rightmost selected column.
        selection = _RowSelection(self.line_numbers, self._left_out)
        rightmost_position = max(positions.values())
        selection.drop(self._find_ragged_rows(rightmost_position), "with another number of cells")

        columns: dict[str, np.ndarray] = {}
        names_by_note: dict[str, list[str]] = {}
        for name in positions:
            column = self._convert_column(name, as_text=name in texts, as_dates=name in dates)

            # If no selected column gives the date, the passing of midnight must be inferred from the clock times.
            needs_day_inference = name in dates and all(self._has_only_times(other) for other in dates)
            if needs_day_inference:
                column = self._continue_past_midnight(column, series_labels, is_only_time_column=len(dates) == 1)
            columns[name] = column.values

            # Drop the rows in which this column is faulty or missing.
            self._check_cells(name, column.is_faulty & selection.is_kept, as_dates=name in dates)
            selection.drop(column.is_faulty, f"with text in place of {name}")
            if not keeps_missing:
                selection.drop(column.is_missing, f"without a value of {name}")

            # Each distinct note is shown once, with the names of all its columns.
            note = "durations are read as seconds" if self.is_duration(name) else column.note
            names_by_note.setdefault(note, []).append(name)
        return self._take_kept_rows(columns, selection, names_by_note)

    def _take_kept_rows(
        self, columns: dict[str, np.ndarray], selection: _RowSelection, names_by_note: dict[str, list[str]]
    ) -> ColumnSelection:
        """Reduce converted columns to the rows that `selection` has kept, and add a summary with the columns' notes.

        **Raises:** `InputError` if no row is left.
        """
        names = list(columns)
        if not selection.is_kept.any():
            expected = f"values of {format_name_list(names)}"
            raise InputError(self.argument, got=f"{self.file} without a complete row", expected=expected)

        rows = np.flatnonzero(selection.is_kept)
        kept_columns = columns if selection.is_kept.all() else {name: values[rows] for name, values in columns.items()}
        summary = self._summarize(names, len(rows), selection.dropped_lines, names_by_note)
        return ColumnSelection(kept_columns, rows, summary)

    def _check_copies_agree(self, name: str) -> None:
        """Refuse a name that several columns share, unless they all have the same cells."""
        column = self._columns[self.column_position(name)]
        copies = self.duplicate_column_names(name)
        if not all(self._columns[self.column_position(copy)].equals(column) for copy in copies):
            count = "two" if len(copies) == 2 else len(copies)
            expected = f"one of {format_name_list(copies, 4)}; or --each to fit them all, or other names by --columns"
            raise InputError(self.argument, got=f"{self.file} with {count} columns {name}", expected=expected)

    def _find_ragged_rows(self, last_position: int) -> np.ndarray:
        """Return a mask of the rows with too many cells, or too few to reach the column at `last_position`.

        Such a row raises an `InputError` unless the options say to skip it.
        """
        min_width = self.layout.width
        if self.layout.delimiter != " ":  # spaces do not show which cells a short row lacks
            min_width = min(min_width, self._grid_indices[last_position] + 1)
        is_ragged = (self._row_widths > self._grid_width) | (self._row_widths < min_width)

        if is_ragged.any() and self.options.bad_rows != "skip":
            row = int(np.argmax(is_ragged))
            got = f"{self.file}, line {self.line_numbers[row]}: {self._row_widths[row]} cells"
            expected = f"{self._grid_width}, as in the other rows; see --delimiter, or {_SKIP_HINT}"
            raise InputError(self.argument, got, expected)
        return is_ragged

    def _check_cells(self, name: str, is_faulty: np.ndarray, as_dates: bool) -> None:
        """Raise an `InputError` for the first faulty cell of a column, unless the options say to skip such rows."""
        if is_faulty.any() and self.options.bad_rows != "skip":
            cell = self._describe_cell(self.column_position(name), row=int(np.argmax(is_faulty)))
            content = "a date" if as_dates else "a finite number"
            expected = f"{content}; --missing declares a mark of missing values, and {_SKIP_HINT}"
            raise InputError(self.argument, got=cell, expected=expected)

    def _convert_column(self, name: str, as_text: bool, as_dates: bool) -> _ColumnValues:
        """Convert a column to text, to dates if it has them, or else to numbers, and mark missing and faulty cells.

        A cell without a value is either missing, if it is empty or has a mark such as NA, or else faulty. Each branch
        determines one of these two masks, and takes the remaining cells without a value as the other."""
        position = self.column_position(name)
        if as_text:
            texts = np.array(self.read_texts(name), object)
            missing_marks = {"", *self.options.missing_marks}
            is_missing = np.array([text.lower() in missing_marks for text in texts], bool)
            return _ColumnValues(texts, is_missing, is_faulty=np.zeros(len(texts), bool), note="")

        dates = self.read_dates(name) if as_dates else None
        if dates is None:
            values, is_faulty, note = self._convert_numbers(position)
            return _ColumnValues(values, np.isnan(values) & ~is_faulty, is_faulty, note)

        # Compact dates, such as 20240128, are converted from numbers. So they reuse the faulty cells of the numbers.
        if self._read_compact_dates(position) is not None:
            is_faulty = self._convert_numbers(position).is_faulty
            is_missing = np.isnat(dates.values) & ~is_faulty
        else:
            is_missing = find_missing_cells(self._columns[position], self.options.missing_marks)
            is_faulty = np.isnat(dates.values) & ~is_missing
        return _ColumnValues(dates.values, is_missing, is_faulty, dates.note)

    def _has_only_times(self, name: str) -> bool:
        """Return whether a column holds times without dates."""
        dates = self.read_dates(name)
        return dates is not None and dates.clock

    def _continue_past_midnight(
        self, column: _ColumnValues, series_labels: np.ndarray | None, is_only_time_column: bool
    ) -> _ColumnValues:
        """Handle a column of clock times that may pass midnight, and attach a note for the user.

        If this is the only selected column of clock times, a day is added wherever they pass midnight. With several
        such columns, the times stay unchanged, and the user only gets a warning.

        `series_labels` has the label of each row's time series, or is None. Each series is treated separately. The
        option `midnight` is the user's statement whether the times pass midnight, or None to infer that.
        """
        # `--block all` stacks several tables, and numbers them in a last column. Each table is a series.
        if series_labels is None and self.options.block == "all":
            series_labels = self.read_numbers(self.names[-1])
        if series_labels is None:
            unwrapped_times, midnight_note = unwrap_midnight(column.values, self.options.midnight)
        else:
            unwrapped_times, midnight_note = _continue_each_series(column.values, series_labels, self.options.midnight)
        if is_only_time_column:
            return column._replace(values=unwrapped_times, note=join_notes(column.note, midnight_note))

        # Several columns could disagree about the day, so discard the unwrapped times. Warn if they may pass midnight.
        may_pass_midnight = bool(midnight_note) or self.options.midnight
        warning = "several columns of times are read as of one day; add their dates if they pass midnight"
        return column._replace(note=join_notes(column.note, warning if may_pass_midnight else ""))

    def _summarize(
        self, names: list[str], row_count: int, left_out: Mapping[str, LineNumbers], names_by_note: dict[str, list[str]]
    ) -> ReadSummary:
        """Build the summary for the user: which columns and rows were read, what was left out, and what was guessed.

        `left_out` has line numbers by the reason for dropping them, and `names_by_note` the columns to which each note
        applies.
        """
        file_format = list(self._format)
        column_notes = []

        # A decimal comma is listed with the file's format, and not column by column.
        for note, noted_names in names_by_note.items():
            if note == "decimal comma":
                file_format.append(note)
            elif note:
                column_notes.append(f"{format_name_list(noted_names, 3)}: {note}")

        noun = "columns" if len(names) > 1 else "column"
        content = f"{format_count(row_count, 'row')} of the {noun} {format_name_list(names)}"
        used_names = set(names)
        unused_names = [name for name in self.names if name not in used_names]
        if unused_names:
            content += f"; not used: {format_name_list(unused_names, 6)}"

        return ReadSummary(
            file=self.file,
            format=", ".join(file_format),
            content=content,
            columns=tuple(names),
            rows=row_count,
            left_out=left_out,
            notes=(*self.layout.notes, *column_notes[:_MAX_NOTES]),
        )


def _list_skipped_preamble(grid: CellGrid) -> dict[str, LineNumbers]:
    """Report the lines above the data, other than header and units, from the first that has text to the last."""
    header_lines = {row.line for row in (grid.layout.header, grid.layout.units) if row}
    skipped = [line for line in grid.nonblank_lines_above if line not in header_lines]
    if not skipped:
        return {}
    lines = [line for line in range(skipped[0], skipped[-1] + 1) if line not in header_lines]
    return {"above the table (--skip, --header)": lines}


def _filter_rows(grid: CellGrid, keep: np.ndarray) -> tuple[list[ChunkedArray], np.ndarray, np.ndarray]:
    """Return the columns, line numbers and widths of the rows in the mask `keep`."""
    count = int(keep.sum())
    if keep[:count].all():  # a slice needs no copy
        return [column[:count] for column in grid.columns], grid.line_numbers[:count], grid.widths[:count]
    mask = pa.array(keep)
    return [column.filter(mask) for column in grid.columns], grid.line_numbers[keep], grid.widths[keep]


def _clean_header(grid: CellGrid) -> list[str]:
    """Return the header's cell above each column, without single quotes around it. It is empty if there is none."""
    cells = grid.layout.header.cells if grid.layout.header else []
    names = [re.sub(r"^'(.*)'$", r"\1", _clean_text(cell)) for cell in cells]
    return names + [""] * (len(grid.columns) - len(names))


def _find_used_columns(columns: list[ChunkedArray], header: list[str], grid: CellGrid) -> range:
    """Return the range of columns that remains when those without name and content are cut from both sides."""
    used = [index for index, column in enumerate(columns) if header[index] or not _is_empty(column)]
    if not used:
        return range(len(columns))
    # Without a header or a frame of bars, an empty first column holds missing values.
    may_cut_left = grid.layout.header is not None or grid.layout.delimiter == "|"
    return range(used[0] if may_cut_left else 0, used[-1] + 1)


def _continue_each_series(times: np.ndarray, labels: np.ndarray, midnight: bool | None) -> tuple[np.ndarray, str]:
    """Apply `unwrap_midnight` to the rows with each label. Return all times, and the first note."""
    groups = np.unique(labels, return_inverse=True)[1]
    group_ends = np.cumsum(np.bincount(groups))
    continued = times.copy()
    first_note = ""
    for rows in np.split(np.argsort(groups, kind="stable"), group_ends[:-1]):
        continued[rows], note = unwrap_midnight(times[rows], midnight)
        first_note = first_note or note
    return continued, first_note


def _clean_text(text: str) -> str:
    """Remove color codes and invisible characters, compose accents, and leave single spaces between words."""
    text = unicodedata.normalize("NFC", re.sub(ANSI_ESCAPE_PATTERN, "", text))
    text = re.sub("[\ufeff\u200b]", "", text)  # the byte order mark and the zero-width space
    text = re.sub("[\x00-\x1f\x7f-\x9f]", " ", text)  # control characters
    return " ".join(text.split())


def _is_empty(column: ChunkedArray) -> bool:
    return is_text_column(column) and not pc.max(pc.binary_length(column)).as_py()
