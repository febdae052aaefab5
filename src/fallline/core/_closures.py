"""Read the variables that a Python function has captured, the code that it contains, and the objects it can reach."""

from __future__ import annotations

import collections
import contextlib
import dis
import functools
import inspect
import itertools
import sys
import types
from collections.abc import Callable, Iterator

import numpy as np

__all__ = [
    "closure_variables",
    "is_installed",
    "list_captured_values",
    "list_user_objects",
    "nested_code",
]

_MAX_SEARCHED_ENTRIES = 100  # of a list or a dictionary; a longer one holds data, and no functions


def closure_variables(function: types.FunctionType) -> dict[str, object]:
    """Return the variables in the closure of a function by name, without those that are not assigned yet."""
    variables: dict[str, object] = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):
            variables[name] = cell.cell_contents
    return variables


def nested_code(function: types.FunctionType) -> Iterator[types.CodeType]:
    """Yield the code of a function, and that of all functions and comprehensions that are defined inside it."""
    pending = [function.__code__]
    while pending:
        code = pending.pop()
        pending += [constant for constant in code.co_consts if isinstance(constant, types.CodeType)]
        yield code


def list_captured_values(fn: types.FunctionType) -> list[object]:
    """Return the values in the closure of a function, and the globals that its code reads."""
    values = list(closure_variables(fn).values())
    for code in nested_code(fn):
        names = {op.argval for op in dis.get_instructions(code) if op.opname == "LOAD_GLOBAL"}
        values += [fn.__globals__[name] for name in sorted(names & fn.__globals__.keys())]
    return values


def _list_attributes(item: object) -> dict[str, object]:
    """Return the attributes that an object holds itself, in its dictionary or in slots."""
    attributes: dict[str, object] = {}
    with contextlib.suppress(AttributeError):  # `getattr` would run the user's `__getattr__`.
        attributes.update(object.__getattribute__(item, "__dict__"))
    if hasattr(type(item), "__slots__"):
        for name, slot in inspect.getmembers_static(type(item), inspect.ismemberdescriptor):
            with contextlib.suppress(AttributeError):
                attributes[name] = slot.__get__(item)
    return attributes


def list_user_objects(fn: Callable[..., object]) -> list[object]:
    """List the objects that the user's code can reach in a call of `fn`, without the functions of libraries."""
    unwrapped_fn = fn.func if isinstance(fn, functools.partial) else fn
    module_of_fn = getattr(unwrapped_fn, "__module__", None)

    def is_user_code(item: object) -> bool:
        """Tell whether an object comes from the user's own files, as opposed to a library."""
        module = item.__name__ if isinstance(item, types.ModuleType) else getattr(item, "__module__", None)
        package, _, _ = str(module).partition(".")
        if package == "fallline":
            return False
        if module == module_of_fn:
            return True
        is_library = is_installed(module)
        return not is_library

    def needs_inspection(item: object) -> bool:
        """Skip the functions of libraries. Keep every object that is no function, as it may be a random generator."""
        return is_user_code(item) if isinstance(item, types.FunctionType) else True

    return [item for item in _find_reachable_objects(fn, is_user_code) if needs_inspection(item)]


def _find_reachable_objects(root: object, is_user_code: Callable[[object], bool]) -> list[object]:
    """List `root` and all objects that it refers to, directly or indirectly. The search enters only the user's code."""
    reached_by_id: dict[int, object] = {}
    pending = [root]
    while pending:
        item = pending.pop()
        if id(item) not in reached_by_id:
            reached_by_id[id(item)] = item
            pending += _referenced_objects(item, is_user_code)
    return list(reached_by_id.values())


def _referenced_objects(item: object, is_user_code: Callable[[object], bool]) -> list[object]:
    """Return the objects that a call of `item` may use. The search enters only the user's own code."""
    if isinstance(item, functools.partial):
        return [item.func, *item.args, *item.keywords.values()]
    if isinstance(item, types.MethodType):
        return [item.__func__, item.__self__]
    if isinstance(item, types.FunctionType) and is_user_code(item):
        return [*list_captured_values(item), *(item.__defaults__ or ()), *(item.__kwdefaults__ or {}).values()]
    if isinstance(item, property | functools.cached_property | classmethod | staticmethod):
        return [getattr(item, name, None) for name in ("fget", "fset", "func", "__func__")]
    if type(item) in (list, tuple, dict, collections.OrderedDict):
        entries = itertools.islice(item.values() if isinstance(item, dict) else item, _MAX_SEARCHED_ENTRIES)  # pyright: ignore[reportArgumentType]
        return [entry for entry in entries if callable(entry) or type(entry) is np.ndarray or is_user_code(type(entry))]

    if isinstance(item, type | types.ModuleType):
        if not is_user_code(item):
            return []
        base_classes = item.__bases__ if isinstance(item, type) else ()
        return [*vars(item).values(), *base_classes]

    if is_user_code(type(item)):
        return [type(item), *_list_attributes(item).values()]
    if callable(item):  # a wrapper such as `jax.jit`, the `Model` of a fit, or a container of PyTorch
        return [inspect.getattr_static(item, name, None) for name in ("__wrapped__", "function", "_modules")]
    return []


def is_installed(module: str | None) -> bool:
    """Whether a module belongs to Python or to an installed package."""
    package = str(module).partition(".")[0]
    if package in sys.stdlib_module_names:
        return True
    module_object = sys.modules.get(package)
    location = getattr(module_object, "__path__", None) or module_object  # a module's text has its file
    return "-packages" in str(location)  # site-packages or dist-packages
