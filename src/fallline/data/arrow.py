"""Apache Arrow for the table reader. Its functions are generated at import, so that they have no static types."""

from __future__ import annotations

from typing import Any

import numpy as np
import pyarrow
import pyarrow.compute

__all__ = ["compute", "is_text", "matches", "pa"]

pa: Any = pyarrow
compute: Any = pyarrow.compute


def is_text(column: Any) -> bool:
    """Whether a column has text. Those of Parquet files may have numbers."""
    return pa.types.is_string(column.type)


def matches(column: Any, pattern: str) -> np.ndarray:
    """Which cells of a column of text have a match of the pattern, in any case."""
    found = compute.match_substring_regex(column, pattern, ignore_case=True)
    return found.fill_null(False).to_numpy(zero_copy_only=False)
