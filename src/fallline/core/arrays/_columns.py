"""Data frames that belong together are matched by the names of their columns, not by position."""

from __future__ import annotations

from collections.abc import Hashable

import jax
from jaxtyping import PyTree

from ..errors import InputError

__all__ = ["ColumnNames", "column_names", "reorder_columns", "reorder_frame_columns"]

ColumnNames = tuple[Hashable, ...]


def column_names(table: object) -> ColumnNames:
    """Names of the columns of a data frame; none for an array."""
    return tuple(getattr(table, "columns", ())) if hasattr(table, "dtypes") else ()


def reorder_columns(argument: str, table: PyTree, names: ColumnNames) -> PyTree:
    """Return a data frame with its columns in the order of the expected `names`.

    The table is returned unchanged if it is a plain array, if it has another number of columns, or if no column is
    misplaced. A column that was only renamed, such as `x_after` in the place of `x_before`, is not misplaced.

    **Raises:** `InputError` for the argument named `argument`, if a column is misplaced and no reordering gives
    `names`.
    """
    columns = column_names(table)
    if len(columns) != len(names):
        return table

    def is_in_place(column: Hashable, expected_name: Hashable) -> bool:
        if column == expected_name:
            return True
        is_renamed = column not in names and expected_name not in columns
        return is_renamed

    if all(map(is_in_place, columns, names)):
        return table

    has_duplicates = len(set(columns)) < len(columns)
    if set(columns) != set(names) or has_duplicates:
        raise InputError(
            argument, got=f"the columns {list(columns)}", expected=f"the columns {list(names)}, in any order"
        )
    return table[list(names)]


def reorder_frame_columns(argument: str, data: PyTree, template: PyTree) -> PyTree:
    """Reorder the columns of each frame in a pytree, such as `(X, y)`, as in the corresponding frame of `template`."""
    names = {path: column_names(leaf) for path, leaf in jax.tree.leaves_with_path(template, _is_list_of_numbers)}
    if not any(names.values()):
        return data
    return jax.tree.map_with_path(
        lambda path, leaf: reorder_columns(argument, leaf, names.get(path, ())), data, is_leaf=_is_list_of_numbers
    )


def _is_list_of_numbers(node: object) -> bool:
    """Whether this is a list of numbers, which holds no frame and would take long to walk."""
    return isinstance(node, list) and bool(node) and isinstance(node[0], int | float)
