"""Turn the categories of a data frame into numbers for the imputer, and its estimates back into each column's type."""

from __future__ import annotations

import contextlib
import datetime
import re

import numpy as np
import pandas as pd
from numpy.typing import ArrayLike

from ...core.errors import InputError
from ...data._pandas_times import as_local_times, read_times
from ...data.cells import CODE_PATTERN
from ...data.numbers import AmbiguousError
from ._table_transformer import Table

__all__ = [
    "Categories",
    "TimeSamples",
    "encode_columns",
    "find_categories",
    "find_times",
    "list_indicators",
    "restore_types",
]

Categories = dict[int, pd.Index]
"""The values of each categorical column, the commonest first, by the column's position."""

TimeSamples = dict[int, pd.Series]
"""One known entry of each column of dates, periods or durations, by the column's position."""

_MIN_CODE_DIGITS = 5  # as in a postal code
_MAX_AMOUNT_DIGITS = 9  # Longer numbers that all have one length are those of accounts, orders or telephones.
_CODE_NAME = re.compile(  # A word of a column's name, also in camel case.
    r"(?:(?<![A-Za-z])|(?<=[a-z])(?=[A-Z]))(?i:zip|postal|plz|fips|zcta|sku|id|[a-z]*code)s?(?![a-z])"
)
_MAX_CATEGORIES = 50  # Each takes a column of the model. Rarer ones, such as names, are kept but never predicted.


def find_categories(X: ArrayLike) -> Categories:
    """Find the columns of categories, truth values, words or codes. Text among more numbers is likely a mistake."""
    categories = {}
    for position, (_, column) in enumerate(X.items() if isinstance(X, pd.DataFrame) else ()):
        if column.count() == 0:
            continue
        kind = pd.api.types.infer_dtype(column)
        if kind in ("categorical", "boolean") or (kind == "string" and _are_words_or_codes(column.dropna())):
            counts = column.astype(object).value_counts()
            repeated_count = np.sum(counts > 1)  # The indicator of a single row would only add noise.
            categories[position] = counts.index[: np.clip(repeated_count, 1, _MAX_CATEGORIES)].infer_objects()
    return categories


def _are_words_or_codes(cells: pd.Series) -> bool:
    texts: list[str] = [*cells.unique()]
    has_words = np.mean(pd.isna(pd.to_numeric(np.asarray(texts, object), errors="coerce"))) >= 0.5
    has_fixed_digits = all(text.isdigit() and len(text) == len(texts[0]) >= _MIN_CODE_DIGITS for text in texts)
    has_codes = all(text.isalnum() for text in texts) and any(re.search(CODE_PATTERN, text) for text in texts)

    # Amounts may have one length too. Unlike codes, they seldom repeat unless they are rounded.
    are_rare_or_round = 2 * len(texts) > len(cells) or all(text.endswith("00") for text in texts)
    may_be_amounts = (
        are_rare_or_round and len(texts[0]) <= _MAX_AMOUNT_DIGITS and not _CODE_NAME.search(str(cells.name))
    )
    return bool(has_words) or has_codes or (has_fixed_digits and not may_be_amounts)


def _has_long_integers(column: pd.Series) -> bool:
    """Tell whether a column of objects has integers that floats would round."""
    return pd.api.types.infer_dtype(column) == "integer" and any(float(cell) != int(cell) for cell in column.dropna())


def find_times(X: ArrayLike, fitted: TimeSamples) -> TimeSamples:
    """Find the columns of times. One that is empty or holds text counts only if it had times in the `fitted` table."""
    samples = {}
    for position, (_, column) in enumerate(X.items() if isinstance(X, pd.DataFrame) else ()):
        kind = pd.api.types.infer_dtype(column)
        has_labels = kind in ("string", "categorical", "interval")
        if position in fitted and (has_labels or not column.count()):
            samples[position] = fitted[position]
        elif not has_labels and (column.dtype.kind in "mM" or read_times(column) is not None):
            samples[position] = column.dropna().iloc[-1:].copy()
    return samples


