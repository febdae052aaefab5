"""Many products with the Hessian at one point, from a linearization of the gradient that is computed once.

A product by forward over reverse mode evaluates the function and its gradient again. The linearization stores their
intermediate arrays instead, so that a product has no exponential or logarithm left to evaluate.
"""

import functools
from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import Array

from ...core.errors import InputError
from .programs import NO_DERIVATIVE_ERRORS, ProgramSignature

__all__ = ["MIN_WORK_TO_LINEARIZE", "linearize_gradient"]

# numbers in data and variables; below, a hundred products save less than compiling this takes
MIN_WORK_TO_LINEARIZE = 500_000

_MAX_STORED_BYTES = 256_000_000  # of intermediate arrays; larger ones are computed again in each product
_MAX_PROGRAMS = 8  # large problems whose code is kept

_LinearMap = Callable[[Array], Array]


def linearize_gradient(
    signature: ProgramSignature, data: list[Array], x: np.ndarray, weights: np.ndarray
) -> Callable[[np.ndarray], np.ndarray] | None:
    """The product with the Hessian of weights · f at x; None if JAX lacks it, or it would store too much."""
    programs = _cached_programs(signature)
    if not programs.is_usable(data, x, weights):
        return None
    linear_map = programs.linearize(data, x, weights)
    return lambda v: np.asarray(programs.apply(linear_map, np.asarray(v, x.dtype)), np.float64)


class _LinearizationPrograms:
    """The compiled linearization of one function's gradient, and its application to a vector."""

    def __init__(self, signature: ProgramSignature):
        def linearize(data: list[Array], x: Array, weights: Array) -> _LinearMap:
            def gradient(x: Array) -> Array:
                return jax.vjp(functools.partial(signature.call, data), x)[1](weights)[0]

            return jax.linearize(gradient, x)[1]

        self.linearize = jax.jit(linearize)
        self.apply = jax.jit(lambda linear_map, v: linear_map(v))
        self._is_usable: bool | None = None

    def is_usable(self, data: list[Array], x: np.ndarray, weights: np.ndarray) -> bool:
        """Return whether JAX can linearize the gradient, and the stored intermediate arrays are small enough.

        The answer depends only on the shapes of the arguments, which never change. So it is computed once.
        """
        if self._is_usable is None:
            try:
                stored = jax.tree.leaves(self.linearize.eval_shape(data, x, weights))
            except InputError:  # a problem may refuse derivatives that would mislead
                raise
            except NO_DERIVATIVE_ERRORS:
                self._is_usable = False
            else:
                self._is_usable = sum(array.size * array.dtype.itemsize for array in stored) <= _MAX_STORED_BYTES
        return self._is_usable


_cached_programs = functools.lru_cache(maxsize=_MAX_PROGRAMS)(_LinearizationPrograms)
