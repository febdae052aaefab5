"""Checks of what nodes say. A node may be broken, so no number of its own may size an array or a loop unchecked."""

from __future__ import annotations

import math
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core.results.records import matches_schema
from ._projection import Sketch

__all__ = ["as_number", "as_text", "find_fault_in_greeting", "has_valid_budgets"]

_MAX_TEXT_LENGTH = 500  # characters of a node's words in the server's log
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
    """Count the bytes of one row in a node's description of its data, or return None if that is malformed.

    `form_of` writes an array as `{"array": [shape, dtype]}` and a container as `{kind: [(name, form), …]}`. Containers
    may be nested up to `depth` times.
    """
    if depth == 0 or not isinstance(form, dict) or len(form) != 1:
        return None
    ((kind, parts),) = form.items()
    if not isinstance(parts, list | tuple):
        return None
    if kind == "array":
        return _count_array_bytes(*parts) if len(parts) == 2 else None

    are_named = all(isinstance(part, list | tuple) and len(part) == 2 and type(part[0]) in (str, int) for part in parts)
    if kind not in ("dict", "list", "tuple") or not are_named:
        return None
    sizes = [_count_row_bytes(part, depth - 1) for _, part in parts]
    return None if None in sizes else sum(size or 0 for size in sizes)


def _count_array_bytes(shape: object, dtype_name: object) -> int | None:
    """Count the bytes of an array from its stated shape and dtype, or return None if these are invalid."""
    if not (isinstance(shape, list | tuple) and len(shape) < _MAX_AXES and isinstance(dtype_name, str)):
        return None
    if not (dtype_name.isalnum() and all(type(length) is int and length >= 0 for length in shape)):
        return None
    try:
        dtype = jnp.dtype(dtype_name)
    except (TypeError, ValueError, Warning):  # NumPy warns of some old names
        return None
    if not (jnp.issubdtype(dtype, jnp.number) or dtype == np.bool_):
        return None
    # An axis of length 0 must not hide the others, which are allocated as soon as it is summed over.
    return math.prod(max(length, 1) for length in shape) * dtype.itemsize


def has_valid_budgets(message: PyTree) -> bool:
    """Whether Ferret's sketches in a reply divide their directions properly. All parties loop over them."""
    for part in jax.tree.leaves(message, is_leaf=lambda part: isinstance(part, Sketch)):
        if isinstance(part, Sketch):
            budget = np.asarray(part.budget, np.int64)
            if budget.min() < 1 or budget.sum() > len(part.coefficients):
                return False
    return True
