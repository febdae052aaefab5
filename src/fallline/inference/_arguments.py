"""Data that are passed as to NumPyro's `SVI.run`: several arguments of the model, by position or by name."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable, Iterable, Mapping
from typing import ParamSpec, TypeVar

from ..core.errors import InputError
from ..core.running.options import LoopOptions

__all__ = ["accepts_numpyro_arguments"]

_P = ParamSpec("_P")
_T = TypeVar("_T")


def accepts_numpyro_arguments(function: Callable[_P, _T]) -> Callable[_P, _T]:
    """Let `function(model, guide, data)` take the model's arguments in place of `data`, which becomes their tuple."""
    own_keywords = {*inspect.signature(function).parameters, *LoopOptions.__optional_keys__} - {"options"}
    forward: Callable[..., _T] = function

    @functools.wraps(function)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> _T:
        programs, arguments = args[:2], args[2:]
        model = args[0] if args else kwargs.get("model")
        parameters = _list_parameters(model)
        by_name = {name: value for name, value in kwargs.items() if name in parameters and name not in own_keywords}

        # Many models call their observations `data`. That is meant if their first argument is given in another way.
        has_first_argument = bool(arguments) or next(iter(parameters), None) in by_name
        if has_first_argument and "data" in kwargs and "data" in parameters:
            by_name["data"] = kwargs["data"]
        if not by_name and len(arguments) < 2:
            return function(*args, **kwargs)

        options = {name: value for name, value in kwargs.items() if name not in by_name}
        if "data" in options and not arguments:
            arguments = (options.pop("data"),)
        if len(arguments) == 1 and type(arguments[0]) is tuple:
            arguments = arguments[0]
        data = _order_arguments(parameters, arguments, by_name) if by_name else arguments
        if by_name:
            _check_guide_order(args[1] if len(args) > 1 else kwargs.get("guide"), list(parameters), by_name)
        return forward(*programs, data=data, **options)

    return call


def _list_parameters(program: object) -> Mapping[str, inspect.Parameter]:
    try:
        return inspect.signature(program).parameters if callable(program) else {}
    except ValueError:  # Some built-in functions have no signature.
        return {}


def _order_arguments(
    parameters: Mapping[str, inspect.Parameter], arguments: tuple[object, ...], by_name: Mapping[str, object]
) -> tuple[object, ...]:
    """Return all arguments in the order of the model's parameters, with the defaults of those that are left out."""
    try:
        bound = inspect.Signature(list(parameters.values())).bind(*arguments, **by_name)
    except TypeError as error:
        raise InputError("data", got=f"arguments that do not fit ({error})", expected="those of the model") from None

    for name in by_name:
        if parameters[name].kind is not inspect.Parameter.POSITIONAL_OR_KEYWORD:
            expected = "one that model and guide take by position too; bind others with `functools.partial`"
            raise InputError("data", got=f"the keyword-only argument {name!r}", expected=expected)

    # The guide need not have the optional parameters that follow the last given one.
    count = 1 + max(list(parameters).index(name) for name in by_name)
    bound.apply_defaults()
    return bound.args[:count]


def _check_guide_order(guide: object, model_names: list[str], given_names: Iterable[str]) -> None:
    """Refuse a guide that has a given name in another place than the model, since both get the data by position."""
    guide_names = list(_list_parameters(guide))
    for name in given_names:
        if name in guide_names and guide_names.index(name) != model_names.index(name):
            expected = f"those of the model in their order, ({', '.join(model_names)})"
            raise InputError("guide", got=f"the parameters ({', '.join(guide_names)})", expected=expected)
