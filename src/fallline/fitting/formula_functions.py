"""The operators and functions of formulas, and the value of a formula's tree with NumPy or JAX.

A tree is a number, a name, or a tuple of an operator or function and its arguments.
"""

from __future__ import annotations

import operator
from collections.abc import Mapping
from types import ModuleType
from typing import Any

import numpy as np
from jax.scipy import special as jax_special
from jaxtyping import PyTree
from scipy import special

__all__ = ["BINARY_FUNCTIONS", "FUNCTIONS", "Tree", "evaluate_tree", "names_in", "operators_in"]

Tree = int | float | complex | str | tuple[Any, ...]

_SPECIAL_FUNCTIONS = ("erf", "erfc", "erfinv", "gamma", "gammaln", "expit", "logit")
BINARY_FUNCTIONS = ("power", "maximum", "minimum", "arctan2", "hypot")

FUNCTIONS = {
    **{name: name for name in ("exp", "log", "log10", "log2", "sqrt", "abs", "expm1", "log1p", "cbrt", "square")},
    **{name: name for name in ("sin", "cos", "tan", "arcsin", "arccos", "arctan", "sinh", "cosh", "tanh")},
    **{name: name for name in ("arcsinh", "arccosh", "arctanh", "radians", "degrees", "sign", "heaviside")},
    **{name: name for name in (*_SPECIAL_FUNCTIONS, *BINARY_FUNCTIONS, "real", "imag", "angle")},
    **{f"a{name}": f"arc{name}" for name in ("sin", "cos", "tan", "sinh", "cosh", "tanh", "tan2")},
    **{"ln": "log", "lg": "log10", "fabs": "abs", "pow": "power", "max": "maximum", "min": "minimum"},
    **{"lgamma": "gammaln", "sigmoid": "expit", "deg2rad": "radians", "rad2deg": "degrees"},
}
"""The functions that a formula may use, with their names in NumPy or SciPy."""

_OPERATORS = {"+": operator.add, "-": operator.sub, "*": operator.mul, "/": operator.truediv, "^": operator.pow}


def evaluate_tree(tree: Tree, values: Mapping[str, PyTree], xp: ModuleType) -> PyTree:
    """Evaluate a formula's tree for these values of its names. `xp` is `numpy` or `jax.numpy`.

    A tree is a number, a name, or a tuple of an operator or function and its operands.
    """
    if isinstance(tree, str):
        value = xp.asarray(values[tree])
        return value if xp.issubdtype(value.dtype, xp.inexact) else value * 1.0  # integers would overflow
    if not isinstance(tree, tuple):
        return tree

    name, *operands = tree
    arguments = [evaluate_tree(operand, values, xp) for operand in operands]
    special_functions = special if xp is np else jax_special
    if name in _OPERATORS:
        return _OPERATORS[name](*arguments)
    if name == "heaviside":
        return xp.heaviside(arguments[0], 0.5)
    if name == "voigt":  # the Voigt function H(a, u) = Re w(u + ia) of the Faddeeva function w
        return xp.real(special_functions.wofz(arguments[0] + 1j * arguments[1]))
    if name in _SPECIAL_FUNCTIONS:
        return getattr(special_functions, name)(*arguments)
    return getattr(xp, name)(*arguments)


def operators_in(tree: Tree) -> set[str]:
    """Return the operators and functions in a tree."""
    return {tree[0]}.union(*map(operators_in, tree[1:])) if isinstance(tree, tuple) else set()


def names_in(tree: Tree) -> tuple[str, ...]:
    """Return the names in a tree from left to right, each once."""
    if isinstance(tree, tuple):
        return tuple(dict.fromkeys(name for part in tree[1:] for name in names_in(part)))
    return (tree,) if isinstance(tree, str) else ()
