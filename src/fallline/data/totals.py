"""Find subtotals: rows anywhere in a table that sum up a group of other rows."""

from __future__ import annotations

import re

import numpy as np
from pyarrow import ChunkedArray

from .arrow import cells_matching, pa
from .cells import MAX_INSPECTED_COLUMNS
from .grid import CellGrid
from .numbers import read_numbers
from .options import TableOptions

__all__ = ["find_subtotal_rows"]

_TOTAL = (
    r"(?:(?:grand|sub|sous|overall)[ -]?)?total(?:s|e|es)?|(?:sub)?totaal|sum|(?:zwischen|gesamt)?summe|(?:ins)?gesamt"
    r"|somme|suma|итого|всего|[合小总][計计]"
)
_MEAN = "mean|average|avg|mittelwert"
_TOTAL_LABEL_PATTERN = rf"^(?:{_TOTAL}|{_MEAN})(?:[ :.(_-].{{0,40}})?$|^.{{1,40}}[ (_-](?:{_TOTAL}|{_MEAN})[:)]?$"
_AROUND_GROUP = re.compile(rf"(?i)^(?:{_TOTAL}|{_MEAN})\b(?: for | of )?|\b(?:{_TOTAL}|{_MEAN})[:)]?$")
_LABEL_COLUMNS = 4  # labels are sought in so many first columns, and in as many first columns of text
_ROUNDING_TOLERANCE = 2e-3  # the relative error of a total that is printed with few digits

# These limits bound the time that the search takes.
_MAX_LABELS = 20_000  # that are compared with their neighbors one by one
_MAX_SUMMED_COLUMNS = 10


def find_subtotal_rows(grid: CellGrid, is_kept: np.ndarray, options: TableOptions) -> np.ndarray:
    """Return the indices of the rows in the mask `is_kept` that are totals or means of other rows.

    Such a row has a label like `Total` or `Mean`. If a label like `Total` cannot be confirmed, its row counts as data,
    and the layout gets a note for the user.
    """
    is_total = np.zeros(len(is_kept), bool)
    is_doubtful = np.zeros(len(is_kept), bool)
    label_mask_by_column = _find_total_labels(grid, is_kept)
    for column, has_total_label in label_mask_by_column.items():
        # The label suffices if it stands among numbers, or if the user has asked to skip all totals.
        if column in grid.layout.numeric_columns or options.totals == "skip":
            is_total |= has_total_label
            continue

        # In a column of text, the label may be ordinary data, so it must be confirmed.
        rows = np.flatnonzero(has_total_label)
        is_confirmed, is_mean = _confirm_totals(grid, column, has_total_label, is_kept, options)
        is_total[rows[is_confirmed]] = True

        # The note is only about sums. An unconfirmed label such as `Average` silently counts as data.
        is_doubtful[rows[~is_confirmed & ~is_mean]] = True

    is_doubtful &= ~is_total
    if is_doubtful.any():
        line = grid.line_numbers[np.argmax(is_doubtful)]
        grid.layout.notes.append(f"rows labeled like totals, as in line {line}, are no sums and stay (--totals skip)")
    return np.flatnonzero(is_total)


def _find_total_labels(grid: CellGrid, is_kept: np.ndarray) -> dict[int, np.ndarray]:
    """Map each column that has labels such as `Total` or `A mean` to a mask of those rows, within `is_kept`."""
    columns = range(min(len(grid.columns), MAX_INSPECTED_COLUMNS))
    text_columns = [column for column in columns if column not in grid.layout.numeric_columns]

    mask_by_column = {}

    # Labels stand near the left edge. Search the first few columns, and also the first few text columns.
    for column in sorted({*columns[:_LABEL_COLUMNS], *text_columns[:_LABEL_COLUMNS]}):
        if not _has_letters(grid.columns[column]):
            continue
        has_label = is_kept & cells_matching(grid.columns[column], _TOTAL_LABEL_PATTERN)

        # A label on more than two thirds of the rows is an ordinary category, since totals are never that common.
        is_category = 3 * has_label.sum() > 2 * is_kept.sum()
        if has_label.any() and not is_category:
            mask_by_column[column] = has_label
    return mask_by_column


def _has_letters(column: ChunkedArray) -> bool:
    """Test cheaply whether a column may have letters, to spare columns of plain numbers the search for labels."""
    texts = (chunk.buffers()[2] for chunk in column.chunks)
    return any(np.frombuffer(text, np.uint8).max() >= ord("A") for text in texts if text is not None and text.size)


