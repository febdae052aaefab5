"""The model of a fit: a Python function or a formula, with the names of its parameters."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import ArrayLike, PyTree

from ..core.constraint_forms import ConstraintSpec, listed
from ..core.errors import InputError, check_choice
from ._signature import name_of, parameters_of
from .formula import Formula, parse

__all__ = ["Model", "constraints_of", "of_formula", "of_function", "of_parameters"]


@dataclasses.dataclass(frozen=True)
class Model:
    """`model(p, inputs)` for a vector p of the parameters `names`.

    `defaults` are starts that a signature has, and `warnings` name its arguments that could not be fitted.
    """

    function: Callable[..., Any]
    names: tuple[str, ...]
    text: str
    formula: Formula | None = None
    defaults: Mapping[str, float] = dataclasses.field(default_factory=dict, compare=False)
    warnings: tuple[str, ...] = ()
    is_traced: bool = True  # or else the default solver calls it on numbers at once, and takes differences
    axis: int = 0  # of the points in a matrix of inputs

    def __call__(self, p: Any, inputs: Any) -> Any:
        values = self.function(inputs, *p)
        if isinstance(values, str):
            raise TypeError(f"it returns the text {values!r}")
        if getattr(values, "shape", None) != () and not isinstance(values, float | int | complex):
            return values
        shape = np.shape(next(iter(jax.tree.leaves(inputs)), 0))  # a constant has its value at each point
        return values + np.zeros(shape[self.axis] if len(shape) > 1 else shape)

    @property
    def __name__(self) -> str:
        return self.text

    def vector(self, argument: str, given: Any, missing: float = np.nan) -> np.ndarray:
        """Numbers by name, or in the order of the parameters, or one for all, as a vector along the last axis."""
        if isinstance(given, Mapping) or hasattr(given, "to_dict"):
            for name in (given := dict(given)):
                check_choice(argument, name, self.names)
            given = [given.get(name) for name in self.names]
        elif not np.iterable(given):
            given = [given] * len(self.names)
        try:
            columns = np.broadcast_arrays(*(np.asarray(missing if a is None else a, float) for a in given))
        except (TypeError, ValueError):
            raise InputError(argument, repr(given), "numbers") from None
        if len(columns) != len(self.names):
            raise InputError(argument, f"{len(columns)} numbers", f"one for each of {', '.join(self.names)}")
        return np.stack(columns, axis=-1)


def of_function(function: Any, p0: Any, inputs: PyTree = None, declared: Collection[str] = ()) -> Model:
    """The model of `function(x, a, b)`; `_signature.py` says which arguments are parameters.

    `inputs` are those of the fit, for trial calls. `declared` names have a start, a bound or a fixed value.
    """
    if not callable(function):
        raise InputError("model", type(function).__name__, "a function model(x, a, b), or a formula")
    text = name_of(function)
    found = parameters_of(function, p0, inputs, declared)
    if not found.names:
        raise InputError("model", f"{text} without named parameters", "model(x, a, b), or a start p0 for model(x, *p)")
    if not found.is_positional:
        function = functools.partial(_by_keywords, function, found.names)
    return Model(function, found.names, text, None, found.defaults, found.warnings)


def _by_keywords(function: Callable[..., PyTree], names: Sequence[str], x: PyTree, *p: ArrayLike) -> PyTree:
    return function(x, **dict(zip(names, p, strict=True)))


def of_formula(formula: Formula, columns: Collection[str], order: Sequence[str] = ()) -> Model:
    """A formula of a dictionary of these columns. Its parameters come in `order`, and then as they appear."""
    names = tuple(dict.fromkeys(n for n in (*order, *formula.names) if n in formula.names and n not in columns))
    return Model(functools.partial(_evaluate, formula, names), names, formula.text, formula)


def _evaluate(formula: Formula, names: Sequence[str], inputs: Mapping[str, ArrayLike], *p: ArrayLike) -> ArrayLike:
    return formula({**inputs, **dict(zip(names, p, strict=True))}, _namespace(p))


def _namespace(arrays: Sequence[Any]) -> Any:
    return jnp if any(isinstance(a, jax.Array) for a in arrays) else np


def of_parameters(argument: str, given: Any, names: Sequence[str]) -> Callable[[Any], Any]:
    """A function of the vector of parameters, from a formula of their names, or a function that takes some by name."""
    if isinstance(given, str):
        formula = parse(given, names, names)
        for name in formula.names:
            check_choice(argument, name, names)
        return lambda p: formula(dict(zip(names, p, strict=True)), _namespace([p]))
    if not callable(given):
        raise InputError(argument, repr(given), "a formula of the parameters, or a function of them by name")
    listed = inspect.signature(given).parameters.values()
    wanted = [p.name for p in listed if p.default is p.empty or p.name in names]
    wanted = list(names) if any(p.kind is p.VAR_KEYWORD for p in listed) else wanted
    for name in wanted:
        check_choice(argument, name, names)
    return lambda p: given(**{name: p[names.index(name)] for name in wanted})


def constraints_of(given: Any, names: Sequence[str]) -> list[Any]:
    """Constraints for `minimize`, from texts such as "k <= 2*a" and from functions that should be 0."""
    found = []
    for _, item in listed(given):
        if isinstance(item, str):
            parts = re.split(r"(<=|>=|==|=|≤|≥|<|>)", item)
            if len(parts) < 3:
                raise InputError("constraints", repr(item), "two formulas with =, <= or >= between them")
            sides = [of_parameters("constraints", text, names) for text in parts[::2]]
            for left, sign, right in zip(sides, parts[1::2], sides[1:], strict=False):
                limits = (-np.inf, 0.0) if sign[0] in "<≤" else (0.0, np.inf) if sign[0] in ">≥" else (0.0, 0.0)
                found.append(ConstraintSpec(lambda p, left=left, right=right: left(p) - right(p), *limits))
        else:
            found.append(
                ConstraintSpec(of_parameters("constraints", item, names), 0.0, 0.0) if callable(item) else item
            )
    return found
