"""Members that a release has added to a base class, whose names a user's subclass may have taken before."""

from __future__ import annotations

import inspect
from typing import TypeVar, cast

__all__ = ["replaceable"]

_Member = TypeVar("_Member")


def replaceable(member: _Member) -> _Member:
    """Let an attribute or a field of a subclass take the place of a property or a method."""
    return cast(_Member, _Replaceable(cast(property, member)))


class _Replaceable:
    """A descriptor without `__set__`, so that the attribute of an instance comes first."""

    def __init__(self, member: property):
        self._member = member
        self.__doc__ = member.__doc__

    def __set_name__(self, owner: type, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> object:
        # A dataclass would take the member for the default of its field.
        if instance is None and any(self._name in inspect.get_annotations(cls) for cls in owner.__mro__):
            raise AttributeError(self._name)
        return self._member.__get__(instance, owner)
