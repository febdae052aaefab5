"""Refuse the second derivatives of a value whose graph gives only the first ones rightly.

PyTorch's `once_differentiable` raises nothing where the gradient also depends on the inputs in another way.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from typing import NoReturn

from jaxtyping import PyTree

from ...core.errors import InputError
from ...core.models.tensors import Tensor, import_torch

__all__ = ["differentiable_once"]


def differentiable_once(value: Tensor) -> Tensor:
    """Return the value with its first derivatives. Differentiating these raises `InputError`."""
    return _define_function()(value)


class _SecondDerivativeError(InputError, RuntimeError):
    """PyTorch raises a `RuntimeError` for a missing derivative, after which the solvers take finite differences."""


def _refuse(*_: object) -> NoReturn:
    expected = "only first derivatives, since the optimal plan is held fixed"
    raise _SecondDerivativeError("loss", got="a second derivative of a transport loss", expected=expected)


@functools.cache
def _define_function() -> Callable[[Tensor], Tensor]:
    function_class: PyTree = import_torch().autograd.Function

    class Derivative(function_class):  # pyright: ignore[reportUntypedBaseClass]
        """A first derivative. It takes the value as an argument, so that every second derivative passes through it."""

        generate_vmap_rule = True
        backward = jvp = staticmethod(_refuse)

        @staticmethod
        def forward(derivative: Tensor, _value: Tensor) -> Tensor:
            return derivative.clone()

        @staticmethod
        def setup_context(*_: object) -> None:
            """Save nothing. `torch.func` requires this method."""

    class Value(function_class):  # pyright: ignore[reportUntypedBaseClass]
        generate_vmap_rule = True

        @staticmethod
        def forward(value: Tensor) -> Tensor:
            return value.clone()

        @staticmethod
        def setup_context(context: PyTree, inputs: tuple[Tensor], _output: Tensor) -> None:
            context.save_for_backward(*inputs)
            context.save_for_forward(*inputs)

        @staticmethod
        def backward(context: PyTree, derivative: Tensor) -> Tensor:
            return Derivative.apply(derivative, *context.saved_tensors)

        jvp = backward

    return Value.apply
