"""A federation whose server and nodes are different programs, and exchange nothing but letters.

Both sides have the same `Agreement`. The server runs the method's own round on a network that writes to the nodes. A
node traces the same round, without data, to learn which task a request means and which arrays come with it. So a letter
holds only JSON and the bytes of arrays, never code. Who carries the letters is left to `fallline.compat.flower`.

| letter  | the server sends                      | a node answers                                       |
|---------|---------------------------------------|------------------------------------------------------|
| `hello` |                                       | its method, shapes, columns and number of rows       |
| `start` | the node's number, all sizes, and x₀  | its held-out loss                                    |
| `ask`   | a request of the method               | the reply                                            |
| `end`   | the model and the server's memory     | its held-out loss                                    |
"""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import re
import secrets
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core import inputs, trees
from ..core.calls import Calls
from ..core.errors import InputError, RunError, check_count, check_fraction, guard
from ..core.setup import check_key
from ..core.solver import with_array_numbers
from ..core.status import OWN_TEST, Ending, Status
from ..distributed.federation import Federation, FederationState, Network, Request, client_of
from ..distributed.workers import Workers
from .clients import Clients, as_clients, columns, hold_out, is_finite, length, shares
from .train import Trained, default_weights

__all__ = ["Agreement", "Letter", "Server", "answer"]


class Letter(NamedTuple):
    """What JSON can hold, and arrays as their bytes. A letter with the word `"error"` is a refusal."""

    words: dict[str, Any]
    arrays: Sequence[np.ndarray] = ()

    @staticmethod
    def of(tree: PyTree, **words: Any) -> Letter:
        """The letter with the leaves of a pytree."""
        return Letter(words, [np.frombuffer(np.asarray(a).tobytes(), np.uint8) for a in jax.tree.leaves(tree)])

    def read(self, like: PyTree) -> PyTree:
        """The pytree again. **Raises:** `ValueError` if the arrays do not have the sizes of those of `like`."""
        shapes, structure = jax.tree.flatten(like)
        leaves = [
            np.frombuffer(a.tobytes(), s.dtype).reshape(s.shape) for a, s in zip(self.arrays, shapes, strict=True)
        ]
        return jax.tree.unflatten(structure, leaves)


class Agreement:
    """What server and nodes must have in common: the arguments of `train`, without data.

    With the key None, everybody draws random numbers that nobody else knows.
    """

    def __init__(
        self, method: Any, loss: Any, x0: PyTree, rounds: int, batch_size: Any, held_out: float, weights: Any, key: Any
    ):
        if not isinstance(method, Federation):
            got = getattr(method, "name", trees.describe(method))
            raise InputError("method", got, "one with a server, such as fed_avg() or diff2()")
        if not callable(loss):
            raise InputError("loss", trees.describe(loss), "a callable loss(x, batch) -> per-example losses")
        check_count("rounds", rounds, 1)
        check_count("batch_size", 1 if batch_size is None else batch_size, 1)
        check_fraction("held_out", held_out)
        self.method, self.loss, self.rounds, self.batch_size = method, loss, int(rounds), batch_size
        self.x, self.rebuild = inputs.split(x0)
        self.held_out, self.weights = held_out, default_weights(method, weights)
        self.key = None if key is None else check_key(key, "a federation")

    @property
    def terms(self) -> dict[str, str]:
        """Texts that are equal for equal agreements."""
        method = jax.tree.map(lambda a: a.item() if eqx.is_array(a) and not a.ndim else a, self.method)
        whole = eqx.tree_pformat((method, self.rounds, self.batch_size, self.held_out, self.key is None))
        digest = hashlib.sha256(re.sub(r"0x[0-9a-f]+", "", whole).encode()).hexdigest()[:8]
        shapes = ", ".join(map(trees.describe, jax.tree.leaves(self.x)))
        return {"method": self.method.name, "settings": digest, "model": shapes}

    def key_of(self, step: int) -> Array:
        """The key that `minimize` gives a step, or a secret one."""
        if self.key is None:
            return jax.random.wrap_key_data(jnp.frombuffer(secrets.token_bytes(8), np.uint32), impl="threefry2x32")
        return jax.random.fold_in(self.key, step)


