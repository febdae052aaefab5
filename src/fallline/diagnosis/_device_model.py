"""The adapter for PyTorch with points and vectors on the module's own device, for `diagnose` and `Monitor`."""

from __future__ import annotations

from typing import Any

import numpy as np
from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models.model import Vector
from ..core.models.tensors import arrays_by_path, as_array, as_tensor, is_tensor, map_arrays
from ..core.models.torch_model import TorchModel

__all__ = ["DeviceModel"]


class DeviceModel(TorchModel):
    """Points and vectors are flat tensors on the device of the first parameter. Only `flat` copies one to the host."""

    _moves_batches = False

    def check(self, batch: PyTree, name: str) -> None:
        """Check the loss on a batch. If it fails on one that lies elsewhere, move all batches to the model's device."""
        try:
            super().check(batch, name)
        except InputError:
            if all(is_tensor(a) and a.device == self._home() for a in arrays_by_path(batch).values()):
                raise
            self._moves_batches = True
            self.loss(self.x, batch, 0)

    def _prepare_batch(self, batch: PyTree) -> PyTree:
        prepared = super()._prepare_batch(batch)
        if not self._moves_batches:
            return prepared
        return map_arrays(lambda _, array: array.to(self._home()) if is_tensor(array) else array, prepared)

    def _home(self) -> Any:
        return next(iter(self.parameters.values())).device

    def _as_vector(self, tensor: Any) -> Vector:
        return tensor

    def flat(self, x: Vector) -> np.ndarray:
        return as_array(x)

    def point(self, flat: Vector) -> Vector:
        return (flat if is_tensor(flat) else as_tensor(flat)).to(self._home(), self._dtype)

    def moved(self, x: Vector, change: Vector) -> Vector:
        return x + self.point(change)
