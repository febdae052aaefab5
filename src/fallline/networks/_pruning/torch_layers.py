"""The layers in a call of PyTorch that pruning can change: products, convolutions and transposed convolutions."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import numpy as np

from ...core.models._torch_products import LayerCall, find_layer_calls
from ...core.models.tensors import import_torch
from .network import Layer, Tensor

_TRANSPOSED_OPS = ("conv_transpose1d", "conv_transpose2d", "conv_transpose3d")
_TRANSPOSED_ARGUMENTS = ("input", "weight", "bias", "stride", "padding", "output_padding", "groups", "dilation")


def find_prunable_calls(
    function: Callable, args: tuple, kwargs: dict, parameter_names: Mapping[int, str], *, with_experts: bool = False
) -> list[LayerCall]:
    """Do as `find_layer_calls`, and describe a transposed convolution without groups as an ordinary one."""
    if getattr(function, "__name__", "") not in _TRANSPOSED_OPS:
        return find_layer_calls(function, args, kwargs, parameter_names, with_experts=with_experts)

    arguments: dict[str, Tensor] = dict(zip(_TRANSPOSED_ARGUMENTS, args, strict=False)) | kwargs
    weight = arguments["weight"]
    if id(weight) not in parameter_names or arguments.get("groups", 1) != 1:
        return []

    # The weights have the axes (input channels, output channels, *kernel axes).
    layer = Layer(
        weight_name=parameter_names[id(weight)],
        output_axes=(1,),
        input_axes=(*range(2, weight.ndim), 0),
        bias_name=parameter_names.get(id(arguments.get("bias"))),
    )
    window = (tuple(weight.shape[2:]), 1, 0, arguments.get("dilation", 1))
    return [LayerCall(layer, arguments["input"], lambda: _spread_input(arguments), window)]


def _spread_input(arguments: Mapping[str, Tensor]) -> Tensor:
    """Return the image whose ordinary convolution is the mirror image of the transposed convolution's output.

    It has zeros between and around the input's pixels. Mirroring it takes the place of mirroring the kernel.
    """
    images = arguments["input"]
    kernel_size = np.array(arguments["weight"].shape[2:])
    ndim = len(kernel_size)
    stride, dilation = (np.broadcast_to(arguments.get(name, 1), ndim) for name in ("stride", "dilation"))
    padding, extra = (np.broadcast_to(arguments.get(name, 0), ndim) for name in ("padding", "output_padding"))

    size = (np.array(images.shape[-ndim:]) - 1) * stride + 1
    spread = images.new_zeros(*images.shape[:-ndim], *size.tolist())
    spread[(..., *(slice(None, None, step) for step in stride.tolist()))] = images

    margins = dilation * (kernel_size - 1) - padding  # A negative margin crops the image.
    pad_widths = np.column_stack([margins, margins + extra])[::-1].ravel().tolist()
    return import_torch().nn.functional.pad(spread, pad_widths).flip(tuple(range(-ndim, 0)))
