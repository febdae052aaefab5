"""A data frame among the data of a `FiniteSum`. Solvers cut a matrix, whose columns the loss may read by name.

`FiniteSum.data` has the plain matrix. A run attaches the columns of integers that its precision would round.
"""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Hashable, Iterable, Iterator, Mapping
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..arrays import inputs, trees
from ..arrays._columns import column_names
from ..errors import InputError, is_traced, join_first_names

__all__ = ["FrameRows", "NamedColumns", "is_frame"]

_MAX_EXACT_INTEGER = 2**24  # in float32
_MAX_NAMES_SHOWN = 10  # in a message
_EXPECTED_NUMBERS = "finite numbers in each column that the loss reads; give categories and times as numbers"


class _Column(NamedTuple):
    """A column's `position` in the matrix and the `kind` of its dtype, or the `defect` for which it is left out.

    In JAX it is read in `dtype`, with the `warnings` if float32 has rounded it. It `is_large` if it holds integers that
    float32 would round.
    """

    name: Hashable
    position: int
    kind: str
    defect: str | None
    dtype: np.dtype | None = None
    warnings: tuple[str, ...] = ()
    is_large: bool = False


class MatrixWithIntegers(NamedTuple):
    """A `matrix`, and by their position those of its columns of `integers` that float32 would round."""

    matrix: PyTree
    integers: dict[int, PyTree]


def is_frame(node: object) -> bool:
    """Tell whether this is a frame of pandas or Polars with named columns. A lazy one has no `__array__`."""
    return hasattr(type(node), "__array__") and any(isinstance(name, str) for name in column_names(node))


class FrameRows:
    """Reads rows of a `frame` in the form "matrix", or as `NamedColumns`. Unread columns may hold anything."""

    _large_integers: Mapping[int, np.ndarray] = {}  # by their position in the matrix

    def __init__(self, frame: PyTree):
        columns = []
        large_integers = {}
        position = 0
        for name, values in _iterate_columns(frame):
            column = _describe_column(name, position, values)
            columns.append(column)
            if column.is_large:
                large_integers[position] = values.copy()
            position += column.defect is None
        self._columns = tuple(columns)
        self._large_integers = large_integers
        self.forms = ("matrix", "names") if position == len(columns) else ("names",)
        if not position:
            self.check_all_columns()

    def check_all_columns(self) -> None:
        """Raise `InputError` unless the whole frame is a matrix of finite numbers."""
        for column in self._columns:
            _check_column(column)

    def encode(self, frame: PyTree) -> np.ndarray:
        """Return the matrix that stands for all rows."""
        pairs = zip(self._columns, _iterate_columns(frame), strict=True)
        arrays = [values for column, (_, values) in pairs if column.defect is None]
        matrix = np.column_stack(arrays)
        if len({values.dtype.kind == "b" for values in arrays}) > 1 or inputs.needs_64_bits(matrix):
            return matrix.astype(np.result_type(matrix.dtype, np.float32), copy=False)  # as a dense layer needs it
        return matrix

    def attach_integers(self, matrix: PyTree, *, for_jax: bool) -> PyTree:
        """Return a matrix with its columns of large integers. JAX needs none that it reads as floats."""
        if isinstance(matrix, MatrixWithIntegers):
            return matrix
        large = [column for column in self._columns if column.is_large and not (for_jax and _is_read_as_float(column))]
        integers = {column.position: self._recover_integers(matrix, column.position) for column in large}
        integers = {position: values for position, values in integers.items() if values is not None}
        return MatrixWithIntegers(matrix, integers) if integers else matrix

    def _recover_integers(self, matrix: PyTree, position: int) -> PyTree:
        """Return a column's exact integers, or None if they are lost. The user may have selected or changed rows."""
        exact = self._large_integers[position]
        values = matrix[:, position].real
        arrays = jnp if is_traced(values) else np
        with np.errstate(invalid="ignore"):  # The largest integers round to a float beyond their range.
            integers = arrays.asarray(values).astype(arrays.result_type(exact))
        if len(values) != len(exact):
            return None if _rounds_integers(matrix) else integers
        return arrays.where(values == exact.astype(values.dtype), exact, integers)

    def decode(self, rows: PyTree, form: str) -> PyTree:
        """Return some rows of the encoded frame in this form."""
        if is_frame(rows):
            return rows
        matrix, integers = rows if isinstance(rows, MatrixWithIntegers) else (rows, {})
        if form == "names":
            return NamedColumns(matrix, integers, self._columns)
        _warn_if_rounded(matrix, self._columns)
        return matrix


