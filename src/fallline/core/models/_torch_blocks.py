"""`RowBlocks`: the data of a `FiniteSum` in PyTorch, cut into blocks that are read one at a time."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterator

import jax
import numpy as np
from jaxtyping import PyTree

from ..arrays._exact_integers import recall_unrounded
from ..objectives._host_rows import HostRows
from ..objectives._row_blocks import golden_ratio_stride, row_count
from ._torch_gradients import find_leaves
from .tensors import Placement, Tensor, arrays_by_path, import_torch, is_tensor, move_batch
from .torch_model import clone_batch
from .torch_random import preserving_random_state

__all__ = ["RowBlocks", "choose_placement", "read_rows"]

_BLOCK_ENTRIES = 2**18  # The activations of a convolutional network are up to a few hundred times its inputs.
_MIN_BLOCK_ROWS = 64  # With fewer, PyTorch's kernels lose their speed.
_MAX_BLOCK_ROWS = 8192  # From here on, the time to start PyTorch's operations hardly counts.


def choose_placement(batch: PyTree, parameter: Tensor, loss: Callable[..., Tensor], *arguments: PyTree) -> Placement:
    """Choose whether the floats of batches get a parameter's dtype, by trying `loss(*arguments, batch)`.

    They are rounded only if the loss needs that: it may subtract an offset from times in float64, for example. They are
    widened unless the loss refuses that, as one of mixed precision may.
    """
    converted = Placement(parameter.device, parameter.dtype)
    unconverted = Placement(parameter.device, None)
    on_host = move_batch(batch, Placement(import_torch().device("cpu"), None))  # A device may have no float64.
    tensors = filter(is_tensor, arrays_by_path(on_host).values())
    other_dtypes = {tensor.dtype for tensor in tensors if tensor.is_floating_point()} - {parameter.dtype}
    if not other_dtypes:
        return converted

    would_round = any(dtype.itemsize >= parameter.dtype.itemsize for dtype in other_dtypes)
    for placement in (unconverted, converted) if would_round else (converted, unconverted):
        with contextlib.suppress(Exception), preserving_random_state(), import_torch().enable_grad():
            total = loss(*arguments, clone_batch(move_batch(batch, placement))).sum()
            import_torch().autograd.grad(total, list(find_leaves(total).values()))  # It may refuse mixed dtypes too.
            return placement
    return converted


def read_rows(data: PyTree, indices: np.ndarray, like: Tensor | Placement) -> PyTree:
    """Return these rows of arrays or of a `Dataset` as one batch of tensors, which `move_batch` places."""
    if isinstance(data, HostRows):
        # A loader draws a seed. Single rows share a pass only if they leave the global generator alone.
        generator = import_torch().Generator() if len(indices) == 1 else None
        (batch,) = import_torch().utils.data.DataLoader(
            data.dataset, batch_sampler=[indices.tolist()], generator=generator
        )
    else:
        arrays, structure = jax.tree.flatten(recall_unrounded(data))
        batch = structure.unflatten(np.asarray(array).take(indices, axis=0) for array in arrays)
    return move_batch(batch, like)


@dataclasses.dataclass(frozen=True)
class RowBlocks:
    """The rows of `data`, shuffled and cut into `num_blocks` blocks of nearly equal size, placed by `like`.

    An iteration yields the `selected` blocks, or all of them. No permutation is stored: position j has the row
    j · stride modulo the number of rows.
    """

    data: PyTree
    like: Tensor | Placement
    num_blocks: int
    selected: range | None = None
    is_shuffled: bool = True

    @staticmethod
    def of_size(data: PyTree, like: Tensor | Placement, max_rows: int | None) -> RowBlocks:
        """Cut the data into blocks of at most `max_rows` rows, or with None of a size that suits the width of a row."""
        num_rows = row_count(data)
        if num_rows and max_rows is None:
            first_row = read_rows(data, np.arange(1), like)
            row_entries = sum(math.prod(array.shape) for array in arrays_by_path(first_row).values())
            max_rows = int(np.clip(_BLOCK_ENTRIES // max(row_entries, 1), _MIN_BLOCK_ROWS, _MAX_BLOCK_ROWS))
        return RowBlocks(data, like, math.ceil(num_rows / (max_rows or 1)))

    def joined(self) -> RowBlocks:
        """Return the same rows as one block."""
        return dataclasses.replace(self, num_blocks=min(self.num_blocks, 1))

    def __iter__(self) -> Iterator[PyTree]:
        for block in range(self.num_blocks) if self.selected is None else self.selected:
            yield self.read(self.indices_of(block))

    def indices_of(self, block: int) -> np.ndarray:
        """Return the rows of a block in ascending order, in which a file or the memory gives them fastest."""
        num_rows = row_count(self.data)
        positions = np.arange(block * num_rows // self.num_blocks, (block + 1) * num_rows // self.num_blocks)
        if self.num_blocks == 1 or not self.is_shuffled:
            return positions
        return np.sort(positions * golden_ratio_stride(num_rows) % num_rows)

    def read(self, indices: np.ndarray) -> PyTree:
        """Return these rows as one batch."""
        return read_rows(self.data, indices, self.like)
