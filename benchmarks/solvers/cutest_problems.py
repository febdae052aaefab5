"""CUTEst problems from `sif2jax`, for the benchmarks (`pip install --no-deps sif2jax`)."""

from __future__ import annotations

import importlib
import sys
import types
from importlib import metadata
from pathlib import Path
from typing import Any


def problems() -> list:
    """All unconstrained problems at their default sizes."""
    _prepare()
    module = importlib.import_module("sif2jax.cutest._unconstrained_minimisation")
    return list(module.unconstrained_minimisation_problems)


def named(name: str) -> Any:
    """One problem with constraints, or one system of equations."""
    root = _prepare()
    for kind in ("_constrained_minimisation", "_nonlinear_equations", "_quadratic_problems"):
        if (root / kind / f"{name.lower()}.py").exists():
            _stub(f"sif2jax.cutest.{kind}", root / kind)
            return getattr(importlib.import_module(f"sif2jax.cutest.{kind}.{name.lower()}"), name)()
    raise LookupError(name)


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
