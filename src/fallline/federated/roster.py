"""Which node is which client of a real federation, while nodes come and go; see `parties`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from ..core.errors import RunError
from .agreement import Letter, zeros_in

__all__ = ["SILENCE", "Post", "Roster"]

Post = Callable[[Mapping[int, Letter]], Mapping[int, Letter]]

SILENCE = Letter({"error": "it did not answer"})


class Roster:
    """Greets the nodes, and numbers those that agree: in the order of the word `"place"` of their answers, if any.

    A client is known by its place and its number of rows. `seats` has these pairs, `nodes` each client's present node
    or None, and `table` the form and the columns of the data. `known` has seats and table of a run that is resumed.

    **Raises:** `RunError` if no node agrees.
    """

    def __init__(
        self,
        terms: Mapping[str, str],
        nodes: Sequence[int],
        post: Post,
        say: Callable[[str], Any],
        known: Mapping[str, Any] | None = None,
    ):
        self._terms, self._post, self._say = terms, post, say
        self._greeted: set[int] = set()
        self._silent: set[int] = set()
        self.refusals: list[str] = []
        if known is not None:
            self.seats, self.table = [list(seat) for seat in known["seats"]], known["table"]
            self.nodes: list[int | None] = [None] * len(self.seats)
            self.admit(nodes)
        else:
            said = self._greet(nodes)
            named = [words["columns"] for words in said.values() if words.get("columns")]
            self.table = {"columns": max(named, key=named.count, default=None)}
            said = {node: words for node, words in said.items() if self._has_the_columns(node, words)}
            order = sorted(said, key=lambda node: (said[node].get("place") or 0, node))
            self.nodes = [*order]
            self.seats = [_seat(said[node]) for node in order]
            self.table["form"] = said[order[0]]["form"] if order else None
        if all(node is None for node in self.nodes):
            raise RunError("; ".join(("no node takes part", *self.refusals)))

    def admit(self, connected: Sequence[int]) -> list[int]:
        """Greet the nodes that are new, and give each the seat of a client with its data. Returns these clients."""
        seated = []
        for node, words in self._greet([node for node in connected if node not in self._greeted]).items():
            if not self._has_the_columns(node, words):
                continue
            same = [i for i, seat in enumerate(self.seats) if seat == _seat(words)]
            free = [i for i in same if self.nodes[i] not in connected]
            # A node that has died stays listed for a while. A place that only one client has proves the succession.
            if not free and len(same) == 1 and words.get("place") is not None:
                free = same
            if not free:
                if not same:
                    self._refuse(node, "no client of this run has its place and its number of rows")
                else:  # until one of its like has gone
                    self._greeted.discard(node)
                continue
            if self.nodes[free[0]] is not None:
                self._say(f"client {free[0]} is back, as node {node}")
            self.nodes[free[0]] = node
            seated.append(free[0])
        return seated

    def _greet(self, nodes: Sequence[int]) -> dict[int, dict[str, Any]]:
        """What the nodes say that agree. One that is silent is greeted once more."""
        answers = self._post(dict.fromkeys(nodes, Letter({"kind": "hello"}))) if nodes else {}
        agreeing = {}
        for node in nodes:
            (self._greeted if node in answers or node in self._silent else self._silent).add(node)
            words = answers.get(node, SILENCE).words
            if fault := _fault(words, self._terms) or _malformed(words):
                self._refuse(node, fault)
            else:
                agreeing[node] = words
        return agreeing

    def _has_the_columns(self, node: int, words: Mapping[str, Any]) -> bool:
        fault = words.get("columns") and self.table["columns"] and _fault(words, {"columns": self.table["columns"]})
        if fault:
            self._refuse(node, fault)
        return not fault

    def _refuse(self, node: int, fault: str) -> None:
        self.refusals.append(f"node {node} is rejected: {fault}")
        self._say(self.refusals[-1])


def _seat(words: Mapping[str, Any]) -> list[Any]:
    return [words.get("place"), words["size"]]


def _fault(words: Mapping[str, Any], terms: Mapping[str, Any]) -> str:
    """Why a node cannot take part, or ""."""
    other = (
        f"it has the {name} {words.get(name)}, not {term}" for name, term in terms.items() if words.get(name) != term
    )
    return str(words.get("error") or next(other, ""))


def _malformed(words: Mapping[str, Any]) -> str:
    size = words.get("size")
    if type(size) is not int or not 0 < size < 2**31 or not isinstance(words.get("place"), int | None):
        return "it does not state its place and its number of rows as integers"
    try:
        zeros_in(words.get("form"))
    except (AttributeError, LookupError, TypeError, ValueError):
        return "it does not describe its data"
    return ""
