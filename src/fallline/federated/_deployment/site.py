"""What a node computes on its data, for a model of JAX. `_modules/party.py` has the same for PyTorch."""

from __future__ import annotations

import functools
from collections.abc import Mapping, Sequence
from typing import cast

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import inputs
from ...core.checkpoints.stream_identity import summarize_rows
from ...core.errors import call_or_raise_input_error
from ...core.models.tensors import without_tensors
from ...core.objectives._narrowed_integers import check_integers
from ...distributed.protocol.client import Client
from ...distributed.protocol.federation import Request, make_client
from ...distributed.protocol.uplink import rule_memory
from .._training.constant_fit import MAX_FITTED_ROWS, list_input_indices
from .._training.user_model import UserModel
from ..clients import (
    Clients,
    convert_client_data,
    count_examples,
    held_out_indices,
    split_held_out_rows,
    take_rows,
)
from .agreement import Agreement, NodeMessage, Party, describe_data_layout

MIN_REPORTED_ROWS = 10  # A constant's loss on fewer rows would nearly give away their targets.


class Site:
    """A node's data, of which `size` rows are for training. `join` must come before all methods but `describe_data`."""

    has_loader = False

    def __init__(self, agreement: Agreement, data: PyTree):
        self._agreement = agreement
        self.is_tested = agreement.held_out > 0
        unrounded = inputs.as_unrounded_arrays(without_tensors(data))
        user_model = cast(UserModel, agreement.user_model)
        with jax.enable_x64(user_model.is_torch or jax.config.read("jax_enable_x64")):
            (converted,) = convert_client_data([unrounded], "load")
        self._rounded_data = inputs.round_to_run_precision(converted)  # A stored run recognizes its data by these.
        inputs.check_finite("load", self._rounded_data)
        self._data = user_model.split_wide_numbers(converted, agreement.batch_size)

        # The converted types would tell the server whether some integer exceeds 32 bits.
        self._layout = describe_data_layout(jax.tree.map(np.asarray, unrounded))
        training_indices, _ = held_out_indices(count_examples(self._data), agreement.held_out, 0)
        self.size = len(training_indices)

    def describe_data(self) -> dict[str, object]:
        """Return what the server must know of the data. Raise `InputError` if they do not fit the loss."""
        problem = Clients(self._agreement.loss, [self._data]).of_arrays(self._agreement.x, self._agreement.rebuild)
        call_or_raise_input_error("loss", problem.label, lambda: jax.eval_shape(problem.value, self._agreement.x))
        check_integers(problem, self._agreement.x, is_private=self._agreement.method.is_private, argument="loss")
        if isinstance(self._agreement.user_model, UserModel):
            self._agreement.user_model.check_buffers(self._data, is_private=self._agreement.method.is_private)
        return {"size": self.size, "form": self._layout}

    def summarize_data(self) -> np.ndarray:
        """Summarize all rows of the node, in any order."""
        return summarize_rows([self._rounded_data])

    def probe_loss(self) -> tuple[np.ndarray, float]:
        """Return a summary of some rows, and the initial model's loss on them."""
        loss = self.compute_test_loss(self._agreement.x, self._agreement.user_model.statistics)
        training, testing = split_held_out_rows(self._rounded_data, self._agreement.held_out, int(self._number))
        return summarize_rows([testing if self._agreement.held_out else training]), np.nan if loss is None else loss

    def join(self, number: int, sizes: Sequence[int], node_info: Mapping[str, PyTree]) -> Party:
        """Become the client with this number."""
        training, testing = split_held_out_rows(self._data, self._agreement.held_out, number)
        self._number = cast(Array, np.int32(number))  # so that it is traced, and all nodes share their programs
        self._training_rows = training
        self._test_rows = testing if self._agreement.held_out else training
        self._party = Party(self._agreement, training, sizes)
        return self._party

    def initial_memory(self, model: PyTree) -> NodeMessage:
        """Return the node's initial memory."""
        party = self._party
        return NodeMessage.pack(
            eqx.filter_jit(party.method.init_memory_of_client)(party.problem, model, self._number, party.key)
        )

    def reply(
        self, request: Request, header: Mapping[str, PyTree], memory: NodeMessage
    ) -> tuple[NodeMessage, NodeMessage]:
        """Run a request. Return the message for the server, with loss and calls, and the node's new memory."""
        _, reply_shapes = self._party.requests(header["part"])[header["request"]]
        reply, new_memory = _reply(request, *self._client_and_memory(header["round"], memory))
        reply = jax.tree.map(lambda a, shape: np.asarray(a, shape.dtype), reply, reply_shapes)
        return NodeMessage.pack(reply), NodeMessage.pack(new_memory)

    def personal_model(self, round_: int, memory: NodeMessage, model: PyTree, server: PyTree) -> PyTree:
        """Return the node's personal model, or None if it uses the common one."""
        client, stored_memory = self._client_and_memory(round_, memory)
        return eqx.filter_jit(self._party.method.personal_model)(client, rule_memory(stored_memory), model, server)

    def estimate_statistics(self, model: PyTree) -> PyTree:
        """Estimate the running statistics of a model on the node's rows."""
        problem = self._party.problem
        return eqx.filter_jit(problem.local_statistics)(model, make_client(problem, self._number, jnp.int32(0)).data)

    def compute_test_loss(self, model: PyTree, statistics: PyTree) -> float | None:
        """Compute the held-out loss, or the training loss if the run holds nothing out. Without rows, return None."""
        if not count_examples(self._test_rows):
            return None
        return self.compute_batch_loss(model, self._test_rows, statistics)

    def sample_batches(self, *, is_held_out: bool, single_rows: int = 0) -> list[PyTree]:
        """Return one batch of held-out or training rows, or up to so many `single_rows`."""
        rows = self._test_rows if is_held_out else self._training_rows
        indices = np.random.default_rng(0).permutation(count_examples(rows))
        count = single_rows or MAX_FITTED_ROWS
        if indices.size >= count + MIN_REPORTED_ROWS:  # The loss of all rows would expose a few that are left out.
            indices = indices[:count]
        if not indices.size:
            return []
        return [take_rows(rows, part) for part in np.split(indices, indices.size if single_rows else 1)]

    def list_columns(self) -> list[np.ndarray]:
        """Return the arrays of the training rows."""
        return jax.tree.leaves(self._training_rows)

    def replace_inputs(self, batch: PyTree) -> list[PyTree]:
        """For each array that may hold the inputs, return the batch with ones in its place."""
        leaves, structure = jax.tree.flatten(batch)
        return [
            jax.tree.unflatten(structure, [*leaves[:i], np.ones_like(leaves[i]), *leaves[i + 1 :]])
            for i in self._input_indices
        ]

    @functools.cached_property
    def _input_indices(self) -> list[int]:
        return list_input_indices([np.asarray(column[:MAX_FITTED_ROWS]) for column in self.list_columns()])

    def compute_batch_loss(self, model: PyTree, batch: PyTree, statistics: PyTree) -> float:
        """Compute the mean loss of a batch, with these running statistics."""
        return float(eqx.filter_jit(self._party.problem.in_mode(statistics=statistics).mean_loss)(model, batch))

    def differentiate(self, model: PyTree, batch: PyTree) -> tuple[float, PyTree]:
        """Compute the mean loss of a batch and its gradient, with the initial running statistics."""
        problem = self._party.problem.in_mode(statistics=self._agreement.user_model.statistics)
        value, gradient = _differentiate(cast(Clients, problem), model, batch)
        return float(value), gradient

    def _client_and_memory(self, round_: int, memory: NodeMessage) -> tuple[Client, PyTree]:
        """Return the node as a `Client` in this round, and its memory as a pytree."""
        like = jax.eval_shape(lambda table: take_rows(table, 0), self._party.state_template.clients)
        return make_client(self._party.problem, self._number, jnp.int32(round_)), memory.unpack(like)


@eqx.filter_jit
def _differentiate(problem: Clients, model: PyTree, batch: PyTree) -> tuple[Array, PyTree]:
    return jax.value_and_grad(problem.mean_loss)(model, batch)


@eqx.filter_jit
def _reply(request: Request, client: Client, memory: PyTree) -> tuple[PyTree, PyTree]:
    reply, _ = request.reply(client, memory)
    return (request.compress_message(reply.message), reply.value, reply.calls), reply.memory
