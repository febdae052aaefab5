"""Count the sign patterns of each class, and score new points by them: the arithmetic of the binary classifier."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from jaxtyping import Bool, Float, Int

__all__ = ["Level", "compute_membership_scores", "count_patterns", "encode_patterns", "score_points"]

_BLOCK_PATTERNS = 1024  # A pattern has a difference for each pair of classes, which for millions would take gigabytes.


class Level(NamedTuple):
    """What training stores for the level ℓ, at which patterns of ℓ bits are counted.

    Each row of `sets` has the indices of ℓ bits. `patterns` has the sorted codes of the patterns that occurred: a code
    is the index of the set times 2^ℓ, plus the pattern as a binary number. `scores` has their scores for each class.
    """

    sets: Int[np.ndarray, "m l"]
    patterns: Int[np.ndarray, " seen"]
    scores: Float[np.ndarray, "seen classes"]


def encode_patterns(bits: Bool[np.ndarray, "n m"], sets: Int[np.ndarray, "m l"]) -> Int[np.ndarray, "n m"]:
    """Encode each point's pattern on each set of bits as an integer: the index of the set, followed by the bits."""
    # With the points along the last axis, a bit of all points is read as one contiguous row.
    rows_of_bits = np.ascontiguousarray(bits.T)
    codes = np.repeat(np.arange(len(sets))[:, None], len(bits), axis=1)
    for bit_indices in sets.T:
        codes *= 2
        codes += rows_of_bits[bit_indices]
    return codes.T


def compute_membership_scores(counts: Float[np.ndarray, "seen classes"]) -> Float[np.ndarray, "seen classes"]:
    """Score how much each pattern speaks for each class g: p_g Σ_j |p_g − p_j|, with p the fractions of its counts."""
    fractions = counts / np.sum(counts, axis=1, keepdims=True)
    for start in range(0, len(fractions), _BLOCK_PATTERNS):
        block = fractions[start : start + _BLOCK_PATTERNS]
        block *= np.sum(np.abs(block[:, :, None] - block[:, None]), axis=2)
    return fractions


def count_patterns(
    bits: Bool[np.ndarray, "n m"],
    labels: Int[np.ndarray, " n"],
    weights: Float[np.ndarray, " classes"],
    sets: Int[np.ndarray, "m l"],
) -> Level:
    """Count the patterns that the points of each class show on the `sets` of bits, with the `weights` of classes."""
    # With `return_counts`, NumPy only sorts the codes. That is several times faster than finding their order.
    codes_by_class = (encode_patterns(bits[labels == label], sets) for label in range(len(weights)))
    tallies = [np.unique(codes.T, return_counts=True) for codes in codes_by_class]
    patterns, _ = np.unique(np.concatenate([seen for seen, _ in tallies]), return_counts=True)

    counts = np.zeros((len(patterns), len(weights)))
    for label, (seen, frequencies) in enumerate(tallies):
        counts[np.searchsorted(patterns, seen), label] = frequencies * weights[label]
    return Level(sets, patterns, compute_membership_scores(counts))


def score_points(bits: Bool[np.ndarray, "n m"], levels: list[Level]) -> Float[np.ndarray, "n classes"]:
    """Average the scores of each point's patterns over all sets of all levels. An unknown pattern scores zero."""
    set_count = len(levels[0].sets)
    class_count = levels[0].scores.shape[1]
    total = np.zeros((len(bits), class_count))
    for level in levels:
        codes = encode_patterns(bits, level.sets).T  # The searches of one set then stay in one part of the patterns.
        positions = np.minimum(np.searchsorted(level.patterns, codes), len(level.patterns) - 1)
        for set_positions, set_codes in zip(positions, codes, strict=True):
            is_known = level.patterns[set_positions] == set_codes
            total += np.where(is_known[:, None], level.scores[set_positions], 0)
    return total / (len(levels) * set_count)
