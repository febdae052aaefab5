"""Trace a model that is written in NumPy: NumPy hands its calls on these arrays to `jax.numpy` (NEP 13 and 18)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import jax.scipy.special
import numpy as np

__all__ = ["through_jax"]


class _Array(np.lib.mixins.NDArrayOperatorsMixin):
    """A tracer that NumPy's functions accept."""

    def __init__(self, inner: Any):
        self.inner = inner

    def __array_ufunc__(self, ufunc: Any, method: str, *args: Any, **options: Any) -> Any:
        options.pop("out", None)  # of `+=`, which binds the name again
        function = getattr(jnp, ufunc.__name__, None) or getattr(jax.scipy.special, ufunc.__name__)
        return _wrapped(function if method == "__call__" else getattr(function, method))(*args, **options)

    def __array_function__(self, function: Any, types: Any, args: Any, options: Any) -> Any:
        return _wrapped(getattr(jnp, function.__name__))(*args, **options)

    def __pow__(self, exponent: Any) -> Any:
        return _wrapped(lambda a, b: a**b)(self, exponent)

    def __getitem__(self, index: Any) -> Any:
        return _wrapped(lambda a, index: a[index])(self, index)

    def __len__(self) -> int:
        return len(self.inner)

    def __iter__(self) -> Any:
        return map(_Array, self.inner)

    def __bool__(self) -> bool:
        return bool(self.inner)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        found = getattr(self.inner, name)
        return _wrapped(found) if callable(found) else _outer(found)


def _outer(tree: Any) -> Any:
    return jax.tree.map(lambda a: _Array(a) if isinstance(a, jax.Array) else a, tree)


def _inner(tree: Any) -> Any:
    return jax.tree.map(lambda a: a.inner if isinstance(a, _Array) else a, tree)


def _wrapped(function: Callable[..., Any]) -> Callable[..., Any]:
    return lambda *args, **options: _outer(function(*_inner(args), **_inner(options)))


def through_jax(function: Callable[..., Any]) -> Callable[..., Any]:
    """The function for JAX's tracers. It fails where it calls what JAX does not have."""
    return lambda *args: _inner(function(*_outer(args)))
