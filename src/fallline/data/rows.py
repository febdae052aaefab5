"""Find the rows below a table's header that are not data: blank lines, comments, repeated headers, totals, footers."""

from __future__ import annotations

import re
from typing import Literal

import numpy as np
from pyarrow import ChunkedArray

from ._padding import count_zero_rows
from .arrow import cells_matching, is_text_column, pa
from .arrow import compute as pc
from .cells import HORIZONTAL_RULE_PATTERN, MAX_INSPECTED_COLUMNS, SUMMARY_LABEL_PATTERN, classify_cell
from .grid import CellGrid
from .layout import Row, TableLayout
from .options import TableOptions
from .totals import find_subtotal_rows

__all__ = ["find_data_rows"]

# Rows are inspected one by one in Python only up to these counts, which bound the time.
_MAX_FOOTER_ROWS = 200
_MAX_PADDING_ROWS = 20_000
_MAX_REPEATED_HEADERS = 10_000
_MAX_LABELS = 100

_LEADING_COLUMNS = 3  # a table that is indented by empty columns begins in one of these
_MIN_SUMMED_ROWS = 4  # fewer rows may add up to the next one by chance
_SUM_TOLERANCE = 1e-6  # relative; a sum without a label must be exact but for rounding
_TOTALS_REASON = "totals (--totals keep)"


def find_data_rows(grid: CellGrid, options: TableOptions) -> tuple[np.ndarray, dict[str, np.ndarray]]:
    """Return a mask of the rows that are data, and the line numbers of the other rows by the reason for dropping them.

    Blank lines and horizontal rules are dropped without being listed.
    """
    rows = _RowFilter(grid, options)
    row_count = len(grid.widths)
    if row_count and all(map(is_text_column, grid.columns)):
        rows.drop_all_but_data()
    else:  # the typed columns of a Parquet file hold nothing but data
        footer_start = max(row_count - (options.footer or 0), 0)
        rows.drop(np.arange(footer_start, row_count), "by --footer")
    return rows.is_kept, rows.dropped_lines


