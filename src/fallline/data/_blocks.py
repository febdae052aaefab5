"""Find blocks: several tables below each other in one file, as instruments write them for each scan or plate."""

from __future__ import annotations

import dataclasses
import enum
import itertools
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

import numpy as np
from pyarrow import ChunkedArray

from .arrow import compute as pc
from .arrow import pa
from .cells import (
    HORIZONTAL_RULE_PATTERN,
    MAX_INSPECTED_COLUMNS,
    SUMMARY_LABEL_PATTERN,
    CellKind,
    approximate_cell_value,
    classify_cell,
)
from .layout import Row, TableLayout
from .reading import format_count

__all__ = ["Block", "describe_blocks", "find_blocks"]

_MAX_INSPECTED_ROWS = 20_000  # that do not begin with a number; any further ones count as data, to bound the time
_MIN_TABLE_ROWS = 3  # counting a header; fewer are a remark with numbers
_LONG_BLOCK_ROWS = 10  # so many rows below a title are a table beside any other; a list of results is shorter
_MIN_TABLE_TO_SETTINGS_RATIO = 4  # a table has at least so many times the rows of a list of settings above it

# A message stays short.
_MAX_DESCRIBED_BLOCKS = 6
_MAX_TITLE_LENGTH = 40


class RowExtent(NamedTuple):
    """Where the filled cells of a row begin and end, and what the first of them holds."""

    start: int
    end: int
    first_kind: CellKind


@dataclasses.dataclass
class Block:
    """Consecutive rows of data, with the titles and column names above them."""

    top_line: int  # where the rows between the previous block and this one begin
    heading_rows: list[Row]  # those of these rows that are titles, names or comments
    first_line: int  # of the data
    last_line: int
    row_count: int
    first_cells: list[str]
    second_cells: list[str]  # the same as the first if the block has one row
    last_cells: list[str]
    is_separate: bool = True  # if not, it may be a table of its own, but has no title to say so
    next_line: int | None = None  # at which another block or list follows

    @property
    def column_names(self) -> list[str]:
        """The names of the columns, from the last row of the heading that has any."""
        candidates = (_read_names(row) for row in reversed(self.heading_rows))
        return next((names for names in candidates if names), [])

    @property
    def first_row_extent(self) -> RowExtent:
        """The shape of the block's first row."""
        filled = [index for index, cell in enumerate(self.first_cells) if cell]
        if not filled:
            return RowExtent(start=0, end=1, first_kind="missing")
        return RowExtent(start=filled[0], end=filled[-1] + 1, first_kind=classify_cell(self.first_cells[filled[0]]))

    @property
    def begins_with_value(self) -> bool:
        return self.first_row_extent.first_kind == "value"


class _Boundary(enum.Enum):
    """What the rows between two runs of data mean."""

    NONE = enum.auto()  # they only interrupt one table
    POSSIBLE = enum.auto()
    CERTAIN = enum.auto()


class _Trend(NamedTuple):
    """How the first numeric column, often a time, goes on from one block to the next."""

    restarts: bool
    continues: bool


def describe_blocks(blocks: Sequence[Block]) -> str:
    """List the first blocks with their numbers, titles and lines, for a message."""
    descriptions = []
    for number, block in enumerate(blocks[:_MAX_DESCRIBED_BLOCKS], 1):
        description = f"{number}:"

        # The names of the columns serve as a title only if the block has no other heading.
        other_headings = [row for row in block.heading_rows if _drop_empty(row.cells) != block.column_names]
        title_rows = other_headings or block.heading_rows
        if title_rows:
            title = " ".join(_drop_empty(title_rows[-1].cells))
            description += f" {title[:_MAX_TITLE_LENGTH]!r}"
        description += f" with {format_count(block.row_count, 'row')} in lines {block.first_line}-{block.last_line}"
        descriptions.append(description)

    if len(blocks) > _MAX_DESCRIBED_BLOCKS:
        descriptions.append("…")
    return "; ".join(descriptions)


