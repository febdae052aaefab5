"""A node of a real federation: it answers one message at a time."""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays._columns import column_names, reorder_columns
from ...core.checkpoints.stream_identity import has_other_loss, has_other_rows
from ...core.errors import InputError
from ...core.objectives.host_calls import reraising_callback_errors
from .._modules.loss import ModuleLoss
from .._modules.party import ModuleSite
from ..clients import list_column_names
from .agreement import Agreement, NodeMessage
from .baseline import NodeBaseline, may_compare
from .site import Site

__all__ = ["handle_message"]

_LOST_STATE_REPLY = NodeMessage({"error": "it has lost its state", "is_lost": True})
_MEMORY_PREFIX = "memory "  # of the name under which a node keeps its memory after some number of replies


def _check_row_count(row_count: int, client_number: int, client_sizes: list[int]) -> None:
    """Raise `InputError` unless the node has as many training rows as the server has listed for this client.

    The error names `load`, the user's function that returns the node's data anew for each message.
    """
    if not 0 <= client_number < len(client_sizes) or client_sizes[client_number] != row_count:
        expected = f"as many as the server counts for client {client_number} among {client_sizes}, at every call"
        raise InputError("load", got=f"{row_count} rows for training", expected=expected)


@reraising_callback_errors()
def handle_message(
    agreement: Agreement,
    data: PyTree,
    node_message: NodeMessage,
    storage: dict[str, NodeMessage],
    use_model: Callable[[PyTree], object],
) -> NodeMessage:
    """Answer one message from the server.

    A message has a JSON header and arrays. The header's "kind" is "hello", or the name of the method of `_Node` that
    handles the message. If the node has lost its state for the run, the answer is an error that says so.

    **Arguments:**
    - `agreement`: the method, the model and the settings that the server and all nodes share.
    - `storage`: everything that the node keeps between messages. It is updated in place.
    - `use_model`: the user's function that receives the final model.

    **Raises:** `InputError` for data that are not finite, do not fit the loss, or have another number of rows than the
    server says. With differential privacy, it is also raised for a request that is repeated or older than the last
    answered one.
    """
    header = node_message.header

    # The server and several nodes may share a process. So each gets a copy with its own buffers of a PyTorch module.
    agreement = agreement.for_one_party()

    # A message for a PyTorch module ends with the module's buffers.
    user_model = agreement.user_model
    if isinstance(user_model, ModuleLoss):
        node_message, buffer_values = node_message.split_buffers(user_model.buffers)
        user_model.buffers.values = buffer_values

    # The server lists the columns if this node's data have them in another order.
    if header.get("columns"):
        data = _reorder_columns(data, header["columns"])

    site = ModuleSite(agreement, data) if isinstance(user_model, ModuleLoss) else Site(agreement, data)

    kind = header["kind"]
    if kind == "hello":
        return _answer_greeting(agreement, site, data)
    if kind == "start":
        _join_run(header, storage)
    elif not _has_state_for_run(header, storage):
        return NodeMessage(dict(_LOST_STATE_REPLY.header))

    node = _Node(agreement, site, storage, use_model, header)
    handle = getattr(node, kind)
    return handle(node_message)


def _answer_greeting(agreement: Agreement, site: Site | ModuleSite, data: PyTree) -> NodeMessage:
    """Describe the node's settings and data, so that the server can decide whether the node fits the run."""
    table_widths = [len(column_names(table)) for table in jax.tree.leaves(data) if column_names(table)]
    header = {
        **agreement.settings_fingerprint,
        **site.describe_data(),
        "columns": list_column_names(data),
        "widths": table_widths,
    }
    return NodeMessage(header)


def _memory_name(replies: int) -> str:
    return f"{_MEMORY_PREFIX}{replies}"


def _join_run(header: dict[str, Any], storage: dict[str, NodeMessage]) -> None:
    """Store the node's role from a message `start`. What it has kept from another run or role is forgotten."""
    role = {name: header.get(name) for name in ("run", "number", "sizes")}
    if "roster" not in storage or storage["roster"].header != role:
        storage.clear()
    storage["roster"] = NodeMessage(role)
    storage["facts"] = NodeMessage(header.get("facts", {}))


