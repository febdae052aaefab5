"""A node of a real federation: it answers one letter at a time; see `parties`."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..core import inputs
from ..core.errors import InputError, guard
from ..core.host_calls import host_errors
from ..distributed.federation import Request, client_of
from .agreement import Agreement, Letter, Party, form_of
from .clients import Clients, as_clients, columns, hold_out, length

__all__ = ["answer"]

_LOST = Letter({"error": "it has lost its state", "is_lost": True})


@host_errors()
def answer(agreed: Agreement, data: PyTree, letter: Letter, kept: dict[str, Letter], use: Callable[..., Any]) -> Letter:
    """A node's answer. `kept` is all that it has from earlier letters; at the end it calls `use` with its model.

    **Raises:** `InputError` for data that are not finite, do not fit the loss, or have another number of rows than the
    server says; and with a private method, for a request that does not follow those that were answered.
    """
    (data,), names, words = as_clients([data], "load"), columns(data), letter.words
    inputs.check_finite("load", data)
    if words["kind"] == "hello":
        alone = Clients(agreed.loss, [data]).of_arrays(agreed.x, agreed.rebuild)
        guard("loss", alone.label, lambda: jax.eval_shape(alone.value, agreed.x))
        size = length(hold_out(data, agreed.held_out, 0)[0])
        return Letter({**agreed.terms, "size": size, "form": form_of(data), "columns": names})
    roster = {name: words.get(name) for name in ("run", "number", "sizes")}
    if words["kind"] == "start":
        if kept.get("roster", _LOST).words != roster:
            kept.clear()
        kept["roster"] = Letter(roster)
    elif f"memory {words['taken']}" not in kept or kept["roster"].words["run"] != roster["run"]:
        return Letter(dict(_LOST.words))
    return getattr(_Node(agreed, data, kept, use), words["kind"])(letter)


class _Node:
    """What a node does for each kind of letter.

    It keeps its memory after each reply that the server may go back to. The server says how many replies it has
    `taken`, and how many it had `saved` before this round: so a reply that came too late is forgotten here too.
    """

    def __init__(self, agreed: Agreement, data: PyTree, kept: dict[str, Letter], use: Callable[..., Any]):
        self.agreed, self.kept, self.use, roster = agreed, kept, use, kept["roster"].words
        self.number, (training, testing) = np.int32(roster["number"]), hold_out(data, agreed.held_out, roster["number"])
        self.party, self.rows = Party(agreed, training, roster["sizes"]), testing if agreed.held_out else training
        if not 0 <= self.number < len(sizes := roster["sizes"]) or sizes[self.number] != length(training):
            expected = f"as many as the server counts for client {self.number} among {sizes}, at every call"
            raise InputError("load", f"{length(training)} rows for training", expected)

    def start(self, letter: Letter) -> Letter:
        party, name = self.party, f"memory {letter.words['taken']}"
        model, carried = letter.read((self.agreed.x, party.log and party.log.carried))
        if is_new := name not in self.kept:
            first = eqx.filter_jit(party.method.first_memory)(party.problem, model, self.number, party.key)
            self.kept[name] = Letter.of(first)
        if party.log is not None:
            self.kept["replica"] = Letter.of((model, carried), version=letter.words["version"])
        has_lost = is_new and letter.words["taken"] > 0 and bool(self.kept[name].arrays)
        return Letter({"loss": self._loss(model, self.agreed.user.statistics), "has_lost_memory": has_lost})

    def ask(self, letter: Letter) -> Letter:
        words, party = letter.words, self.party
        request, like = party.requests(words["part"])[words["request"]]
        if party.method.is_private:
            self._spend(words["round"], words["request"])
        if not request.is_replayed:
            message = letter.read(request.message)
        elif self.kept["replica"].words["version"] < words["since"]:
            return Letter(dict(_LOST.words))
        else:
            told, updates = letter.read((request.message[1], [party.log.update] * words["updates"]))
            message = self._replayed(updates, words["since"]), told
        key = party.key if self.agreed.key is None else jax.random.wrap_key_data(jnp.array(words["key"], np.uint32))
        said, memory = _reply(request._replace(message=message, key=key), *self._client(words))
        self.kept[f"memory {words['taken'] + 1}"] = Letter.of(memory)
        for name in [name for name in self.kept if name.startswith("memory") and int(name[7:]) < words["saved"]]:
            del self.kept[name]
        return Letter.of(jax.tree.map(lambda a, s: np.asarray(a, s.dtype), said, like))

    def statistics(self, letter: Letter) -> Letter:
        return Letter.of(self._statistics(letter.read(self.agreed.x)))

    def end(self, letter: Letter) -> Letter:
        party, user = self.party, self.agreed.user
        model, server, statistics = letter.read((party.shapes.x, party.shapes.server, user.statistics))
        personal = eqx.filter_jit(party.method.personal)(*self._client(letter.words), model, server)
        model = model if personal is None else personal
        if statistics is not None and (personal is not None or self.agreed.statistics == "local"):
            statistics = self._statistics(model)
        self.use(user.export(model, statistics))
        return Letter({"loss": self._loss(model, statistics), "is_personal": personal is not None})

    def _spend(self, round_: int, request: int) -> None:
        """ε pays for one reply to each request of each round."""
        last = self.kept.get("spent", Letter({"last": [0, -1]})).words["last"]
        if [round_, request] <= last or request < 0:
            raise InputError("round", round_, "a later one: a private method answers each request once")
        self.kept["spent"] = Letter({"last": [round_, request]})

    def _client(self, words: dict[str, Any]) -> tuple[Any, PyTree]:
        one = jax.eval_shape(lambda table: jax.tree.map(lambda a: a[0], table), self.party.shapes.clients)
        memory = self.kept[f"memory {words['taken']}"].read(one)
        return client_of(self.party.problem, self.number, jnp.int32(words["round"])), memory

    def _replayed(self, updates: list[PyTree], since: int) -> PyTree:
        """The server's model, from the node's copy and the updates after the version `since`."""
        version = self.kept["replica"].words["version"]
        model, carried = self.kept["replica"].read((self.agreed.x, self.party.log.carried))
        for update in updates[version - since :]:
            model, carried = self.party.method.replay(model, carried, update)
        self.kept["replica"] = Letter.of((model, carried), version=max(version, since + len(updates)))
        return model

    def _statistics(self, model: PyTree) -> Any:
        own = client_of(self.party.problem, self.number, jnp.int32(0)).own
        return eqx.filter_jit(self.party.problem.local_statistics)(model, own)

    def _loss(self, model: PyTree, statistics: Any) -> float | None:
        if not (self.agreed.is_evaluated and length(self.rows)):
            return None
        return float(eqx.filter_jit(self.party.problem.in_mode(statistics=statistics).mean_loss)(model, self.rows))


@eqx.filter_jit
def _reply(request: Request, client: Any, memory: PyTree) -> tuple[PyTree, PyTree]:
    reply, _ = request.reply(client, memory)
    return (request.sent(reply.message), reply.value, reply.calls), reply.memory