class _OneOfMany(Clients):
    """The problem as one party sees it: the sizes of all clients, and its own rows in the place of everybody's."""

    def __init__(self, agreed: Agreement, rows: PyTree, sizes: Sequence[int]):
        super().__init__(agreed.loss, [rows], agreed.batch_size)
        self.workers, self.longest, self.rebuild = Workers(len(sizes)), max(sizes), agreed.rebuild
        self.data = np.zeros(len(sizes), np.int32), np.array(sizes, np.int32)
        self.shares = shares(agreed.weights, self.data[1])


class _Party:
    """What server and nodes each derive from the agreement."""

    def __init__(self, agreed: Agreement, rows: PyTree, sizes: Sequence[int]):
        self.problem, self.key = _OneOfMany(agreed, rows, sizes), agreed.key_of(0)
        method = agreed.method.prepared(self.problem, agreed.x, agreed.rounds)[2]
        self.method: Federation = with_array_numbers(method, trees.real_dtype(agreed.x))
        self.method.check(self.problem, agreed.x)
        self.shapes: FederationState = eqx.filter_eval_shape(self.method.init, self.problem, agreed.x, key=self.key)
        self.requests = functools.cache(self._requests)

    def _requests(self, part: str) -> list[tuple[Request, PyTree]]:
        """The requests of a round or of the finish with the shapes of their messages, and those of their replies."""
        found: list[tuple[Request, PyTree]] = []

        class Listener(Network):
            def collect(self, request: Request, chosen: Array) -> Any:
                total, values, calls, _ = heard = super().collect(request, chosen[:1])
                message, reply = jax.eval_shape(lambda: (request.message, (total, values[0], calls)))
                found.append((request._replace(message=message, key=None), reply))
                return heard

        def play(problem: Any, state: FederationState) -> FederationState:
            return self.method.play(part, problem, state, self.key, Listener)

        eqx.filter_eval_shape(play, self.problem, self.shapes)
        return found


# ---- a node ----------------------------------------------------------------------------------------


def answer(agreed: Agreement, data: PyTree, letter: Letter, kept: dict[str, Letter], use: Callable[..., Any]) -> Letter:
    """A node's answer. `kept` is all that it has from earlier letters; at the end it calls `use` with its model.

    **Raises:** `InputError` for data that are not finite, or do not fit the loss.
    """
    (data,), names, words = as_clients([data], "load"), columns(data), letter.words
    inputs.check_finite("load", data)
    if words["kind"] == "hello":
        alone = Clients(agreed.loss, [data]).of_arrays(agreed.x, agreed.rebuild)
        guard("loss", alone.label, lambda: jax.eval_shape(alone.value, agreed.x))
        size = length(hold_out(data, agreed.held_out, 0)[0])
        return Letter({**agreed.terms, "size": size, "form": _form(data), "columns": names})
    roster = kept.setdefault("roster", Letter(words)).words
    number, (training, testing) = np.int32(roster["number"]), hold_out(data, agreed.held_out, roster["number"])
    party, personal = _Party(agreed, training, roster["sizes"]), None
    method, problem = party.method, party.problem
    if words["kind"] == "start":
        model = letter.read(agreed.x)
        kept["memory 0"] = Letter.of(eqx.filter_jit(method.first_memory)(problem, model, number, party.key))
    else:
        # The server says how many replies it has taken: one that came too late is forgotten here too.
        taken, one = words["taken"], jax.eval_shape(lambda t: jax.tree.map(lambda a: a[0], t), party.shapes.clients)
        memory, client = kept[f"memory {taken % 2}"].read(one), client_of(problem, number, jnp.int32(words["round"]))
        if words["kind"] == "ask":
            request, like = party.requests(words["part"])[words["request"]]
            key = party.key if agreed.key is None else jax.random.wrap_key_data(jnp.array(words["key"], np.uint32))
            said, memory = _reply(request._replace(message=letter.read(request.message), key=key), client, memory)
            kept[f"memory {(taken + 1) % 2}"] = Letter.of(memory)
            return Letter.of(jax.tree.map(lambda a, s: np.asarray(a, s.dtype), said, like))
        model, server = letter.read((party.shapes.x, party.shapes.server))
        personal = eqx.filter_jit(method.personal)(client, memory, model, server)
        use(agreed.rebuild(model := model if personal is None else personal))
    rows = testing if agreed.held_out else training
    value = float(eqx.filter_jit(problem.mean_loss)(model, rows)) if length(rows) else np.nan
    return Letter({"loss": value, "is_personal": personal is not None})


