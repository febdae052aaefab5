"""Choose the adapter for a user's model."""

from __future__ import annotations

import functools
from collections.abc import Callable

from jaxtyping import PRNGKeyArray, PyTree

from ..arrays import inputs
from ..errors import InputError
from .model import Model
from .pytree_model import PytreeModel
from .tensors import Tensor, as_array, is_torch_module
from .torch_model import TorchModel, copy_with_parameters, trainable_parameters

__all__ = ["adapt", "split"]


def adapt(model: PyTree, loss: Callable[..., Tensor], key: PRNGKeyArray | int | None = 0) -> Model:
    """Wrap a model with its loss, `loss(model, batch)`; in JAX the loss may take a key as well.

    **Raises:** `InputError` for a loss that is no function, and for a model without usable parameters.
    """
    if not callable(loss):
        raise InputError("loss", got=repr(loss), expected="a function of the model and a batch")
    return TorchModel(model, loss, key) if is_torch_module(model) else PytreeModel(model, loss, key)


def split(model: PyTree, name: str = "model") -> tuple[PyTree, Callable[[PyTree], PyTree]]:
    """Return the parameters as a pytree of arrays, and a function that makes a new model of such a pytree.

    Those of a PyTorch module, frozen ones included, are a dictionary by name that shares the module's memory.

    **Raises:** `InputError` for a model without parameters, and for parameters that are not finite.
    """
    if not is_torch_module(model):
        return inputs.split_parameters(model, name=name)
    point = {path: as_array(p) for path, p in trainable_parameters(model, name, includes_frozen=True).items()}
    inputs.check_finite(name, point)
    return point, functools.partial(copy_with_parameters, model)
