"""Decide which arguments of a function `model(x, ...)` are parameters of the fit.

All arguments after the first are, except for:
- those that `functools.partial` has bound, or that a list of starts is too short to reach;
- settings, whose default is no number or is an integer that the function needs as such.

A name that has a start, a bound or a fixed value is always a parameter.
"""

from __future__ import annotations

import functools
import inspect
import numbers
from collections.abc import Callable, Collection, Mapping, Sized
from inspect import Parameter
from typing import NamedTuple

import numpy as np
from jaxtyping import ArrayLike, PyTree

from ._limited_calls import try_limited_call

__all__ = ["SignatureParameters", "find_parameters", "get_function_name"]

Function = Callable[..., PyTree]

_MAX_STAR_ARGUMENTS = 30  # that are tried for `*args`
_VARIADIC = (Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD)


class SignatureParameters(NamedTuple):
    """The parameters of a function, their defaults, whether they can be passed by position, and warnings."""

    names: tuple[str, ...]
    defaults: dict[str, float]
    is_positional: bool
    warnings: tuple[str, ...]


def get_function_name(function: Function) -> str:
    """Return the name of a function, or of the one that a `functools.partial` calls."""
    while isinstance(function, functools.partial):
        function = function.func
    return getattr(function, "__name__", type(function).__name__)


def find_parameters(
    function: Function, p0: object, inputs: PyTree, declared_names: Collection[str]
) -> SignatureParameters:
    """Decide which arguments of a model `function(x, ...)` are parameters of the fit.

    The evidence is the signature, the initial values `p0`, and trial calls at the `inputs`. The `declared_names` are
    parameters in any case. An argument that must stay an integer is held at its default, with a warning.
    """
    arguments = _list_arguments(function)
    p0_keys = _list_start_names(p0)

    # `fitted_arguments` are listed in the signature. `variadic_names` are parameters that go to `*args` or `**kwargs`.
    if p0_keys is None and isinstance(p0, Sized) and np.iterable(p0):
        # `p0` is a plain list of numbers, so its length tells how many arguments are fitted.
        fitted_arguments, variadic_names = _match_list_of_starts(function, arguments, value_count=len(p0))
        held_integers = []
    else:
        known_parameters = {*declared_names, *(p0_keys or ())}
        fitted_arguments, held_integers = _select_named_parameters(function, arguments, inputs, known_parameters)
        variadic_names = _name_variadic(function, arguments, inputs, fitted_arguments, p0_keys or [])

    argument_names = [argument.name for argument in fitted_arguments]
    defaults = {
        argument.name: float(argument.default)
        for argument in fitted_arguments
        if isinstance(argument.default, numbers.Real)
    }
    return SignatureParameters(
        names=(*argument_names, *variadic_names),
        defaults=defaults,
        is_positional=_can_pass_by_position(arguments, argument_names, has_extra=bool(variadic_names)),
        warnings=tuple(_describe_held_integer(argument) for argument in held_integers),
    )


def _can_pass_by_position(arguments: list[Parameter], names: list[str], has_extra: bool) -> bool:
    """Return whether the parameters `names` are the first positional arguments, and `*args` takes any extra ones."""
    leading_arguments = arguments[: len(names)]
    positional_names = [argument.name for argument in leading_arguments if argument.kind is not Parameter.KEYWORD_ONLY]
    return positional_names == names and (_get_star_name(arguments) is not None or not has_extra)


def _describe_held_integer(setting: Parameter) -> str:
    """Write the warning that an argument is held at its integer default instead of being fitted."""
    advice = "annotate it as int, or bind it by functools.partial"
    return f"{setting.name} is held at {setting.default}, since the model needs an integer: {advice}"


def _list_arguments(function: Function) -> list[Parameter]:
    """Return a model's arguments after the inputs. A leading `*args` stays, since it takes the parameters too."""
    if isinstance(function, np.vectorize):
        return _list_arguments(function.pyfunc)
    try:
        arguments = list(inspect.signature(function).parameters.values())
    except ValueError:  # compiled functions may have no signature
        return [Parameter("p", Parameter.VAR_POSITIONAL)]
    begins_with_star = bool(arguments) and arguments[0].kind is Parameter.VAR_POSITIONAL
    return arguments if begins_with_star else arguments[1:]


def _list_start_names(p0: object) -> list[str] | None:
    """Return the names of the initial values if they are a mapping or a pandas series, or else None."""
    if isinstance(p0, Mapping):
        return list(p0)
    to_dict = getattr(p0, "to_dict", None)
    return None if to_dict is None else list(to_dict())


def _get_star_name(arguments: list[Parameter]) -> str | None:
    return next((argument.name for argument in arguments if argument.kind is Parameter.VAR_POSITIONAL), None)


def _get_bound_names(function: Function) -> Collection[str]:
    return function.keywords if isinstance(function, functools.partial) else ()


def _match_list_of_starts(
    function: Function, arguments: list[Parameter], value_count: int
) -> tuple[list[Parameter], list[str]]:
    """Choose which `arguments` of a model are fitted, when the initial values are a list of `value_count` numbers.

    The list fills the named arguments in their order, and the remaining numbers go to `*args`. An argument without a
    default is fitted even if the list is too short for it.

    Return the named arguments that are fitted, and names such as `p[0]` for the numbers that go to `*args`.
    """
    star_name = _get_star_name(arguments)
    named = [argument for argument in arguments if argument.kind not in _VARIADIC]

    # Arguments that `functools.partial` has bound keep their values, unless the list is too long for all others.
    unbound = [argument for argument in named if argument.name not in _get_bound_names(function)]
    is_list_too_long = value_count > len(unbound) and not star_name
    candidates = named if is_list_too_long else unbound

    with_value = candidates[:value_count]
    required_without_value = [argument for argument in candidates[value_count:] if argument.default is Parameter.empty]
    fitted = with_value + required_without_value
    variadic_names = [f"{star_name}[{i}]" for i in range(value_count - len(fitted))] if star_name else []
    return fitted, variadic_names


