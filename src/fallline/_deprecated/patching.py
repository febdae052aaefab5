"""Applying the tables of attributes and keywords to the functions and classes of a loaded module."""

import functools
import inspect
from collections import defaultdict
from collections.abc import Callable
from operator import attrgetter
from types import ModuleType
from typing import Any

from .places import current, warn
from .renamed import ATTRIBUTES, KEYWORDS

# By module, then by function or class: {old: new}.
_Rows = dict[str, dict[str, dict[str, str]]]


def _grouped(table: dict[str, str], separator: str) -> _Rows:
    rows: _Rows = defaultdict(lambda: defaultdict(dict))
    for key, new in table.items():
        place, _, old = key.removesuffix(")").rpartition(separator)
        module, _, name = current(place).partition(":")
        rows[module][name][old] = new
    return rows


_ATTRIBUTES, _KEYWORDS = _grouped(ATTRIBUTES, "."), _grouped(KEYWORDS, "(")
PATCHED_MODULES = {*_ATTRIBUTES, *_KEYWORDS}


def patch(module: ModuleType, path: str) -> None:
    for name, renames in _KEYWORDS.get(path, {}).items():
        _wrap(module, name, functools.partial(_call_with_new_keywords, name, renames))
    for name, renames in _ATTRIBUTES.get(path, {}).items():
        _serve_attributes(getattr(module, name), renames)


def _wrap(module: ModuleType, name: str, adapter: Callable[..., Any]) -> None:
    """Sends the calls of a function, constructor or method through `adapter(function, *args, **kwargs)`."""
    *parents, last = name.split(".")
    owner: Any = functools.reduce(getattr, parents, module)
    if inspect.isclass(found := getattr(owner, last)):
        owner, last = found, "__new__" if issubclass(found, tuple) else "__init__"
    static = inspect.getattr_static(owner, last)
    kind = type(static) if isinstance(static, classmethod | staticmethod) else None
    function: Any = static.__func__ if kind else getattr(owner, last)

    @functools.wraps(function)
    def wrapper(*args: Any, **kwargs: Any) -> Any:
        return adapter(function, *args, **kwargs)

    setattr(owner, last, kind(wrapper) if kind else wrapper)


def _call_with_new_keywords(
    name: str, renames: dict[str, str], function: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    for old, new in renames.items():
        if old in kwargs:
            if new in kwargs:
                raise TypeError(f"{name}() got both {new!r} and its deprecated name {old!r}")
            warn(f"{name}({old}=...)", f"{name}({new}=...)")
            kwargs[new] = kwargs.pop(old)
    return function(*args, **kwargs)


def _serve_attributes(cls: Any, renames: dict[str, str]) -> None:
    """Through `__getattr__`, so that the old names are not in `dir` and a subclass may use them as its own."""
    otherwise = getattr(cls, "__getattr__", object.__getattribute__)

    def __getattr__(self: Any, name: str) -> Any:
        if name not in renames:
            return otherwise(self, name)
        warn(f"{cls.__name__}.{name}", f"{cls.__name__}.{renames[name]}")
        return attrgetter(renames[name])(self)

    cls.__getattr__ = __getattr__
