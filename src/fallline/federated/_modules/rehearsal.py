"""Find out whether a user's rule can compute on tensors, by two rounds of one client without data."""

from __future__ import annotations

from collections.abc import Callable
from typing import cast

import jax
import numpy as np
from jaxtyping import PyTree

from ...core.arrays import _arrays as arrays
from ...core.models.tensors import Module, Tensor, import_torch, is_tensor
from ...distributed.cluster.sharded import Sharded
from ...distributed.protocol.client import Client
from ...distributed.protocol.federation import AggregatedReplies
from ..local import FedAvg
from .client import IdleClient, ModuleBatch, ModuleClients
from .loss import ModuleLoss, Weights

# A rehearsal does not call these, so a rule that replaces one of them may still need JAX.
_UNREHEARSED = ("round", "exchange", "apply_server_step", "finish", "personal_model", "prepare_run")


class _RehearsingClient(IdleClient):
    """A client whose gradients are 0, and whose one local step returns the direction in place of the new model."""

    def descend(
        self, direction: Callable[..., PyTree], start: PyTree, *_: PyTree, **__: PyTree
    ) -> tuple[PyTree, float]:
        _, step = direction(start, 0, None)
        return _require_tensors(step), 0.0

    def gradient(self, x: Weights, batch: ModuleBatch) -> tuple[Tensor, Weights]:
        return import_torch().zeros(()), arrays.zeros_like(_require_tensors(x))


def _require_tensors(tree: PyTree) -> PyTree:
    if not all(map(is_tensor, jax.tree.leaves(tree))):
        raise TypeError("the rule has turned tensors into other arrays")
    return tree


def computes_on_tensors(rule: FedAvg, loss: Callable[..., Tensor], module: Module) -> bool:
    """Whether the rule's own methods accept tensors and return tensors. This calls neither the module nor the loss."""
    if any(getattr(type(rule), name) is not getattr(FedAvg, name) for name in _UNREHEARSED):
        return False
    try:
        with np.errstate(all="ignore"):
            _rehearse(rule, ModuleLoss(loss, module))
    except Exception:  # A fault that is not about tensors shows again in JAX.
        return False
    return True


def _rehearse(rule: FedAvg, loss: ModuleLoss) -> None:
    problem = ModuleClients(loss, largest=1, weights=np.ones(1), batch_size=None, layers=[])
    client = cast(Client, _RehearsingClient(problem))
    key = jax.random.key(0)

    # These zeros cannot be written to, so `+=` fails on them. It would copy a JAX array, but overwrite a tensor.
    x = arrays.zeros_like(loss.x)
    server = rule.init_server_memory(cast(Sharded, problem), x, key)
    memory = rule.init_client_memory(client, x, key)
    for _ in range(2):
        message, memory, _, _ = rule.work(client, memory, (x, rule.make_server_extras(server)), key)
        replies = AggregatedReplies(message, cast(PyTree, np.float32(1)), cast(PyTree, np.zeros(1)))
        change, new_server = rule.combine_replies(replies, server)
        _, server = arrays.cast_like((_require_tensors(change), new_server), (x, server))
