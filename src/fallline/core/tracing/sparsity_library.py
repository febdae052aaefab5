"""Imports `asdex`, which reads jaxprs by JAX's private names and so may lag behind a new JAX."""

from __future__ import annotations

import functools
import importlib
import warnings
from typing import Any

import jax
import jax.extend.core as jex

__all__ = ["sparsity_library"]


@functools.cache
def sparsity_library() -> Any:
    """The module `asdex`; None, with a warning, where it does not work with this JAX."""
    try:
        private = vars(importlib.import_module("jax._src.core"))
        is_missing = "ClosedJaxpr" not in private  # since JAX 0.12, which keeps the public name
        private.setdefault("ClosedJaxpr", jex.ClosedJaxpr)
        try:
            return importlib.import_module("asdex")
        finally:
            if is_missing:
                del private["ClosedJaxpr"]
    except ImportError as error:
        cause = f"asdex cannot be imported with JAX {jax.__version__} ({error})"
        warnings.warn(f"sparsity is not used, which makes large problems slow: {cause}", stacklevel=2)
        return None