def _iterate_columns(frame: PyTree) -> Iterator[tuple[Hashable, np.ndarray]]:
    by_position = getattr(frame, "iloc", frame)  # The names of pandas may repeat.
    for position, name in enumerate(column_names(frame)):
        yield name, inputs.as_numpy(by_position[:, position])


def _describe_column(name: Hashable, position: int, values: np.ndarray) -> _Column:
    """Describe a column, which JAX is to read as it would read the same array in a dictionary."""
    kind = values.dtype.kind
    if kind not in "biufc" or values.ndim != 1:
        return _Column(name, position, kind, "does not hold numbers")
    if count := np.count_nonzero(~np.isfinite(values)):
        return _Column(name, position, kind, f"has {count} NaN or infinite entries")

    is_integer = kind in "iu"
    is_large = is_integer and max(-int(values.min(initial=0)), int(values.max(initial=0))) > _MAX_EXACT_INTEGER
    dtype = values.dtype
    if is_integer and inputs.needs_64_bits(values):
        dtype = np.dtype(float)
    elif is_integer and not is_large:
        dtype = np.dtype(np.int64)
    with jax.enable_x64(False):
        messages = inputs.list_narrowing_warnings(values)
    messages = tuple(message.replace(trees.describe_array(values), f"the column {name!r}") for message in messages)
    return _Column(name, position, kind, None, dtype, messages, is_large)


def _is_tensor(array: PyTree) -> bool:
    return hasattr(array, "detach")


def _is_read_as_float(column: _Column) -> bool:
    return column.dtype is not None and column.dtype.kind in "fc"


def _rounds_integers(matrix: PyTree) -> bool:
    """Tell whether an array or a tensor has floats of fewer than 64 bits."""
    return str(matrix.dtype).removeprefix("torch.") in ("float32", "complex64", "float16", "bfloat16")


def _warn_if_rounded(matrix: PyTree, columns: Iterable[_Column]) -> None:
    if not _is_tensor(matrix) and _rounds_integers(matrix):
        for column in columns:
            inputs.warn_about_narrowing(column.warnings)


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
            return self._read(self._find(key))

        columns = list(map(self._find, key))
        are_integers = all(column.kind in "iu" for column in columns)
        if are_integers and any(column.is_large or column.position in self._integers for column in columns):
            stack = sys.modules["torch"].stack if _is_tensor(self._matrix) else jnp.stack
            return stack(list(map(self._read, columns)), -1)
        _warn_if_rounded(self._matrix, columns)
        return _cast(self._matrix[..., np.array([column.position for column in columns], np.int32)], columns)

    def _read(self, column: _Column) -> PyTree:
        if column.position in self._integers:
            return self._integers[column.position]
        needs_integers = column.is_large and (_is_tensor(self._matrix) or not _is_read_as_float(column))
        if needs_integers and _rounds_integers(self._matrix):
            got = f"rows of a frame in which float32 has rounded the integers of the column {column.name!r}"
            raise InputError("data", got, expected="a new FiniteSum of these rows, or a dictionary of columns")
        _warn_if_rounded(self._matrix, [column])
        return _cast(self._matrix[..., column.position], [column])

    def _find(self, name: Hashable) -> _Column:
        matches = [column for column in self._columns if column.name == name]
        if len(matches) != 1:
            names = join_first_names(list(map(repr, self.columns)), _MAX_NAMES_SHOWN)
            raise InputError("data", f"a frame with the columns {names}", f"one column {name!r}, which the loss reads")
        _check_column(matches[0])
        return matches[0]


def _cast(values: PyTree, columns: list[_Column]) -> PyTree:
    """Give columns of the matrix the dtype that they have without the others. Those of several kinds become floats."""
    kinds = {column.kind for column in columns}
    if kinds == {"b"}:
        return values != 0
    if "c" not in kinds:
        values = values.real
    are_integers = kinds <= {"i", "u"}

    if not _is_tensor(values):
        # The columns in a pickle of release 0.9.0 have no dtype.
        fallback = np.int64 if are_integers else values.dtype
        dtypes = [fallback if column.dtype is None else column.dtype for column in columns]
        dtype = np.result_type(*dtypes) if are_integers or len(kinds) == 1 else np.result_type(*dtypes, np.float32)
        return values.astype(jax.dtypes.canonicalize_dtype(dtype) if isinstance(values, jax.Array) else dtype)
    if are_integers and values.is_floating_point() and values.element_size() < 4:
        raise InputError(
            "data", got="a frame with integers, for weights of 16 bits", expected="a dictionary of columns"
        )
    return values.long() if are_integers else values
