"""Operators made of two plain functions, of JAX or of NumPy."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable, Sequence

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.errors import InputError, check_positive, summarize_error
from ...core.objectives.host_calls import call_on_host
from ...core.objectives.host_functions import Flattener
from ...core.tracing.program import IdentityKey
from ...parts._number_types import Scalar
from .arguments import signal_shape
from .operator import Operator, check_adjoint

__all__ = ["FromFunctions", "on_host"]

_HOST_ROUNDING = 3e-4  # other libraries often compute in 32 bits, whatever they return

_Function = Callable[..., PyTree]
"""A user's function from one array to another, of JAX, of NumPy, or of a library such as ODL."""


class FromFunctions(Operator):
    """A linear map given by two plain functions, of JAX or of NumPy: ODL's tomography, or code that JAX cannot read.

    **Arguments:** `forward`: from a signal to its measurements; `backward`: from measurements to a signal, the adjoint;
    `shape`: of a signal; `tolerance`: by how much ⟨Ax, v⟩ and ⟨x, A*v⟩ may differ, relative to ‖Ax‖‖v‖. The
    back-projections of tomography interpolate and are only nearly adjoints: give them 0.01.

    The adjoint is checked at random arrays. It may be off by a constant factor, as inverse Fourier transforms are, and
    adjoints in ODL's weighted spaces: that is divided out. Functions of NumPy get float64 arrays, and must not call
    JAX.

    **Raises:** `InputError` for a function that fails or returns another shape, and for a wrong adjoint.
    """

    input_shape: tuple[int, ...] = eqx.field(static=True)
    output_shape: tuple[int, ...] = eqx.field(static=True)
    output_dtype: DTypeLike = eqx.field(static=True)
    functions: tuple[_Linear, _Linear] = eqx.field(static=True)
    factor: Scalar

    def __init__(
        self, forward: _Function, backward: _Function, shape: int | Sequence[int], *, tolerance: float = _HOST_ROUNDING
    ):
        """Try both functions on a random signal x, to learn the output's shape and the adjoint's factor.

        `forward` is a linear map A on signals of the given `shape`. `backward` must be its adjoint A* up to a positive
        factor, which is determined here. `tolerance` is the relative error that the final test of the adjoint allows.
        """
        check_positive("tolerance", tolerance)
        input_shape = signal_shape("shape", shape)
        x = np.random.default_rng(0).standard_normal(input_shape)
        measurements = _try_function("forward", forward, x)
        backprojection = _try_function("backward", backward, measurements)
        if backprojection.shape != input_shape:
            got = f"a function that returns {trees.describe_array(backprojection)}"
            raise InputError("backward", got, expected=f"shape {input_shape}")

        # For the true adjoint, ⟨Ax, Ax⟩ = ⟨x, A*Ax⟩. So their ratio is the factor that `backward` lacks.
        squared_norm = float(np.vdot(measurements, measurements).real)
        inner_product = float(np.vdot(x, backprojection).real)
        if not (0 < squared_norm < math.inf and inner_product > 0):
            got = f"⟨Ax, Ax⟩ = {squared_norm:.3g} and ⟨x, A*Ax⟩ = {inner_product:.3g} at a random x"
            raise InputError(
                "backward", got, expected="the adjoint of a map that measures something, for which they agree"
            )
        factor = squared_norm / inner_product

        output_shape = measurements.shape
        output_dtype = jax.dtypes.canonicalize_dtype(np.result_type(measurements.dtype, np.float32))
        self.input_shape = input_shape
        self.output_shape = output_shape
        self.output_dtype = output_dtype

        # Wrap each function with an example of its input and output, so that JAX can call and differentiate it.
        wrapped_forward = _Linear(forward, x, measurements)
        wrapped_backward = _Linear(backward, measurements, backprojection)
        self.functions = wrapped_forward, wrapped_backward

        # `_HOST_ROUNDING` allows for functions that compute in float32. A factor that close to 1 is taken to be exactly
        # 1.
        self.factor = 1.0 if abs(factor - 1) < _HOST_ROUNDING else factor
        check_adjoint(self, "backward", tolerance)

    @property
    def shape(self) -> tuple[int, ...]:
        return self.input_shape

    @property
    def out_shape(self) -> tuple[int, ...]:
        return self.output_shape

    @property
    def dtype(self) -> DTypeLike:
        return self.output_dtype

    def mv(self, x: Array) -> Array:
        return self.functions[0](x, self.out_shape, self.dtype)

    def adjoint(self, v: Array) -> Array:
        return self.factor * self.functions[1](v, self.input_shape, self.dtype)


def _try_function(name: str, function: _Function, x: np.ndarray) -> np.ndarray:
    """Call the user's function on x, and require an array of numbers as its result."""
    expected = f"a function of arrays of shape {x.shape}"
    if not callable(function):
        raise InputError(name, got=type(function).__name__, expected=expected)
    try:
        result = _to_numpy(function(x.copy()))
    except Exception as error:
        raise InputError(name, got=f"a function that fails with {summarize_error(error)}", expected=expected) from error
    if not result.shape or not np.issubdtype(result.dtype, np.number):
        raise InputError(
            name,
            got=f"a function that returns {trees.describe_array(result)}",
            expected="one that returns an array of numbers",
        )
    return result


def _to_numpy(result: PyTree) -> np.ndarray:
    """Convert a function's result to NumPy. The elements of ODL refuse NumPy's conversion, and have their own."""
    return np.asarray(result.asarray() if hasattr(result, "asarray") else result)


class _Linear:
    """A linear function as JAX can call it, batch it and take its derivative. Equal only for the same function."""

    def __init__(self, function: _Function, x: np.ndarray, u: np.ndarray):
        self.function = function
        try:
            self.is_traceable = jax.eval_shape(function, jnp.asarray(x)).shape == u.shape
        except Exception:  # of any type: NumPy and other libraries refuse tracers in their own ways
            self.is_traceable = False

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _Linear) and IdentityKey(self.function) == IdentityKey(other.function)

    def __hash__(self) -> int:
        return hash(IdentityKey(self.function))

    def __call__(self, x: Array, shape: tuple[int, ...], dtype: DTypeLike) -> Array:
        if self.is_traceable:
            return self.function(x)
        return _linear_on_host(self, jax.ShapeDtypeStruct(shape, jnp.result_type(dtype, x.dtype)), x)


@functools.partial(jax.custom_jvp, nondiff_argnums=(0, 1))
def _linear_on_host(linear: _Linear, like: jax.ShapeDtypeStruct, x: Array) -> Array:
    return on_host(linear.function, like, x)


@_linear_on_host.defjvp
def _(
    linear: _Linear, like: jax.ShapeDtypeStruct, primals: tuple[Array], tangents: tuple[Array]
) -> tuple[Array, Array]:
    """A linear function is its own derivative."""
    return _linear_on_host(linear, like, primals[0]), _linear_on_host(linear, like, tangents[0])


def on_host(function: _Function, like: Array | jax.ShapeDtypeStruct, x: Array) -> Array:
    """Call a function of NumPy arrays from compiled code. Its result has the shape and the dtype of `like`."""
    input_layout = Flattener(x)
    output_layout = Flattener(like)

    def call_flat(vector: np.ndarray) -> np.ndarray:
        return output_layout.flatten(_to_numpy(function(input_layout.unflatten(vector))))

    return trees.unflatten(
        call_on_host(call_flat, trees.flat_size(like), trees.flatten(x), user_functions=(function,)), like
    )
