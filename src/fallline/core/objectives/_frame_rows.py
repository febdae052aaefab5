"""A data frame among the data of a `FiniteSum`. Solvers cut a matrix, whose columns the loss may read by name."""

from __future__ import annotations

import dataclasses
from collections.abc import Hashable, Iterator
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..arrays import inputs
from ..arrays._columns import column_names
from ..errors import InputError, join_first_names

__all__ = ["FrameRows", "NamedColumns", "is_frame"]

_MAX_EXACT_INTEGER = 2**24  # in float32
_MAX_NAMES_SHOWN = 10  # in a message
_EXPECTED_NUMBERS = "finite numbers in each column that the loss reads; give categories and times as numbers"


class _Column(NamedTuple):
    """A column's `position` in the matrix and the `kind` of its dtype, or the `defect` for which it is left out."""

    name: Hashable
    position: int
    kind: str
    defect: str | None


class MatrixWithIntegers(NamedTuple):
    """A `matrix`, and by their position those of its columns of `integers` that float32 would round."""

    matrix: PyTree
    integers: dict[int, PyTree]


def is_frame(node: object) -> bool:
    """Tell whether this is a frame of pandas or Polars with named columns. A lazy one has no `__array__`."""
    return hasattr(type(node), "__array__") and any(isinstance(name, str) for name in column_names(node))


class FrameRows:
    """Reads rows of a `frame` in the form "matrix", or as `NamedColumns`. Unread columns may hold anything."""

    def __init__(self, frame: PyTree):
        columns = []
        position = 0
        for name, values in _iterate_columns(frame):
            defect = _describe_defect(values)
            columns.append(_Column(name, position, values.dtype.kind, defect))
            position += defect is None
        self._columns = tuple(columns)
        self.forms = ("matrix", "names") if position == len(columns) else ("names",)
        if not position:
            self.check_all_columns()

    def check_all_columns(self) -> None:
        """Raise `InputError` unless the whole frame is a matrix of finite numbers."""
        for column in self._columns:
            _check_column(column)

    def encode(self, frame: PyTree) -> PyTree:
        """Return the arrays that stand for all rows."""
        pairs = zip(self._columns, _iterate_columns(frame), strict=True)
        arrays = [values for column, (_, values) in pairs if column.defect is None]
        matrix = np.column_stack(arrays)
        integers = {
            position: values
            for position, values in enumerate(arrays)
            if values.dtype.kind in "iu" and np.abs(values).max(initial=0) > _MAX_EXACT_INTEGER
        }
        if len({values.dtype.kind == "b" for values in arrays}) > 1 or inputs.needs_64_bits(matrix):
            matrix = matrix.astype(np.result_type(matrix.dtype, np.float32), copy=False)  # as a dense layer needs it
        return MatrixWithIntegers(matrix, integers) if integers else matrix

    def decode(self, rows: PyTree, form: str) -> PyTree:
        """Return some rows of the encoded frame in this form."""
        if is_frame(rows):
            return rows
        matrix, integers = rows if isinstance(rows, MatrixWithIntegers) else (rows, {})
        return matrix if form == "matrix" else NamedColumns(matrix, integers, self._columns)


def _iterate_columns(frame: PyTree) -> Iterator[tuple[Hashable, np.ndarray]]:
    by_position = getattr(frame, "iloc", frame)  # The names of pandas may repeat.
    for position, name in enumerate(column_names(frame)):
        yield name, inputs.as_numpy(by_position[:, position])


def _describe_defect(values: np.ndarray) -> str | None:
    if values.dtype.kind not in "biufc" or values.ndim != 1:
        return "does not hold numbers"
    count = np.count_nonzero(~np.isfinite(values))
    return f"has {count} NaN or infinite entries" if count else None


def _check_column(column: _Column) -> None:
    if column.defect is not None:
        raise InputError(
            "data", got=f"a frame whose column {column.name!r} {column.defect}", expected=_EXPECTED_NUMBERS
        )


@jax.tree_util.register_dataclass
@dataclasses.dataclass(frozen=True)
class NamedColumns:
    """Rows of a frame: `rows["a"]` and `rows.a` are a column as an array, and `rows[["a", "b"]]` a matrix."""

    _matrix: PyTree
    _integers: dict[int, PyTree]
    _columns: tuple[_Column, ...] = dataclasses.field(metadata={"static": True})

    @property
    def columns(self) -> list[Hashable]:
        """The names of all columns of the frame."""
        return [column.name for column in self._columns]

    def __len__(self) -> int:
        return len(self._matrix)

    def __iter__(self) -> Iterator[Hashable]:
        return iter(self.columns)

    def __getattr__(self, name: str) -> PyTree:
        if name.startswith("_") or name not in self.columns:
            raise AttributeError(f"NamedColumns have no column {name!r}")
        return self[name]

    def __getitem__(self, key: PyTree) -> PyTree:
        if isinstance(key, tuple | slice):
            raise TypeError("NamedColumns are read by name, and not by position")
        if isinstance(key, Hashable):
            column = self._find(key)
            return self._integers.get(column.position, _cast(self._matrix[..., column.position], column.kind))

        columns = list(map(self._find, key))
        kinds = {column.kind for column in columns}
        has_one_exact_kind = len(kinds) == 1 and not any(column.position in self._integers for column in columns)
        matrix = self._matrix[..., np.array([column.position for column in columns], np.int32)]
        return _cast(matrix, kinds.pop()) if has_one_exact_kind else matrix

    def _find(self, name: Hashable) -> _Column:
        matches = [column for column in self._columns if column.name == name]
        if len(matches) != 1:
            names = join_first_names(list(map(repr, self.columns)), _MAX_NAMES_SHOWN)
            raise InputError("data", f"a frame with the columns {names}", f"one column {name!r}, which the loss reads")
        _check_column(matches[0])
        return matches[0]


def _cast(values: PyTree, kind: str) -> PyTree:
    """Give columns of the matrix their own kind of dtype again."""
    if kind == "b":
        return values != 0
    if kind not in "iu":
        return values.real if kind == "f" else values
    if not hasattr(values, "detach"):
        return values.real.astype(jnp.int32)
    if values.is_floating_point() and values.element_size() < 4:
        raise InputError(
            "data", got="a frame with integers, for weights of 16 bits", expected="a dictionary of columns"
        )
    return values.real.long()
