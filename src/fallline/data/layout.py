"""Find the table in the first lines of a file: its delimiter, its header, and its first row of data."""

from __future__ import annotations

import csv
import dataclasses
import functools
import itertools
import re
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

from .cells import HORIZONTAL_RULE_PATTERN, MAX_INSPECTED_COLUMNS, CellKind, classify_cell, is_unit
from .limits import MAX_TABLE_BYTES
from .options import DELIMITERS, TableOptions
from .reading import format_count

__all__ = ["Row", "TableLayout", "find_layout", "sniff_layout", "split_into_rows"]

_NO_DELIMITER = DELIMITERS["none"]

# These limits bound the time that the search takes.
_MAX_QUOTED_LINES = 50  # that one quoted cell may span
_MAX_COMPARED_ROWS = 50  # of data, with which a row of numbers is compared to see whether it is a header
_MAX_NUMERIC_HEADER_ROW = 30  # within a run of data, above which such a header is looked for

_NAME_WITH_UNIT = r"[^\s(\[]+(?:\s*[(\[][^)\]]*[)\]])?"  # `time (s)` is one name, although it has a space
_PLAIN_NAME = r"[^\W\d](?:[\w./-]*\w)?(?:\s*[(\[][^)\]]*[)\]])?"
_FUNCTION_WORDS = {"and", "at", "by", "for", "from", "in", "is", "my", "of", "on", "the", "to", "vs", "with"}
_CONCLUSIVE_SCORE_FRACTION = 0.9  # of the highest possible score, from which a layout fits nearly all lines
_MIN_COMMA_SCORE_FRACTION = 0.25  # of the best score, from which commas are preferred to a single unnamed column
_MIN_TABLE_ROWS = 3  # with numbers; fewer are too few to tell a table from a list of settings
_BOUND_OR_ESTIMATE = re.compile(r"(?:[<>~≈]|ca\.) ?\d")  # as in `<0.5` or `ca. 3`


class Row(NamedTuple):
    """The cells of a row, with the number of its first line, and its raw text if it comes from a text file."""

    line: int
    cells: list[str]
    text: str = ""


@dataclasses.dataclass
class TableLayout:
    """Where a table is in its file, and what form its rows have.

    A typical row is one of the first rows that has `width` cells, and values but no text in the numeric columns.
    `fit_score` and `mean_text_length` describe these rows, so that the layouts for different delimiters can be
    compared.
    """

    delimiter: str
    width: int  # the number of cells in a row
    numeric_columns: list[int]  # the indices of the columns with numbers or dates, among the first hundred
    first_data_line: int  # the line of the first row of data
    header: Row | None = None
    units: Row | None = None
    header_in_comment: bool = False
    short_header: Row | None = None  # names right above the data, but too few of them
    fit_score: float = 0.0  # the sum of the typical rows' positions, so that later rows count more
    mean_text_length: float = 0.0  # the mean number of characters in a typical row that are not part of a value
    notes: list[str] = dataclasses.field(default_factory=list)
    long_header: Row | None = None  # too many names right above the data, which cannot be matched to the columns


def split_into_rows(lines: Sequence[str], delimiter: str) -> list[Row]:
    """Split lines into rows of cells. A quoted cell may span lines; a quote that is not closed is a plain character."""
    texts = [_collapse_spaces(line) for line in lines] if delimiter == " " else lines
    rows: list[Row] = []
    index = 0
    while index < len(lines):
        # A row with quotes may go on over several lines.
        if '"' in texts[index]:
            cells, line_count = _split_quoted_row(texts[index : index + _MAX_QUOTED_LINES], delimiter)
        else:
            cells = texts[index].split(delimiter)
            line_count = 1
        rows.append(Row(line=index + 1, cells=[cell.strip() for cell in cells], text=lines[index]))
        index += line_count
    return rows


def _collapse_spaces(line: str) -> str:
    """Leave single spaces between the cells of a line, and remove a comment that follows a number."""
    without_comment = re.sub(r"(?<=\d)\s+#\s.*", "", line)
    return re.sub(r"[ \t]+", " ", without_comment).strip()


def _split_quoted_row(lines: Sequence[str], delimiter: str) -> tuple[list[str], int]:
    """Split the row that begins in the first line, and has quotes. Return its cells and the number of its lines."""
    terminated_lines = (f"{line}\n" for line in lines)
    reader = csv.reader(terminated_lines, delimiter=delimiter, skipinitialspace=delimiter != " ", strict=True)
    previous_limit = csv.field_size_limit(MAX_TABLE_BYTES)  # the module's default is 128 kB
    try:
        cells = next(reader)
        return cells, reader.line_num
    except csv.Error:
        return [cell.strip().strip('"') for cell in lines[0].split(delimiter)], 1
    finally:
        csv.field_size_limit(previous_limit)


