"""`Oracles`: an objective whose value and derivatives come from Python functions that JAX cannot read.

The compiled loop calls back to them.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float, PyTree

from ..arrays import trees
from ..errors import InputError
from .derivative_check import check_derivatives
from .host_calls import call_on_host
from .host_functions import Flattener, HostFunctions, HostObjective
from .problem import Declared, DerivativeErrors, as_lower_bound, check_symmetry

__all__ = ["Oracles"]


class Oracles(Declared):
    """An objective given by functions of NumPy arrays: a simulation, another library, code that JAX cannot trace.

    Every solver, `certify` and `sweep` take it. The functions get `x` as float64 arrays in the form of `x0`; they must
    not call JAX.

    **Arguments:**
    - `value`: `value(x)` returns a real number, NaN where the objective is not defined.
    - `gradient`: `gradient(x)` returns arrays like `x`. Without it, each gradient takes at least four evaluations
      for each variable. For complex arrays it is the derivative by the real parts plus i times that by the imaginary
      parts.
    - `hvp`: `hvp(x, v)` returns the product of the Hessian with `v`. Without it, each takes at least three gradients.
    - `lower_bound`, `symmetry`: as for `Objective`.

    Finite differences with measured steps replace what is missing. `certify` measures their errors and counts smaller
    numbers as zero. Each run begins with a check: it compares the derivatives with finite differences along a random
    direction. The objective should have two continuous derivatives, which nothing here can check.

    **Raises:** `InputError` for anything but functions. A run raises it where a derivative is wrong, where a function
    returns something else than described here, and where it fails.
    """

    functions: HostFunctions = eqx.field(static=True)

    def __init__(
        self,
        value: Callable[[PyTree], Any],
        gradient: Callable[[PyTree], PyTree] | None = None,
        hvp: Callable[[PyTree, PyTree], PyTree] | None = None,
        *,
        lower_bound: float | None = None,
        symmetry: Callable[..., Any] | None = None,
    ):
        if not callable(value):
            raise InputError("value", got=repr(value), expected="a function of NumPy arrays")
        for name, derivative in (("gradient", gradient), ("hvp", hvp)):
            if derivative is not None and not callable(derivative):
                raise InputError(name, got=repr(derivative), expected="a function of NumPy arrays, or None")
        check_symmetry(symmetry)
        self.functions = HostFunctions(value, gradient, hvp)
        self.declared_bound = as_lower_bound(lower_bound)
        self.tangents = symmetry

    def value(self, x: PyTree) -> Float[Array, ""]:
        return _value(self.functions, x)

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        return _value_and_gradient(self.functions, x)

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        return _product(self.functions, x, v)

    def kinks(self, x: PyTree) -> list[str]:
        return []

    def check(self, x: PyTree) -> None:
        form = Flattener(x)
        check_derivatives(HostObjective(self.functions, form), form.flatten(x).astype(np.float64))

    def errors(self, x: PyTree) -> DerivativeErrors:
        form = Flattener(x)
        return HostObjective(self.functions, form).estimate_errors(form.flatten(x).astype(np.float64))

    @property
    def label(self) -> str:
        return self.functions.label("value")


# ---- the functions as JAX sees them ------------------------------------------------------------------


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _value(functions: HostFunctions, x: PyTree) -> Float[Array, ""]:
    return _call_on_host(functions, HostObjective.value, 1, x)[0]


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _value_and_gradient(functions: HostFunctions, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
    gradient_and_value = _call_on_host(functions, HostObjective.gradient_and_value, trees.flat_size(x) + 1, x)
    return gradient_and_value[-1], trees.unflatten(gradient_and_value[:-1], x)


def _product(functions: HostFunctions, x: PyTree, v: PyTree) -> PyTree:
    return trees.unflatten(_call_on_host(functions, HostObjective.product, trees.flat_size(x), x, v), x)


@_value.defjvp
def _value_jvp(functions: HostFunctions, primals: tuple[PyTree], tangents: tuple[PyTree]) -> tuple[Array, Array]:
    (x,) = primals
    (v,) = tangents
    value, gradient = _value_and_gradient(functions, x)
    return value, _directional_derivative(gradient, v, value.dtype)


@_value_and_gradient.defjvp
def _value_and_gradient_jvp(functions: HostFunctions, primals: tuple[PyTree], tangents: tuple[PyTree]) -> PyTree:
    (x,) = primals
    (v,) = tangents
    value, gradient = _value_and_gradient(functions, x)
    return (value, gradient), (_directional_derivative(gradient, v, value.dtype), _product(functions, x, v))


def _directional_derivative(gradient: PyTree, v: PyTree, dtype: np.dtype) -> Float[Array, ""]:
    """Return Re⟨gradient, v⟩."""
    products = jax.tree.map(lambda g, v: jnp.sum((jnp.conj(g) * v).real.astype(dtype)), gradient, v)
    return sum(jax.tree.leaves(products), start=jnp.zeros((), dtype))


def _call_on_host(
    functions: HostFunctions, method: Callable[..., np.ndarray], length: int, *points: PyTree
) -> Float[Array, " n"]:
    """Call a method of `HostObjective` from compiled code on the flattened points. It returns `length` numbers."""
    objective = HostObjective(functions, Flattener(points[0]))
    user_functions = functions.value, functions.gradient, functions.hvp
    return call_on_host(
        functools.partial(method, objective), length, *map(trees.flatten, points), user_functions=user_functions
    )