def _confirm_totals(
    grid: CellGrid, column: int, has_total_label: np.ndarray, is_table_row: np.ndarray, options: TableOptions
) -> tuple[np.ndarray, np.ndarray]:
    """Decide which rows with a label such as `Total` in a text column are totals, since the label may be a category.

    `has_total_label` marks these rows of the grid. `is_table_row` marks all rows except blank lines and the like.

    Return two masks with an entry for each labeled row: whether the row is a total, and whether its label names a mean.
    """
    rows = np.flatnonzero(has_total_label)
    labels = grid.columns[column].filter(pa.array(has_total_label))
    is_mean = cells_matching(labels, rf"\b(?:{_MEAN})\b")

    # Some labels are proof enough: `Subtotal` anywhere, or `North Total` next to rows with the label `North`.
    is_explicit = cells_matching(labels, r"\b(?:grand|sub|sous)[ -]?total|zwischensumme")
    is_confirmed = is_explicit | _match_adjacent_groups(grid.columns[column], rows, is_mean)
    if is_confirmed.all():
        return is_confirmed, is_mean

    is_just_total = cells_matching(labels, rf"^(?:{_TOTAL}):?$")  # The label is the word `Total` alone.
    adds_up = _check_sums(grid, is_table_row & ~has_total_label, rows, is_mean, options)
    if 2 * adds_up.sum() > len(rows):
        # Most labeled rows hold the sums of other rows, so the word is trusted in the remaining rows too.
        is_confirmed = is_confirmed | adds_up | is_just_total
    elif _are_spaced_like_totals(rows[is_just_total], is_table_row):
        # The word is also trusted if its rows are few and never adjacent.
        is_confirmed = is_confirmed | is_just_total
    return is_confirmed, is_mean


def _are_spaced_like_totals(rows: np.ndarray, is_kept: np.ndarray) -> bool:
    """Return whether these rows are never adjacent, and make up at most a third of the rows in the mask `is_kept`.

    The last row of the table is ignored, since a grand total may follow a subtotal there.
    """
    last_row = np.flatnonzero(is_kept)[-1]
    inner_rows = rows[rows < last_row]
    return bool(np.all(np.diff(inner_rows) > 1) and 3 * len(inner_rows) <= is_kept.sum())


def _match_adjacent_groups(labels: ChunkedArray, rows: np.ndarray, is_mean: np.ndarray) -> np.ndarray:
    """Mark which of the `rows` have a label such as `A Total` right below or above a row that is labeled `A`.

    `labels` is the whole column. A label such as `A mean`, marked by `is_mean`, needs two such rows on one side. With
    too many rows to compare, none is marked.
    """
    is_match = np.zeros(len(rows), bool)
    if len(rows) > _MAX_LABELS:
        return is_match

    def is_in_group(row: int, group: str) -> bool:
        return 0 <= row < len(labels) and labels[row].as_py() == group

    for position, row in enumerate(rows.tolist()):
        # Removing the word for the total leaves the name of the group.
        group = _AROUND_GROUP.sub("", labels[row].as_py()).strip(" :()-")
        distances = (1, 2) if is_mean[position] else (1,)
        if group:
            follows_group = all(is_in_group(row - distance, group) for distance in distances)
            precedes_group = all(is_in_group(row + distance, group) for distance in distances)
            is_match[position] = follows_group or precedes_group
    return is_match


def _check_sums(
    grid: CellGrid, is_data: np.ndarray, total_rows: np.ndarray, is_mean: np.ndarray, options: TableOptions
) -> np.ndarray:
    """Return a mask of the supposed `total_rows` that really hold a sum of data rows, or a mean where `is_mean`.

    `is_data` marks the ordinary rows of the grid. Each numeric column is tested separately, and gives a mask. The mask
    that confirms the most totals is returned.
    """
    decimal = options.decimal_mark or ("," if grid.layout.delimiter == ";" else ".")
    most_confirmed = np.zeros(len(total_rows), bool)
    for column in grid.layout.numeric_columns[:_MAX_SUMMED_COLUMNS]:
        # The last two arguments serve only to guess the decimal mark, which is known here. So pass an empty delimiter,
        # and `set` as a function that returns an empty set.
        numbers = read_numbers(
            grid.columns[column], decimal, options.missing_marks, delimiter="", get_table_decimals=set
        )
        values = numbers.values
        is_summand = is_data & ~np.isnan(values)
        if not is_summand.any() or values[is_summand].min() == values[is_summand].max():
            continue  # A constant column equals its mean in any row.
        confirmed_in_column = _check_sums_in_column(values, is_summand, total_rows, is_mean)
        most_confirmed = max(most_confirmed, confirmed_in_column, key=np.count_nonzero)
    return most_confirmed


def _check_sums_in_column(
    values: np.ndarray, is_summand: np.ndarray, total_rows: np.ndarray, is_mean: np.ndarray
) -> np.ndarray:
    """Mark the `total_rows` whose value is the sum of a span of summands, or their mean where `is_mean`."""
    # Three spans of rows are tried for each total, each given as (start, end).
    since_previous_total = (np.append(0, total_rows[:-1]), total_rows)
    until_next_total = (total_rows, np.append(total_rows[1:], len(is_summand)))
    since_top = (np.zeros_like(total_rows), total_rows)

    # Differences of cumulative sums give the sum and the number of summands for all spans at once.
    cumulative_sums = np.append(0, np.cumsum(np.where(is_summand, values, 0)))
    cumulative_counts = np.append(0, np.cumsum(is_summand))

    adds_up = np.zeros(len(total_rows), bool)
    for start, end in (since_previous_total, until_next_total, since_top):
        counts = cumulative_counts[end] - cumulative_counts[start]
        sums = cumulative_sums[end] - cumulative_sums[start]
        expected = sums / np.where(is_mean, np.maximum(counts, 1), 1)
        is_close = np.isclose(values[total_rows], expected, rtol=_ROUNDING_TOLERANCE, atol=0)

        # A single summand or a sum of 0 is no evidence.
        adds_up |= is_close & (counts > 1) & (expected != 0)
    return adds_up
