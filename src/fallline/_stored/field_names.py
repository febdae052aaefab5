"""Fields that files store under the name of an earlier release, whatever the code calls them today."""

import dataclasses
import sys
from collections.abc import Iterator, Mapping
from typing import NamedTuple, cast

import jax
from jaxtyping import PyTree

from .places import place_of
from .renamed import STORED_FIELDS

__all__ = [
    "current_name",
    "printable_as_stored",
    "stored_name",
    "stored_paths",
    "with_current_names",
    "with_stored_names",
    "with_stored_paths",
]


def _stored_names(cls: type) -> dict[str, str]:
    """Return the stored names of a class's renamed fields, by today's names."""
    rows = (STORED_FIELDS.get(place_of(base), {}) for base in reversed(cls.__mro__))
    return {new: old for row in rows for old, new in row.items()}


def stored_name(cls: type, name: str) -> str:
    """Return the name under which files have a field of a class."""
    return _stored_names(cls).get(name, name)


def current_name(cls: type, name: str) -> str:
    """Return today's name of the field that files have under this name."""
    return next((new for new, old in _stored_names(cls).items() if old == name), name)


def with_stored_names[Value](cls: type, fields: Mapping[str, Value]) -> dict[str, Value]:
    """Rename the fields of an instance of a class for a file."""
    return {stored_name(cls, name): value for name, value in fields.items()}


def with_current_names[Value](cls: type, fields: Mapping[str, Value]) -> dict[str, Value]:
    """Undo `with_stored_names`."""
    return {current_name(cls, name): value for name, value in fields.items()}


def stored_paths(tree: PyTree, is_leaf: PyTree = None) -> list[str]:
    """List the paths under which files have the leaves of a pytree, such as ".state.x['w']", in the leaves' order."""
    paths_and_leaves, structure = jax.tree_util.tree_flatten_with_path(tree, is_leaf)
    paths = []
    for (keys, _), classes in zip(paths_and_leaves, _classes_above_leaves(structure), strict=True):
        paths.append("".join(map(_format_key, classes, keys)))
    return paths


def _classes_above_leaves(structure: PyTree, above: tuple[type, ...] = ()) -> Iterator[tuple[type, ...]]:
    """Yield for each leaf the classes of the nodes on its path."""
    node = structure.node_data()
    if node is None:
        yield above
        return
    for child in structure.children():
        yield from _classes_above_leaves(child, (*above, node[0]))


def _format_key(cls: type, key: PyTree) -> str:
    return f".{stored_name(cls, key.name)}" if isinstance(key, jax.tree_util.GetAttrKey) else str(key)


def with_stored_paths(tree: PyTree) -> PyTree:
    """Return a pytree with the same leaves, perhaps in another order, in which renamed fields have their old names."""
    keys_and_children, structure = jax.tree_util.tree_flatten_with_path(tree, lambda node: node is not tree)
    if jax.tree_util.treedef_is_leaf(structure):
        return tree
    cls = type(tree)
    children = [with_stored_paths(child) for _, child in keys_and_children]
    if isinstance(tree, Mapping) and (renames := _find_renamed_keys(set(tree))):
        names = [renames.get(key.key, key.key) for (key,), _ in keys_and_children]
        return cast(PyTree, cls)(dict(zip(names, children, strict=True)))
    if not _stored_names(cls):
        return structure.unflatten(children)
    fields = [(stored_name(cls, key.name), object) for (key,), _ in keys_and_children]
    return cast(PyTree, NamedTuple)(cls.__name__, fields)(*children)


def _find_renamed_keys(keys: set[object]) -> dict[str, str]:
    """Return the stored names if Flax has made these keys of a class's fields. It omits those that are None."""
    for cls in _list_imported_classes():
        fields = {*getattr(cls, "_fields", ()), *getattr(cls, "__dataclass_fields__", ())}
        has_enough_keys = len(keys) >= max(2, len(fields) / 2)  # A user's dictionary may share a few by chance.
        if keys <= fields and has_enough_keys and keys & _stored_names(cls).keys():
            return _stored_names(cls)
    return {}


def _list_imported_classes() -> list[type]:
    """List the classes with renamed fields that a pytree can hold, since their modules have been imported."""
    places = (place.partition(":") for place in STORED_FIELDS)
    classes = (getattr(sys.modules.get(f"fallline.{module}"), name, None) for module, _, name in places)
    return [cls for cls in classes if cls is not None]


def printable_as_stored(value: PyTree) -> PyTree:
    """Return a stand-in that `equinox.tree_pformat` prints like `value`, but with the stored names of the fields."""
    cls = type(value)
    if cls in (list, tuple):
        return cls(map(printable_as_stored, value))
    if cls is dict:
        return {key: printable_as_stored(item) for key, item in value.items()}
    if not place_of(cls):
        return value
    if isinstance(value, tuple):
        fields = [(stored_name(cls, name), object) for name in cls._fields]
        return cast(PyTree, NamedTuple)(cls.__name__, fields)(*map(printable_as_stored, value))
    if not dataclasses.is_dataclass(value):
        return value

    printed = {
        stored_name(cls, field.name): printable_as_stored(getattr(value, field.name))
        for field in dataclasses.fields(value)
        if field.repr and getattr(value, field.name) is not field.default
    }
    return dataclasses.make_dataclass(cls.__name__, printed)(**printed)
