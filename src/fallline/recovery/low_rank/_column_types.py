"""Turn the categories of a data frame into numbers for the imputer, and its estimates back into each column's type."""

from __future__ import annotations

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike

from ._table_transformer import Table

__all__ = ["Categories", "encode_categories", "find_categories", "list_indicators", "restore_types"]

Categories = dict[int, pd.Index]
"""The values of each categorical column, the commonest first, by the column's position."""

_MAX_CATEGORIES = 50  # Each takes a column of the model. Rarer ones, such as names, are kept but never predicted.


def find_categories(X: ArrayLike) -> Categories:
    """Find the columns of categories, truth values or words. Text among more numbers is likely a mistake."""
    categories = {}
    for position, (_, column) in enumerate(X.items() if isinstance(X, pd.DataFrame) else ()):
        if column.count() == 0:
            continue
        kind = pd.api.types.infer_dtype(column)
        has_words = (
            kind == "string" and np.mean(pd.isna(pd.to_numeric(column.dropna().unique(), errors="coerce"))) >= 0.5
        )
        if has_words or kind in ("categorical", "boolean"):
            counts = column.astype(object).value_counts()
            repeated_count = np.sum(counts > 1)  # The indicator of a single row would only add noise.
            categories[position] = counts.index[: np.clip(repeated_count, 1, _MAX_CATEGORIES)].infer_objects()
    return categories


def encode_categories(X: ArrayLike, categories: Categories) -> ArrayLike:
    """Replace each category by its position in `categories`, or by NaN if it has none, and each time by seconds."""
    dtypes = X.dtypes if isinstance(X, pd.DataFrame) else ()
    time_positions = [position for position, dtype in enumerate(dtypes) if dtype.kind in "mM"]
    if not (categories or time_positions):
        return X
    frame = pd.DataFrame(X, copy=True)
    for position in time_positions:
        frame.isetitem(position, _to_seconds(frame.iloc[:, position]))
    for position in categories.keys() & range(frame.shape[1]):
        codes = categories[position].astype(object).get_indexer(frame.iloc[:, position].astype(object))
        frame.isetitem(position, np.where(codes < 0, np.nan, codes))
    return frame


def _to_seconds(times: pd.Series) -> np.ndarray:
    """Convert durations to seconds, and dates to seconds since 1970."""
    if times.dtype.kind == "M":
        times = pd.Series(pd.to_datetime(times.tolist(), utc=True)) - pd.Timestamp("1970", tz="UTC")
    return times.dt.total_seconds().to_numpy(float, na_value=np.nan)


def list_indicators(width: int, categories: Categories) -> tuple[np.ndarray, np.ndarray]:
    """Return for each column of the model its column of the table, and the code that it indicates, or 0 for numbers.

    The commonest category has no indicator, which would make the covariance singular.
    """
    pairs = []
    for position in range(width):
        codes = range(1, len(categories.get(position, ())))
        pairs += [(position, code) for code in codes or [0]]
    sources, codes = np.transpose(pairs)
    return sources, codes


def restore_types(X: ArrayLike, filled: Table, categories: Categories) -> Table | pd.DataFrame:
    """Fill the gaps of `X` from a table of numbers and codes. Each column of a data frame keeps its type."""
    if not isinstance(X, pd.DataFrame):
        return np.asarray(restore_types(pd.DataFrame(X), filled, categories)) if categories else filled

    frame = pd.DataFrame(filled, index=X.index, columns=X.columns, copy=True)
    for position, dtype in enumerate(X.dtypes):
        if position not in categories and (dtype == np.float64 or dtype.kind not in "iufmM"):
            continue
        column = X.iloc[:, position]
        values = column.to_numpy(object, copy=True)  # Floats would round large integers.
        is_missing = pd.isna(values)  # In pandas 2, a nullable column does not count its NaN as missing.
        estimates = filled[is_missing, position]
        if position in categories:
            estimates = categories[position][estimates.astype(int)]
            if isinstance(dtype, pd.CategoricalDtype):  # New rows may lack some categories of the training rows.
                absent = estimates.difference(dtype.categories, sort=False)
                dtype = column.cat.add_categories(absent).dtype if len(absent) else dtype
            elif is_missing.all():  # pandas takes a column of NaN for one of floats.
                dtype = estimates.dtype
        elif dtype.kind in "iu":
            limits = np.iinfo(getattr(dtype, "numpy_dtype", dtype.type))
            estimates = [min(max(round(estimate), limits.min), limits.max) for estimate in estimates]
        elif dtype.kind == "m":
            estimates = list(pd.to_timedelta(estimates, unit="s").as_unit(column.dt.unit))
        elif dtype.kind == "M":
            estimates = list(
                pd.to_datetime(estimates.round(), unit="s", utc=True).tz_convert(getattr(dtype, "tz", None))
            )

        values[is_missing] = estimates
        frame.isetitem(position, pd.Series(values, X.index, object).astype(dtype))
    return frame
