"""Apache Arrow for the table reader. Its functions are generated at import, so that they have no static types."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow
import pyarrow.compute

__all__ = ["cells_matching", "compute", "is_text_column", "pa"]

pa: Any = pyarrow
compute: Any = pyarrow.compute


def is_text_column(column: pyarrow.ChunkedArray) -> bool:
    """Return whether a column holds strings. Only a column of a Parquet file may hold numbers instead."""
    return pa.types.is_string(column.type)


def cells_matching(column: pyarrow.ChunkedArray, pattern: str) -> np.ndarray:
    """Return a mask of the cells that contain a match of the pattern, ignoring case. Null cells do not match."""
    is_match = compute.match_substring_regex(column, pattern, ignore_case=True)
    return is_match.fill_null(False).to_numpy(zero_copy_only=False)
