"""Formulas such as `a*exp(-b*x) + c`: read from text, never run as Python, and computed with NumPy or JAX.

A formula is a tree: a number, a name, or a tuple of an operator or function and what it is applied to.
"""

from __future__ import annotations

import dataclasses
import math
import re
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

import jax.numpy as jnp
import numpy as np
from jax.scipy import special as jax_special
from scipy import special

from ..core.errors import InputError

__all__ = ["FUNCTIONS", "Formula", "Tree", "parse"]

Tree = Any  # a number, a name, or a tuple

ARGUMENT = "FORMULA"
FUNCTIONS = {
    **{name: name for name in ("exp", "log", "log10", "log2", "sqrt", "abs", "erf")},
    **{name: name for name in ("sin", "cos", "tan", "arcsin", "arccos", "arctan", "sinh", "cosh", "tanh")},
    **{"ln": "log", "asin": "arcsin", "acos": "arccos", "atan": "arctan"},
}
"""The functions that a formula may use, with their names in NumPy."""

_CONSTANTS = {"pi": math.pi}
_TOKEN = re.compile(r"(?:\d+\.?\d*|\.\d+)(?:[eE][+-]?\d+)?|[^\W\d]\w*|\*\*|[-+*/^()]")
_LONGEST = 300  # numbers, names and signs
_ANY_UNITS = 1e-3  # the weight of a rule of units that another one may overrule


@dataclasses.dataclass(frozen=True)
class Formula:
    """A formula, and the names in it, in their order."""

    text: str
    tree: Tree
    names: tuple[str, ...]

    def __call__(self, values: Mapping[str, Any], library: ModuleType = jnp) -> Any:
        """The value where each name has that value; `library` is NumPy or JAX's NumPy."""
        return _value(self.tree, values, library)

    def linear(self, names: Sequence[str]) -> list[str]:
        """Some of these names in which together the formula is linear: `a` and `c` of `a*exp(-b*x) + c`."""
        _, products = _products(self.tree)
        found: list[str] = []
        for name in names:
            if not any(frozenset((name, other)) in products for other in (*found, name)):
                found.append(name)
        return found

    def units(self, known: Sequence[str]) -> dict[str, np.ndarray]:
        """The units of each name, as powers of the units of the `known` names and, last, of the formula's value.

        In `a*exp(-b*x)` with the known name x, b has the powers (-1, 0) and a has (0, 1).
        """
        symbols = [name for name in self.names if name not in known]
        places = {name: i for i, name in enumerate([*symbols, *known, ""])}
        rules: list[np.ndarray] = []  # linear combinations of the units of the symbols that must be zero
        unit = _units(self.tree, {name: np.eye(len(places))[i] for name, i in places.items()}, rules)
        rules.append(unit - np.eye(len(places))[places[""]])
        table = np.array(rules)
        powers = -np.linalg.lstsq(table[:, : len(symbols)], table[:, len(symbols) :], rcond=1e-9)[0]
        return dict(zip(symbols, np.round(powers, 2), strict=True))


def parse(text: str) -> Formula:
    """Read a formula.

    **Raises:** `InputError` for text that is no formula, and for unknown functions.
    """
    text = text.strip()
    reader = _Reader(text)
    try:
        tree = reader.sum()
    except RecursionError:
        raise InputError(ARGUMENT, f"{len(text)} characters", "a formula with fewer brackets in each other") from None
    if reader.next:
        raise reader.error("an operator")
    return Formula(text, tree, tuple(dict.fromkeys(reader.names)))


