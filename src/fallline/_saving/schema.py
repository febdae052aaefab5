"""The schema of saved results, from `saved_classes.toml`: which classes a file may hold, and which of their fields."""

from __future__ import annotations

import dataclasses
import functools
import pkgutil
import tomllib
from collections.abc import Mapping
from importlib import resources
from typing import NamedTuple

from jaxtyping import PyTree

from .._stored.field_names import stored_name
from .._stored.places import find_current_place
from ..core.checkpoints.array_file import require_content

__all__ = ["SavedClass", "find_class", "find_tag", "find_tag_of_place", "read_schema", "select_fields"]


class SavedClass(NamedTuple):
    """A class at `place`, as `module:name`, and its `fields` beside those of its listed bases.

    The fields of another library's class are None, since they are those of the installed version.
    """

    place: str
    fields: list[str] | None


@functools.cache
def read_schema() -> dict[str, SavedClass]:
    """Return the classes by their tags."""
    text = resources.files("fallline").joinpath("_saving", "saved_classes.toml").read_text(encoding="utf-8")
    return {tag: SavedClass(row["class"], row.get("fields")) for tag, row in tomllib.loads(text).items()}


@functools.cache
def _index_tags() -> dict[str, str]:
    return {row.place: tag for tag, row in read_schema().items()}


def find_tag(cls: type) -> str | None:
    """Return the tag of a class, or None if no file may hold it."""
    return _index_tags().get(f"{cls.__module__}:{cls.__qualname__}")


def find_tag_of_place(place: str) -> str | None:
    """Return the tag of the class that release 0.7.0 stored as `module:name`, wherever it is today."""
    module, _, name = place.partition(":")
    return _index_tags().get(":".join(find_current_place(module, name)))


def find_class(tag: str) -> PyTree:
    """Import the class with this tag."""
    require_content(tag in read_schema(), f"a part of a result, not {tag!r}")
    return pkgutil.resolve_name(read_schema()[tag].place)


def select_fields(cls: type, attributes: Mapping[str, PyTree]) -> dict[str, PyTree]:
    """Keep those attributes of an instance that a file may hold."""
    names = _list_fields(cls)
    return {name: value for name, value in attributes.items() if stored_name(cls, name) in names}


@functools.cache
def _list_fields(cls: PyTree) -> frozenset[str]:
    rows = [read_schema()[tag] for tag in map(find_tag, cls.__mro__) if tag]
    if rows[0].fields is None:
        return frozenset(cls._fields if hasattr(cls, "_fields") else (f.name for f in dataclasses.fields(cls)))
    return frozenset(name for row in rows for name in row.fields or ())
