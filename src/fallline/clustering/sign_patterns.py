"""Count the sign patterns of each class, and score new points by them: the arithmetic of the binary classifier."""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int

__all__ = ["Level", "count", "membership", "numbered", "scored"]


class Level(NamedTuple):
    """The sets of one level as rows, and r for each pattern that was seen.

    `patterns` is sorted; a pattern's number is that of its set times 2^ℓ, plus its bits.
    """

    sets: Int[np.ndarray, "m l"]
    patterns: Int[np.ndarray, " seen"]
    scores: Float[np.ndarray, "seen classes"]


def numbered(bits: Bool[np.ndarray, "n m"], sets: Int[np.ndarray, "m l"]) -> Int[np.ndarray, "n m"]:
    """The number of each point's pattern on each set."""
    found = np.broadcast_to(np.arange(len(sets)), (len(bits), len(sets)))
    for column in sets.T:
        found = 2 * found + bits[:, column]
    return found


def membership(counts: Float[np.ndarray, "seen classes"]) -> Float[np.ndarray, "seen classes"]:
    """r(t, g) from the counts P_g of each pattern."""
    shares = counts / np.sum(counts, axis=1, keepdims=True)
    return shares * np.sum(np.abs(shares[:, :, None] - shares[:, None]), axis=2)


def count(bits: Bool[np.ndarray, "n m"], labels: Int[np.ndarray, " n"], weights: Any, sets: Any) -> Level:
    """Count the patterns of one level, each point with the weight of its class."""
    patterns, at = np.unique(numbered(bits, sets), return_inverse=True)
    classes = len(weights)
    places = at.reshape(len(bits), -1) * classes + labels[:, None]
    counts = np.bincount(places.ravel(), minlength=len(patterns) * classes).reshape(-1, classes)
    return Level(sets, patterns, membership(counts * weights))


def scored(bits: Bool[np.ndarray, "n m"], levels: list[Level]) -> Float[np.ndarray, "n classes"]:
    """r̃: the mean of r over all sets of all levels."""
    total = np.zeros((len(bits), levels[0].scores.shape[1]))
    for level in levels:
        found = numbered(bits, level.sets)
        at = np.minimum(np.searchsorted(level.patterns, found), len(level.patterns) - 1)
        for column, pattern in zip(at.T, found.T, strict=True):
            total += np.where((level.patterns[column] == pattern)[:, None], level.scores[column], 0)
    return total / (len(levels) * len(levels[0].sets))
