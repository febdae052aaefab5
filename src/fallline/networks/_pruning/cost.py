"""What is left after pruning: the size of a model, the mask of its parameters, and the weights of each layer."""

from __future__ import annotations

import math
from collections.abc import Collection

import jax
import numpy as np
from jaxtyping import PyTree

from ...core import models
from .jax_network import get_leaves_by_path
from .network import Model, Tensor
from .result import Size


def get_float_parameters(model: Model) -> dict[str, Tensor]:
    """Return the floating parameters by name, as tensors or NumPy arrays. Tied ones appear once."""
    if models.is_torch_module(model):
        return {name: p.detach() for name, p in model.named_parameters() if p.is_floating_point()}
    return {name: np.asarray(leaf) for name, leaf in get_leaves_by_path(models.split(model)[0]).items()}


def count_nonzero(array: Tensor) -> int:
    """Count the nonzero entries of a tensor or a NumPy array."""
    return int(array.count_nonzero() if models.is_tensor(array) else np.count_nonzero(array))


def measure_size(model: Model) -> Size:
    """Count the parameters of a model, the nonzero ones, and their bytes."""
    arrays = get_float_parameters(model).values()
    return Size(
        parameters=sum(math.prod(array.shape) for array in arrays),
        nonzero=sum(map(count_nonzero, arrays)),
        bytes=sum(array.nbytes for array in arrays),
    )


def build_mask(model: Model, pruned_names: Collection[str]) -> PyTree:
    """Return a mask of a model's parameters that is False at the zeros of the named arrays."""
    masks = {}
    for name, array in get_float_parameters(model).items():
        masks[name] = models.without_tensors(array != 0) if name in pruned_names else np.ones(array.shape, bool)
    if models.is_torch_module(model):
        return masks
    return jax.tree.unflatten(jax.tree.structure(models.split(model)[0]), list(masks.values()))