def find_blocks(
    preamble: Sequence[Row], columns: Sequence[ChunkedArray], lines: np.ndarray, layout: TableLayout
) -> list[Block]:
    """Find the tables that stand below each other in a file, and return a `Block` for each table.

    The file is first cut into runs, which are uninterrupted rows of data. A run starts a new table if the rows above it
    suggest so, as a title does. Short lists of settings or results are left out.

    **Arguments:**
    - `preamble`: the rows above the file's first row of data.
    - `columns`, `lines`: the cells from that row on, and the line number of each row.
    """
    tables: list[Block] = []
    for run, rows_above in _split_into_runs(preamble, columns, lines, layout):
        if not tables:
            tables.append(run)
            continue

        current_table = tables[-1]
        boundary = _classify_boundary(current_table, run, rows_above, layout)
        if boundary is _Boundary.NONE:
            # The run extends the current table.
            current_table.last_line = run.last_line
            current_table.last_cells = run.last_cells
            current_table.row_count += run.row_count
        else:
            # The run starts a new table. Record where the old table is cut off, and whether the cut is certain.
            current_table.next_line = run.top_line
            run.is_separate = boundary is _Boundary.CERTAIN
            tables.append(run)
    return _keep_tables(tables, layout)


def _split_into_runs(
    preamble: Sequence[Row], columns: Sequence[ChunkedArray], lines: np.ndarray, layout: TableLayout
) -> Iterator[tuple[Block, list[Row]]]:
    """Yield each uninterrupted run of data as a block, together with the rows above it that are not data.

    `preamble` has the rows above the table's first row of data. `columns` has the cells from there on, and `lines`
    their line numbers.
    """
    # To save time, only the preamble and the rows that do not look numeric are inspected. All other rows are data.
    inspected_rows = [*preamble, *_extract_suspect_rows(columns, lines, layout)]
    inspected_by_line = {row.line: row for row in inspected_rows}

    # A lone number above a table, such as a wavelength, is a title and not data.
    title_lines = _find_numeric_titles(inspected_rows, layout) if len(columns) > 1 else set[int]()
    non_data_rows = [row for row in inspected_rows if row.line in title_lines or not _is_data(row, layout)]
    all_lines = np.concatenate([[row.line for row in preamble], lines]).astype(int)

    def get_cells(line: int) -> list[str]:
        """Return the cells of the row that has this line number."""
        if line in inspected_by_line:
            return inspected_by_line[line].cells
        row = int(np.searchsorted(lines, line))
        return [column[row].as_py() for column in columns[:MAX_INSPECTED_COLUMNS]]

    for run_lines, rows_above in _cut_at_rows(all_lines, non_data_rows):
        first_line = int(run_lines[0])
        second_line = int(run_lines[1]) if len(run_lines) > 1 else first_line
        last_line = int(run_lines[-1])
        block = Block(
            top_line=rows_above[0].line if rows_above else first_line,
            heading_rows=[row for row in rows_above if row.line in title_lines or _is_heading(row, layout)],
            first_line=first_line,
            last_line=last_line,
            row_count=len(run_lines),
            first_cells=get_cells(first_line),
            second_cells=get_cells(second_line),
            last_cells=get_cells(last_line),
        )
        yield block, rows_above


def _cut_at_rows(lines: np.ndarray, separators: list[Row]) -> Iterator[tuple[np.ndarray, list[Row]]]:
    """Cut ascending line numbers at the `separators`. Yield each remaining run, with the separators right above it.

    For the lines 1 to 5 and a separator in line 3, this yields ([1, 2], []) and ([4, 5], [the separator]).
    """
    separator_lines = [row.line for row in separators]
    remaining_lines = lines[~np.isin(lines, separator_lines)]

    # Each separator is filed under the index at which the next run starts in `remaining_lines`.
    next_run_starts = np.searchsorted(remaining_lines, separator_lines).tolist()
    separators_by_start: dict[int, list[Row]] = {}
    for row, start in zip(separators, next_run_starts, strict=True):
        separators_by_start.setdefault(start, []).append(row)

    run_boundaries = sorted({0, *next_run_starts, len(remaining_lines)})
    for start, end in itertools.pairwise(run_boundaries):
        yield remaining_lines[start:end], separators_by_start.get(start, [])


