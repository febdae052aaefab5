"""Convert a result to data that JSON can hold, and back.

Anything but a plain scalar becomes `{kind: content}`. An array of numbers goes into a list, and its content is its
index there. The kinds are part of the file format.
"""

from __future__ import annotations

import dataclasses
import datetime
import decimal
import enum
import functools
import importlib.util
import sys
from collections import OrderedDict
from collections.abc import Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np
import scipy
from jaxtyping import PyTree

from .._deprecated import with_current_names, with_stored_names
from ..core.checkpoints.array_file import require_content
from ..core.errors import InputError
from ..core.models.tensors import as_array, as_tensor, import_torch, is_tensor, is_torch_module
from ..core.results.calls import Calls
from ..core.results.certificate import Verdict
from . import _file_types as file_types

__all__ = ["Decoder", "Encoder"]

# The classes that files name without their modules. They are rebuilt by their constructors, with NumPy arrays.
_RECORD_MODULES = {
    "Certificate": "fallline.core.results.certificate",
    "Proof": "fallline.core.results._proof",
    "Recovered": "fallline.recovery.result",
    "Solution": "fallline.core.results.solution",
    "Status": "fallline.core.results.status",
    "Sweep": "fallline.core.running.sweep",
    "Training": "fallline.policy.training",
    "Uncertainty": "fallline.solvers.covariance",
}
_COLLECTIONS = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}
_RANGES = {"range": range, "slice": slice}
_READERS_OF_TEXT = {
    "Verdict": Verdict,
    "complex": complex,
    "Decimal": decimal.Decimal,
    "date": datetime.date.fromisoformat,
    "datetime": datetime.datetime.fromisoformat,
    "time": datetime.time.fromisoformat,
}


