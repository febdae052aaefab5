"""Rebuild a result from the data that `encoding.py` has made of it.

A file is untrusted. It can build only the classes of `saved_classes.toml`, and only with their listed fields. What is
built from it is charged to an allowance of memory that grows with its size.
"""

from __future__ import annotations

import datetime
import importlib.util
import json
import math
import re
import zoneinfo
from collections import OrderedDict
from collections.abc import Sequence

import jax.numpy as jnp
import numpy as np
import scipy
from jaxtyping import PyTree

from .._stored.field_names import with_current_names
from .._stored.states import upgrade
from ..core.algorithms.solver import State
from ..core.checkpoints.array_file import require_content
from ..core.models.tensors import as_tensor, import_torch
from ..core.results.calls import Calls
from ..solvers._file_types import MissingCode
from . import file_types
from .encoding import COLLECTIONS, CONSTRUCTED_TAGS, RANGES, READERS_OF_TEXT
from .schema import find_class, find_tag_of_place, select_fields

__all__ = ["decode_content"]

_BASE_ALLOWANCE = 2**20  # bytes, which let a small result have ranges and wide columns of text
_ALLOWANCE_PER_BYTE = 100  # of the file, which is of the order that Python's objects take for short numbers in JSON
_ENTRY_BYTES = 8  # of a number that is made from a range, an index or a broadcast


def decode_content(
    content: PyTree, arrays: list[np.ndarray], functions: Sequence[object] = (), models: Sequence[object] = ()
) -> PyTree:
    """Rebuild a result from its `arrays`, the user's `functions` in their order, and the user's `models`."""
    file_size = len(json.dumps(content)) + sum(array.nbytes for array in arrays)
    return _Decoder(arrays, functions, models, _BASE_ALLOWANCE + _ALLOWANCE_PER_BYTE * file_size).decode(content)


class _Decoder:
    def __init__(self, arrays: list[np.ndarray], functions: Sequence[object], models: Sequence[object], allowance: int):
        self._arrays = arrays
        self._functions = functions
        self._models: dict[str, list[object]] = {}
        for model in models:
            self._models.setdefault(type(model).__name__, []).append(model)
        self._allowance = allowance

    def decode(self, value: PyTree, uses_jax: bool = False) -> PyTree:
        """Rebuild a value. Arrays are NumPy's, except in objects whose methods may compute in JAX."""
        if not isinstance(value, dict):
            return value
        ((kind, content),) = value.items()
        if kind in ("array", "scalar", "jax"):
            require_content(type(content) is int and content >= 0, "the number of an array")
            array = self._arrays[content][()] if kind == "scalar" else self._arrays[content]
            self._charge(array.nbytes or _count_entries(array.shape))
            return file_types.as_jax_if_exact(array) if kind == "jax" and uses_jax else array
        if kind in COLLECTIONS:
            return COLLECTIONS[kind](self.decode(item, uses_jax) for item in content)
        if kind == "dict" or kind in CONSTRUCTED_TAGS:
            fields = {name: self.decode(item, uses_jax) for name, item in content.items()}
            return fields if kind == "dict" else _construct(find_class(kind), fields)

        content = self.decode(content, uses_jax or kind in ("record", "object"))
        if kind == "function":
            return self._functions[content]
        if kind == "model":
            return self._build_model(*content)
        return READERS_OF_TEXT[kind](content) if kind in READERS_OF_TEXT else self._build_value(kind, content)

    def _build_model(self, class_name: str, arrays: dict[str, PyTree]) -> PyTree:
        """Fill the user's next model of this class. The last one serves for all that follow."""
        models = self._models.get(class_name)
        if not models:
            return OrderedDict(arrays)  # JAX would sort a plain dictionary, but the leaves must keep their order.
        return file_types.fill_model(models.pop(0) if len(models) > 1 else models[0], arrays)

    def _try_charge(self, size: int) -> bool:
        """Take so many bytes from the allowance, if it has them."""
        is_affordable = 0 <= size <= self._allowance
        self._allowance -= size if is_affordable else 0
        return is_affordable

    def _charge(self, size: int) -> None:
        require_content(self._try_charge(size), "no more data than a file of its size can hold")

    def _build_value(self, kind: str, content: PyTree) -> object:
        match kind, content:
            case "record", [str(tag), dict(fields)]:
                return _build_record(find_class(tag), fields)
            case "member", [str(tag), value]:
                return {member.value: member for member in find_class(tag)}[value]
            case "object", [str(place), list(items), dict(fields)]:
                return _build_placed_record(place, items, fields)
            case "enum", [str(place), value]:
                return self._build_value("member", [find_tag_of_place(place) or place, value])
            case "Calls", counts:
                return Calls(**counts)
            case "items", pairs:
                return dict(pairs)
            case "range" | "slice", limits:
                self._charge(_ENTRY_BYTES * len(range(*limits)) if kind == "range" else 0)
                return RANGES[kind](*limits)
            case "zoned", [str(time), str(zone)]:
                return datetime.datetime.fromisoformat(time).astimezone(zoneinfo.ZoneInfo(zone))
            case "timedelta", [int(days), int(seconds), int(microseconds)]:
                return datetime.timedelta(days, seconds, microseconds)
            case "activation", name:
                return file_types.ACTIVATIONS[name]
            case "omitted", str(name):
                return MissingCode(name)
            case _:
                return self._build_foreign(kind, content)

    def _build_foreign(self, kind: str, content: PyTree) -> object:
        """Rebuild data of NumPy, PyTorch, pandas or SciPy."""
        match kind, content:
            case "dtype", str(name):
                dtype = jnp.dtype(name)
                self._charge(dtype.itemsize)
                return dtype
            case "masked", [np.ndarray() as data, np.ndarray() as mask]:
                return np.ma.masked_array(data, mask)
            case "labels", [str(dtype), tuple(shape), list(entries)]:
                return self._build_labels(np.dtype(dtype), shape, entries)
            case "tensor", [array, str(dtype)]:
                has_torch = importlib.util.find_spec("torch")
                return as_tensor(array).to(dtype=vars(import_torch())[dtype]) if has_torch else array
            case "sparse", [np.ndarray() as data, indices, tuple(shape)]:
                entries = scipy.sparse.coo_array((data, indices), shape)
                return entries.tocsr() if self._try_charge(_ENTRY_BYTES * shape[0]) else entries
            case "distribution", str(name) if _is_family(vars(scipy.stats).get(name)):
                return vars(scipy.stats)[name]
            case "frozen", [family, tuple(arguments), dict(keywords)] if _is_family(family):
                shape = np.broadcast_shapes(*map(np.shape, (*arguments, *keywords.values())))
                self._charge(_ENTRY_BYTES * _count_entries(shape))
                return family.freeze(*arguments, **keywords)
            case "pandas", list(parts):
                from .pandas_encoding import join_pandas

                if parts[0] == "range index":
                    self._charge(len(range(*parts[1:4])))
                return join_pandas(parts)
            case _:
                raise ValueError(f"expected a known kind of value with its content, not {kind!r}")

    def _build_labels(self, dtype: np.dtype, shape: tuple[int, ...], entries: list[object]) -> PyTree:
        """Build an array of text, times or objects. Text stays objects if its fixed width would take too much room."""
        require_content(dtype.kind in "OUSMm" and dtype.itemsize, "text, times or objects")
        self._charge(_count_entries(shape))
        objects = np.fromiter(entries, object).reshape(shape)
        is_affordable = self._try_charge(dtype.itemsize * objects.size)
        return (objects.astype(dtype) if is_affordable else objects)[()]


