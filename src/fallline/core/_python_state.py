"""`PythonState`: the variables of the user's code that a trace freezes, although a later call may find them changed."""

from __future__ import annotations

import collections
import dis
import functools
import itertools
import types
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np

from ._closures import closure_variables, is_installed, list_user_objects, nested_code

__all__ = ["PythonState"]

_MAX_PARTS = 2000  # of one variable; more are data, and a counter or a setting lies near the top
_MAX_COMPARED_ENTRIES = 1000  # of an array, for the same reason
_STORES = ("STORE_DEREF", "STORE_GLOBAL", "STORE_ATTR", "STORE_SUBSCR")
_COLLECTING_METHODS = ("append", "extend")
_CONTAINERS = (list, tuple, set, dict, collections.deque)
_CODE = (types.FunctionType, types.BuiltinFunctionType, types.MethodType, types.ModuleType, type)
_IMMUTABLE = (int, float, complex, str, bytes, tuple, frozenset, range, np.generic, types.NoneType)


class _Variable(NamedTuple):
    """A captured variable, a default, or an attribute. The `name` of a positional argument of `partial` is None."""

    name: str | None
    value: object


class PythonState:
    """The present values of the variables that these functions or layers read.

    A variable that they only write to, such as a count of calls for a log, cannot change their results.
    """

    def __init__(self, roots: Sequence[Callable[..., object]]):
        self._objects = [item for root in roots for item in list_user_objects(root)]
        self._read_names = {None, *_list_read_names(self._objects)}
        self._parts = self._list_parts()
        self._contents = list(map(_summarize_content, self._parts))

    def has_changed(self) -> bool:
        """Return whether one of the variables has another value than at first."""
        parts = self._list_parts()
        is_rebound = list(map(id, parts)) != list(map(id, self._parts))
        return is_rebound or list(map(_summarize_content, parts)) != self._contents

    def has_iterator(self) -> bool:
        """Return whether a variable holds an iterator, such as a schedule, whose position cannot be read."""
        return "next" in self._read_names and any(isinstance(part, Iterator) for part in self._parts)

    def may_be_changed_by(self, callback: Callable[..., object]) -> bool:
        """Return whether a callback assigns to one of the variables, or holds a mutable object among their values."""
        own_ids = set(map(id, self._objects))
        functions = [f for f in _select_functions(list_user_objects(callback)) if id(f) not in own_ids]
        assigned = {op.argval for ops in _disassemble(functions) for op in ops if op.opname in _STORES}
        if assigned & {variable.name for variable in self._list_variables() if variable.name}:
            return True

        values = [variable.value for function in functions for variable in _list_variables(function)]
        held = _unfold([callback, getattr(callback, "__self__", None), *values])
        mutable_ids = {id(part) for part in self._parts if not isinstance(part, _IMMUTABLE + _CODE)}
        return any(id(part) in mutable_ids for part in held)

    def _list_variables(self) -> list[_Variable]:
        variables = (variable for item in self._objects for variable in _list_variables(item))
        return [variable for variable in variables if variable.name in self._read_names]

    def _list_parts(self) -> list[object]:
        return _unfold(variable.value for variable in self._list_variables())


def _select_functions(objects: Iterable[object]) -> list[types.FunctionType]:
    return [item for item in objects if isinstance(item, types.FunctionType)]


def _disassemble(functions: Iterable[types.FunctionType]) -> Iterator[list[dis.Instruction]]:
    return (list(dis.get_instructions(code)) for function in functions for code in nested_code(function))


def _list_read_names(objects: Iterable[object]) -> Iterator[str]:
    """Yield the names that the functions load, except as the target of `calls[0] += 1` or of `log.append(step)`."""

    def beginning(op: dis.Instruction) -> Hashable:
        return op.positions and (op.positions.lineno, op.positions.col_offset)

    for ops in _disassemble(_select_functions(objects)):
        targets = {beginning(op) for op in ops if op.opname in _STORES or _collects(op)}
        for op in ops:
            if op.opname.startswith("LOAD_") and op.opname != "LOAD_CONST" and beginning(op) not in targets:
                yield from op.argval if isinstance(op.argval, tuple) else [op.argval]


def _collects(op: dis.Instruction) -> bool:
    return op.opname in ("LOAD_METHOD", "LOAD_ATTR") and op.argval in _COLLECTING_METHODS


def _list_variables(item: object) -> list[_Variable]:
    """List the variables of one object, without those of the objects that it refers to."""
    if isinstance(item, functools.partial):
        return [*(_Variable(None, value) for value in item.args), *itertools.starmap(_Variable, item.keywords.items())]
    is_library_code = isinstance(item, types.ModuleType | type) and is_installed(_name_module(item))
    values = {} if is_library_code else dict(getattr(item, "__dict__", {}))
    if isinstance(item, types.FunctionType):
        names = {name for code in nested_code(item) for name in code.co_names}
        values |= {name: item.__globals__[name] for name in sorted(names & item.__globals__.keys())}
        parameters = item.__code__.co_varnames[: item.__code__.co_argcount]
        values |= dict(zip(reversed(parameters), reversed(item.__defaults__ or ()), strict=False))
        values |= (item.__kwdefaults__ or {}) | closure_variables(item)
    return list(itertools.starmap(_Variable, values.items()))


def _name_module(item: types.ModuleType | type) -> str:
    return item.__name__ if isinstance(item, types.ModuleType) else item.__module__


def _unfold(values: Iterable[object]) -> list[object]:
    """List the values with the entries and attributes inside them."""
    all_parts: list[object] = []
    for value in values:
        parts = [value]
        seen = set[int]()
        for part in parts:  # The list grows meanwhile.
            if id(part) not in seen and not isinstance(part, _CODE):
                seen.add(id(part))
                parts += itertools.islice(_iterate_inside(part), _MAX_PARTS - len(parts))
        all_parts += parts
    return all_parts


def _iterate_inside(item: object) -> Iterable[object]:
    if isinstance(item, _CONTAINERS):
        return item.values() if isinstance(item, dict) else item
    return (variable.value for variable in _list_variables(item))


def _summarize_content(part: object) -> Hashable:
    """Return what may change in an object whose entries and attributes stay the same objects."""
    if isinstance(part, np.ndarray):
        return part.tobytes() if part.size <= _MAX_COMPARED_ENTRIES else None
    return len(part) if isinstance(part, _CONTAINERS) else None
