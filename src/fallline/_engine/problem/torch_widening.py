"""A loss in PyTorch that was written for float32, evaluated in float64.

The parameters are in float64 during a call. Every other tensor, such as the captured data, is converted where an
operation of PyTorch reads it, so the user's tensors never change.
"""

from __future__ import annotations

import functools
import weakref
from collections.abc import Callable

import numpy as np
from jaxtyping import PyTree

from ...core.models._torch_products import intercept_torch_calls
from ...core.models.tensors import Tensor, import_torch

__all__ = ["widen_torch_function"]

_COMPARISONS = {form.format(name) for name in ("eq", "ne", "lt", "le", "gt", "ge") for form in ("{}", "__{}__")}


def widen_torch_function(function: Callable[..., PyTree]) -> Callable[..., PyTree]:
    """Return the function with all its operations in double precision."""
    widening = intercept_torch_calls(_WideCalls())

    @functools.wraps(function, updated=())
    def widened(*arguments: PyTree) -> PyTree:
        with widening:
            return function(*arguments)

    return widened


class _WideCalls:
    """Runs operations on wide copies of their operands. A copy lives as long as its tensor, and takes its changes."""

    def __init__(self) -> None:
        torch = import_torch()
        self._torch = torch
        self._wide_dtypes = {torch.float32: torch.float64, torch.complex64: torch.complex128}
        self._copies: dict[int, tuple[weakref.ref[Tensor], Tensor]] = {}

    def __call__(self, function: Callable[..., PyTree], args: tuple, kwargs: dict[str, PyTree]) -> PyTree:
        name = getattr(function, "__name__", "")
        if name == "float":
            function = self._torch.Tensor.double
        elif name in _COMPARISONS and args and args[0].is_floating_point():
            # A threshold such as 0.1 must still equal the data that have it.
            args = tuple(float(np.float32(arg)) if isinstance(arg, float) else arg for arg in args)
        return function(*map(self._widen, args), **{key: self._widen(value) for key, value in kwargs.items()})

    def _widen(self, value: PyTree) -> PyTree:
        if isinstance(value, self._torch.Tensor):
            return self._copy(value) if value.dtype in self._wide_dtypes else value
        if type(value) in (tuple, list):
            return type(value)(map(self._widen, value))
        return self._wide_dtypes.get(value, value) if type(value) is self._torch.dtype else value

    def _copy(self, tensor: Tensor) -> Tensor:
        dtype = self._wide_dtypes[tensor.dtype]
        if tensor.grad_fn is not None:
            return tensor.to(dtype)
        key, copies = id(tensor), self._copies
        if key not in copies:
            copy = tensor.detach().to(dtype).requires_grad_(tensor.requires_grad)
            copies[key] = weakref.ref(tensor, lambda _: copies.pop(key, None)), copy
        return copies[key][1]
