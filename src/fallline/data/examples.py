"""Read labeled examples from a table: the features to predict from, and the class and the client of each row."""

from __future__ import annotations

import unicodedata
from collections import Counter
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from ..core.errors import InputError
from .reading import ReadSummary, format_name_list
from .table import Table

__all__ = ["LabeledExamples", "read_examples"]

_MISSING_LABELS = ("NA", "NaN", "nan", "N/A", "n/a", "#N/A", "NULL")
_MIN_SPELLING_RATIO = 10  # a spelling that is so many times rarer than a similar one is taken for a typing error


class LabeledExamples(NamedTuple):
    """The features, classes (`labels`) and clients (`clients`) of some rows, their lines, and a summary of the file."""

    features: np.ndarray
    labels: np.ndarray
    clients: np.ndarray
    line_numbers: np.ndarray
    read_summary: ReadSummary


def read_examples(table: Table, client: str, label: str, features: Sequence[str] | None = None) -> LabeledExamples:
    """Read examples from a table, given the names of the columns with the client, the label and the features.

    The client is the owner of an example in federated learning, such as a user or a hospital. By default the features
    are all other columns of numbers, except those that number the rows.

    **Raises:** `InputError` for an unknown column, if no feature is left, and as `Table.select` does.
    """
    client = table.resolve_column_name(client, "client")
    label = table.resolve_column_name(label, "label")
    if client == label:
        raise InputError("label", got=repr(label), expected="another column than that of the client")

    # There must be features, and they must not include the client or the label.
    notes: list[str] = []
    if features is None:
        features = _choose_features(table, [name for name in table.names if name not in (client, label)], notes)
    feature_names = [table.resolve_column_name(name, "features") for name in features]
    if not feature_names or client in feature_names or label in feature_names:
        got = f"{table.file} with the features {format_name_list(feature_names) or 'none'}"
        raise InputError("data", got, expected=f"numbers to predict from, beside {client} and {label}")

    # `select` drops the rows with empty cells, and reports that in a summary. A label such as NA is dropped too.
    columns_by_name, row_indices, summary = table.select(feature_names, texts=(client, label))
    has_label = ~np.isin(columns_by_name[label], _MISSING_LABELS)
    if not has_label.all():
        summary = summary.with_dropped_lines(f"without a value of {label}", table.line_numbers[row_indices[~has_label]])

    labels = _unify_spellings(columns_by_name[label][has_label], label, notes)
    clients = _unify_spellings(columns_by_name[client][has_label], client, notes)
    return LabeledExamples(
        features=np.column_stack([columns_by_name[name][has_label] for name in feature_names]),
        labels=labels,
        clients=clients,
        line_numbers=table.line_numbers[row_indices[has_label]],
        read_summary=summary.with_notes(*notes),
    )


def _choose_features(table: Table, candidates: list[str], notes: list[str]) -> list[str]:
    """Return the candidate columns that hold numbers and are no index. Add a note on the others to `notes`."""
    may_guess_index = table.options.index is not False  # The user can declare that the table has no index.

    def is_index(name: str) -> bool:
        """Return whether a column counts the rows, as 1, 2, 3 does, or is the table's index."""
        return (may_guess_index and table.is_row_counter(name)) or name == table.index_column

    def lacks_numbers(name: str) -> bool:
        """Return whether a column is empty, or holds text or dates."""
        is_empty = table.column_kind(name) == "nothing"

        return is_empty or table.can_label_rows(name)

    # Give each rejected column a reason. If both apply, the union of the dicts keeps "not numbers".
    index_reasons = {name: "row labels" for name in candidates if is_index(name)}
    content_reasons = {name: "not numbers" for name in candidates if lacks_numbers(name)}
    reason_by_name = index_reasons | content_reasons
    if reason_by_name:
        rejected = format_name_list([f"{name} ({reason})" for name, reason in reason_by_name.items()])
        notes.append(f"not features: {rejected}; --option features=A,B chooses them")
    return [name for name in candidates if name not in reason_by_name]


def _unify_spellings(texts: np.ndarray, column_name: str, notes: list[str]) -> np.ndarray:
    """Replace a rare spelling such as `Ill.` by a far more common one such as `ill`, and say so in `notes`.

    Spellings belong together if they differ only in case, Unicode form or final periods.
    """
    counts = Counter(texts.tolist())
    commonest_by_key = dict[str, str]()
    replacements = dict[str, str]()

    # The texts come in order of falling frequency, so the first with each key is its commonest spelling.
    for text, count in counts.most_common():
        key = unicodedata.normalize("NFKC", text).casefold().rstrip(".")
        commonest = commonest_by_key.setdefault(key, text)
        if _MIN_SPELLING_RATIO * count <= counts[commonest]:
            replacements[text] = commonest

    if replacements:
        changes = [f"{rare!r} is read as {common!r}" for rare, common in replacements.items()]
        notes.append(f"{column_name}: {format_name_list(changes, 4)}")
    return np.array([replacements.get(text, text) for text in texts.tolist()], object)
