"""A function as a graph of scalar operations on real numbers, in which equal subexpressions are one node.

Nothing is rounded while the graph is built: constant factors are exact fractions.
"""

from __future__ import annotations

import math
import operator
from collections.abc import Iterable
from fractions import Fraction
from typing import NamedTuple

from .primitives import name_set

__all__ = ["TRUTH_OPERATIONS", "ExpressionGraph", "Node", "NodeId", "Untranslatable"]

_MAX_NODES = 500_000  # building more takes over ten seconds, and leaves a few hundred boxes a minute
_MAX_EXACT_INTEGER = 2**26  # the product of two smaller integers has at most 52 bits

# These have a value wherever their operands have one.
_ALWAYS_DEFINED_OPERATIONS = name_set(
    "variable sum scale mul max abs exp expm1 sin cos tanh logistic atan erf logaddexp select"
)
TRUTH_OPERATIONS = name_set("lt le eq is_defined is_finite")  # false where an operand has no value


def _is_safe_factor(number: float) -> bool:
    """Tell whether a constant may become a factor. Products of three such factors neither overflow nor underflow."""
    return number == 0 or 1e-90 < abs(number) < 1e90


class Untranslatable(Exception):
    """A function has no graph. The message completes the sentence "There is no proof, since …"."""


class NodeId(int):
    """The index of a node. Only a graph makes one, so that a number cannot be taken for a node."""

    __slots__ = ()


class Node(NamedTuple):
    """An operation on earlier nodes. `parameter` is a variable's index, a constant, a factor or an exponent."""

    operation: str
    operands: tuple[int, ...] = ()
    parameter: float | Fraction = 0