class _RowFilter:
    """The mask `is_kept` of a grid's rows that still count as data, and the `dropped_lines` by reason."""

    def __init__(self, grid: CellGrid, options: TableOptions):
        self.grid = grid
        self.layout = grid.layout
        self.options = options
        self.is_kept = grid.widths > 0
        self.dropped_lines = dict[str, np.ndarray]()

    def drop(self, rows: np.ndarray | list[int], reason: str | None = None) -> None:
        """Drop the rows with these indices. They are reported to the user only if there is a reason."""
        rows = np.asarray(rows, int)
        rows = rows[self.is_kept[rows]]
        self.is_kept[rows] = False
        if reason and len(rows):
            self.dropped_lines[reason] = self.grid.line_numbers[rows]

    def drop_all_but_data(self) -> None:
        """Drop the empty rows, horizontal rules, comments, repeated headers, totals and footer from a grid of text.

        Dropping a row clears its entry in the mask `is_kept`, and records its line in `dropped_lines`.
        """
        is_empty = _find_empty_rows(self.grid)
        self._drop_empty_rows(is_empty)

        # Only a row that does not begin with a digit can be a rule such as `-----`, a comment, a header or a total.
        text_rows, first_cells = self._find_rows_without_leading_digit()
        rows_like_rules = text_rows[cells_matching(first_cells, HORIZONTAL_RULE_PATTERN)]
        self.drop([row for row in rows_like_rules if _is_horizontal_rule(self.grid, row)])
        if self.options.comment_marks:
            self.drop_comments(text_rows)
        if self.layout.header is not None and self.layout.numeric_columns:
            self.drop_repeated_headers(self.layout.header, text_rows, first_cells)

        if self.options.footer is not None:
            rows_from_bottom = np.flatnonzero(self.is_kept)[::-1]
            self.drop(rows_from_bottom[: self.options.footer], "by --footer")
            self.drop(self.find_subtotals(is_empty), _TOTALS_REASON)
        elif self.layout.numeric_columns:
            # If the first column holds numbers, a word such as `Total` in it certainly marks a total, and is not data.
            labeled_totals: list[int] = []
            if 0 in self.layout.numeric_columns:
                labeled_totals = text_rows[cells_matching(first_cells, SUMMARY_LABEL_PATTERN)].tolist()
            self.drop_totals_and_footer(labeled_totals, is_empty)

    def _drop_empty_rows(self, is_empty: np.ndarray) -> None:
        """Drop the rows that `is_empty` marks. A row such as `,,` within the table stays, as missing data."""
        has_too_few_cells = self.grid.widths < self.layout.width
        self.drop(np.flatnonzero(is_empty & has_too_few_cells))

        # Below the last row with any content, all rows are dropped.
        has_content = ~is_empty
        self.drop_rows_after_last(has_content)

    def _find_rows_without_leading_digit(self) -> tuple[np.ndarray, ChunkedArray]:
        """Return the indices and the leading cells of the kept rows that do not begin with a digit.

        Only such a row can be a horizontal rule, a comment, a header or a labeled total.
        """
        leading_column = _find_leading_column(self.grid)
        first_characters = pc.utf8_slice_codeunits(leading_column, 0, 1)
        begins_with_digit = pc.ascii_is_decimal(first_characters).to_numpy(zero_copy_only=False)
        rows = np.flatnonzero(self.is_kept & ~begins_with_digit)
        return rows, _take_rows(leading_column, rows)

    def drop_rows_after_last(self, mask: np.ndarray) -> None:
        """Drop the rows below the last one in the mask. If the mask is empty, none is dropped."""
        trailing_count = int(np.argmax(mask[::-1]))
        self.drop(np.arange(len(mask) - trailing_count, len(mask)))

    def drop_comments(self, suspects: np.ndarray) -> None:
        """Drop the comments among the rows with the indices `suspects`, which do not begin with a digit.

        If the user has chosen the comment mark, all rows that begin with it are dropped. With the default marks, a row
        stays if it looks like data, as a row that begins with `#N/A` or with the label `#5` does.
        """
        first_column = self.grid.columns[0]
        any_mark = "|".join(map(re.escape, self.options.comment_marks))
        marked_rows = suspects[cells_matching(_take_rows(first_column, suspects), f"^(?:{any_mark})")]
        is_mark_chosen_by_user = self.options.comment is not None
        if is_mark_chosen_by_user:
            self.drop(marked_rows, "comments")
            return

        is_data = _find_data_among_comments(self.grid, marked_rows)
        self.drop(marked_rows[~is_data], "comments")

        # Tell the user about marked rows that were kept, except for spreadsheet errors such as `#N/A` and `#NUM!`.
        kept_cells = [first_column[int(row)].as_py() for row in marked_rows[is_data][:_MAX_LABELS]]
        are_all_spreadsheet_errors = all(cell.lower().startswith("#n") for cell in kept_cells)
        if not are_all_spreadsheet_errors:
            example_cell = kept_cells[0]
            mark = example_cell[0]
            self.layout.notes.append(f"rows that begin with {mark} and fit the table are data (--comment '{mark}')")

    def drop_repeated_headers(self, header: Row, suspects: np.ndarray, leading_cells: ChunkedArray) -> None:
        """Drop those of the rows `suspects` that repeat the header. `leading_cells` has the first cell of each."""
        leading_names = pa.array(header.cells[:_LEADING_COLUMNS])
        begins_like_header = pc.is_in(leading_cells, leading_names).to_numpy(zero_copy_only=False)
        candidates = suspects[begins_like_header][:_MAX_REPEATED_HEADERS]

        names = list(filter(None, header.cells))
        repeats = [row for row in candidates if list(filter(None, _get_cells(self.grid, row))) == names]
        self.drop(repeats, "the header again")

    def drop_totals_and_footer(self, labeled_totals: list[int], is_empty: np.ndarray) -> None:
        """Clean up the end of the table, when the user has not set `--footer`.

        Three kinds of rows are dropped: all-zero rows at the end, which are padding; totals; and remarks below the
        table. Short rows at the end are then completed with missing values.

        `labeled_totals` are the indices of rows that are already known to be totals, and `is_empty` marks the rows
        without any content.
        """
        grid = self.grid
        has_content = ~is_empty
        if len(grid.columns) > 1:
            trailing_zero_rows = _find_padding(grid, np.flatnonzero(self.is_kept & has_content))
            self.drop(trailing_zero_rows, "padding (--footer 0 keeps it)")

        # Find more totals: subtotals within the table, and totals among its last rows.
        subtotals = self.find_subtotals(is_empty)
        last_rows = np.flatnonzero(self.is_kept & has_content)[-_MAX_FOOTER_ROWS:]
        totals_at_end, footer = _find_totals_and_footer(grid, last_rows, is_empty)
        if self.should_drop_totals:
            self.drop(sorted({*totals_at_end, *labeled_totals, *subtotals}), _TOTALS_REASON)
        self.drop(footer, "below the table (--footer 0 keeps them)")

        # Drop the empty rows below the last kept row that has content.
        self.drop_rows_after_last(self.is_kept & has_content)

        # If the last rows all lack the same number of cells, these cells count as missing values and not as errors.
        _complete_short_rows(grid, np.flatnonzero(self.is_kept))

    @property
    def should_drop_totals(self) -> bool:
        """Whether totals are dropped: by default they are, unless `--footer 0` asks for every row."""
        if self.options.totals is None:
            return self.options.footer != 0
        return self.options.totals == "skip"

    def find_subtotals(self, is_empty: np.ndarray) -> list[int]:
        """Return the rows anywhere in the table that sum up others, if totals are to be dropped."""
        if not self.should_drop_totals or not self.layout.numeric_columns:
            return []
        return find_subtotal_rows(self.grid, self.is_kept & ~is_empty, self.options).tolist()


