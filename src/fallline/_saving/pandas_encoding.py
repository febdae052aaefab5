"""Split the objects of pandas into arrays and plain values for a saved result, and join them again.

The parts of an object are a list that begins with a word for its kind. These words are part of the file format.
"""

from __future__ import annotations

import contextlib
import datetime
import re

import numpy as np
import pandas as pd
from jaxtyping import PyTree

from ..core.checkpoints.array_file import require_content
from .file_types import check_zone, describe_zone

__all__ = ["join_pandas", "split_pandas"]

# Types whose name says all, and whose entries have a small size.
_NAMED_DTYPE = re.compile(r"U?Int\d+|Float\d+|boolean|str|string\[(python|pyarrow)\]")
_ARROW_TYPE = re.compile(r"u?int\d+|float|double|bool|(large_)?string|(date32|date64|time32|time64|duration)\[\w+\]")


def split_pandas(value: PyTree) -> list[PyTree] | None:
    """Return the parts of a table, a column, an index or a scalar of pandas, or None for any other object."""
    match value:
        case pd.DataFrame():
            return ["table", [_split_column(column) for _, column in value.items()], value.index, value.columns]
        case pd.Series():
            return ["series", _split_column(value), value.index, value.name]
        case pd.RangeIndex():
            return ["range index", value.start, value.stop, value.step, value.name]
        case pd.MultiIndex():
            return ["levels", list(value.levels), list(value.codes), list(value.names)]
        case pd.Index():
            return ["index", _split_column(value), value.name, getattr(value, "freqstr", None)]
        case pd.Timestamp():
            return ["timestamp", value.to_datetime64(), describe_zone(value)]
        case pd.Timedelta():
            return ["Timedelta", value.to_timedelta64()]
        case pd.Interval():
            return ["Interval", value.left, value.right, value.closed]
        case pd.Period():
            return ["Period", str(value), value.freqstr]
        case _:
            return ["NA"] if value is pd.NA else ["NaT"] if value is pd.NaT else None


def _split_column(column: PyTree) -> list[PyTree]:
    dtype = column.dtype
    array = column.array
    match dtype:
        case np.dtype():
            return ["array", column.to_numpy()]
        case pd.CategoricalDtype():
            return ["categories", array.codes, array.categories, array.ordered]
        case pd.DatetimeTZDtype():
            return ["zoned", array.tz_convert(None).to_numpy(), describe_zone(datetime.datetime.now(dtype.tz))]
        case pd.PeriodDtype():
            return ["periods", array.asi8, array.freqstr]
        case pd.IntervalDtype():
            return ["intervals", array.left, array.right, array.closed]
        case _:
            return _split_nullable(column)


def _split_nullable(column: PyTree) -> list[PyTree]:
    """Split a column of a nullable type or of Arrow's. One of an unknown type keeps its entries as objects."""
    dtype = column.dtype
    entries = column.astype(object).to_numpy(copy=True)
    entries[pd.isna(entries)] = None
    if isinstance(dtype, pd.ArrowDtype):
        arrow_type: PyTree = dtype.pyarrow_dtype
        if str(arrow_type).startswith("timestamp"):
            return ["arrow times", entries.tolist(), arrow_type.unit, arrow_type.tz]
        if _ARROW_TYPE.fullmatch(str(arrow_type)):
            return ["arrow", entries.tolist(), str(arrow_type)]
    name = f"string[{column.dtype.storage}]" if str(dtype) == "string" else str(dtype)
    is_named = _NAMED_DTYPE.fullmatch(name) and not isinstance(dtype, pd.ArrowDtype)
    return ["nullable", entries.tolist(), name] if is_named else ["array", entries]


