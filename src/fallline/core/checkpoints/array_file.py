"""The file format of checkpoints and saved solutions: named arrays and a header.

A file has a line that names the format, the length of the header, the header as JSON (name, dtype and shape of each
array), the raw bytes of the arrays, and a SHA-256 checksum. It works for every dtype of JAX and uses no pickle. A file
is written under a temporary name and then renamed, so that a crash leaves no half-written one.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import re
import stat
import struct
from collections.abc import Callable, Generator, Mapping
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import PyTree

from ..._stored.field_names import stored_paths
from .._atomic_write import PARTIAL_FILE_SUFFIX, try_remove_file, write_atomically
from ..arrays import trees
from ..errors import FalllineError, summarize_error

__all__ = [
    "FORMAT_VERSION",
    "CheckpointError",
    "is_array_file",
    "leaves_by_path",
    "map_by_path",
    "read_array_file",
    "read_arrays",
    "remove_partial_files",
    "reporting_damaged_file",
    "require_content",
    "write_arrays",
]

FORMAT_VERSION = 3
_FIRST_LINE = re.compile(rb"fallline checkpoint ([1-9]\d{0,5})\n")
_MAX_FIRST_LINE_BYTES = 32
_CHECKSUM_BYTES = 32
_LENGTH_BYTES = 8  # of the header's length, a little-endian unsigned integer


class CheckpointError(FalllineError):
    """A checkpoint or another saved file is damaged.

    The message names the file, and an older one to continue from if there is one.
    """


@contextlib.contextmanager
def reporting_damaged_file(path: Path) -> Generator[None]:
    """Report content of another form than expected as a `CheckpointError` that names the file."""
    try:
        yield
    except (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError, ImportError) as error:
        raise CheckpointError(f"{path}: damaged, its content is malformed ({summarize_error(error)})") from error


def require_content(condition: object, expected: str) -> None:
    """Raise `ValueError` unless `condition` holds. A surrounding `reporting_damaged_file` names the file."""
    if not condition:
        raise ValueError(f"expected {expected}")


def _first_line(version: int) -> bytes:
    return b"fallline checkpoint %d\n" % version


def leaves_by_path(tree: PyTree) -> dict[str, Any]:
    """Return the leaves of a pytree by the paths under which files have them."""
    return dict(zip(stored_paths(tree), jax.tree.leaves(tree), strict=True))


def map_by_path(function: Callable[[str, PyTree], PyTree], tree: PyTree) -> PyTree:
    """Replace each leaf of a pytree with `function(path, leaf)`, where `path` is as in `leaves_by_path`."""
    leaves, structure = jax.tree.flatten(tree)
    return jax.tree.unflatten(structure, map(function, stored_paths(tree), leaves))


def write_arrays(path: Path, tree: PyTree, metadata: Mapping[str, Any]) -> None:
    """Write the arrays of a pytree to a file, each under its path in the tree, with the plain values `metadata`.

    The file has a line that names the format, the length of the header, the header as JSON, the raw bytes of the
    arrays, and a checksum. A random key is stored as its raw data, with the name of its implementation.

    **Raises:** `OSError`, and leaves nothing half-written.
    """
    entries = []
    array_bytes = []
    for name, leaf in leaves_by_path(tree).items():
        array = np.asarray(jax.random.key_data(leaf) if trees.is_random_key(leaf) else leaf)
        entry = {"path": name, "dtype": str(array.dtype), "shape": list(array.shape)}
        if trees.is_random_key(leaf):
            entry["key"] = str(jax.random.key_impl(leaf))
        entries.append(entry)
        array_bytes.append(array.tobytes())

    header = json.dumps({"about": dict(metadata), "arrays": entries}).encode()
    checksum = hashlib.sha256()
    with write_atomically(path) as file:
        for block in (_first_line(FORMAT_VERSION), struct.pack("<Q", len(header)), header, *array_bytes):
            checksum.update(block)
            file.write(block)
        file.write(checksum.digest())


def remove_partial_files(folder: Path, name_pattern: str) -> None:
    """Remove what a killed process has left of the files whose names match a regular expression."""
    for file in folder.glob(f"*{PARTIAL_FILE_SUFFIX}"):
        if re.fullmatch(rf"{name_pattern}(\.[0-9a-f]+)?", file.stem):
            try_remove_file(file)


def is_array_file(path: Path) -> bool:
    """Whether a path is a readable file that begins as those of this format do."""
    try:
        return _FIRST_LINE.match(_read_bytes(path, _MAX_FIRST_LINE_BYTES)) is not None
    except CheckpointError:
        return False


def read_arrays(path: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """The arrays of a file by their paths, and its header. See `read_array_file`."""
    return read_array_file(path)[1:]


def read_array_file(path: Path) -> tuple[int, dict[str, Any], dict[str, Any]]:
    """Read a file, and return the number of its format, its arrays by their paths, and its header.

    **Raises:** `CheckpointError` where it cannot be read, where any byte is missing or changed, where the header does
    not describe the arrays, and for a format of a later version.
    """
    # A foreign file may be huge, so the rest is read only after a known first line.
    content = _read_bytes(path, _MAX_FIRST_LINE_BYTES)
    if _FIRST_LINE.match(content):
        content = _read_bytes(path)
    first_line_match = _FIRST_LINE.match(content)
    if first_line_match is None or len(content) < first_line_match.end() + _LENGTH_BYTES + _CHECKSUM_BYTES:
        raise CheckpointError(f"{path}: not a checkpoint of fallline, or cut short")

    body = content[:-_CHECKSUM_BYTES]
    if hashlib.sha256(body).digest() != bytes(content[-_CHECKSUM_BYTES:]):
        raise CheckpointError(f"{path}: damaged or cut short, its checksum is wrong")

    version = int(first_line_match[1])
    if version > FORMAT_VERSION:
        raise CheckpointError(f"{path}: format {version} needs a later fallline; this one reads up to {FORMAT_VERSION}")

    with reporting_damaged_file(path):
        arrays, about = _decode_body(body[first_line_match.end() :])
    return version, arrays, about


def _read_bytes(path: Path, max_bytes: int = -1) -> memoryview:
    """Return the content of a regular file, by default all of it, or raise `CheckpointError`."""
    try:
        if not stat.S_ISREG(path.stat().st_mode):  # opening a pipe would wait forever
            raise CheckpointError(f"{path}: cannot be read, it is not a regular file")
        with path.open("rb") as file:
            return memoryview(file.read(max_bytes))
    except (OSError, ValueError) as error:  # ValueError: a character that no file name can have
        raise CheckpointError(f"{path}: cannot be read ({getattr(error, 'strerror', error)})") from None


def _decode_body(body: memoryview) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the arrays and the header from the bytes between a file's first line and its checksum.

    These bytes hold the length of the JSON header as a little-endian integer, that JSON, and then the raw arrays in the
    order in which it lists them. `require_content` raises `ValueError` with what was expected.
    """
    (header_length,) = struct.unpack("<Q", body[:_LENGTH_BYTES])
    offset = _LENGTH_BYTES + header_length
    header = json.loads(bytes(body[_LENGTH_BYTES:offset]))
    require_content(
        isinstance(header["about"], dict) and isinstance(header["arrays"], list), "a header with its arrays"
    )

    arrays = {}
    for entry in header["arrays"]:
        name = entry["path"]
        require_content(isinstance(name, str) and name not in arrays, "a new name for each array")
        arrays[name], nbytes = _decode_array(entry, body[offset:])
        offset += nbytes
    require_content(offset == len(body), "as many bytes as the header describes")
    return arrays, header["about"]


