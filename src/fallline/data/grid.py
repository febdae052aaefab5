"""Split a file into columns of cells, by Apache Arrow (text and Parquet) or calamine (workbooks)."""

from __future__ import annotations

import dataclasses
import datetime
import functools
import io
import itertools
import re
import zipfile
import zlib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow
from pyarrow import ChunkedArray, StringArray

from ..core.errors import InputError, check_choice
from . import _jcamp, limits
from ._durations import unify_elapsed_times
from ._expansion import check_parquet_size, check_table_size, check_workbook_size
from ._padding import blank_out_padding
from .arrow import compute as pc
from .arrow import pa
from .layout import Row, TableLayout, consecutive_integer_labels, find_layout, sniff_layout, split_into_rows
from .options import DELIMITERS, TableOptions
from .reading import format_name_list
from .source import EXPECTED_TABLE, as_utf8, read_bytes

if TYPE_CHECKING:
    from pyarrow.csv import InvalidRow
    from python_calamine import CalamineSheet, CalamineWorkbook

__all__ = [
    "CellGrid",
    "GridReader",
    "make_grid_reader",
]

# The layout is found from a sample of the first lines. Where these are very long, it has fewer of them.
_MAX_SAMPLE_LINES = 1000
_MIN_SAMPLE_LINES = 20
_MAX_SAMPLE_BYTES = 1 << 20

_BLOCK_BYTES = 1 << 20  # that are processed at once, to bound the extra memory
_BLOCK_BYTES_PER_COLUMN = 8192  # so that a block of a wide table still has many rows
_MAX_COUNTED_ROWS = 100_000  # of a sheet, in which numbers are counted to choose among the sheets

_PARQUET_MAGIC = b"PAR1"
_ZIP_MAGIC = b"PK\x03\x04"  # of .xlsx and .ods
_XLS_MAGIC = b"\xd0\xcf\x11\xe0"


@dataclasses.dataclass
class CellGrid:
    """The rows of a file from its first row of data on, as Arrow columns."""

    columns: list[ChunkedArray]
    line_numbers: np.ndarray
    widths: np.ndarray  # the number of cells that each row has in the file
    layout: TableLayout
    format: list[str]  # how the file was read, such as ["comma-separated", "UTF-8"]
    nonblank_lines_above: list[int] = dataclasses.field(
        default_factory=list
    )  # the lines above the data that are not blank
    preamble: list[Row] = dataclasses.field(default_factory=list)  # all rows above the data
    duration_columns: set[int] = dataclasses.field(
        default_factory=set
    )  # columns of typed durations, which are in seconds


GridReader = Callable[[TableOptions, range | None], CellGrid]
"""A function that returns the cells of a file under some options: of all its lines, or of a range of line numbers."""


def make_grid_reader(path: Path, file_name: str, options: TableOptions, argument: str) -> GridReader:
    """Load a file, recognize its format by its content, and return the function that splits it into cells."""
    data = read_bytes(path, argument)
    if data.startswith(_PARQUET_MAGIC):
        return lambda *_: _read_parquet_grid(data, file_name, argument)
    if data.startswith((_ZIP_MAGIC, _XLS_MAGIC)):
        return functools.partial(_read_sheet_grid, _load_sheet(data, file_name, options, argument))
    data = as_utf8(data, options.encoding, file_name, argument)
    _jcamp.refuse_packed_jcamp(data, file_name, argument)
    data = _jcamp.apply_jcamp_factors(data, options.missing_marks, file_name, argument)
    return functools.partial(_read_text_grid, data, file_name, argument)


# ---- text files --------------------------------------------------------------------------------------


