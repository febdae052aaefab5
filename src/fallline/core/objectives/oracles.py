"""`Oracles`: an objective whose value and derivatives come from Python functions that JAX cannot read.

The compiled loop calls back to them.
"""

from __future__ import annotations

import functools
import itertools
import weakref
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
from .problem import Declared, DerivativeErrors, Problem, as_lower_bound, check_symmetry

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
        return _value(self.functions, None, x)

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        return _value_and_gradient(self.functions, None, x)

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        return _product(self.functions, None, x, v)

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


# ---- one compiled loop for all functions -------------------------------------------------------------

_Handle = Float[Array | np.ndarray, "1"] | None

_MAX_HANDLES = 2**24  # A handle crosses over to the host beside the point, so it must be exact in float32.
_handle_counter = itertools.count()
_functions_by_handle: weakref.WeakValueDictionary[int, HostFunctions] = weakref.WeakValueDictionary()


class _InterchangeableFunctions(HostFunctions):
    """Functions that all compare equal, so that the caches of compiled code do not tell them apart."""

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _InterchangeableFunctions)

    def __hash__(self) -> int:
        return 0


class _OraclesByHandle(Oracles):
    """`Oracles` whose compiled code does not hold the functions, but looks them up by the number in `handle`."""

    handle: _Handle

    def __init__(self, source: Oracles):
        self.functions = _InterchangeableFunctions(
            source.functions.value, source.functions.gradient, source.functions.hvp
        )
        self.declared_bound = source.declared_bound
        self.tangents = source.tangents

        handles = (count % _MAX_HANDLES for count in _handle_counter)
        handle = next(handle for handle in handles if handle not in _functions_by_handle)
        _functions_by_handle[handle] = self.functions
        self.handle = np.array([handle], np.float32)

    def value(self, x: PyTree) -> Float[Array, ""]:
        return _value(self.functions, self.handle, x)

    def value_and_gradient(self, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
        return _value_and_gradient(self.functions, self.handle, x)

    def hvp(self, x: PyTree, v: PyTree) -> PyTree:
        return _product(self.functions, self.handle, x, v)


def with_functions_as_handles(problem: Problem) -> Problem:
    """Return a problem that shares its compiled code with those that differ only in the functions of their `Oracles`.

    The result must outlive all calls of that code, and its traced program does not identify the functions.
    """

    def is_plain_oracles(node: object) -> bool:
        return type(node) is Oracles  # A subclass may compute with its functions in other ways.

    if not any(map(is_plain_oracles, jax.tree.leaves(problem, is_leaf=is_plain_oracles))):
        return problem
    return jax.tree.map(
        lambda node: _OraclesByHandle(node) if is_plain_oracles(node) else node, problem, is_leaf=is_plain_oracles
    )


# ---- the functions as JAX sees them ------------------------------------------------------------------


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _value(functions: HostFunctions, handle: _Handle, x: PyTree) -> Float[Array, ""]:
    return _call_on_host(functions, handle, HostObjective.value, 1, x)[0]


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _value_and_gradient(functions: HostFunctions, handle: _Handle, x: PyTree) -> tuple[Float[Array, ""], PyTree]:
    gradient_and_value = _call_on_host(functions, handle, HostObjective.gradient_and_value, trees.flat_size(x) + 1, x)
    return gradient_and_value[-1], trees.unflatten(gradient_and_value[:-1], x)


def _product(functions: HostFunctions, handle: _Handle, x: PyTree, v: PyTree) -> PyTree:
    return trees.unflatten(_call_on_host(functions, handle, HostObjective.product, trees.flat_size(x), x, v), x)


@_value.defjvp
def _value_jvp(
    functions: HostFunctions, primals: tuple[_Handle, PyTree], tangents: tuple[_Handle, PyTree]
) -> tuple[Array, Array]:
    handle, x = primals
    _, v = tangents
    value, gradient = _value_and_gradient(functions, handle, x)
    return value, _directional_derivative(gradient, v, value.dtype)


@_value_and_gradient.defjvp
def _value_and_gradient_jvp(
    functions: HostFunctions, primals: tuple[_Handle, PyTree], tangents: tuple[_Handle, PyTree]
) -> PyTree:
    handle, x = primals
    _, v = tangents
    value, gradient = _value_and_gradient(functions, handle, x)
    return (value, gradient), (_directional_derivative(gradient, v, value.dtype), _product(functions, handle, x, v))


def _directional_derivative(gradient: PyTree, v: PyTree, dtype: np.dtype) -> Float[Array, ""]:
    """Return Re⟨gradient, v⟩."""
    products = jax.tree.map(lambda g, v: jnp.sum((jnp.conj(g) * v).real.astype(dtype)), gradient, v)
    return sum(jax.tree.leaves(products), start=jnp.zeros((), dtype))


def _call_on_host(
    functions: HostFunctions, handle: _Handle, method: Callable[..., np.ndarray], length: int, *points: PyTree
) -> Float[Array, " n"]:
    """Call a method of `HostObjective` from compiled code on the flattened points. It returns `length` numbers.

    With a `handle`, it is applied to the functions that this names at the time of the call.
    """
    flattener = Flattener(points[0])
    vectors = [trees.flatten(point) for point in points]
    if handle is None:
        call = functools.partial(method, HostObjective(functions, flattener))
        user_functions = functions.value, functions.gradient, functions.hvp
        return call_on_host(call, length, *vectors, user_functions=user_functions)

    def call_by_handle(current_handle: np.ndarray, *arguments: np.ndarray) -> np.ndarray:
        current_functions = _functions_by_handle[int(current_handle[0])]
        return method(HostObjective(current_functions, flattener), *arguments)

    return call_on_host(call_by_handle, length, jnp.asarray(handle, vectors[0].dtype), *vectors, user_functions=())
