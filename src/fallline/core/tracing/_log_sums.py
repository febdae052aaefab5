"""Logarithms of sums of exponentials, without the maximum that programs subtract to prevent overflow.

That shift cancels in exact arithmetic, but not in intervals. The identities here hold for any shift.
"""

from __future__ import annotations

import functools
from fractions import Fraction

from ._expression_graph import ExpressionGraph

__all__ = ["add", "log"]


def log(graph: ExpressionGraph, argument: int) -> int:
    """Return the node of the logarithm of the node `argument`, and simplify it if it is a log-sum-exp.

    A shift s that all exponents share is moved out of the logarithm:

        log Σ wᵢ exp(aᵢ + s) = s + log Σ wᵢ exp(aᵢ).

    The same holds for log|Σ …|. If the weights wᵢ are positive constants, the rest becomes a chain of `logaddexp`.
    """
    inside_abs = _match_unary(graph, argument, "abs")
    summands = _list_summands(graph, argument if inside_abs is None else inside_abs)
    matches = [_match_weighted_exponential(graph, summand) for summand in summands]
    exponentials = [match for match in matches if match is not None]
    is_sum_of_exponentials = len(summands) >= 2 and len(exponentials) == len(summands)
    if not is_sum_of_exponentials:
        return graph.apply("log", argument)

    weights = [weight for weight, _ in exponentials]
    shift_terms, exponents = _extract_common_shift(graph, [exponent for _, exponent in exponentials])

    # With positive weights, wᵢ exp(aᵢ) = exp(aᵢ + log wᵢ), and the absolute value has no effect.
    if all(map(graph.is_positive_constant, weights)):
        log_weights = [graph.constant(0.0) if graph.constant_value(w) == 1 else graph.apply("log", w) for w in weights]
        logaddexp = functools.partial(graph.apply, "logaddexp")
        logarithm = functools.reduce(logaddexp, map(graph.add, exponents, log_weights))
    else:
        total = graph.sum(graph.mul(w, graph.apply("exp", a)) for w, a in zip(weights, exponents, strict=True))
        logarithm = graph.apply("log", total if inside_abs is None else graph.apply("abs", total))
    return graph.sum([logarithm, *shift_terms])


def _extract_common_shift(graph: ExpressionGraph, exponents: list[int]) -> tuple[list[int], list[int]]:
    """Split the nodes `exponents` into the form aᵢ + s, where the shift s is common to all of them.

    The shift consists of the summands that occur exactly once in every exponent.

    Return the summands of s, and the nodes aᵢ.
    """
    terms_by_exponent = [_list_summands(graph, exponent) for exponent in exponents]

    shift_terms = []
    for candidate in set(terms_by_exponent[0]):
        if all(terms.count(candidate) == 1 for terms in terms_by_exponent):
            shift_terms.append(candidate)

    remainders = []
    for terms in terms_by_exponent:
        remainders.append(graph.sum(term for term in terms if term not in shift_terms))
    return shift_terms, remainders


def add(graph: ExpressionGraph, first: int, second: int) -> int:
    """Return the node of a sum, and recognize max(a, b) + log1p(exp(−|a − b|)) as logaddexp(a, b)."""
    if graph.nodes[first].operation == "max":
        a, b = graph.nodes[first].operands
        exponential = _match_unary(graph, second, "log1p")
        exponent = _match_unary(graph, exponential, "exp")
        distance = _match_unary(graph, exponent, "scale", parameter=-1)
        difference = _match_unary(graph, distance, "abs")
        if difference is not None and difference in (graph.sub(a, b), graph.sub(b, a)):
            return graph.apply("logaddexp", a, b)
    return graph.add(first, second)


def _match_unary(graph: ExpressionGraph, index: int | None, operation: str, parameter: int = 0) -> int | None:
    """Return the operand of a node if it applies this unary operation. Return None otherwise, and for no node."""
    if index is None:
        return None
    node = graph.nodes[index]
    is_match = node.operation == operation and node.parameter == parameter
    return node.operands[0] if is_match else None


def _list_summands(graph: ExpressionGraph, index: int) -> tuple[int, ...]:
    node = graph.nodes[index]
    return node.operands if node.operation == "sum" else (index,)


def _match_weighted_exponential(graph: ExpressionGraph, index: int) -> tuple[int, int] | None:
    """Return the pair of nodes (w, a) if the node `index` has the form w·exp(a), and None otherwise."""
    operation, operands, factor = graph.nodes[index]
    if operation == "exp":
        return graph.constant(1.0), operands[0]
    if operation == "mul":
        for weight, other in (operands, operands[::-1]):
            if graph.nodes[other].operation == "exp":
                return weight, graph.nodes[other].operands[0]
    if operation != "scale":
        return None

    # A "scale" node multiplies its operand by the exact fraction `factor`, which becomes part of the weight.
    inner = _match_weighted_exponential(graph, operands[0])
    if inner is None:
        return None
    weight, exponent = inner

    # Use a plain constant as the weight if a float holds it exactly. The first test keeps `float` from overflowing.
    is_exact_float = abs(factor) < 2**1023 and float(factor) == factor
    if graph.constant_value(weight) == 1 and is_exact_float:
        return graph.constant(float(factor)), exponent
    return graph.scale(Fraction(factor), weight), exponent
