"""Recognize layers by the functions of PyTorch that multiply data with a parameter, whatever module calls them."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import NamedTuple

import numpy as np

from ._layer import Layer
from ._torch_private import get_dispatch_mode_class, get_view_base
from .tensors import Tensor, import_torch, is_tensor

ATTENTION_FUNCTION_NAME = "multi_head_attention_forward"

# The positional arguments of the functions that can be layers, under common names.
_CONVOLUTION_ARGUMENTS = ("input", "weight", "bias", "stride", "padding", "dilation", "groups")
_ARGUMENT_NAMES = {
    "linear": ("input", "weight", "bias"),
    "addmm": ("bias", "input", "weight"),
    **dict.fromkeys(("matmul", "__matmul__", "mm"), ("input", "weight")),
    **dict.fromkeys(("conv1d", "conv2d", "conv3d"), _CONVOLUTION_ARGUMENTS),
}
_Handler = Callable[[Callable, tuple, dict], object]
_MAX_PATCH_ENTRIES = 2**22  # that exist at a time: 16 MB in float32


class LayerCall(NamedTuple):
    """One use of a layer. `data` is its operand, or None inside a fused function; `read_input()` gives its input.

    `window` has the kernel size, stride, padding and dilation of a convolution.
    """

    layer: Layer
    data: Tensor | None
    read_input: Callable[[], Tensor]
    window: tuple | None = None


def intercept_torch_calls(handle: _Handler, *, at_dispatch: bool = False) -> AbstractContextManager:
    """Return a context in which `handle(function, args, kwargs)` replaces each call of PyTorch.

    Fused Transformer layers are off in such a context. With `at_dispatch` it gets the low-level (ATen) operations.
    """

    def forward(_: object, function: Callable, types: object, args: tuple = (), kwargs: dict | None = None) -> object:
        return handle(function, args, kwargs or {})

    base = get_dispatch_mode_class() if at_dispatch else import_torch().overrides.TorchFunctionMode
    mode: type = type("Intercepting", (base,), {"__torch_dispatch__" if at_dispatch else "__torch_function__": forward})
    return mode()


def find_layer_calls(
    function: Callable, args: tuple, kwargs: dict, parameter_names: Mapping[int, str], *, with_experts: bool = False
) -> list[LayerCall]:
    """Return a `LayerCall` for each layer that the PyTorch call `function(*args, **kwargs)` applies.

    A layer is a matrix product or a convolution whose weights are a parameter. Most calls apply one layer or none.
    Multi-head attention applies up to four layers.

    **Arguments:**
    - `parameter_names`: maps the `id` of each parameter to its name.
    - `with_experts`: whether to include layers with experts. Such a layer uses one matrix from a stack of matrices,
      as in a mixture of experts.
    """
    operation = getattr(function, "__name__", "")
    if operation == ATTENTION_FUNCTION_NAME:
        arguments = inspect.signature(function).bind(*args, **kwargs).arguments
        return _find_projections(function, arguments, parameter_names)
    if operation not in _ARGUMENT_NAMES:
        return []

    # Give the positional arguments common names, such as "input" and "weight".
    arguments = dict(zip(_ARGUMENT_NAMES[operation], args, strict=False)) | kwargs
    if not is_tensor(arguments.get("weight")):
        return []
    if operation.startswith("conv"):
        return _find_convolution(arguments, parameter_names)

    layer = _find_dense_layer(operation, arguments, parameter_names)
    if layer is None or (layer.num_experts and not with_experts):
        return []
    data = arguments.get("input")
    return [LayerCall(layer, data, lambda: data)]


def _find_dense_layer(operation: str, arguments: dict[str, Tensor], parameter_names: Mapping[int, str]) -> Layer | None:
    """Describe the dense layer of a matrix product, or return None if the product is no layer.

    The product is a layer if its "weight" argument is a parameter, one expert's matrix in a stacked parameter, or the
    transpose of either. The axes in the result are those of the parameter itself.

    **Arguments:**
    - `operation`, `arguments`: the name of PyTorch's function, and its arguments by name.
    - `parameter_names`: the name of each parameter, by the parameter's `id`.
    """
    weight = arguments["weight"]
    parameter = weight if id(weight) in parameter_names else get_view_base(weight)
    if parameter is None or id(parameter) not in parameter_names:
        return None
    if weight.ndim != 2 or parameter.ndim not in (2, 3):
        return None

    # The shapes and strides show whether the weight is the parameter's whole matrix, or the transpose of that matrix.
    matrix_layout = (tuple(parameter.shape[-2:]), parameter.stride()[-2:])
    is_same_layout = matrix_layout == (tuple(weight.shape), weight.stride())
    if not is_same_layout and matrix_layout != (tuple(weight.shape[::-1]), weight.stride()[::-1]):
        return None

    # `linear` computes x Wᵀ, so its outputs are axis 0 of the weight. The other functions compute x W.
    weight_output_axis = 0 if operation == "linear" else 1
    output_axis = weight_output_axis if is_same_layout else 1 - weight_output_axis
    input_axis = 1 - output_axis
    name = parameter_names[id(parameter)]
    if parameter.ndim == 2:
        bias_name = parameter_names.get(id(arguments.get("bias")))
        return Layer(name, output_axes=(output_axis,), input_axes=(input_axis,), bias_name=bias_name)

    # In a stack, axis 0 counts the experts. The offset of the weight in memory identifies its expert.
    expert = (weight.storage_offset() - parameter.storage_offset()) // parameter.stride(0)
    return Layer(
        name, output_axes=(1 + output_axis,), input_axes=(1 + input_axis,), num_experts=len(parameter), expert=expert
    )


def _find_convolution(arguments: dict[str, Tensor], parameter_names: Mapping[int, str]) -> list[LayerCall]:
    """Describe a convolution as a list of one `LayerCall`. The list is empty if the weights are no parameter.

    `arguments` are the arguments of PyTorch's convolution by name. `parameter_names` maps the `id` of each parameter to
    its name.
    """
    weight = arguments["weight"]
    if id(weight) not in parameter_names:
        return []

    # The weights have the axes (output channels, input channels, *kernel axes).
    output_channel_axis, input_channel_axis = 0, 1
    kernel_axes = range(2, weight.ndim)
    kernel_size = tuple(weight.shape[2:])

    # A kernel that moves by its own size cuts the image into disjoint patches. A 1 × 1 kernel does not count.
    stride = arguments.get("stride", 1)
    has_disjoint_patches = math.prod(kernel_size) > 1 and bool(np.all(np.equal(kernel_size, stride)))

    # Seen as a matrix, the layer maps one patch of the image, with the axes (*kernel axes, input channels), to the
    # output channels.
    layer = Layer(
        weight_name=parameter_names[id(weight)],
        output_axes=(output_channel_axis,),
        input_axes=(*kernel_axes, input_channel_axis),
        groups=arguments.get("groups", 1),
        bias_name=parameter_names.get(id(arguments.get("bias"))),
        has_disjoint_patches=has_disjoint_patches,
    )

    # The window describes how the kernel slides over the image.
    window = (kernel_size, stride, arguments.get("padding", 0), arguments.get("dilation", 1))
    images = arguments.get("input")
    return [LayerCall(layer=layer, data=images, read_input=lambda: images, window=window)]


def _find_projections(
    function: Callable, arguments: dict[str, Tensor], parameter_names: Mapping[int, str]
) -> list[LayerCall]:
    """Describe the dense layers inside a call of PyTorch's multi-head attention: query, key, value and output.

    `arguments` are the arguments of `function` by name. `parameter_names` maps the `id` of each parameter to its name.
    A projection counts only if its weights are a parameter.
    """
    width = arguments["embed_dim_to_check"]

    def compute_head_outputs() -> Tensor:
        """Compute the input of the output projection, by a call in which that projection is the identity."""
        # `function` returns (output, attention weights). With an identity matrix and no bias in the output projection,
        # the output equals the input of that projection.
        identity = import_torch().eye(width).to(arguments["out_proj_weight"])
        return function(**arguments | {"out_proj_weight": identity, "out_proj_bias": None})[0]

    # Each projection has the arguments with its weight and bias, its range of rows in these arrays, and its input.
    # The input projections have separate arrays, or are packed into one with `width` rows each.
    projections = []
    for index, role in enumerate(("query", "key", "value")):
        if arguments.get("use_separate_proj_weight"):
            projections.append((f"{role[0]}_proj_weight", None, None, arguments[role]))
        else:
            rows = (index * width, (index + 1) * width)
            projections.append(("in_proj_weight", "in_proj_bias", rows, arguments[role]))
    projections.append(("out_proj_weight", "out_proj_bias", None, None))  # Its input exists only inside `function`.

    names = {argument: parameter_names.get(id(value)) for argument, value in arguments.items()}
    layer_calls = []
    for weight, bias, rows, data in projections:
        if weight_name := names[weight]:
            layer = Layer(weight_name, output_axes=(0,), input_axes=(1,), part=rows, bias_name=names.get(bias))
            layer_calls.append(LayerCall(layer, data, compute_head_outputs if data is None else lambda data=data: data))
    return layer_calls


def extract_patches(data: Tensor, window: tuple, groups: int) -> Iterator[Tensor]:
    """Yield the patches of `data` that a convolution reads, a few images at a time to bound the memory.

    `window` has the kernel size, stride, padding and dilation. Each yielded tensor has the shape (groups, patches,
    kernel positions × channels of a group), so that the convolution is a matrix product with the tensor's rows.
    """
    kernel_size, stride, padding, dilation = window
    spatial_ndim = len(kernel_size)
    strides = np.broadcast_to(stride, spatial_ndim).tolist()
    dilations = np.broadcast_to(dilation, spatial_ndim).tolist()

    # The span is the distance that the dilated kernel covers along an axis.
    spans = [dilations[axis] * (kernel_size[axis] - 1) + 1 for axis in range(spatial_ndim)]
    pad_widths = _list_pad_widths(padding, spans)

    image_shape = data.shape[-spatial_ndim - 1 :]  # (channels, *space)
    images = data.reshape(-1, *image_shape)  # An unbatched input becomes a batch of one.
    entries_per_image = images[0].numel() * math.prod(kernel_size)
    images_per_chunk = max(1, _MAX_PATCH_ENTRIES // entries_per_image)
    for chunk in images.split(images_per_chunk):
        padded = import_torch().nn.functional.pad(chunk, pad_widths)
        yield _cut_into_patches(padded, groups, spans, strides, dilations)


def _cut_into_patches(
    images: Tensor, groups: int, spans: list[int], strides: list[int], dilations: list[int]
) -> Tensor:
    """Rearrange images of shape (images, channels, *space) to the shape (groups, patches, entries of a patch).

    The three lists have an entry for each spatial axis. A span is the distance that the dilated kernel covers.
    """
    grouped = images.unflatten(1, (groups, -1))  # (images, groups, channels, *space)
    patches = grouped.movedim((1, 2), (0, -1)).contiguous()  # (groups, images, *space, channels)

    # Each `unfold` turns a spatial axis into the positions of the patches, and appends an axis of the kernel.
    first_spatial_axis = 2
    for axis, span in enumerate(spans):
        undilated = patches.unfold(first_spatial_axis + axis, span, strides[axis])
        patches = undilated[..., :: dilations[axis]]

    channel_axis = first_spatial_axis + len(spans)
    channels_last = patches.movedim(channel_axis, -1)  # (groups, images, *positions, *kernel, channels)
    flat_patches = channels_last.flatten(channel_axis)  # (groups, images, *positions, entries)
    return flat_patches.flatten(1, -2)  # (groups, patches, entries)


def _list_pad_widths(padding: str | int | tuple[int, ...], spans: list[int]) -> list[int]:
    """Convert a convolution's `padding` to the list that PyTorch's `pad` takes: before and after, last axis first.

    `spans` has the extent of the dilated kernel along each spatial axis.
    """
    if padding == "same":
        margins = [((span - 1) // 2, span // 2) for span in spans]
    else:
        widths = np.broadcast_to(0 if padding == "valid" else padding, len(spans)).tolist()
        margins = [(width, width) for width in widths]
    return [margin for pair in reversed(margins) for margin in pair]
