"""Simulate the clients of a module, one after another."""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import _arrays as arrays
from ...core.arrays._keys import fold_into_key
from ...core.results.calls import Calls
from ...distributed.cluster.sharded import Sharded
from ...distributed.protocol.client import Client
from ...distributed.protocol.federation import FederationState, Reply, Request
from .._training.tally import HostNetwork, ReplyAccumulator
from .buffers import BufferChanges, has_nan
from .client import IdleClient, ModuleClient, ModuleClients
from .data import ArrayData, LoaderData


def run_task(request: Request, client: ModuleClient, memory: PyTree) -> Reply:
    """Run a request on a client, and return its reply, which need not be finite. This sets its `changed_buffers`."""
    key = fold_into_key(request.key, client.number)
    with client.loss.borrow_module(client.data.name), np.errstate(all="ignore"):
        reply = request.run(cast(Client, client), memory, key)
        client.changed_buffers = client.loss.buffers.read_changes(client.loss.module)
    return reply


class ModuleNetwork(HostNetwork):
    """The clients with these `data`. Only those who are asked read theirs."""

    def __init__(self, data: Sequence[ArrayData | LoaderData], problem: Sharded, state: FederationState, key: Array):
        super().__init__(problem, state, key)
        self.data = data

    def collect(self, request: Request, chosen: Array) -> tuple[PyTree, PyTree, Calls, PyTree]:
        """Run a request on the chosen clients in turn, and combine their replies.

        A reply that is not finite is ignored, and its client keeps its old memory. The module's buffers become the
        weighted mean of the buffers of the remaining clients.

        **Returns:**
        - the weighted sum of the clients' messages, or the stacked messages if `request.is_stacked`;
        - each client's loss, which is NaN without a reply;
        - the oracle calls;
        - the memories of all clients.
        """
        problem = cast(ModuleClients, self.problem)

        # A client's memory is the state that it keeps between rounds.
        memories = list(self.state.clients)
        accumulator = ReplyAccumulator(self, request, chosen)
        changed_buffers: dict[int, BufferChanges] = {}
        for client_index in accumulator.asked_clients:
            client = ModuleClient(problem, self.data[client_index], client_index, int(self.round))
            reply = run_task(request, client, memories[client_index])
            accumulator.calls += reply.calls
            is_usable = arrays.is_finite((reply.message, reply.value)) and not has_nan(client.changed_buffers)
            if is_usable:
                accumulator.add(client_index, reply.message, reply.value)
                memories[client_index] = reply.memory
                changed_buffers[client_index] = client.changed_buffers
            del reply  # A reply takes as much memory as the model.

        replying_clients = list(changed_buffers)
        problem.loss.buffers.average(list(changed_buffers.values()), problem.weights[replying_clients].tolist())

        # If nobody has replied, the total is zero. The request then runs on a dummy client, only to find the shapes.
        total = accumulator.total(make_template=lambda: run_task(request, IdleClient(problem), memories[0]).message)

        # A request's compression is linear, so it is applied once to the total instead of to each message.
        return request.compress_message(total), accumulator.client_losses, accumulator.calls, memories
