"""The adapter for PyTorch with points and vectors on the module's own device, for `diagnose` and `Monitor`."""

from __future__ import annotations

from typing import Any

import numpy as np

from ..core.models.model import Vector
from ..core.models.tensors import as_array, as_tensor, is_tensor
from ..core.models.torch_model import TorchModel

__all__ = ["DeviceModel"]


class DeviceModel(TorchModel):
    """Points and vectors are flat tensors on the device of the first parameter. Only `flat` copies one to the host."""

    def _home(self) -> Any:
        return next(iter(self.parameters.values())).device

    def _vector(self, tensor: Any) -> Vector:
        return tensor

    def flat(self, x: Vector) -> np.ndarray:
        return as_array(x)

    def point(self, flat: Vector) -> Vector:
        return (flat if is_tensor(flat) else as_tensor(flat)).to(self._home(), self._dtype)

    def moved(self, x: Vector, change: Vector) -> Vector:
        return x + self.point(change)
