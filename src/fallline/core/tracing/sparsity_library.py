"""Imports `asdex`, which reads jaxprs by JAX's private names and so may lag behind a new JAX."""

from __future__ import annotations

import atexit
import contextlib
import contextvars
import functools
import importlib
import inspect
import shutil
import sys
import tempfile
import threading
import warnings
from collections.abc import Callable, Generator, Mapping, Sized
from types import ModuleType
from typing import Any

import jax
import jax.core
import jax.extend.core as jex

from ._private_jax import lend_closed_jaxpr

__all__ = ["import_asdex", "watching_detection"]

_Observer = Callable[[list[set[int]]], None]
_current_observer = contextvars.ContextVar[_Observer | None]("detection_observer", default=None)

_DISPATCH_PARAMETERS = ["eqn", "state_indices", "state_consts", "state_bounds"]  # of the versions that were tested

_IMPORT_LOCK = threading.Lock()  # the import changes two other modules for a moment


@functools.cache
def import_asdex() -> Any:
    """Import and return the module `asdex`. Where it does not work with this JAX, warn and return None."""
    try:
        with _IMPORT_LOCK, jax.core.eval_context(), lend_closed_jaxpr():
            asdex = _import_with_cache_folder()
            _report_equations(asdex)
            return asdex
    except (AttributeError, ImportError, OSError, RuntimeError, TypeError) as error:
        cause = f"asdex cannot be imported with JAX {jax.__version__} ({error}); upgrade asdex or use an older JAX"
        warnings.warn(f"sparsity is not used, which makes large problems slow: {cause}", stacklevel=2)
        return None


@contextlib.contextmanager
def watching_detection(observer: _Observer) -> Generator[None]:
    """In this block, `observer` gets the results of each equation that asdex has analyzed, and may raise an error.

    They are the sets of the variables on which the entries of the equation's outputs depend.
    """
    with _current_observer.set(observer):
        yield


def _report_equations(asdex: ModuleType) -> None:
    """Let the private loop of asdex call the current observer. Other users of asdex have none, and notice nothing."""
    interpreter = sys.modules.get(f"{asdex.__name__}.detection._interpret")
    analyze = getattr(interpreter, "_prop_dispatch", None)
    if not inspect.isfunction(analyze) or list(inspect.signature(analyze).parameters) != _DISPATCH_PARAMETERS:
        return  # Another version still detects, but without a bound.

    def analyze_and_report(*args: object, **kwargs: object) -> object:
        result = analyze(*args, **kwargs)
        observer = _current_observer.get()
        match args:
            case (jex.JaxprEqn() as eqn, Mapping() as index_sets, *_) if observer:
                for sets in map(index_sets.get, eqn.outvars):
                    if isinstance(sets, list) and all(isinstance(first, Sized) for first in sets[:1]):
                        observer(sets)
            case _:
                pass
        return result

    vars(interpreter)["_prop_dispatch"] = analyze_and_report


def _import_with_cache_folder() -> ModuleType:
    """Import `asdex`. Its Numba functions need a cache folder: a temporary one where the usual ones are read-only."""
    with contextlib.suppress(RuntimeError):  # which Numba raises without a writable folder
        return importlib.import_module("asdex")

    numba_settings = vars(importlib.import_module("numba.core.config"))
    original_folder = numba_settings["CACHE_DIR"]
    temporary_folder = tempfile.mkdtemp(prefix="fallline-numba-")
    atexit.register(shutil.rmtree, temporary_folder, ignore_errors=True)
    numba_settings["CACHE_DIR"] = temporary_folder
    try:
        return importlib.import_module("asdex")
    finally:
        numba_settings["CACHE_DIR"] = original_folder