def _extract_suspect_rows(columns: Sequence[ChunkedArray], lines: np.ndarray, layout: TableLayout) -> list[Row]:
    """Return the rows that may not be data, with their line numbers from `lines`.

    A row is suspect if its cell in the first numeric column does not begin like a number.
    """
    first_characters = pc.utf8_slice_codeunits(columns[layout.numeric_columns[0]], 0, 1)
    is_suspect = ~pc.is_in(first_characters, pa.array(list("0123456789-+."))).to_numpy(zero_copy_only=False)

    # A title can be a number too, such as a wavelength. It follows a suspect row, and leaves the last column empty.
    if len(columns) > 1 and is_suspect.any():
        follows_suspect = np.append(False, is_suspect[:-1])
        lacks_last_cell = pc.binary_length(columns[-1]).to_numpy() == 0
        is_suspect |= follows_suspect & lacks_last_cell

    # Only a limited number of rows is returned, to bound the time.
    excess_rows = np.flatnonzero(is_suspect)[_MAX_INSPECTED_ROWS:]
    is_suspect[excess_rows] = False

    mask = pa.array(is_suspect)
    cells_by_column = [column.filter(mask).to_pylist() for column in columns[:MAX_INSPECTED_COLUMNS]]
    cells_by_row = zip(*cells_by_column, strict=True)
    return [Row(line, list(cells)) for line, cells in zip(lines[is_suspect].tolist(), cells_by_row, strict=True)]


def _find_numeric_titles(rows: Sequence[Row], layout: TableLayout) -> set[int]:
    """Return the lines in which a single number stands between a blank line and a row that is not data."""
    titles = set[int]()
    for above, row, below in zip(rows, rows[1:], rows[2:], strict=False):
        are_consecutive = below.line == above.line + 2
        stands_alone = len(_drop_empty(row.cells)) == 1 and not any(above.cells)
        if are_consecutive and stands_alone and _is_data(row, layout) and not _is_data(below, layout):
            titles.add(row.line)
    return titles


def _drop_empty(cells: Sequence[str]) -> list[str]:
    return [cell for cell in cells if cell]


def _is_data(row: Row, layout: TableLayout) -> bool:
    """Return whether a row has several values, or a value and no text in the numeric columns."""
    if _is_comment(row):
        return False
    kinds = [classify_cell(cell) for cell in row.cells[:MAX_INSPECTED_COLUMNS]]
    numeric_kinds = {kinds[column] for column in layout.numeric_columns if column < len(kinds)}
    return kinds.count("value") > 1 or ("value" in numeric_kinds and "text" not in numeric_kinds)


def _is_comment(row: Row) -> bool:
    """Return whether a row begins with a comment mark, and not with `#5` or `#N/A`."""
    return bool(row.cells) and bool(re.match(r"#(?!\d|N/?A)|%|//", row.cells[0]))


def _is_heading(row: Row, layout: TableLayout) -> bool:
    """Return whether a row that is not data is a title, a header or a comment, and not a rule or a total."""
    first_cell = next(iter(_drop_empty(row.cells)), "")
    if classify_cell(first_cell) != "text" or re.match(HORIZONTAL_RULE_PATTERN, first_cell):
        return False
    is_total = re.search(f"{SUMMARY_LABEL_PATTERN}|total$", first_cell, re.IGNORECASE)
    return not is_total and not _has_only_missing_values(row, layout)


def _has_only_missing_values(row: Row, layout: TableLayout) -> bool:
    """Return whether a row inside the table has its labels, and only missing values in the numeric columns."""
    if row.line <= layout.first_data_line or len(_drop_empty(row.cells)) <= 1 or _is_comment(row):
        return False
    return all(
        classify_cell(cell) == "missing" for column, cell in enumerate(row.cells) if column in layout.numeric_columns
    )


def _read_names(row: Row) -> list[str]:
    """Return the filled cells of a row if they can name columns: several are text, and none is a value."""
    cells = row.cells[:MAX_INSPECTED_COLUMNS]
    kinds = [classify_cell(cell) for cell in cells]
    are_names = kinds.count("text") > 1 and "value" not in kinds and not _is_comment(row)
    return _drop_empty(cells) if are_names else []