class Encoder:
    """Collects the `arrays` of a result, and the names of the user's functions and classes, which are left out."""

    def __init__(self, arrays: list[PyTree]):
        self.arrays = arrays
        self.function_names: list[str] = []
        self.model_names: set[str] = set()
        self._functions: list[object] = []
        self._index_by_id: dict[int, int] = {}

    def encode(self, value: PyTree, name: str = "function") -> PyTree:
        """Convert a value, which is or lies in the attribute `name`."""
        cls = type(value)
        kind = cls.__name__
        if value is None or cls in (bool, int, float, str):
            return value
        if kind in _READERS_OF_TEXT:
            return {kind: str(value)}
        if isinstance(value, jax.Array | np.ndarray | np.generic):
            return self._encode_array(value)
        if cls in _COLLECTIONS.values():
            return {kind: [self.encode(item, name) for item in value]}
        if cls in _RANGES.values():
            return {kind: self.encode([value.start, value.stop, value.step])}
        if cls is OrderedDict:
            return {"model": self.encode([kind, dict(value)])}
        if isinstance(value, dict):
            has_text_keys = all(type(key) is str for key in value)
            return {"dict": self._encode_fields(value)} if has_text_keys else {"items": self.encode([*value.items()])}
        if isinstance(value, Calls):
            return {"Calls": self.encode(value.counts)}
        if file_types.is_storable(cls):
            return self._encode_record(value)
        return self._encode_foreign(value) or self._encode_code(value, name)

    def _encode_fields(self, fields: Mapping[str, object]) -> dict[str, object]:
        return {name: self.encode(item, name) for name, item in fields.items()}

    def _encode_array(self, array: PyTree) -> dict[str, object]:
        if np.ma.isMaskedArray(array):
            return {"masked": self.encode([array.data, np.ma.getmaskarray(array)])}
        if not isinstance(array, jax.Array) and array.dtype.kind in "OUSMm":
            entries = array.astype({"M": np.int64, "m": np.int64, "S": str}.get(array.dtype.kind, array.dtype))
            return {"labels": self.encode([array.dtype.str, array.shape, np.ravel(entries).tolist()])}

        index = self._index_by_id.setdefault(id(array), len(self.arrays))
        if index == len(self.arrays):
            self.arrays.append(array)
        if isinstance(array, np.generic):
            return {"scalar": index}
        return {"jax" if isinstance(array, jax.Array) else "array": index}

    def _encode_record(self, record: PyTree) -> dict[str, object]:
        cls = type(record)
        place = f"{cls.__module__}:{cls.__name__}"
        if isinstance(record, enum.Enum):
            return {"enum": self.encode([place, record.value])}
        if _RECORD_MODULES.get(cls.__name__) == cls.__module__:
            fields = {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
            fields.pop("profiler", None)  # that of an `Uncertainty` holds compiled code
            return {cls.__name__: self._encode_fields(with_stored_names(cls, fields))}

        attributes = record._to_file() if hasattr(record, "_to_file") else getattr(record, "__dict__", {})
        items = list(record) if isinstance(record, tuple) else []
        return {"object": self.encode([place, items, dict(attributes)])}

    def _encode_foreign(self, value: PyTree) -> dict[str, object] | None:
        """Convert data of NumPy, PyTorch, pandas or SciPy. Return None for anything else."""
        kind = type(value).__name__
        package = type(value).__module__.partition(".")[0]
        if isinstance(value, np.dtype) or (isinstance(value, type) and hasattr(value, "dtype")):
            return {"dtype": jnp.dtype(value).name}
        if is_tensor(value):
            return {"tensor": self.encode([as_array(value), str(value.dtype).removeprefix("torch.")])}
        if package == "pandas":
            return self._encode_pandas(value)
        if package == "scipy" and hasattr(value, "tocoo"):
            entries = value.tocoo()
            return {"sparse": self.encode([entries.data, entries.coords, entries.shape])}
        if package == "scipy" and kind.endswith("_frozen"):
            return {"frozen": self.encode([value.dist, value.args, value.kwds])}
        if package == "scipy" and kind.endswith("_gen"):
            return {"distribution": value.name}
        return None

    def _encode_pandas(self, value: PyTree) -> dict[str, object] | None:
        """Store an object of pandas as the arguments of its constructor."""
        kind = type(value).__name__
        if isinstance(value, sys.modules["pandas"].Index):
            return {"pandas": self.encode(["Index", value.tolist(), list(value.names)])}
        match kind:
            case "DataFrame":
                arguments = [{name: column.to_numpy() for name, column in value.items()}, value.index]
            case "Series":
                arguments = [value.to_numpy(), value.index, None, value.name]
            case "Interval":
                arguments = [value.left, value.right, value.closed]
            case "Period":
                arguments = [str(value), value.freqstr]
            case "Timestamp" | "Timedelta":
                arguments = [str(value)]
            case _:
                return None
        return {"pandas": self.encode([kind, *arguments])}

    def _encode_code(self, value: PyTree, name: str) -> PyTree:
        """Store what can be kept of an object whose class or function no file may name."""
        if isinstance(value, float | str):  # a subclass, such as the mark of a default
            return float(value) if isinstance(value, float) else str(value)
        if activation := file_types.name_activation(value):
            return {"activation": activation}
        if is_torch_module(value) or not (jax.tree_util.all_leaves([value]) or isinstance(value, functools.partial)):
            self.model_names.add(type(value).__name__)
            return {"model": self.encode([type(value).__name__, file_types.list_model_arrays(value)])}

        module = str(getattr(getattr(value, "func", value), "__module__", ""))
        if module.startswith(("fallline.", "jaxlib.")):
            return {"omitted": name}
        if not callable(value):
            got = f"one with a {type(value).__name__} in `{name}`"
            raise InputError("solution", got, expected="numbers, text, dates and models; pickle takes other objects")
        if value not in self._functions:
            self._functions.append(value)
            self.function_names.append(name.lstrip("_"))
        return {"function": self._functions.index(value)}


class Decoder:
    """Rebuilds a result from its `arrays`, the user's `functions` in their order, and the user's `models`."""

    def __init__(self, arrays: list[np.ndarray], functions: Sequence[object] = (), models: Sequence[object] = ()):
        self._arrays = arrays
        self._functions = functions
        self._models = {type(model).__name__: model for model in models}

    def decode(self, value: PyTree, uses_jax: bool = False) -> PyTree:
        """Rebuild a value. Arrays are NumPy's, except in objects whose methods may compute in JAX."""
        if not isinstance(value, dict):
            return value
        ((kind, content),) = value.items()
        if kind in ("array", "scalar", "jax"):
            require_content(type(content) is int and content >= 0, "the number of an array")
            array = self._arrays[content][()] if kind == "scalar" else self._arrays[content]
            return file_types.as_jax_if_exact(array) if kind == "jax" and uses_jax else array
        if kind in _COLLECTIONS:
            return _COLLECTIONS[kind](self.decode(item, uses_jax) for item in content)
        if kind == "dict" or kind in _RECORD_MODULES:
            fields = {name: self.decode(item, uses_jax) for name, item in content.items()}
            return fields if kind == "dict" else _build_record(kind, fields)

        content = self.decode(content, uses_jax or kind == "object")
        if kind == "function":
            return self._functions[content]
        if kind == "model":
            name, arrays = content  # JAX would sort a plain dictionary, but the leaves must keep their order
            return file_types.fill_model(self._models[name], arrays) if name in self._models else OrderedDict(arrays)
        return _READERS_OF_TEXT[kind](content) if kind in _READERS_OF_TEXT else _build_value(kind, content)


def _build_record(kind: str, fields: dict[str, object]) -> object:
    # Another version of the library may have stored fields that this one does not have.
    cls = file_types.find_class(f"{_RECORD_MODULES[kind]}:{kind}")
    field_names = {field.name for field in dataclasses.fields(cls)}
    return cls(**{name: item for name, item in with_current_names(cls, fields).items() if name in field_names})


def _build_object(cls: PyTree, items: list[PyTree], attributes: dict[str, object]) -> object:
    """Build an object as `pickle` does, so that the same tables convert those of earlier releases."""
    instance: PyTree = cls(*items) if issubclass(cls, tuple) else object.__new__(cls)
    if attributes:
        getattr(instance, "__setstate__", vars(instance).update)(attributes)
    return instance._from_file() if hasattr(cls, "_from_file") else instance


def _build_value(kind: str, content: PyTree) -> object:
    match kind, content:
        case "object", [place, items, attributes]:
            return _build_object(file_types.find_class(place), items, attributes)
        case "enum", [place, value]:
            return {member.value: member for member in file_types.find_class(place)}[value]
        case "Calls", counts:
            return Calls(**counts)
        case "items", pairs:
            return dict(pairs)
        case "range" | "slice", limits:
            return _RANGES[kind](*limits)
        case "dtype", str(name):
            return jnp.dtype(name)
        case "masked", [data, mask]:
            return np.ma.masked_array(data, mask)
        case "labels", [str(dtype), shape, list(entries)]:
            return np.fromiter(entries, object).astype(dtype).reshape(shape)[()]
        case "tensor", [array, dtype]:
            return (
                as_tensor(array).to(dtype=vars(import_torch())[dtype]) if importlib.util.find_spec("torch") else array
            )
        case "sparse", [data, indices, shape]:
            return scipy.sparse.coo_array((data, indices), shape).tocsr()
        case "distribution", name if type(getattr(scipy.stats, name)).__name__.endswith("_gen"):
            return getattr(scipy.stats, name)
        case "frozen", [family, arguments, keywords]:
            return family.freeze(*arguments, **keywords)
        case "pandas", ["Index", labels, names]:
            return importlib.import_module("pandas").Index(labels, tupleize_cols=len(names) > 1).set_names(names)
        case "pandas", ["DataFrame" | "Series" | "Interval" | "Period" | "Timestamp" | "Timedelta" as name, *arguments]:
            return getattr(importlib.import_module("pandas"), name)(*arguments)
        case "activation", name:
            return file_types.ACTIVATIONS[name]
        case "omitted", name:
            return file_types.MissingCode(name)
        case _:
            raise ValueError(f"expected a known kind of value, not {kind!r}")
