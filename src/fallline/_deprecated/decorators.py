"""Decorators for renamed keywords. Type checkers and `inspect` see today's names only."""

import functools
import inspect
import sys
from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Any, Protocol, TypeVar, cast

from .places import warn

Function = Callable[..., Any]
_Target = TypeVar("_Target", bound=Function)


class Decorator(Protocol):
    """A decorator that keeps the type of its function or class."""

    def __call__(self, target: _Target, /) -> _Target: ...


def call_form(adapter: Function) -> Decorator:
    """A decorator that sends the calls of a function, or of a class's `__init__`, through `adapter`.

    The adapter is called as `adapter(function, *args, **kwargs)`. For a method, `args` begins with `self`.
    """

    def decorate(target: Any, /) -> Any:
        is_class = isinstance(target, type)
        function = vars(target)["__init__"] if is_class else target

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            return adapter(function, *args, **kwargs)

        vars(wrapper)["_adapter"] = adapter  # for `renamed_hyperparameters`
        if not is_class:
            return wrapper
        cast(Any, target).__init__ = wrapper
        return target

    return decorate


def renamed_keywords(**renames: str) -> Decorator:
    """Accept each keyword `old="new"` under its old name too."""

    def decorate(target: Any, /) -> Any:
        name = target.__qualname__.removesuffix(".__init__")

        # Checkpoints identify an optimizer by the closure of its factory: keep the names `adapter`, `name`, `renames`.
        def adapter(function: Function, /, *args: Any, **kwargs: Any) -> Any:
            if function.__name__ == "__init__":
                kwargs = _without_replaced_fields(renames, kwargs)
            return function(*args, **_translate(name, renames, kwargs))

        wrapper = call_form(adapter)(target)
        vars(wrapper)["_renamed_keywords"] = renames
        return wrapper

    return decorate


def renamed_hyperparameters(**renames: str) -> Decorator:
    """`renamed_keywords` for the factory of an Optax transformation.

    Released programs call `optax.inject_hyperparams(sgld, static_args=("seed",))(0.1, 1.0, seed=3)`. Optax checks both
    uses of the old name against the signature before it calls the factory, so the signature has to know it.
    Optax also binds the positional arguments itself, so `bind` applies the call form of the decorator below this one.
    """

    def decorate(target: Any, /) -> Any:
        class Signature(inspect.Signature):
            @property
            def parameters(self) -> Any:
                """Today's parameters. For Optax, which looks up `static_args` here, the old names too."""
                current = super().parameters
                caller = sys._getframe(1).f_globals.get("__name__", "")  # pyright: ignore[reportPrivateUsage]
                if not caller.startswith("optax."):
                    return current
                return MappingProxyType({**current, **{old: current[new] for old, new in renames.items()}})

            def bind(self, /, *args: Any, **kwargs: Any) -> inspect.BoundArguments:
                bind = functools.wraps(target)(functools.partial(super().bind))  # warnings name the factory
                if adapter := vars(target).get("_adapter"):
                    bind = functools.partial(adapter, bind)
                return bind(*args, **_translate(target.__name__, renames, kwargs))

        wrapper = renamed_keywords(**renames)(target)
        vars(wrapper)["__signature__"] = Signature.from_callable(target)
        return wrapper

    return decorate


def accept_old_keywords(function: Function, renames: Mapping[str, str], name: str) -> Function:
    """Wrap a function for its row of a table. Calls in today's form cost little more, since inner loops make them."""
    old_names = frozenset(renames)

    @functools.wraps(function)
    def wrapper(*args: object, **kwargs: object) -> object:
        if kwargs and not old_names.isdisjoint(kwargs):
            if function.__name__ == "__init__":
                kwargs = _without_replaced_fields(renames, kwargs)
            kwargs = _translate(name, renames, kwargs)
        return function(*args, **kwargs)

    vars(wrapper)["_renamed_keywords"] = {**old_keywords(function), **renames}
    return wrapper


def old_keywords(function: object) -> Mapping[str, str]:
    """Today's keywords of a decorated function, by their old names; empty for any other callable."""
    return vars(function).get("_renamed_keywords", {}) if inspect.isfunction(function) else {}


def with_current_keywords(function: Function, keywords: Mapping[str, Any]) -> dict[str, Any]:
    """The keyword arguments for `function` under today's names, for callers that check them against its signature."""
    return _translate(getattr(function, "__name__", ""), old_keywords(function), keywords)


def _without_replaced_fields(renames: Mapping[str, str], keywords: Mapping[str, object]) -> dict[str, object]:
    """`dataclasses.replace(x, old=value)` also passes the field's present value under its current name. Drop that."""
    replaced = [renames[old] for old in keywords if old in renames]
    return {keyword: value for keyword, value in keywords.items() if keyword not in replaced}


def _translate(name: str, renames: Mapping[str, str], keywords: Mapping[str, Any]) -> dict[str, Any]:
    for old, new in renames.items():
        if old in keywords:
            if new in keywords:
                raise TypeError(f"{name}() got both {new!r} and its deprecated name {old!r}")
            warn(f"{name}({old}=...)", f"{name}({new}=...)" if new else f"{name}() without it")
    return {renames.get(keyword, keyword): value for keyword, value in keywords.items() if renames.get(keyword) != ""}
