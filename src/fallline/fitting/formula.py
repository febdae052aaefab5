"""Formulas such as `a*exp(-b*x) + c`: read from text, never run as Python, and computed with NumPy or JAX."""

from __future__ import annotations

import dataclasses
import itertools
import unicodedata
from collections.abc import Collection, Mapping, Sequence
from types import ModuleType

import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from .formula_functions import FUNCTIONS, Tree, evaluate_tree, names_in
from .formula_parser import parse_with_terms
from .formula_tokens import FORMULA_ARGUMENT

__all__ = ["FORMULA_ARGUMENT", "FUNCTIONS", "Formula", "Tree", "parse_formula"]

_WEAK_RULE_WEIGHT = 1e-3  # of a rule of dimensional analysis that another one may overrule


@dataclasses.dataclass(frozen=True)
class Formula:
    """A formula, the names in it in their order, and the text and the tree of each term of its outermost sum."""

    text: str
    tree: Tree
    names: tuple[str, ...]
    terms: tuple[tuple[str, Tree], ...] = dataclasses.field(default=(), compare=False, repr=False)

    def __call__(self, values: Mapping[str, PyTree], xp: ModuleType = jnp) -> PyTree:
        """Evaluate the formula for these values of its names; `xp` is `jax.numpy` or `numpy`."""
        return evaluate_tree(self.tree, values, xp)

    def substitute(self, name: str, value: Tree) -> Formula:
        """Return the formula with a number or a tree in place of a name."""
        tree = _substitute(self.tree, name, value)
        terms = tuple((text, _substitute(term, name, value)) for text, term in self.terms)
        names = (new for old in self.names for new in (names_in(value) if old == name else [old]))
        return Formula(self.text, tree, tuple(dict.fromkeys(names)), terms)

    def find_linear_names(self, names: Sequence[str]) -> list[str]:
        """Greedily choose some of these names in which the formula is jointly linear: a and c of `a*exp(-b*x) + c`."""
        _, nonlinear_pairs = _find_nonlinear_pairs(self.tree)
        linear: list[str] = []
        for name in names:
            if not any(frozenset((name, other)) in nonlinear_pairs for other in (*linear, name)):
                linear.append(name)
        return linear

    def derive_units(self, known_names: Sequence[str]) -> dict[str, np.ndarray]:
        """Find the units of the formula's parameters by dimensional analysis.

        A unit is a vector of exponents: one for each of the `known_names`, and a last one for the formula's value y.
        In `y = a*exp(-b*x)` with the known name x, b has the unit x⁻¹ y⁰ = (-1, 0), and a has the unit x⁰ y¹ = (0, 1).

        Return the unit of each name that is not known.
        """
        unknown_names = [name for name in self.names if name not in known_names]

        # During the analysis, a unit is a longer vector: it has an exponent for every symbol, even an unknown one. So
        # each symbol starts as a one-hot vector. The name "" stands for y.
        value_symbol = ""
        index_by_symbol = {name: index for index, name in enumerate([*unknown_names, *known_names, value_symbol])}
        one_hot_by_symbol = {name: np.eye(len(index_by_symbol))[index] for name, index in index_by_symbol.items()}

        # Each condition is a product of symbols that must be dimensionless, such as b·x in exp(-b*x). Walking the tree
        # appends these conditions. The last condition is formula / y.
        conditions: list[np.ndarray] = []
        formula_unit = _derive_unit(self.tree, one_hot_by_symbol, conditions)
        conditions.append(formula_unit - one_hot_by_symbol[value_symbol])

        # Each row is a condition. Inserting the unknown units, the rows of `exponents`, must make every row vanish:
        # unknown_columns · exponents + known_columns = 0. These equations may be contradictory or too few, so least
        # squares solves them, for −exponents.
        condition_matrix = np.array(conditions)
        unknown_columns = condition_matrix[:, : len(unknown_names)]
        known_columns = condition_matrix[:, len(unknown_names) :]
        negated_exponents, *_ = np.linalg.lstsq(unknown_columns, known_columns, rcond=1e-9)
        exponents = np.round(-negated_exponents, decimals=2)  # Rounding makes whole exponents exact.
        return dict(zip(unknown_names, exponents, strict=True))