@eqx.filter_jit
def _reply(request: Request, client: Any, memory: PyTree) -> tuple[PyTree, PyTree]:
    reply, _ = request.reply(client, memory)
    return (request.sent(reply.message), reply.value, reply.calls), reply.memory


def _form(data: PyTree) -> Any:
    """Containers, dtypes and the shape of a row, for JSON."""
    if isinstance(data, np.ndarray):
        return {"array": [data.shape[1:], data.dtype.name]}
    if type(data) not in (dict, list, tuple):
        raise InputError("load", f"data in a {type(data).__name__}", "arrays in tuples, lists or dictionaries")
    parts = data.items() if isinstance(data, dict) else enumerate(data)
    return {type(data).__name__: [(name, _form(part)) for name, part in parts]}


def _zeros(form: Any) -> PyTree:
    """One row of zeros in this form."""
    ((kind, parts),) = form.items()
    if kind == "array":
        return np.zeros((1, *parts[0]), jnp.dtype(parts[1]))
    found = {name: _zeros(part) for name, part in parts}
    return {"dict": found, "list": list(found.values()), "tuple": tuple(found.values())}[kind]


# ---- the server ------------------------------------------------------------------------------------


class Server:
    """Greets the nodes, and numbers those that agree: in the order of the word `"place"` of their answers, if any.

    `post` takes a letter for each of some nodes, and returns the answers that came in time; `say` takes sentences.

    **Raises:** `RunError` if no node agrees.
    """

    def __init__(
        self,
        agreed: Agreement,
        nodes: Sequence[int],
        post: Callable[[Mapping[int, Letter]], Mapping[int, Letter]],
        say: Callable[[str], Any],
    ):
        self.agreed, self.post, self.say = agreed, post, say
        answers = post(dict.fromkeys(nodes, Letter({"kind": "hello"})))
        said = {node: answers.get(node, _SILENCE).words for node in nodes}
        faults = {node: _fault(words, agreed.terms) for node, words in said.items()}
        named = {node: words["columns"] for node, words in said.items() if words.get("columns") and not faults[node]}
        usual = max(named.values(), key=list(named.values()).count, default=None)
        faults |= {node: _fault(said[node], {"columns": usual}) for node in named}
        self.refusals = tuple(f"node {node} is refused: {fault}" for node, fault in faults.items() if fault)
        for refusal in self.refusals:
            say(refusal)
        self.nodes = sorted((node for node in nodes if not faults[node]), key=lambda n: (said[n].get("place", 0), n))
        if not self.nodes:
            raise RunError("; ".join(("no node takes part", *self.refusals)))
        self.sizes, self.taken = [said[node]["size"] for node in self.nodes], [0] * len(self.nodes)
        self.party = _Party(agreed, _zeros(said[self.nodes[0]]["form"]), self.sizes)

    def train(self, callback: Callable[[int, PyTree], Any]) -> Trained:
        """All rounds. `callback(round, model)` follows each, and ends the run if it returns a true value."""
        agreed, method, problem = self.agreed, self.party.method, self.party.problem
        state, ending = _begin(method, problem, agreed.x, self.party.key), Ending.STEP_LIMIT
        before = self.write(Letter.of(agreed.x, kind="start", sizes=self.sizes))
        while ending is Ending.STEP_LIMIT and state.rounds < agreed.rounds:
            after = self._play("round", state)
            if not is_finite((after.x, after.batch_value)):
                state, ending = dataclasses.replace(state, missed=after.missed), Ending.DIVERGED
            elif callback(int((state := after).rounds), agreed.rebuild(state.x)):
                ending = Ending.INTERRUPTED
        state, steps = self._play("finish", state), np.int32(state.rounds)
        last = self.write(Letter.of((state.x, state.server), kind="end", round=int(steps)))
        losses = [
            [letters.get(i, _SILENCE).words.get("loss") for i in range(len(self.nodes))] for letters in (before, last)
        ]
        gains = [gain for gain in np.subtract(*np.array(losses, float)) if not np.isnan(gain)]
        is_personal = any(letter.words.get("is_personal") for letter in last.values())
        own = ("the losses are those of the clients' own models, which stay with them",) * is_personal
        cause = "the nodes do not answer, or not with finite numbers" if ending is Ending.DIVERGED else ""
        return Trained(
            x=agreed.rebuild(state.x),
            common=agreed.rebuild(state.x),
            is_personal=False,
            losses=np.array(losses[1], float),
            losses_before=np.array(losses[0], float),
            is_tested=agreed.held_out > 0,
            left_out={i: n for i, n in enumerate(state.missed.tolist()) if n},
            status=Status(np.int32(ending), steps, np.int32(OWN_TEST), (), method.name, cause),
            history={},
            calls=state.calls,
            state=state,
            remarks=(*self.refusals, *own, *method.remarks(problem, state)),
            shortfalls=() if gains and np.mean(gains) > 0 else ("the nodes report no lower loss than at the start",),
        )

    def write(self, letter: Letter, chosen: Sequence[int] | None = None) -> dict[int, Letter]:
        """Send a letter to some clients, by default to all. The answers by client; those without one are named."""
        chosen = range(len(self.nodes)) if chosen is None else chosen
        own = {i: letter._replace(words={**letter.words, "number": i, "taken": self.taken[i]}) for i in chosen}
        came = self.post({self.nodes[i]: own[i] for i in chosen})
        answers = {i: came.get(self.nodes[i], _SILENCE) for i in chosen}
        for i in chosen:
            if "error" in answers[i].words:
                self.leave_out(i, answers.pop(i).words["error"])
        return answers

    def leave_out(self, client: int, reason: str) -> None:
        """Name a client whose answer does not count."""
        self.say(f"client {client} (node {self.nodes[client]}) is left out: {reason}")

    def _play(self, part: str, state: FederationState) -> FederationState:
        key, network = self.agreed.key_of(int(state.rounds) + 1), functools.partial(_Letters, self, part)
        return self.party.method.play(part, self.party.problem, state, key, network)