def _select_named_parameters(
    function: Function, arguments: list[Parameter], inputs: PyTree, declared_names: Collection[str]
) -> tuple[list[Parameter], list[Parameter]]:
    """Choose the parameters of a fit among the named `arguments` of a model function.

    An argument in `declared_names` is always a parameter. Any other argument is a candidate if `functools.partial` has
    not bound it, and if it has a numeric default or no default. Trial calls at the `inputs` show whether a candidate
    must stay an integer.

    Return the parameters, and the candidates that are held at their integer defaults.
    """
    bound_names = _get_bound_names(function)
    candidates = []
    for argument in arguments:
        is_fittable = argument.name not in bound_names and _may_be_fitted(argument)
        if argument.kind not in _VARIADIC and (argument.name in declared_names or is_fittable):
            candidates.append(argument)

    parameters = []
    integer_settings = []
    for argument in candidates:
        may_be_setting = isinstance(argument.default, numbers.Integral) and argument.name not in declared_names
        if may_be_setting and _needs_integer(function, inputs, candidates, argument):
            integer_settings.append(argument)
        else:
            parameters.append(argument)
    return parameters, integer_settings


def _name_variadic(
    function: Function, arguments: list[Parameter], inputs: PyTree, named: list[Parameter], start_names: list[str]
) -> list[str]:
    """Name the parameters that go to `*args` or `**kwargs`.

    They are the initial values whose names are not among the `named` parameters. If the model would otherwise have no
    parameters at all, trial calls count how many `*args` takes.
    """
    if not any(argument.kind in _VARIADIC for argument in arguments):
        return []
    taken_names = {argument.name for argument in named}
    extra_names = [name for name in start_names if name not in taken_names]

    star_name = _get_star_name(arguments)
    if star_name and not named and not extra_names and inputs is not None:
        return [f"{star_name}[{i}]" for i in range(_count_star_arguments(function, inputs))]
    return extra_names


def _may_be_fitted(argument: Parameter) -> bool:
    """Return whether an argument has no default, or a number that no annotation or `*` marks as a setting."""
    if argument.default is argument.empty:
        return True
    if isinstance(argument.default, bool) or not isinstance(argument.default, numbers.Real):
        return False
    is_setting = argument.annotation in (int, "int") or argument.kind is argument.KEYWORD_ONLY
    return not (is_setting and isinstance(argument.default, numbers.Integral))


class _ProbeFloat(float):
    """A float that records whether it is rounded or compared for equality, as a count or a mode is."""

    is_discrete = False

    def __eq__(self, other: object) -> bool:
        self.is_discrete = True
        return float.__eq__(self, other)

    def __hash__(self) -> int:
        self.is_discrete = True
        return float.__hash__(self)

    def __bool__(self) -> bool:
        self.is_discrete = True
        return float.__bool__(self)

    def __int__(self) -> int:
        self.is_discrete = True
        return float.__int__(self)


def _needs_integer(function: Function, inputs: PyTree, parameters: list[Parameter], argument: Parameter) -> bool:
    """Tell whether an `argument` with an integer default must remain an integer, as a count or a mode must.

    The test calls the model at the `inputs` with non-integer values of the argument. The other `parameters` get their
    defaults, or 1.0 if they have no default. Without `inputs`, no test is possible and the answer is True.
    """
    if inputs is None:
        return True
    defaults = {entry.name: 1.0 if entry.default is Parameter.empty else entry.default for entry in parameters}

    def evaluate_at(number: float) -> ArrayLike | None:
        """Call the model with this number for the argument. Return None if it fails."""
        keywords = defaults | {argument.name: number}
        positional = [keywords.pop(entry.name) for entry in parameters if entry.kind is Parameter.POSITIONAL_ONLY]
        return try_limited_call(lambda: function(inputs, *positional, **keywords))

    # Call the model at the default, and at two different non-integers that both round to the default. The first is a
    # special float. It sets its flag `is_discrete` if the model converts it to an integer or a truth value, hashes it,
    # or compares it for equality.
    spying_float = _ProbeFloat(argument.default + 0.25)
    values_at_default = evaluate_at(argument.default)
    values_at_first_fraction = evaluate_at(spying_float)
    values_at_second_fraction = evaluate_at(argument.default + 0.375)
    if values_at_default is None:  # The model fails for another reason.
        return False
    if values_at_first_fraction is None or values_at_second_fraction is None:  # The model refuses a non-integer.
        return True
    if (
        np.isnan(values_at_second_fraction).sum() > np.isnan(values_at_default).sum()
    ):  # A fractional power of a negative number gives NaN.
        return True
    if not spying_float.is_discrete:  # The model has used the argument as an ordinary real number.
        return False

    # The flag alone is no proof, since a test such as `if a == 0` sets it too. A model that really uses only the
    # integer part gives equal values for the two non-integers.
    return np.array_equal(values_at_first_fraction, values_at_second_fraction, equal_nan=True)


def _count_star_arguments(function: Function, inputs: PyTree) -> int:
    """Count the parameters that `*args` takes: the fewest that work, if a few more fail or change nothing; else 0."""
    for count in range(1, _MAX_STAR_ARGUMENTS + 1):
        values = try_limited_call(function, inputs, *np.ones(count))
        if values is not None:
            with_more = (try_limited_call(function, inputs, *np.ones(count + extra)) for extra in (1, 2, 3, 4))
            is_unique = all(other is None or np.array_equal(other, values, equal_nan=True) for other in with_more)
            return count if is_unique else 0
    return 0
