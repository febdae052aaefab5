"""Names, members and keywords that a module no longer has."""

import functools
import importlib
import importlib.util
import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from .assignments import follow_assignments
from .decorators import Function, accept_old_keywords
from .importing import OLD_PATHS, old_spec
from .members import renamed_attributes, serve_old_members
from .old_forms import ADAPTERS, REFUSED, RefusedMember, refuse_other_calls
from .pickles import ADDED_ATTRIBUTES, CONVERSIONS, accept_old_pickles
from .places import RENAMED, absolute, current, load, warn
from .renamed import REPLACEMENTS
from .renamed_members import MEMBERS
from .renamed_parameters import KEYWORDS

_PATHS_WITH_OLD_NAMES = {place.partition(":")[0] for place in RENAMED}
# Up to release 0.7.0, `import fallline` loaded modules of these packages, which programs could read as attributes.
_ONCE_LOADED_PACKAGES = ("data", "diagnosis", "fitting", "solvers")
_OLD_SUBMODULES: dict[str, dict[str, str]] = {}  # by package and name
for _path in OLD_PATHS:
    _package, _, _name = _path.rpartition(".")
    _OLD_SUBMODULES.setdefault(_package, {})[_name] = _path


class _ModuleWithOldNames(ModuleType):
    """A module in which an assignment to an old name changes what the library reads today."""

    def __setattr__(self, name: str, value: object) -> None:
        place = f"{self.__name__.partition('.')[2]}:{name}"
        if place not in RENAMED:
            return super().__setattr__(name, value)
        replaced = getattr(self, name)
        vars(self).setdefault("__replaced__", {}).setdefault(name, []).append(replaced)
        return _assign(self, place, value)

    def __delattr__(self, name: str) -> None:
        """Undo the last `__setattr__`: tools that patch a name which is not in `vars` delete it afterward."""
        if replaced := vars(self).get("__replaced__", {}).get(name):
            _assign(self, f"{self.__name__.partition('.')[2]}:{name}", replaced.pop())
        else:
            super().__delattr__(name)

    def __reduce__(self) -> tuple[object, ...]:
        return importlib.import_module, (self.__name__,)


def _assign(old_module: ModuleType, place: str, value: object) -> None:
    """Set an old name where it is defined today, and in its old module if that imports it."""
    path, _, name = current(place).partition(":")
    if name in vars(old_module) and vars(old_module)[name] is load(place):
        vars(old_module)[name] = value
    setattr(importlib.import_module(absolute(path)), name, value)


def serve_old_names(module_name: str) -> None:
    """Apply a module's rows of the tables. For old names and submodules it gets a `__getattr__`, in front of its own.

    Call it in the module's last line. A type checker would accept any name if the module defined `__getattr__` itself.
    """
    module = sys.modules[module_name]
    path = module_name.partition(".")[2]
    own = vars(module).get("__getattr__")
    children = _OLD_SUBMODULES.get(path, {})

    _serve_old_forms(module, path)
    _serve_old_keywords(module, path)
    _serve_old_classes(module, path)
    if path in _PATHS_WITH_OLD_NAMES and "__path__" not in vars(module):  # a package only passes names on
        module.__class__ = _ModuleWithOldNames

    def __getattr__(name: str) -> Any:
        place = f"{path}:{name}"
        if place in RENAMED:
            warn(absolute(place), REPLACEMENTS.get(current(place), absolute(current(place))))
            return load(place)
        if name in children and name not in vars(module).get("__all__", ()):
            return importlib.import_module(absolute(children[name]))
        if path in _ONCE_LOADED_PACKAGES and name.isidentifier() and importlib.util.find_spec(f".{name}", module_name):
            return importlib.import_module(f".{name}", module_name)
        if own is not None:
            return own(name)
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = __getattr__
    # Loading a submodule binds it in its package, which would replace a function of the same name. A module that is
    # already in `sys.modules` is not bound.
    for name, old in children.items():
        if name in vars(module) or name in vars(module).get("__all__", ()) or f"{path}:{name}" in RENAMED:
            sys.modules[absolute(old)] = importlib.util.module_from_spec(old_spec(old))


def _serve_old_forms(module: ModuleType, path: str) -> None:
    for qualified_name, decorator in ADAPTERS.get(path, {}).items():
        _decorate(module, qualified_name, decorator)

    for qualified_name, advice in REFUSED.get(path, {}).items():
        owner, name = _find_owner(module, qualified_name)
        label = qualified_name.removesuffix(".__new__")
        if hasattr(owner, name):
            _decorate(module, qualified_name, functools.partial(refuse_other_calls, name=label, advice=advice))
        elif isinstance(owner, type):
            setattr(owner, name, RefusedMember(label, advice))


def _serve_old_keywords(module: ModuleType, path: str) -> None:
    for qualified_name, renames in KEYWORDS.get(path, {}).items():
        label = qualified_name.removesuffix(".__init__").removesuffix(".__new__")
        _decorate(module, qualified_name, functools.partial(accept_old_keywords, renames=renames, name=label))


def _find_owner(module: ModuleType, qualified_name: str) -> tuple[object, str]:
    """Split "function" or "Class.member" into the module or the class, and the name in it."""
    class_name, _, name = qualified_name.rpartition(".")
    return (vars(module).get(class_name) if class_name else module), name


def _decorate(module: ModuleType, qualified_name: str, decorator: Callable[[Function], Function]) -> None:
    owner, name = _find_owner(module, qualified_name)
    function = getattr(owner, "__dict__", {}).get(name)
    if isinstance(function, staticmethod | classmethod):
        setattr(owner, name, type(function)(decorator(function.__func__)))
    elif function is not None:  # an outdated row fails a test, and not the import
        setattr(owner, name, decorator(function))


def _serve_old_classes(module: ModuleType, path: str) -> None:
    members = MEMBERS.get(path, {})
    added = ADDED_ATTRIBUTES.get(path, {})
    conversions = CONVERSIONS.get(path, {})
    renamed = {*members, *(name.rpartition(".")[0] for name in KEYWORDS.get(path, {}))}
    for name, cls in list(vars(module).items()):  # in the order of definition, which has the bases first
        is_defined_here = isinstance(cls, type) and cls.__module__ == module.__name__
        if name in renamed or (is_defined_here and renamed_attributes(cls)):  # it may inherit renamed fields
            serve_old_members(cls, members.get(name, {}))
        if name in members:
            follow_assignments(cls, members[name])
        if name in members or name in added or name in conversions:
            accept_old_pickles(cls, added.get(name), conversions.get(name))


def keep_module_attributes(*functions: Callable[..., object]) -> None:
    """Give each function the public names of its module as attributes. A function cannot warn when one is read.

    In the first release `fallline.landscape.deep_linear_width` was a module, and programs read
    `deep_linear_width.DeepLinear`. Since the second, the package has the function under that name.
    """
    for function in functions:
        names = {name: value for name, value in vars(sys.modules[function.__module__]).items() if name[0] != "_"}
        prefix = f"{function.__module__.partition('.')[2]}:"
        names |= {place.removeprefix(prefix): load(place) for place in RENAMED if place.startswith(prefix)}
        vars(function).update(names)