def join_pandas(parts: list[PyTree]) -> object:
    """Undo `split_pandas`. The kinds with a capital letter include all that release 0.7.0 wrote."""
    match parts:
        case ["table", list(columns), pd.Index() as index, pd.Index() as names]:
            table = pd.DataFrame({position: _join_series(column) for position, column in enumerate(columns)})
            return table.set_axis(index).set_axis(names, axis=1) if columns else pd.DataFrame(None, index, names[:0])
        case ["series", column, pd.Index() as index, name]:
            return _join_series(column).set_axis(index).rename(name if not callable(name) else None)
        case ["range index", int(start), int(stop), int(step), name]:
            return pd.RangeIndex(start, stop, step, name=name)
        case ["levels", list(levels), list(codes), list(names)]:
            return pd.MultiIndex(levels, codes, names=names)
        case ["index", column, name, frequency]:
            array = _join_column(column)
            index = pd.Index(array, dtype=array.dtype, name=name, tupleize_cols=False)
            return _with_frequency(index, frequency)
        case ["timestamp", np.datetime64() as instant, zone]:
            stamp = pd.Timestamp(instant)
            return stamp if zone is None else stamp.tz_localize("UTC").tz_convert(check_zone(zone))
        case ["NA" | "NaT" as name]:
            return getattr(pd, name)
        case ["Index", list(labels), list(names)]:
            return pd.Index(labels, tupleize_cols=len(names) > 1).set_names(names)
        case ["DataFrame", dict(columns), pd.Index() as index]:
            require_content(all(np.shape(column) == index.shape for column in columns.values()), "whole columns")
            return pd.DataFrame(columns, index)
        case ["Series", np.ndarray() as values, pd.Index() as index, None, name]:
            return pd.Series(values, index, name=name)
        case ["Interval", left, right, str(closed)]:
            return pd.Interval(left, right, closed)  # pyright: ignore[reportArgumentType]
        case ["Period", str(text), str(frequency)]:
            return pd.Period(text, frequency)
        case ["Timestamp", str(text)]:
            require_content("/" not in text, "a time without the file of a zone")
            return pd.Timestamp(text)
        case ["Timedelta", str() | np.timedelta64() as duration]:
            return pd.Timedelta(duration)
        case _:
            raise ValueError("expected an object of pandas")


def _join_series(parts: list[PyTree]) -> pd.Series:
    array = _join_column(parts)
    return pd.Series(array, dtype=array.dtype, copy=True)


def _join_column(parts: list[PyTree]) -> PyTree:
    match parts:
        case ["array", np.ndarray() as array] if array.ndim == 1:
            return array
        case ["categories", np.ndarray() as codes, pd.Index() as categories, bool(ordered)]:
            return pd.Categorical.from_codes(codes, categories, ordered)
        case ["zoned", np.ndarray() as instants, zone]:
            return pd.DatetimeIndex(instants).tz_localize("UTC").tz_convert(check_zone(zone)).array
        case ["periods", np.ndarray() as ordinals, str(frequency)]:
            return pd.PeriodIndex.from_ordinals(ordinals, freq=frequency).array
        case ["intervals", pd.Index() as left, pd.Index() as right, str(closed)]:
            return pd.arrays.IntervalArray.from_arrays(left, right, closed)  # pyright: ignore[reportArgumentType]
        case ["nullable", list(entries), "str"] if not isinstance(pd.api.types.pandas_dtype("str"), pd.StringDtype):
            return np.fromiter(entries, object)  # pandas 2 holds text as objects.
        case ["nullable", list(entries), str(name)] if _NAMED_DTYPE.fullmatch(name):
            return pd.array(entries, dtype=name)
        case ["arrow", list(entries), str(name)] if _ARROW_TYPE.fullmatch(name):
            from ..data.arrow import pa

            return pd.arrays.ArrowExtensionArray(pa.array(entries, pa.type_for_alias(name)))
        case ["arrow times", list(entries), str(unit), zone]:
            from ..data.arrow import pa

            return pd.arrays.ArrowExtensionArray(pa.array(entries, pa.timestamp(unit, zone and check_zone(zone))))
        case _:
            raise ValueError("expected a column of pandas")


def _with_frequency(index: pd.Index, frequency: str | None) -> pd.Index:
    """Give an index of times its frequency again, unless that needs more than a name, such as the holidays."""
    if frequency and isinstance(index, pd.DatetimeIndex | pd.TimedeltaIndex):
        with contextlib.suppress(ValueError):
            return type(index)(index, freq=frequency)
    return index