def _find_empty_rows(grid: CellGrid) -> np.ndarray:
    """Return a mask of the rows whose cells are all empty."""
    is_empty = np.ones(len(grid.widths), bool)
    for column in grid.columns:
        if is_empty.any():
            is_empty &= pc.binary_length(column).to_numpy() == 0
    return is_empty


def _find_leading_column(grid: CellGrid) -> ChunkedArray:
    """Return the column in which the rows begin: the first that is filled in the first row."""
    filled_columns = (column for column in grid.columns[:_LEADING_COLUMNS] if column[0].as_py())
    return next(filled_columns, grid.columns[0])


def _is_horizontal_rule(grid: CellGrid, row: int) -> bool:
    """Return whether each filled cell of a row is a horizontal rule, such as `---`."""
    return all(re.match(HORIZONTAL_RULE_PATTERN, cell) for cell in _get_cells(grid, row) if cell)


def _get_cells(grid: CellGrid, row: int) -> list[str]:
    return [column[int(row)].as_py() for column in grid.columns[:MAX_INSPECTED_COLUMNS]]


def _take_rows(column: ChunkedArray, rows: np.ndarray) -> ChunkedArray:
    """Select rows of a column by ascending indices. Arrow's own `take` would first copy the whole column."""
    mask = np.zeros(len(column), bool)
    mask[rows] = True
    return column.filter(pa.array(mask))