def parse_formula(text: str, columns: Sequence[str] = (), parameters: Collection[str] = ()) -> Formula:
    """Read a formula. `equation.parse_equation` reads one with a left side, and checks it against the columns.

    One of the `columns` may be typed in quotes or in any of its spellings (`time (s)`, `time_s`, `time`); the formula
    has it by its own name. Columns and declared `parameters` take precedence over the constants `pi` and `e`.

    **Raises:** `InputError` for text that is no formula or has two readings, and for unknown functions.
    """
    text = unicodedata.normalize("NFC", text).strip()
    return Formula(text, *parse_with_terms(text, columns, parameters))


def _substitute(tree: Tree, name: str, value: Tree) -> Tree:
    if isinstance(tree, tuple):
        return (tree[0], *(_substitute(operand, name, value) for operand in tree[1:]))
    return value if tree == name else tree


def _find_nonlinear_pairs(tree: Tree) -> tuple[set[str], set[frozenset[str]]]:
    """Return the names in a formula's tree, and the pairs of them whose mixed second derivative may not vanish.

    A name in which the formula is not linear forms such a pair with itself.

    A tree is a number, a name, or a tuple of an operator or function and its operands. A pair is a frozen set, so that
    of a name with itself has one element.
    """
    if not isinstance(tree, tuple):
        return ({tree} if isinstance(tree, str) else set()), set()

    def pair_up(first: set[str], second: set[str]) -> set[frozenset[str]]:
        return {frozenset(pair) for pair in itertools.product(first, second)}

    operator, *operands = tree
    names_by_operand, pairs_by_operand = zip(*map(_find_nonlinear_pairs, operands), strict=True)
    names = set[str]().union(*names_by_operand)
    pairs = set[frozenset[str]]().union(*pairs_by_operand)

    # A sum adds no pairs. A product couples the names of one factor with those of the other, and a quotient is also
    # nonlinear in its divisor. Any function or power may couple all of its names.
    if operator in ("*", "/"):
        left_names, right_names = names_by_operand
        pairs |= pair_up(left_names, right_names)
        if operator == "/":
            pairs |= pair_up(right_names, right_names)
    elif operator not in ("+", "-"):
        pairs = pair_up(names, names)
    return names, pairs


def _derive_unit(tree: Tree, unit_by_name: Mapping[str, np.ndarray], rules: list[np.ndarray]) -> np.ndarray:
    """Derive the unit of a formula's tree, as a vector of powers of the units of its names.

    Multiplying two quantities adds their vectors. Some quantities must be dimensionless, such as an exponent or the
    ratio of two summands. Their vectors are appended to `rules`, in place. The caller then solves for units that make
    all these vectors 0, by least squares.
    """
    dimensionless = np.zeros(len(unit_by_name))
    if not isinstance(tree, tuple):
        return unit_by_name[tree] if isinstance(tree, str) else dimensionless

    operator, *operands = tree
    operand_units = [_derive_unit(operand, unit_by_name, rules) for operand in operands]
    match operator:
        case "+" | "-" | "maximum" | "minimum" | "hypot":
            rules.append(operand_units[0] - operand_units[1])
            return operand_units[0]
        case "*":
            return operand_units[0] + operand_units[1]
        case "/":
            return operand_units[0] - operand_units[1]
        case "sqrt":
            return operand_units[0] / 2
        case "cbrt":
            return operand_units[0] / 3
        case "abs" | "real" | "imag" | "radians" | "degrees":
            return operand_units[0]
        case "^" if isinstance(operands[1], int | float):
            return operand_units[0] * operands[1]
        case "^" | "log" | "log10" | "log2":
            # The base or argument should be dimensionless, but it need not be: in log(x), the unit of x only adds a
            # constant. So this rule gets a small weight in the least-squares solution.
            rules.append(_WEAK_RULE_WEIGHT * operand_units[0])

            # The exponent of a power must be dimensionless.
            rules += operand_units[1:]
        case "arctan2":
            rules.append(operand_units[0] - operand_units[1])
        case "sign" | "heaviside" | "angle":  # their argument may have any unit
            pass
        case _:  # exp, sin and the like need arguments without a unit
            rules += operand_units
    return dimensionless
