"""Recognize an affine function by the program of its derivative."""

from __future__ import annotations

from collections.abc import Callable

import jax
from jaxtyping import Array, ArrayLike

from ._relaxable_kinks import trace_inlined
from ._traversal import find_used_variables

__all__ = ["has_constant_derivative"]


def has_constant_derivative(function: Callable[[Array], Array], x: ArrayLike) -> bool:
    """Tell whether JAX computes the derivative of a function of a vector like `x` without reading that vector.

    Nothing is compiled. The result is False if JAX has no such derivative.
    """

    def derivative(direction: Array, point: Array) -> Array:
        return jax.jvp(function, (point,), (direction,))[1]

    try:
        jaxpr, _ = trace_inlined(derivative, x, x)
    except NotImplementedError, TypeError, ValueError:
        return False
    used_variables, _ = find_used_variables(jaxpr)
    return jaxpr.invars[-1] not in used_variables