def _find_padding(grid: CellGrid, rows: np.ndarray) -> np.ndarray:
    """Among the row indices `rows`, return those of the rows of zeros that pad the end of the data.

    Rows of text may follow the padding. The first numeric column is taken as the time column.
    """
    no_padding = np.empty(0, rows.dtype)

    # Find the lowest row whose time cell begins with a digit. Any rows below it are text.
    time_column = grid.layout.numeric_columns[0]
    time_cells = _take_rows(grid.columns[time_column], rows[-_MAX_FOOTER_ROWS:])
    numeric_positions = np.flatnonzero(cells_matching(time_cells, r"^\d"))
    if not len(numeric_positions):
        return no_padding
    last_position = int(numeric_positions[-1])

    # As a cheap first test, that time cell must be zero, such as `0` or `0:00:00`.
    if not re.fullmatch("[0:.,]+", time_cells[last_position].as_py()):
        return no_padding

    # Count the rows of zeros from there upward.
    text_row_count = len(time_cells) - 1 - last_position
    rows_above_text = rows[: len(rows) - text_row_count]
    inspected_rows = rows_above_text[-_MAX_PADDING_ROWS:]
    columns = [_take_rows(column, inspected_rows).to_pylist() for column in grid.columns[:MAX_INSPECTED_COLUMNS]]
    cells_by_row = list(zip(*columns, strict=True))
    padding_count = count_zero_rows(cells_by_row, time_column)
    return inspected_rows[len(inspected_rows) - padding_count :]


def _complete_short_rows(grid: CellGrid, rows: np.ndarray) -> None:
    """Give the full width to two or more last rows that are equally short: their last values are missing.

    A single short row at the end keeps its width, since the file may have been cut off.
    """
    layout = grid.layout
    widths = grid.widths[rows]
    ends_with_short_rows = len(rows) > 2 and widths[-2] == widths[-1] < layout.width
    if not ends_with_short_rows:
        return
    if layout.delimiter == " " and widths[-1] != 1:  # spaces do not show which cells are missing
        return
    short_count = int(np.argmax(widths[::-1] != widths[-1]))
    grid.widths[rows[len(rows) - short_count :]] = layout.width


def _find_data_among_comments(grid: CellGrid, rows: np.ndarray) -> np.ndarray:
    """Mark which of the `rows`, which all begin with a comment mark, are data and not comments.

    A row is data if it begins with a missing value such as `#N/A`. If the first column is not numeric, it may also
    begin with a label such as `#5`, provided that it has the table's width and no text in the first numeric column.
    """
    layout = grid.layout
    first_cells = _take_rows(grid.columns[0], rows)
    is_missing_value = np.array([classify_cell(cell) == "missing" for cell in first_cells.to_pylist()], bool)
    if 0 in layout.numeric_columns:
        return is_missing_value

    has_label = cells_matching(first_cells, r"^.[\pL\pN]")  # a letter or digit follows the mark
    fits_table = grid.widths[rows] == layout.width
    if layout.numeric_columns:
        numeric_cells = _take_rows(grid.columns[layout.numeric_columns[0]], rows).to_pylist()
        fits_table &= np.array([classify_cell(cell) != "text" for cell in numeric_cells], bool)
    return is_missing_value | (has_label & fits_table)


def _find_totals_and_footer(grid: CellGrid, rows: np.ndarray, is_empty: np.ndarray) -> tuple[list[int], list[int]]:
    """Find the totals and the footer at the end of a table, by scanning from the bottom until a row of data is met.

    `rows` has the indices of the table's last rows, and `is_empty` marks the rows of the grid without content. The
    footer reaches from the highest remark to the end.

    Return the row indices of the totals, and those of the footer.
    """
    totals: list[int] = []
    footer: list[int] = []
    for row in reversed(rows[1:].tolist()):  # The first row is never dropped, so that some data remain.
        role = _classify_final_row(grid, row, is_last=row == rows[-1], follows_blank=bool(is_empty[row - 1]))
        if role == "data":
            break
        if role == "total":
            totals.append(row)
        elif role == "remark":
            footer = rows[rows >= row].tolist()
    return totals, footer


