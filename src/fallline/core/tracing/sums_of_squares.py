"""Recognize a traced program as a sum of squares.

`jnp.sum((model(x) - y) ** 2)` is such a program. Its residuals allow much better steps than the sum alone.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

import jax.extend.core as jex
import numpy as np
from jaxtyping import Array, ArrayLike

from ._traversal import Atom, array_type
from .layout import evaluate_jaxpr

__all__ = ["Term", "compute_square_bases", "match_sum_of_squares"]

_INPUT = -1  # in the place of an equation's index


class Term(NamedTuple):
    """The part `weight` · Σ v^(2 `power`) of a sum of squares.

    The array v has this `variable_index` among the results of the equation with the index `equation`, or, if that is
    −1, among the inputs of the program.
    """

    equation: int
    variable_index: int
    power: int
    weight: float


def match_sum_of_squares(jaxpr: jex.Jaxpr, num_constants: int, *, up_to_constant: bool = True) -> tuple[Term, ...]:
    """Return the terms of a program that computes a sum of squares, up to a constant; no terms for any other program.

    Its first inputs, `num_constants` of them, are captured arrays.
    """
    if len(jaxpr.outvars) != 1:
        return ()
    matcher = _SquareMatcher(jaxpr, num_constants, up_to_constant)
    is_sum_of_squares = matcher.match(jaxpr.outvars[0], weight=1.0)
    return tuple(matcher.terms) if is_sum_of_squares else ()


class _SquareMatcher:
    """Walks back from a program's result through sums and constant factors, and collects the squares in `terms`."""

    def __init__(self, jaxpr: jex.Jaxpr, constant_count: int, up_to_constant: bool):
        """Index the variables of a program whose first `constant_count` inputs are captured arrays."""
        self._eqns = jaxpr.eqns
        self._allows_constant = up_to_constant
        self.terms: list[Term] = []

        # For each variable but the captured arrays: the index of its equation, and its position among the results.
        self._origins: dict[jex.Var, tuple[int, int]] = {}
        for index, eqn in enumerate(jaxpr.eqns):
            for position, variable in enumerate(eqn.outvars):
                self._origins[variable] = index, position
        for position in range(constant_count, len(jaxpr.invars)):
            self._origins[jaxpr.invars[position]] = _INPUT, position

    def match(self, atom: Atom, weight: float) -> bool:
        """Tell whether `weight` · sum(`atom`) is a sum of squares, and append each square found to `self.terms`.

        The search walks backward through sums and positive constant factors, until it meets even powers.
        """
        # A constant term must be 0, unless the matcher was told to allow any constant.
        if isinstance(atom, jex.Literal):
            return self._allows_constant or not np.any(atom.val)

        eqn = self._find_producer(atom)
        if eqn is None:  # An input or a captured array is not known to be a square.
            return False

        name = eqn.primitive.name
        if name in ("reduce_sum", "squeeze", "reshape", "copy"):
            return self.match(eqn.invars[0], weight)
        if name == "add":  # sum(a + b) = sum(a) + sum(b)
            return all(self.match(operand, weight) for operand in eqn.invars)

        half_exponent = _match_even_power(eqn)
        if half_exponent is not None:
            return self._add_term(eqn.invars[0], half_exponent, weight)

        scaling = _match_positive_factor(eqn)
        if scaling is not None:
            factor, operand = scaling
            return self.match(operand, weight * factor)
        return False

    def _find_producer(self, variable: jex.Var) -> jex.JaxprEqn | None:
        """Return the equation that computes a variable, or None for an input or a captured array."""
        if variable not in self._origins:
            return None
        eqn_index, _ = self._origins[variable]
        return None if eqn_index == _INPUT else self._eqns[eqn_index]

    def _add_term(self, base: Atom, power: int, weight: float) -> bool:
        """Collect a term, unless its base is a constant array. Tell whether it was collected."""
        if base not in self._origins:
            return False
        equation, position = self._origins[base]
        self.terms.append(Term(equation, position, power, weight))
        return True


def _match_even_power(eqn: jex.JaxprEqn) -> int | None:
    """Return p if an equation computes v^(2p) of its first operand v, or the sum of these; otherwise None."""
    name = eqn.primitive.name
    if name == "integer_pow":
        exponent = eqn.params["y"]
        return exponent // 2 if exponent > 0 and exponent % 2 == 0 else None

    has_equal_operands = len(eqn.invars) == 2 and eqn.invars[0] is eqn.invars[1]
    is_product = name == "mul" or (name == "dot_general" and array_type(eqn.outvars[0]).shape == ())
    return 1 if name == "square" or (is_product and has_equal_operands) else None


def _match_positive_factor(eqn: jex.JaxprEqn) -> tuple[float, Atom] | None:
    """Return the pair (c, v) if an equation multiplies a variable v by a positive constant c, and otherwise None.

    The recognized forms are v · c, c · v, and v / d with c = 1 / d.
    """
    name = eqn.primitive.name
    if name not in ("mul", "div"):
        return None

    left, right = eqn.invars
    left_constant = _read_number(left)
    right_constant = _read_number(right)

    if left_constant is None and right_constant is not None and right_constant > 0:
        factor = right_constant if name == "mul" else 1 / right_constant
        return (factor, left) if factor > 0 else None  # A division by infinity gives the factor 0.
    if name == "mul" and right_constant is None and left_constant is not None and left_constant > 0:
        return left_constant, right
    return None


def _read_number(atom: Atom) -> float | None:
    """Return the value of a scalar literal, or None for anything else."""
    if isinstance(atom, jex.Literal) and np.ndim(atom.val) == 0:
        return float(atom.val)
    return None


def compute_square_bases(
    jaxpr: jex.Jaxpr,
    terms: Sequence[Term],
    inputs: Sequence[ArrayLike],
    evaluate: Callable[[jex.Jaxpr, Sequence[ArrayLike]], list[Array]] = evaluate_jaxpr,
) -> list[Array]:
    """Compute the array that each term squares, for these inputs of the program."""
    bases = []
    for term in terms:
        variables = jaxpr.invars if term.equation == _INPUT else jaxpr.eqns[term.equation].outvars
        bases.append(variables[term.variable_index])
    return evaluate(jaxpr.replace(outvars=bases), inputs)
