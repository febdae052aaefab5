"""Read a matrix with missing entries, with the labels of its rows and columns if it has any."""

from __future__ import annotations

import dataclasses
import itertools
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
from jaxtyping import Float, Int

from ..core.errors import InputError
from . import limits
from .arrays import describe_array, read_arrays
from .reading import ReadSummary, explain_os_error, format_name_list

if TYPE_CHECKING:
    from ._table_cells import TableCells
    from .table import Table

__all__ = [
    "KnownEntries",
    "LabeledMatrix",
    "extract_matrix",
    "load_matrix",
    "split_table",
]

_ARGUMENT = "--data"
_EXPECTED_ARRAYS = "a .npz file with matrix, missing entries NaN, or with rows, columns and values, all of shape (m,)"
_COORDINATE_ARRAYS = ("rows", "columns", "values")


class KnownEntries(NamedTuple):
    """The known entries of a matrix of this shape."""

    rows: Int[np.ndarray, " m"]
    columns: Int[np.ndarray, " m"]
    values: Float[np.ndarray, " m"]
    shape: tuple[int, int]


class LabeledMatrix(NamedTuple):
    """A matrix with the columns of `labels` in front of it and the `header` above both, and the summary of its file."""

    entries: KnownEntries
    read_summary: ReadSummary
    header: list[str] | None = None
    labels: tuple[list[str], ...] = ()


def load_matrix(path: Path | str, reader_options: Mapping[str, Any] | None = None) -> LabeledMatrix:
    """Read the known entries of a matrix from a file, with its labels and a summary.

    - `.npz` with `matrix`, where missing entries are NaN; or with `rows`, `columns`, `values`, and `shape` if the last
      rows or columns have no known entry;
    - `.npy`, like `matrix`;
    - `.mtx`: Matrix Market, coordinates or an array;
    - any other file is a table (`data.table.read_table`), perhaps with a header and with columns of labels.
      `reader_options` go to its reader.

    **Raises:** `InputError` for a file of another kind, or one that contradicts itself.
    """
    path = Path(path)
    suffix = path.suffix.lower()
    if suffix == ".mtx":
        entries = _read_matrix_market(path)
        file_format = "Matrix Market"
    elif suffix in (".npz", ".npy"):
        entries = _read_numpy(path)
        file_format = "NumPy"
    else:
        from .table import read_table  # only a table needs Arrow

        return extract_matrix(read_table(path, reader_options, _ARGUMENT), path)
    limits.check_size(_ARGUMENT, path, max(entries.shape), limits.MAX_MATRIX_SIDE, "rows or columns")
    return LabeledMatrix(entries, ReadSummary(path.name, file_format, _describe_entries(entries)))


def _describe_entries(entries: KnownEntries) -> str:
    return f"a matrix of {entries.shape[0]} × {entries.shape[1]} with {len(entries.values)} known entries"


def extract_matrix(table: Table, path: Path) -> LabeledMatrix:
    """Extract the matrix of a table that was read from `path`. The table's columns of text or dates label the rows.

    Missing cells are the unknown entries. Columns of `table` that share a name are renamed in place.
    """
    matrix, _ = split_table(table, path)
    return matrix


def split_table(table: Table, path: Path) -> tuple[LabeledMatrix, TableCells]:
    """Extract the matrix as `extract_matrix` does, and also return the cells from which it was read."""
    from ._table_cells import TableCells

    # Selecting a name that several columns share is an error, so such a name gets the column's number appended.
    unique_names = [
        f"{name}#{number}" if name in table.duplicate_names else name for number, name in enumerate(table.names, 1)
    ]
    table.rename_columns(unique_names)
    label_names = _find_label_columns(table)
    value_names = [name for name in table.names if name not in label_names]

    columns, row_indices, table_summary = table.select(value_names, keeps_missing=True)
    all_rows = np.column_stack(list(columns.values()))
    all_labels = [np.array(table.read_texts(name), object)[row_indices] for name in label_names]
    is_kept = ~_find_spacer_rows(all_rows, all_labels)
    matrix = all_rows[is_kept]

    entries = _extract_known_entries(path, matrix)
    matrix_summary = dataclasses.replace(table_summary, content=_describe_entries(entries), rows=len(matrix))
    labeled = LabeledMatrix(
        entries,
        read_summary=matrix_summary.with_notes(*_explain_labels(table, label_names)),
        header=_list_headings(table, [*label_names, *value_names]),
        labels=tuple(column[is_kept].tolist() for column in all_labels),
    )
    return labeled, TableCells(table, row_indices[is_kept], value_names)


def _find_spacer_rows(matrix: np.ndarray, labels: list[np.ndarray]) -> np.ndarray:
    """Mark the rows that have neither a label nor an entry. A matrix without columns of labels has none."""
    if not labels:
        return np.zeros(len(matrix), bool)
    return np.all([column == "" for column in labels], axis=0) & np.isnan(matrix).all(axis=1)


def _list_headings(table: Table, names: list[str]) -> list[str] | None:
    """Return the headings of these columns as the file or the user wrote them, or None if there is no header."""
    header = table.header if table.options.columns is None else table.names
    if header is None:
        return None
    heading_by_name = dict(zip(table.names, header, strict=True))
    return [heading_by_name[name] for name in names]


def _find_label_columns(table: Table) -> list[str]:
    """Return the names of the columns that label the rows of a matrix. At least one column is left for its entries."""
    may_have_labels = table.options.index is not False
    are_labels = [
        name == table.index_column or (may_have_labels and table.can_label_rows(name)) for name in table.names
    ]
    if not table.header:  # then only the first columns can be labels: elsewhere, text is a faulty entry
        are_labels = list(itertools.takewhile(bool, are_labels))
    label_names = list(itertools.compress(table.names, are_labels))
    return label_names[: len(table.names) - 1]


