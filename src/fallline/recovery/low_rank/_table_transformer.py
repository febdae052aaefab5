"""The base of the estimators that transform tables with missing entries."""

from __future__ import annotations

from typing import Any

import numpy as np
import pandas as pd
from jaxtyping import Float
from numpy.typing import ArrayLike
from sklearn.base import BaseEstimator, OneToOneFeatureMixin, TransformerMixin
from sklearn.utils import Tags
from sklearn.utils.validation import validate_data

from ...core.arrays.inputs import masked_to_nan
from ...core.errors import InputError, join_first_names, warn_user
from ...parts.scaling import column_names

__all__ = ["MAX_NAMED", "Table", "TableTransformer"]


Table = Float[np.ndarray, "n d"]
MAX_NAMED = 4


class TableTransformer(OneToOneFeatureMixin, TransformerMixin, BaseEstimator):
    """A transformer that accepts NaN, and returns a data frame for a data frame."""

    def __sklearn_tags__(self) -> Tags:
        tags = super().__sklearn_tags__()
        tags.input_tags.allow_nan = True
        return tags

    def _convert_table(self, X: ArrayLike, *, reset: bool) -> Table:
        """Validate `X` and return it as a float64 array, with NaN for missing entries.

        `reset` is true in `fit`, which stores the number and the names of the columns. Otherwise they are compared with
        the stored ones.
        """
        numeric_input: Any = X

        # Convert a data frame's columns of other dtypes here, so that an error can name them.
        if isinstance(X, pd.DataFrame):
            nonnumeric_columns = [repr(name) for name, dtype in X.dtypes.items() if dtype.kind not in "biuf"]
            try:
                numeric_input = X.astype(np.float64) if nonnumeric_columns else X
            except TypeError, ValueError:
                got = f"columns that may not be numbers ({join_first_names(nonnumeric_columns, MAX_NAMED)})"
                raise InputError("X", got, expected="numbers: encode the others, or use a ColumnTransformer") from None

        table: Any = validate_data(
            self, masked_to_nan(numeric_input), reset=reset, dtype=np.float64, ensure_all_finite="allow-nan"
        )
        if reset and np.isnan(table).all():
            raise InputError("X", got="no known entry", expected="at least one")
        return table

    def _warn_of_empty_columns(self, X: ArrayLike, table: Table) -> np.ndarray:
        """Warn of the columns without a known entry, and return which they are."""
        is_empty = np.asarray(np.isnan(table).all(axis=0))
        if is_empty.any():
            names = np.array(column_names(X, table.shape[1]))[is_empty].tolist()
            warn_user(
                f"X: the data do not determine {join_first_names(names, MAX_NAMED)}, "
                "without a known entry; filled with 0"
            )
        return is_empty

    @staticmethod
    def _label_like(X: ArrayLike, table: Table) -> Table | pd.DataFrame:
        """Give the table the index and the columns of `X`, if that is a data frame."""
        return pd.DataFrame(table, index=X.index, columns=X.columns) if isinstance(X, pd.DataFrame) else table