def _decode_array(entry: Mapping[str, Any], data: memoryview) -> tuple[np.ndarray | jax.Array, int]:
    """Read one array from the beginning of `data`, and return it with the number of bytes that it takes.

    `entry` is its description in the file's header: "dtype", "shape", and for a random key also "key", the name of the
    key's implementation. The header is untrusted, so `require_content` checks each field, and raises `ValueError`.
    """
    dtype_name = entry["dtype"]
    shape = entry["shape"]
    is_numeric = isinstance(dtype_name, str) and re.fullmatch(r"(bool|u?int|b?float|complex)\w*", dtype_name)
    require_content(is_numeric, "a dtype of numbers")
    require_content(isinstance(shape, list) and all(type(n) is int and n >= 0 for n in shape), "a shape of counts")

    dtype = jnp.dtype(dtype_name)
    nbytes = dtype.itemsize * math.prod(shape)
    require_content(nbytes <= len(data), "a shape that fits in the file")
    array = np.frombuffer(data[:nbytes], dtype).reshape(shape)

    if "key" in entry:
        require_content(isinstance(entry["key"], str) and dtype == np.uint32 and nbytes > 0, "the data of a random key")
        return jax.random.wrap_key_data(jnp.asarray(array), impl=entry["key"]), nbytes
    return array, nbytes