def _read_text_grid(
    data: bytes, file_name: str, argument: str, options: TableOptions, line_range: range | None
) -> CellGrid:
    """Find the layout of a text file, or of a range of its lines, and split the table into cells.

    `data` is the text in UTF-8. Lines are numbered from 1. Errors are raised for `argument`, and show `file_name`.
    """
    # The sample of the first lines must reach beyond `--skip`, `--header` and the start of the range.
    lines_before_table = max(options.skip or 0, options.header or 0)
    if line_range is not None:
        data = _keep_lines(data, line_range)
        lines_before_table = max(lines_before_table, line_range.start)
    sample = _read_sample(data, lines_before_table, file_name, argument)

    # Find the delimiter, the header and the first line of data. Filler lines that an instrument writes below its data
    # would mislead this, so they are blanked. An empty sample counts as one blank line.
    layout = sniff_layout(blank_out_padding(sample) or [""], options)
    if layout.first_data_line > len(sample):
        raise InputError(argument, got=f"{file_name} without data", expected=EXPECTED_TABLE)

    preamble = sample[: layout.first_data_line - 1]
    preamble_bytes = sum(len(line.encode()) + 1 for line in preamble)
    if layout.delimiter == " ":
        body = _collapse_spaces(data, preamble_bytes)  # This is the text below the preamble, with single spaces.
        grid = _parse_checked(body, 0, layout, file_name, argument)
    else:
        grid = _parse_checked(data, preamble_bytes, layout, file_name, argument)

    # Record the file's format and the lines above the data.
    grid.format = [_describe_delimiter(layout.delimiter), options.encoding or "UTF-8"]
    grid.nonblank_lines_above = [number for number, line in enumerate(preamble, 1) if line.strip(" \t,;")]
    grid.preamble = split_into_rows(preamble, layout.delimiter)
    return grid


def _keep_lines(data: bytes, line_range: range) -> bytes:
    """Cut a text down to a range of lines. Blank lines replace those above it, so that line numbers stay valid."""
    line_breaks = np.flatnonzero(np.frombuffer(data, np.uint8) == ord("\n"))
    line_starts = np.append(0, line_breaks + 1)
    start = line_starts[line_range.start - 1]
    end = line_starts[line_range.stop - 1] if line_range.stop <= len(line_starts) else len(data)
    return b"\n" * (line_range.start - 1) + data[start:end]


def _read_sample(data: bytes, skipped_lines: int, file_name: str, argument: str) -> list[str]:
    """Decode the first lines of a text, enough to find the layout of a table that begins below `skipped_lines`.

    A line with more columns than the limit is refused here, before it is split.
    """
    sample = list[str]()
    stream = io.BytesIO(data)
    for line in itertools.islice(stream, skipped_lines + _MAX_SAMPLE_LINES):
        sample.append(line.decode().rstrip("\n"))

        # Estimate the number of columns from the commonest delimiter outside quotes.
        unquoted = re.sub(rb'"[^"]*"', b"", line)
        column_count = 1 + max(unquoted.count(delimiter) for delimiter in (b",", b";", b"\t"))
        limits.check_size(argument, f"{file_name}, line {len(sample)}", column_count, limits.MAX_COLUMNS, "columns")

        # Very long lines end the sample early.
        if stream.tell() >= _MAX_SAMPLE_BYTES and len(sample) >= skipped_lines + _MIN_SAMPLE_LINES:
            break
    return sample


def _describe_delimiter(delimiter: str) -> str:
    if delimiter == DELIMITERS["none"]:
        return "one column"
    for name, character in DELIMITERS.items():
        if character == delimiter:
            return f"{name}-separated"
    return f"separated by {delimiter}"


def _collapse_spaces(data: bytes, start: int) -> bytes:
    """Return the lines from the byte `start` on, with one space between their cells and none at their ends.

    Tabs count as spaces.
    """
    collapsed = io.BytesIO()
    while start < len(data):
        # Work on blocks of whole lines, to bound the extra memory.
        line_break = data.find(b"\n", start + _BLOCK_BYTES)
        end = line_break + 1 if line_break >= 0 else len(data)
        block = np.frombuffer(data[start:end].replace(b"\t", b" "), np.uint8)

        # Keep only the last space of each run.
        is_space = block == ord(" ")
        precedes_space = np.append(is_space[1:], True)
        block = block[~(is_space & precedes_space)]

        # Drop the spaces that touch a line break or an end of the block.
        is_space = block == ord(" ")
        is_line_break = block == ord("\n")
        is_at_line_edge = np.append(is_line_break[1:], True) | np.append(True, is_line_break[:-1])
        collapsed.write(block[~(is_space & is_at_line_edge)].tobytes())
        start = end
    return collapsed.getvalue()


