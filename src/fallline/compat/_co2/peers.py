"""The exchanges between the processes that hold the same part of different workers, and their bytes."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ...core.models.tensors import import_torch

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.distributed import ProcessGroup, Work  # pyright: ignore[reportMissingImports]


class PeerGroup:
    """A process group with at most one exchange under way.

    **Attributes:** `world_size`, its processes; `rank`, this one's; `bytes_sent`, with sums counted as on a ring.
    """

    def __init__(self, group: ProcessGroup | None):
        self._distributed = import_torch().distributed
        self._group = group
        self._exchange: Work | None = None
        self.world_size: int = self._distributed.get_world_size(group)
        self.rank: int = self._distributed.get_rank(group)
        self.bytes_sent = 0

    def broadcast(self, tensor: Tensor) -> Tensor:
        """Overwrite a tensor with that of the first process. This precedes the training, and is not counted."""
        self._distributed.broadcast(tensor, group=self._group, group_src=0)
        return tensor

    def broadcast_differing(self, tensors: list[Tensor]) -> None:
        """Broadcast those tensors whose sums differ between the processes.

        A large pretrained model, which all have loaded, then need not cross the link.
        """
        if not tensors:
            return
        torch = import_torch()
        sums = torch.stack([tensor.float().sum() for tensor in tensors])
        disagreements = (sums != self.broadcast(sums.clone())).int()
        self._distributed.all_reduce(disagreements, group=self._group)
        for tensor, count in zip(tensors, disagreements.tolist(), strict=True):
            if count:
                tensor.copy_(self.broadcast(tensor.contiguous()))

    def start_all_reduce_sum(self, tensor: Tensor) -> Tensor:
        """Begin to replace a tensor by its sum over the processes. The result may be read after `wait`."""
        self._exchange = self._distributed.all_reduce(tensor, group=self._group, async_op=True)
        self._count_all_reduce(tensor)
        return tensor

    def start_all_gather(self, vector: Tensor) -> Tensor:
        """Begin to collect each process's vector as a row of a matrix. The result may be read after `wait`."""
        rows = vector.new_empty(self.world_size, len(vector))
        # This takes one hop. Gloo's all-gather passes the vectors around a ring, and in twice as many packets.
        copies = vector.repeat(self.world_size, 1)
        self._exchange = self._distributed.all_to_all_single(rows, copies, group=self._group, async_op=True)
        self.bytes_sent += vector.nbytes * (self.world_size - 1)
        return rows

    def all_reduce_max(self, tensor: Tensor) -> Tensor:
        """Replace a tensor by its maximum over the processes, and wait for that."""
        self.wait()
        self._distributed.all_reduce(tensor, self._distributed.ReduceOp.MAX, group=self._group)
        self._count_all_reduce(tensor)
        return tensor

    def wait(self) -> None:
        """Wait for the exchange that is under way, if there is one."""
        if self._exchange is not None:
            self._exchange.wait()
            self._exchange = None

    def _count_all_reduce(self, tensor: Tensor) -> None:
        self.bytes_sent += 2 * tensor.nbytes * (self.world_size - 1) // self.world_size
