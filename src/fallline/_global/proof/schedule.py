"""An expression graph as a short list of array operations.

Nodes with the same operation on the same groups of nodes form a group, as the residuals of a fit do. Nested sums and
constant factors become one linear combination, whose weights are exact until they are rounded once.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter
from collections.abc import Hashable, Sequence
from fractions import Fraction
from typing import NamedTuple, cast

import numpy as np

from ...core.tracing._expression_graph import ExpressionGraph, Node, Untranslatable
from .intervals import Interval

__all__ = ["LinearCombination", "Operand", "RowGroup", "Schedule", "ScheduleStep", "expand_linear", "round_factor"]

_LINEAR_OPERATIONS = ("sum", "scale")
_MAX_FACTOR = 1e280  # and its reciprocal; beyond, rounding a factor could overflow or underflow

_NO_PARAMETER = 0  # of an operation that needs none


class Operand(NamedTuple):
    """Rows of an earlier step's result. In a linear step, `rows` and `weights` have a first axis that is summed."""

    step_index: int
    rows: np.ndarray
    weights: np.ndarray = np.ones(())
    are_signs: bool = False


class ScheduleStep(NamedTuple):
    """An operation on `num_nodes` nodes. `constants` are constants' values, or the offsets of linear combinations."""

    operation: str
    parameter: float
    num_nodes: int
    operands: tuple[Operand, ...]
    constants: Interval


class RowGroup(NamedTuple):
    """Those of a list of nodes that one step computes: its rows as an `operand`, and their `positions` in the list."""

    operand: Operand
    positions: list[int]


class NodeLocation(NamedTuple):
    """The step that computes a node, and the node's row in that step's result."""

    step_index: int
    row: int


class LinearCombination(NamedTuple):
    """The linear combination Σ weights[node] · node + offset, with exact coefficients."""

    weights: dict[int, Fraction]
    offset: Fraction


def expand_linear(graph: ExpressionGraph, root: int, is_shared: Sequence[bool] | None = None) -> LinearCombination:
    """Expand the nested sums and constant factors of the node `root` into offset + Σ weight · node, in exact fractions.

    The expansion stops at nonlinear nodes, and at the linear ones that `is_shared` marks by index. A node's index is
    higher than those of its operands.
    """
    weights: dict[int, Fraction] = {}
    offset = Fraction(0)

    # `pending_weights` has the coefficient in the root of each node that is yet to be visited.
    pending_weights = {root: Fraction(1)}
    heap = [-root]  # negated, so that a node is visited once, after all of its users
    while heap:
        index = -heapq.heappop(heap)
        weight = pending_weights.pop(index)
        node = graph.nodes[index]
        number = graph.constant_value(index)
        is_kept_whole = index != root and is_shared is not None and is_shared[index]

        if number is not None:
            offset += weight * Fraction(number)
        elif node.operation not in _LINEAR_OPERATIONS or is_kept_whole:
            weights[index] = weight
        else:
            if node.operation == "scale":
                weight *= Fraction(node.parameter)
            for operand in node.operands:
                if operand not in pending_weights:
                    heapq.heappush(heap, -operand)
                pending_weights[operand] = pending_weights.get(operand, 0) + weight

    # A term with the weight 0 is dropped only if it has a value everywhere (is total), since 0 · NaN is NaN.
    weights = {
        index: weight for index, weight in weights.items() if weight != 0 or not graph.is_defined_everywhere(index)
    }
    return LinearCombination(weights, offset)


def round_factor(factor: Fraction) -> float:
    """Round an exact factor to the nearest float. Raise `Untranslatable` if it is close to overflow or underflow."""
    try:
        number = float(factor)
    except OverflowError:
        number = math.inf
    if factor != 0 and not 1 / _MAX_FACTOR < abs(number) < _MAX_FACTOR:
        raise Untranslatable(f"the function has a constant factor beyond 1e±{math.log10(_MAX_FACTOR):.0f}")
    return number


