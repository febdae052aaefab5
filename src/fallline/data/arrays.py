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

__all__ = ["describe", "read_arrays"]

_DAMAGE = (ValueError, EOFError, TypeError, OverflowError, SyntaxError, tokenize.TokenError, RuntimeError)


def read_arrays(path: Path | str, argument: str, expected: str, single: str) -> dict[str, np.ndarray]:
    """The arrays of a file by name; that of a `.npy` file has the name `single`. Nothing is unpickled.

    **Raises:** `InputError` for a file that cannot be read, is damaged, or is beyond `limits.ARRAY_BYTES`.
    """
    try:
        with Path(path).open("rb") as file:
            if file.peek(2)[:2] != b"PK":
                size = Path(path).stat().st_size
                limits.check_size(argument, path, size, limits.ARRAY_BYTES, "bytes")
                return {single: _array(file, size, path, argument, expected)}
            with zipfile.ZipFile(file) as archive:
                members = archive.infolist()
                limits.check_size(argument, path, sum(one.file_size for one in members), limits.ARRAY_BYTES, "bytes")
                arrays: dict[str, np.ndarray] = {}
                for member in members:
                    with archive.open(member) as inner:
                        name = member.filename.removesuffix(".npy")
                        is_array = inner.read(6) == np.lib.format.MAGIC_PREFIX
                        inner.seek(0)
                        # Any other member counts as text, which is refused only where numbers are needed.
                        found = _array(inner, member.file_size, path, argument, expected) if is_array else np.array("")
                        arrays[name] = found
                return arrays
    except InputError:
        raise
    except (OSError, zipfile.BadZipFile, zlib.error, *_DAMAGE) as error:
        reason = f" ({error.strerror})" if isinstance(error, OSError) and error.strerror else ""
        raise InputError(argument, path, f"{expected}{reason}") from None


def describe(array: np.ndarray) -> str:
    """Type and shape, for a message."""
    return f"{array.dtype}{list(array.shape)}"


def _array(file: IO[bytes], size: int, path: Path | str, argument: str, expected: str) -> np.ndarray:
    npy = np.lib.format
    header = npy.read_array_header_1_0 if npy.read_magic(file) == (1, 0) else npy.read_array_header_2_0
    shape, _, dtype = header(file)
    if not dtype.hasobject and math.prod(shape) * max(dtype.itemsize, 1) > size:
        raise InputError(argument, f"{path}, a damaged file: {size} bytes cannot hold the shape {shape}", expected)
    file.seek(0)
    return npy.read_array(file, allow_pickle=False)
