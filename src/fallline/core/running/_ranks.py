"""`RankTeam`: the ranks of a process group of `torch.distributed`, each of which holds some rows of a problem."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

import numpy as np
from jaxtyping import PyTree

from ..errors import warn_user
from ..models.tensors import Tensor, import_torch, is_torch_module
from ..objectives.problem import find_group
from .hosts import ProcessTeam

if TYPE_CHECKING:
    from torch.distributed import ProcessGroup  # pyright: ignore[reportMissingImports]

__all__ = ["RankTeam", "find_ranks", "warn_if_ranks_fit_alone"]

_FIRST_ARRAY_SUBJECT = 100  # The subject of an array is this plus its size; smaller ones are those of decisions.


class RankTeam(ProcessTeam):
    """The ranks of a `group`. A message precedes each array, so that no rank waits for one that has failed."""

    def __init__(self, group: ProcessGroup):
        self._torch = import_torch()
        self._group = group
        self.is_multiprocess = group.size() > 1

        # NCCL and its like take only tensors on the accelerator.
        backend = self._torch.distributed.get_backend(group)
        takes_host_tensors = "gloo" in backend or "mpi" in backend
        accelerator = None if takes_host_tensors else self._torch.accelerator.current_accelerator(check_available=True)
        self._device = accelerator or "cpu"

    @property
    def index(self) -> int:
        return self._group.rank()

    def sum_over_ranks(self, array: np.ndarray) -> np.ndarray:
        """Return the sum of the ranks' arrays, with the same bits in each rank."""
        self._exchange(_FIRST_ARRAY_SUBJECT + array.size)
        with self._noting_lost_connection():
            return self._reduce(array, self._torch.distributed.ReduceOp.SUM)

    def broadcast(self, tensors: Sequence[Tensor], *, may_send: bool = True) -> None:
        """Overwrite the tensors with those of the first rank that `may_send`."""
        expected = "parameters and buffers of the same shapes in all of them"
        self.check_same("x0", sum(tensor.numel() for tensor in tensors), expected)
        (negated_source,) = self.max_over_processes(-self.index if may_send else -np.inf)
        source = int(-negated_source)
        with self._torch.no_grad():
            for tensor in tensors:
                receive = self._receive if tensor.layout is self._torch.strided else self._receive_sparse
                tensor.copy_(receive(tensor.detach(), source))

    def _receive(self, tensor: Tensor, source: int) -> Tensor:
        """Return the dense tensor that the rank `source` of the group has in the place of this one."""
        distributed = self._torch.distributed
        buffer = tensor.to(self._device).contiguous()
        with self._noting_lost_connection():
            distributed.broadcast(buffer, distributed.get_global_rank(self._group, source), self._group)
        return buffer

    def _receive_sparse(self, tensor: Tensor, source: int) -> Tensor:
        """Do the same for a sparse tensor, which may have another number of entries in each rank."""
        entries = tensor.to_sparse().coalesce()
        parts = [entries.indices().T, entries.values()]
        (count,) = self.max_over_processes(len(entries.values()) if self.index == source else 0)
        if self.index != source:
            parts = [part.new_empty((int(count), *part.shape[1:])) for part in parts]
        indices, values = (self._receive(part, source) for part in parts)
        received = self._torch.sparse_coo_tensor(indices.T, values, tensor.shape, check_invariants=True)
        return received.coalesce().to_sparse(layout=tensor.layout)

    def _elementwise_max(self, message: np.ndarray) -> np.ndarray:
        return self._reduce(message, self._torch.distributed.ReduceOp.MAX)

    def _reduce(self, array: np.ndarray, operation: object) -> np.ndarray:
        tensor = self._torch.tensor(array, device=self._device)
        self._torch.distributed.all_reduce(tensor, operation, self._group)
        return tensor.cpu().numpy()


def find_ranks(problem: object) -> ProcessTeam:
    """Return the ranks that hold the rows of a problem, or a team of this process alone."""
    group = find_group(problem)
    return ProcessTeam(None) if group is None else RankTeam(group)


def warn_if_ranks_fit_alone(problem: object, x: PyTree) -> None:
    """Warn if a point has a `DistributedDataParallel` module, whose exchange of gradients the library bypasses."""
    if not is_torch_module(x) or find_group(problem) is not None:
        return
    if isinstance(x, import_torch().nn.parallel.DistributedDataParallel):
        warn_user(
            "the gradients of this DistributedDataParallel module are not averaged, so each rank sees only its own "
            "rows; use the default solver and FiniteSum(loss, rows, group=torch.distributed.group.WORLD) for all rows"
        )
