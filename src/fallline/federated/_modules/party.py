"""The server and the nodes of a real federation, for a module: the counterparts of `Party` and `Site`."""

from __future__ import annotations

import functools
import math
from collections.abc import Iterable, Mapping, Sequence
from typing import cast

import jax
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import _arrays as arrays
from ...core.arrays import inputs
from ...core.arrays._keys import numpy_seed_from_key
from ...core.checkpoints.array_file import map_by_path
from ...core.checkpoints.fields import export_fields
from ...core.checkpoints.stream_identity import summarize_rows
from ...core.errors import InputError
from ...core.models.tensors import import_torch, map_arrays
from ...core.results.calls import Calls
from ...core.tracing.layer_inputs import Layer
from ...distributed.cluster.sharded import Sharded
from ...distributed.protocol.client import Client
from ...distributed.protocol.federation import Federation, FederationState, Reply, Request
from ...distributed.protocol.uplink import rule_memory
from .._deployment.agreement import Agreement, NodeMessage, describe_data_layout
from .._training.constant_fit import MAX_FITTED_ROWS
from .._training.streams import is_loader
from .._training.tally import HostNetwork, ReplyAccumulator
from ..clients import convert_client_data, held_out_indices, normalize_client_weights, split_held_out_rows
from . import methods
from .client import IdleClient, ModuleClient, ModuleClients
from .constant import MAX_FITTED_BATCHES, list_columns, list_input_paths
from .data import MAX_SAMPLE_BATCHES, ArrayData, LoaderData, as_pytree
from .loss import ModuleLoss, Weights, count_rows
from .network import run_task
from .probe import probe_loss
from .step_trial import choose_step_size

_DATA_NAME = "load"  # Error messages refer to a node's data by the name of the user's function that returns them.


class _RequestFound(Exception):
    """Ends the rehearsal of a round at the request that a node looks for."""


class ModuleParty:
    """See `Party`. Tensors cannot be traced, so the forms of messages come from a client without data.

    `facts` has what the nodes have told the server: the `layers`, whether each `has_sizes`, and a `step_size`. Only
    a node's `own_size` sets its work; the `sizes` that the others state are weights.
    """

    def __init__(
        self, agreement: Agreement, sizes: Sequence[int], node_info: Mapping[str, PyTree], local_size: int = 1
    ):
        """Prepare the agreed method for the server or for one node, and build its state before the first round.

        **Arguments:**
        - `sizes`: each client's number of rows.
        - `node_info`: what the nodes have told the server. "layers" lists the model's layers, if the method needs them.
          "has_sizes" says whether all nodes know their sizes. "step_size" is the result of the nodes' trials, if any.
        - `local_size`: the number of rows of this node. The server has no rows, and keeps the default.
        """
        layer_descriptions = node_info["layers"] or ()
        layers = [Layer(layer["weights"], tuple(layer["axes"]), layer["bias"]) for layer in layer_descriptions]
        sizes_for_weights = np.array(sizes) if node_info["has_sizes"] else np.ones(len(sizes))
        weights = normalize_client_weights(agreement.weights, sizes_for_weights)

        loss = cast(ModuleLoss, agreement.user_model)
        self.clients = ModuleClients(loss, local_size, weights, agreement.batch_size, layers)
        self.problem = cast(Sharded, self.clients)  # the same object, with the type that the methods expect

        self.key = agreement.key_for_step(step=0)  # the random key for the initialization
        self.method = methods.prepare_method(agreement.method, self.clients, agreement.rounds)
        trial_step_size = node_info.get("step_size")

        if trial_step_size and self.method.tunable:
            self.method = cast(Federation, self.method.with_step_size(trial_step_size))

        # These templates give the shapes and dtypes that are needed to decode messages. The state leaves out the
        # clients' memories, and the memory of client 0 stands for that of any client.
        self.state_template = methods.init_federation_state(self.method, self.clients, self.key, memories=None)
        self.memory_template = methods.init_client_memory(
            self.method, self.clients, agreement.x, number=0, key=self.key
        )

        # Some methods send compact updates instead of the model. `update_log` only reads the latest update from the
        # server's memory. It returns None for all other methods.
        self.update_log_template: PyTree = self.method.update_log(self.state_template.server)
        self._replies: dict[tuple[str, int], PyTree] = {}  # a cache of reply templates, by phase and request number

    def initial_state(self) -> FederationState:
        return self.state_template

    def restore_state(self, stored: Mapping[str, np.ndarray], template: FederationState) -> FederationState:
        state = map_by_path(lambda path, _: stored[path], template)
        return arrays.cast_like(state, template)

    def find_request(self, part: str, number: int) -> Request:
        """Find the request with this `number` in the method's phase `part`, which is `"round"` or `"finish"`.

        A request contains a function, so the server sends only the request's number. To recover the request, the node
        runs the server's code without any clients. An exception stops that code when the number is reached.

        Return the request. Its message has the right shapes, but not the server's values.
        """
        collect_no_replies = functools.partial(self._collect_no_replies, part)

        class Rehearsal(HostNetwork):
            """A stand-in for the connection to the clients, which gives no replies to the earlier requests."""

            def collect(self, request: Request, chosen: Array) -> tuple[PyTree, PyTree, Calls, PyTree]:
                # The base class increments `num_requests` after each call of `collect`.
                if self.num_requests == number:
                    raise _RequestFound(request)
                return collect_no_replies(self, request, chosen)

        try:
            self.method.run_phase(part, self.problem, self.state_template, self.key, Rehearsal)
        except _RequestFound as found:
            (found_request,) = found.args
            return found_request
        raise InputError("request", got=number, expected=f"one that {self.method.name} makes")

    def _collect_no_replies(
        self, phase: str, network: HostNetwork, request: Request, chosen: Array
    ) -> tuple[PyTree, PyTree, Calls, PyTree]:
        """Return what `network.collect` gives if none of the chosen clients replies to the request.

        That is a message of zeros, a loss of NaN for each client, no oracle calls, and no memories.
        """
        _, reply_template = self.describe_exchange(phase, network.num_requests, request)
        message_template, _loss, _calls = reply_template
        no_replies = ReplyAccumulator(network, request, chosen)
        zero_message = no_replies.total(make_template=lambda: message_template)
        return zero_message, no_replies.client_losses, Calls(), None

    def describe_exchange(self, part: str, number: int, request: Request) -> tuple[PyTree, PyTree]:
        """Return a request's message, and a template of the replies, which a client without data supplies."""
        if (part, number) not in self._replies:
            reply = run_task(request, IdleClient(self.clients), self.memory_template)
            template = _to_wire_form(request, reply)
            self._replies[part, number] = arrays.zeros_like(template) if arrays.has_tensors(template) else template
        return request.message, self._replies[part, number]


