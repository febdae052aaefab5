"""The fields of a record under the names that checkpoints have for them, for code that writes its own entries."""

from collections.abc import Mapping

import equinox as eqx
from jaxtyping import PyTree

from ..._stored.field_names import printable_as_stored, stored_name, with_stored_names

__all__ = ["export_fields", "format_settings", "import_fields"]


def export_fields(record: PyTree) -> dict[str, PyTree]:
    """Return the fields of a named tuple or a dataclass."""
    fields = record._asdict() if hasattr(record, "_asdict") else vars(record)
    return with_stored_names(type(record), fields)


def import_fields(cls: PyTree, entries: Mapping[str, PyTree]) -> dict[str, PyTree]:
    """Return the arguments of a dataclass, from entries that include those of `export_fields`."""
    return {name: entries[stored_name(cls, name)] for name in cls.__dataclass_fields__}


def format_settings(settings: PyTree) -> str:
    """Print settings as a text that stays the same between releases."""
    return eqx.tree_pformat(printable_as_stored(settings))