def _parse_checked(data: bytes, start: int, layout: TableLayout, file_name: str, argument: str) -> CellGrid:
    """Split a text into cells from the byte `start` on. Refuse it if it is too large or malformed.

    The `InputError` is raised for `argument`, and shows the name `file_name`.
    """
    header_width = len(layout.header.cells) if layout.header else 0
    column_count = max(layout.width, header_width)

    # Counting the lines takes time. So it is done only if the number of bytes, an upper bound, allows too many cells.
    if len(data) * column_count > limits.MAX_CELLS:
        check_table_size(argument, file_name, data.count(b"\n"), column_count)
    else:
        check_table_size(argument, file_name, 0, column_count)  # With 0 rows, only the columns are checked.

    try:
        grid = _parse_cells(data, start, layout, column_count)
    except pa.ArrowException as error:
        raise InputError(argument, got=file_name, expected=f"{EXPECTED_TABLE} ({error})") from None

    # A quote that is not closed swallows the rest of the file into one cell, so the last row begins too early.
    has_unpaired_quote = data.find(b'"', start) >= 0 and data.count(b'"', start) % 2 == 1
    if has_unpaired_quote:
        line_of_last_row = grid.line_numbers[-1]
        line_count = data.count(b"\n", start)
        last_line_of_file = layout.first_data_line + line_count - 1
        if line_of_last_row < last_line_of_file:
            got = f"{file_name}, line {line_of_last_row}: a quote that is not closed"
            raise InputError(argument, got=got, expected="a second one")
    return grid


def _parse_cells(data: bytes, start: int, layout: TableLayout, column_count: int) -> CellGrid:
    """Split a text into `column_count` columns from the byte `start` on, and find each row's line and width.

    A row's width is its number of cells in the file. `layout.first_data_line` is the line number at `start`.
    """
    usual_width = layout.width
    has_quotes = data.find(b'"', start) >= 0
    table, irregular_rows_by_index = _read_csv(data, start, layout, column_count, has_quotes)

    # The header may name more columns than the usual row has. These columns are empty.
    empty_column = pa.chunked_array([pa.repeat("", len(table))])
    columns = table.columns + [empty_column] * (column_count - usual_width)

    # Put the rows of other widths, which Arrow has set aside, back in their places.
    row_widths = np.full(len(table) + len(irregular_rows_by_index), usual_width, np.int32)
    for index, cells in irregular_rows_by_index.items():
        row_widths[index] = len(cells)
    if irregular_rows_by_index:
        columns = _insert_rows(columns, irregular_rows_by_index)

    # Line breaks within quoted cells shift the line numbers of all later rows.
    lines = np.arange(layout.first_data_line, layout.first_data_line + len(row_widths), dtype=np.int32)
    if has_quotes and len(lines) < _count_lines(data, start):
        lines += _count_quoted_line_breaks(columns, layout)

    if _may_have_padded_cells(data, start, layout.delimiter):
        columns = [_trim_column(column, has_quotes) for column in columns]

    # Arrow fills a blank line with empty cells. In a table of several columns, a blank line gets the width 0 instead.
    if column_count > 1 and _has_empty_cell(columns[0]) and data.find(b"\n\n", start) >= 0:
        blank_lines = layout.first_data_line + _find_blank_lines(data, start)
        row_widths[np.isin(lines, blank_lines)] = 0
    return CellGrid(columns, lines, row_widths, layout, format=[])  # The caller describes the file's format.


def _has_empty_cell(column: ChunkedArray) -> bool:
    """Return whether a column of text contains an empty string."""
    shortest_length = pc.min(pc.binary_length(column)).as_py()
    return shortest_length == 0