def _explain_labels(table: Table, label_names: list[str]) -> list[str]:
    """Write notes on which row and columns were taken as labels, each with the option that changes it."""
    notes = []
    if table.header is not None:
        notes.append("the header names the columns (--header 0 if there is none)")
    if label_names:
        notes.append(f"the rows are labeled by {format_name_list(label_names)} (--no-index if that is data)")
    elif table.options.index is None and table.is_row_counter(table.names[0]):
        notes.append("the first column counts up, and is taken as data (--index if it labels the rows)")
    return notes


def _read_numpy(path: Path) -> KnownEntries:
    """Read a NumPy file with a dense `matrix`, or with the `rows`, `columns` and `values` of the known entries."""
    arrays = read_arrays(path, _ARGUMENT, _EXPECTED_ARRAYS, single_array_name="matrix")
    if "matrix" in arrays:
        return _extract_known_entries(path, arrays["matrix"])

    for name in _COORDINATE_ARRAYS:
        if name not in arrays:
            raise InputError(
                _ARGUMENT, got=f"{path} with {', '.join(arrays) or 'nothing'}, no {name}", expected=_EXPECTED_ARRAYS
            )
    rows, columns, values = (arrays[name] for name in _COORDINATE_ARRAYS)
    have_integer_indices = rows.dtype.kind in "iu" and columns.dtype.kind in "iu"
    have_equal_shapes = rows.shape == columns.shape == values.shape
    if not (have_integer_indices and have_equal_shapes):
        got = ", ".join(f"{name}: {describe_array(arrays[name])}" for name in _COORDINATE_ARRAYS)
        raise InputError(_ARGUMENT, got, expected="whole numbers, whole numbers and numbers, all of one shape (m,)")

    shape = _read_shape(arrays.get("shape"), rows, columns)
    return KnownEntries(rows, columns, _to_finite_floats(path, values), shape)


def _read_shape(stored_shape: np.ndarray | None, rows: np.ndarray, columns: np.ndarray) -> tuple[int, int]:
    """Return the shape of a sparse matrix, after checking that it covers the indices `rows` and `columns`.

    Without a stored shape, the matrix ends at its last known row and column.
    """
    min_shape = tuple(int(indices.max()) + 1 if indices.size else 0 for indices in (rows, columns))
    shape = min_shape if stored_shape is None else tuple(np.ravel(stored_shape).tolist())
    is_integer_pair = len(shape) == 2 and all(isinstance(n, int | float) and float(n).is_integer() for n in shape)
    if not is_integer_pair or shape[0] < min_shape[0] or shape[1] < min_shape[1]:
        raise InputError(
            _ARGUMENT, got=f"shape: {shape[:4]}", expected=f"two numbers, at least {min_shape} as the indices say"
        )
    return int(shape[0]), int(shape[1])


def _read_matrix_market(path: Path) -> KnownEntries:
    """Read a Matrix Market file, dense or sparse, unless its header claims more entries than it can hold."""
    import scipy.io

    try:
        # The header gives rows, columns, entries, format, field and symmetry.
        _, _, entry_count, _, _, symmetry = scipy.io.mminfo(path)
        # An entry takes at least a byte, but a symmetric matrix stores only half of them.
        max_entries = path.stat().st_size * (1 if symmetry == "general" else 2)
        if entry_count > max_entries:
            got = f"{path}, a damaged file: it is too short for {entry_count} entries"
            raise InputError(_ARGUMENT, got, expected="a whole one")
        matrix: Any = scipy.io.mmread(path, spmatrix=False)
    except InputError:
        raise
    except (OSError, ValueError, TypeError, OverflowError) as error:
        raise InputError(_ARGUMENT, got=path, expected=f"a Matrix Market file{explain_os_error(error)}") from None

    # A dense file gives an array, and a sparse one a matrix in coordinate form.
    if isinstance(matrix, np.ndarray):
        return _extract_known_entries(path, matrix)
    shape = (int(matrix.shape[0]), int(matrix.shape[1]))
    return KnownEntries(matrix.row, matrix.col, _to_finite_floats(path, matrix.data), shape)


def _extract_known_entries(path: Path, matrix: np.ndarray) -> KnownEntries:
    """Return the entries of a dense matrix that are not NaN, after checking that they are finite real numbers."""
    if matrix.ndim != 2 or 0 in matrix.shape:
        raise InputError(_ARGUMENT, got=f"{path}: {describe_array(matrix)}", expected="a matrix")
    if matrix.dtype.kind not in "fiu":
        raise InputError(_ARGUMENT, got=f"{path}: {describe_array(matrix)}", expected="real numbers")

    dense = matrix.astype(np.float64, copy=False)
    if np.any(np.isinf(dense)):
        raise InputError(
            _ARGUMENT, got=f"{path}: an infinite entry", expected="numbers, and NaN where an entry is missing"
        )

    rows, columns = np.nonzero(~np.isnan(dense))
    if not len(rows):
        raise InputError(_ARGUMENT, got=f"{path}: no known entry", expected="at least one")
    return KnownEntries(rows, columns, dense[rows, columns], (dense.shape[0], dense.shape[1]))


def _to_finite_floats(path: Path, values: np.ndarray) -> Float[np.ndarray, " m"]:
    if values.dtype.kind not in "fiu" or not np.all(np.isfinite(values)):
        raise InputError(
            _ARGUMENT, got=f"{path}: values that are not finite real numbers", expected="only observed values"
        )
    return values.astype(np.float64)
