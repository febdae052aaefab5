"""Find subtotals: rows anywhere in a table that sum up a group of other rows."""

from __future__ import annotations

import re

import numpy as np
from pyarrow import ChunkedArray

from .._deprecated import serve_old_names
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

    A row that is labeled like a total but cannot be confirmed as one stays, and the layout gets a note on it.
    """
    is_total = np.zeros(len(is_kept), bool)
    is_doubtful = np.zeros(len(is_kept), bool)
    for column, has_label in _find_total_labels(grid, is_kept).items():
        # A label such as `Total` cannot be a category in a numeric column, and `--totals skip` drops all such rows. In
        # a column of text, it must be confirmed.
        if column in grid.layout.numeric_columns or options.totals == "skip":
            is_total |= has_label
            continue

        rows = np.flatnonzero(has_label)
        is_confirmed, is_mean = _confirm_totals(grid, column, has_label, is_kept, options)
        is_total[rows[is_confirmed]] = True
        is_doubtful[rows[~is_confirmed & ~is_mean]] = True

    is_doubtful &= ~is_total
    if is_doubtful.any():
        line = grid.lines[np.argmax(is_doubtful)]
        grid.layout.notes.append(f"rows labeled like totals, as in line {line}, are no sums and stay (--totals skip)")
    return np.flatnonzero(is_total)


def _find_total_labels(grid: CellGrid, is_kept: np.ndarray) -> dict[int, np.ndarray]:
    """Map each column that has labels such as `Total` or `A mean` to a mask of those rows, within `is_kept`."""
    columns = range(min(len(grid.columns), MAX_INSPECTED_COLUMNS))
    text_columns = [column for column in columns if column not in grid.layout.numeric_columns]

    masks = {}
    for column in sorted({*columns[:_LABEL_COLUMNS], *text_columns[:_LABEL_COLUMNS]}):
        if not _has_letters(grid.columns[column]):
            continue
        has_label = is_kept & cells_matching(grid.columns[column], _TOTAL_LABEL_PATTERN)
        is_category = 3 * has_label.sum() > 2 * is_kept.sum()  # more than two thirds of the rows cannot be totals
        if has_label.any() and not is_category:
            masks[column] = has_label
    return masks


def _has_letters(column: ChunkedArray) -> bool:
    """Test cheaply whether a column may have letters, to spare columns of plain numbers the search for labels."""
    texts = (chunk.buffers()[2] for chunk in column.chunks)
    return any(np.frombuffer(text, np.uint8).max() >= ord("A") for text in texts if text is not None and text.size)


def _confirm_totals(
    grid: CellGrid, column: int, has_label: np.ndarray, is_kept: np.ndarray, options: TableOptions
) -> tuple[np.ndarray, np.ndarray]:
    """Decide which rows with a label such as `Total` in a text column are totals, since the label may be a category.

    `has_label` masks the labeled rows, and `is_kept` masks all rows of the table.

    Return two masks with an entry for each labeled row: whether the row is a total, and whether its label names a mean.
    """
    rows = np.flatnonzero(has_label)
    labels = grid.columns[column].filter(pa.array(has_label))
    is_mean = cells_matching(labels, rf"\b(?:{_MEAN})\b")
    is_explicit = cells_matching(labels, r"\b(?:grand|sub|sous)[ -]?total|zwischensumme")

    # A label is confirmed if it is explicit, as `Subtotal` is, or names an adjacent group, as `A Total` does.
    is_confirmed = is_explicit | _match_adjacent_groups(grid.columns[column], rows, is_mean)
    if is_confirmed.all():
        return is_confirmed, is_mean

    # If most labeled rows hold the sums of other rows, every row that is simply called "Total" is trusted too.
    is_bare_total = cells_matching(labels, rf"^(?:{_TOTAL}):?$")
    adds_up = _check_sums(grid, is_kept & ~has_label, rows, is_mean, options)
    if 2 * adds_up.sum() > len(rows):
        return is_confirmed | adds_up | is_bare_total, is_mean

    if _are_spaced_like_totals(rows[is_bare_total], is_kept):
        return is_confirmed | is_bare_total, is_mean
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
    grid: CellGrid, is_data: np.ndarray, rows: np.ndarray, is_mean: np.ndarray, options: TableOptions
) -> np.ndarray:
    """Mark which of the `rows` hold the sum of a span of data rows, or their mean where `is_mean` says so.

    `is_data` masks the rows that count as terms. A span reaches back to the previous of the `rows`, on to the next, or
    back to the top of the table. The numeric column in which the most rows add up decides.
    """
    previous_rows = np.append(0, rows[:-1])
    next_rows = np.append(rows[1:], len(is_data))
    spans = [(previous_rows, rows), (rows, next_rows), (np.zeros_like(rows), rows)]
    decimal = options.decimal_mark or ("," if grid.layout.delimiter == ";" else ".")

    best_mask = np.zeros(len(rows), bool)
    for column in grid.layout.numeric_columns[:_MAX_SUMMED_COLUMNS]:
        values = read_numbers(
            grid.columns[column], decimal, options.missing_marks, delimiter="", get_table_decimals=set
        ).values
        is_term = is_data & ~np.isnan(values)
        if not is_term.any() or values[is_term].min() == values[is_term].max():
            continue  # a constant column equals its mean in any row

        # Differences of cumulative sums give the sum and the number of terms for all spans at once.
        cumulative_sums = np.append(0, np.cumsum(np.where(is_term, values, 0)))
        cumulative_counts = np.append(0, np.cumsum(is_term))

        adds_up = np.zeros(len(rows), bool)
        for start, end in spans:
            counts = cumulative_counts[end] - cumulative_counts[start]
            sums = cumulative_sums[end] - cumulative_sums[start]
            expected = sums / np.where(is_mean, np.maximum(counts, 1), 1)
            is_close = np.isclose(values[rows], expected, rtol=_ROUNDING_TOLERANCE, atol=0)

            # A single term or a sum of 0 is no evidence.
            adds_up |= is_close & (counts > 1) & (expected != 0)
        best_mask = max(best_mask, adds_up, key=np.count_nonzero)
    return best_mask


serve_old_names(__name__)