def _find_blank_lines(data: bytes, start: int) -> np.ndarray:
    """Return the indices of the empty lines of a text, where the line at the byte `start` has the index 0."""
    line_breaks = np.flatnonzero(np.frombuffer(data, np.uint8)[start:] == ord("\n"))
    return np.flatnonzero(np.diff(line_breaks, prepend=-1) == 1)


def _read_csv(
    data: bytes, start: int, layout: TableLayout, column_count: int, has_quotes: bool
) -> tuple[pyarrow.Table, dict[int, list[str]]]:
    """Read delimited text as strings from the byte `start` on, and set aside the rows of an unusual length.

    A usual row has `layout.width` cells. `column_count` is the number of columns of the final table, which is larger
    if the header has more names. Empty cells beyond the last column are dropped from the unusual rows.

    Return an Arrow table of the usual rows, and a dictionary from the index of each unusual row to its cells.
    """
    from pyarrow import csv

    arrow_csv: Any = csv  # The module has no static types.
    unusual_rows: dict[int, list[str]] = {}

    def set_aside(row: InvalidRow) -> str:
        """Record a row with another number of cells, and tell Arrow to skip it. Arrow counts rows from 1."""
        unusual_rows[row.number - 1] = _split_irregular_row(row.text, layout.delimiter, column_count)
        return "skip"

    # The columns get their numbers as names.
    names = consecutive_integer_labels(layout.width)
    parse_options = arrow_csv.ParseOptions(
        delimiter=layout.delimiter,
        newlines_in_values=has_quotes,
        ignore_empty_lines=False,
        invalid_row_handler=set_aside,
    )
    convert_options = arrow_csv.ConvertOptions(column_types=dict.fromkeys(names, pa.string()), check_utf8=False)

    def read(block_size: int) -> pyarrow.Table:
        unusual_rows.clear()
        source = pa.BufferReader(pa.py_buffer(data)[start:])
        read_options = arrow_csv.ReadOptions(column_names=names, use_threads=False, block_size=block_size)
        return arrow_csv.read_csv(source, read_options, parse_options, convert_options)

    try:
        table = read(block_size=max(_BLOCK_BYTES, _BLOCK_BYTES_PER_COLUMN * layout.width))
    except pa.ArrowInvalid:  # A row may be longer than a block. A single block avoids that, but takes more memory.
        table = read(block_size=min(len(data) + 1, limits.MAX_TABLE_BYTES))
    return table, unusual_rows


def _split_irregular_row(text: str, delimiter: str, column_count: int) -> list[str]:
    """Split a row into cells, without a comment or empty cells beyond the last column."""
    cells = split_into_rows(text.split("\n"), delimiter)[0].cells
    if delimiter == " ":
        cells[column_count:] = itertools.takewhile(lambda cell: not cell.startswith("#"), cells[column_count:])
    while len(cells) > column_count and not cells[-1]:
        cells.pop()
    return cells


def _insert_rows(columns: list[ChunkedArray], rows: dict[int, list[str]]) -> list[ChunkedArray]:
    """Insert rows into a table's columns. The ascending keys of `rows` are the rows' indices in the result."""
    # First append the new rows at the end of each column.
    old_count = len(columns[0])
    new_columns = _transpose(list(rows.values()), len(columns))
    extended = [pa.chunked_array([*old.chunks, *new.chunks]) for old, new in zip(columns, new_columns, strict=True)]
    if min(rows) >= old_count:  # All new rows belong below the old rows.
        return extended

    # Then reorder the rows. Row i of the result is row `source[i]` of the extended columns.
    total_count = old_count + len(rows)
    is_new_row = np.zeros(total_count, bool)
    is_new_row[list(rows)] = True
    source = np.empty(total_count, int)
    source[~is_new_row] = np.arange(old_count)
    source[is_new_row] = np.arange(old_count, total_count)
    return [column.take(source) for column in extended]


