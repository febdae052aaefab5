"""CUTEst problems from `sif2jax`, for the benchmarks (`pip install --no-deps sif2jax`)."""

from __future__ import annotations

import importlib
import re
import sys
import types
from importlib import metadata
from pathlib import Path
from typing import Any

_CONSTRAINED = ("_constrained_minimisation", "_quadratic_problems", "_bounded_minimisation")


def problems() -> list:
    """All unconstrained problems at their default sizes."""
    _prepare()
    module = importlib.import_module("sif2jax.cutest._unconstrained_minimisation")
    return list(module.unconstrained_minimisation_problems)


def named(name: str) -> Any:
    """One problem with constraints, or one system of equations."""
    root = _prepare()
    for kind in (*_CONSTRAINED, "_nonlinear_equations"):
        if found := re.search(rf"^from \.(\w+) import (\([^)]*|.*)\b{name}\b", _index(kind), re.MULTILINE):
            _stub(f"sif2jax.cutest.{kind}", root / kind)
            return getattr(importlib.import_module(f"sif2jax.cutest.{kind}.{found[1]}"), name)()
    raise LookupError(name)


def constrained_names() -> list[str]:
    """Those of all minimization problems with bounds or constraints."""
    return sorted(
        {name for kind in _CONSTRAINED for name in re.findall(r"^    (\w+)\(\),", _index(kind), re.MULTILINE)}
    )


def _index(kind: str) -> str:
    return (_prepare() / kind / "__init__.py").read_text("utf-8")


def _prepare() -> Path:
    """The package builds the problems of all its categories when it is imported, which takes minutes. Here only what is
    asked for is imported.
    """
    try:
        root = Path(str(metadata.distribution("sif2jax").locate_file("sif2jax")))
    except metadata.PackageNotFoundError:
        print("left out: it needs `pip install --no-deps sif2jax`")
        raise SystemExit(0) from None
    _stub("sif2jax", root)
    _stub("sif2jax.cutest", root / "cutest")
    return root / "cutest"


def _stub(name: str, path: Path) -> None:
    if name not in sys.modules:
        package = types.ModuleType(name)
        package.__path__ = [str(path)]
        sys.modules[name] = package
