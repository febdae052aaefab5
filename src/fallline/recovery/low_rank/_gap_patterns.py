"""Whether the gaps of a table form a pattern, such as a block, and held-out entries that resemble the gaps.

A random entry is surrounded by known ones. So it says little about a gap that a model must reach by extrapolation.
"""

from __future__ import annotations

import numpy as np
import scipy
from jaxtyping import Bool

from ._factorizations import truncated_svd
from ._known_entries import KnownEntries

__all__ = ["MIN_ENTRIES", "copy_gaps", "draw_held_out_mask", "has_patterned_gaps"]

MIN_ENTRIES = 200  # entries; a tenth of fewer says too little about a model
_MAX_HELD_OUT = 5000  # entries, which measure an error to about 1%
_MIN_HELD_OUT = 100  # entries; beside a small block of gaps, random ones make up this number if the table can spare it
_PATTERN_P_VALUE = 1e-3  # for all rows or all columns together
_MAX_NORM_RATIO = 1.15  # The spectral norm of a random mask seldom exceeds its limit for large tables by so much.
_SHIFT_FRACTION = 0.1  # of the rows or columns; about this fraction of the entries is held out
_MAX_COPIED_FRACTION = 0.75  # of a column's known entries, so that a fit still has some
_MIN_REMAINING = 3  # known entries of a column; a line fits fewer exactly


def has_patterned_gaps(known: KnownEntries) -> bool:
    """Return whether the gaps of a dense table cluster in some rows, columns or blocks more than by chance."""
    n1, n2 = known.shape
    gap_fraction = 1 - len(known.values) / (n1 * n2)
    if not known.is_dense or gap_fraction == 0:
        return False

    for counts, length in zip(known.count_entries(), (n2, n1), strict=True):
        tail_probability = scipy.special.bdtr(counts.min(), length, 1 - gap_fraction)
        if tail_probability * len(counts) < _PATTERN_P_VALUE:
            return True

    # Blocks may leave all counts equal, but they give the centered mask a large singular value.
    centered = np.isnan(known.to_dense_table()) - gap_fraction
    _, (norm,), _ = truncated_svd(centered.dot, centered.T.dot, known.shape, 1, np.random.default_rng(0))
    random_norm = np.sqrt(gap_fraction * (1 - gap_fraction)) * (np.sqrt(n1) + np.sqrt(n2))
    return bool(norm > _MAX_NORM_RATIO * random_norm + 1)  # A lone gap has the norm 1.


def draw_held_out_mask(
    known: KnownEntries, rng: np.random.Generator, *, is_patterned: bool = False, min_entries: int = MIN_ENTRIES
) -> np.ndarray:
    """Choose up to a tenth of the entries for testing, but none of a small matrix, and never a whole row or column.

    They are random, unless the gaps are patterned. Then most of them form the same pattern in another place.
    """
    count = len(known.values)
    is_held = np.zeros(count, bool)
    if count < min_entries:
        return is_held

    budget = min(count // 10, _MAX_HELD_OUT)
    random_count = budget
    if is_patterned:
        is_gap = np.isnan(known.to_dense_table())
        shifted = _shift_gaps(is_gap, budget, rng) | _shift_gaps(is_gap.T, budget, rng).T
        is_held = shifted[known.rows, known.columns]

        # Later rows may have other gaps, so a quarter of the entries stays random.
        random_count = max(is_held.sum() // 3, min(budget, _MIN_HELD_OUT) - is_held.sum())
    is_held[rng.choice(count, random_count, replace=False)] = True

    for indices, size in zip((known.rows, known.columns), known.shape, strict=True):
        remaining_counts = np.bincount(indices[~is_held], minlength=size)
        is_held &= remaining_counts[indices] > 0
    return is_held


def copy_gaps(known: KnownEntries) -> list[np.ndarray]:
    """Return two masks of the entries: those that each column's gaps cover if they move up, and if they move down.

    The copy of a block takes the same fraction of the known entries as the block takes of its column. So a model must
    extrapolate as far, relative to what it has seen.
    """
    is_gap = np.isnan(known.to_dense_table())
    length, width = is_gap.shape
    _, counts = known.count_entries()
    shifts = np.ceil(counts * np.minimum(1 - counts / length, _MAX_COPIED_FRACTION)).astype(int)
    masks = []
    for offsets in (shifts, -shifts):
        # The gaps do not wrap around, since the other end of a growing series is quite unlike them.
        rows = known.rows + offsets[known.columns]
        is_covered = (rows >= 0) & (rows < length) & is_gap[rows % length, known.columns]
        remaining_counts = np.bincount(known.columns[~is_covered], minlength=width)
        masks.append(is_covered & (remaining_counts[known.columns] >= _MIN_REMAINING))
    return masks


def _shift_gaps(is_gap: Bool[np.ndarray, "n d"], budget: int, rng: np.random.Generator) -> Bool[np.ndarray, "n d"]:
    """Move the gaps up or down, and mark the known entries that they cover, in as many rows as the `budget` allows."""
    shift = max(round(_SHIFT_FRACTION * len(is_gap)), 1)
    candidates = np.array([np.roll(is_gap, offset, axis=0) & ~is_gap for offset in (shift, -shift)])
    counts = candidates.sum(axis=2)

    # Each row takes the direction that covers more of it. A row that would take the whole budget is left alone.
    covered = candidates[counts.argmax(axis=0), np.arange(len(is_gap))]
    costs = counts.max(axis=0)
    order = rng.permutation(np.flatnonzero(costs <= budget))
    spent_before = np.cumsum(costs[order]) - costs[order]
    chosen = order[spent_before < 3 * budget / 8]  # The columns get as much, and random entries the last quarter.
    return covered & np.isin(np.arange(len(is_gap)), chosen)[:, None]
