"""The user's model and loss in the form in which the federated methods take them, and back."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from jaxtyping import PyTree

from ..core import model_state
from ..core.errors import InputError
from ..core.models.tensors import is_torch_module
from ..core.models.torch_loss import TorchLoss
from ..distributed.federation import Method

__all__ = ["UserModel"]


class UserModel:
    """A pytree, or a model of Equinox, Flax NNX or PyTorch, with its loss.

    `loss` is a JAX function of `rebuild(x)`, where `x` has the initial parameters as arrays.

    **Raises:** `InputError` for a PyTorch module with a method that needs more than values and gradients.
    """

    def __init__(self, loss: Callable[..., Any], x0: PyTree, method: Any):
        self.is_torch = is_torch_module(x0)
        if self.is_torch:
            reads_inside = isinstance(method, Method) and (method.needs_layers or method.needs_input_gradients)
            if reads_inside or not method.needs <= {"workers", "gradient"}:
                expected = "one that needs only the gradients of the parameters, for a PyTorch module: such as fed_avg"
                raise InputError("method", method.name, expected)
            loss = TorchLoss(x0, loss)
            x0 = loss.start
        self.loss: Any = loss
        self.x, self.rebuild = model_state.split(x0)
        self.statistics = model_state.statistics_of(x0) if model_state.has_statistics(self.rebuild) else None

    def export(self, x: PyTree, statistics: model_state.Statistics | None = None) -> PyTree:
        """A new model in the user's form, with these parameters and running statistics."""
        model = model_state.with_statistics(self.rebuild(x), statistics)
        return self.loss.module(model) if self.is_torch else model
