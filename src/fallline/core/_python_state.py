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

from ._closures import closure_variables, is_installed, list_attributes, list_user_objects, nested_code

__all__ = ["PythonState"]

_MAX_PARTS = 2000  # of one variable; more are data, and a counter or a setting lies near the top
_MAX_COMPARED_ENTRIES = 1000  # of an array, for the same reason
_STORES = ("STORE_DEREF", "STORE_GLOBAL", "STORE_ATTR", "STORE_SUBSCR")
_COLLECTING_METHODS = ("append", "extend")
_MUTATING_METHODS = (*_COLLECTING_METHODS, "update", "pop", "clear", "insert", "remove", "setdefault", "fill", "step")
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
        self._read_names = {None, *_list_read_names(_disassemble_called(self._objects))}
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
        """Return whether a callback assigns to one of the variables, or changes an object among their values."""
        objects = list_user_objects(callback)
        variables = [variable for item in objects for variable in _list_variables(item)]
        own_names = {variable.name for variable in self._list_variables()} - {None}
        mutable_ids = {id(part) for part in self._parts if not isinstance(part, _IMMUTABLE + _CODE)}

        for ops in _disassemble_called(objects):
            if any(op.opname in _STORES and op.argval in own_names for op in ops):
                return True
            for name in _list_mutated_names(ops):
                named = [variable.value for variable in variables if variable.name == name]
                candidates = named or [variable.value for variable in variables]  # A local name may stand for any.
                if not mutable_ids.isdisjoint(map(id, _unfold(candidates))):
                    return True
        return False

    def _list_variables(self) -> list[_Variable]:
        variables = (variable for item in self._objects for variable in _list_variables(item))
        return [variable for variable in variables if variable.name in self._read_names]

    def _list_parts(self) -> list[object]:
        return _unfold(variable.value for variable in self._list_variables())


def _disassemble_called(objects: Sequence[object]) -> list[list[dis.Instruction]]:
    """Disassemble the functions among the objects. A method counts only if it is bound, implicit, or named by one."""
    waiting_methods = {
        id(function): name
        for owner in objects
        if isinstance(owner, type)
        for name, function in vars(owner).items()
        if isinstance(function, types.FunctionType)
    }
    for item in objects:
        if isinstance(item, types.MethodType):
            waiting_methods.pop(id(item.__func__), None)
    names = {name for name in waiting_methods.values() if name.startswith("__")} - {"__init__"} | {"forward"}

    disassembled: list[list[dis.Instruction]] = []
    functions = [item for item in objects if isinstance(item, types.FunctionType)]
    while called := [f for f in functions if id(f) not in waiting_methods or waiting_methods[id(f)] in names]:
        functions = [function for function in functions if function not in called]
        disassembled += [list(dis.get_instructions(code)) for function in called for code in nested_code(function)]
        names |= {op.argval for ops in disassembled for op in ops if isinstance(op.argval, str)}
    return disassembled


def _list_read_names(disassembled: Iterable[list[dis.Instruction]]) -> Iterator[str]:
    """Yield the names that are loaded, except as the target of `calls[0] += 1` or of `log.append(step)`."""
    for ops in disassembled:
        targets = {_beginning(op) for op in ops if op.opname in _STORES or _name_method(op) in _COLLECTING_METHODS}
        for op in filter(_loads_name, ops):
            if _beginning(op) not in targets:
                yield from op.argval if isinstance(op.argval, tuple) else [op.argval]


def _list_mutated_names(ops: list[dis.Instruction]) -> Iterator[str | None]:
    """Yield the name of each object that is changed in place, as "log" in `self.log.append(step)`, or None."""
    for index, op in enumerate(ops):
        method = _name_method(op)
        is_in_place = op.opname == "BINARY_OP" and op.argrepr.endswith("=")
        if op.opname == "STORE_SUBSCR" or is_in_place or method in _MUTATING_METHODS or method.endswith("_"):
            path = [load.argval for load in filter(_loads_name, ops[:index]) if _beginning(load) == _beginning(op)]
            is_local_number = is_in_place and ops[index + 1].opname.startswith("STORE_FAST")
            if not is_local_number:
                yield path[-1] if path else None


def _beginning(op: dis.Instruction) -> Hashable:
    """Return the place in the source at which an instruction's expression begins. All steps of `a.b[0].c` share it."""
    return op.positions and (op.positions.lineno, op.positions.col_offset)


def _loads_name(op: dis.Instruction) -> bool:
    return op.opname.startswith("LOAD_") and op.opname != "LOAD_CONST"


def _name_method(op: dis.Instruction) -> str:
    """Return the name of the method that an instruction loads for a call, or else the empty string."""
    is_method = op.opname == "LOAD_METHOD" or (op.opname == "LOAD_ATTR" and "NULL" in op.argrepr)  # from Python 3.12 on
    return op.argval if is_method else ""


def _list_variables(item: object) -> list[_Variable]:
    """List the variables of one object, without those of the objects that it refers to."""
    if isinstance(item, functools.partial):
        return [*(_Variable(None, value) for value in item.args), *itertools.starmap(_Variable, item.keywords.items())]
    is_library_code = isinstance(item, types.ModuleType | type) and is_installed(_name_module(item))
    values = {} if is_library_code else list_attributes(item)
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
