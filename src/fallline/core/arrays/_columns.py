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
    """Return a data frame with its columns reordered to match `names`. `argument` names it in an error message.

    The table is returned as it is if it is a plain array, has another number of columns, or differs only by names that
    occur in no other position, such as `x_after` in the place of `x_before`.

    **Raises:** `InputError` if some of the names occur in other positions, but the columns are no permutation of
    `names`.
    """
    columns = column_names(table)
    if len(columns) != len(names):
        return table

    # A column keeps its position if it has the expected name, or if neither name occurs in the other table.
    keeps_position = (
        column == name or (column not in names and name not in columns)
        for column, name in zip(columns, names, strict=True)
    )
    if all(keeps_position):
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
