"""The model of a fit: a Python function or a formula, with the names of its parameters."""

from __future__ import annotations

import dataclasses
import functools
import inspect
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from types import ModuleType
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt
from jaxtyping import ArrayLike, PyTree

from ..core.arrays.inputs import refuse_torch_module_as_function
from ..core.errors import InputError, check_choice
from ..core.objectives.constraint_forms import ConstraintSpec, list_named_constraints
from ._signature import find_parameters, get_function_name
from .formula import Formula, parse_formula

__all__ = ["Model", "as_function_of_parameters", "convert_constraints", "model_from_formula", "model_from_function"]

ParameterValues = Mapping[str, npt.ArrayLike | None] | Sequence[npt.ArrayLike | None] | npt.ArrayLike | None
"""Numbers for the parameters of a model: by name, in their order, or one for all."""

_LIMITS_BY_RELATION = {
    "<": (-np.inf, 0.0),
    "≤": (-np.inf, 0.0),
    ">": (0.0, np.inf),
    "≥": (0.0, np.inf),
    "=": (0.0, 0.0),
}


@dataclasses.dataclass(frozen=True)
class Model:
    """A model that is called as `model(p, inputs)`, with a vector p of the parameters `names`.

    `defaults` are the initial values in the function's signature, and `warnings` name its arguments that could not be
    fitted. The search estimates a model's cost from its number of Python calls, which includes those made here.
    """

    function: Callable[..., PyTree]
    names: tuple[str, ...]
    text: str
    formula: Formula | None = None
    defaults: Mapping[str, float] = dataclasses.field(default_factory=dict, compare=False)
    warnings: tuple[str, ...] = ()
    is_traced: bool = True  # or else the default solver calls it on numbers at once, and takes differences
    axis: int = 0  # of the points in a matrix of inputs

    def __call__(self, p: PyTree, inputs: PyTree) -> PyTree:
        """Evaluate the model. If it returns a single number, that is repeated for each point."""
        values = self.function(inputs, *p)
        if isinstance(values, str):
            raise TypeError(f"it returns the text {values!r}")
        if getattr(values, "shape", None) != () and not isinstance(values, float | int | complex):
            return values
        input_shape = np.shape(next(iter(jax.tree.leaves(inputs)), 0))
        return values + np.zeros(input_shape[self.axis] if len(input_shape) > 1 else input_shape)

    @property
    def __name__(self) -> str:
        return self.text

    def to_parameter_vector(self, argument_name: str, given: Any, fill_value: float = np.nan) -> np.ndarray:
        """Convert an argument such as `p0` or `lower` to an array with the parameters along its last axis.

        `given` may have numbers by name, in the order of the parameters, or one for all. An entry that is left out or
        None becomes `fill_value`. An entry may be an array with a number for each of several data sets, which gives the
        result leading axes.
        """
        if isinstance(given, Mapping) or hasattr(given, "to_dict"):  # or a pandas series
            by_name = dict(given)
            for name in by_name:
                check_choice(argument_name, name, self.names)
            entries = [by_name.get(name) for name in self.names]
        elif np.iterable(given):
            entries = given
        else:
            entries = [given] * len(self.names)

        try:
            arrays = [np.asarray(fill_value if entry is None else entry, float) for entry in entries]
            columns = np.broadcast_arrays(*arrays)
        except TypeError, ValueError:
            raise InputError(argument_name, got=repr(entries), expected="numbers") from None
        if len(columns) != len(self.names):
            raise InputError(
                argument_name, got=f"{len(columns)} numbers", expected=f"one for each of {', '.join(self.names)}"
            )
        return np.stack(columns, axis=-1)


def model_from_function(
    function: object, p0: object, inputs: PyTree = None, declared_names: Collection[str] = ()
) -> Model:
    """Make a `Model` from a Python function such as `function(x, a, b)`.

    **Arguments:**
    - `p0`: the user's initial values, which help to tell which arguments are parameters.
    - `inputs`: the inputs x of the fit, for trial calls.
    - `declared_names`: the names to which the user has given an initial value, a bound or a fixed value.
    """
    if not callable(function):
        raise InputError("model", got=type(function).__name__, expected="a function model(x, a, b), or a formula")
    text = get_function_name(function)
    parameters = find_parameters(function, p0, inputs, declared_names)
    if not parameters.names:
        refuse_torch_module_as_function("model", function, expected="a function model(x, a, b), or a formula")
        raise InputError(
            "model", got=f"{text} without named parameters", expected="model(x, a, b), or a start p0 for model(x, *p)"
        )
    if not parameters.is_positional:
        function = functools.partial(_by_keywords, function, parameters.names)
    return Model(function, parameters.names, text, defaults=parameters.defaults, warnings=parameters.warnings)


