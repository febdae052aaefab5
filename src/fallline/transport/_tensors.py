"""Transport is often a part of a loss, so a tensor with a gradient is refused here instead of being detached."""

from __future__ import annotations

from jaxtyping import PyTree

from ..core.arrays.inputs import as_floats
from ..core.errors import InputError
from ..core.models.tensors import import_torch, is_tensor


def as_floats_without_gradient(argument: str, value: PyTree, expected: str, *, ndim: int | None = None) -> PyTree:
    """Convert data as `as_floats` does, unless PyTorch's gradient would be lost."""
    if is_tensor(value) and value.requires_grad and import_torch().is_grad_enabled():
        advice = "a detached one; for gradients use fallline.compat.torch.transport_loss, monge_gap or expert_router"
        raise InputError(argument, got="a tensor that requires a gradient", expected=advice)
    return as_floats(argument, value, expected, ndim=ndim)