class _Reader:
    """Reads a formula from left to right, with a method for each level of precedence."""

    def __init__(self, text: str):
        self.text, self.names, self.at = text, list[str](), 0
        self.tokens: list[str] = []
        self.places: list[int] = []
        place = 0
        while place < len(text):
            if text[place].isspace():
                place += 1
                continue
            token = _TOKEN.match(text, place)
            if token is None:
                expected = "numbers, names, + - * / ^ and round brackets"
                raise InputError(ARGUMENT, f"{text[place]!r} at character {place + 1} of {text!r}", expected)
            self.tokens.append("^" if token[0] == "**" else token[0])
            self.places.append(place + 1)
            place = token.end()
        if len(self.tokens) > _LONGEST:
            got = f"{len(self.tokens)} numbers, names and signs"
            raise InputError(ARGUMENT, got, f"a formula of at most {_LONGEST}")

    @property
    def next(self) -> str:
        """The next token; empty at the end."""
        return self.tokens[self.at] if self.at < len(self.tokens) else ""

    def take(self, *wanted: str) -> str:
        """The next token if it is one of these, which is then read; otherwise nothing."""
        if self.next and self.next in wanted:
            self.at += 1
            return self.tokens[self.at - 1]
        return ""

    def error(self, expected: str) -> InputError:
        got = f"{self.next!r} at character {self.places[self.at]}" if self.next else "the end"
        return InputError(ARGUMENT, f"{got} of {self.text!r}", expected)

    def sum(self) -> Tree:
        left = self.product()
        while operator := self.take("+", "-"):
            left = self.joined(operator, left, self.product())
        return left

    def product(self) -> Tree:
        left = self.signed()
        while operator := self.take("*", "/"):
            left = self.joined(operator, left, self.signed())
        return left

    def signed(self) -> Tree:
        if self.take("-"):
            return self.joined("*", -1, self.signed())
        self.take("+")
        return self.power()

    def power(self) -> Tree:
        base = self.single()
        return self.joined("^", base, self.signed()) if self.take("^") else base

    def single(self) -> Tree:
        token = self.next
        if self.take("("):
            return self.closed()
        if not token or not (token[0].isalnum() or token[0] in "._"):
            raise self.error("a number, a name or a bracket")
        is_function = self.tokens[self.at + 1 : self.at + 2] == ["("]
        if is_function and token not in FUNCTIONS:
            raise self.error(f"an operator before the bracket, or one of the functions {', '.join(FUNCTIONS)}")
        self.at += 1
        if token[0].isdigit() or token[0] == ".":
            return _number(float(token))
        if is_function:
            self.at += 1
            return self.joined(token, self.closed())
        if token in FUNCTIONS:
            raise self.error(f"a bracket: {token} is a function")
        if token not in _CONSTANTS:
            self.names.append(token)
        return _CONSTANTS.get(token, token)

    def joined(self, operator: str, *parts: Tree) -> Tree:
        """An operator or function with what it is applied to; of numbers alone, the result."""
        if any(isinstance(part, str | tuple) for part in parts):
            return (operator, *parts)
        with np.errstate(all="ignore"):
            number = float(_value((operator, *map(np.float64, parts)), {}, np))
        if not math.isfinite(number):
            raise InputError(ARGUMENT, f"{number} from {operator!r} in {self.text!r}", "finite numbers")
        return _number(number)

    def closed(self) -> Tree:
        inside = self.sum()
        if not self.take(")"):
            raise self.error("an operator or ')'")
        return inside


def _number(number: float) -> float | int:
    """Whole numbers as integers, since powers of these have derivatives everywhere."""
    return int(number) if number.is_integer() and abs(number) < 2**31 else number


def _value(tree: Tree, values: Mapping[str, Any], library: ModuleType) -> Any:
    if isinstance(tree, str):
        return values[tree]
    if not isinstance(tree, tuple):
        return tree
    operator, *parts = tree
    first, *rest = (_value(part, values, library) for part in parts)
    match operator:
        case "+":
            return first + rest[0]
        case "-":
            return first - rest[0]
        case "*":
            return first * rest[0]
        case "/":
            return first / rest[0]
        case "^":
            return first ** rest[0]
        case "erf":
            return (special if library is np else jax_special).erf(first)
        case _:
            return getattr(library, FUNCTIONS[operator])(first)


def _products(tree: Tree) -> tuple[frozenset[str], frozenset[frozenset[str]]]:
    """The names in a tree, and the pairs of them that do not merely stand in different terms of a sum."""
    if not isinstance(tree, tuple):
        return frozenset([tree] if isinstance(tree, str) else []), frozenset()
    operator, *parts = tree
    names, products = zip(*map(_products, parts), strict=True)
    together, found = frozenset().union(*names), frozenset().union(*products)
    if operator in ("+", "-"):
        return together, found
    if operator in ("*", "/"):
        crossed = {frozenset((one, other)) for one in names[0] for other in names[1]}
        below = {frozenset((one, other)) for one in names[1] for other in names[1]} if operator == "/" else set()
        return together, found | crossed | below
    return together, frozenset(frozenset((one, other)) for one in together for other in together)


def _units(tree: Tree, known: Mapping[str, np.ndarray], rules: list[np.ndarray]) -> np.ndarray:
    """The units of a tree as a combination of those of the names; what must have no units is added to `rules`."""
    nothing = np.zeros(len(known))
    if not isinstance(tree, tuple):
        return known[tree] if isinstance(tree, str) else nothing
    operator, *parts = tree
    units = [_units(part, known, rules) for part in parts]
    match operator:
        case "+" | "-":
            rules.append(units[0] - units[1])
            return units[0]
        case "*":
            return units[0] + units[1]
        case "/":
            return units[0] - units[1]
        case "sqrt":
            return units[0] / 2
        case "abs":
            return units[0]
        case "^" if isinstance(parts[1], int | float):
            return units[0] * parts[1]
        case "^" | "log" | "ln" | "log10" | "log2":
            rules.append(_ANY_UNITS * units[0])  # the logarithm of 5 m is allowed: other units only add a constant
            rules += units[1:]
        case _:
            rules.append(units[0])
    return nothing