# A pickled fit refers to `_by_keywords` and `_evaluate` by these names.
def _by_keywords(function: Callable[..., PyTree], names: Sequence[str], x: PyTree, *p: ArrayLike) -> PyTree:
    return function(x, **dict(zip(names, p, strict=True)))


def model_from_formula(formula: Formula, columns: Collection[str], order: Sequence[str] = ()) -> Model:
    """Make a model of a formula, whose inputs are a dictionary of `columns` and whose other names are parameters.

    The parameters in `order` come first, and then the others as they appear in the formula.
    """
    parameters = [name for name in (*order, *formula.names) if name in formula.names and name not in columns]
    names = tuple(dict.fromkeys(parameters))
    return Model(functools.partial(_evaluate, formula, names), names, formula.text, formula)


def _evaluate(formula: Formula, names: Sequence[str], inputs: Mapping[str, ArrayLike], *p: ArrayLike) -> ArrayLike:
    return formula({**inputs, **dict(zip(names, p, strict=True))}, choose_namespace(p))


def choose_namespace(arrays: Sequence[object]) -> ModuleType:
    """Return `jax.numpy` if any of the arrays is JAX's, and otherwise `numpy`."""
    return jnp if any(isinstance(array, jax.Array) for array in arrays) else np


def as_function_of_parameters(argument_name: str, given: object, names: Sequence[str]) -> Callable[[PyTree], PyTree]:
    """Turn the user's formula or function `given` of the parameters into a function of the parameter vector.

    `names` are the parameters in the order of that vector. A formula is a text that uses these names, and a function
    takes some of them as arguments of the same names.
    """
    if isinstance(given, str):
        formula = parse_formula(given, columns=names, parameters=names)
        for name in formula.names:
            check_choice(argument_name, name, names)
        return lambda p: formula(dict(zip(names, p, strict=True)), choose_namespace([p]))

    if not callable(given):
        raise InputError(
            argument_name, got=repr(given), expected="a formula of the parameters, or a function of them by name"
        )

    # A function with `**kwargs` gets all parameters. Any other gets those that it names, and must not require others.
    signature = inspect.signature(given).parameters.values()
    if any(entry.kind is entry.VAR_KEYWORD for entry in signature):
        passed_names = list(names)
    else:
        passed_names = [entry.name for entry in signature if entry.default is entry.empty or entry.name in names]
    for name in passed_names:
        check_choice(argument_name, name, names)
    return lambda p: given(**{name: p[names.index(name)] for name in passed_names})


def convert_constraints(given: object, names: Sequence[str]) -> list[Any]:
    """Convert texts such as "k <= 2*a", and functions that should be 0, to constraints for `minimize`.

    Any other constraint, such as one of SciPy's, is passed on as it is.
    """
    constraints = []
    for _, constraint in list_named_constraints(given):
        if isinstance(constraint, str):
            constraints += _parse_constraints(constraint, names)
        elif callable(constraint):
            constraints.append(ConstraintSpec(as_function_of_parameters("constraints", constraint, names), 0.0, 0.0))
        else:
            constraints.append(constraint)
    return constraints


def _parse_constraints(text: str, names: Sequence[str]) -> list[ConstraintSpec]:
    """Turn a text such as "0 <= k <= 2*a" into a constraint on left − right for each of its relations."""
    parts = re.split(r"(<=|>=|==|=|≤|≥|<|>)", text)
    relations = parts[1::2]
    if not relations:
        raise InputError("constraints", got=repr(text), expected="two formulas with =, <= or >= between them")
    sides = [as_function_of_parameters("constraints", side, names) for side in parts[::2]]
    return [
        ConstraintSpec(lambda p, left=left, right=right: left(p) - right(p), *_LIMITS_BY_RELATION[relation[0]])
        for left, relation, right in zip(sides, relations, sides[1:], strict=False)
    ]
