"""The largest files that are read. Each limit is checked before the memory is allocated."""

from __future__ import annotations

from ..core.errors import InputError

__all__ = [
    "MAX_ARRAY_BYTES",
    "MAX_CELLS",
    "MAX_COLUMNS",
    "MAX_MATRIX_SIDE",
    "MAX_PIXELS",
    "MAX_TABLE_BYTES",
    "check_size",
]

MAX_TABLE_BYTES = 2_000_000_000  # after decompression
MAX_CELLS = 200_000_000
MAX_COLUMNS = 100_000
MAX_PIXELS = 150_000_000
MAX_ARRAY_BYTES = 8_000_000_000  # of all arrays of a file together
MAX_MATRIX_SIDE = 50_000_000  # rows or columns of a matrix that is given by its known entries


def check_size(argument: str, file_name: object, size: int, limit: int, unit: str) -> None:
    """Raise an `InputError` for `argument` if the file's `size`, counted in `unit`, exceeds the limit `limit`."""
    if size > limit:
        raise InputError(argument, got=f"{file_name} with {size:,} {unit}", expected=f"at most {limit:,}")