def _enclose_fraction(number: Fraction) -> tuple[float, float]:
    """Return floats below and above an exact number."""
    if 0 < abs(number) < 1 / _MAX_FACTOR:
        return (0.0, 2 / _MAX_FACTOR) if number > 0 else (-2 / _MAX_FACTOR, 0.0)
    nearest = round_factor(number)
    if nearest == number:
        return nearest, nearest
    return math.nextafter(nearest, -math.inf), math.nextafter(nearest, math.inf)


class Schedule:
    """The `steps` that compute some nodes of a graph, and the `locations` of all nodes that they compute."""

    def __init__(self, graph: ExpressionGraph, outputs: Sequence[int]):
        """Group the nodes of a graph that the `outputs` need into `steps`, each of which is one operation on arrays.

        A step computes several nodes at once, and its result has one row for each. For example, if one step computes a
        and b, then a single later step computes both exp(a) and exp(b). `locations` gives each node's step and row.
        """
        self._graph = graph
        self.locations: dict[int, NodeLocation] = {}

        # This dictionary has a key for each node that the outputs need. If the node is a linear combination of other
        # nodes, the value holds its weights and its offset. Otherwise the value is None.
        self._linear_expansions = _collect_needed_nodes(graph, outputs)
        needed_nodes = sorted(self._linear_expansions)  # In this order, operands come before their users.

        # Nodes share a step if they have the same signature, which consists of the operation and the operands' steps.
        step_by_signature: dict[Hashable, int] = {}
        nodes_by_step: list[list[int]] = []
        for node in needed_nodes:
            signature = self._compute_signature(node)
            if signature not in step_by_signature:
                step_by_signature[signature] = len(nodes_by_step)
                nodes_by_step.append([])
            step_index = step_by_signature[signature]
            self.locations[node] = NodeLocation(step_index, row=len(nodes_by_step[step_index]))
            nodes_by_step[step_index].append(node)
        self.steps = [self._build_step(nodes) for nodes in nodes_by_step]

    def group_rows(self, nodes: Sequence[int]) -> list[RowGroup]:
        """Group a list of nodes by the step that computes them."""
        positions_by_step: dict[int, list[int]] = {}
        for position, node in enumerate(nodes):
            positions_by_step.setdefault(self.locations[node].step_index, []).append(position)

        groups = []
        for step, positions in positions_by_step.items():
            rows = np.array([self.locations[nodes[position]].row for position in positions])
            groups.append(RowGroup(Operand(step, rows), positions))
        return groups

    def _compute_signature(self, index: int) -> Hashable:
        """Return a key that is equal for nodes which apply the same operation to results of the same steps."""
        combination = self._linear_expansions[index]
        if combination is not None:
            terms_by_step = Counter(self.locations[term].step_index for term in combination.weights)
            return "linear", *sorted(terms_by_step.items())
        node = self._graph.nodes[index]
        parameter = 0 if node.operation == "constant" else node.parameter  # all constants share a step
        return node.operation, parameter, *(self.locations[operand].step_index for operand in node.operands)

    def _build_step(self, node_indices: list[int]) -> ScheduleStep:
        """Build the step (one array operation) that computes all of these graph nodes at once.

        The nodes have the same operation, and take their operands from the same earlier steps.
        """
        expansions = [self._linear_expansions[index] for index in node_indices]
        if expansions[0] is not None:
            return self._build_linear_step(cast(list[LinearCombination], expansions))

        nodes = [self._graph.nodes[index] for index in node_indices]
        first_node = nodes[0]
        operands = [self._gather_operand(nodes, position) for position in range(len(first_node.operands))]

        # A node's parameter is its value if it is a constant, or else a number such as an exponent. Only a step of
        # constants reads this column, as exact intervals [value, value]. Other steps read their common `parameter`.
        parameter_column = np.array([[float(node.parameter)] for node in nodes])
        return ScheduleStep(
            operation=first_node.operation,
            parameter=float(first_node.parameter),
            num_nodes=len(nodes),
            operands=tuple(operands),
            constants=Interval(parameter_column, parameter_column),
        )

    def _gather_operand(self, nodes: Sequence[Node], position: int) -> Operand:
        """Return where the `nodes` find their operand at this `position`: one earlier step, and a row for each node."""
        locations = [self.locations[node.operands[position]] for node in nodes]
        return Operand(locations[0].step_index, rows=np.array([location.row for location in locations], int))

    def _build_linear_step(self, combinations: list[LinearCombination]) -> ScheduleStep:
        """Build the step that computes several linear combinations offset + Σ weight · node at once.

        The new step gets one operand for each earlier step that computes some of these nodes.
        """
        offsets = np.array([_enclose_fraction(combination.offset) for combination in combinations])
        lower_offsets, upper_offsets = np.hsplit(offsets, 2)

        # All combinations read from the same earlier steps, so the first combination shows which these are.
        source_steps = sorted({self.locations[node].step_index for node in combinations[0].weights})
        return ScheduleStep(
            operation="linear",
            parameter=_NO_PARAMETER,
            num_nodes=len(combinations),
            operands=tuple(self._gather_weighted_operand(combinations, step_index) for step_index in source_steps),
            constants=Interval(lower_offsets, upper_offsets),
        )

    def _gather_weighted_operand(self, combinations: list[LinearCombination], step_index: int) -> Operand:
        """Collect the part of some linear combinations that comes from one earlier step.

        Each combination is a sum of terms weight · node. This function takes the terms whose node is computed by the
        step `step_index`. Every combination has the same number of such terms.

        Return an `Operand` with the nodes' rows in that step and their weights. Both have the axes (term, combination).
        """
        rows_by_combination = []
        weights_by_combination = []
        are_all_plus_or_minus_one = True  # Products with such weights have no rounding errors.
        for combination in combinations:
            nodes_of_step = [node for node in combination.weights if self.locations[node].step_index == step_index]
            nodes_of_step.sort(key=lambda node: self.locations[node].row)
            exact_weights = [combination.weights[node] for node in nodes_of_step]
            rows_by_combination.append([self.locations[node].row for node in nodes_of_step])

            weights_by_combination.append([round_factor(weight) for weight in exact_weights])
            are_all_plus_or_minus_one &= all(weight in (1, -1) for weight in exact_weights)

        # The steps are evaluated on many boxes at once, so the weights get a third axis that broadcasts over the boxes.
        rows = np.ascontiguousarray(np.array(rows_by_combination, int).T)
        weights = np.ascontiguousarray(np.array(weights_by_combination).T)[:, :, None]
        return Operand(step_index, rows, weights, are_signs=are_all_plus_or_minus_one)