def _count_lines(data: bytes, start: int) -> int:
    unterminated_lines = 0 if data.endswith(b"\n") else 1
    return data.count(b"\n", start) + unterminated_lines


def _count_quoted_line_breaks(columns: list[ChunkedArray], layout: TableLayout) -> np.ndarray:
    """Count for each row the line breaks inside the cells above it. The layout gets a note on the first such cell."""
    breaks = np.sum([pc.count_substring(column, "\n").to_numpy() for column in columns], axis=0)
    if breaks.any():
        row = int(np.argmax(breaks))
        line = layout.first_data_line + row + breaks[:row].sum()
        layout.notes.append(f"a quoted cell runs from line {line} to line {line + breaks[row]}")
    return np.cumsum(breaks) - breaks


def _may_have_padded_cells(data: bytes, start: int, delimiter: str) -> bool:
    """Return whether a text has spaces, no-break spaces or tabs from `start` on, other than as delimiters."""
    has_spaces = delimiter != " " and any(data.find(space, start) >= 0 for space in (b" ", b"\xa0"))
    return has_spaces or (delimiter != "\t" and data.find(b"\t", start) >= 0)


def _trim_column(column: ChunkedArray, has_quotes: bool) -> ChunkedArray:
    """Remove the spaces around each cell, and the quotes that Arrow has left because a space preceded them."""

    def trim(chunk: StringArray) -> StringArray:
        unquoted = pc.replace_substring_regex(chunk, r'^ +"(.*)" *$', r"\1") if has_quotes else chunk
        trimmed = pc.utf8_trim_whitespace(unquoted)
        return chunk if trimmed.equals(chunk) else trimmed  # so that an unchanged chunk is not in memory twice

    return pa.chunked_array([trim(chunk) for chunk in column.chunks], pa.string())


def _transpose(rows: Sequence[Sequence[str]], width: int) -> list[ChunkedArray]:
    """Turn rows into `width` Arrow columns. Short rows are filled with empty cells, and long ones are cut."""
    columns = ([row[index] if index < len(row) else "" for row in rows] for index in range(width))
    return [pa.chunked_array([pa.array(column, pa.string())]) for column in columns]


# ---- Parquet -----------------------------------------------------------------------------------------


def _read_parquet_grid(data: bytes, file_name: str, argument: str) -> CellGrid:
    """Read the columns of a Parquet file. Those that pandas stored as its index come first."""
    from pyarrow import parquet

    try:
        parquet_file = parquet.ParquetFile(pa.BufferReader(data))
        check_parquet_size(data, parquet_file.metadata, file_name, argument)
        table = _apply_pandas_metadata(parquet_file.read(use_threads=False))
    except InputError:
        raise
    except (pa.ArrowException, OSError, ValueError, LookupError, TypeError) as error:
        raise InputError(argument, got=f"{file_name}, which is damaged", expected=f"a Parquet file ({error})") from None

    columns = table.columns
    names = table.column_names

    # pandas calls an index without a name `__index_level_0__`.
    header = Row(line=0, cells=["" if name.startswith("__index_level_") else name for name in names])
    return CellGrid(
        columns=[_to_numbers_or_text(column) for column in columns],
        line_numbers=np.arange(1, len(table) + 1),
        widths=np.full(len(table), len(names)),
        layout=TableLayout(delimiter="", width=len(names), numeric_columns=[], first_data_line=1, header=header),
        format=["Parquet"],
        duration_columns={index for index, column in enumerate(columns) if pa.types.is_duration(column.type)},
    )


