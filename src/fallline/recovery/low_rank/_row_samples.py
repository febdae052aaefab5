"""Random samples of the rows of a long table, on which models are chosen and started."""

from __future__ import annotations

import numpy as np
from jaxtyping import Float

__all__ = ["sample_rows"]


def sample_rows(table: Float[np.ndarray, "n d"], count: int, rng: np.random.Generator) -> Float[np.ndarray, "m d"]:
    """Return about `count` random rows of a table with NaN for missing entries, or the table if it is not much longer.

    Rows are added for columns that are rarely known, so that each has a quarter of `count` entries if the table does.
    """
    if len(table) <= 1.5 * count:  # a sample would save too little to be worth its error
        return table
    order = rng.permutation(len(table))
    is_chosen = np.zeros(len(table), bool)
    is_chosen[order[:count]] = True

    entry_counts = np.sum(~np.isnan(table[is_chosen]), axis=0)
    for column in np.flatnonzero(entry_counts < count // 4):
        known_rows = order[~np.isnan(table[order, column])]
        is_chosen[known_rows[: count // 4]] = True
    return table[is_chosen]
