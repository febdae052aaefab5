"""Ratings in long form, a line for each (user, item, rating): how they are recognized and read, and what is written."""

from __future__ import annotations

import dataclasses
import itertools
import re
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
from jaxtyping import Float, Int

from ..core.errors import InputError, warn_user
from ..data.matrices import KnownEntries
from ..data.reading import ReadSummary, format_count
from .instance import OutputFile, OutputTable

if TYPE_CHECKING:
    from ..data.table import Table

__all__ = [
    "Ratings",
    "UserItemIds",
    "find_rating_columns",
    "read_pairs",
    "read_ratings",
    "tabulate_predictions",
    "tabulate_recommendations",
]

Indices = Int[np.ndarray, " m"]
Predict = Callable[[np.ndarray, np.ndarray], Float[np.ndarray, "..."]]

_USER_NAMES = re.compile(r"(?i)user|customer|client|member|person|reviewer|rater|viewer|listener|reader|student")
_RATING_NAMES = re.compile(r"(?i)rating|score|stars")
_LEADING_COLUMNS = 4  # The ids are sought among so many first columns, where lists of ratings have them.
# A column that has a new value on more than this fraction of the lines labels the lines, and is no column of ids.
_MAX_DISTINCT_FRACTION = 0.8
# In a table without gaps, this fraction of the lines must have a new pair. It is below 1 as users may rate again.
_MIN_UNIQUE_FRACTION = 0.9
_PREDICTIONS_PER_BLOCK = 2**20  # This bounds the memory that the search for the best items takes.


class UserItemIds(NamedTuple):
    """The ids of users and items, as text."""

    users: np.ndarray
    items: np.ndarray


class Ratings(NamedTuple):
    """A matrix of users by items, the ids of its rows and columns, and the names and the delimiter of its table."""

    entries: KnownEntries
    reading: ReadSummary
    header: tuple[str, ...]
    ids: UserItemIds
    delimiter: str | None


def find_rating_columns(table: Table, ratings_option: bool | str | Sequence[str] | None) -> tuple[str, ...] | None:
    """Return the names of the columns of users, items and ratings, or None if the table is a matrix.

    `ratings_option` is the user's option `ratings`. False means a matrix, True means ratings, and None leaves it to a
    guess. Anything else names the three columns.
    """
    if ratings_option is False:
        return None
    if ratings_option is not None and ratings_option is not True:
        return _find_named_columns(table, ratings_option)

    # `table.index_column` names the column that only numbers the rows, if there is one.
    names = [name for name in table.names if name != table.index_column]
    guessed_columns = _guess_columns(table, names)
    if guessed_columns is not None or ratings_option is None:
        return guessed_columns

    # The user has said that these are ratings, but the guess failed. Take the first three columns, counting the index
    # only if there are too few without it.
    if len(table.names) < 3:
        raise InputError(
            "--data", got=f"{table.file} with {format_count(len(table.names), 'column')}", expected="user, item, rating"
        )
    return tuple(names[:3] if len(names) >= 3 else table.names)


def _find_named_columns(table: Table, ratings_option: str | Sequence[str]) -> tuple[str, ...]:
    """Find the three different columns that the user has named, in a sequence or separated by commas."""
    requested = ratings_option.split(",") if isinstance(ratings_option, str) else ratings_option
    expected = "true, false, or three different columns: USER,ITEM,RATING"
    if not isinstance(requested, list | tuple) or len(requested) != 3:
        raise InputError("ratings", got=repr(ratings_option), expected=expected)

    names = tuple(table.resolve_column_name(str(name).strip(), "ratings") for name in requested)
    if len(set(names)) != 3:
        raise InputError("ratings", got=repr(ratings_option), expected=expected)
    return names


