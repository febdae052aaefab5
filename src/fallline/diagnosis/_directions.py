"""The directions of `loss_surface`: the user's own, random ones, and the line to another model."""

from __future__ import annotations

import re
from collections.abc import Callable
from numbers import Integral

import equinox as eqx
import jax
import numpy as np
from jaxtyping import PyTree

from ..core.arrays.inputs import split_parameters
from ..core.errors import InputError
from ..core.models import adapt, is_tensor, is_torch_module
from ..core.models.model import Vector, is_weight
from ..core.models.torch_model import TorchModel
from ..core.models.torch_state import preserving_module
from ._landscape import Landscape


def read_directions(landscape: Landscape, directions: PyTree) -> list[Vector]:
    """Return the argument `directions` of `loss_surface` as one or two flat vectors."""
    if landscape.layers[-1].flat_slice.stop != landscape.size:
        raise InputError("model", got="complex parameters", expected="real ones")
    if isinstance(directions, Integral) and int(directions) in (1, 2):
        return [_draw_filter_normalized(landscape, landscape.seed + i) for i in range(int(directions))]
    if not isinstance(directions, list | tuple) or len(directions) not in (1, 2):
        raise InputError("directions", got=f"{directions!r:.50}", expected="1, 2, or a list of one or two directions")
    return [_flatten_by_name(landscape, direction, f"directions[{i}]") for i, direction in enumerate(directions)]


def _draw_filter_normalized(landscape: Landscape, seed: int) -> Vector:
    """Draw a Gaussian direction whose filters have the norms of the model's. Without matrices, arrays are filters."""
    direction = landscape.draw_random_vector(seed)
    weights = landscape.flatten(landscape.x)
    matrices = [a for a in landscape.layers if is_weight(a.name, a.shape) and a.role != "normalization"]
    for layer in landscape.layers:
        filters = direction[layer.flat_slice].reshape(layer.shape if layer in matrices else (1, -1))
        unit_axis = layer.units % filters.ndim if layer in matrices and layer.role != "embedding" else 0
        axes = tuple(axis for axis in range(filters.ndim) if axis != unit_axis)
        squared_norms = (weights[layer.flat_slice].reshape(filters.shape) ** 2).sum(axes, keepdims=True)
        is_fixed = matrices and layer not in matrices
        filters *= 0 if is_fixed else (squared_norms / (filters**2).sum(axes, keepdims=True)) ** 0.5
    if not direction.any():
        raise InputError("directions", got="random ones, which are 0 as the weights are", expected="your own")
    return direction


def _flatten_by_name(landscape: Landscape, arrays: PyTree, argument: str) -> Vector:
    """Join the arrays that are named like the trained parameters into a vector. A loaded file names them by paths."""

    def split_path(path: str) -> tuple[str, ...]:
        return tuple(re.findall(r"[^.\[\]']+", path.removesuffix(".value"))) or ("x",)

    leaves = jax.tree.leaves_with_path(arrays)
    by_name = {split_path(jax.tree_util.keystr(path, simple=True, separator=".")): leaf for path, leaf in leaves}
    vector = landscape.zeros()
    for layer in landscape.layers:
        array = by_name.get(split_path(layer.name))
        if array is None or tuple(np.shape(array)) != layer.shape:
            got = "none" if array is None else f"the shape {tuple(np.shape(array))}"
            raise InputError(argument, got, expected=f"an array of shape {layer.shape} for {layer.name}")
        vector[layer.flat_slice] = landscape.to_device(array.detach() if is_tensor(array) else array).reshape(-1)
    return vector


def connect_models(landscape: Landscape, other: PyTree) -> Callable[[float], float]:
    """Return the loss as a function of the coordinate on the line from the model, at 0, to the `other`, at 1."""
    if isinstance(landscape.model, TorchModel):
        return _connect_modules(landscape, landscape.model, other)

    # The second part of a split model has its other arrays, such as the running statistics of Flax.
    first, structure = jax.tree.flatten(split_parameters(landscape.user_model, training=True))
    last = jax.tree.leaves(split_parameters(other, name="to", training=True))
    if list(map(np.shape, first)) != list(map(np.shape, last)):
        raise InputError("to", got="a model with other arrays", expected="one of the same form as `model`")

    def compute_loss(t: float) -> float:
        leaves = ((1 - t) * a + t * b if eqx.is_inexact_array(a) else a for a, b in zip(first, last, strict=True))
        x, rebuild = structure.unflatten(leaves)
        adapter = adapt(rebuild(x), landscape.user_loss, landscape.key)
        return landscape.with_model(adapter).mean_loss(adapter.x)

    return compute_loss


def _connect_modules(landscape: Landscape, model: TorchModel, other: PyTree) -> Callable[[float], float]:
    """Connect modules of PyTorch, whose buffers and frozen parameters lie outside the flat vector."""
    other = other.module if type(other).__name__ == "DistributedDataParallel" else other
    state = other.state_dict() if is_torch_module(other) else other
    last_x = _flatten_by_name(landscape, state, "to")

    def compute_loss(t: float) -> float:
        with preserving_module(model.module):
            for name, tensor in (*model.module.named_parameters(), *model.module.named_buffers()):
                is_other_array = name in state and name not in model.parameters and tensor.is_floating_point()
                if is_other_array and not tensor.equal(last := state[name].to(tensor)):  # a mask may hold infinities
                    tensor.data = (1 - t) * tensor.data + t * last
            return landscape.mean_loss((1 - t) * landscape.x + t * last_x)

    return compute_loss
