"""Recognize layers by the functions of PyTorch that multiply data with a parameter, whatever module calls them."""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import NamedTuple

import numpy as np

from ._layer import Layer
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
_MAX_PATCH_ENTRIES = 2**22  # that exist at a time: 16 MB in float32


class LayerCall(NamedTuple):
    """One use of a layer. `data` is its operand, or None inside a fused function; `read_input()` gives its input.

    `window` has the kernel size, stride, padding and dilation of a convolution.
    """

    layer: Layer
    data: Tensor | None
    read_input: Callable[[], Tensor]
    window: tuple | None = None


def intercept_torch_calls(handle: Callable[[Callable, tuple, dict], object]) -> AbstractContextManager:
    """Return a context in which `handle(function, args, kwargs)` replaces each call of PyTorch.

    PyTorch turns its fused Transformer layers off in such a context.
    """

    def forward(_: object, function: Callable, types: object, args: tuple = (), kwargs: dict | None = None) -> object:
        return handle(function, args, kwargs or {})

    mode = type("Intercepting", (import_torch().overrides.TorchFunctionMode,), {"__torch_function__": forward})
    return mode()


def find_layer_calls(
    function: Callable, args: tuple, kwargs: dict, parameter_names: Mapping[int, str], *, with_experts: bool = False
) -> list[LayerCall]:
    """Recognize the layers in one intercepted call `function(*args, **kwargs)` of PyTorch, and return their uses.

    A layer is a matrix product or a convolution whose weights are a parameter; `parameter_names` maps the `id` of each
    parameter to its name. Attention has up to four layers, and a call without any gives an empty list. With
    `with_experts`, a product with one matrix of a stacked parameter, as in a mixture of experts, counts too.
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
    if layer is None or (layer.experts and not with_experts):
        return []

    # A `LayerCall` has the layer, its operand, and a function that returns the layer's input.
    data = arguments.get("input")
    return [LayerCall(layer, data, lambda: data)]


def _find_dense_layer(operation: str, arguments: dict[str, Tensor], parameter_names: Mapping[int, str]) -> Layer | None:
    """Describe the dense layer of a matrix product, or return None if its "weight" argument is no layer's matrix.

    That argument may be a parameter, one matrix of a stack of experts' matrices, or the transpose of either.
    `parameter_names` maps the `id` of each parameter to its name. The `Layer` says which axes of the parameter itself
    are the outputs and the inputs.
    """
    weight = arguments["weight"]
    parameter = weight if id(weight) in parameter_names else weight._base  # the base of a view
    if weight.ndim != 2 or id(parameter) not in parameter_names or parameter.ndim not in (2, 3):
        return None

    # Compare the shape and the strides of the view with those of the parameter's matrix. Any view but the whole matrix
    # or its transpose is no layer.
    layout = (tuple(parameter.shape[-2:]), parameter.stride()[-2:])
    is_transposed = layout != (tuple(weight.shape), weight.stride())
    if is_transposed and layout != (tuple(weight.shape[::-1]), weight.stride()[::-1]):
        return None

    # The outputs are axis 0 of the argument for `linear`, which multiplies by its transpose, and axis 1 for the other
    # functions. A transposed view swaps that for the parameter.
    output_axis = int((operation == "linear") == is_transposed)
    name = parameter_names[id(parameter)]
    if parameter.ndim == 2:
        return Layer(name, (output_axis,), (1 - output_axis,), bias=parameter_names.get(id(arguments.get("bias"))))

    # In a stack, the offset of the view in memory tells which expert it is, and the matrix axes come one later.
    expert = (weight.storage_offset() - parameter.storage_offset()) // parameter.stride(0)
    return Layer(name, (1 + output_axis,), (2 - output_axis,), experts=len(parameter), expert=expert)


def _find_convolution(arguments: dict[str, Tensor], parameter_names: Mapping[int, str]) -> list[LayerCall]:
    """Describe the layer of a convolution, as a list of one `LayerCall`, or of none if its kernel is no parameter.

    `arguments` are those of PyTorch's function by name, and `parameter_names` maps the `id` of each parameter to its
    name.
    """
    weight = arguments["weight"]
    if id(weight) not in parameter_names:
        return []

    # The weights have the axes (output channels, input channels, *window). The layer lists the input channels last
    # among its input axes. Its patches are disjoint if the stride equals a window of more than one entry.
    kernel_size = tuple(weight.shape[2:])
    stride = arguments.get("stride", 1)
    layer = Layer(
        weight=parameter_names[id(weight)],
        output_axes=(0,),
        input_axes=(*range(2, weight.ndim), 1),
        groups=arguments.get("groups", 1),
        bias=parameter_names.get(id(arguments.get("bias"))),
        has_disjoint_patches=math.prod(kernel_size) > 1 and bool(np.all(np.equal(kernel_size, stride))),
    )
    window = (kernel_size, stride, arguments.get("padding", 0), arguments.get("dilation", 1))
    data = arguments.get("input")
    return [LayerCall(layer, data, lambda: data, window)]


def _find_projections(
    function: Callable, arguments: dict[str, Tensor], parameter_names: Mapping[int, str]
) -> list[LayerCall]:
    """Describe the dense layers inside a call of PyTorch's multi-head attention: query, key, value and output.

    `arguments` are those of the `function` by name. A projection counts only if its weights are a parameter;
    `parameter_names` maps the `id` of each parameter to its name.
    """
    width = arguments["embed_dim_to_check"]
    products = []

    def add_projection(weight: str, bias: str | None, part: tuple[int, int] | None, data: Tensor | None) -> None:
        """Append the layer whose weights and bias are the arguments with these names.

        `part` is its range of rows in a packed array, or None. `data` is its input, or None for the output projection,
        whose input exists only inside the function and is computed on demand.
        """
        if id(arguments[weight]) not in parameter_names:
            return
        bias_name = None if bias is None else parameter_names.get(id(arguments[bias]))
        layer = Layer(
            parameter_names[id(arguments[weight])], output_axes=(0,), input_axes=(1,), part=part, bias=bias_name
        )
        products.append(LayerCall(layer, data, read_heads if data is None else lambda: data))

    def read_heads() -> Tensor:
        """Compute the input of the output projection, by a call in which that projection is the identity."""
        identity = import_torch().eye(width).to(arguments["out_proj_weight"])
        return function(**arguments | {"out_proj_weight": identity, "out_proj_bias": None})[0]

    # The three input projections have arrays of their own, such as `q_proj_weight`, or are packed into one.
    for index, role in enumerate(("query", "key", "value")):
        if arguments.get("use_separate_proj_weight"):
            add_projection(f"{role[0]}_proj_weight", None, None, arguments[role])
        else:
            add_projection("in_proj_weight", "in_proj_bias", (index * width, (index + 1) * width), arguments[role])
    add_projection("out_proj_weight", "out_proj_bias", None, None)
    return products


def extract_patches(data: Tensor, window: tuple, groups: int) -> Iterator[Tensor]:
    """Yield the patches of `data` that a convolution reads, a few images at a time to bound the memory.

    `window` has the kernel size, stride, padding and dilation. Each piece has the shape (groups, patches, kernel
    positions × channels of a group), so that the convolution is a matrix product with its rows.
    """
    kernel, stride, padding, dilation = window
    spatial_ndim = len(kernel)
    stride = np.broadcast_to(stride, spatial_ndim).tolist()
    dilation = np.broadcast_to(dilation, spatial_ndim).tolist()

    # A dilated kernel spans more entries than it has. Each margin is the padding before and after one axis.
    spans = [gap * (size - 1) + 1 for gap, size in zip(dilation, kernel, strict=True)]

    if padding == "same":
        margins = [((span - 1) // 2, span // 2) for span in spans]
    else:
        widths = np.broadcast_to(0 if padding == "valid" else padding, spatial_ndim).tolist()
        margins = [(width, width) for width in widths]
    last_axis_first = [margin for pair in reversed(margins) for margin in pair]  # the order that `pad` takes

    # An unbatched input becomes a batch of one.
    images = data.reshape(-1, *data.shape[-spatial_ndim - 1 :])
    entries_per_image = images[0].numel() * math.prod(kernel)
    for piece in images.split(max(1, _MAX_PATCH_ENTRIES // entries_per_image)):
        piece = import_torch().nn.functional.pad(piece, last_axis_first)

        # Arrange the axes as (groups, images, *space, channels). Each `unfold` then turns a spatial axis into the
        # positions of the window, and appends an axis of the kernel.
        piece = piece.unflatten(1, (groups, -1)).movedim((1, 2), (0, -1)).contiguous()
        for axis in range(spatial_ndim):
            piece = piece.unfold(2 + axis, spans[axis], stride[axis])[..., :: dilation[axis]]

        # Move the channels behind the kernel's axes and merge them. Then merge the images and positions into patches.
        yield piece.movedim(2 + spatial_ndim, -1).flatten(2 + spatial_ndim).flatten(1, -2)
