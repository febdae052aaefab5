"""`HostBatches`: the batches of a module's `Stream`, which reach its loss without passing through JAX.

So they keep their types, their precision and their text, and a step is compiled only once for all their shapes.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Generator, Mapping

import numpy as np
from jaxtyping import PyTree

from ..arrays import inputs
from ._torch_blocks import choose_placement
from ._torch_point import find_first_parameter
from ._torch_settings import MirroredLoss
from .tensors import Module, Placement, Tensor, arrays_by_path, as_array, as_tensor, is_tensor, move_batch
from .torch_model import clone_batch

_STATISTICS = ("running_mean", "running_var")  # The solver's state holds these buffers.


class HostBatches(MirroredLoss):
    """The user's `loss` on the current `batch`, in the place of which JAX passes the `placeholder`.

    Each pass begins with the buffers that the last step has left, such as the vectors of spectral normalization, and
    with the attributes that the loader has given to the user's `module`.
    """

    placeholder = np.zeros(1, np.int32)

    def __init__(self, loss: Callable[[Module, PyTree], Tensor], module: Module):
        super().__init__(loss, module)
        self._placement: Placement | None = None  # until the first pass

        # A buffer that the `state_dict` leaves out is a cache.
        stored_names = module.state_dict(keep_vars=True).keys()
        buffers = ((name, buffer) for name, buffer in module.named_buffers() if name in stored_names)
        self._initial_buffers = {name: buffer for name, buffer in buffers if not name.endswith(_STATISTICS)}
        self.start(None)

    def start(self, first_batch: PyTree) -> None:
        """Begin a run, with the module's own buffers."""
        self.batch = first_batch
        self._buffers: dict[str, Tensor] = {}
        self._next_buffers: dict[str, Tensor] | None = None  # after the first pass of a step

    @staticmethod
    def copy_batch(batch: PyTree) -> PyTree:
        """Copy a loader's batch. In one without tensors, lists of numbers and data frames become arrays."""
        has_tensors = any(map(is_tensor, arrays_by_path(batch).values()))
        return clone_batch(batch if has_tensors else inputs.as_unrounded_arrays(batch))

    def __call__(self, module: Module, batch: PyTree) -> Tensor:
        """Call the loss on a module whose buffers are copies. The `batch` is only the placeholder."""
        if self._placement is None:
            self._placement = choose_placement(self.batch, find_first_parameter(module), self._loss, module)
        for name, values in self._buffers.items():
            module.get_buffer(name).data = values.clone()
        losses = super().__call__(module, clone_batch(move_batch(self.batch, self._placement)))
        if self._next_buffers is None:
            self._next_buffers = {name: module.get_buffer(name).detach() for name in self._initial_buffers}
        return losses

    @contextlib.contextmanager
    def using_batch(self, batch: PyTree, *, is_step: bool) -> Generator[None]:
        """Run a block whose passes get this batch, and end within it. A step keeps the buffers of its first pass."""
        outer_batch = self.batch
        self.batch = batch
        self._next_buffers = None
        with self.updating() as changed_names:
            for name in changed_names:
                self._buffers.pop(name, None)
            yield
        self.batch = outer_batch
        if is_step and self._next_buffers is not None:
            self._buffers = self._next_buffers

    def list_changed_buffers(self) -> dict[str, np.ndarray]:
        """Return the buffers that the steps have changed. One that a divergence has filled with NaN is left out."""
        arrays = {name: as_array(buffer) for name, buffer in self._buffers.items()}
        return {
            name: array
            for name, array in arrays.items()
            if not (np.array_equal(array, as_array(self._initial_buffers[name])) or np.isnan(array).any())
        }

    def load_buffers(self, arrays: Mapping[str, np.ndarray]) -> None:
        """Continue from the result of `list_changed_buffers`."""
        self._buffers = {name: as_tensor(array).to(self._initial_buffers[name]) for name, array in arrays.items()}

    def export_buffers(self, module: Module) -> Module:
        """Write the changed buffers into a copy of the module, and return it."""
        for name in self.list_changed_buffers():
            module.get_buffer(name).data = self._buffers[name].clone()
        return module