def sniff_layout(lines: Sequence[str], options: TableOptions) -> TableLayout:
    """Find the layout of a text file from its first lines, by trying each delimiter unless one is declared.

    A delimiter can be declared in the options, or by a first line such as `sep=;`.
    """
    declaration = re.fullmatch(r'"?sep=([\t;,| ])"?', lines[0], re.IGNORECASE)  # This is Excel's convention.
    declared_delimiter = options.delimiter_mark or (declaration and declaration[1])
    if declared_delimiter:
        return find_layout(split_into_rows(lines, declared_delimiter), declared_delimiter, options)

    # The delimiter " " stands for any run of spaces and tabs.
    sample = "\n".join(lines)
    candidates = [mark for mark in "\t;| ," if mark in sample or (mark == " " and "\t" in sample)]

    # Line k adds k to a layout's `fit_score` if it fits that layout. So n lines give at most about n² / 2.
    max_fit_score = len(lines) ** 2 / 2

    layouts: dict[str, TableLayout] = {}
    for delimiter in (*candidates, _NO_DELIMITER):
        layout = find_layout(split_into_rows(lines, delimiter), delimiter, options)
        layouts[delimiter] = layout

        # A clean table of numbers with a header is accepted at once, without trying further delimiters.
        fits_nearly_all_lines = layout.fit_score >= _CONCLUSIVE_SCORE_FRACTION * max_fit_score
        has_no_text_in_data = layout.mean_text_length == 0
        if fits_nearly_all_lines and has_no_text_in_data and layout.width > 1 and _has_fitting_header(layout):
            return layout
    return _choose_layout(layouts)


def _choose_layout(layouts: dict[str, TableLayout]) -> TableLayout:
    """Choose among the layouts that different delimiters give for one file.

    A layout's `fit_score` grows with the number of rows that fit it. The contenders have at least half the best score.
    A wrong delimiter leaves cells such as `1;2` that count as text, so the contender with the least text wins.
    `_NO_DELIMITER` stands for reading each line as a single cell.
    """
    best_score = max(layout.fit_score for layout in layouts.values())
    if not best_score:  # The file has no numbers or dates at all.
        # Take the first delimiter other than the space, which would split any text into words.
        return next(layout for delimiter, layout in layouts.items() if delimiter != " ")

    contenders = [
        delimiter
        for delimiter, layout in layouts.items()
        if layout.fit_score >= best_score / 2 and (layout.width > 1 or delimiter == _NO_DELIMITER)
    ]
    with_header = {delimiter for delimiter in contenders if _has_fitting_header(layouts[delimiter])}

    # If splitting at spaces leaves text cells, the spaces may merely separate words. The space then wins only if it
    # gives a header and no other delimiter does. Otherwise it drops out.
    rivals_of_space = set(contenders) - {" ", _NO_DELIMITER}
    may_spaces_separate_words = " " in contenders and layouts[" "].mean_text_length > 0
    if may_spaces_separate_words and rivals_of_space:
        if " " in with_header and with_header.isdisjoint(rivals_of_space):
            return layouts[" "]
        contenders.remove(" ")

    def rank(delimiter: str) -> tuple[int, bool]:
        """Order the layouts by their text per row, in whole characters. In a tie, those with a header come first."""
        return round(layouts[delimiter].mean_text_length), delimiter not in with_header

    winner = min(contenders or layouts, key=rank)  # Without contenders, all delimiters compete.

    # A line such as `1,2` is either one number with a decimal comma, or two cells. Without a header that shows a single
    # column, prefer two cells.
    is_unnamed_single_column = winner == _NO_DELIMITER and winner not in with_header
    is_comma_plausible = "," in layouts and layouts[","].fit_score >= _MIN_COMMA_SCORE_FRACTION * best_score
    return layouts[","] if is_unnamed_single_column and is_comma_plausible else layouts[winner]


def _has_fitting_header(layout: TableLayout) -> bool:
    """Return whether a layout has a header outside a comment, whose names do not hint at another delimiter."""
    if layout.header is None or layout.header_in_comment:
        return False
    if layout.delimiter in (" ", _NO_DELIMITER):
        return not re.search("[,;]", "".join(layout.header.cells))
    return True


def _look_like_axis(cells: Sequence[str]) -> bool:
    """Return whether cells are dates, years in order, or at least four evenly spaced integers."""
    if not all(re.fullmatch(r"[0-9]{1,9}", cell) for cell in cells):
        return all(re.match(r"\d+[-/]\d|[A-Za-z]{3}.*\d", cell) for cell in cells)

    numbers = [int(cell) for cell in cells]
    steps = {after - before for before, after in itertools.pairwise(numbers)}
    is_monotonic = min(steps) > 0 or max(steps) < 0
    are_years = all(1800 < number < 2200 for number in numbers)
    are_evenly_spaced = len(steps) == 1 and len(numbers) >= 4
    return is_monotonic and (are_years or are_evenly_spaced)


def _are_plain_names(cells: Sequence[str]) -> bool:
    """Return whether each cell is one word, perhaps with a unit, and none is a word that only a sentence has."""
    return all(re.fullmatch(_PLAIN_NAME, cell) and cell.lower() not in _FUNCTION_WORDS for cell in cells)


def _look_like_prose(cells: Sequence[str]) -> bool:
    """Return whether cells are the words of a sentence, or of a setting such as `Date: today`."""
    words = " ".join(cells).split()
    if any(word.lower() in _FUNCTION_WORDS or word.endswith((":", "=")) for word in words):
        return True
    return _is_sentence_case(words) and all(word.rstrip(".").isalnum() for word in words)


def _is_sentence_case(words: Sequence[str]) -> bool:
    return bool(words) and words[0][1:].islower() and words[0].istitle() and any(map(str.islower, words))


def _split_list_of_names(text: str) -> list[str]:
    """Split a line into the names that it lists, whatever separates them. A title or a sentence gives none."""
    names = [name.strip(' "') for name in re.split(r"[,;|\t]|\s{2,}", text.strip())]
    if len(names) == 1:
        names = re.findall(_NAME_WITH_UNIT, text.replace('"', ""))
        if _is_sentence_case(names):
            return []
    return names if _are_plain_names(names) else []


