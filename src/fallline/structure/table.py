"""Read and check the table from which a graph is learned, and center and scale its columns."""

from __future__ import annotations

from collections.abc import Hashable
from typing import NamedTuple

import numpy as np
from jaxtyping import Float
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import check_finite, detached
from ..core.errors import InputError
from .order import find_dependent_variables

__all__ = ["Table", "read_table"]

_MIN_RELATIVE_DEVIATION = 1e-13  # a column that varies less, relative to its largest entry, varies only by rounding
_MAX_CORRELATION = 1 - 1e-10  # above this, one column is a multiple of the other but for rounding
_MAX_NAMED_COLUMNS = 8  # so that an error message stays short


class Table(NamedTuple):
    """A table with centered columns.

    `deviations` are the columns' standard deviations in the user's units, and `unit` is the smallest of them. `values`
    are divided by `unit`. All columns share this scale, since their relative variances determine the graph.
    """

    values: Float[np.ndarray, "n d"]
    names: tuple[Hashable, ...]
    deviations: Float[np.ndarray, " d"]
    unit: float

    @property
    def covariance(self) -> Float[np.ndarray, "d d"]:
        return self.values.T @ self.values / len(self.values)


def read_table(X: ArrayLike, *, require_independent: bool, is_binary: bool) -> Table:
    """Read and check a table or a data frame, center its columns, and divide them by the smallest standard deviation.

    **Arguments:**
    - `require_independent`: whether the columns must be linearly independent. Two proportional columns are always
      refused.
    - `is_binary`: whether only 0 and 1 are allowed.

    **Raises:** `InputError` for data that cannot be used. The message names the columns at fault.
    """
    values, names = read_columns(X)
    rows, columns = values.shape
    if is_binary and not np.all((values == 0) | (values == 1)):
        raise InputError("X", got="other numbers than 0 and 1", expected="bits, for this score")
    if rows < 2 or (require_independent and rows <= columns):
        raise InputError(
            "X", got=f"{rows} rows for {columns} columns", expected="more rows than columns, or score='lasso'"
        )

    # Divide by the largest entry first, so that squares neither overflow nor underflow.
    column_maxima = np.max(np.abs(values), axis=0)
    largest_entry = float(np.max(column_maxima)) or 1.0
    scaled = values / largest_entry
    centered = scaled - np.mean(scaled, axis=0)
    scaled_deviations = np.std(centered, axis=0)

    # A column is constant if it varies only by rounding, relative to its own largest entry.
    constant_columns = np.flatnonzero(scaled_deviations <= _MIN_RELATIVE_DEVIATION * column_maxima / largest_entry)
    if len(constant_columns) > 0:
        name = names[constant_columns[0]]
        raise InputError("X", got=f"column {name!r}, which is constant", expected="columns that vary: leave it out")

    # All columns are divided by the same number, since their relative variances determine the graph.
    min_scaled_deviation = np.min(scaled_deviations)
    table = Table(
        values=centered / min_scaled_deviation,
        names=names,
        deviations=scaled_deviations * largest_entry,
        unit=float(min_scaled_deviation) * largest_entry,
    )

    correlations = _compute_correlations(table.covariance, scaled_deviations)
    _refuse_redundant_columns(table, correlations, require_independent=require_independent)
    return table


def _compute_correlations(
    covariance: Float[np.ndarray, "d d"], deviations: Float[np.ndarray, " d"]
) -> Float[np.ndarray, "d d"]:
    """Convert a covariance matrix to correlations, for columns that were divided by the smallest of `deviations`.

    `deviations` are the standard deviations of the columns before that division. After it, column i has the standard
    deviation deviations[i] / min(deviations).
    """
    return covariance / deviations / deviations[:, None] * np.min(deviations) ** 2


def read_columns(X: ArrayLike) -> tuple[Float[np.ndarray, "n d"], tuple[Hashable, ...]]:
    """Convert a table to finite float64 numbers. Return them with the names of the columns, or else their indices."""
    expected = "a table of real numbers, of shape (n, d)"
    try:
        array = np.asarray(detached(X))
    except Exception:  # NumPy refuses rows of different lengths, and JAX's tracers
        raise InputError("X", got=trees.describe_array(X), expected=expected) from None

    may_be_real = array.dtype.kind in "biufO"  # a data frame with columns of several types becomes an object array
    if not may_be_real or array.ndim != 2 or array.size == 0:
        raise InputError("X", got=trees.describe_array(array), expected=expected)

    # Convert one column at a time, so that an error can name it.
    names = tuple(getattr(X, "columns", range(array.shape[1])))
    values = np.empty(array.shape)
    for index, name in enumerate(names):
        try:
            values[:, index] = array[:, index]
        except TypeError, ValueError:
            raise InputError(
                "X", got=f"column {name!r} without numbers", expected="numbers alone: leave it out"
            ) from None
    check_finite("X", values)
    return values, names


def _refuse_redundant_columns(
    table: Table, correlations: Float[np.ndarray, "d d"], *, require_independent: bool
) -> None:
    """Raise an `InputError` for two proportional columns, and with `require_independent` for any linear relation."""
    proportional_pairs = np.argwhere(np.triu(np.abs(correlations), 1) > _MAX_CORRELATION)
    redundant_columns = []
    if len(proportional_pairs) > 0:
        redundant_columns = proportional_pairs[0].tolist()
    elif require_independent:
        redundant_columns = find_dependent_variables(table.covariance)

    if redundant_columns:
        names = ", ".join(repr(table.names[index]) for index in redundant_columns[:_MAX_NAMED_COLUMNS])
        raise InputError(
            "X", got=f"columns that determine each other, {names}", expected="independent ones: leave one out"
        )
