"""Subclasses of the library's classes that were written for an earlier form of the base class.

The `__init_subclass__` of the base class calls these functions, before the subclass becomes a dataclass.
"""

import dataclasses
import functools
import inspect
from typing import Any

from .places import ROOT, warn


def adapt_old_problem(cls: Any) -> None:
    """Let the library call an `of_arrays(self, rebuild)` with today's arguments, `(x, rebuild)`."""
    if cls.__module__.startswith(f"{ROOT}.") or "of_arrays" not in vars(cls):
        return
    method = inspect.unwrap(cls.of_arrays, stop=inspect.isfunction)
    parameters = list(inspect.signature(method).parameters.values())[1:]
    if len(parameters) != 1 or parameters[0].kind is inspect.Parameter.VAR_POSITIONAL:
        return
    warn("of_arrays(rebuild)", "of_arrays(x, rebuild)")

    @functools.wraps(method)
    def of_arrays(self: Any, *args: Any, **kwargs: Any) -> Any:
        return method(self, kwargs["rebuild"] if "rebuild" in kwargs else args[-1])

    cls.of_arrays = of_arrays


def _declared_fields(cls: Any) -> list[str]:
    annotations = inspect.get_annotations(cls).items()
    return [name for name, kind in annotations if "ClassVar" not in str(kind) and "KW_ONLY" not in str(kind)]


def adapt_old_state(cls: Any, base: Any) -> None:
    """A state that declares `value`, `done` and the like itself takes them by position, in the order declared.

    As a dataclass it would have them in the order of `State` and with its defaults, ahead of its other fields.
    """
    if cls.__module__.startswith(f"{ROOT}.") or "__init__" in vars(cls):
        return
    own = [parent for parent in reversed(cls.__mro__) if issubclass(parent, base) and parent is not base]
    if any("KW_ONLY" in str(kind) for parent in own for kind in inspect.get_annotations(parent).values()):
        return
    inherited = {field.name: field for field in dataclasses.fields(base)}
    required = [name for name, field in inherited.items() if not field.kw_only]
    order = list(dict.fromkeys([*required, *(name for parent in own for name in _declared_fields(parent))]))
    again = [name for name in order if name in inherited and name not in required]
    others = order[len(required) + len(again) :]
    as_dataclass = [name for name in inherited if name in required + again] + others
    if not again or (order == as_dataclass and all(hasattr(cls, name) for name in others)):
        return
    warn(f"declaring {', '.join(again)} in a subclass of State", "the keyword arguments that State has for them")
    for name in again:
        if name in inspect.get_annotations(cls):
            given = vars(cls).get(name)
            field = given if isinstance(given, dataclasses.Field) else dataclasses.field(default=given)
            field.kw_only = True
            setattr(cls, name, field)

    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:
        fields = {field.name: field for field in dataclasses.fields(self)}
        if len(args) > len(order) or not kwargs.keys() <= fields.keys() - order[: len(args)]:
            raise TypeError(f"{cls.__name__}() takes {', '.join(order)}, each once")
        given = {**dict(zip(order, args, strict=False)), **kwargs}
        for name, field in fields.items():
            if name in given:
                setattr(self, name, given[name])
            elif field.default is not dataclasses.MISSING:
                setattr(self, name, field.default)
            elif field.default_factory is not dataclasses.MISSING:
                setattr(self, name, field.default_factory())
            elif field.init:
                raise TypeError(f"{cls.__name__}() is missing the argument {name!r}")
        if hasattr(self, "__post_init__"):
            self.__post_init__()

    cls.__init__ = __init__