def _guess_columns(table: Table, names: list[str]) -> tuple[str, ...] | None:
    """Guess which of the columns `names` hold users, items and ratings, and return their names in this order.

    Users and items are two columns of repeated ids. Their pairs must be unique, or nearly unique if the table has no
    missing number. The ratings are one of the other numeric columns. Return None if no three columns qualify.
    """
    if len(names) < 3:
        return None
    line_count = len(table.lines)
    numeric_columns = [name for name in names if table.column_kind(name) == "numbers"]
    has_gaps = any(np.isnan(table.read_numbers(name)).any() for name in numeric_columns)
    min_unique_pairs = line_count if has_gaps else _MIN_UNIQUE_FRACTION * line_count

    # Find the leading columns that look like ids, and encode each id as an integer below `line_count`.
    id_codes = {}
    for name in names[:_LEADING_COLUMNS]:
        codes = _encode_repeated_ids(table, name)
        if codes is not None:
            id_codes[name] = codes

    for first, second in itertools.combinations(id_codes, 2):
        value_columns = [name for name in numeric_columns if name not in (first, second)]

        # Several value columns with gaps suggest a matrix to complete, such as a table by year and month.
        is_incomplete_matrix = len(value_columns) > 1 and has_gaps
        if not value_columns or is_incomplete_matrix:
            continue

        # Encode each pair of ids as one integer, to count the distinct pairs.
        pair_codes = id_codes[first] * line_count + id_codes[second]
        if len(np.unique(pair_codes)) >= min_unique_pairs:
            return _assign_column_roles(table, first, second, value_columns)
    return None


def _assign_column_roles(table: Table, first: str, second: str, value_columns: list[str]) -> tuple[str, str, str]:
    """Return the names of the columns of users, items and ratings, given two id columns and the numeric columns."""

    def rank_as_rating(name: str) -> tuple[bool, bool]:
        """Rank first a column that is named like a rating, and then a column that is no serial number or timestamp."""
        has_other_name = not _RATING_NAMES.search(name)
        return has_other_name, _is_serial_number_column(table, name)

    rating_column = min(value_columns, key=rank_as_rating)

    # The users are in the first id column, unless only the second one is named like a column of users.
    if _USER_NAMES.search(second) and not _USER_NAMES.search(first):
        return second, first, rating_column
    return first, second, rating_column


def _is_serial_number_column(table: Table, name: str) -> bool:
    """Whether a column has whole numbers that are mostly distinct, as row numbers and timestamps are."""
    numbers = table.read_numbers(name)
    return bool(np.all(numbers == np.round(numbers))) and len(np.unique(numbers)) > _MAX_DISTINCT_FRACTION * len(
        numbers
    )


def _encode_repeated_ids(table: Table, name: str) -> Indices | None:
    """Return an integer code for the id on each line of a column, or None if the column does not hold ids.

    A column of ids is complete, holds text or whole numbers, and repeats its values.
    """
    if table.column_kind(name) == "numbers":
        numbers = table.read_numbers(name)
        is_missing = np.isnan(numbers)
        has_fractions = np.any(numbers[~is_missing] % 1)
        if has_fractions or is_missing.sum() > 1:  # One line may hold units or a total.
            return None

    ids, codes = _factorize(table.read_texts(name))
    if 1 < len(ids) <= _MAX_DISTINCT_FRACTION * len(codes):
        return codes
    return None


def _factorize(cells: Sequence[str] | np.ndarray) -> tuple[np.ndarray, Indices]:
    """Return the distinct cells in the order of their first appearance, and the index of each cell among them."""
    index_of: dict[str, int] = {}
    codes = np.array([index_of.setdefault(cell, len(index_of)) for cell in cells], np.int64)
    return np.array(list(index_of), object), codes


def read_ratings(table: Table, names: tuple[str, ...]) -> Ratings:
    """Read a table with one (user, item, rating) per line into a sparse matrix of users by items.

    `names` are the headings of these three columns. A pair that is rated several times gets its mean rating.
    """
    user_column, item_column, rating_column = names
    columns, _, file_summary = table.select([rating_column], texts=[user_column, item_column])

    # `users` has the distinct ids, and `user_codes` has for each line the index of the line's id in `users`.
    users, user_codes = _factorize(columns[user_column])
    items, item_codes = _factorize(columns[item_column])

    # A pair is identified by its position in the flattened matrix of users by items.
    flat_positions, pair_of_line = np.unique(user_codes * len(items) + item_codes, return_inverse=True)
    mean_ratings = np.bincount(pair_of_line, weights=columns[rating_column]) / np.bincount(pair_of_line)
    entries = KnownEntries(
        rows=flat_positions // len(items),
        columns=flat_positions % len(items),
        values=mean_ratings,
        shape=(len(users), len(items)),
    )

    summary = _summarize_ratings(file_summary, entries, names, line_count=len(pair_of_line))
    has_names = table.header or table.options.columns
    header = names if has_names else ("user", "item", "rating")
    return Ratings(entries, summary, header, UserItemIds(users, items), table.layout.delimiter)