class ExpressionGraph:
    """The `nodes` in the order of their evaluation. The arithmetic methods take and return indices of nodes."""

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self._indices: dict[Node, NodeId] = {}
        self._is_defined_everywhere: list[bool] = []

    def apply(self, operation: str, *operands: int, parameter: float | Fraction = 0) -> int:
        """Return the node of an operation, which is added unless the graph has it already."""
        node = Node(operation, operands, parameter)
        index = self._indices.setdefault(node, NodeId(len(self.nodes)))
        is_new = index == len(self.nodes)
        if is_new:
            if index == _MAX_NODES:
                raise Untranslatable(f"the function has more than {_MAX_NODES:,} scalar operations")
            self._is_defined_everywhere.append(self._infer_defined_everywhere(node))
            self.nodes.append(node)
        return index

    def _infer_defined_everywhere(self, node: Node) -> bool:
        """Tell whether a new node is known to be defined at every point, as exp(x) is and log(x) is not.

        The answer is inferred from the answers for the node's operands, which are in the graph already.
        """
        if node.operation == "constant":
            value = node.parameter
            return math.isfinite(value)
        if node.operation in TRUTH_OPERATIONS:  # A comparison with an undefined operand is false, not undefined.
            return True

        if node.operation == "select":
            # In where(isfinite(u), u, fallback), u is taken only where it is defined, so the fallback alone decides.
            condition, if_false, if_true = node.operands
            is_guarded = self.nodes[condition] == Node("is_finite", (if_true,))
            if is_guarded:
                return self.is_defined_everywhere(if_false)

        # Every other node, including an unguarded `select`, needs an unrestricted domain and defined operands.
        if node.operation == "power":
            exponent = node.parameter
            has_unrestricted_domain = exponent > 0 and exponent % 1 == 0
        else:
            has_unrestricted_domain = node.operation in _ALWAYS_DEFINED_OPERATIONS
        return has_unrestricted_domain and all(map(self.is_defined_everywhere, node.operands))

    def is_defined_everywhere(self, index: int) -> bool:
        """Tell whether a node is known to have a value at every point."""
        return self._is_defined_everywhere[index]

    def constant(self, value: float) -> int:
        """Return the node of a number. All NaNs become the same object, and so share a node."""
        return self.apply("constant", parameter=math.nan if math.isnan(value) else float(value))

    def constant_value(self, index: int) -> float | None:
        """Return the value of a finite constant, or None for any other node."""
        node = self.nodes[index]
        is_finite_constant = node.operation == "constant" and self._is_defined_everywhere[index]
        return float(node.parameter) if is_finite_constant else None

    def sum(self, operands: Iterable[int]) -> int:
        """Return the node of a sum. Zeros are dropped, and a sum of small integers becomes a constant."""
        terms = sorted(operand for operand in operands if self.constant_value(operand) != 0)
        if all(map(self._is_small_integer_constant, terms)):
            return self.constant(sum(float(self.nodes[term].parameter) for term in terms))
        if len(terms) == 1:
            return terms[0]
        return self.apply("sum", *terms)

    def _is_small_integer_constant(self, index: int) -> bool:
        """Tell whether a node is a constant such as an index, with which sums and products are exact."""
        number = self.constant_value(index)
        return number is not None and number.is_integer() and abs(number) < _MAX_EXACT_INTEGER

    def scale(self, factor: Fraction | int, operand: int) -> int:
        """Return the node of `factor` times the node `operand`.

        Nested factors are merged in exact arithmetic, so that 2·(3·u) becomes 6·u.
        """
        inner_factor, base = self._split_factor(operand)
        total_factor = Fraction(factor)
        if inner_factor != 1:  # Multiplying fractions is slow, so a factor of 1 is skipped.
            total_factor *= inner_factor

        # The product 0·u is 0 only where u is defined.
        if total_factor == 0 and self.is_defined_everywhere(base):
            return self.constant(0.0)

        # A product of two small integers is exact in floating point, so it can be folded into one constant.
        is_small_integer_factor = total_factor.denominator == 1 and abs(total_factor) < _MAX_EXACT_INTEGER
        if is_small_integer_factor and self._is_small_integer_constant(base):
            base_value = self.nodes[base].parameter  # The parameter of a constant node is its value.
            return self.constant(float(total_factor * base_value))

        if total_factor == 1:
            return base
        return self.apply("scale", base, parameter=total_factor)

    def _split_factor(self, index: int) -> tuple[Fraction | int, int]:
        """Split a node into a constant factor and the node that it multiplies."""
        node = self.nodes[index]
        if node.operation == "scale":
            return Fraction(node.parameter), node.operands[0]
        return 1, index

    def add(self, a: int, b: int) -> int:
        return self.sum((a, b))

    def neg(self, a: int) -> int:
        return self.scale(-1, a)

    def sub(self, a: int, b: int) -> int:
        return self.sum((a, self.neg(b)))

    def mul(self, a: int, b: int) -> int:
        """Return the node of the product of two nodes, with all constant factors pulled out.

        A square and x·log x each become one node, since interval arithmetic would treat their factors as independent.
        """
        # A product with a finite constant becomes an exact scaling, unless the constant could overflow or underflow.
        for candidate, other in ((a, b), (b, a)):
            constant = self.constant_value(candidate)
            if constant is not None and _is_safe_factor(constant):
                return self.scale(Fraction(constant), other)

        factor_a, base_a = self._split_factor(a)
        factor_b, base_b = self._split_factor(b)

        # Sorting gives u·v and v·u the same node. It also puts log(u) second, since that node was made after u.
        first, second = sorted((base_a, base_b))
        if first == second:
            product = self.constant_power(first, 2.0)
        elif self.nodes[second] == Node("log", (first,)):
            product = self.apply("xlogx", first)
        else:
            product = self.apply("mul", first, second)
        return self.scale(factor_a * factor_b, product)

    def div(self, a: int, b: int) -> int:
        """Return the node of a / b, as a product with the reciprocal."""
        divisor = self.constant_value(b)
        if divisor is not None and divisor != 0 and _is_safe_factor(divisor):
            return self.scale(1 / Fraction(divisor), a)
        factor, unscaled = self._split_factor(b)
        if factor == 0:
            return self.mul(a, self.constant_power(b, -1.0))
        return self.scale(1 / Fraction(factor), self.mul(a, self.constant_power(unscaled, -1.0)))

    def constant_power(self, a: int, exponent: float) -> int:
        """Return the node of a power whose exponent is a finite number, not a node."""
        if exponent == 0:
            return self.constant(1.0)
        if exponent == 1:
            return a
        return self.apply("power", a, parameter=float(exponent))

    def pow(self, a: int, b: int) -> int:
        """Return the node of any power, as ±exp(b·log|a|). A negative base has a power only at integer exponents."""
        magnitude = self.apply("exp", self.mul(b, self.apply("log", self.apply("abs", a))))
        if self.is_positive_constant(a):
            return magnitude
        return self.mul(self.apply("sign_of_power", a, b), magnitude)

    def is_positive_constant(self, index: int) -> bool:
        number = self.constant_value(index)
        return number is not None and number > 0

    def max(self, a: int, b: int) -> int:
        if self.constant_value(a) is not None and self.constant_value(b) is not None:
            return a if self.nodes[a].parameter > self.nodes[b].parameter else b
        if a == b:
            return a
        return self.apply("max", *sorted((a, b)))

    def min(self, a: int, b: int) -> int:
        return self.neg(self.max(self.neg(a), self.neg(b)))

    def logical_not(self, a: int) -> int:
        """Negate a truth value, which is a node with the values 0 and 1."""
        return self.sub(self.constant(1.0), a)

    def select(self, condition: int, if_false: int, if_true: int) -> int:
        """Return the node that chooses between two nodes by a truth value."""
        constant_condition = self.constant_value(condition)
        if constant_condition is not None:
            return if_true if constant_condition else if_false
        if if_true == if_false:
            return if_true
        return self.apply("select", condition, if_false, if_true)

    def compare(self, relation: str, a: int, b: int) -> int:
        """Return the truth value of the relation "lt", "le" or "eq" between two nodes."""
        if self.nodes[a].operation == self.nodes[b].operation == "constant":
            return self.constant(getattr(operator, relation)(self.nodes[a].parameter, self.nodes[b].parameter))
        if a == b and relation == "eq":  # a test for NaN
            return self.constant(1.0) if self._is_defined_everywhere[a] else self.apply("is_defined", a)
        return self.apply(relation, a, b)
