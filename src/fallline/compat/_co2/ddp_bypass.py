"""Turn off the exchange of a `DistributedDataParallel` (DDP) whose work CO2 does.

The frameworks wrap a model in DDP by themselves: Lightning before the optimizer is made, and Accelerate afterward.
Neither shows the wrapper to the optimizer. So each wrapper gets a pair of hooks, which run its forward pass as under
`no_sync` for as long as CO2 trains its parameters.
"""

from __future__ import annotations

import functools
import gc
import weakref
from typing import TYPE_CHECKING

from ...core.errors import join_first_names, warn_user
from ...core.models.tensors import import_torch
from .worker import Worker

if TYPE_CHECKING:
    from torch.nn import Module  # pyright: ignore[reportMissingImports]
    from torch.nn.parallel import DistributedDataParallel  # pyright: ignore[reportMissingImports]

torch = import_torch()

# With a static graph, DDP would reduce its first gradient even under `no_sync`.
_EXCHANGE_FLAGS = ("require_backward_grad_sync", "static_graph")

_MAX_NAMES_SHOWN = 3  # in a warning, which should fit a few lines

_workers: weakref.WeakSet[Worker] = weakref.WeakSet()
_suspended_flags: dict[Module, dict[str, bool]] = {}  # of the wrappers whose forward pass is running


def bypass_ddp(worker: Worker) -> None:
    """Let a worker replace the exchange of any DDP around its parameters, whether that exists yet or not."""
    _workers.add(worker)
    _hook_all_wrappers()


@functools.cache
def _hook_all_wrappers() -> None:
    """Add the hooks to all present and future wrappers. A global forward hook would disturb `torch.compile`."""
    torch.nn.modules.module.register_module_module_registration_hook(lambda parent, name, child: _add_hooks(parent))

    # PyTorch keeps no list of the wrappers, and no parameter refers to its own.
    wrapper_type = torch.nn.parallel.DistributedDataParallel
    for candidate in gc.get_objects():
        if issubclass(type(candidate), wrapper_type) and hasattr(candidate, "module"):
            _add_hooks(candidate)


def _add_hooks(module: Module) -> None:
    if isinstance(module, torch.nn.parallel.DistributedDataParallel):
        module.register_forward_pre_hook(_suspend_exchange)
        module.register_forward_hook(_restore_exchange, always_call=True)


@torch.compiler.disable
def _suspend_exchange(wrapper: DistributedDataParallel, inputs: object) -> None:
    if wrapper in _suspended_flags or not _is_replaced(wrapper):
        return
    _suspended_flags[wrapper] = {name: getattr(wrapper, name) for name in _EXCHANGE_FLAGS}
    for name in _EXCHANGE_FLAGS:
        setattr(wrapper, name, False)
    wrapper.require_forward_param_sync = False  # for the buffers; DDP sets this anew in each pass


@torch.compiler.disable
def _restore_exchange(wrapper: DistributedDataParallel, inputs: object, outputs: object) -> None:
    for name, flag in _suspended_flags.pop(wrapper, {}).items():
        setattr(wrapper, name, flag)


def _is_replaced(wrapper: DistributedDataParallel) -> bool:
    """Whether CO2 exchanges all that this wrapper would. Warn if both must use the link between the workers."""
    names = {id(p): name for name, p in wrapper.module.named_parameters() if p.requires_grad}
    workers = [worker for worker in _workers if worker.replaces_ddp and not worker.part.identities.isdisjoint(names)]
    if not workers:
        return False

    ranks = set(torch.distributed.get_process_group_ranks(wrapper.process_group))
    peer_ranks = [worker.peers.global_ranks() for worker in workers]
    if any(ranks > peers for peers in peer_ranks):
        warn_user(
            "CO2 saves no traffic, since DistributedDataParallel averages the gradients both within and between its "
            "workers. Give DistributedDataParallel and a sharded optimizer the process group of one worker."
        )
    if any(ranks != peers for peers in peer_ranks):
        return False

    exchanged = set[int]().union(*(worker.part.identities for worker in workers))
    left_out = [name for identity, name in names.items() if identity not in exchanged]
    if left_out:
        warn_user(
            "CO2 saves no traffic, since DistributedDataParallel must stay on for parameters that no CO2 trains: "
            f"{join_first_names(left_out, _MAX_NAMES_SHOWN)}. Freeze them, or wrap their optimizer in CO2 too."
        )
    return not left_out
