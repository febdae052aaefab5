"""The import hook: it serves old module paths, and applies the tables to each module that is loaded."""

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from .moved_modules import MOVED_MODULES, REMOVED_PACKAGES
from .patching import PATCHED_MODULES, patch
from .places import RENAMED, ROOT, absolute, current, current_module, load, warn
from .renamed import REPLACEMENTS

_OLD_PATHS = {*MOVED_MODULES, *REMOVED_PACKAGES}
_WITH_OLD_NAMES = {place.partition(":")[0] for place in RENAMED} | {path.rpartition(".")[0] for path in _OLD_PATHS}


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


class _OldPathLoader(Loader):
    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        return MovedModule(spec.name) if _relative(spec.name) in MOVED_MODULES else None

    def exec_module(self, module: ModuleType) -> None:
        if isinstance(module, MovedModule):
            _warn_moved(_relative(module.__name__))
        else:
            serve_old_names(module.__name__)


def _old_spec(path: str) -> ModuleSpec:
    is_package = any(other.startswith(f"{path}.") for other in _OLD_PATHS)
    return ModuleSpec(absolute(path), _OldPathLoader(), is_package=is_package)


class _PatchingLoader(Loader):
    """Runs a module with its own loader, then applies the tables."""

    def __init__(self, loader: Loader) -> None:
        self.loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)

    def exec_module(self, module: ModuleType) -> None:
        module.__loader__ = self.loader
        if module.__spec__ is not None:
            module.__spec__.loader = self.loader
        self.loader.exec_module(module)
        patch(module, _relative(module.__name__))
        serve_old_names(module.__name__)


class _Finder:
    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if not name.startswith(f"{ROOT}."):
            return None
        relative = _relative(name)
        if relative in _OLD_PATHS:
            return _old_spec(relative)
        if relative not in _WITH_OLD_NAMES and relative not in PATCHED_MODULES:
            return None
        for finder in sys.meta_path[sys.meta_path.index(self) + 1 :]:
            spec = finder.find_spec(name, path, target) if hasattr(finder, "find_spec") else None
            if spec is not None and spec.loader is not None:
                spec.loader = _PatchingLoader(spec.loader)
                return spec
        return None


def serve_old_names(module_name: str) -> None:
    """Gives a loaded module a `__getattr__` for its old names and old submodules, in front of its own."""
    module, path = sys.modules[module_name], _relative(module_name)
    if path not in _WITH_OLD_NAMES:
        return
    own = vars(module).get("__getattr__")
    children = {old.rpartition(".")[2]: old for old in _OLD_PATHS if old.rpartition(".")[0] == path}

    def __getattr__(name: str) -> Any:
        place = f"{path}:{name}"
        if place in RENAMED:
            warn(absolute(place), REPLACEMENTS.get(current(place), absolute(current(place))))
            return load(place)
        if name in children and name not in vars(module).get("__all__", ()):
            return importlib.import_module(absolute(children[name]))
        if own is not None:
            return own(name)
        raise AttributeError(f"module {module_name!r} has no attribute {name!r}")

    vars(module)["__getattr__"] = __getattr__
    # Loading a submodule binds it in its package, which would replace a function of the same name. A module that is
    # already in `sys.modules` is not bound.
    for name, old in children.items():
        if name in vars(module) or name in vars(module).get("__all__", ()) or f"{path}:{name}" in RENAMED:
            sys.modules[absolute(old)] = importlib.util.module_from_spec(_old_spec(old))


def install() -> None:
    """Puts the hook first, in place of that of an earlier import of the library."""
    sys.meta_path[:] = [_Finder(), *(finder for finder in sys.meta_path if type(finder).__module__ != __name__)]