def encode_columns(X: ArrayLike, categories: Categories, times: TimeSamples) -> ArrayLike:
    """Replace each category by its position in `categories`, or by NaN if it has none, and each time by seconds."""
    if not (categories or times):
        return X
    frame = pd.DataFrame(X, copy=True)
    for position in times.keys() & range(frame.shape[1]):
        frame.isetitem(position, _to_seconds(frame.iloc[:, position]))
    for position in categories.keys() & range(frame.shape[1]):
        codes = categories[position].astype(object).get_indexer(frame.iloc[:, position].astype(object))
        frame.isetitem(position, np.where(codes < 0, np.nan, codes))
    return frame


def _to_seconds(column: pd.Series) -> np.ndarray:
    """Convert durations to seconds, and dates and the starts of periods to seconds since 1970 in UTC."""
    if not column.count():
        return np.full(len(column), np.nan)
    times = None
    with contextlib.suppress(AmbiguousError):
        times = read_times(column)
    if times is None:
        got = f"{column.dropna().iloc[0]!r} in the column {column.name!r}"
        raise InputError("X", got, expected="times as in `fit`: convert them by pandas.to_datetime")
    stamps = times.stamps
    in_utc = times.clock
    if isinstance(stamps, pd.DatetimeIndex) and stamps.tz is not None:
        in_utc = as_local_times(stamps.tz_convert("UTC"))
    return np.where(np.isnat(in_utc), np.nan, in_utc.astype(np.int64) / 1e6)


def _from_seconds(seconds: np.ndarray, sample: pd.Series) -> list[object]:
    """Undo `_to_seconds`, for a column that holds the `sample`."""
    example = sample.iloc[0] if len(sample) else None
    if sample.dtype.kind == "m" or isinstance(example, datetime.timedelta):
        unit = sample.dt.unit if sample.dtype.kind == "m" else "us"
        return list(pd.to_timedelta(seconds, unit="s").as_unit(unit))
    in_utc = pd.to_datetime(seconds.round().astype("datetime64[s]"), utc=True)
    if isinstance(example, pd.Period):
        middles = in_utc.tz_localize(None) + (example.end_time - example.start_time) / 2
        return list(middles.to_period(example.freq))
    if type(example) is datetime.date:
        return list(in_utc.round("D").date)
    return list(in_utc.tz_convert(getattr(example, "tzinfo", getattr(sample.dtype, "tz", None))))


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


def restore_types(X: ArrayLike, filled: Table, categories: Categories, times: TimeSamples) -> Table | pd.DataFrame:
    """Fill the gaps of `X` from a table of numbers and codes. Each column of a data frame keeps its type."""
    if not isinstance(X, pd.DataFrame):
        return np.asarray(restore_types(pd.DataFrame(X), filled, categories, times)) if categories else filled

    frame = pd.DataFrame(filled, index=X.index, columns=X.columns, copy=True)
    for position, dtype in enumerate(X.dtypes):
        column = X.iloc[:, position]
        has_integers = dtype.kind in "iu" or (pd.api.types.is_object_dtype(dtype) and _has_long_integers(column))
        is_typed = position in categories or position in times or has_integers
        if not is_typed and (dtype == np.float64 or dtype.kind != "f"):
            continue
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
        elif position in times:
            if is_missing.all():  # pandas cannot tell the type, or the zone, of a column without a time.
                dtype = times[position].dtype
            elif isinstance(dtype, pd.CategoricalDtype):
                dtype = np.dtype(object)
            estimates = _from_seconds(estimates, times[position])
        elif dtype.kind in "iu":
            limits = np.iinfo(getattr(dtype, "numpy_dtype", dtype.type))
            estimates = [min(max(round(estimate), limits.min), limits.max) for estimate in estimates]
        elif has_integers:
            estimates = [round(estimate) for estimate in estimates]

        values[is_missing] = estimates
        frame.isetitem(position, pd.Series(values, X.index, object).astype(dtype))
    return frame
