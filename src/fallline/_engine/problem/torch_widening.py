"""A loss in PyTorch that was written for float32, evaluated in float64.

The parameters are in float64 during a call. Any other tensor is converted where it meets a wide one, so the user's
tensors never change. Operations on the data alone stay in float32, and give the same bins and masks as they do there.
What the loss itself computes in float64 is *native*, and is never rounded. The loss reads the dtypes of a plain call,
so that it takes the same branches, and files what it keeps under the same keys.
"""

import contextlib
import functools
import re
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from jaxtyping import PyTree

from ...core.models._torch_private import count_writes, get_view_base
from ...core.models._torch_products import intercept_torch_calls
from ...core.models.tensors import Tensor, import_torch, is_tensor

__all__ = ["TorchWidening"]

# With one seed, these draw other numbers in float64.
_RANDOM_FUNCTIONS = {"rand", "randn", "rand_like", "randn_like", "normal_", "uniform_", "exponential_"}
_CONVERSIONS = {"to", "type", "type_as"}
_WRITING_OPERATOR = re.compile("__(setitem|i(add|sub|mul|truediv|pow))__|.*[^_]_")
_MAX_BASE_RATIO = 4  # A view of a base that is so many times larger is copied alone, unless it is written to.


class _Copy(NamedTuple):
    """The `wide` copy of an `original` tensor, and the `version` that the original had then."""

    original: weakref.ref[Tensor]
    version: int
    wide: Tensor


class _Result(NamedTuple):
    """A wide `tensor` that an operation has returned. It `is_native` if a plain call has it in float64 too."""

    tensor: weakref.ref[Tensor]
    is_native: bool


class TorchWidening(contextlib.AbstractContextManager[None]):
    """A decorator that widens a function, and a context around each of its forward and backward passes.

    At the end of that context, the results that the function has kept, as for a warm start, get the dtype that they
    have in a plain call.
    """

    def __init__(self) -> None:
        torch = import_torch()
        self._torch = torch
        self._wide_dtypes = {torch.float32: torch.float64, torch.complex64: torch.complex128}
        self._narrow_dtypes = {wide: narrow for narrow, wide in self._wide_dtypes.items()}
        self._copies: dict[int, _Copy] = {}
        self._results: dict[int, _Result] = {}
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
        if self._depth:
            return
        while self._results:
            result = self._results.popitem()[1]
            tensor = result.tensor()
            if tensor is not None and not result.is_native:
                tensor.data = self._narrow(tensor.data)

    def _run(self, function: Callable[..., PyTree], args: tuple, kwargs: dict[str, PyTree]) -> PyTree:
        """Run one operation of PyTorch, in float64 if any of its operands is wide."""
        name = getattr(function, "__name__", "")
        operands = list(_flatten((*args, *kwargs.values())))
        if not any(map(self._is_wide, operands)):
            return function(*args, **kwargs)
        is_native = self._has_native_result(name, operands)

        if _WRITING_OPERATOR.fullmatch(name) or kwargs.get("inplace") or "out" in kwargs:
            for target in _flatten([kwargs["out"]] if "out" in kwargs else args[:1]):
                self._widen(_find_owner(target) if is_tensor(target) else target)  # All its views must see the change.
        args = self._widen(args)
        kwargs = {key: self._widen(value) for key, value in kwargs.items()}

        if name in _RANDOM_FUNCTIONS and not is_native:
            drawn = function(*map(self._narrow, args), **{key: self._narrow(value) for key, value in kwargs.items()})
            return args[0].copy_(drawn) if name.endswith("_") else drawn
        result = args[0].double() if name == "float" else function(*args, **kwargs)

        if type(result) is self._torch.dtype and not is_native:
            return self._narrow(result)
        if name == "type" and not is_tensor(result) and not is_native:
            return self._narrow(args[0].new_empty(0)).type()
        changes_precision = name in (*_CONVERSIONS, "float", "double") and is_native != self._is_native(operands[0])
        is_first_operand = bool(args) and is_tensor(result) and result is args[0]
        if is_first_operand and changes_precision:
            result = result.clone()  # A plain call would have made a new tensor too.
        elif is_first_operand and result is not operands[0] and not (result.requires_grad or result.is_sparse):
            result = result.view_as(result)  # The loss may keep this, and the copy itself must not be rounded.
        self._note_results(result, list(_flatten((*args, *kwargs.values()))), is_native=is_native)
        return result

    def _note_results(self, results: PyTree, operands: list[PyTree], *, is_native: bool) -> None:
        for result in results if isinstance(results, tuple | list) else [results]:
            is_wide = is_tensor(result) and result.dtype in self._narrow_dtypes
            if is_wide and not any(result is operand for operand in operands):
                self._results[id(result)] = _Result(weakref.ref(result), is_native)

    def _is_native(self, tensor: Tensor) -> bool:
        """Tell whether a plain call has this tensor in double precision."""
        if tensor.dtype not in self._narrow_dtypes:
            return False
        result = self._results.get(id(tensor))
        if result is not None and result.tensor() is tensor:
            return result.is_native
        return not tensor.requires_grad  # Otherwise it is a parameter, or has been computed from one.

    def _has_native_result(self, name: str, operands: list[PyTree]) -> bool:
        """Tell whether an operation gives double precision in a plain call, by PyTorch's rules of promotion."""
        if name in ("float", "double"):
            return name == "double"
        if dtypes := [operand for operand in operands if type(operand) is self._torch.dtype]:
            return dtypes[0] in self._narrow_dtypes

        tensors = [operand for operand in operands if is_tensor(operand)]
        if name in _CONVERSIONS or name.startswith("new_"):
            return self._is_native(tensors[-1 if name in _CONVERSIONS else 0])
        floats = [tensor for tensor in tensors if tensor.is_floating_point() or tensor.is_complex()]
        return any(map(self._is_native, [tensor for tensor in floats if tensor.ndim] or floats))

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
            wide = tensor.to(dtype)
            self._note_results(wide, [], is_native=False)
            return wide
        owner = _find_owner(tensor)
        copies = self._copies
        if id(owner) not in copies and owner.numel() > _MAX_BASE_RATIO * tensor.numel():
            owner = tensor
        key = id(owner)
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
