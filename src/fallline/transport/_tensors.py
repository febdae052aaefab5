"""Transport is often a part of a loss, so a tensor with a gradient is refused here instead of being detached."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import ParamSpec, TypeVar

from ..core.errors import InputError
from ..core.models.tensors import import_torch, is_tensor

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")

_EXPECTED = "a detached one; for gradients use fallline.compat.torch.transport_loss, monge_gap or expert_router"


def refuses_torch_gradients(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
    """Decorate a function so that it raises `InputError` for an argument whose gradient in PyTorch would be lost."""
    names = list(inspect.signature(function).parameters)

    @functools.wraps(function)
    def checked(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
        for name, value in [*zip(names, args, strict=False), *kwargs.items()]:
            if is_tensor(value) and getattr(value, "requires_grad", False) and import_torch().is_grad_enabled():
                raise InputError(name, got="a tensor that requires a gradient", expected=_EXPECTED)
        return function(*args, **kwargs)

    return checked