def _summarize_ratings(
    file_summary: ReadSummary, entries: KnownEntries, names: tuple[str, ...], line_count: int
) -> ReadSummary:
    """Extend the summary of a file by the number of ratings, the columns that were used, and any repeated pairs.

    `entries` has one rating for each distinct (user, item) pair on the file's `line_count` lines. `names` are the
    headings of the columns of users, items and ratings.
    """
    user_column, item_column, rating_column = names
    user_count, item_count = entries.shape
    pair_count = len(entries.values)
    content = (
        f"{format_count(pair_count, 'rating')} of {format_count(item_count, 'item')} "
        f"by {format_count(user_count, 'user')}"
    )
    summary = dataclasses.replace(file_summary, content=content).with_notes(
        f"the users are in {user_column}, the items in {item_column} and the ratings in {rating_column} "
        "(--option ratings=USER,ITEM,RATING names other columns, and ratings=false reads a matrix)"
    )

    repeated_line_count = line_count - pair_count
    if not repeated_line_count:
        return summary
    return summary.with_notes(
        f"{format_count(repeated_line_count, 'line')} with an earlier pair: such a pair has its mean rating"
    )


def read_pairs(
    path: str, reader_options: Mapping[str, object] | None, ratings: Ratings
) -> tuple[UserItemIds, ReadSummary]:
    """Read the (user, item) pairs whose ratings are to be predicted. Return them, and an account of what was read.

    `reader_options` has the options of the table reader, and `ratings` are the known ratings from the main file. The
    pairs are in the columns that have the same headings as there, or else in the first two.
    """
    # Two sets: the users and the items that have ratings.
    known_ids = [set(ids) for ids in ratings.ids]
    table = _read_table_of_pairs(path, reader_options, ratings, known_ids)

    names = list(ratings.header[:2])
    if not set(names) <= set(table.names):
        # A column that only numbers the lines is skipped, provided that two other columns remain.
        candidates = list(table.names)
        if len(candidates) != 2:
            candidates = [name for name in candidates if name != table.index_column]
        names = candidates[:2]
    if len(names) < 2:
        raise InputError("pairs", got=f"{table.file} with one column", expected="a user and an item on each line")

    columns, _, read_summary = table.select(texts=names)

    # A column without a single known id is probably the wrong one, or spelled differently.
    for name, ids, kind in zip(names, known_ids, ("user", "item"), strict=True):
        if ids.isdisjoint(columns[name]):
            example_id = columns[name][0]
            ratings_file = ratings.reading.file
            got = f"{table.file}, where no {kind} in {name} has a rating, such as {example_id!r}"
            raise InputError("pairs", got, expected=f"the ids of {ratings_file}, spelled alike, with the user first")

    user_column, item_column = names
    return UserItemIds(columns[user_column], columns[item_column]), read_summary