def _classify_boundary(previous: Block, block: Block, gap: list[Row], layout: TableLayout) -> _Boundary:
    """Decide whether a block of data certainly begins a new table, possibly does, or continues the `previous` block.

    `gap` has the rows between the two blocks, such as blank lines, comments, a title or column names. Further evidence
    is the trend of the first numeric column, often a time. After 0, 1, 2, the values 0, 1 restart it, the values 3, 4
    continue it, and unordered values do neither.
    """
    # A header is a row of column names. A separator is a blank line or a comment.
    has_header = bool(block.column_names)
    has_blank_line = any(not any(row.cells) for row in gap)
    has_comment = any(_is_comment(row) for row in block.heading_rows)
    has_separator = has_blank_line or has_comment
    has_title = _has_title(block, has_blank_line, layout)
    trend = _compare_trends(previous, block, layout)

    # New column names begin a table if any other evidence supports them.
    if _has_new_column_names(previous, block, trend):
        gap_has_main_header = layout.header is not None and any(row.line == layout.header.line for row in gap)
        if has_separator or has_title or gap_has_main_header or trend.restarts:
            return _Boundary.CERTAIN

    # A title begins a table if the data below the title start afresh or look different.
    if has_title:
        starts_afresh = trend.restarts or (has_header and not trend.continues)
        if starts_afresh or (has_blank_line and _has_different_shape(previous, block, trend)):
            return _Boundary.CERTAIN

    if trend.restarts:
        # A restart after both a separator and a header begins a table, unless a column of labels already tells the
        # blocks apart.
        if has_separator and has_header and not _differ_in_label(previous, block):
            return _Boundary.CERTAIN

        # With less evidence, the restart may be only a repeated measurement within one table.
        return _Boundary.POSSIBLE if has_separator or has_header else _Boundary.NONE

    # Without a restart, a new table is possible only after a comment and a header, and only if the trend breaks.
    return _Boundary.POSSIBLE if has_comment and has_header and not trend.continues else _Boundary.NONE


def _has_new_column_names(previous: Block, block: Block, trend: _Trend) -> bool:
    """Return whether a block has column names that differ from those of the previous block.

    Within a continuing series, a row with fewer names than the data have columns is only a remark.
    """
    names = block.column_names
    extent = block.first_row_extent
    is_remark = trend.continues and len(names) < extent.end - extent.start
    return bool(names) and names != previous.column_names and not is_remark


def _has_different_shape(previous: Block, block: Block, trend: _Trend) -> bool:
    """Return whether the first rows of two blocks begin in different columns or with different kinds of cells.

    If `block` is long and does not continue the previous series, a different last column counts too.
    """
    extent = block.first_row_extent
    previous_extent = previous.first_row_extent
    if extent.start != previous_extent.start or extent.first_kind != previous_extent.first_kind:
        return True
    is_long_new_series = block.row_count >= _LONG_BLOCK_ROWS and not trend.continues
    return is_long_new_series and extent != previous_extent


def _has_title(block: Block, follows_blank: bool, layout: TableLayout) -> bool:
    """Return whether a block's heading has more than comments, column names and units."""
    names_by_row = [tuple(_read_names(row)) for row in block.heading_rows if not _is_comment(row)]
    has_other_row = not all(names_by_row) or len(set(names_by_row)) > 2

    # In a table whose rows begin with labels, a lone word may be a label without its values.
    may_be_label = not follows_blank and not block.column_names and 0 not in layout.numeric_columns
    return has_other_row and not may_be_label


def _compare_trends(previous: Block, block: Block, layout: TableLayout) -> _Trend:
    """Find whether the first numeric column of a block restarts or continues that column of the previous block.

    After the times 0, 1, 2, a block with 0, 1, 2 restarts, and a block with 3, 4, 5 continues. A block's `first_cells`,
    `second_cells` and `last_cells` are its first, second and last row.
    """
    # Compare the first numeric column, or the last column that the first and last rows all have.
    min_row_length = min(len(previous.first_cells), len(previous.last_cells), len(block.first_cells))
    column = min(layout.numeric_columns[0], min_row_length - 1)

    def read_value(row: list[str]) -> float:
        """Return the number or time in the compared column, or in the last cell if the row is too short."""
        return approximate_cell_value(row[min(column, len(row) - 1)])

    previous_first_value = read_value(previous.first_cells)
    previous_last_value = read_value(previous.last_cells)
    previous_first_step = read_value(previous.second_cells) - previous_first_value
    new_first_value = read_value(block.first_cells)

    # The previous block is ordered if its values keep moving as they do in its first step: in the same direction, and
    # on average at least a tenth as fast.
    total_change = previous_last_value - previous_first_value
    keeps_direction = previous_first_step * total_change > 0
    keeps_pace = abs(total_change) >= abs(previous_first_step) * previous.row_count / 10
    is_ordered = previous.row_count > 1 and keeps_direction and keeps_pace

    # The column restarts in two cases. Either both blocks begin with the same two values, or the new block jumps back
    # to within one step of the previous block's first value.
    repeats_start = previous_first_step != 0 and _get_column_head(block, column) == _get_column_head(previous, column)
    begins_near_start = abs(new_first_value - previous_first_value) <= abs(previous_first_step)
    begins_far_from_end = abs(previous_first_step) < abs(new_first_value - previous_last_value)
    jumps_back = is_ordered and block.row_count > 1 and begins_near_start and begins_far_from_end

    # The column continues if the step between the blocks has the direction of the first step.
    continues = is_ordered and (new_first_value - previous_last_value) * previous_first_step > 0
    return _Trend(restarts=repeats_start or jumps_back, continues=continues)


