"""Checks of what nodes say. A node may be broken, so no number of its own may size an array or a loop unchecked."""

from __future__ import annotations

import math
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ...core.results.records import matches_schema
from .._ferret.projection import Sketch

__all__ = ["as_number", "as_text", "find_fault_in_greeting", "has_valid_budgets"]

_MAX_TEXT_LENGTH = 500  # characters of a node's text in the server's log
_MAX_ROWS = 2**31  # rows are counted in 32 bits
_MAX_ROW_BYTES = 2**28  # of one example, for which the server allocates zeros; a long video has less
_MAX_DEPTH = 32  # of the containers around a node's arrays
_MAX_AXES = 32  # NumPy's own limit before version 2
_GREETING_LISTS = {"columns": [str], "widths": [int], "layers": [{"weights": int, "axes": [int], "bias": (int, None)}]}


def as_number(value: object) -> float | None:
    """Return a value from JSON as a float; None if it is no number, or an integer that no float can hold."""
    if not isinstance(value, int | float):
        return None
    try:
        return float(value)
    except OverflowError:
        return None


def as_text(value: object) -> str:
    """Return a value from JSON as one short line without control characters."""
    text = str(value)
    line = "".join(character if character.isprintable() else " " for character in text[:_MAX_TEXT_LENGTH])
    return line + " …" if len(text) > _MAX_TEXT_LENGTH else line


def find_fault_in_greeting(greeting: Mapping[str, object]) -> str:
    """Say why a node's description of its data cannot be used, or return "" if it can.

    `greeting` is the JSON with which the node has answered the server's greeting. It states the node's number of rows
    ("size"), optionally its "place" in the order of the clients, and the containers, shapes and dtypes of a row
    ("form").
    """
    size = greeting.get("size")
    has_valid_size = type(size) is int and 0 < size < _MAX_ROWS
    if not has_valid_size or not isinstance(greeting.get("place"), int | None):
        return "it does not state its place and its number of rows as integers"

    # The lists of columns and layers are optional, but must have the right types of entries.
    has_valid_lists = all(matches_schema(greeting.get(name, []), form) for name, form in _GREETING_LISTS.items())
    row_bytes = _count_row_bytes(greeting.get("form"), _MAX_DEPTH)
    if not has_valid_lists or row_bytes is None:
        return "it does not describe its data"
    if row_bytes > _MAX_ROW_BYTES:
        return f"one of its rows would take more than {_MAX_ROW_BYTES // 2**20} MiB"
    return ""


def _count_row_bytes(form: object, depth: int) -> int | None:
    """Count the bytes of one row of a node's data, from the node's description `form`.

    An array is described as `{"array": [shape, dtype]}`. A container is described as `{kind: [(name, form), …]}`.

    Return None if the description is malformed, or if it has more than `depth` levels.
    """
    if depth == 0 or not isinstance(form, dict) or len(form) != 1:
        return None
    ((kind, parts),) = form.items()
    if not isinstance(parts, list | tuple):
        return None
    if kind == "array":
        return _count_array_bytes(*parts) if len(parts) == 2 else None

    def is_named_pair(part: object) -> bool:
        return isinstance(part, list | tuple) and len(part) == 2 and type(part[0]) in (str, int)

    is_container = kind in ("dict", "list", "tuple") and all(is_named_pair(part) for part in parts)
    if not is_container:
        return None
    total_bytes = 0
    for _, part_form in parts:
        part_bytes = _count_row_bytes(part_form, depth - 1)
        if part_bytes is None:
            return None
        total_bytes += part_bytes
    return total_bytes


def _count_array_bytes(shape: object, dtype_name: object) -> int | None:
    """Count the bytes of an array from its stated shape and dtype, or return None if these are invalid."""
    if not isinstance(shape, list | tuple) or len(shape) >= _MAX_AXES:
        return None
    if not isinstance(dtype_name, str) or not dtype_name.isalnum():
        return None
    has_valid_lengths = all(type(length) is int and length >= 0 for length in shape)
    if not has_valid_lengths:
        return None

    try:
        dtype = jnp.dtype(dtype_name)
    except TypeError, ValueError, Warning:  # NumPy warns about some old names.
        return None
    is_numeric = jnp.issubdtype(dtype, jnp.number) or dtype == np.bool_
    if not is_numeric:
        return None

    # An empty axis counts as length 1, because a sum over that axis would allocate all the other axes.
    return math.prod(max(length, 1) for length in shape) * dtype.itemsize


def has_valid_budgets(message: PyTree) -> bool:
    """Whether Ferret's sketches in a reply divide their directions properly. All parties loop over them."""
    for part in jax.tree.leaves(message, is_leaf=lambda part: isinstance(part, Sketch)):
        if isinstance(part, Sketch):
            budget = np.asarray(part.budget, np.int64)
            if budget.min() < 1 or budget.sum() > len(part.coefficients):
                return False
    return True