def _apply_pandas_metadata(table: pyarrow.Table) -> pyarrow.Table:
    """Restore what only the metadata of pandas tell: periods, which become their first instants, and the index."""
    import pandas as pd

    metadata = table.schema.pandas_metadata or {}
    names = table.column_names
    columns = table.columns
    for description in metadata.get("columns", ()):
        name = description.get("field_name")
        if name in names and str(description.get("numpy_type")).startswith("period["):
            position = names.index(name)
            ordinals = pc.cast(columns[position], pa.int64()).fill_null(pd.NaT.value).to_numpy()
            periods = pd.arrays.PeriodArray(ordinals, dtype=pd.PeriodDtype(description["numpy_type"]))
            columns[position] = pa.chunked_array([pa.array(periods.to_timestamp())])

    index_levels = metadata.get("index_columns", ())
    order = sorted(range(len(names)), key=lambda position: names[position] not in index_levels)  # False comes first.
    table = pa.Table.from_arrays([columns[position] for position in order], [names[position] for position in order])

    # Evenly spaced integers are stored as a range. An unnamed one from 0 is only the default, and one of another
    # length is left over from before the rows were filtered.
    for position, level in enumerate(index_levels):
        if isinstance(level, dict):
            labels = range(level["start"], level["stop"], level["step"])
            is_default = level["name"] is None and labels == range(len(table))
            if len(labels) == len(table) and not is_default:
                name = "" if level["name"] is None else str(level["name"])
                if name not in names:  # `set_index(drop=False)` keeps the column too.
                    column = pa.array(np.arange(labels.start, labels.stop, labels.step))
                    table = table.add_column(min(position, table.num_columns), name, column)
    return table


def _to_numbers_or_text(column: ChunkedArray) -> ChunkedArray:
    """Convert a Parquet column to numbers if its type is numeric, and otherwise to text."""
    arrow_type = column.type
    if pa.types.is_integer(arrow_type) or pa.types.is_floating(arrow_type):
        return column
    if pa.types.is_decimal(arrow_type) or pa.types.is_boolean(arrow_type):
        return pc.cast(column, pa.float64())

    try:
        # Dropping the zone leaves the time in UTC.
        if pa.types.is_timestamp(arrow_type) and arrow_type.tz:
            column = pc.cast(column, pa.timestamp(arrow_type.unit))
        if not pa.types.is_duration(arrow_type):
            return pc.utf8_trim_whitespace(pc.cast(column, pa.string()).fill_null(""))
    except pa.ArrowException:  # Arrow cannot cast lists, records and bytes
        pass

    # What Arrow could not cast, and durations, are formatted cell by cell.
    return pa.chunked_array([pa.array([_format_cell(cell) for cell in column.to_pylist()], pa.string())])


# ---- workbooks ---------------------------------------------------------------------------------------


class _Sheet(NamedTuple):
    """One sheet of a workbook, with its cells as text."""

    name: str
    first_line: int  # the number that the spreadsheet shows for the first of the rows
    rows: list[list[str]]
    duration_columns: set[int]
    notes: list[str]


def _load_sheet(data: bytes, file_name: str, options: TableOptions, argument: str) -> _Sheet:
    """Load the sheet of a workbook that the options name, or else the one with the most numbers.

    `data` is the file's content. The result has each cell as text. Errors are raised for `argument`, and show the name
    `file_name`.
    """
    from python_calamine import CalamineError, CalamineWorkbook

    try:
        # The formats that are ZIP archives are checked for their unpacked size first.
        if data.startswith(_ZIP_MAGIC):
            check_workbook_size(data, file_name, argument)
        workbook = CalamineWorkbook.from_filelike(io.BytesIO(data))
        name, notes = _choose_sheet(workbook, options.sheet)
        sheet = workbook.get_sheet_by_name(name, load_merged_cells=False)

        # Workbooks store elapsed times in several forms, which are unified column by column.
        columns = []
        duration_columns = set[int]()
        for index, cells in enumerate(zip(*sheet.to_python(), strict=True)):
            column, is_duration = unify_elapsed_times(cells)
            columns.append(column)
            if is_duration:
                duration_columns.add(index)
        rows = [list(map(_format_cell, row)) for row in zip(*columns, strict=True)]
    except (CalamineError, zipfile.BadZipFile, zlib.error, EOFError, IndexError, NotImplementedError) as error:
        raise InputError(
            argument, got=f"{file_name}, which is no readable workbook ({error})", expected=EXPECTED_TABLE
        ) from None

    if not rows:
        raise InputError(
            argument,
            got=f"{file_name} without data in the sheet {name}",
            expected=f"{EXPECTED_TABLE}; --sheet names another",
        )

    # The reader omits empty rows at the top, and counts from 0.
    first_line = sheet.start[0] + 1 if sheet.start else 1
    return _Sheet(name, first_line, rows, duration_columns, notes)