def _get_column_head(block: Block, column: int) -> list[str]:
    """Return the cells of one column in the first two rows of a block, as far as these rows have the column."""
    return [row[column] for row in (block.first_cells, block.second_cells) if 0 <= column < len(row)]


def _differ_in_label(previous: Block, block: Block) -> bool:
    """Return whether some column has one name or integer throughout the previous block, and another in this one."""

    def list_distinct_cells(of: Block) -> list[set[str]]:
        return [set(cells) for cells in zip(of.first_cells, of.second_cells, of.last_cells, strict=False)]

    for old_cells, new_cells in zip(list_distinct_cells(previous), list_distinct_cells(block), strict=False):
        are_constant = len(old_cells) == len(new_cells) == 1
        are_labels = all(cell.isdecimal() or classify_cell(cell) == "text" for cell in old_cells | new_cells)
        if are_constant and are_labels and old_cells != new_cells:
            return True
    return False


def _keep_tables(blocks: list[Block], layout: TableLayout) -> list[Block]:
    """Return the blocks without those that are lists of settings or results, judged against the longest table."""
    if not blocks:
        return []

    def is_settings_list(block: Block) -> bool:
        """Return whether a block lies above the table's data and begins with a label, as `Gain,100` does."""
        return not block.begins_with_value and block.last_line < layout.first_data_line

    # The longest table is the reference. A list of settings must not take that role, however long it is.
    possible_tables = [block for block in blocks if not is_settings_list(block)]
    longest = max(possible_tables, key=lambda block: block.row_count, default=blocks[0])

    # A block that is not clearly separate may be a part of the table above it. So both stay or go together.
    groups = [[blocks[0]]]
    for block in blocks[1:]:
        if block.is_separate:
            groups.append([block])
        else:
            groups[-1].append(block)
    table_groups = [group for group in groups if any(_is_table(block, longest, layout) for block in group)]
    return list(itertools.chain.from_iterable(table_groups))


def _is_table(block: Block, longest: Block, layout: TableLayout) -> bool:
    """Return whether a block is a table like the file's `longest` one, and not a list of settings or results.

    Two blocks have the same shape if their first rows span the same columns and begin with the same kind of cell.
    """
    column_names = block.column_names
    has_same_shape = block.first_row_extent == longest.first_row_extent
    if block is longest or (column_names and column_names == longest.column_names and has_same_shape):
        return True

    # A short block above the file's main header, with none of its column names, is a list of settings.
    is_above_header = layout.header is not None and block.last_line < layout.header.line
    is_much_shorter = _MIN_TABLE_TO_SETTINGS_RATIO * block.row_count <= longest.row_count
    if is_above_header and is_much_shorter and set(column_names).isdisjoint(longest.column_names):
        return False

    # A block of very few rows is no table, but a remark that happens to contain numbers.
    row_count_with_header = block.row_count + (1 if column_names else 0)
    if row_count_with_header < _MIN_TABLE_ROWS:
        return False
    if has_same_shape:
        return True

    # A block of another shape must begin with a number or date, and needs one more sign of a table: column names, at
    # least half the rows of the longest block, or many rows of several columns below a title or comment.
    is_comparably_long = 2 * block.row_count >= longest.row_count
    has_several_columns = block.first_row_extent.end > 1  # The first row reaches beyond column 0.
    has_title_or_comment = bool(block.heading_rows)
    is_long_with_title = block.row_count >= _LONG_BLOCK_ROWS and has_several_columns and has_title_or_comment
    return block.begins_with_value and (bool(column_names) or is_comparably_long or is_long_with_title)
