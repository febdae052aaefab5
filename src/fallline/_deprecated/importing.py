"""The import hook: it serves old module paths, and leaves all other imports to Python."""

import importlib
import sys
from collections.abc import Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .moved_modules import MOVED_MODULES, REMOVED_PACKAGES
from .places import RENAMED, ROOT, absolute, current_module, warn

OLD_PATHS = {*MOVED_MODULES, *REMOVED_PACKAGES}


def _relative(name: str) -> str:
    return name.partition(".")[2]


def _warn_moved(path: str) -> None:
    warn(f"the module {absolute(path)}", absolute(current_module(path)))


class MovedModule(ModuleType):
    """Stands at the old path of a module, and forwards to the new one."""

    def _target(self) -> ModuleType:
        return importlib.import_module(absolute(current_module(_relative(self.__name__))))

    def __getattr__(self, name: str) -> Any:
        path = _relative(self.__name__)
        if name.startswith("__") and name != "__all__":  # tools that scan `sys.modules` ask for these
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        value = getattr(self._target(), name)
        if name in vars(self._target()) or f"{current_module(path)}:{name}" not in RENAMED:  # or it has just warned
            _warn_moved(path)
        return value

    def __setattr__(self, name: str, value: Any) -> None:
        if name.startswith("__") or isinstance(value, MovedModule):
            super().__setattr__(name, value)
        else:
            vars(self).setdefault("__replaced__", {}).setdefault(name, getattr(self._target(), name, None))
            setattr(self._target(), name, value)

    def __delattr__(self, name: str) -> None:
        """Undoes `__setattr__`: tools that patch a name which is not in `vars` delete it afterward."""
        if name in (replaced := vars(self).get("__replaced__", {})):
            setattr(self._target(), name, replaced.pop(name))
        else:
            super().__delattr__(name)

    def __dir__(self) -> list[str]:
        return dir(self._target())

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)


class _RemovedPackage(ModuleType):
    """Stands at the path of a package whose modules have all moved."""

    def __getattr__(self, name: str) -> ModuleType:
        if f"{_relative(self.__name__)}.{name}" not in OLD_PATHS:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return importlib.import_module(f"{self.__name__}.{name}")

    def __reduce__(self) -> tuple[Any, ...]:
        return importlib.import_module, (self.__name__,)


class _OldPathLoader(Loader):
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return MovedModule(spec.name) if _relative(spec.name) in MOVED_MODULES else _RemovedPackage(spec.name)

    def exec_module(self, module: ModuleType) -> None:
        if isinstance(module, MovedModule):
            _warn_moved(_relative(module.__name__))


def old_spec(path: str) -> ModuleSpec:
    """The specification of the stand-in at an old path."""
    is_package = any(other.startswith(f"{path}.") for other in OLD_PATHS)
    return ModuleSpec(absolute(path), _OldPathLoader(), is_package=is_package)


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        is_old = name.startswith(f"{ROOT}.") and _relative(name) in OLD_PATHS
        return old_spec(_relative(name)) if is_old else None


def install() -> None:
    """Add the hook, in place of that of an earlier import of the library.

    It goes first, or the `__pycache__` that a removed package leaves behind would be found as a namespace package.
    """
    sys.meta_path[:] = [_Finder(), *(finder for finder in sys.meta_path if type(finder).__module__ != __name__)]
