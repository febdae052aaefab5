"""Trace a model that is written in NumPy: NumPy hands its calls on these arrays to `jax.numpy` (NEP 13 and 18)."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterator

import jax
import jax.numpy as jnp
import jax.scipy.special
import numpy as np
from jaxtyping import PyTree

__all__ = ["redirect_numpy_to_jax"]


class _NumpyTracer(np.lib.mixins.NDArrayOperatorsMixin):
    """A wrapper that lets NumPy's functions accept a JAX tracer, by redirecting them to `jax.numpy`."""

    def __init__(self, tracer: jax.Array):
        self.tracer = tracer

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *args: PyTree, **options: PyTree) -> PyTree:
        options.pop("out", None)  # of `+=`, which binds the name again
        function = getattr(jnp, ufunc.__name__, None) or getattr(jax.scipy.special, ufunc.__name__)
        if method != "__call__":  # such as `np.add.outer`
            function = getattr(function, method)
        return _accept_wrappers(function)(*args, **options)

    def __array_function__(
        self, function: Callable[..., PyTree], types: object, args: PyTree, options: PyTree
    ) -> PyTree:
        return _accept_wrappers(getattr(jnp, function.__name__))(*args, **options)

    def __pow__(self, exponent: PyTree) -> PyTree:
        return _accept_wrappers(operator.pow)(self, exponent)

    def __getitem__(self, index: PyTree) -> PyTree:
        return _accept_wrappers(operator.getitem)(self, index)

    def __len__(self) -> int:
        return len(self.tracer)

    def __iter__(self) -> Iterator[_NumpyTracer]:
        return map(_NumpyTracer, self.tracer)

    def __bool__(self) -> bool:
        return bool(self.tracer)

    def __getattr__(self, name: str) -> PyTree:
        if name.startswith("_"):
            raise AttributeError(name)
        attribute = getattr(self.tracer, name)
        return _accept_wrappers(attribute) if callable(attribute) else _wrap_tracers(attribute)


def _wrap_tracers(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: _NumpyTracer(leaf) if isinstance(leaf, jax.Array) else leaf, tree)


def _unwrap_tracers(tree: PyTree) -> PyTree:
    return jax.tree.map(lambda leaf: leaf.tracer if isinstance(leaf, _NumpyTracer) else leaf, tree)


def _accept_wrappers(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Make a JAX function take and return wrapped tracers."""
    return lambda *args, **options: _wrap_tracers(function(*_unwrap_tracers(args), **_unwrap_tracers(options)))


def redirect_numpy_to_jax(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Make a NumPy function take and return JAX's tracers. It fails if it calls something that JAX does not have."""
    return lambda *args: _unwrap_tracers(function(*_wrap_tracers(args)))
