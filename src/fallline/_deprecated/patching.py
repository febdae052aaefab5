"""Applying the tables to the functions and classes of a loaded module."""

import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from operator import attrgetter
from types import FunctionType, MappingProxyType, ModuleType
from typing import Any

from .call_forms import CALL_FORMS
from .keywords import RENAMED_KEYWORDS, with_new_keywords
from .moved_modules import SHADOWED_MODULES
from .places import by_target, current, warn
from .renamed import ATTRIBUTES
from .subclasses import SUBCLASSES


def _by_module(table: Mapping[str, Any]) -> dict[str, dict[str, Any]]:
    rows: dict[str, dict[str, Any]] = {}
    for place, row in table.items():
        module, _, name = current(place).partition(":")
        rows.setdefault(module, {})[name] = row
    return rows


def _wrap(module: ModuleType, name: str, adapter: Callable[..., Any]) -> Any:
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
    return wrapper


def _serve_keywords(module: ModuleType, name: str, renames: dict[str, str]) -> None:
    def adapter(function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        if function.__name__ == "__init__":  # `dataclasses.replace` adds each field that is not given under its name
            kwargs = {k: v for k, v in kwargs.items() if k not in [renames[old] for old in kwargs if old in renames]}
        return function(*args, **with_new_keywords(name, renames, kwargs))

    class Signature(inspect.Signature):
        """Shows today's parameters and binds the old ones too, as `optax.inject_hyperparams` needs."""

        @property
        def parameters(self) -> Any:
            """Optax also looks up its `static_args` here."""
            today = super().parameters
            caller = sys._getframe(1).f_globals.get("__name__", "")  # pyright: ignore[reportPrivateUsage]
            old = {old: today[new] for old, new in renames.items() if caller.startswith("optax.")}
            return MappingProxyType({**today, **old}) if old else today

        def bind(self, /, *args: Any, **kwargs: Any) -> inspect.BoundArguments:
            return super().bind(*args, **with_new_keywords(name, renames, kwargs))

    wrapper = _wrap(module, name, adapter)
    wrapper.__signature__ = Signature.from_callable(inspect.unwrap(wrapper))


def _serve_attributes(module: ModuleType, class_name: str, renames: dict[str, str]) -> None:
    """Through `__getattr__`, so that the old names are not in `dir` and a subclass may use them as its own."""
    cls = getattr(module, class_name)
    otherwise = getattr(cls, "__getattr__", object.__getattribute__)

    def __getattr__(self: Any, name: str) -> Any:
        for new in renames[name].split(" or ") if name in renames else ():
            with suppress(AttributeError):
                value = attrgetter(new)(self)
                warn(f"{class_name}.{name}", f"{class_name}.{new}")
                return value
        return otherwise(self, name)

    cls.__getattr__ = __getattr__


def _serve_subclasses(module: ModuleType, name: str, adapter: Callable[[Any, Any], None]) -> None:
    base = getattr(module, name)
    own = vars(base).get("__init_subclass__")

    def __init_subclass__(cls: Any, **kwargs: Any) -> None:
        (own.__get__(None, cls) if own else super(base, cls).__init_subclass__)(**kwargs)
        adapter(base, cls)

    base.__init_subclass__ = classmethod(__init_subclass__)
    defined = [base]
    for cls in defined:
        adapter(base, cls)
        defined += [child for child in cls.__subclasses__() if child not in defined]


class _FunctionAndModule:
    """A function that also has the names of its module, for programs in which this name was the module.

    A plain function cannot warn when an attribute is read. This one passes for a function with `inspect` and `pickle`.
    """

    def __init__(self, function: Callable[..., Any], module: ModuleType) -> None:
        functools.update_wrapper(self, function)
        self._function, self._module = function, module

    @property
    def __class__(self) -> type:  # pyright: ignore[reportIncompatibleMethodOverride]
        return FunctionType

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        return self._function(*args, **kwargs)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or not hasattr(self._module, name):
            return getattr(self._function, name)
        warn(f"{self._function.__name__} as a module", f"`from {self._module.__name__} import {name}`")
        return getattr(self._module, name)

    def __reduce__(self) -> str:
        return self._function.__qualname__

    def __repr__(self) -> str:
        return repr(self._function)


def _serve_module_names(module: ModuleType, name: str, _: None) -> None:
    setattr(module, name, _FunctionAndModule(getattr(module, name), module))


# In the order of application: a later wrapper is called first.
_PATCHES: list[tuple[Callable[[ModuleType, str, Any], None], dict[str, dict[str, Any]]]] = [
    (_wrap, _by_module(CALL_FORMS)),
    (_serve_keywords, RENAMED_KEYWORDS),
    (_serve_attributes, by_target(ATTRIBUTES, ".")),
    (_serve_subclasses, _by_module(SUBCLASSES)),
    (_serve_module_names, _by_module({f"{path}:{path.rpartition('.')[2]}": None for path in SHADOWED_MODULES})),
]
PATCHED_MODULES = {module for _, rows in _PATCHES for module in rows}


def patch(module: ModuleType, path: str) -> None:
    for apply, rows in _PATCHES:
        for name, row in rows.get(path, {}).items():
            apply(module, name, row)
