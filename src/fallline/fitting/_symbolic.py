"""Recover the formula of an elementwise NumPy function from one call on symbols (NEP 13).

A formula has units, terms and a form that can be stored, none of which a Python function has.
"""

from __future__ import annotations

import numbers
from collections.abc import Callable, Iterator, Sequence

import jax
import numpy as np
from jaxtyping import ArrayLike, PyTree

from .formula import Formula
from .formula_functions import FUNCTIONS, Tree, names_in, operators_in

__all__ = ["calls_numpy", "format_tree", "input_names", "split_sum", "trace_formula"]

_OPERATORS = {"add": "+", "subtract": "-", "multiply": "*", "divide": "/", "power": "^", "float_power": "^"}
_MAX_NODES = 2000  # a loop in the function can double the tree in each pass
_PRECEDENCE = {"+": 1, "-": 1, "*": 2, "/": 2, "^": 3}


class _Symbol(np.lib.mixins.NDArrayOperatorsMixin):
    """A tree that NumPy's operators and elementwise functions extend. Anything else raises."""

    def __init__(self, tree: Tree, nodes: int = 1):
        self.tree = tree
        self.num_nodes = nodes

    def __array_ufunc__(self, ufunc: np.ufunc, method: str, *args: object, **options: object) -> _Symbol:
        """Record the call of a NumPy function on symbols, by returning a symbol whose tree is (function, *operands).

        What a formula cannot express raises an error: reductions, keyword options, unknown functions, and a tree that
        has grown too large.
        """
        # `a += b` passes `out`. It can be ignored, since Python also assigns the result to `a`.
        options.pop("out", None)
        symbols = [_as_symbol(argument) for argument in args]
        node_count = 1 + sum(symbol.num_nodes for symbol in symbols)
        if method != "__call__" or options or node_count > _MAX_NODES:
            raise TypeError(ufunc.__name__)

        operands = [symbol.tree for symbol in symbols]
        match ufunc.__name__:
            case "negative":
                tree = ("*", -1, *operands)
            case "square":
                tree = ("^", *operands, 2)
            case "absolute":
                tree = ("abs", *operands)
            case name if name in _OPERATORS:
                tree = (_OPERATORS[name], *operands)
            case name:
                tree = (FUNCTIONS[name], *operands)
        return _Symbol(tree, node_count)

    def __array__(self, *_: object, **__: object) -> np.ndarray:
        raise TypeError("a symbol is no array")

    def __bool__(self) -> bool:
        raise TypeError("a symbol has no value")


def _as_symbol(value: object) -> _Symbol:
    if isinstance(value, _Symbol):
        return value
    if not isinstance(value, numbers.Number):
        raise TypeError(type(value).__name__)
    return _Symbol(np.asarray(value).item())


def input_names(inputs: PyTree, parameters: Sequence[str]) -> list[str]:
    """Name each array of the inputs, in the order of JAX's leaves, so that no parameter has the same name."""
    if isinstance(inputs, dict) and all(isinstance(key, str) and key not in parameters for key in inputs):
        return sorted(inputs)
    count = len(jax.tree.leaves(inputs))
    return ["x"] if count == 1 and "x" not in parameters else [f"(x {i + 1})" for i in range(count)]


def _trace_tree(function: Callable[..., ArrayLike], parameters: Sequence[str], inputs: PyTree) -> Tree | None:
    """Call a model on symbols and return the tree of its result, or None if it needs real arrays."""
    symbols = jax.tree.unflatten(jax.tree.structure(inputs), map(_Symbol, input_names(inputs, parameters)))
    try:
        with np.errstate(all="ignore"):
            return _as_symbol(function(symbols, *map(_Symbol, parameters))).tree
    except Exception:  # the function needs arrays
        return None


def calls_numpy(function: Callable[..., ArrayLike], parameters: Sequence[str], inputs: PyTree) -> bool:
    """Return whether a model is known to pass its arguments to a function of NumPy, which refuses JAX's tracers."""
    tree = _trace_tree(function, parameters, inputs)
    return tree is not None and bool(operators_in(tree) - {*_PRECEDENCE, "abs"})


def trace_formula(
    function: Callable[..., ArrayLike], parameters: Sequence[str], inputs: PyTree, point: np.ndarray
) -> Formula | None:
    """Recover the formula of `function(inputs, *parameters)`, by calling it once on symbols with these names.

    Return None if the function cannot take symbols, or if the formula does not reproduce its values at the `inputs` and
    the parameter values `point`.
    """
    tree = _trace_tree(function, parameters, inputs)
    if tree is None:
        return None

    names = (*input_names(inputs, parameters), *parameters)
    values = dict(zip(names, (*jax.tree.leaves(inputs), *point), strict=True))
    try:
        formula = Formula(format_tree(tree), tree, names_in(tree))
        with np.errstate(all="ignore"):
            is_same = np.allclose(formula(values, np), function(inputs, *point), rtol=1e-9, atol=0, equal_nan=True)
    except Exception:  # the function refuses this point, or the tree is too deep
        return None
    return formula if is_same else None


def split_sum(tree: Tree, sign: int = 1) -> Iterator[Tree]:
    """Yield the terms of the outermost sum, each with its sign."""
    if isinstance(tree, tuple) and tree[0] in ("+", "-"):
        yield from split_sum(tree[1], sign)
        yield from split_sum(tree[2], sign if tree[0] == "+" else -sign)
    else:
        yield tree if sign > 0 else ("*", -1, tree)


def format_tree(tree: Tree, outer_precedence: int = 0) -> str:
    """Write a formula's tree as text, in brackets if its operator binds less tightly than `outer_precedence`.

    A tree is a number, a name, or a tuple of an operator or function and its operands.
    """
    if not isinstance(tree, tuple):
        text = tree if isinstance(tree, str) else f"{tree:.6g}"

        # A negative number needs brackets in a power and as a divisor.
        needs_brackets = text[0] == "-" and outer_precedence > _PRECEDENCE["*"]
        return f"({text})" if needs_brackets else text

    operator, *operands = tree
    if operator not in _PRECEDENCE:
        return f"{operator}({', '.join(map(format_tree, operands))})"

    # An operand of the same precedence needs brackets on the right of -, / and ^, as in a - (b - c), and on the left of
    # ^.
    precedence = _PRECEDENCE[operator]
    left = format_tree(operands[0], precedence + 1 if operator == "^" else precedence)
    right = format_tree(operands[1], precedence + 1 if operator in "-/^" else precedence)
    if operator == "*" and left == "-1":  # trees store a negation as a product with −1
        text = f"-{right}"
    elif operator in "+-":
        text = f"{left} {operator} {right}"
    else:
        text = f"{left}{operator}{right}"
    return f"({text})" if precedence < outer_precedence else text
