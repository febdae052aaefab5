"""The replies to one request, gathered on the host as they come."""

from __future__ import annotations

from collections.abc import Callable

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import _arrays as arrays
from ...core.models.tensors import import_torch, is_tensor
from ...core.results.calls import Calls
from ...distributed.protocol.federation import Network, Request
from ...parts._number_types import Scalar


class HostNetwork(Network):
    """A network whose `collect` uses a `ReplyAccumulator`."""

    def divide_by_weight(self, total: PyTree, total_weight: Array) -> PyTree:
        return jax.tree.map(lambda a: a.div_(float(total_weight)) if is_tensor(a) else a / total_weight, total)


class ReplyAccumulator:
    """Collects replies into what `Network.collect` returns. `asked_clients` are the chosen ones with a weight."""

    def __init__(self, network: Network, request: Request, chosen: Array):
        self._weights = np.asarray(network.problem.weights)
        self._chosen = chosen.tolist()
        self._is_stacked = request.is_stacked
        self._messages: dict[int, PyTree] = {}
        self._sum = None
        self.asked_clients = [i for i in self._chosen if self._weights[i] > 0]
        self.client_losses = np.full(network.num_clients, np.nan, arrays.real_dtype(network.state.x))
        self.calls = Calls()

    def add(self, client: int, message: PyTree, value: Scalar) -> None:
        """Record a client's finite reply: keep its message if they are stacked, else add it to the weighted sum."""
        weight = float(self._weights[client])
        self.client_losses[client] = value
        if self._is_stacked:
            self._messages[client] = message
        elif self._sum is None:
            self._sum = jax.tree.map(lambda a: weight * a, message)
        else:
            self._sum = jax.tree.map(lambda total, a: _add_scaled(total, weight, a), self._sum, message)

    def total(self, make_template: Callable[[], PyTree]) -> PyTree:
        """Return the weighted sum of the messages, or all of them stacked, with zeros for missing ones.

        `make_template()` returns a message of the right shapes. It is called only if nobody has replied.
        """
        if not self._is_stacked:
            return _zeros(make_template()) if np.isnan(self.client_losses).all() else self._sum
        template = next(iter(self._messages.values())) if self._messages else make_template()
        zeros = _zeros(template)
        messages = [self._messages.get(client, zeros) for client in self._chosen]
        return jax.tree.map(lambda *leaves: (import_torch() if is_tensor(leaves[0]) else np).stack(leaves), *messages)


def _add_scaled(total: PyTree, weight: float, array: PyTree) -> PyTree:
    """Return total + weight · array. A tensor is updated in place, since it may be as large as the model."""
    return total.add_(array, alpha=weight) if is_tensor(array) else total + weight * array


def _zeros(template: PyTree) -> PyTree:
    return jax.tree.map(lambda a: a.new_zeros(a.shape) if is_tensor(a) else np.zeros(a.shape, a.dtype), template)
