"""One interface to networks of Equinox, Flax NNX and PyTorch, and to plain pytrees of parameters."""

from ._torch_devices import leave_gpu_memory_to_pytorch
from .adapter import adapt, split
from .model import Layer, Model, is_weight
from .tensors import as_array, as_tensor, is_tensor, is_torch_module, without_tensors

__all__ = [
    "Layer",
    "Model",
    "adapt",
    "as_array",
    "as_tensor",
    "is_tensor",
    "is_torch_module",
    "is_weight",
    "split",
    "without_tensors",
]

leave_gpu_memory_to_pytorch()
