"""Pickle a function together with the variables of the user's modules that it may read.

A pickle only names the functions and classes of an importable module. Another process imports that module afresh, and
so misses every change since its import. Installed libraries are left out, since their variables describe one process.
"""

from __future__ import annotations

import contextlib
import dis
import enum
import functools
import io
import os
import pickle
import random
import site
import sys
import sysconfig
import types
from collections.abc import Iterator
from typing import NamedTuple

import cloudpickle
import numpy as np

__all__ = ["Variable", "pickle_with_variables"]

_SCALARS = (bool, int, float, complex, str, np.generic, enum.Enum, types.NoneType)
_OPEN_FILES = (io.IOBase, np.memmap)  # Each process opens its own as it imports the module.


class Variable(NamedTuple):
    """An attribute of a module, a class or a function, with the value that it has in the caller's process."""

    owner: object
    name: str
    value: object

    def assign(self) -> None:
        """Give the attribute this value, unless it is read-only."""
        with contextlib.suppress(AttributeError, TypeError):
            setattr(self.owner, self.name, self.value)


def pickle_with_variables(function: object) -> bytes:
    """Return a pickle of the pair (function, list of `Variable`). One pickle keeps the objects that they share."""
    variables = _VariableFinder().find(function)
    with io.BytesIO() as file:
        _ReseedingPickler(file, pickle.HIGHEST_PROTOCOL).dump((function, variables))
        return file.getvalue()


class _ReseedingPickler(cloudpickle.Pickler):
    """Gives each copy of a random generator a new seed. Otherwise all workers would repeat the same noise."""

    def reducer_override(self, obj: object) -> object:  # pyright: ignore[reportIncompatibleMethodOverride]
        if type(obj) is np.random.Generator:
            return np.random.default_rng, ()
        if type(obj) in (np.random.RandomState, random.Random):
            return type(obj), ()
        return super().reducer_override(obj)


class _Scout(cloudpickle.Pickler):
    """Lists the modules, classes and functions in a pickle, whose bytes it discards."""

    def __init__(self):
        sink = types.SimpleNamespace(write=lambda _: None)
        super().__init__(sink, pickle.HIGHEST_PROTOCOL, buffer_callback=lambda _: None)
        self.definitions: list[tuple[object, bool]] = []  # each with whether the pickle only names it

    def reducer_override(self, obj: object) -> object:  # pyright: ignore[reportIncompatibleMethodOverride]
        reduced = super().reducer_override(obj)
        if isinstance(obj, types.ModuleType | type | types.FunctionType):
            self.definitions.append((obj, reduced is NotImplemented))
        elif callable(obj) and isinstance(wrapped := getattr(obj, "__wrapped__", None), types.FunctionType):
            self.definitions.append((wrapped, False))  # The pickle of a cached function only names its wrapper.
            self.definitions.append((sys.modules.get(wrapped.__module__), True))
        return reduced


class _VariableFinder:
    """Follows a function through the user's code, by the names that this code mentions."""

    def __init__(self):
        self._visited: dict[int, object] = {}  # Holding an object keeps its id from being used again.
        self._pending: list[tuple[object, bool]] = []
        self._modules: list[types.ModuleType] = []
        self._mentioned_names = set[str]()
        self._examined_globals = set[tuple[str, str]]()
        self._variables: list[Variable] = []

    def find(self, function: object) -> list[Variable]:
        """Return the variables that the function may read, and that can be pickled."""
        self._follow(function)
        while self._pending:
            while self._pending:
                self._visit(*self._pending.pop())
            for module in self._modules:
                self._add_globals(module)
        return self._variables

    def _follow(self, value: object) -> bool:
        """Note the definitions that a value refers to, and return whether it can be pickled."""
        scout = _Scout()
        try:
            scout.dump(value)
        except Exception:  # Objects refuse pickling by errors of any kind.
            return False
        self._pending += scout.definitions
        return True

    def _add(self, owner: object, name: str, value: object) -> None:
        if not isinstance(value, _OPEN_FILES) and self._follow(value):
            self._variables.append(Variable(owner, name, value))

    def _add_globals(self, module: types.ModuleType) -> None:
        """Add the globals that are mentioned, and all scalars, which cost nothing and may be read by `getattr`."""
        for name, value in list(vars(module).items()):
            is_wanted = name in self._mentioned_names or isinstance(value, _SCALARS)
            if is_wanted and not name.startswith("__") and (module.__name__, name) not in self._examined_globals:
                self._examined_globals.add((module.__name__, name))
                self._add(module, name, value)

    def _visit(self, definition: object, is_named: bool) -> None:
        if id(definition) in self._visited:
            return
        self._visited[id(definition)] = definition

        if isinstance(definition, types.ModuleType):
            if _is_users_module(definition):
                self._modules.append(definition)
        elif isinstance(definition, types.FunctionType):
            self._visit_function(definition, is_named)
        elif isinstance(definition, type) and is_named and _is_users_module(sys.modules.get(definition.__module__)):
            self._visit_class(definition)

    def _visit_function(self, function: types.FunctionType, is_named: bool) -> None:
        module = sys.modules.get(function.__module__)
        is_importable = _is_users_module(module)
        if is_named and not is_importable:
            return

        for code in _walk_code(function.__code__):
            self._mentioned_names.update(code.co_names, (text for text in code.co_consts if isinstance(text, str)))
            self._pending += [(imported, True) for imported in _find_imported_modules(code)]
        if not is_named:
            return

        self._pending.append((module, True))
        for name in ("__defaults__", "__kwdefaults__", "__dict__"):
            if value := getattr(function, name):
                self._add(function, name, value)
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # The cell is empty.
                self._follow(cell.cell_contents)

    def _visit_class(self, cls: type) -> None:
        self._pending += [(base, True) for base in cls.__bases__]
        self._pending.append((sys.modules[cls.__module__], True))
        for name, value in list(vars(cls).items()):
            is_descriptor = hasattr(type(value), "__get__") and not isinstance(value, types.FunctionType)
            if is_descriptor or name.startswith("__") or issubclass(cls, enum.Enum):
                self._follow(value)
            else:
                self._add(cls, name, value)


def _walk_code(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yield a function's code, and that of the functions inside it."""
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from _walk_code(constant)


def _find_imported_modules(code: types.CodeType) -> list[object]:
    """Return the loaded modules that the code may import. Only a name's last part counts, as it may be relative."""
    imports = (step for step in dis.get_instructions(code) if step.opname in ("IMPORT_NAME", "IMPORT_FROM"))
    names = {part for step in imports for part in step.argval.split(".")}
    if not names:
        return []
    return [module for name, module in list(sys.modules.items()) if name.rpartition(".")[2] in names]


def _is_users_module(module: object) -> bool:
    """Return whether a module is imported from a file that belongs neither to Python nor to an installed library."""
    if not isinstance(module, types.ModuleType) or module.__name__.partition(".")[0] in ("__main__", "fallline"):
        return False
    attributes = vars(module)
    path = attributes.get("__file__") or next(iter(attributes.get("__path__", ())), None)
    return isinstance(path, str) and not os.path.realpath(path).startswith(_list_library_folders())


@functools.cache
def _list_library_folders() -> tuple[str, ...]:
    folders = [sysconfig.get_path("stdlib"), *site.getsitepackages(), site.getusersitepackages()]
    folders += [folder for folder in sys.path if os.path.basename(folder) in ("site-packages", "dist-packages")]
    return tuple(os.path.join(os.path.realpath(folder), "") for folder in folders)
