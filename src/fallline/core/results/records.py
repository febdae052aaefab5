"""Writing down results: values in words or as JSON, and the versions and the device of a run."""

from __future__ import annotations

import json
import math
import platform
import re
from collections.abc import Container, Mapping, Sequence
from importlib import metadata
from pathlib import Path
from typing import Any

import jax
import numpy as np

from .._atomic_write import write_atomically

__all__ = ["environment", "format_metrics", "format_table", "matches_schema", "to_json_values", "write_json"]

_PACKAGES = ("fallline", "jax", "jaxlib", "equinox", "optax", "numpy")


def environment() -> dict[str, Any]:
    """Versions of the packages and the kind of device, on which the exact numbers depend."""
    versions = {"python": platform.python_version()}
    for package in _PACKAGES:
        try:
            versions[package] = metadata.version(package)
        except metadata.PackageNotFoundError:
            continue
    device = jax.devices()[0]
    kind = "" if device.device_kind == device.platform else f": {device.device_kind}"
    return {"versions": versions, "device": f"{device.platform}{kind}"}


def matches_schema(value: object, schema: object) -> bool:
    """Whether a value that was read from JSON matches the schema `schema`.

    A schema is a dictionary with the schemas of required fields, a list with the one schema of all items, a tuple of
    alternative schemas, a type, or a constant.
    """
    if isinstance(schema, dict):
        return isinstance(value, dict) and all(
            name in value and matches_schema(value[name], schema[name]) for name in schema
        )
    if isinstance(schema, list):
        return isinstance(value, list) and all(matches_schema(item, schema[0]) for item in value)
    if isinstance(schema, tuple):
        return any(matches_schema(value, alternative) for alternative in schema)
    if isinstance(schema, type):
        return type(value) is schema
    return type(value) is type(schema) and value == schema


def format_table(rows: Sequence[Sequence[str]], text_columns: Container[int]) -> list[str]:
    """Format a table as lines. The columns whose index is in `text_columns` are aligned left, and the others right."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = []
    for row in rows:
        cells = [cell.ljust(widths[i]) if i in text_columns else cell.rjust(widths[i]) for i, cell in enumerate(row)]
        lines.append("  ".join(cells).rstrip())
    return lines


def format_metrics(metrics: Mapping[str, Any], digits: int = 6) -> str:
    """Format the metrics of a point as one line: the first one with `digits` digits, the others with three."""
    entries = []
    for i, (name, value) in enumerate(metrics.items()):
        precision = digits if i == 0 else 3
        entries.append(f"{name.replace('_', ' ')} {float(value):.{precision}g}")
    return ", ".join(entries)


def to_json_values(content: object) -> Any:
    """Convert nested content to plain Python values for JSON. NaN and infinity, which JSON lacks, become None."""
    if isinstance(content, Mapping):
        return {str(name): to_json_values(value) for name, value in content.items()}
    if isinstance(content, np.ndarray | np.generic | jax.Array):
        content = np.asarray(content).tolist()
    if isinstance(content, list | tuple):
        return [to_json_values(value) for value in content]
    if isinstance(content, float) and not math.isfinite(content):
        return None
    if content is None or isinstance(content, str | bool | int | float):
        return content
    return repr(content)


def write_json(path: Path, content: Mapping[str, Any]) -> None:
    """Write indented JSON, each list of values on one line. An existing file is replaced as a whole or not at all."""
    text = json.dumps(to_json_values(content), indent=2, ensure_ascii=False, allow_nan=False)

    # `indent` puts every item on its own line. Join the lines of each list that holds no lists or objects. The pattern
    # cannot start inside a string, since JSON strings contain no line breaks.
    flat_list = r"\[\n\s+([^\[\]{}]*?)\n\s+\]"
    text = re.sub(flat_list, lambda match: "[" + re.sub(r",\n *", ", ", match[1]) + "]", text)

    with write_atomically(path) as file:
        file.write(f"{text}\n".encode())
