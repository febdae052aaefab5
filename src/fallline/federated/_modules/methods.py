"""Which methods run on tensors, and how they are set up for that."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from pathlib import Path
from typing import cast

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import _arrays as arrays
from ...core.arrays._keys import fold_into_key, split_keys
from ...core.checkpoints.checkpoint import Checkpoint
from ...core.errors import InputError
from ...core.models.tensors import is_torch_module
from ...core.results.calls import Calls
from ...core.tracing.layer_inputs import Layer
from ...distributed.cluster.sharded import Sharded
from ...distributed.protocol.client import Client
from ...distributed.protocol.federation import Federation, FederationState
from ..fed_adversarial import FedAdversarial
from ..fed_curricula import FedCurricula
from ..fed_loge import FedLoGe
from ..fed_speed import FedSpeed
from ..ferret import Ferret
from ..fot import FOT
from ..local import FedAvg, FedNova, FedProx, Scaffold
from .client import IdleClient, ModuleClients
from .data import ArrayData, LoaderData
from .loss import ModuleLoss, Weights
from .rehearsal import computes_on_tensors

# Not their subclasses, which may compute in JAX.
_TENSOR_METHODS = (FedAdversarial, FedAvg, FedLoGe, FedNova, FedProx, FedSpeed, Ferret, FOT, Scaffold)


def get_base_method(method: object) -> FedAvg:
    """Return the method that takes the local steps: the base of a curriculum, or else the method itself."""
    return cast(FedAvg, method.base if type(method) is FedCurricula else method)


def runs_in_pytorch(
    loss: Callable[..., PyTree], x0: PyTree, method: object, checkpoint: Checkpoint | str | Path | None = None
) -> bool:
    """Whether this is a module with a method whose rule takes tensors. Others call PyTorch from JAX."""
    rule = get_base_method(method)
    if not is_torch_module(x0) or not isinstance(rule, FedAvg) or not rule.differentiates:
        return False
    if type(rule) in _TENSOR_METHODS:
        return True
    if rule.runs_on_tensors is not None:
        return rule.runs_on_tensors

    # Up to 0.10.0 a user's rule ran in JAX's loop, which alone stores a hash of the problem. Such a run stays there.
    saved = None if checkpoint is None else Checkpoint.of(checkpoint).load(accepts_bare_state=True)
    began_in_jax = saved is not None and "problem" in saved.about
    return not began_in_jax and computes_on_tensors(rule, loss, x0)


def check_data(method: Federation, data: ArrayData | LoaderData) -> None:
    """Refuse a loader for a method that chooses rows."""
    if isinstance(data, LoaderData) and isinstance(method, FedCurricula) and method.order != "vanilla":
        raise InputError(
            data.name, got="a loader", expected='arrays, whose rows a curriculum can sort; or order="vanilla"'
        )


def find_needed_layers(method: Federation, loss: ModuleLoss, data: ArrayData | LoaderData) -> list[Layer]:
    """Find the layers of the module, if the method needs them."""
    if not method.needs_layers:
        return []
    from .layers import find_layers  # it loads the package `networks`

    with loss.borrow_module(data.name):
        return find_layers(loss, data.sample(1)[0])


def prepare_method(method: Federation, problem: ModuleClients, rounds: int) -> Federation:
    """Prepare the method for these clients and check it. Its scalars become Python's numbers, which tensors accept."""
    x = problem.loss.x
    if isinstance(method, FedCurricula) and isinstance(method.expert, dict) and x.keys() <= method.expert.keys():
        trainable_part = {name: method.expert[name] for name in x}  # the expert also has the frozen parameters
        method = dataclasses.replace(method, expert=arrays.cast_like(trainable_part, x))

    _, _, prepared = method.for_deployment().prepare_run(cast(Sharded, problem), x, rounds)
    prepared.check(cast(Sharded, problem), x)
    return jax.tree.map(lambda a: a.item() if isinstance(a, np.ndarray | jax.Array) and a.ndim == 0 else a, prepared)


def init_client_memory(method: Federation, problem: ModuleClients, x: Weights, number: int, key: Array) -> PyTree:
    """Create a client's initial memory, with the key that `Federation.init_memory_of_client` would give it."""
    client_key = fold_into_key(split_keys(key, 2)[1], number)
    return method.init_stored_memory(cast(Client, IdleClient(problem)), x, client_key)


def init_federation_state(method: Federation, problem: ModuleClients, key: Array, memories: PyTree) -> FederationState:
    """Create the state of a federation before the first round, for a PyTorch module.

    `memories` is a list with the initial memory of each client. All counters start at 0, as NumPy scalars.
    """
    server_key, _ = split_keys(key, 2)  # The second key belongs to the clients.
    fields: dict[str, PyTree] = {
        "x": problem.loss.x,
        "calls": jax.tree.map(np.int64, Calls(local_gradient=0, local_value=0)),
        "batch_value": np.float64(0),
        "rounds": np.int32(0),
        "bytes_up": np.float64(0),
        "bytes_down": np.float64(0),
        "server": method.init_server_memory(cast(Sharded, problem), problem.loss.x, server_key),
        "clients": memories,
        "missed_requests": np.zeros(problem.workers.count, np.int32),
        "unanswered": np.zeros(problem.workers.count, bool),
        "change_sums": method.init_change_sums(cast(Sharded, problem), problem.loss.x),
    }
    return FederationState(**fields)
