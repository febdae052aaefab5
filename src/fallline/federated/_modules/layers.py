"""The dense and convolutional layers of a module whose weights are trained, and their inputs."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator

from jaxtyping import PyTree

from ...core.errors import InputError
from ...core.models._torch_products import LayerCall, extract_patches, find_layer_calls, intercept_torch_calls
from ...core.models.tensors import Tensor, import_torch
from ...core.tracing.layer_inputs import Layer
from .loss import ModuleLoss, Weights


def visit_layers(loss: ModuleLoss, x: Weights, batch: PyTree, visit: Callable[[Layer, LayerCall], object]) -> None:
    """Evaluate the loss on a batch, and call `visit(layer, product)` each time that it multiplies by a layer's weights.

    `layer` gives the positions of the weights and the bias among the trainable parameters, and `product` describes that
    multiplication and its inputs.
    """
    names = {id(p): name for name, p in loss.parameters.items()}
    numbers = {name: i for i, name in enumerate(loss.parameters)}

    def handle(function: Callable, args: tuple, kwargs: dict) -> object:
        """Report the products with weights in one intercepted call of a PyTorch function, and then make the call."""
        for product in find_layer_calls(function, args, kwargs, names):
            layer = product.layer
            if layer.groups == 1:  # a convolution in groups is no single matrix
                visit(Layer(numbers[layer.weight], layer.input_axes, numbers.get(layer.bias or "")), product)
        return function(*args, **kwargs)

    batch = loss.to_device(batch)
    with intercept_torch_calls(handle):
        loss.value(x, batch, "records", 0)


def find_layers(loss: ModuleLoss, batch: PyTree) -> list[Layer]:
    """List the layers in the order of their first use. Raise `InputError` if there is none."""
    layers: dict[int, Layer] = {}
    visit_layers(loss, loss.x, batch, lambda layer, _: layers.setdefault(layer.weights, layer))
    if not layers:
        raise InputError(
            "x0", got="a module without such a layer", expected="dense or convolutional layers that are trained"
        )
    return list(layers.values())


def collect_inputs(loss: ModuleLoss, x: Weights, batch: PyTree) -> dict[Layer, list[tuple[Iterator[Tensor], int]]]:
    """Evaluate the loss on a batch. Return for each use of each layer its inputs, in pieces, and their number."""
    uses: dict[Layer, list[tuple[Iterator[Tensor], int]]] = {}
    visit_layers(loss, x, batch, lambda layer, product: uses.setdefault(layer, []).append(_read_inputs(layer, product)))
    return uses


def _read_inputs(layer: Layer, product: LayerCall) -> tuple[Iterator[Tensor], int]:
    """Return the rows that multiply the layer's `matrix`, in pieces, and their number. A bias gets a column of 1."""
    data = product.read_input().clone()  # the pieces are read after the pass, which may write to it
    if product.window is None:
        pieces = [data.reshape(-1, data.shape[-1])]
        count = len(pieces[0])
    else:  # a convolution multiplies patches
        pieces = (patches[0] for patches in extract_patches(data, product.window, 1))
        images = data.reshape(-1, *data.shape[-len(layer.axes) :])
        count = len(images) * math.prod(next(extract_patches(images[:1], product.window, 1)).shape[:2])
    ones = 0 if layer.bias is None else 1
    return (import_torch().nn.functional.pad(piece, (0, ones), value=1) for piece in pieces), count