def _count_entries(shape: tuple[int, ...]) -> int:
    """Count the entries of an array, and for an empty one those of its sum along the empty axes."""
    return math.prod(max(length, 1) for length in shape)


def _is_family(value: object) -> bool:
    return isinstance(value, scipy.stats.rv_continuous | scipy.stats.rv_discrete)


def _construct(cls: PyTree, stored: dict[str, PyTree]) -> object:
    """Call a constructor, without the fields that only another version of the library has."""
    fields = select_fields(cls, with_current_names(cls, stored))
    if isinstance(arrays := fields.get("state"), OrderedDict):  # So release 0.7.0 stored that of a user's solver.
        counts = {re.findall(r"\w+", path)[-1]: count for path, count in arrays.items() if path.startswith("calls.")}
        fields["state"] = State(fields["x"], Calls(**counts))
    return cls(**fields)


def _build_record(cls: PyTree, stored: dict[str, PyTree]) -> object:
    """Build an object as `pickle` does, so that the same tables convert those of earlier releases."""
    fields = select_fields(cls, with_current_names(cls, stored))
    if hasattr(cls, "_fields"):  # of a named tuple
        instance: PyTree = cls(**{name: fields.pop(name) for name in cls._fields if name in fields})
    else:
        instance = object.__new__(cls)
    if fields:
        getattr(instance, "__setstate__", vars(instance).update)(upgrade(cls, fields))
    return instance._from_file() if hasattr(cls, "_from_file") else instance


def _build_placed_record(place: str, items: list[PyTree], fields: dict[str, PyTree]) -> object:
    """Build an object of release 0.7.0, which named a class by its module, and stored a tuple's items in order."""
    tag = find_tag_of_place(place)
    if tag is None and items and place.startswith("fallline."):  # A private tuple keeps its items.
        return tuple(items)
    cls = find_class(tag or place)
    return _build_record(cls, dict(zip(getattr(cls, "_fields", ()), items, strict=False)) | fields)