def _collect_needed_nodes(graph: ExpressionGraph, outputs: Sequence[int]) -> dict[int, LinearCombination | None]:
    """Find the nodes of a graph that must be computed for the `outputs`, and return them as the keys of a dictionary.

    A linear node maps to its expansion offset + Σ weight · node, and any other node to None. The sums and factors
    inside an expansion are not needed themselves, except for sums with several users, which are computed once.
    """
    is_shared = _mark_shared_sums(graph, outputs)
    needed: dict[int, LinearCombination | None] = {}
    pending = list(outputs)
    while pending:
        index = pending.pop()
        if index in needed:
            continue
        node = graph.nodes[index]
        if node.operation in _LINEAR_OPERATIONS:
            combination = expand_linear(graph, index, is_shared)
            needed[index] = combination
            pending.extend(combination.weights)  # the keys are the nodes of its terms
        else:
            needed[index] = None
            pending.extend(node.operands)
    return needed


def _mark_shared_sums(graph: ExpressionGraph, outputs: Sequence[int]) -> list[bool]:
    """Mark the sums that have several users, directly or through a constant factor. These are computed once.

    If they were expanded into each user, the sums of a long scan would grow quadratically.
    """
    use_counts = Counter(outputs)
    for index in reversed(range(len(graph.nodes))):
        if use_counts[index] > 0:
            use_counts.update(graph.nodes[index].operands)

    is_shared = [False] * len(graph.nodes)
    for index, node in enumerate(graph.nodes):
        unscaled = node.operands[0] if node.operation == "scale" else index
        if use_counts[index] > 1 and graph.nodes[unscaled].operation == "sum":
            is_shared[unscaled] = True
    return is_shared