def _to_wire_form(request: Request, reply: Reply) -> PyTree:
    """Return what travels of a reply: its message, its loss and its oracle calls, in fixed dtypes."""
    return request.compress_message(reply.message), np.float64(reply.value), jax.tree.map(np.int32, reply.calls)


class ModuleSite:
    """See `Site`. The position of a loader is kept with the memory."""

    def __init__(self, agreement: Agreement, data: PyTree):
        """Open the node's loader or convert its arrays, and set `size` to its number of rows for training.

        A loader without a length counts as one row. A pair of loaders is one for training and one for testing.
        """
        self._agreement = agreement
        self._loss = cast(ModuleLoss, agreement.user_model)
        self._first_tables: list[PyTree] = []  # Loaders keep the order of the columns of their first data frame.
        self._test_data: ArrayData | LoaderData | None = None
        if isinstance(data, list | tuple) and len(data) == 2 and all(map(is_loader, data)):
            data, test_loader = data
            self._test_data = LoaderData(test_loader, _DATA_NAME, seed=0, tracks=False, tables=self._first_tables)
        self.has_loader = is_loader(data)
        self.is_tested = self._test_data is not None if self.has_loader else agreement.held_out > 0
        if self.has_loader:
            self._source = data
            self._data = self._open_loader(data, seed=0)
            self.size = self._data.size if self._data.batches_per_pass else 1
        else:
            with jax.enable_x64(True):  # the module's precision decides, not JAX's
                (rows,) = convert_client_data([as_pytree(data)], _DATA_NAME)
            inputs.check_finite(_DATA_NAME, rows)
            self._source = [rows]
            self._data = ArrayData(rows, agreement.batch_size, _DATA_NAME)

            # The client's number, which the server assigns later, decides which rows are held out. But it does not
            # affect how many are held out, so any number will do here.
            training_indices, _ = held_out_indices(self._data.size, agreement.held_out, number=0)
            self.size = len(training_indices)
        methods.check_data(agreement.method, self._data)

    def _open_loader(self, loader: Iterable[PyTree], seed: int) -> LoaderData:
        """Wrap the training loader so that it tracks its position, from which a later message can continue."""
        return LoaderData(loader, _DATA_NAME, seed, tracks=True, tables=self._first_tables)

    def describe_data(self) -> dict[str, object]:
        """Return what the server must know of the data. Raise `InputError` if they do not fit the loss."""
        with self._loss.borrow_module():  # to see that the data fit the loss
            self._loss.mean_value(self._loss.x, self._data.sample(1), "records")
        layers = methods.find_needed_layers(self._agreement.method, self._loss, self._data)
        return {
            "size": self.size,
            "has_size": self._data.batches_per_pass > 0,
            "form": describe_data_layout(()),  # the server traces nothing
            "layers": [export_fields(layer) | {"axes": list(layer.axes)} for layer in layers],
        }

    def summarize_data(self) -> np.ndarray:
        """Summarize the rows that the node holds in memory, or else its first batch."""
        summary = summarize_rows(self._source)
        return summary if summary.size else summarize_rows(self._data.sample(1))

    def probe_loss(self) -> tuple[np.ndarray, float]:
        self._loss.buffers.values = {}  # those of the initial module; each message brings the present ones
        return probe_loss(self._loss, self._data.sample(1)[0])

    def join(self, number: int, sizes: Sequence[int], node_info: Mapping[str, PyTree]) -> ModuleParty:
        """Set up this node as the client whose index among all clients is `number`.

        A data loader gets this client's seed, and continues from its stored position. Arrays are split into training
        rows and test rows.

        **Arguments:**
        - `sizes`: the numbers of rows of all clients.
        - `node_info`: the settings that the server has sent, and the stored "position" of the loader.

        Return a `ModuleParty`, which holds the prepared method and the problem.
        """
        self._number = number
        self._party = ModuleParty(self._agreement, sizes, node_info, local_size=self.size)

        if isinstance(self._data, LoaderData):
            seed = numpy_seed_from_key(self._party.key) + number
            self._data = self._open_loader(self._data.loader, seed)

            # Without a stored position, the newly opened loader stays at its beginning.
            self._data.position = node_info.get("position") or self._data.position
        elif self._agreement.held_out:
            training, testing = split_held_out_rows(self._data.rows, self._agreement.held_out, number)
            self._data = ArrayData(training, self._agreement.batch_size, _DATA_NAME)
            self._test_data = ArrayData(testing, self._agreement.batch_size, _DATA_NAME)
        return self._party

    def choose_step_size(self) -> float:
        """Choose a step size by short trials on the node's data."""
        step_size, _ = choose_step_size(self._loss, methods.get_base_method(self._party.method), [self._data])
        return step_size

    def initial_memory(self, model: Weights) -> NodeMessage:
        party = self._party
        return self._pack_memory(
            methods.init_client_memory(party.method, party.clients, model, self._number, party.key)
        )

    def reply(
        self, request: Request, header: Mapping[str, PyTree], memory: NodeMessage
    ) -> tuple[NodeMessage, NodeMessage]:
        client = self._make_client(header["round"])
        reply = run_task(request, client, memory.unpack(self._party.memory_template))
        return NodeMessage.pack(_to_wire_form(request, reply)).with_buffers(client.changed_buffers), self._pack_memory(
            reply.memory
        )

    def personal_model(self, round_: int, memory: NodeMessage, model: Weights, server: PyTree) -> Weights | None:
        client = cast(Client, self._make_client(round_))
        own_memory = rule_memory(memory.unpack(self._party.memory_template))
        with self._loss.borrow_module():
            return self._party.method.personal_model(client, own_memory, model, server)

    def estimate_statistics(self, model: Weights) -> PyTree:
        with self._loss.borrow_module():
            return self._loss.estimate_statistics(model, self._data.sample(MAX_SAMPLE_BATCHES))

    def compute_test_loss(self, model: Weights, statistics: PyTree) -> float | None:
        """Compute the held-out loss, or else the training loss, on a sample if a pass is costly. NaN gives None."""
        if self._test_data is None and (self.has_loader or self._loss.is_large):
            batches = self._data.sample(methods.get_base_method(self._party.method).local_steps)
        else:
            batches = (self._test_data or self._data).read_all()
        with self._loss.borrow_module():
            value = self._loss.mean_value(model, batches, "testing", statistics)
        return None if math.isnan(value) else value

    def sample_batches(self, *, is_held_out: bool, single_rows: int = 0) -> list[PyTree]:
        """Return batches of held-out or training rows, or up to so many `single_rows` unless the data are a loader."""
        data = (self._test_data if is_held_out else None) or self._data
        if single_rows and isinstance(data, ArrayData):
            batches = ArrayData(data.rows, 1, _DATA_NAME).sample(single_rows)
        else:
            batch_rows = count_rows(self._data.sample(1)[0])
            batches = data.sample(min(math.ceil(MAX_FITTED_ROWS / batch_rows), MAX_FITTED_BATCHES))
        return [self._loss.to_device(batch) for batch in batches]

    def list_columns(self) -> list[np.ndarray]:
        """Return the arrays of some training rows."""
        return list_columns(self._loss.to_device(self._data.sample(1)[0]))

    def replace_inputs(self, batch: PyTree) -> list[PyTree]:
        """For each array that may hold the inputs, return the batch with ones in its place."""

        def replace(input_path: str, path: str, array: PyTree) -> PyTree:
            return import_torch().ones_like(array) if path == input_path else array

        return [map_arrays(functools.partial(replace, path), batch) for path in self._input_paths]

    @functools.cached_property
    def _input_paths(self) -> list[str]:
        return list_input_paths(self._loss.to_device(self._data.sample(1)[0]))

    def compute_batch_loss(self, model: Weights, batch: PyTree, statistics: PyTree) -> float:
        with self._loss.borrow_module():
            return self._loss.mean_value(model, [batch], "testing", statistics)

    def differentiate(self, model: Weights, batch: PyTree) -> tuple[float, Weights]:
        with self._loss.borrow_module():
            value, gradient = self._loss.gradient(model, batch, "testing", 0)
        return float(value), gradient

    def _make_client(self, round_: int) -> ModuleClient:
        return ModuleClient(self._party.clients, self._data, self._number, round_)

    def _pack_memory(self, memory: PyTree) -> NodeMessage:
        """Pack the method's memory into a message, with the position of the loader if there is one."""
        return NodeMessage.pack(memory, position=self._data.position if isinstance(self._data, LoaderData) else None)
