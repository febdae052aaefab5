"""Check the examples and the trusted rows of `example_weights`, and prepare them for its fits."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import jax
import numpy as np
from jaxtyping import Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays._columns import column_names, reorder_columns
from ..core.arrays.inputs import as_floats
from ..core.errors import InputError
from ..core.models.tensors import without_tensors
from ..parts.balancing import Balance, balance

__all__ = ["NUM_FOLDS", "ExampleData", "check_rows", "prepare_data"]

NUM_FOLDS = 5  # of the trusted rows, so that each validated model still sees 80% of them


class ExampleData(NamedTuple):
    """The examples and the trusted rows, with the index of each one's class, and the fold of each trusted row."""

    rows: PyTree
    labels: PyTree
    trusted_rows: PyTree
    trusted_labels: PyTree
    folds: PyTree


def prepare_data(
    X: ArrayLike, y: ArrayLike, trusted: tuple[ArrayLike, ArrayLike]
) -> tuple[ExampleData, np.ndarray, Balance]:
    """Check the examples (X, y) and the `trusted` pair (X, y), and scale the columns of both in the same way.

    Return the prepared data, the sorted classes, and the scaling of the columns. In the prepared data, a label is the
    index of a class.
    """
    rows = check_rows("X", X)
    is_pair = isinstance(trusted, tuple | list) and len(trusted) == 2 and all(part is not None for part in trusted)  # pyright: ignore[reportUnnecessaryComparison]
    if not is_pair:
        raise InputError("trusted", got=type(trusted).__name__, expected="a pair (X, y): rows and their true classes")
    trusted_X, trusted_y = trusted
    reordered_X = reorder_columns("trusted[0]", trusted_X, column_names(X))
    trusted_rows = check_rows("trusted[0]", reordered_X, rows.shape[1])

    classes, labels = np.unique(_check_labels("y", y, len(rows)), return_inverse=True)
    trusted_classes = _check_labels("trusted[1]", trusted_y, len(trusted_rows))
    _check_same_classes(classes, trusted_classes)
    trusted_labels = np.searchsorted(classes, trusted_classes)

    scaling = _choose_scaling(rows)
    dtype = jax.dtypes.canonicalize_dtype(float)
    data = ExampleData(
        rows=scaling(rows).astype(dtype),
        labels=labels.astype(np.int32),
        trusted_rows=scaling(trusted_rows).astype(dtype),
        trusted_labels=trusted_labels.astype(np.int32),
        folds=_assign_stratified_folds(trusted_labels),
    )
    return data, classes, scaling


def _assign_stratified_folds(labels: np.ndarray) -> np.ndarray:
    """Return a cross-validation fold for each row, so that each class is spread evenly over the folds."""
    row_count = len(labels)
    rows_by_class = np.argsort(labels, kind="stable")
    folds = np.empty(row_count, np.int32)
    folds[rows_by_class] = np.arange(row_count) % min(NUM_FOLDS, row_count)
    return folds


def _check_same_classes(classes: np.ndarray, trusted_classes: np.ndarray) -> None:
    """Refuse trusted rows that lack a class of the examples or have another, and examples of a single class."""
    missing = [str(name) for name in classes if name not in trusted_classes]
    if missing:
        raise InputError(
            "trusted", got=f"no row of class {', '.join(missing)}", expected="at least one row of each class in y"
        )
    unknown = sorted({str(name) for name in trusted_classes if name not in classes})
    if unknown:
        raise InputError("trusted", got=f"rows of class {', '.join(unknown)}", expected="the classes that y has")
    if len(classes) < 2:
        raise InputError("y", got=f"the class {classes[0]} alone", expected="at least two classes")


def check_rows(argument: str, X: ArrayLike, columns: int | None = None) -> Float[np.ndarray, "rows d"]:
    """Convert rows of numbers to float64, and check their number of columns if that is given."""
    expected = "an array of shape (rows, columns)" if columns is None else f"rows of {columns} numbers, as the examples"
    with jax.enable_x64(True):
        rows = np.asarray(as_floats(argument, without_tensors(X), expected, ndim=2), np.float64)
    if columns is not None and rows.shape[1] != columns:
        raise InputError(argument, got=f"rows of {rows.shape[1]} numbers", expected=expected)
    return rows


def _check_labels(argument: str, y: ArrayLike, num_rows: int) -> np.ndarray:
    """Convert the class labels `y` to an array, and check that it holds `num_rows` whole numbers or strings.

    `argument` is the name of the argument in an error message.
    """
    expected = f"a class for each of {num_rows} rows, whole numbers or text"
    try:
        labels = np.asarray(without_tensors(y))
    except ValueError:  # rows of different lengths
        raise InputError(argument, got=type(y).__name__, expected=expected) from None
    if labels.dtype.kind == "O" and all(isinstance(name, str) for name in labels.flat):  # a column of a data frame
        labels = labels.astype(str)

    are_whole_floats = labels.dtype.kind == "f" and bool(np.all(labels == np.round(labels)))
    has_discrete_dtype = labels.dtype.kind in "iubUS"  # integers, booleans or strings
    if labels.shape != (num_rows,) or not (has_discrete_dtype or are_whole_floats):
        raise InputError(argument, got=f"{labels.dtype}{list(labels.shape)}", expected=expected)
    return labels


def _choose_scaling(rows: Float[np.ndarray, "n d"]) -> Balance:
    """Find the map to centered columns of mean variance 1. Each has its own scale unless they share a unit."""
    if not np.ptp(rows, axis=0).any():
        raise InputError("X", got="rows that are all equal", expected="columns that vary")
    scaling = balance(rows)
    return dataclasses.replace(scaling, stretch=scaling.stretch / np.sqrt(np.mean(scaling(rows) ** 2)))