_SILENCE = Letter({"error": "it did not answer"})


def _fault(words: Mapping[str, Any], terms: Mapping[str, Any]) -> str:
    """Why a node cannot take part, or ""."""
    other = (
        f"it has the {name} {words.get(name)}, not {term}" for name, term in terms.items() if words.get(name) != term
    )
    return words.get("error") or next(other, "")


@eqx.filter_jit
def _begin(method: Federation, problem: Clients, x: PyTree, key: Array) -> FederationState:
    return dataclasses.replace(method.init(problem, x, key=key), clients=None)


class _Letters(Network):
    """The network of real nodes."""

    def __init__(self, server: Server, part: str, *arguments: Any):
        super().__init__(*arguments)
        self.server, self.part = server, part

    def collect(self, request: Request, chosen: Array) -> tuple[PyTree, Array, Calls, PyTree]:
        server, weights = self.server, self.problem.weights
        expected, like = server.party.requests(self.part)[self.requests]
        key = None if server.agreed.key is None else jax.random.key_data(request.key).tolist()
        words = {"kind": "ask", "part": self.part, "request": self.requests, "round": int(self.round), "key": key}
        letter = Letter.of(trees.cast_like(request.message, expected.message), **words)
        total, value, calls = jax.tree.map(lambda s: np.zeros(s.shape, s.dtype), like)
        values = np.full(self.count, np.nan, value.dtype)
        for i, reply in server.write(letter, [i for i in chosen.tolist() if weights[i] > 0]).items():
            try:
                said, value, made = reply.read(like)
            except ValueError:
                server.leave_out(i, "its arrays have other shapes")
                continue
            calls += made
            if is_finite((said, value)):
                total = jax.tree.map(lambda t, a, weight=float(weights[i]): t + weight * a, total, said)
                values[i], server.taken[i] = value, server.taken[i] + 1
            else:
                server.leave_out(i, "its reply is not finite")
        return jax.tree.map(jnp.asarray, total), jnp.asarray(values), calls, None
