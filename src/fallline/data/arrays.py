"""Read `.npy` and `.npz` files, after checking that they hold as many bytes as their headers claim."""

from __future__ import annotations

import math
import tokenize
import zipfile
import zlib
from pathlib import Path
from typing import IO

import numpy as np

from ..core.errors import InputError
from . import limits
from .reading import explain_os_error

__all__ = ["describe_array", "read_arrays"]

# What NumPy and `zipfile` raise for a damaged file.
_READ_ERRORS = (
    OSError, EOFError, ValueError, TypeError, OverflowError, RuntimeError, SyntaxError, tokenize.TokenError,
    zipfile.BadZipFile, zlib.error,
)  # fmt: skip


def read_arrays(path: Path | str, argument: str, expected: str, single_array_name: str) -> dict[str, np.ndarray]:
    """Read the arrays of a file by name. That of a `.npy` file is named `single_array_name`. Nothing is unpickled.

    An error names the `argument`, and says what was `expected`.

    **Raises:** `InputError` for a file that cannot be read, is damaged, or is beyond `limits.MAX_ARRAY_BYTES`.
    """
    try:
        with Path(path).open("rb") as file:
            # A `.npz` file is a ZIP archive, which begins with these two bytes.
            is_archive = file.peek(2)[:2] == b"PK"
            if is_archive:
                return _read_archive(file, path, argument, expected)
            size = Path(path).stat().st_size
            limits.check_size(argument, path, size, limits.MAX_ARRAY_BYTES, "bytes")
            return {single_array_name: _read_array(file, size, path, argument, expected)}
    except InputError:
        raise
    except _READ_ERRORS as error:
        raise InputError(argument, got=path, expected=f"{expected}{explain_os_error(error)}") from None


def describe_array(array: np.ndarray) -> str:
    """Write an array's dtype and shape for a message, as in `float64[3, 2]`."""
    return f"{array.dtype}{list(array.shape)}"


def _read_archive(file: IO[bytes], path: Path | str, argument: str, expected: str) -> dict[str, np.ndarray]:
    """Read the members of a `.npz` file by name, after checking their total size.

    Errors show the `path`, name the `argument`, and say what was `expected`.
    """
    with zipfile.ZipFile(file) as archive:
        members = archive.infolist()
        total_size = sum(member.file_size for member in members)
        limits.check_size(argument, path, total_size, limits.MAX_ARRAY_BYTES, "bytes")

        arrays: dict[str, np.ndarray] = {}
        for member in members:
            name = member.filename.removesuffix(".npy")
            with archive.open(member) as stream:
                magic = np.lib.format.MAGIC_PREFIX
                is_array = stream.read(len(magic)) == magic
                stream.seek(0)
                if is_array:
                    arrays[name] = _read_array(stream, member.file_size, path, argument, expected)
                else:
                    # Any other member becomes an empty string, which is refused only where numbers are needed.
                    arrays[name] = np.array("")
        return arrays


def _read_array(file: IO[bytes], size: int, path: Path | str, argument: str, expected: str) -> np.ndarray:
    """Read one array in NumPy's format, unless its header claims more than the `size` of the file in bytes."""
    npy = np.lib.format
    read_header = npy.read_array_header_1_0 if npy.read_magic(file) == (1, 0) else npy.read_array_header_2_0
    shape, _, dtype = read_header(file)
    if not dtype.hasobject and math.prod(shape) * max(dtype.itemsize, 1) > size:
        raise InputError(
            argument, got=f"{path}, a damaged file: {size} bytes cannot hold the shape {shape}", expected=expected
        )
    file.seek(0)
    return npy.read_array(file, allow_pickle=False)
