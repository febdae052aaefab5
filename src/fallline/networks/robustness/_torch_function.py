"""A PyTorch function of one tensor as a differentiable JAX function, so that JAX algorithms run on any module."""

from __future__ import annotations

import contextlib
import functools
import itertools
import math
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.tree_util import Partial
from jaxtyping import Array

from ..._deprecated import serve_old_names
from ...core.models._torch_gradients import compute_gradients
from ...core.models.tensors import as_array, import_torch, promote_to_float32
from ...core.objectives.host_calls import call_on_host, reraising_callback_errors

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]

__all__ = ["as_jax_function"]

# Compiled code gets the handle of a function as data, so that a new function compiles nothing.
_functions_by_handle: dict[int, _CachedTorchFunction] = {}
_handle_counter = itertools.count()
_MAX_HANDLES = 2**16  # handles travel as floats, in which they must be exact


class _Call(NamedTuple):
    """One call of a PyTorch function: its input as a flat array and as a tensor, and its output with the graph."""

    flat_input: np.ndarray
    x: Tensor
    y: Tensor


class _CachedTorchFunction:
    """A PyTorch function that keeps the graph of its last call, since the backward pass usually needs it next."""

    def __init__(self, function: Callable[[Tensor], Tensor], template: Tensor):
        self._function = function
        self._template = template
        self._last_call: _Call | None = None

    def forward(self, flat_input: np.ndarray) -> _Call:
        """Call the function, unless its last call had the same input."""
        if self._last_call is None or not np.array_equal(flat_input, self._last_call.flat_input):
            torch = import_torch()
            like = self._template
            with torch.enable_grad():
                x = torch.tensor(flat_input).reshape(-1, *like.shape[1:]).to(like.device, like.dtype).requires_grad_()
                self._last_call = _Call(flat_input, x, self._function(x))
        return self._last_call

    def backward(self, flat_input: np.ndarray, cotangent: np.ndarray) -> np.ndarray:
        """Compute the vector–Jacobian product at an input. This uses up the stored graph."""
        torch = import_torch()
        _, x, y = self.forward(flat_input)
        self._last_call = None
        if not y.requires_grad:
            return np.zeros_like(flat_input)
        output_gradient = torch.tensor(cotangent).reshape(y.shape).to(y.device, promote_to_float32(y).dtype)
        (gradient,) = compute_gradients(y, [x], output_gradient, by_row=True)
        return as_array(gradient).ravel()


@contextlib.contextmanager
def as_jax_function(function: Callable[[Tensor], Tensor], template: Tensor, row: tuple[int, ...]) -> Generator[Partial]:
    """Wrap a PyTorch function as a JAX function with a reverse derivative, which is valid inside the context.

    **Arguments:** `function` — from a tensor with any number of rows to one with as many; `template` — a tensor with
    the dtype, device and row shape of its input; `row` — the shape of a row of its result.
    """
    handle = next(_handle_counter) % _MAX_HANDLES
    _functions_by_handle[handle] = _CachedTorchFunction(function, template)
    try:
        with reraising_callback_errors():
            yield Partial(_make_host_call(row), np.full(1, handle, np.float32))
    finally:
        jax.effects_barrier()
        del _functions_by_handle[handle]


def _forward(x: np.ndarray, handle: np.ndarray) -> np.ndarray:
    return as_array(_functions_by_handle[int(handle[0])].forward(x).y).ravel()


def _backward(x: np.ndarray, handle: np.ndarray, cotangent: np.ndarray) -> np.ndarray:
    return _functions_by_handle[int(handle[0])].backward(x, cotangent)


@functools.cache
def _make_host_call(row_shape: tuple[int, ...]) -> Callable[[Array, Array], Array]:
    """Build a differentiable JAX function `(handle, x)` that calls a PyTorch function through a callback to the host.

    `handle` is an array whose one entry is the PyTorch function's key in `_functions_by_handle`. Each row of `x` gives
    a row of the result, of shape `row_shape`.
    """

    @jax.custom_vjp
    def call(handle: Array, x: Array) -> Array:
        """Evaluate the PyTorch function."""
        output_size = len(x) * math.prod(row_shape)
        flat_output = _call_with_handle(_forward, output_size, handle, x)
        return flat_output.reshape(len(x), *row_shape)

    def forward(handle: Array, x: Array) -> tuple[Array, tuple[Array, Array]]:
        """Return the result, and the arguments that the backward pass needs."""
        return call(handle, x), (handle, x)

    def backward(saved: tuple[Array, Array], cotangent: Array) -> tuple[Array, Array]:
        """Return the cotangents of both arguments: zero for the handle, and PyTorch's vector–Jacobian product."""
        handle, x = saved
        gradient = _call_with_handle(_backward, x.size, handle, x, cotangent)
        return jnp.zeros_like(handle), gradient.reshape(x.shape)

    call.defvjp(forward, backward)

    return lambda handle, x: call(handle, x)


def _call_with_handle(
    host_function: Callable[..., np.ndarray], output_size: int, handle: Array, x: Array, *further_arrays: Array
) -> Array:
    """Call `host_function(x, handle, *further_arrays)` from compiled code, and return its `output_size` numbers."""
    # A host call takes only vectors of one dtype.
    vectors = [x.ravel(), handle.astype(x.dtype), *(array.ravel() for array in further_arrays)]

    # `user_functions` would add functions to the fingerprint that identifies a checkpoint.
    return call_on_host(host_function, output_size, *vectors, user_functions=())


serve_old_names(__name__)
