"""A denoiser in PyTorch, as a function of one signal in NumPy."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable

import numpy as np

from ...core.models._torch_devices import list_accelerators
from ...core.models.tensors import Module, Tensor, as_array, as_tensor, first_tensor, import_torch, is_torch_module
from ...core.models.torch_state import preserving_module
from .images import find_color_axis

__all__ = ["TorchDenoiser", "list_layouts"]


@dataclasses.dataclass(frozen=True)
class TorchDenoiser:
    """A module or a function of tensors. It gets the signal's axes in this `order`, behind `new_axes` of length 1.

    The signal goes to the device of the module's parameters, or to `device` if it shows none.
    """

    network: Callable[[Tensor], Tensor] | Module
    order: tuple[int, ...]
    new_axes: int
    device: str = "cpu"

    def __call__(self, signal: np.ndarray) -> np.ndarray:
        torch = import_torch()
        network: Module = self.network
        is_module = is_torch_module(network)
        default = torch.zeros((), device=self.device)
        weight = next(network.parameters(), default) if is_module else default

        transposed = signal.transpose(self.order)
        batch = as_tensor(transposed[(None,) * self.new_axes]).to(weight.device, weight.dtype)
        evaluation_mode = preserving_module(network, in_eval_mode=True) if is_module else contextlib.nullcontext()
        with evaluation_mode, torch.no_grad():
            output = as_array(first_tensor(network(batch)))
        return output.reshape(transposed.shape).transpose(np.argsort(self.order))


def list_layouts(network: Callable[[Tensor], Tensor], shape: tuple[int, ...]) -> list[TorchDenoiser]:
    """Return the ways to call a network with a signal, the most usual first: (batch, channels, height, width)."""
    unchanged = tuple(range(len(shape)))
    color_axis = find_color_axis(shape)
    if color_axis is None:
        usual = TorchDenoiser(network, unchanged, new_axes=2)
    else:
        usual = TorchDenoiser(network, (2, 0, 1) if color_axis == 2 else unchanged, new_axes=1)
    layouts = [usual, TorchDenoiser(network, unchanged, new_axes=1), TorchDenoiser(network, unchanged, new_axes=0)]
    devices = ["cpu", *map(str, list_accelerators())]
    return [dataclasses.replace(layout, device=device) for device in devices for layout in layouts]
