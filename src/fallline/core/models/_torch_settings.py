"""`MirroredLoss`: what a loader changes in the user's module between two steps, passed on to the module's copy."""

from __future__ import annotations

import contextlib
import functools
import itertools
from collections.abc import Callable, Generator

import numpy as np
from jaxtyping import PyTree

from .._threads import borrowing
from ..errors import InputError
from ._torch_copy import ModuleReferenceFinder
from ._torch_private import count_writes, get_buffer_table, get_child_table, get_parameter_table
from .tensors import Module, Tensor, import_torch, is_tensor

_MAX_ENTRIES = 256  # compared in one container or NumPy array; a larger one, such as a vocabulary, holds data
_MAX_DEPTH = 2  # of containers, as in `model.config.weights["penalty"]`
_SCALARS = (int, bool, float, str, type(None))

# Each setting has the path of its submodule and its own name as the key, and is stored with its summary.
_Settings = dict[tuple[str, str], tuple[object, object]]


class MirroredLoss:
    """The user's `loss`, whose module follows the attributes, modes and buffers of the `original`."""

    def __init__(self, loss: Callable[[Module, PyTree], Tensor], original: Module):
        functools.update_wrapper(self, loss, updated=())
        self._loss = loss
        self._original = original
        self._working_module = original  # the one that the passes get, which is usually a copy
        self._parts = dict(original.named_modules())
        self._part_ids = set(map(id, self._parts.values()))
        self._internal_names = vars(import_torch().nn.Module()).keys() - {"training"}
        self._settings = self._read()

    def __call__(self, module: Module, batch: PyTree) -> Tensor:
        self._working_module = module
        return self._loss(module, batch)

    @contextlib.contextmanager
    def updating(self) -> Generator[list[str]]:
        """Pass on what has changed since the last block, and yield the names. Changes within the block are ignored.

        **Raises:** `InputError` for a change of the layers or of the set of trained parameters.
        """
        names = []
        for (path, name), (value, summary) in self._read().items():
            if self._settings.get((path, name), (None, None))[1] == summary:
                continue
            names.append(f"{path}.{name}".lstrip("."))
            is_buffer = name in get_buffer_table(self._parts[path])
            if not is_buffer and ModuleReferenceFinder(self._original).leads_to_module(value):
                got = f"a loader that changes the module's {names[-1]}"
                raise InputError(
                    "batches", got, expected="fixed layers and `requires_grad`; start a new run for others"
                )
            if self._working_module is not self._original:
                part = self._working_module.get_submodule(path)
                (get_buffer_table(part) if is_buffer else vars(part))[name] = value
        yield names
        self._settings = self._read()

    def _read(self) -> _Settings:
        settings: _Settings = {}
        with borrowing(self._part_ids):
            for path, part in self._parts.items():
                for name, value in (*vars(part).items(), *get_buffer_table(part).items()):
                    if name not in self._internal_names:
                        settings[path, name] = value, _summarize(value, _MAX_DEPTH)
                for name, value in (*get_parameter_table(part).items(), *get_child_table(part).items()):
                    settings[path, name] = value, (id(value), is_tensor(value) and value.requires_grad)
        return settings


def _is_tuple_of_scalars(value: object) -> bool:
    return type(value) is tuple and set(map(type, value)).issubset(_SCALARS)


def _summarize(value: PyTree, depth: int) -> object:
    """Return something that is no longer equal once the value has been replaced, or changed in place."""
    if isinstance(value, _SCALARS) or _is_tuple_of_scalars(value):
        return (value,)  # In a tuple, NaN equals itself.
    if isinstance(value, np.ndarray):
        return id(value), value.flat[:_MAX_ENTRIES].tobytes()
    if is_tensor(value):
        # The weights, which recurrent layers also list in an attribute, are the solver's.
        is_lazy = import_torch().nn.parameter.is_lazy(value)
        if isinstance(value, import_torch().nn.Parameter) or is_lazy or value.is_inference():
            return id(value)
        is_number = value.numel() == 1 and value.is_cpu  # Its value also shows a write through `.data`.
        return id(value), count_writes(value), is_number and repr(value.item())
    if depth == 0 or callable(value):
        return id(value)
    if isinstance(value, list | tuple):
        entries = value
    else:
        entries = (value if isinstance(value, dict) else getattr(value, "__dict__", {})).values()
    return id(value), [_summarize(entry, depth - 1) for entry in itertools.islice(entries, _MAX_ENTRIES)]