def _classify_final_row(
    grid: CellGrid, row: int, is_last: bool, follows_blank: bool
) -> Literal["total", "data", "remark", "unclear"]:
    """Decide what a row near the end of a table is. A cell of the kind "value" holds a number, a date or a time."""
    layout = grid.layout
    cells = _get_cells(grid, row)
    first_filled_column = next((column for column, cell in enumerate(cells) if cell), 0)
    has_total_label = _is_total_label(grid, row, first_filled_column, cells[first_filled_column])
    if has_total_label or (is_last and _is_sum_of_rows_above(grid, row)):
        return "total"

    # Clean numbers are data. The exception is a row of another width that begins with text, such as `Count: 12`.
    numeric_kinds = [classify_cell(cells[column]) for column in layout.numeric_columns]
    has_full_width = grid.widths[row] == layout.width
    begins_with_text = classify_cell(cells[first_filled_column]) == "text"
    has_clean_values = "value" in numeric_kinds and "text" not in numeric_kinds
    if has_clean_values and (has_full_width or not begins_with_text):
        return "data"

    # Text is a remark if it follows a blank line, has another width than the table, or stands alone in its row.
    stands_apart = follows_blank or not has_full_width
    if begins_with_text and (stands_apart or _is_lone_remark(cells, first_filled_column, layout)):
        return "remark"

    # A full row that has mostly values is data with a faulty cell, such as an overflow.
    begins_with_value = classify_cell(cells[0]) == "value"
    has_mostly_values = numeric_kinds.count("value") > len(numeric_kinds) / 2
    return "data" if has_full_width and begins_with_value and has_mostly_values else "unclear"


def _is_total_label(grid: CellGrid, row: int, column: int, cell: str) -> bool:
    """Return whether the cell at this row and column is a label such as `Sum`, and not a category of its column."""
    if not re.match(SUMMARY_LABEL_PATTERN, cell, re.IGNORECASE):
        return False
    return not _is_category(grid, column, row)


def _is_lone_remark(cells: list[str], column: int, layout: TableLayout) -> bool:
    """Return whether the text in `column` stands alone in its row, and is a remark rather than a label or a value."""
    if any(cells[column + 1 :]):
        return False
    may_be_faulty_number = layout.width <= 1 and cells[0][0].isdigit()
    return not may_be_faulty_number and (column in layout.numeric_columns or ":" in cells[column])


def _is_category(grid: CellGrid, column: int, row: int) -> bool:
    """Return whether a cell's label also stands in an earlier row of a text column, as a class `average` would."""
    if column in grid.layout.numeric_columns:
        return False
    cells = grid.columns[column]
    first_occurrence = pc.index(cells, cells[row]).as_py()
    return first_occurrence != row


def _is_sum_of_rows_above(grid: CellGrid, row: int) -> bool:
    """Return whether a row holds the sums of the numeric columns above it. Its empty cells are not tested."""
    cells = _get_cells(grid, row)
    if row < _MIN_SUMMED_ROWS:
        return False

    # The first cell of a total is a label, so it must be no number or date ("value"). It may be empty only in a table
    # of at most two columns.
    label = cells[0]
    may_omit_label = len(cells) <= 2
    if classify_cell(label) == "value" or not (label or may_omit_label):
        return False

    tested_indices = [index for index in grid.layout.numeric_columns if index > 0 and cells[index]]
    try:
        columns = [pc.cast(grid.columns[index][: row + 1], pa.float64()).to_numpy() for index in tested_indices]
    except pa.ArrowInvalid:
        return False

    # All tested columns must add up, and there must be at least two, to rule out chance. One column is enough if the
    # label stands in a numeric column, since that is evidence by itself.
    is_first_column_numeric = 0 in grid.layout.numeric_columns
    min_tested_columns = 1 if is_first_column_numeric else 2
    return len(columns) >= min_tested_columns and all(map(_ends_with_its_sum, columns))


def _ends_with_its_sum(values: np.ndarray) -> bool:
    """Return whether the last value is the sum of the others, and is not 0."""
    if not np.isfinite(values).all() or values[-1] == 0:
        return False
    return bool(np.isclose(values[:-1].sum(), values[-1], rtol=_SUM_TOLERANCE, atol=0))