def _are_row_numbers(cells: list[str]) -> bool:
    """Return whether the cells of a column are 0, 1, 2, … or 1, 2, 3, …"""
    return any(cells == consecutive_integer_labels(len(cells), start) for start in (0, 1))


def consecutive_integer_labels(count: int, start: int = 0) -> list[str]:
    """Return `count` consecutive integers as text. With these, pandas labels rows and columns that have no names."""
    return [str(number) for number in range(start, start + count)]


def default_column_names(count: int) -> list[str]:
    """Return the names of columns without a header: `x`, `y`, `column3`, …"""
    return ["x", "y", *(f"column{number}" for number in range(3, count + 1))][:count]


def find_layout(rows: Sequence[Row], delimiter: str, options: TableOptions) -> TableLayout:
    """Find the layout of a table from the first rows of its file. The delimiter of a workbook is empty."""
    return _LayoutSample(rows, delimiter, options).find_layout()


class _LayoutSample:
    """The first rows of a file, and the form that most of them have. The methods refer to a row by its index."""

    def __init__(self, rows: Sequence[Row], delimiter: str, options: TableOptions):
        """Classify the cells, and let the rows vote on the table's width and on which of its columns are numeric.

        `kinds[i][column]` is "missing", "value" (a number, date or time) or "text". Two lists of row indices are kept:
        `candidates` may be data, and `typical_rows` are certainly data.
        """
        self.rows = rows
        self.delimiter = delimiter
        self.options = options
        self.comment_marks = options.comment_marks
        missing_marks = options.missing_marks
        self.kinds: list[list[CellKind]] = [
            [classify_cell(cell, missing_marks) for cell in row.cells[:MAX_INSPECTED_COLUMNS]] for row in rows
        ]

        # `--skip` and `--header` both give a line number. The data begin below that line, and `--skip` takes
        # precedence.
        last_skipped_line = (options.header or 0) if options.skip is None else options.skip
        self.candidates = [i for i, row in enumerate(rows) if row.line > last_skipped_line and not self.is_blank(i)]

        # The rows with values vote on the width, except for comments and leading settings such as `Gain,100`.
        rows_with_values = [i for i in self.candidates if "value" in self.kinds[i] and not self.is_certain_comment(i)]
        width_voters = self.drop_leading_settings(rows_with_values)
        self.width = self.vote_on_width(width_voters or self.candidates)

        # The voters of the winning width decide which columns are numeric.
        column_type_voters = [i for i in width_voters if self.has_full_width(i)]
        self.numeric_columns = self.vote_on_numeric_columns(column_type_voters)

        # Such a row is certainly data if its numeric columns hold some values and no text.
        self.typical_rows = [i for i in column_type_voters if self.count_values(i) and not self.count_texts(i)]

    # ---- the form of the table ---------------------------------------------------------------------------

    def drop_leading_settings(self, value_rows: list[int]) -> list[int]:
        """Return `value_rows` without any leading list of settings, such as `Gain,100`.

        `value_rows` has the indices of the rows that contain numbers. A row without numbers, such as the header,
        divides the settings from the table.
        """
        if len(value_rows) <= _MIN_TABLE_ROWS:
            return value_rows

        # Take the last divider in the file that still has `_MIN_TABLE_ROWS` rows with numbers below it. `candidates`
        # are the rows that may be data, and `kinds[i]` has the kind of each cell of row i.
        latest_table_start = value_rows[-_MIN_TABLE_ROWS]
        rows_without_numbers = [i for i in self.candidates if "value" not in self.kinds[i]]
        possible_dividers = [i for i in rows_without_numbers if i < latest_table_start]
        if not possible_dividers:
            return value_rows
        divider = max(possible_dividers)
        rows_above = [i for i in value_rows if i < divider]
        rows_below = [i for i in value_rows if i > divider]
        if not rows_above:
            return value_rows

        def fraction_with_text(indices: list[int]) -> float:
            """Return the fraction of these rows that have a cell of text."""
            return sum("text" in self.kinds[i] for i in indices) / len(indices)

        # Most settings have a name in text, whereas less than a tenth of a table's rows contain text.
        are_settings = fraction_with_text(rows_above) > 0.5 and fraction_with_text(rows_below) < 0.1
        return rows_below if are_settings else value_rows

    def weigh_vote(self, index: int) -> int:
        """Weigh a row's vote. Later rows count more than a preamble, and rows of values more than a setting."""
        position = index + 1
        if self.kinds[index].count("value") <= 1:
            return position
        return 2 * position if "text" in self.kinds[index] else 4 * position

    def vote_on_width(self, voters: list[int]) -> int:
        """Return the number of cells that has the greatest weight among these rows."""
        votes = Counter[int]()
        for index in voters:
            votes[len(self.rows[index].cells)] += self.weigh_vote(index)
        return max(votes, key=lambda width: votes[width], default=1)

    def vote_on_numeric_columns(self, voters: list[int]) -> list[int]:
        """Return the columns in which the values of these rows outweigh their text."""
        votes = Counter[int]()
        for index in voters:
            weight = self.weigh_vote(index)
            for column, cell_kind in enumerate(self.kinds[index]):
                if column == 0 and self.is_comment(index):  # a cell such as `#5` may be a label or a comment
                    continue
                if cell_kind == "value":
                    votes[column] += weight
                elif cell_kind == "text":
                    votes[column] -= weight
        return sorted(column for column, vote in votes.items() if vote > 0)

    @functools.cached_property
    def filled_width(self) -> int:
        """The number of columns up to the last one that has anything in a typical row."""
        for column in reversed(range(self.width)):
            if any(self.rows[i].cells[column] for i in self.typical_rows):
                return column + 1
        return 0

    # ---- what a single row is ----------------------------------------------------------------------------

    def count_values(self, index: int) -> int:
        """Count the numbers and dates that a row has in the numeric columns."""
        return self.list_numeric_kinds(index).count("value")

    def count_texts(self, index: int) -> int:
        """Count the cells with text that a row has in the numeric columns."""
        return self.list_numeric_kinds(index).count("text")

    def list_numeric_kinds(self, index: int) -> list[CellKind]:
        kinds = self.kinds[index]
        return [kinds[column] for column in self.numeric_columns if column < len(kinds)]

    def has_full_width(self, index: int) -> bool:
        return len(self.rows[index].cells) == self.width

    def is_blank(self, index: int) -> bool:
        """Return whether a row has only empty cells and horizontal rules."""
        return all(not cell or re.match(HORIZONTAL_RULE_PATTERN, cell) for cell in self.rows[index].cells)

    def find_comment_mark(self, index: int) -> str | None:
        """Return the comment mark with which a row begins. One inside quotes, or that of `#N/A`, does not count."""
        row = self.rows[index]
        first_cell = row.cells[0] if row.cells else ""
        mark = next((mark for mark in self.comment_marks if first_cell.startswith(mark)), None)
        if mark is None or self.kinds[index][0] == "missing" or row.text.startswith('"'):
            return None
        return mark

    def is_comment(self, index: int) -> bool:
        return self.find_comment_mark(index) is not None

    def is_certain_comment(self, index: int) -> bool:
        """Return whether a row begins with a comment mark that cannot be part of a label such as `#5`."""
        mark = self.find_comment_mark(index)
        if mark is None:
            return False
        next_character = self.rows[index].cells[0].removeprefix(mark)[:1]
        return self.options.comment is not None or not next_character.isalnum()

    def is_data(self, index: int) -> bool:
        """Return whether a row can be data, possibly with faulty or absent cells."""
        if self.is_comment(index) and index not in self.typical_rows:
            return False
        has_values = self.count_values(index) > 0
        has_text = self.count_texts(index) > 0
        if self.has_full_width(index):
            return has_values or not has_text
        # Between spaces, the cells of a shorter or longer row cannot be assigned to columns.
        return has_values and not has_text and self.delimiter != " "

    def is_data_without_values(self, index: int) -> bool:
        """Return whether a row that contains no number or date is nevertheless a row of data.

        There are two such cases:
        - All cells are bounds or estimates, such as `<0.5`.
        - The row has the labels of other rows of data, as `control, n.d.` has above `control, 1.5`.
        """
        cells = self.rows[index].cells
        if all(_BOUND_OR_ESTIMATE.match(cell) for cell in cells):
            return True

        inspected_columns = range(min(self.width, MAX_INSPECTED_COLUMNS))
        label_columns = [column for column in inspected_columns if column not in self.numeric_columns]
        if not self.has_full_width(index) or not any(cells[column] for column in label_columns):
            return False

        def label_occurs_in_data(column: int) -> bool:
            """Return whether a row that is certainly data has the same label in this column."""
            return any(self.rows[i].cells[column] == cells[column] for i in self.typical_rows)

        return all(label_occurs_in_data(column) for column in label_columns)

    def is_units(self, index: int) -> bool:
        """Return whether a row has no values in the numeric columns, and most of its filled cells are units."""
        cells = self.rows[index].cells
        mark = self.find_comment_mark(index)
        if mark and index > 0 and self.is_comment(index - 1) and self.has_full_width(index - 1):
            cells = [cells[0].removeprefix(mark).strip() or cells[0], *cells[1:]]
        cells_with_kinds = zip(cells, self.kinds[index], strict=False)
        filled_cells = [cell for cell, cell_kind in cells_with_kinds if cell_kind != "missing"]
        return not self.count_values(index) and 2 * sum(map(is_unit, filled_cells)) > len(filled_cells)

    def is_header(self, index: int) -> bool:
        """Return whether a row has no values in the numeric columns, and names for more than half as many."""
        names = self.read_names(index)
        if names is None or self.count_values(index):
            return False
        return 2 * sum(map(bool, names)) > len(self.numeric_columns)

    def explain_numeric_header(self, index: int) -> str | None:
        """Give the reason why a row of numbers is a header, or return None if the row looks like the data below it."""
        cells = self.rows[index].cells
        rows_below = [self.rows[i].cells for i in self.typical_rows if i > index][:_MAX_COMPARED_ROWS]
        if not self.has_full_width(index) or not rows_below or len(cells) < 2:
            return None

        # A row 0, 1, 2, … is a header from pandas, unless the rows are numbered too.
        first_column = [row[0] for row in rows_below]
        rows_are_numbered = _are_row_numbers(first_column)
        if cells == consecutive_integer_labels(len(cells)) and len(cells) > 2 and not rows_are_numbered:
            return "the column numbers that pandas writes"

        # Any other header has a name in every cell but the first.
        if "missing" in self.kinds[index][1:]:
            return None
        rows_are_labeled = all(first_column) and (rows_are_numbered or 0 not in self.numeric_columns)
        if rows_are_labeled and not cells[0]:
            return "it is empty above the row labels"
        if self._is_header_with_axis(index, rows_below):
            return "it has years, dates or evenly spaced numbers"
        return None

    def _is_header_with_axis(self, index: int, rows_below: list[list[str]]) -> bool:
        """Return whether a row has names and then an axis, as in `country, 2020, 2021`, while no row below has one."""
        axis_start = self.numeric_columns[0]
        begins_with_names = set(self.kinds[index][:axis_start]) == {"text"}
        axis_cells = self.rows[index].cells[axis_start:]
        if not (begins_with_names and len(axis_cells) > 1 and _look_like_axis(axis_cells)):
            return False
        return not any(_look_like_axis(row[axis_start:]) for row in rows_below)

    # ---- the names in a row ------------------------------------------------------------------------------

    def read_names(self, index: int) -> list[str] | None:
        """Split a row into names for the table's columns. Return None if it cannot be their header."""
        row = self.rows[index]
        is_comment = self.is_comment(index)

        # A row can be split into names in several ways. Prefer those that give one name for each column.
        name_lists = self.list_possible_splits(index)
        exact_name_lists = [names for names in name_lists if len(names) == self.width]
        other_name_lists = [names for names in name_lists if len(names) != self.width]

        # There must be a name for every column up to the last one that holds data. More names than columns suggest a
        # sentence. They are accepted only if the delimiter is no space, and a comment only if it lists plain names.
        min_name_count = self.filled_width
        has_real_delimiter = self.delimiter not in (" ", _NO_DELIMITER)
        is_plain_list = len(row.cells) > self.width and _are_plain_names(name_lists[0])
        allows_surplus_names = has_real_delimiter and (is_plain_list or not is_comment)

        for raw_names in (*exact_name_lists, *other_name_lists):
            # R and pandas may omit the name above the row labels. An empty name is then put in front.
            names = raw_names if is_comment else self._add_name_of_row_labels(raw_names, row)
            if len(names) < min_name_count or (len(names) > self.width and not allows_surplus_names):
                continue

            # A header differs from data by having text above a numeric column, unless the user has declared it.
            is_declared_header = self.options.header == row.line
            names_of_numeric_columns = [names[column] for column in self.numeric_columns if column < len(names)]
            if is_declared_header or any(classify_cell(name) == "text" for name in names_of_numeric_columns):
                return names
        return None

    def _add_name_of_row_labels(self, names: list[str], row: Row) -> list[str]:
        """Put an empty name in front if a header has no name above the row labels, as R and pandas may write it."""
        is_one_name_short = len(names) > 0 and len(names) == self.width - 1
        has_data_in_last_column = self.filled_width == self.width
        if is_one_name_short and has_data_in_last_column and self.omits_name_of_row_labels(row):
            return ["", *names]
        return names

    def list_possible_splits(self, index: int) -> list[list[str]]:
        """List the ways to split a row into column names."""
        row = self.rows[index]
        text = row.text.strip()
        is_text_file = bool(self.delimiter)  # A workbook has no delimiter.
        is_comment_line = is_text_file and self.is_comment(index)

        # A header in a comment, such as `# x, y`, may use another delimiter than the data.
        if is_comment_line and not self.comment_mark_is_part_of_name(index):
            uncommented = text.lstrip("".join(self.comment_marks)).strip(" ")
            delimiters = (self.delimiter, "\t", ",", ";", " ")
            splits = [split_into_rows([uncommented], delimiter)[0].cells for delimiter in delimiters]
            return splits + self._split_names_with_spaces(uncommented)

        if is_comment_line or self.delimiter == " ":
            return [row.cells, *self._split_names_with_spaces(text)]
        return [row.cells]

    def _split_names_with_spaces(self, text: str) -> list[list[str]]:
        """List the ways to split a header at spaces, given that a name may itself contain a space."""
        without_label = re.sub(r"^\w+:\s", "", text).strip()  # NIST's files begin the header with "Data:".
        splits = []
        for line in (text, without_label):
            splits.append(re.findall(_NAME_WITH_UNIT, line))  # This keeps `time (s)` together.
            splits.append(
                re.split(r"\s{2,}|\t", line)
            )  # This splits only at wide gaps, and keeps `flow rate` together.
        return splits

    def comment_mark_is_part_of_name(self, index: int) -> bool:
        """Return whether a row begins with a name such as `% conv` or `# of items`, and no comment has that mark."""
        if self.options.comment is not None or self.delimiter == " " or not self.has_full_width(index):
            return False
        first_cell = self.rows[index].cells[0]
        if not re.match(r"%(?!%)|# ?of ", first_cell):
            return False
        comments = (
            row for i, row in enumerate(self.rows) if i != index and self.is_comment(i) and not self.is_units(i)
        )
        return not any(comment.cells[0][0] == first_cell[0] for comment in comments)

    def omits_name_of_row_labels(self, header: Row) -> bool:
        """Return whether a header with one name too few lacks that of the row labels, as with R and pandas."""
        data = [self.rows[i] for i in self.typical_rows]
        if all(row.text.startswith('"') for row in (header, *data)):  # R quotes names and labels
            return True

        first_column = [row.cells[0] for row in data]
        are_distinct_texts = 0 not in self.numeric_columns and len(set(first_column)) == len(first_column)
        if not (_are_row_numbers(first_column) or are_distinct_texts):
            return False
        if self.delimiter == " ":
            return header.text.startswith("  ")  # pandas indents the header that it prints
        return "\t" in header.text

    # ---- where the data begin ----------------------------------------------------------------------------

    def find_first_data_row(self) -> int:
        """Return the index of the table's first row of data."""
        # All lists hold row indices. Start from the rows that may be data, and leave out the comments. A row that is
        # certainly data stays, even if it looks like a comment.
        certain_data_rows = set(self.typical_rows)
        uncommented = [i for i in self.candidates if i in certain_data_rows or not self.is_comment(i)]

        # Group consecutive rows that look like data into runs, and choose the run with which the table begins.
        runs = [list(run) for looks_like_data, run in itertools.groupby(uncommented, self.is_data) if looks_like_data]
        opening_run = self.choose_first_run(runs)
        rows_above = [i for i in uncommented if i < opening_run[0]]

        # The table may begin one row earlier, with a row that has no numbers, if the header is right above that row.
        if len(rows_above) >= 2:
            possible_header, row_between = rows_above[-2:]
            if self.is_header(possible_header) and self.is_data_without_values(row_between):
                return row_between

        # Otherwise the table begins within the run, whose top rows may still be something other than data.
        if rows_above:
            follows_header = self.is_header(rows_above[-1])
        else:
            follows_header = any(self._is_written_as_row(i) for i in self.candidates if i < opening_run[0])
        return self._find_start_within_run(opening_run, follows_header)

    def _find_start_within_run(self, run: list[int], follows_header: bool) -> int:
        """Return the row at which a table begins, given the indices of a run of rows that look like data."""

        def is_header_of_numbers(index: int) -> bool:
            """Return whether a row consists of numbers that name the columns, such as years."""
            return self.explain_numeric_header(index) is not None

        # Right below a header, a row may have text in numeric columns. It is skipped if it has more text than numbers.
        top_row = run[0]
        text_count = self.count_texts(top_row)
        if follows_header and text_count > 0 and not is_header_of_numbers(top_row):
            is_mostly_text = text_count > self.count_values(top_row)
            return run[1] if is_mostly_text else top_row

        # A header of numbers below a blank line or a comment starts the table, even in the middle of the run.
        for previous, index in itertools.pairwise(run[:_MAX_NUMERIC_HEADER_ROW]):
            follows_skipped_row = index > previous + 1
            if follows_skipped_row and is_header_of_numbers(index):
                return index

        # Otherwise the table starts at the first row without text in the numeric columns.
        return next(i for i in run if not self.count_texts(i))

    def choose_first_run(self, runs: list[list[int]]) -> list[int]:
        """Choose among `runs`, lists of the indices of consecutive rows of data, the one with which the table begins.

        The main run certainly belongs to the table. The table extends upward from there, until a blank line and a
        header separate it from what looks like a list of settings.
        """
        # The main run has the most rows that are certainly data. `weigh_vote` gives later rows and purely numeric rows
        # more weight.
        certain_data = set(self.typical_rows)
        scores = [sum(self.weigh_vote(i) for i in run if i in certain_data) for run in runs]
        main_position = scores.index(max(scores))

        # If the table's first column holds text, settings such as `Gain,100` look just like its rows.
        is_first_column_text = 0 not in self.numeric_columns

        # Walk upward from the main run. Each run that is not cut off, and has certain data, becomes the new first run.
        first_run = runs[main_position]
        for position in reversed(range(main_position)):
            run = runs[position]
            gap = range(run[-1] + 1, runs[position + 1][0])
            has_blank_and_header_below = any(self.is_blank(i) for i in gap) and any(self.is_header(i) for i in gap)

            certain_row_count = len(certain_data.intersection(run))
            may_be_settings = certain_row_count < _MIN_TABLE_ROWS or is_first_column_text
            if has_blank_and_header_below and may_be_settings:
                break
            if certain_row_count:
                first_run = run
        return first_run

    def find_layout(self) -> TableLayout:
        """Locate the first row of data, the header and the units. `--skip` and `--header` override the guesses."""
        options = self.options
        layout = self.start_layout()
        if not self.candidates:  # All rows are blank or skipped.
            return layout
        if options.skip is None and options.header is None:
            self._guess_header_and_data(layout)
            return layout

        data_index = self._locate_data_from_options(layout)
        layout.first_data_line = self.rows[data_index].line
        if options.header is None:
            self.find_header(layout, data_index)
        else:
            layout.header = self.read_declared_header(data_index)
        return layout

    def _locate_data_from_options(self, layout: TableLayout) -> int:
        """Return the index of the first row of data, when the user has given `--skip` or `--header`.

        A row of units below the header, such as `s, m/s`, is passed over and stored in `layout.units`.
        """
        # The candidates are the nonblank rows below the skipped lines or below the user's header.
        remaining_indices = self.candidates
        first_remaining_index = remaining_indices[0]

        # `--skip` says exactly where the data begin. And if no row is certainly data, there is nothing to search for.
        has_recognizable_data = bool(self.typical_rows)
        if self.options.skip is not None or not has_recognizable_data:
            return first_remaining_index
        if self.options.header == 0:  # `--header 0` says that there is no header, but not where the data begin.
            return self.find_first_data_row()

        # The user has named the header's line, so the data follow it, perhaps after a row of units.
        if not self.is_units(first_remaining_index):
            return first_remaining_index

        layout.units = self.rows[first_remaining_index]
        return remaining_indices[1] if len(remaining_indices) > 1 else first_remaining_index

    def _guess_header_and_data(self, layout: TableLayout) -> None:
        """Set the layout's header and first line of data, when the user has given neither.

        The header usually stands above the first row that looks like data. That row is itself the header if it is a
        header of numbers, such as years, or if no row of the table is certainly data.
        """
        first_index = self.find_first_data_row() if self.typical_rows else self.candidates[0]
        first_row = self.rows[first_index]
        reason = self.explain_numeric_header(first_index)
        if reason:
            layout.notes.append(f"line {first_row.line} is the header: {reason} (--header 0 if it is data)")

        if reason or not self.typical_rows:
            layout.header = first_row
            layout.first_data_line = first_row.line + 1
        else:
            layout.first_data_line = first_row.line
            self.find_header(layout, first_index)

    def start_layout(self) -> TableLayout:
        """Return a provisional layout that has the table's columns, and two scores by which delimiters are compared."""
        data_indices = self.typical_rows  # the rows that are certainly data under this delimiter

        # Each row adds its position, counted from 1, so that the later rows of the table count more than a preamble.
        fit_score = sum(index + 1 for index in data_indices)

        # A wrong delimiter leaves cells such as `1;2`, which count as text. Each text cell adds its length plus 1.
        text_length = 0
        for index in data_indices:
            cells_with_kinds = zip(self.rows[index].cells, self.kinds[index], strict=False)
            text_length += sum(len(cell) + 1 for cell, cell_kind in cells_with_kinds if cell_kind == "text")

        # The first line of data is not known yet. As a placeholder, use a line beyond the sample, which means "no
        # data".
        line_after_sample = self.rows[-1].line + 1
        return TableLayout(
            delimiter=self.delimiter,
            width=self.width,
            numeric_columns=self.numeric_columns,
            first_data_line=line_after_sample,
            fit_score=fit_score,
            mean_text_length=text_length / max(len(data_indices), 1),
        )

    # ---- the header --------------------------------------------------------------------------------------

    def read_declared_header(self, first_data_row: int) -> Row | None:
        """Return the row in the line that `--header` names, if it is above the data."""
        for index, row in enumerate(self.rows[:first_data_row]):
            if row.line == self.options.header:
                return row._replace(cells=self.read_names(index) or row.cells)
        return None

    def find_header(self, layout: TableLayout, first_data_row: int) -> None:
        """Set the layout's header to the nearest names above the data, and its units to a row of units below the names.

        Comments are searched only if no other line has names.
        """
        rows_above = [i for i in reversed(range(first_data_row)) if not self.is_blank(i)]  # The nearest row is first.
        uncommented = [i for i in rows_above if not self.is_comment(i)]
        without_remarks = self._drop_remarks(rows_above)

        # A title that a spreadsheet has padded with empty cells is no rival for a comment with all names.
        if any(self.is_comment(i) and self._is_written_as_row(i) for i in rows_above):
            uncommented = [i for i in uncommented if any(self.rows[i].cells[1:])]

        for searched_rows in (uncommented, without_remarks):
            header = self._find_nearest_names(self._split_off_units(layout, searched_rows))
            if header is None:
                continue
            index, names = header
            self.set_header(layout, index, names, first_data_row)
            if layout.header_in_comment and without_remarks != rows_above:
                line = self.rows[index].line
                layout.notes.append(f"the comment in line {line} is the header (--header LINE or 0 if it is not)")
            return
        self.note_missing_header(layout, rows_above, first_data_row)

    def _drop_remarks(self, rows_upward: list[int]) -> list[int]:
        """Leave out the comments that stand between the data and a comment that looks more like a header.

        `rows_upward` has the indices of the rows above the data, the nearest first.
        """
        comments = list(itertools.takewhile(self.is_comment, rows_upward))
        if len(comments) < 2:
            return rows_upward
        is_written_as_row = [self._is_written_as_row(index) for index in comments]
        nearest_names = self.read_names(comments[0])

        if any(is_written_as_row):
            position = is_written_as_row.index(True)
        elif nearest_names and (self._are_delimited_words(comments[0]) or not _look_like_prose(nearest_names)):
            position = 0
        else:
            position = self._locate_list_of_names(comments)

        has_units_below = position > 0 and self.is_units(comments[position - 1])
        return rows_upward[position - 1 if has_units_below else position :]

    def _are_delimited_words(self, index: int) -> bool:
        """Return whether a comment has one word for each column between delimiters. `from, to, cost` is no sentence."""
        if self.delimiter in (" ", _NO_DELIMITER) or not self.has_full_width(index):
            return False
        return all(re.fullmatch(r"\w+", name) for name in self.read_names(index) or ())

    def _is_written_as_row(self, index: int) -> bool:
        """Return whether a comment has a name for each column, separated exactly as the data are, and not by spaces."""
        if self.delimiter in (" ", _NO_DELIMITER) or not self.has_full_width(index) or self.count_values(index):
            return False

        # A sentence has a space after its commas, and a setting has a colon or an equals sign after its name.
        row = self.rows[index]
        spaced_delimiter = f"{self.delimiter} "
        has_spaces_in_data = any(spaced_delimiter in self.rows[i].text for i in self.typical_rows)
        is_sentence = spaced_delimiter in row.text and not has_spaces_in_data
        is_setting = re.search(r"[:=](\s|$)", row.cells[0]) is not None
        return not is_sentence and not is_setting and self.is_header(index)

    def _locate_list_of_names(self, comments: list[int]) -> int:
        """Return the position of the first of these comments that lists a plain name for each column, or else 0."""
        for position, index in enumerate(comments):
            text = self.rows[index].text.strip().lstrip("".join(self.comment_marks))
            names = _split_list_of_names(text)

            # A title or a heading such as `BEGIN DATA` may happen to have one word for each column.
            are_capitalized_words = all(name.isalpha() and name[0].isupper() and len(name) > 2 for name in names)
            is_title = are_capitalized_words and names == text.split(" ")[-len(names) :]
            if len(names) == self.width and not is_title and self.is_header(index):
                return position
        return 0

    def _split_off_units(self, layout: TableLayout, indices: list[int]) -> list[int]:
        """Store a row of units in the layout, and return the rows above it. Without units, return all `indices`.

        `indices` lists the rows above the data from the bottom up.
        """
        position = self.locate_units(indices)
        if position is None:
            return indices
        units_row = self.rows[indices[position]]
        layout.units = units_row._replace(cells=self.read_names(indices[position]) or units_row.cells)
        return indices[position + 1 :]

    def _find_nearest_names(self, rows_upward: list[int]) -> tuple[int, list[str]] | None:
        """Look for the header right above the data. Return its row index and its column names, or None.

        `rows_upward` has the indices of the rows above the data, the nearest first.
        """
        if not rows_upward:
            return None
        nearest_row = rows_upward[0]
        names = self.read_names(nearest_row)
        if names:
            return nearest_row, names

        # One line such as ">>> Begin data <<<" may stand between the header and the data. A comment is no such line.
        if self.is_comment(nearest_row) or len(rows_upward) < 2:
            return None

        # The row above such a line must also pass the stricter test `is_header`.
        second_row = rows_upward[1]
        names = self.read_names(second_row)
        return (second_row, names) if names and self.is_header(second_row) else None

    def locate_units(self, indices: list[int]) -> int | None:
        """Find a row of units that stands directly below a row of names, and return its position in `indices`, or None.

        `indices` lists the rows above the data, the nearest first. Only the two nearest rows can be the units.
        """
        for position, units_row in enumerate(indices[:2]):
            if self.is_units(units_row):
                row_above = units_row - 1
                has_names_above = row_above in indices and self._names_all_numeric_columns(row_above)
                return position if has_names_above else None
        return None

    def _names_all_numeric_columns(self, index: int) -> bool:
        """Return whether a row has a name, and no number, above each numeric column.

        The first column may lack a name, since it may label the rows.
        """
        if self.count_values(index):
            return False
        names = self.read_names(index)
        if not names:
            return False
        return all(names[column] for column in self.numeric_columns if column > 0)

    def set_header(self, layout: TableLayout, index: int, names: list[str], first_data_row: int) -> None:
        """Make a row the layout's header, with a note if it has more or fewer names than the data have columns."""
        row = self.rows[index]
        layout.header = row._replace(cells=names)
        layout.header_in_comment = self.is_comment(index)

        data_width = max(len(self.rows[i].cells) for i in self.candidates if i >= first_data_row)
        has_surplus_names = any(names[data_width:])
        was_padded_in_front = len(names) == len(row.cells) + 1 and names[1:] == row.cells
        if has_surplus_names:
            self.note_name_count(layout, index, len(names), "the last are left without data")
        elif was_padded_in_front:
            self.note_name_count(layout, index, len(row.cells), "the first column is taken as labels of the rows")

    def note_missing_header(self, layout: TableLayout, rows_above: list[int], first_data_row: int) -> None:
        """Record in a layout without a header which rows the user may have meant as the header.

        `rows_above` are the indices of the rows above the data that are not blank, nearest first.
        """
        if rows_above:
            nearest_index = rows_above[0]
            self._note_rejected_header(layout, nearest_index, is_adjacent=nearest_index == first_data_row - 1)

        # A first row 0, 1, 2, … may be the column numbers that pandas writes.
        first_row = self.rows[first_data_row]
        if first_row.cells == consecutive_integer_labels(self.width):
            line = first_row.line
            layout.notes.append(f"line {line} is taken as data (--header {line} if it numbers the columns)")

    def _note_rejected_header(self, layout: TableLayout, index: int, is_adjacent: bool) -> None:
        """Record in the layout that a row above the data looks like a header, although the caller has rejected it.

        A row that is clearly meant as the header is stored as `layout.short_header` or `layout.long_header`, which
        leads to an error unless the user names the columns. A less clear row only gets a note for the user.

        `is_adjacent` says that the data begin right below the row.
        """
        row = self.rows[index]
        cell_kinds = set(self.kinds[index])
        has_only_text = len(row.cells) > 1 and cell_kinds == {"text"}
        may_be_prose = self.delimiter == " " or self.is_comment(index)  # Spaces split any sentence into cells.
        if is_adjacent and has_only_text and not may_be_prose:
            layout.short_header = row
            return

        listed_names = _split_list_of_names(row.text)
        is_skipped_by_user = self.options.skip is not None
        if is_adjacent and len(listed_names) > self.width and not (is_skipped_by_user or self.is_comment(index)):
            layout.long_header = row._replace(cells=listed_names)
            return

        # A row with a number, a date or an assignment is a setting and no header, so it needs no note.
        has_number_or_date = "value" in cell_kinds
        is_assignment = "=" in row.text  # An example is `gain = high`.
        if has_number_or_date or is_assignment:
            return
        comment_characters = "".join(self.comment_marks)
        names = [cell for cell in row.cells if cell.lstrip(comment_characters)]
        if len(names) != self.width:
            self.note_name_count(layout, index, len(names), "it is not taken as the header")

    def note_name_count(self, layout: TableLayout, index: int, count: int, outcome: str) -> None:
        """Add a note that a row has more or fewer names than there are columns."""
        mismatch = (
            f"line {self.rows[index].line} has {format_count(count, 'name')} for {format_count(self.width, 'column')}"
        )
        layout.notes.append(f"{mismatch}: {outcome} (--columns names them)")
