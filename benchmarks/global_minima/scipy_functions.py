"""SciPy's global benchmark functions from a copy of its source, as they are and with `jax.numpy` in NumPy's place."""

from __future__ import annotations

import inspect
import sys

import jax.numpy as jnp
import numpy as np

from benchmarks.solvers.numpy_functions import functions


def deterministic(source):
    """An instance of each benchmark class without random numbers, by name."""
    found = functions(source)
    return {name: f for name, f in found.items() if not {"random", "uniform"} & set(f.fun.__code__.co_names)}


def scaled(function, dimension):
    """The same function with another number of variables; None where it has a fixed one."""
    if not function.change_dimensionality:
        return None
    try:
        other = type(function)(dimension)
        other.fun(np.mean(other.bounds, axis=1) + 0.01)
    except IndexError, ValueError:
        return None
    return other if len(other.bounds) == dimension else None


def with_jax(function):
    """The method `fun`, whose names of NumPy are those of `jax.numpy`. Its code is unchanged."""
    method = type(function).fun
    scope = dict(vars(sys.modules[method.__module__]))
    for name, value in scope.items():
        if value is np:
            scope[name] = jnp
        elif callable(value) and getattr(np, name, None) is value:
            scope[name] = getattr(jnp, name)
    scope["rosen"] = lambda x: jnp.sum(100 * (x[1:] - x[:-1] ** 2) ** 2 + (1 - x[:-1]) ** 2)
    assert inspect.isfunction(method)
    return type(method)(method.__code__, scope).__get__(function)
