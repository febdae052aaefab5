"""Convert a result to data that JSON can hold. `decoding.py` converts these back.

Anything but a plain scalar becomes `{kind: content}`. An array of numbers goes into a list, and its content is its
index there. The kinds are part of the file format.
"""

from __future__ import annotations

import collections
import dataclasses
import datetime
import decimal
import enum
import functools
from collections import OrderedDict
from collections.abc import Mapping

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from .._stored.field_names import with_stored_names
from ..core.algorithms.solver import State
from ..core.errors import InputError
from ..core.models.tensors import as_array, is_tensor, is_torch_module
from ..core.results.calls import Calls
from ..core.results.certificate import Verdict
from . import file_types
from .schema import find_tag, select_fields

__all__ = ["COLLECTIONS", "CONSTRUCTED_TAGS", "RANGES", "READERS_OF_TEXT", "Encoder"]

# These tags are kinds of their own. Their classes are rebuilt by their constructors, with NumPy arrays.
CONSTRUCTED_TAGS = ("Certificate", "Proof", "Recovered", "Solution", "Status", "Sweep", "Training", "Uncertainty")
COLLECTIONS = {cls.__name__: cls for cls in (list, tuple, set, frozenset)}
RANGES = {"range": range, "slice": slice}
READERS_OF_TEXT = {
    "Verdict": Verdict,
    "complex": complex,
    "Decimal": decimal.Decimal,
    "date": datetime.date.fromisoformat,
    "datetime": datetime.datetime.fromisoformat,
    "time": datetime.time.fromisoformat,
}
_MAX_REFERENCES = 16  # to one stored array, which keeps the result within the memory that its file is allowed


class Encoder:
    """Collects the `arrays` of a result, and the names of the user's functions and classes, which are left out."""

    def __init__(self, arrays: list[PyTree]):
        self.arrays = arrays
        self.function_names: list[str] = []
        self.model_names: set[str] = set()
        self._functions: list[object] = []
        self._index_by_id: dict[int, int] = {}
        self._references_by_id = collections.Counter[int]()

    def encode(self, value: PyTree, name: str = "function") -> PyTree:
        """Convert a value, which is or lies in the attribute `name`."""
        cls = type(value)
        kind = cls.__name__
        if value is None or cls in (bool, int, float, str):
            return value
        if cls is datetime.datetime and isinstance(zone := file_types.describe_zone(value), str):
            return {"zoned": self.encode([value.isoformat(), zone])}
        if cls is datetime.timedelta:
            return {kind: self.encode([value.days, value.seconds, value.microseconds])}
        if kind in READERS_OF_TEXT:
            return {kind: str(value)}
        if isinstance(value, jax.Array | np.ndarray | np.generic):
            return self._encode_array(value)
        if cls in COLLECTIONS.values():
            return {kind: [self.encode(item, name) for item in value]}
        if cls in RANGES.values():
            return {kind: self.encode([value.start, value.stop, value.step])}
        if cls is OrderedDict:
            return {"model": self.encode([kind, dict(value)])}
        if isinstance(value, dict):
            has_text_keys = all(type(key) is str for key in value)
            return {"dict": self._encode_fields(value)} if has_text_keys else {"items": self.encode([*value.items()])}
        if isinstance(value, Calls):
            return {"Calls": self.encode(value.counts)}
        if tag := find_tag(cls):
            return self._encode_record(value, tag)
        if isinstance(value, State):  # That of a user's solver keeps what results read, such as its counts.
            return self.encode(State(**{field.name: getattr(value, field.name) for field in dataclasses.fields(State)}))
        return self._encode_foreign(value) or self._encode_code(value, name)

    def _encode_fields(self, fields: Mapping[str, object]) -> dict[str, object]:
        return {name: self.encode(item, name) for name, item in fields.items()}

    def _encode_array(self, array: PyTree) -> dict[str, object]:
        if np.ma.isMaskedArray(array):
            return {"masked": self.encode([array.data, np.ma.getmaskarray(array)])}
        if not isinstance(array, jax.Array) and array.dtype.kind in "OUSMm":
            entries = array.astype({"M": np.int64, "m": np.int64, "S": str}.get(array.dtype.kind, array.dtype))
            return {"labels": self.encode([array.dtype.str, array.shape, np.ravel(entries).tolist()])}

        if self._references_by_id[id(array)] % _MAX_REFERENCES == 0:
            self._index_by_id[id(array)] = len(self.arrays)
            self.arrays.append(array)
        self._references_by_id[id(array)] += 1
        index = self._index_by_id[id(array)]
        if isinstance(array, np.generic):
            return {"scalar": index}
        return {"jax" if isinstance(array, jax.Array) else "array": index}

    def _encode_record(self, record: PyTree, tag: str) -> dict[str, object]:
        cls = type(record)
        if isinstance(record, enum.Enum):
            return {"member": self.encode([tag, record.value])}
        if tag in CONSTRUCTED_TAGS:
            attributes = {field.name: getattr(record, field.name) for field in dataclasses.fields(record)}
        elif isinstance(record, tuple):
            attributes = dict(zip(cls._fields, record, strict=True)) | getattr(record, "__dict__", {})
        else:
            attributes = record._to_file() if hasattr(record, "_to_file") else vars(record)
        fields = self._encode_fields(with_stored_names(cls, select_fields(cls, attributes)))
        return {tag: fields} if tag in CONSTRUCTED_TAGS else {"record": {"list": [tag, {"dict": fields}]}}

    def _encode_foreign(self, value: PyTree) -> dict[str, object] | None:
        """Convert data of NumPy, PyTorch, pandas or SciPy. Return None for anything else."""
        kind = type(value).__name__
        package = type(value).__module__.partition(".")[0]
        if isinstance(value, np.dtype) or (isinstance(value, type) and hasattr(value, "dtype")):
            return {"dtype": jnp.dtype(value).name}
        if is_tensor(value):
            return {"tensor": self.encode([as_array(value), str(value.dtype).removeprefix("torch.")])}
        if package == "pandas":
            from .pandas_encoding import split_pandas

            parts = split_pandas(value)
            return None if parts is None else {"pandas": self.encode(parts)}
        if package == "scipy" and hasattr(value, "tocoo"):
            entries = value.tocoo()
            return {"sparse": self.encode([entries.data, entries.coords, entries.shape])}
        if package == "scipy" and kind.endswith("_frozen"):
            return {"frozen": self.encode([value.dist, value.args, value.kwds])}
        if package == "scipy" and kind.endswith("_gen"):
            return {"distribution": value.name}
        return None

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