def _has_state_for_run(header: dict[str, Any], storage: dict[str, NodeMessage]) -> bool:
    """Whether the node has the memory that a message refers to, and from the same run."""
    return _memory_name(header["taken"]) in storage and storage["roster"].header["run"] == header.get("run")


def _reorder_columns(data: PyTree, names: list[str]) -> PyTree:
    """Put the columns of the data's tables into the server's order. `names` has those of all tables in turn."""
    remaining_names = iter(names)

    def reorder_table(table: PyTree) -> PyTree:
        labels = {str(label): label for label in column_names(table)}  # JSON has turned them into strings
        ordered_names = itertools.islice(remaining_names, len(labels))
        return reorder_columns("load", table, tuple(labels.get(name, name) for name in ordered_names))

    return jax.tree.map(reorder_table, data)


class _Node:
    """What a node does for each kind of message.

    It keeps its memory after each reply that the server may go back to. The server says how many replies it has
    `taken`, and how many it had `saved` before this round: so a reply that came too late is forgotten here too.
    """

    def __init__(
        self,
        agreement: Agreement,
        site: Site | ModuleSite,
        storage: dict[str, NodeMessage],
        use_model: Callable[[PyTree], object],
        header: dict[str, Any],
    ):
        """Restore the node's role in the run from its storage, in order to handle one message.

        `agreement` has the settings that the server and all nodes share. `use_model` receives the final model.

        **Arguments:**
        - `site`: the object that holds the node's data, and computes on them.
        - `storage`: everything that the node keeps between messages.
        - `header`: the JSON header of the current message.
        """
        self.agreement = agreement
        self.site = site
        self.storage = storage
        self.use_model = use_model

        # The node stores its memory after each reply. It continues from the last reply that the server has accepted.
        accepted_reply_count = header["taken"]
        self.memory_name = _memory_name(accepted_reply_count)

        # At the start of the run, the node has stored its client number as "roster" and the settings as "facts".
        role = storage["roster"].header
        client_number, client_sizes = role["number"], role["sizes"]
        _check_row_count(site.size, client_number, client_sizes)

        server_settings = storage["facts"].header

        # The header of a stored memory says how far the node's data loader had been read.
        loader_position = storage[self.memory_name].header if self.memory_name in storage else {}
        node_info = server_settings | loader_position | {"step_size": header.get("step_size")}
        self.party = site.join(client_number, client_sizes, node_info)  # It holds the prepared method and the problem.

    def start(self, node_message: NodeMessage) -> NodeMessage:
        """Receive the server's current model, and create the client's memory if the node has none.

        The answer has the node's loss at that model. It also says whether the node has lost an earlier memory.
        """
        header = node_message.header

        # The template is None unless the server will send compact updates instead of models.
        update_template = self.party.update_log_template
        server_sends_updates = update_template is not None
        update_state_template = None if update_template is None else update_template.replay_state

        model, update_state = node_message.unpack((self.agreement.x, update_state_template))

        # The memory is the state that the method keeps on a client between rounds.
        is_memory_new = self.memory_name not in self.storage
        if is_memory_new:
            self.storage[self.memory_name] = self.site.initial_memory(model)
        if server_sends_updates:  # The node keeps a replica of the model, to which it applies the updates.
            self.storage["replica"] = NodeMessage.pack((model, update_state), version=header["version"])

        # A client that has replied before should have had a memory, unless the method remembers nothing.
        accepted_reply_count = header["taken"]
        method_has_memory = bool(self.storage[self.memory_name].arrays)
        has_lost_memory = is_memory_new and accepted_reply_count > 0 and method_has_memory
        loss = self._report_loss(model, self.agreement.user_model.statistics)
        changes = self._compare_with_first_start() if header.get("has_checkpoint") else {}
        return NodeMessage({"loss": loss, "has_lost_memory": has_lost_memory, **changes})

    def _compare_with_first_start(self) -> dict[str, bool]:
        """Tell whether the node has other data or another loss than when the run began. The evidence stays here.

        The user's `load` may augment the rows at each call. So the answer also says whether they were the same when
        the node was last started.
        """
        rows = self.site.summarize_data().tolist()
        probed_rows, loss = self.site.probe_loss()
        present = NodeMessage({"rows": rows, "probe": [probed_rows.tolist(), loss]})
        first = self.storage.setdefault("first identity", present).header
        previous = self.storage.get("latest identity", present).header
        self.storage["latest identity"] = present

        return {
            "has_other_data": has_other_rows(first["rows"], rows),
            "has_steady_data": not has_other_rows(previous["rows"], rows),
            "has_other_loss": has_other_loss(first["probe"], (probed_rows, loss)),
        }

    def trial(self, node_message: NodeMessage) -> NodeMessage:
        """Answer with the step size that short trials on the node's data choose."""
        assert isinstance(self.site, ModuleSite)
        return NodeMessage({"step_size": self.site.choose_step_size()})

    def ask(self, node_message: NodeMessage) -> NodeMessage:
        """Handle a message of the kind "ask": run its request on the node's data, and return the reply.

        The node stores its new memory, the state that it keeps between rounds. If the node cannot rebuild the server's
        model, the reply is an error.
        """
        header = node_message.header

        # The server sends only the request's number within the phase, "round" or "finish". Rebuild the request from it.
        phase, request_number = header["part"], header["request"]
        request_template = self.party.find_request(phase, request_number)
        if self.party.method.is_private:
            self._spend_privacy(header["round"], request_number)

        # The message has either the whole model, or the updates since the model's version `header["since"]`. The node
        # applies updates to its replica, which is its stored copy of the server's model.
        has_whole_model = "since" not in header
        if has_whole_model:
            content = self._unpack_with_model(
                node_message, request_template.message, is_replayed=request_template.is_replayed
            )
        else:
            is_replica_too_old = self.storage["replica"].header["version"] < header["since"]
            if is_replica_too_old:
                return NodeMessage(dict(_LOST_STATE_REPLY.header))
            content = self._unpack_with_updates(node_message, request_template.message)

        request = request_template._replace(message=content, key=self._choose_key(header))
        old_memory = self.storage[self.memory_name]
        reply, new_memory = self.site.reply(request, header, old_memory)
        self._store_memory(new_memory, header)
        return reply

    def _choose_key(self, header: dict[str, Any]) -> Array:
        """Return the random key for a request: the server's key, or the node's secret key if the run has no key."""
        if self.agreement.key is None:
            return self.party.key
        return jax.random.wrap_key_data(jnp.array(header["key"], np.uint32))

    def _store_memory(self, memory: NodeMessage, header: dict[str, Any]) -> None:
        """Store the client's memory after a new reply, and delete the memories that can no longer be needed.

        Memories are stored under the count of accepted replies. If a round fails, the server goes back to the count at
        the end of the last complete round.
        """
        accepted_reply_count = header["taken"]
        count_after_last_round = header["saved"]
        self.storage[_memory_name(accepted_reply_count + 1)] = memory
        self._forget_memories(before=count_after_last_round)

    def _unpack_with_model(self, node_message: NodeMessage, template: PyTree, *, is_replayed: bool) -> PyTree:
        """Unpack the content of a request in the shapes of `template`.

        If the request `is_replayed`, its content is a pair (model, other content). The model then becomes the node's
        replica, unless applying updates needs further state, such as a momentum.
        """
        content = node_message.unpack(template)
        if is_replayed and self.party.update_log_template.replay_state is None:
            model = content[0]
            self.storage["replica"] = NodeMessage.pack(model, version=node_message.header["version"])
        return content

    def _unpack_with_updates(self, node_message: NodeMessage, template: PyTree) -> PyTree:
        """Unpack a request that has updates in place of the model, and apply the updates to the node's replica.

        Return the pair (model, other content), in the shapes of `template`.
        """
        header = node_message.header
        other_template = template[1]
        update_templates = [self.party.update_log_template.update] * header["updates"]
        other_content, updates = node_message.unpack((other_template, update_templates))
        return self._replay_updates(updates, header["since"]), other_content

    def statistics(self, node_message: NodeMessage) -> NodeMessage:
        """Answer with the running statistics of a model on the node's data."""
        return NodeMessage.pack(self.site.estimate_statistics(node_message.unpack(self.agreement.x)))

    def end(self, node_message: NodeMessage) -> NodeMessage:
        """Hand the final model, or the node's personal one, to the user's `use_model`, and answer with its loss.

        The message has the common model, the server's memory and the averaged running statistics of batch
        normalization. The node estimates its own statistics instead if it has a personal model, or if the run keeps
        them local.
        """
        party = self.party
        user_model = self.agreement.user_model

        # The templates only supply the shapes for unpacking.
        model, server_memory, running_statistics = node_message.unpack(
            (party.state_template.x, party.state_template.server, user_model.statistics)
        )

        personal_model = self.site.personal_model(
            node_message.header["round"], self.storage[self.memory_name], model, server_memory
        )
        is_personal = personal_model is not None
        if is_personal:
            model = personal_model
        if running_statistics is not None and (is_personal or self.agreement.statistics == "local"):
            running_statistics = self.site.estimate_statistics(model)

        self.use_model(user_model.export(model, running_statistics))
        loss = self._report_loss(model, running_statistics)
        header = {"loss": loss, "is_personal": is_personal, "is_tested": self.site.is_tested}
        if may_compare(self.agreement):
            header |= self._make_baseline(node_message).compare(model, running_statistics)
        return NodeMessage(header)

    def constant(self, node_message: NodeMessage) -> NodeMessage:
        """Answer with the loss and the gradient of a constant prediction, unless the run is private or unmeasured."""
        if not may_compare(self.agreement):
            raise InputError("kind", got="constant", expected="no such request, since this run keeps it secret")
        return self._make_baseline(node_message).answer(node_message)

    def _make_baseline(self, node_message: NodeMessage) -> NodeBaseline:
        # The server knows only how many rows are held out of arrays.
        is_held_out = self.site.is_tested if self.site.has_loader else bool(node_message.header.get("is_held_out"))
        return NodeBaseline(self.agreement, self.site, is_held_out=is_held_out)

    def _forget_memories(self, before: int) -> None:
        """Delete the memories after fewer replies than this, to which the server can no longer go back."""
        for name in list(self.storage):
            if name.startswith(_MEMORY_PREFIX) and int(name.removeprefix(_MEMORY_PREFIX)) < before:
                del self.storage[name]

    def _spend_privacy(self, round_: int, request: int) -> None:
        """Record a request, and refuse it unless it is later than all before: ε pays for one reply to each."""
        last = self.storage.get("spent", NodeMessage({"last": [0, -1]})).header["last"]
        if [round_, request] <= last or request < 0:
            raise InputError("round", got=round_, expected="a later one: a private method answers each request once")
        self.storage["spent"] = NodeMessage({"last": [round_, request]})

    def _replay_updates(self, updates: list[PyTree], since: int) -> PyTree:
        """Bring the node's copy of the model up to date, by the updates after the version `since`, and return it."""
        version = self.storage["replica"].header["version"]
        model, carried = self.storage["replica"].unpack((self.agreement.x, self.party.update_log_template.replay_state))
        for update in updates[version - since :]:
            model, carried = self.party.method.replay_update(model, carried, update)
        self.storage["replica"] = NodeMessage.pack((model, carried), version=max(version, since + len(updates)))
        return model

    def _report_loss(self, model: PyTree, statistics: PyTree) -> float | None:
        return self.site.compute_test_loss(model, statistics) if self.agreement.is_evaluated else None