def _choose_sheet(workbook: CalamineWorkbook, name_or_number: str | None) -> tuple[str, list[str]]:
    """Return the name of the sheet to read, and a note if it was chosen among several without the user's request.

    `name_or_number` is the user's choice, with sheets counted from 1, or None. A name takes precedence over a number.
    """
    from python_calamine import SheetTypeEnum

    names = [sheet.name for sheet in workbook.sheets_metadata if sheet.typ == SheetTypeEnum.WorkSheet]
    if name_or_number is None:
        if len(names) <= 1:
            return names[0], []
        name = max(names, key=lambda name: _count_numbers(workbook.get_sheet_by_name(name, load_merged_cells=False)))
        return name, [f"of the sheets {format_name_list(names)}, {name} has the most numbers (--sheet)"]

    if name_or_number in names:
        return name_or_number, []
    name_by_number = {str(number): name for number, name in enumerate(names, 1)}
    name = name_by_number.get(name_or_number, name_or_number)
    check_choice("--sheet", name, names)
    return name, []


def _count_numbers(sheet: CalamineSheet) -> int:
    return sum(type(cell) in (int, float) for row in sheet.to_python(nrows=_MAX_COUNTED_ROWS) for cell in row)


def _read_sheet_grid(sheet: _Sheet, options: TableOptions, line_range: range | None) -> CellGrid:
    """Find the layout of a sheet, or of a range of its lines, and turn the table's rows into columns.

    Lines are the row numbers that the spreadsheet shows.
    """
    rows, top_line = _select_sheet_rows(sheet, line_range)

    # Find the header and the first line of data from the first rows.
    sample_size = max(options.skip or 0, options.header or 0) + _MAX_SAMPLE_LINES
    sample = [Row(line, cells) for line, cells in enumerate(rows[:sample_size], top_line)]
    layout = find_layout(sample, delimiter="", options=options)
    layout.notes += sheet.notes

    preamble_length = layout.first_data_line - top_line
    preamble = sample[:preamble_length]
    body = rows[preamble_length:]
    source_description = f"sheet {sheet.name}"
    return CellGrid(
        columns=_transpose(body, layout.width),
        line_numbers=layout.first_data_line + np.arange(len(body)),
        widths=np.full(len(body), layout.width),
        layout=layout,
        format=[source_description],
        nonblank_lines_above=[row.line for row in preamble if any(row.cells)],
        preamble=preamble,
        duration_columns=sheet.duration_columns,
    )


def _select_sheet_rows(sheet: _Sheet, line_range: range | None) -> tuple[list[list[str]], int]:
    """Return a sheet's rows within a range of line numbers, or all for None, and the line number of the first row."""
    if line_range is None:
        return sheet.rows, sheet.first_line

    # Row i of `sheet.rows` has the line number `sheet.first_line + i`.
    top_line = max(sheet.first_line, line_range.start) if len(line_range) > 0 else sheet.first_line
    start_index = top_line - sheet.first_line
    stop_index = line_range.stop - sheet.first_line
    return sheet.rows[start_index:stop_index], top_line


def _format_cell(cell: object) -> str:
    """Write a typed cell as text that can be read back in only one way. A duration becomes its seconds."""
    if isinstance(cell, datetime.timedelta):
        cell = cell.total_seconds()
    if isinstance(cell, float):
        text = repr(cell).removesuffix(".0")
        has_three_decimals = text[-4:-3] == "." and "e" not in text
        return f"{text}0" if has_three_decimals else text  # 1.3030 cannot be mistaken for 1303
    return "" if cell is None else str(cell).strip()
