"""The server's side of the messages: sending them, checking the answers, and recording what each client has."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Mapping, Sequence

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ...core.arrays._arrays import count_bytes, is_finite
from ...core.objectives.model_state import Statistics, mean_statistics
from ...distributed.protocol.federation import FederationState
from .._modules.buffers import BufferChanges, has_nan
from .._modules.loss import ModuleLoss
from .._modules.party import ModuleParty
from ..clients import Clients
from .agreement import Agreement, NodeMessage, Party, make_zero_row
from .replies import as_number, as_text, has_valid_budgets
from .roster import NO_ANSWER, DeliverMessages, Roster


class Messenger:
    """Greets the nodes, numbers them as clients, and exchanges messages with them about the present `state` of the run.

    `checkpoint_header` has the clients of a run that is resumed, and is None for a new run.

    **Raises:** `RunError` if no node agrees.
    """

    def __init__(
        self,
        agreement: Agreement,
        nodes: Sequence[int],
        deliver_messages: DeliverMessages,
        log_line: Callable[[str], object],
        checkpoint_header: Mapping[str, PyTree] | None,
    ):
        self.agreement = agreement
        self.deliver_messages = deliver_messages
        self.log_line = log_line
        self.roster = Roster(
            agreement.settings_fingerprint,
            nodes,
            deliver_messages,
            log_line,
            checkpoint_header,
            suits_model=self._is_compatible_with_model,
        )
        self.sizes = [size for _position, size in self.roster.client_identities]

        # Every node is told the model's layers, and whether all nodes know their numbers of rows.
        self.node_info = {name: self.roster.data_description.get(name) for name in ("layers", "has_sizes")}
        self.party = self._make_party(self.roster.data_description)
        self.state = self.party.initial_state()

        self.run_id = secrets.token_hex(8)  # tells the nodes which run a message belongs to
        self.step_size: float | None = None  # from the nodes' trials
        self.initial_losses: list[float | None] = [None] * len(self.sizes)
        self.accepted_reply_counts = [0] * len(self.sizes)
        self.committed_reply_counts = [0] * len(self.sizes)  # after the last complete round; a failed one returns here
        self.caveats = list[str]()
        self.start_answers: dict[int, Mapping[str, object]] = {}  # of each client, at its latest start
        self.has_nonfinite_reply = False  # whether the present round has had one
        self.client_versions: dict[int, int] = {}  # the model's version that each started client is known to have
        self.updates: dict[int, PyTree] = {}  # updates[v] turns version v of the model into version v + 1.

    @property
    def nodes(self) -> list[int | None]:
        """The node of each client."""
        return self.roster.nodes

    def _make_party(self, data_description: Mapping[str, PyTree]) -> Party | ModuleParty:
        if isinstance(self.agreement.user_model, ModuleLoss):
            return ModuleParty(self.agreement, self.sizes, {"has_sizes": True, **data_description})
        return Party(self.agreement, make_zero_row(data_description["form"]), self.sizes)

    def _is_compatible_with_model(self, description: Mapping[str, PyTree]) -> bool:
        """Return whether a node's description of its data fits the loss and the model."""
        agreement = self.agreement

        # For a PyTorch module, check the layers that the node lists. It must list them exactly if the method needs
        # them, and they must match the shapes of the server's parameters.
        if isinstance(agreement.user_model, ModuleLoss):
            shapes = [parameter.shape for parameter in agreement.user_model.parameters.values()]
            layers = description["layers"] or ()
            if bool(layers) != bool(agreement.method.needs_layers):
                return False
            return all(_fits_parameters(layer, shapes) for layer in layers)

        # For a JAX model, trace the loss on one row of zeros in the shapes that the node has described as "form".
        try:
            zero_row = make_zero_row(description["form"])
            problem = Clients(agreement.loss, [zero_row])

            problem_on_arrays = problem.of_arrays(agreement.x, agreement.rebuild)
            jax.eval_shape(problem_on_arrays.value, agreement.x)
        except Exception:  # the user's loss may fail in any way on data of another form
            return False
        return True

    # ---- sending

    def send_to_clients(
        self, node_message: NodeMessage | Callable[[int], NodeMessage], chosen: Sequence[int] | None = None
    ) -> dict[int, NodeMessage]:
        """Send a message to the chosen clients, by default to all, and return their answers by client.

        `node_message` is either one message for all, or a function that builds the message for a client. A client that
        answers with an error is logged and left out of the result.
        """
        pending = range(len(self.nodes)) if chosen is None else chosen
        answers = {}
        for _ in range(2):  # A client that has lost its state gets a second attempt.
            # A client must be started before it can answer. Only started clients are in `client_versions`.
            unstarted = [client for client in pending if client not in self.client_versions]
            failed_starts = self._start_clients(unstarted)
            answers |= failed_starts

            started = [client for client in pending if client in self.client_versions]
            if isinstance(node_message, NodeMessage):
                messages = dict.fromkeys(started, node_message)
            else:
                messages = {client: node_message(client) for client in started}
            answers |= self._send(messages)

            pending = [client for client in started if answers[client].header.get("is_lost")]
            for client in pending:
                self.client_versions.pop(client, None)

        for client in sorted(answers):
            if "error" in answers[client].header:
                self.log_excluded_client(client, answers.pop(client).header["error"])
        return answers

    def _start_clients(self, chosen: Sequence[int], *, has_checkpoint: bool = False) -> dict[int, NodeMessage]:
        """Start the chosen clients by sending them the current model and the settings of the run.

        The server records which version of the model each client now has. Before the first round, the server also
        records each client's initial loss. With `has_checkpoint`, the nodes say if their data or loss have changed.

        Return the answers of the clients that failed to start, by client.
        """
        if not chosen:
            return {}

        message = self._make_start_message()
        message.header["has_checkpoint"] = has_checkpoint
        failures = {}
        for client, answer in self._send(dict.fromkeys(chosen, message)).items():
            if "error" in answer.header:
                failures[client] = answer
                continue
            self.client_versions[client] = self._version()
            self.start_answers[client] = answer.header
            if self.state.rounds == 0:
                self.initial_losses[client] = as_number(answer.header.get("loss"))
            if answer.header.get("has_lost_memory"):
                caveat = f"client {client} lost the state of its method, which may bias it: pass a `checkpoint`"
                self.caveats.append(caveat)
                self.log_line(caveat)
        return failures

    def _make_start_message(self) -> NodeMessage:
        """Build the message that starts a client. It has the model, all clients' numbers of rows, and `node_info`."""
        # Some methods send compact updates instead of models. Applying these may need a state, such as a momentum.
        update_log = self.party.method.update_log(self.state.server)  # None for all other methods
        update_state = None if update_log is None else update_log.replay_state
        return NodeMessage.pack(
            (self.state.x, update_state), kind="start", sizes=self.sizes, facts=self.node_info, version=self._version()
        )

    def _send(self, messages_by_client: dict[int, NodeMessage]) -> dict[int, NodeMessage]:
        """Send each client's message to the client's node, and return the answers by client.

        Each message is extended by the server's records of the client, and by the buffers of a PyTorch module. A client
        whose node is missing or silent gets the answer `NO_ANSWER`.
        """
        messages_by_node = {}
        for client, message in messages_by_client.items():
            node = self.nodes[client]
            if node is None:
                continue
            must_reorder_columns = node in self.roster.reordered_nodes
            header_fields = {
                "run": self.run_id,
                "number": client,
                "taken": self.accepted_reply_counts[client],
                "saved": self.committed_reply_counts[client],
                "step_size": self.step_size,
                "columns": self.roster.data_description["columns"] if must_reorder_columns else None,
            }
            addressed = message._replace(header=message.header | header_fields)
            messages_by_node[node] = addressed.with_buffers(self.changed_buffers)

        # A client without a node has the node None, which the key type admits for the lookup below.
        answers_by_node: Mapping[int | None, NodeMessage] = (
            {**self.deliver_messages(messages_by_node)} if messages_by_node else {}
        )
        return {client: answers_by_node.get(self.nodes[client], NO_ANSWER) for client in messages_by_client}

    @property
    def changed_buffers(self) -> BufferChanges:
        """The buffers of a PyTorch module that training has changed."""
        return self.agreement.user_model.buffers.values if isinstance(self.agreement.user_model, ModuleLoss) else {}

    # ---- reading answers

    def log_excluded_client(self, client: int, reason: str) -> None:
        """Name a client whose answer does not count."""
        self.log_line(f"client {client} (node {self.nodes[client]}) is left out: {as_text(reason)}")

    def unpack_client_arrays(self, client: int, node_message: NodeMessage, template: PyTree) -> PyTree | None:
        """Unpack a client's arrays. If they cannot be used, name the reason and return None."""
        try:
            content = node_message.unpack(template)
        except ValueError:
            self.log_excluded_client(client, "its arrays have other shapes")
            return None
        if not is_finite(content):
            self.log_excluded_client(client, "its reply is not finite")
            self.has_nonfinite_reply = True
            return None
        return content

    def read_reply(
        self, client: int, node_message: NodeMessage, template: PyTree
    ) -> tuple[PyTree, BufferChanges] | None:
        """Unpack a client's message into its reply and its changes to the buffers of a PyTorch module.

        `template` gives the shapes of the reply. If the message is unusable, log the reason and return None.
        """
        buffer_changes: BufferChanges = {}
        if isinstance(self.agreement.user_model, ModuleLoss):
            try:
                node_message, buffer_changes = node_message.split_buffers(self.agreement.user_model.buffers)
            except ValueError:
                self.log_excluded_client(client, "its buffers have other shapes")
                return None
        reply = self.unpack_client_arrays(client, node_message, template)
        if reply is None:
            return None

        # A reply of Ferret says how many random directions each block of the model got. Each of these budgets must be
        # at least 1, and their sum must not exceed the number of coefficients in the reply.
        if has_nan(buffer_changes) or not has_valid_budgets(reply):
            self.log_excluded_client(client, "its reply is malformed")
            return None
        return reply, buffer_changes

    def _collect_statistics(self) -> Statistics | None:
        """Ask the clients for the running statistics of the current model, and return their weighted mean.

        The initial statistics are returned instead if the statistics must stay local, or if no client sends any. The
        result is None for a model without running statistics.
        """
        initial = self.agreement.user_model.statistics
        weights = self.party.problem.weights
        if initial is None or self.agreement.statistics == "local":
            return initial

        message = NodeMessage.pack(self.state.x, kind="statistics")
        clients_with_weight = np.flatnonzero(weights).tolist()
        statistics_by_client = {}
        for client, answer in self.send_to_clients(message, clients_with_weight).items():
            statistics = self.unpack_client_arrays(client, answer, template=initial)
            if statistics is not None:
                statistics_by_client[client] = statistics
        if not statistics_by_client:
            self.caveats.append("no node has sent running statistics: the model has those of the start")
            return initial

        stacked = [jnp.stack(arrays) for arrays in zip(*statistics_by_client.values(), strict=True)]
        return mean_statistics(stacked, weights[list(statistics_by_client)])

    # ---- the versions of the model

    def _commit_round(self, new_state: FederationState) -> None:
        """Make the result of a finished round the current state.

        Some methods send compact updates instead of the model. The server then stores the round's update under the
        version of the model to which it applies. A version is the number of updates so far.
        """
        old_version = self._version()
        latest = self.party.method.update_log(new_state.server)  # the last update and the new version, or None
        if latest is not None and int(latest.version) > old_version:
            self.updates[old_version] = latest.update
            self._drop_useless_updates(new_state.x, latest.update, new_version=old_version + 1)
        self.state = new_state
        self.committed_reply_counts = list(self.accepted_reply_counts)

    def _drop_useless_updates(self, model: PyTree, update: PyTree, new_version: int) -> None:
        """Delete the stored updates that no client will be sent. All updates have the size of the given `update`."""
        # A list of updates is only worth sending if it has strictly fewer bytes than the model.
        max_bytes = count_bytes(model) - 1
        max_updates = max_bytes // count_bytes(update)
        oldest_worth_sending = new_version - max_updates

        oldest_client_version = min(self.client_versions.values(), default=0)
        oldest_needed = max(oldest_client_version, oldest_worth_sending)
        self.updates = {version: stored for version, stored in self.updates.items() if version >= oldest_needed}

    def _version(self) -> int:
        """Return the number of compact updates so far, or 0 for a method without them."""
        log = self.party.method.update_log(self.state.server)
        return 0 if log is None else int(log.version)


def _fits_parameters(layer: Mapping[str, PyTree], shapes: Sequence[Sequence[int]]) -> bool:
    """Whether a layer, as a node describes it, refers to parameters with these shapes and to axes that they have."""
    numbers = range(len(shapes))
    if layer["weights"] not in numbers or not (layer["bias"] is None or layer["bias"] in numbers):
        return False
    axes = layer["axes"]
    return len(set(axes)) == len(axes) and set(axes) <= set(range(len(shapes[layer["weights"]])))
