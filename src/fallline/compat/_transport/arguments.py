"""Check the tensors of the transport losses, and convert them to float64 with their gradients."""

from __future__ import annotations

from collections.abc import Collection

import numpy as np

from ...core.arrays.inputs import as_float64
from ...core.arrays.trees import describe_array
from ...core.errors import InputError
from ...core.models.tensors import Tensor, as_tensor, import_torch, is_tensor


def read_tensor(argument: str, value: Tensor, ndims: Collection[int], expected: str) -> Tensor:
    """Convert a finite real array with one of these numbers of axes to a tensor of float64."""
    tensor = value if is_tensor(value) else as_tensor(as_float64(argument, value, expected))
    if tensor.ndim not in ndims or tensor.numel() == 0 or tensor.is_complex():
        raise InputError(argument, got=describe_array(value), expected=expected)
    if not tensor.isfinite().all():
        raise InputError(argument, got="a tensor with NaN or infinite entries", expected="finite numbers")
    has_float64 = tensor.device.type != "mps"
    return (tensor if has_float64 else tensor.cpu()).double()


def read_clouds(x: Tensor, other_name: str, other: Tensor) -> tuple[Tensor, Tensor]:
    """Convert two clouds of points, and give them a common batch axis."""
    expected = "points of shape (n, d) or (batch, n, d)"
    sources = read_tensor("x", x, (2, 3), expected)
    targets = read_tensor(other_name, other, (2, 3), expected).to(sources.device)
    batch_sizes = {len(cloud) for cloud in (sources, targets) if cloud.ndim == 3} - {1}
    if sources.shape[-1] != targets.shape[-1] or len(batch_sizes) > 1:
        expected = f"as many coordinates and clouds as in x, of shape {tuple(sources.shape)}"
        raise InputError(other_name, got=f"shape {tuple(targets.shape)}", expected=expected)
    batch_size = max(batch_sizes, default=1)
    return sources.expand(batch_size, -1, -1), targets.expand(batch_size, -1, -1)


def read_weights(argument: str, value: Tensor | None, clouds: Tensor) -> Tensor:
    """Convert the weights of a batch of clouds, and scale those of each cloud to the sum 1. None gives equal ones."""
    batch_size, count, _ = clouds.shape
    if value is None:
        return clouds.new_full((batch_size, count), 1 / count)

    expected = f"numbers of at least 0, not all 0, of shape ({count},) or ({batch_size}, {count})"
    weights = read_tensor(argument, value, (1, 2), expected).to(clouds.device)
    if weights.shape not in ((count,), (1, count), (batch_size, count)):
        raise InputError(argument, got=f"shape {tuple(weights.shape)}", expected=expected)
    totals = weights.sum(-1, keepdim=True)
    if (weights < 0).any() or (totals == 0).any():
        raise InputError(argument, got=f"an entry {weights.min().item():g}", expected=expected)
    return (weights / totals).expand(batch_size, count)


def as_result(values: Tensor, *arguments: Tensor) -> Tensor:
    """Give values the device of the user's tensors and their dtype, at least float32, and a batch axis if they had."""
    torch = import_torch()
    tensors = [argument for argument in arguments if is_tensor(argument)] or [values]
    dtype = torch.float64 if any(tensor.dtype == torch.float64 for tensor in tensors) else torch.float32
    is_batched = any(np.ndim(argument) == 3 for argument in arguments)
    return (values if is_batched else values[0]).to(dtype).to(tensors[0].device)
