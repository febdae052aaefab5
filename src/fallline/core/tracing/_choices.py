"""Values that depend on the result of an `argmin` or `argmax`, which is called a label here.

Operations on such a value are applied to each of its cases, and the label selects last. So indices are constants in
every case, and the distance to the nearest center becomes the least distance, which is continuous.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable, Sequence
from typing import NamedTuple

from ._expression_graph import ExpressionGraph
from ._nodes import unsupported_operation_error

__all__ = ["ArgmaxCases"]

_MAX_CASES = 64  # each later operation is repeated for every case


class _Label(NamedTuple):
    """An `argmin` or `argmax` of the nodes `keys`.

    `wins` has for each key but the first the truth value that it beats all before it. `extreme` is `min` or `max`.
    """

    keys: tuple[int, ...]
    wins: tuple[int, ...]
    extreme: Callable[[int, int], int]


class CaseTable(NamedTuple):
    """The numbers that some indices have in each case of their label. Without a label there is only one row."""

    label: int | None
    rows: list[list[float | None]]


class ArgmaxCases:
    """The labels of a graph, and for each node that a label selects, its value in each of the label's cases."""

    def __init__(self, graph: ExpressionGraph):
        self.graph = graph
        self._labels: dict[int, _Label] = {}
        self._label_of: dict[int, int] = {}
        self._cases_of: dict[int, tuple[int, ...]] = {}

    def add_label(self, name: str, candidates: Sequence[int]) -> int:
        """Add an `argmin` or `argmax` to the expression graph, and return the node of the resulting index.

        Such an index is called a label. It has only the possible values 0, 1, ..., n − 1, which are called its cases.
        Later operations on the label are applied to each case separately.

        **Arguments:**
        - `name`: "argmin" or "argmax".
        - `candidates`: the n nodes whose values are compared.
        """
        graph = self.graph
        if len(candidates) > _MAX_CASES:
            raise unsupported_operation_error(f"`{name}` of more than {_MAX_CASES} numbers")

        # The keys are the nodes that are compared. For Euclidean norms √s, the keys are their operands s, which have
        # the same order and no kink.
        are_norms = all(map(self._is_norm, candidates))
        keys = [graph.nodes[norm].operands[0] for norm in candidates] if are_norms else candidates

        # Scan the keys in order, as a loop would: a key becomes the winner if it beats all earlier keys.
        beats_earlier = self._compare_with_earlier_keys(name, keys)
        possible_indices = [graph.constant(index) for index in range(len(keys))]
        index_node = self._select_winner(beats_earlier, possible_indices)

        extreme = graph.min if name == "argmin" else graph.max
        self._labels.setdefault(index_node, _Label(tuple(keys), tuple(beats_earlier), extreme))

        # The cases of any node are registered under the label that selects among them. Here the node is that label.
        self._register_cases(node=index_node, label=index_node, cases=possible_indices)
        return index_node

    def _compare_with_earlier_keys(self, name: str, keys: Sequence[int]) -> list[int]:
        """Return for each key after the first a boolean node that tells whether the key beats all earlier keys.

        `keys` are nodes of the graph. The smaller key wins if `name` is "argmin", and otherwise the larger key wins.
        As in JAX, the first of equal keys wins, and NaN wins over numbers.
        """
        graph = self.graph
        extreme = graph.min if name == "argmin" else graph.max
        best = keys[0]
        wins = []
        for key in keys[1:]:
            is_better = graph.compare("lt", key, best) if name == "argmin" else graph.compare("lt", best, key)

            # Only NaN differs from itself. A NaN key wins unless an earlier key was NaN too.
            key_is_number = graph.compare("eq", key, key)
            best_is_number = graph.compare("eq", best, best)
            wins.append(graph.select(key_is_number, if_false=best_is_number, if_true=is_better))
            best = extreme(best, key)
        return wins

    def _is_norm(self, index: int) -> bool:
        """Tell whether a node is the square root of a sum of squares."""
        nodes = self.graph.nodes
        if nodes[index].operation != "power" or nodes[index].parameter != 0.5:
            return False
        radicand = nodes[nodes[index].operands[0]]
        terms = [nodes[term] for term in radicand.operands] if radicand.operation == "sum" else [radicand]
        return all(term.operation == "power" and term.parameter == 2 for term in terms)

    def _select_winner(self, wins: Sequence[int], cases: Sequence[int]) -> int:
        """Return the node that selects the case of the last key that wins, or else the first case."""
        selected = cases[0]
        for condition, case in zip(wins, cases[1:], strict=True):
            selected = self.graph.select(condition, selected, case)
        return selected

    def _register_cases(self, node: int, label: int, cases: Sequence[int]) -> None:
        """Note that a label selects a node from these cases, unless the selection has collapsed to one of them."""
        if node not in cases and len(cases) == len(self._labels[label].keys):
            self._label_of[node] = label
            self._cases_of[node] = tuple(cases)

    def select_case(self, label: int, cases: Sequence[int]) -> int:
        """Return the node of the case that a label selects. Cases beyond its last are ignored."""
        keys, wins, extreme = self._labels[label]
        cases = tuple(cases[: len(keys)])
        if cases == keys:  # keys[argmin(keys)] is the minimum, which is continuous
            return functools.reduce(extreme, keys)
        node = self._select_winner(wins, cases)
        self._register_cases(node, label, cases)
        return node

    def _split_into_cases(self, nodes: Sequence[int]) -> tuple[int | None, list[Sequence[int]]]:
        """Return the one label that some nodes depend on, and what they are in each of its cases.

        If they depend on no label or on several, return None and the nodes themselves as the only case.
        """
        labels = {self._label_of[node] for node in nodes if node in self._label_of}
        if len(labels) != 1:
            return None, [nodes]
        (label,) = labels
        case_count = len(self._labels[label].keys)
        cases_by_node = [self._cases_of.get(node, (node,) * case_count) for node in nodes]
        return label, list(zip(*cases_by_node, strict=True))

    def apply_per_case(self, operation: Callable[..., int]) -> Callable[..., int]:
        """Wrap a scalar operation, so that it acts on each case where its operands depend on one label."""

        def apply_to_cases(*operands: int) -> int:
            label, cases = self._split_into_cases(operands)
            results = [operation(*case) for case in cases]
            return results[0] if label is None else self.select_case(label, results)

        return apply_to_cases if self._labels else operation

    def sum(self, terms: Iterable[int]) -> int:
        """Return the node of a sum in which the terms of each label are added case by case."""
        terms_by_label: dict[int | None, list[int]] = {}
        for term in terms:
            terms_by_label.setdefault(self._label_of.get(term), []).append(term)
        unlabeled_terms = terms_by_label.pop(None, [])
        add_by_cases = self.apply_per_case(lambda *group: self.graph.sum(group))
        partial_sums = [add_by_cases(*group) for group in terms_by_label.values()]
        return self.graph.sum([*unlabeled_terms, *partial_sums])

    def tabulate_cases(self, indices: Sequence[int]) -> CaseTable | None:
        """Look up the numbers of some index nodes in each case of their label. Return None if one is not constant."""
        label, cases = self._split_into_cases(indices)
        rows = [[self.graph.constant_value(node) for node in case] for case in cases]
        if any(None in row for row in rows):
            return None
        return CaseTable(label, rows)
