"""A user's function with a count of its calls, and a limit that ends the solver which calls it."""

from __future__ import annotations

import math
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import PyTree

__all__ = ["CallsExhausted", "CountedFunction"]


class CallsExhausted(BaseException):
    """A function has been called as often as the user allows. It is no `Exception`, which the solver would wrap."""


class CountedFunction:
    """Wraps `function(x, *args)` for one point. Raises `CallsExhausted` after `max_calls` calls or `should_stop()`.

    A `vectorized` function gets the point with a last axis of length 1.
    """

    def __init__(self, function: Callable[..., PyTree], *, vectorized: bool = False):
        """Wrap `function`, at first without any limit on its calls. A `vectorized` function takes many points."""
        self.function = function
        self._is_vectorized = vectorized
        self.calls = 0
        self.max_calls = math.inf
        self.should_stop: Callable[[], bool] = lambda: False

        # Copy the name and the module of the user's function, so that error messages name that function.
        unwrapped = getattr(function, "func", function)  # A `functools.partial` holds its function in `func`.
        self.__name__ = getattr(function, "__name__", type(function).__name__)
        self.__module__ = getattr(unwrapped, "__module__", __name__)

    def __call__(self, x: PyTree, *args: object) -> PyTree:
        if self.calls >= self.max_calls or self.should_stop():
            raise CallsExhausted
        self.calls += 1
        if not self._is_vectorized:
            return self.function(x, *args)
        batch_of_one = jax.tree.map(lambda leaf: leaf[..., None], x)
        result = self.function(batch_of_one, *args)
        return result[0] if np.ndim(result) == 1 else result
