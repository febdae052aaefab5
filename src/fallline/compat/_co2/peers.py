"""The exchanges between the processes that hold the same part of different workers, their bytes and their failure."""

from __future__ import annotations

import contextlib
from collections.abc import Generator
from typing import TYPE_CHECKING, TypeVar

from ...core.errors import RunError
from ...core.models.tensors import import_torch
from .._shards import ParameterPart

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.distributed import ProcessGroup, Work  # pyright: ignore[reportMissingImports]

T = TypeVar("T")

_LOST_WORKER = (
    "CO2 has lost a worker: an exchange failed or timed out. This process can still save its model and the optimizer's "
    "`state_dict()`. Restart from the checkpoint of any one worker, with any number of workers."
)


class PeerGroup:
    """A process group with at most one exchange under way. Without `init_process_group`, this process is alone in it.

    **Attributes:** `bytes_sent`, the bytes of the rounds, with sums counted as on a ring.
    """

    def __init__(self, part: ParameterPart, group: ProcessGroup | None):
        self._distributed = import_torch().distributed
        self._part = part
        self._group = part.find_peers(group)
        self._exchange: Work | None = None
        self._failure: RuntimeError | None = None
        self.bytes_sent = 0

    @property
    def world_size(self) -> int:
        """The number of workers."""
        return self._distributed.get_world_size(self._group) if self._distributed.is_initialized() else 1

    @property
    def rank(self) -> int:
        """The index of this process's worker."""
        return self._distributed.get_rank(self._group) if self._distributed.is_initialized() else 0

    def global_ranks(self) -> set[int]:
        """Return the ranks that the peers have in the whole job."""
        return set(self._distributed.get_process_group_ranks(self._group or self._distributed.group.WORLD))

    def gather_objects(self, own: T) -> list[T]:
        """Exchange a small Python object, and return that of each worker."""
        objects = [own] * self.world_size
        if self.world_size > 1:
            with self._recording_failure():
                objects = self._part.gather_objects(own, self._group)
        self.wait()
        return objects

    def broadcast(self, tensor: Tensor, source: int) -> Tensor:
        """Overwrite a tensor with that of the worker `source`."""
        try:
            self._distributed.broadcast(tensor, group=self._group, group_src=source)
        except RuntimeError as error:
            raise RunError(_LOST_WORKER) from error
        return tensor

    def broadcast_differing(self, tensors: list[Tensor], source: int) -> None:
        """Broadcast those tensors whose sums differ between the processes.

        A large pretrained model, which all have loaded, then need not cross the link.
        """
        if not tensors:
            return
        sums_by_worker = self.gather_objects([float(tensor.float().sum()) for tensor in tensors])
        for tensor, *sums in zip(tensors, *sums_by_worker, strict=True):
            if len(set(sums)) > 1:
                tensor.copy_(self.broadcast(tensor.contiguous(), source))

    def start_all_reduce_sum(self, tensor: Tensor) -> Tensor:
        """Begin to replace a tensor by its sum over the processes. The result may be read after `wait`."""
        if self.world_size > 1:
            with self._recording_failure():
                self._exchange = self._distributed.all_reduce(tensor, group=self._group, async_op=True)
        self._count_all_reduce(tensor)
        return tensor

    def start_all_gather(self, vector: Tensor) -> Tensor:
        """Begin to collect each process's vector as a row of a matrix. The result may be read after `wait`."""
        copies = vector.repeat(self.world_size, 1)
        if self.world_size == 1:
            return copies
        rows = vector.new_empty(copies.shape)
        with self._recording_failure():
            # This takes one hop. Gloo's all-gather passes the vectors around a ring, and in twice as many packets.
            self._exchange = self._distributed.all_to_all_single(rows, copies, group=self._group, async_op=True)
        self.bytes_sent += vector.nbytes * (self.world_size - 1)
        return rows

    def all_reduce_max(self, tensor: Tensor) -> Tensor:
        """Replace a tensor by its maximum over the processes, and wait for that."""
        if self.try_wait() and self.world_size > 1:
            with self._recording_failure():
                self._distributed.all_reduce(tensor, self._distributed.ReduceOp.MAX, group=self._group)
        self.wait()
        self._count_all_reduce(tensor)
        return tensor

    def try_wait(self) -> bool:
        """Wait for the exchange that is under way, if there is one. Return whether all exchanges have succeeded."""
        if self._exchange is not None:
            with self._recording_failure():
                self._exchange.wait()
            self._exchange = None
        return self._failure is None

    def wait(self) -> None:
        """Wait for the exchange that is under way. All processes of a worker call this together.

        **Raises:** `RunError` in all of them if an exchange of one has failed, so that they can save the same step.
        """
        has_failed = not self.try_wait()
        with self._recording_failure():
            has_failed = self._part.holds_in_any_shard(has_failed)
        if has_failed or self._failure is not None:
            raise RunError(_LOST_WORKER) from self._failure

    @contextlib.contextmanager
    def _recording_failure(self) -> Generator[None]:
        """Keep the backend's error for the next `wait`. Gloo raises no more specific type than `RuntimeError`."""
        try:
            yield
        except RuntimeError as error:
            self._failure = error

    def _count_all_reduce(self, tensor: Tensor) -> None:
        self.bytes_sent += 2 * tensor.nbytes * (self.world_size - 1) // self.world_size
