"""The part of an optimizer's parameters for which this process keeps CO2's state, as one vector.

A worker is one process, or a group of them among which ZeRO or FSDP shards the state.
"""

from __future__ import annotations

import collections
import contextlib
import math
import secrets
import sys
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple, TypeVar

from jaxtyping import PyTree

from ..core.errors import InputError
from ..core.models._torch_private import is_flattened_by_fsdp, list_fully_sharded_modules, numbering_process_group
from ..core.models.tensors import import_torch

if TYPE_CHECKING:
    from torch import Tensor  # pyright: ignore[reportMissingImports]
    from torch.distributed import ProcessGroup  # pyright: ignore[reportMissingImports]
    from torch.distributed.fsdp import FSDPModule  # pyright: ignore[reportMissingImports]

_T = TypeVar("_T")


class _Member(NamedTuple):
    """What a process tells the others: its global rank, its shard's position and size, and a number for a new group."""

    rank: int
    position: tuple[int, ...]
    size: int
    group_number: int


class ParameterPart:
    """The parameters that this process exchanges with other workers. In this base class they are all of them.

    `shard_coordinates` has the coordinates of the process within its worker, and is empty for a worker of one process.
    """

    def __init__(self, optimizer: PyTree):
        self.optimizer = optimizer
        self.parameters = [p for p in _list_parameters(optimizer) if p.requires_grad]
        self.identities = set(map(id, self.parameters))
        self.shard_coordinates: list[int] = []
        self._worker_groups: list[ProcessGroup] = []  # one for each axis along which the worker is sharded

    def local_tensors(self) -> list[Tensor]:
        """Return what this process holds of each parameter, as tensors that share its memory."""
        return [_local_tensor(p) for p in self.parameters]

    def frozen_tensors(self) -> list[Tensor]:
        """Return the same for the optimizer's frozen parameters, which do not belong to the part."""
        return [_local_tensor(p) for p in _list_parameters(self.optimizer) if not p.requires_grad]

    def gather_objects(self, own: _T, group: ProcessGroup | None) -> list[_T]:
        """Exchange a small Python object, and return that of each process in `group`."""
        torch = import_torch()
        objects = [own] * torch.distributed.get_world_size(group)

        # NCCL sends objects from the current device, which is GPU 0 in every process that has not chosen one.
        gpu = next((p.device for p in self.parameters if p.is_cuda), None)
        with contextlib.nullcontext() if gpu is None else torch.cuda.device(gpu):
            torch.distributed.all_gather_object(objects, own, group)
        return objects

    def check_covers_parameters(self) -> None:
        """Raise `InputError` if the optimizer is about to train a parameter that does not belong to the part."""
        for parameter in _list_parameters(self.optimizer):
            if parameter.requires_grad and parameter.grad is not None and id(parameter) not in self.identities:
                got = "parameters that were unfrozen or added after CO2 was made, and that no other worker receives"
                expected = "the same parameters throughout: call `finish`, and wrap the optimizer in a new CO2"
                raise InputError("optimizer", got, expected)

    def read_vector(self) -> Tensor:
        """Return a copy of the part, in at least 32 bits."""
        torch = import_torch()
        flat = self.select(torch.cat([tensor.reshape(-1) for tensor in self.local_tensors()]))
        return flat.to(torch.promote_types(flat.dtype, torch.float32))

    def select(self, flat: Tensor) -> Tensor:
        """Return this process's part of a vector of all its local tensors."""
        return flat

    def write_vector(self, part: Tensor) -> None:
        """Set the parameters. All processes of a worker call this together."""
        tensors = self.local_tensors()
        pieces = part.split([tensor.numel() for tensor in tensors])
        for tensor, piece in zip(tensors, pieces, strict=True):
            tensor.copy_(piece.view(tensor.shape))

    def norm(self, part: Tensor) -> Tensor:
        """Return the norm of the worker's whole vector, of which this process has `part`."""
        return part.norm()

    def holds_in_any_shard(self, condition: bool) -> bool:
        """Return whether a condition holds in any process of this worker. All of them call this together."""
        if not self._worker_groups:
            return condition
        torch = import_torch()
        count = torch.tensor(int(condition), device=self.parameters[0].device)
        for group in self._worker_groups:
            torch.distributed.all_reduce(count, group=group)
        return bool(count)

    def save_optimizer(self) -> dict[str, PyTree]:
        """Return the optimizer's state in this process."""
        return self.optimizer.state_dict()

    def load_optimizer(self, state: Mapping[str, PyTree]) -> None:
        """Continue from `save_optimizer`."""
        self.optimizer.load_state_dict(state)

    def find_peers(self, group: ProcessGroup | None) -> ProcessGroup | None:
        """Return the subgroup of `group` whose processes hold the same shard of the model as this process.

        For example, let two copies of a model be sharded over the ranks (0, 1) and (2, 3). Then the ranks 0 and 2 are
        peers, since both hold the shard at position 0. All processes in `group` must call this method together.

        **Raises:** `InputError` if the copies of the model are not sharded alike.
        """
        # If the model is not sharded, all processes are peers.
        if not self.shard_coordinates:
            return group

        distributed = import_torch().distributed
        this_process = _Member(
            rank=distributed.get_rank(),
            position=tuple(self.shard_coordinates),
            size=len(self.read_vector()),
            group_number=secrets.randbits(63),  # Unlike a seeded number, it names no earlier group.
        )
        all_processes = self.gather_objects(this_process, group)
        ranks_by_position = _group_by_position(all_processes)
        if len(ranks_by_position) == 1:
            return group

        # PyTorch's usual way to make subgroups needs all processes of the job to take part.
        spans_whole_job = len(all_processes) == distributed.get_world_size()
        if spans_whole_job:
            peer_group, _ = distributed.new_subgroups_by_enumeration(list(ranks_by_position.values()))
            return peer_group

        # Otherwise the peers make their subgroup among themselves.
        peers = [process for process in all_processes if process.position == this_process.position]
        return _make_group_without_outsiders(peers)