def _read_table_of_pairs(
    path: str, reader_options: Mapping[str, object] | None, ratings: Ratings, known_ids: list[set[str]]
) -> Table:
    """Read a file of (user, item) pairs, and use the file of `ratings` to correct the guessed delimiter and header.

    `reader_options` has the table reader's options for the ratings; only the encoding and the marks of missing values
    carry over. `known_ids` holds the set of users and the set of items that have ratings.
    """
    from ..data.table import read_table

    options = {name: value for name, value in (reader_options or {}).items() if name in ("encoding", "missing")}
    table = read_table(path, options, "pairs")

    # Ids that contain spaces can make the reader split at spaces. If the ratings' delimiter then appears inside the
    # cells of the first row, read again with that delimiter.
    first_cells = "".join(table.read_texts(name)[0] for name in table.names)
    has_delimiter_of_ratings = ratings.delimiter in (",", ";", "|") and ratings.delimiter in first_cells
    if has_delimiter_of_ratings and table.layout.delimiter == " ":
        options["delimiter"] = ratings.delimiter
        table = read_table(path, options, "pairs")

    # With only text columns, the reader cannot tell a header from data. Read again if it took known ids for a header,
    # or the known headings for data. The option "header" is the header's line number, or 0 for none.
    first_line = table.header or [table.read_texts(name)[0] for name in table.names]
    starts_with_ids = any(cell in ids for cell in first_line for ids in known_ids)
    starts_with_names = set(ratings.header[:2]) <= set(first_line)
    if table.header is not None and starts_with_ids:
        return read_table(path, {**options, "header": 0}, "pairs")
    if table.header is None and starts_with_names:
        return read_table(path, {**options, "header": int(table.lines[0])}, "pairs")
    return table


def tabulate_predictions(ratings: Ratings, pairs: UserItemIds, predict: Predict) -> OutputFile:
    """Tabulate the predicted ratings of these pairs, and warn of users and items that have no rating.

    `predict` takes row and column indices, in which −1 stands for an average user or item.
    """
    rows = _look_up(pairs.users, ratings.ids.users)
    columns = _look_up(pairs.items, ratings.ids.items)
    unknown = int(np.sum((rows < 0) | (columns < 0)))
    if unknown:
        warn_user(
            f"{format_count(unknown, 'pair')} with a user or an item that has no rating: it counts as an average one"
        )

    sheet = OutputTable(ratings.header, [pairs.users, pairs.items, predict(rows, columns)])
    return OutputFile("the predicted ratings of the pairs", sheet)


def _look_up(ids: np.ndarray, known_ids: np.ndarray) -> Indices:
    """Return the index of each id among `known_ids`, or −1 for one that is not among them."""
    index_of = {name: index for index, name in enumerate(known_ids)}
    return np.array([index_of.get(name, -1) for name in ids])


def tabulate_recommendations(ratings: Ratings, count: int, predict: Predict, score: Predict) -> OutputFile:
    """Tabulate for each user the `count` unrated items with the highest `score`, the best first.

    `score` and `predict` both map arrays of user and item indices to numbers: `score` ranks the items, and `predict`
    gives the ratings that are written. Users are processed in blocks, to bound the memory.
    """
    entries = ratings.entries
    user_count, item_count = entries.shape
    count = min(count, item_count)
    block_size = max(_PREDICTIONS_PER_BLOCK // item_count, 1)

    user_indices = []
    item_indices = []
    for block_start in range(0, user_count, block_size):
        rows = np.arange(block_start, min(block_start + block_size, user_count))
        scores = score(rows[:, None], np.arange(item_count))

        # Exclude the items that are already rated. The known entries are sorted by user, so this block's form a slice.
        rated = slice(*np.searchsorted(entries.rows, [block_start, block_start + block_size]))
        scores[entries.rows[rated] - block_start, entries.columns[rated]] = -np.inf

        # A user with fewer than `count` unrated items gets fewer lines.
        best_items = _find_largest(scores, count)
        is_unrated = np.take_along_axis(scores, best_items, axis=1) > -np.inf
        user_indices.append(np.repeat(rows, is_unrated.sum(axis=1)))
        item_indices.append(best_items[is_unrated])

    rows = np.concatenate(user_indices)
    columns = np.concatenate(item_indices)
    sheet = OutputTable(ratings.header, [ratings.ids.users[rows], ratings.ids.items[columns], predict(rows, columns)])
    return OutputFile(f"each user's {count} best unrated items, with their predicted ratings", sheet)


def _find_largest(scores: Float[np.ndarray, "rows columns"], count: int) -> Int[np.ndarray, "rows count"]:
    """Return the columns of the `count` largest scores of each row, the largest first and ties in column order."""
    largest = np.argpartition(-scores, count - 1, axis=1)[:, :count]
    largest = np.sort(largest, axis=1)
    order = np.argsort(-np.take_along_axis(scores, largest, axis=1), axis=1, kind="stable")
    return np.take_along_axis(largest, order, axis=1)
