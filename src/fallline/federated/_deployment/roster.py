"""Which node is which client of a real federation, while nodes come and go."""

from __future__ import annotations

import collections
import itertools
import json
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ...core.errors import RunError
from .agreement import NodeMessage
from .replies import as_text, find_fault_in_greeting

__all__ = ["NO_ANSWER", "DeliverMessages", "Roster"]

DeliverMessages = Callable[[Mapping[int, NodeMessage]], Mapping[int, NodeMessage]]

_Greeting = Mapping[str, Any]
"""The header with which a node answers `hello`: its settings, its place, and the size and form of its data."""

NO_ANSWER = NodeMessage({"error": "it did not answer"})


class Roster:
    """Greets the nodes, and numbers those that agree: in the order of the entry `"place"` of their answers, if any.

    A client is identified by its place and its number of rows. `client_identities` holds these pairs, `nodes` each
    client's present node or None, and `data_description` the form and the columns of the data. `checkpoint_header`
    has the identities and the description of a run that is resumed. `suits_model(data_description)` says whether the
    server can work with such data.

    **Raises:** `RunError` if no node agrees.
    """

    def __init__(
        self,
        settings_fingerprint: Mapping[str, str],
        nodes: Sequence[int],
        deliver_messages: DeliverMessages,
        log_line: Callable[[str], object],
        checkpoint_header: Mapping[str, Any] | None = None,
        suits_model: Callable[[Mapping[str, object]], bool] = lambda description: True,
    ):
        self._settings_fingerprint = settings_fingerprint
        self._deliver_messages = deliver_messages
        self._log_line = log_line
        self._greeted: set[int] = set()  # nodes that are not greeted again
        self._silent: set[int] = set()  # nodes that have failed to answer once
        self.refusals: list[str] = []
        self.reordered_nodes: set[int] = set()  # nodes whose tables have the columns in another order

        # Both branches set `self.nodes`, which has the node of each client or None.
        if checkpoint_header is None:
            self._assign_clients(self._greet(nodes), suits_model)
        else:
            self._restore_clients(checkpoint_header, nodes)
        if all(node is None for node in self.nodes):
            raise RunError("; ".join(("no node takes part", *self.refusals)))

    def _restore_clients(self, checkpoint_header: Mapping[str, Any], nodes: Sequence[int]) -> None:
        """Restore the clients of a resumed run, and assign each node to the client that has the same identity.

        An identity is a pair: the position that a node states for itself among the clients, and its number of rows.
        """
        self.client_identities = [list(identity) for identity in checkpoint_header["seats"]]
        self.data_description = checkpoint_header["table"]
        self.nodes: list[int | None] = [None] * len(self.client_identities)
        self.admit(nodes)

    def _assign_clients(
        self, greetings: Mapping[int, _Greeting], suits_model: Callable[[Mapping[str, object]], bool]
    ) -> None:
        """Describe the data as most nodes do, and make clients of the nodes that fit, in the order of their places."""
        nodes = sorted(greetings, key=lambda node: (greetings[node].get("place") or 0, node))
        column_lists = [greetings[node]["columns"] for node in nodes if greetings[node].get("columns")]
        self.data_description: dict[str, Any] = {"columns": _most_common_columns(column_lists)}
        nodes = [node for node in nodes if self._check_columns(node, greetings[node])]
        nodes = self._choose_description({node: greetings[node] for node in nodes}, suits_model)

        self.nodes = [*nodes]
        self.client_identities = [_client_identity(greetings[node]) for node in nodes]
        self.data_description["has_sizes"] = all(greetings[node].get("has_size", True) for node in nodes)

    def _choose_description(
        self, greetings: Mapping[int, Mapping[str, object]], suits_model: Callable[[Mapping[str, object]], bool]
    ) -> list[int]:
        """Choose the most common description of the data that suits the model, and add it to `self.data_description`.

        Each node has answered the server's greeting with a description: the shapes ("form") of its rows, and the
        model's layers that it has found. The descriptions are tried from the most common to the rarest, until one suits
        the model. The nodes that gave a rejected description are refused.

        Return the nodes that were not refused.
        """
        descriptions = {
            node: {"form": greeting.get("form"), "layers": greeting.get("layers")}
            for node, greeting in greetings.items()
        }
        for candidate in _most_common(list(descriptions.values())):
            assert isinstance(candidate, dict)
            if suits_model(candidate):
                self.data_description |= candidate
                break

            # Refuse all nodes that gave this description. Descriptions are compared as JSON texts.
            for node, description in list(descriptions.items()):
                if json.dumps(description) == json.dumps(candidate):
                    self._refuse(node, "the data that it describes do not fit the model")
                    del descriptions[node]
        return list(descriptions)

    def admit(self, connected: Sequence[int]) -> list[int]:
        """Greet the newly connected nodes, and assign each to a vacant client that has the same data.

        A client is identified by its number of rows, and by its place in the order of the clients if it states one.

        Return the clients that have got a new node.
        """
        admitted = []
        new_nodes = [node for node in connected if node not in self._greeted]
        for node, greeting in self._greet(new_nodes).items():
            if not self._check_columns(node, greeting):
                continue
            identity = _client_identity(greeting)
            matching_clients = [client for client, known in enumerate(self.client_identities) if known == identity]
            if not matching_clients:
                self._refuse(node, "no client of this run has its place and its number of rows")
                continue

            client = self._find_vacant_client(matching_clients, greeting, connected)
            if client is None:  # Greet the node again later, when a matching client may have become vacant.
                self._greeted.discard(node)
                continue

            if self.nodes[client] is not None:
                self._log_line(f"client {client} is back, as node {node}")
            self.nodes[client] = node
            admitted.append(client)
        return admitted

    def _find_vacant_client(self, clients: list[int], greeting: _Greeting, connected: Sequence[int]) -> int | None:
        """Return the first of these clients whose node is no longer connected, or None if there is no such client.

        A dead node stays listed as connected for a while. So a client also counts as vacant if it is the only
        candidate and the new node's `greeting` states its place.
        """
        is_identified_uniquely = len(clients) == 1 and greeting.get("place") is not None
        for client in clients:
            if is_identified_uniquely or self.nodes[client] not in connected:
                return client
        return None

    def _greet(self, nodes: Sequence[int]) -> dict[int, _Greeting]:
        """Send `hello` to nodes, and return the answers of those that have the server's settings.

        All other nodes are refused for now. A refusal is final once the node is in `self._greeted`. A node that is
        silent for the first time is not put there, so a later call greets it again.
        """
        answers = self._deliver_messages(dict.fromkeys(nodes, NodeMessage({"kind": "hello"}))) if nodes else {}
        accepted_headers = {}
        for node in nodes:
            is_first_silence = node not in answers and node not in self._silent
            if is_first_silence:
                self._silent.add(node)
            else:
                self._greeted.add(node)

            # A silent node gets the header of `NO_ANSWER`, which fails the checks.
            answer_header = answers.get(node, NO_ANSWER).header
            fault = _find_disagreement(answer_header, self._settings_fingerprint) or find_fault_in_greeting(
                answer_header
            )
            if fault:
                self._refuse(node, fault)
            else:
                accepted_headers[node] = answer_header
        return accepted_headers

    def _check_columns(self, node: int, greeting: _Greeting) -> bool:
        """Return whether each table of a node has the run's columns, in any order. If not, refuse the node.

        `greeting` is the node's description of its data. A node with the right columns in another order is added to
        `self.reordered_nodes`. Data without named columns always pass.
        """
        node_columns = greeting.get("columns")
        run_columns = self.data_description["columns"]
        if not node_columns or not run_columns or node_columns == run_columns:
            return True

        # Both lists have the columns of all tables in turn, and "widths" has each table's number of columns.
        boundaries = list(itertools.accumulate(greeting.get("widths", ()), initial=0))
        table_slices = [slice(start, end) for start, end in itertools.pairwise(boundaries)]

        # The `set` removes duplicates, so a table in which the node repeats a name does not match.
        matches_by_table = (
            sorted(set(node_columns[table_slice])) == sorted(run_columns[table_slice]) for table_slice in table_slices
        )
        if boundaries[-1] == len(run_columns) and all(matches_by_table):
            self.reordered_nodes.add(node)
            return True

        self._refuse(node, _find_disagreement(greeting, {"columns": run_columns}))
        return False

    def _refuse(self, node: int, fault: str) -> None:
        self.refusals.append(f"node {node} is rejected: {as_text(fault)}")
        self._log_line(self.refusals[-1])


def _client_identity(greeting: _Greeting) -> list[Any]:
    """Return what identifies a client across restarts of its node: its place, which may be None, and its size."""
    return [greeting.get("place"), greeting["size"]]


def _find_disagreement(greeting: _Greeting, terms: Mapping[str, object]) -> str:
    """Return a node's own error, or the first term in which it differs from the server, or ""."""
    if greeting.get("error"):
        return str(greeting["error"])
    for name, term in terms.items():
        if greeting.get(name) != term:
            return f"it has the {name} {greeting.get(name)}, not {term}"
    return ""


def _most_common_columns(column_lists: list[list[str]]) -> list[str] | None:
    """Return the most common set of names of columns, in its most common order; None without any."""
    column_sets = [sorted(names) for names in column_lists]

    def frequency(names: list[str]) -> tuple[int, int]:
        return column_sets.count(sorted(names)), column_lists.count(names)

    return max(column_lists, key=frequency, default=None)


def _most_common(values: Sequence[object]) -> list[object]:
    """Return the distinct values from JSON, the most frequent first, and otherwise in their order."""
    counts = collections.Counter(json.dumps(value) for value in values)
    return [json.loads(text) for text, _ in counts.most_common()]