class ZeroSlice(ParameterPart):
    """For a `ZeroRedundancyOptimizer`: each process has all parameters, and takes an equal slice of them."""

    def __init__(self, optimizer: PyTree):
        super().__init__(optimizer)
        self._group = optimizer.process_group
        self._total_size = sum(p.numel() for p in self.parameters)
        self._slice_size = -(-self._total_size // self._group.size())
        self.shard_coordinates = [self._group.rank()]
        self._worker_groups = [self._group]

    def select(self, flat: Tensor) -> Tensor:
        """Return this process's slice of all parameters, padded with zeros where they end before it does."""
        start = self.shard_coordinates[0] * self._slice_size
        entries = flat[start : start + self._slice_size]
        return import_torch().cat([entries, entries.new_zeros(self._slice_size - len(entries))])

    def write_vector(self, part: Tensor) -> None:
        """Gather the slices of the worker's processes, and set all parameters."""
        slices = part.new_empty(self._group.size(), self._slice_size)
        import_torch().distributed.all_gather(list(slices), part, self._group)
        super().write_vector(slices.view(-1)[: self._total_size])

    def norm(self, part: Tensor) -> Tensor:
        """Return the norm of all slices together."""
        squared_norm = part.norm() ** 2
        import_torch().distributed.all_reduce(squared_norm, group=self._group)
        return squared_norm.sqrt()

    def save_optimizer(self) -> dict[str, PyTree]:
        """Return the state of this process's shard of the optimizer, and the settings of all parameter groups."""
        groups = self.optimizer.param_groups
        settings = [{name: group[name] for name in group if name != "params"} for group in groups]
        return {"shard": self.optimizer.optim.state_dict(), "settings": settings}

    def load_optimizer(self, state: Mapping[str, PyTree]) -> None:
        """Continue from `save_optimizer`, or from the consolidated state that release 0.3.0 stored."""
        if "shard" not in state:
            super().load_optimizer(state)
            return
        self.optimizer.optim.load_state_dict(state["shard"])
        for group, settings in zip(self.optimizer.param_groups, state["settings"], strict=True):
            group.update(settings)


class FsdpShard(ParameterPart):
    """For `DTensor` parameters, as `fully_shard` makes them: the local shards. Ordinary ones count as replicated."""

    def __init__(self, optimizer: PyTree):
        super().__init__(optimizer)
        meshes = [p.device_mesh for p in self.parameters if _is_sharded(p)]
        self._mesh = max(meshes, key=lambda mesh: mesh.size())
        self._modules = _find_sharded_modules(self.parameters)
        self.shard_coordinates = list(self._mesh.get_coordinate())
        self._worker_groups = self._mesh.get_all_groups()

    def write_vector(self, part: Tensor) -> None:
        """Set the shards. A module keeps gathered copies after an evaluation, which must not outlive them."""
        for module in self._modules:
            module.reshard()
        super().write_vector(part)

    def norm(self, part: Tensor) -> Tensor:
        """Return the norm of all shards together, in which an entry that several processes hold counts once."""
        pieces = part.split([tensor.numel() for tensor in self.local_tensors()])
        squared_norm = part.new_zeros(())
        for parameter, piece in zip(self.parameters, pieces, strict=True):
            squared_norm += piece.norm() ** 2 * (_count_shards(parameter) / self._mesh.size())
        for group in self._worker_groups:
            import_torch().distributed.all_reduce(squared_norm, group=group)
        return squared_norm.sqrt()

    def load_optimizer(self, state: Mapping[str, PyTree]) -> None:
        """Continue from `save_optimizer` of any worker, whose tensors still refer to that worker's mesh."""
        indices = [index for group in state["param_groups"] for index in group["params"]]
        moved = dict(state["state"])
        for index, parameter in zip(indices, _list_parameters(self.optimizer), strict=False):
            if index in moved:
                moved[index] = {name: _move_to_mesh_of(parameter, entry) for name, entry in moved[index].items()}
        super().load_optimizer({**state, "state": moved})


def find_parameter_part(optimizer: PyTree, group: ProcessGroup | None) -> ParameterPart:
    """Return the object that reads and writes this process's share of an optimizer's parameters as one vector.

    That share is a slice for a `ZeroRedundancyOptimizer`, the local shards for FSDP's `DTensor`s, and otherwise all
    parameters. `group` is the user's process group, or None.

    **Raises:** `InputError` for `FullyShardedDataParallel` without a group, since its parameters do not tell which
    shard they are.
    """
    zero_module = sys.modules.get("torch.distributed.optim")  # slow to import, and already imported by whoever uses it
    if zero_module is not None and isinstance(optimizer, zero_module.ZeroRedundancyOptimizer):
        return ZeroSlice(optimizer)

    unsharded = ParameterPart(optimizer)
    if group is None and any(map(is_flattened_by_fsdp, unsharded.parameters)):
        expected = "the processes that hold the same shard of a FullyShardedDataParallel; or use fully_shard"
        raise InputError("group", got=None, expected=expected)
    if any(map(_is_sharded, unsharded.parameters)):
        return FsdpShard(optimizer)
    return unsharded


def _group_by_position(members: list[_Member]) -> dict[tuple[int, ...], list[int]]:
    """Group the ranks of processes by the position of their shard within the model.

    **Raises:** `InputError` if some positions have more processes than others, or if the shards at one position differ
    in size.
    """
    ranks_by_position = collections.defaultdict[tuple[int, ...], list[int]](list)
    for member in members:
        ranks_by_position[member.position].append(member.rank)

    process_counts = {len(ranks) for ranks in ranks_by_position.values()}
    has_equal_counts = len(process_counts) == 1
    positions_with_sizes = {(member.position, member.size) for member in members}
    has_one_size_per_position = len(positions_with_sizes) == len(ranks_by_position)
    if not (has_equal_counts and has_one_size_per_position):
        raise InputError(
            "optimizer", got="shards that differ between the workers", expected="groups of equal size with one model"
        )
    return ranks_by_position


def _list_parameters(optimizer: PyTree) -> list[PyTree]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _local_tensor(parameter: PyTree) -> Tensor:
    """Return this process's shard of a parameter, or all of an ordinary one, as a tensor that shares its memory."""
    with import_torch().no_grad():
        return (parameter.to_local() if _is_sharded(parameter) else parameter).detach()


def _move_to_mesh_of(parameter: PyTree, entry: PyTree) -> PyTree:
    """Return a `DTensor` with the same local shard on a parameter's mesh, and any other entry as it is."""
    if not _is_sharded(entry):
        return entry
    shard = _local_tensor(entry)
    return entry.from_local(shard, parameter.device_mesh, entry.placements, shape=entry.shape, stride=entry.stride())


def _is_sharded(parameter: Tensor) -> bool:
    return hasattr(parameter, "device_mesh")


def _count_shards(parameter: PyTree) -> int:
    """Count the distinct pieces into which a parameter is divided over its mesh."""
    if not _is_sharded(parameter):
        return 1
    divided_axes = [axis for axis, placement in enumerate(parameter.placements) if not placement.is_replicate()]
    return math.prod(parameter.device_mesh.size(axis) for axis in divided_axes)


def _find_sharded_modules(parameters: list[Tensor]) -> list[FSDPModule]:
    """Find the modules of `fully_shard` that hold any of these parameters.

    No parameter refers to its module, so they are looked up in PyTorch's registry of all such modules.
    """
    candidates = list_fully_sharded_modules()
    for module in candidates:
        module.reshard()  # until then it may list gathered copies in the place of its parameters

    identities = set(map(id, parameters))
    return [module for module in candidates if not identities.isdisjoint(map(id, module.parameters()))]


def _make_group_without_outsiders(members: list[_Member]) -> ProcessGroup:
    """Make a process group without the help of the processes outside it.

    PyTorch names a group by the number of groups that the caller has made, and members with different names wait for
    each other forever. So the members use a common number. Their counts stay as they were, since those must still
    agree with the outsiders' when the whole job makes its next group.
    """
    with numbering_process_group(members[0].group_number):
        return import_torch().distributed.new_group([member.rank for member in members], use_local_synchronization=True)
