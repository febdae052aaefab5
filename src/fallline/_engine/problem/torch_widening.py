"""A loss in PyTorch that was written for float32, evaluated in float64.

The parameters are in float64 during a call. Any other tensor is converted where it meets a wide one, so the user's
tensors never change. Operations on the data alone stay in float32, and give the same bins and masks as they do there.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from jaxtyping import PyTree

from ...core.models._torch_private import count_writes, get_view_base
from ...core.models._torch_products import intercept_torch_calls
from ...core.models.tensors import Tensor, import_torch

__all__ = ["TorchWidening"]

# With one seed, these draw other numbers in float64.
_RANDOM_FUNCTIONS = {"rand", "randn", "rand_like", "randn_like", "normal_", "uniform_", "exponential_"}


class _Copy(NamedTuple):
    """The `wide` copy of an `original` tensor, and the `version` that the original had then."""

    original: weakref.ref[Tensor]
    version: int
    wide: Tensor


class TorchWidening(contextlib.AbstractContextManager[None]):
    """A decorator that widens a function, and a context around each of its forward and backward passes.

    At the end of that context, the results that the function has kept, as for a warm start, are rounded to float32.
    """

    def __init__(self) -> None:
        torch = import_torch()
        self._torch = torch
        self._wide_dtypes = {torch.float32: torch.float64, torch.complex64: torch.complex128}
        self._narrow_dtypes = {wide: narrow for narrow, wide in self._wide_dtypes.items()}
        self._copies: dict[int, _Copy] = {}
        self._detached_results: list[weakref.ref[Tensor]] = []
        self._depth = 0

    def __call__(self, function: Callable[..., PyTree]) -> Callable[..., PyTree]:
        interception = intercept_torch_calls(self._run)

        @functools.wraps(function, updated=())
        def widened(*arguments: PyTree) -> PyTree:
            with interception:
                return function(*arguments)

        return widened

    def __enter__(self) -> None:
        self._depth += 1

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        while self._detached_results and not self._depth:
            result = self._detached_results.pop()()
            if result is not None and not result.requires_grad:
                result.data = self._narrow(result.data)

    def _run(self, function: Callable[..., PyTree], args: tuple, kwargs: dict[str, PyTree]) -> PyTree:
        """Run one operation of PyTorch, in float64 if any of its operands is wide."""
        if not any(map(self._is_wide, _flatten((*args, *kwargs.values())))):
            return function(*args, **kwargs)
        args = self._widen(args)
        kwargs = {key: self._widen(value) for key, value in kwargs.items()}

        name = getattr(function, "__name__", "")
        if name in _RANDOM_FUNCTIONS:
            drawn = function(*map(self._narrow, args), **{key: self._narrow(value) for key, value in kwargs.items()})
            return args[0].copy_(drawn) if name.endswith("_") else drawn
        result = args[0].double() if name == "float" else function(*args, **kwargs)

        is_detached = isinstance(result, self._torch.Tensor) and not result.requires_grad
        if is_detached and not any(result is operand for operand in (*args, *kwargs.values())):
            self._detached_results.append(weakref.ref(result))
        return result

    def _is_wide(self, value: PyTree) -> bool:
        """Tell whether an operand is in float64, is differentiated, or is a buffer into which float64 was written."""
        if not isinstance(value, self._torch.Tensor):
            return type(value) is self._torch.dtype and value in self._narrow_dtypes
        if value.requires_grad or value.dtype in self._narrow_dtypes:
            return True
        copy = self._copies.get(id(_find_owner(value)))
        return copy is not None and count_writes(copy.wide) > 0

    def _narrow(self, value: PyTree) -> PyTree:
        if isinstance(value, self._torch.Tensor):
            return value.to(self._narrow_dtypes.get(value.dtype, value.dtype))
        return self._narrow_dtypes.get(value, value) if type(value) is self._torch.dtype else value

    def _widen(self, value: PyTree) -> PyTree:
        if isinstance(value, self._torch.Tensor):
            return self._find_copy(value) if value.dtype in self._wide_dtypes else value
        if type(value) in (tuple, list):
            return type(value)(map(self._widen, value))
        return self._wide_dtypes.get(value, value) if type(value) is self._torch.dtype else value

    def _find_copy(self, tensor: Tensor) -> Tensor:
        """Return the wide copy of a tensor, which lives as long as the tensor. That of a view is a view too."""
        dtype = self._wide_dtypes[tensor.dtype]
        if tensor.grad_fn is not None or tensor.is_inference():
            return tensor.to(dtype)
        owner = _find_owner(tensor)
        key = id(owner)
        copies = self._copies
        if key not in copies or copies[key].version != count_writes(owner):
            wide = owner.to(dtype).detach().requires_grad_(owner.requires_grad)
            copies[key] = _Copy(weakref.ref(owner, lambda _: copies.pop(key, None)), count_writes(owner), wide)
        if owner is tensor:
            return copies[key].wide
        offset = tensor.storage_offset() - owner.storage_offset()
        return copies[key].wide.as_strided(tensor.shape, tensor.stride(), offset)


def _find_owner(tensor: Tensor) -> Tensor:
    """Return the tensor of which this one is a plain view, or else this one."""
    base = get_view_base(tensor)
    if base is None or tensor.requires_grad or base.layout is not import_torch().strided:
        return tensor
    return base if base.dtype == tensor.dtype and base.is_contiguous() and not base.is_complex() else tensor


def _flatten(values: Iterable[PyTree]) -> Iterator[PyTree]:
    for value in values:
        if type(value) in (tuple, list):
            yield from _flatten(value)
        else:
            yield value
