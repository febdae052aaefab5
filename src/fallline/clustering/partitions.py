"""Compare two partitions of the same points: variation of information, adjusted Rand index.

With n_ij the number of points in part i of the first and part j of the second partition, and row and column sums a_i,
b_j:

    VI = H(A) + H(B) − 2 I(A; B)   (in nats),   H(A) = −Σ (a_i/n) log(a_i/n)
    ARI = (Σ C(n_ij, 2) − E) / ((Σ C(a_i, 2) + Σ C(b_j, 2))/2 − E),   E = Σ C(a_i, 2) Σ C(b_j, 2) / C(n, 2)

Sources: M. Meilă, *Comparing clusterings: an information based distance*, Journal of Multivariate
Analysis 98 (2007); L. Hubert and P. Arabie, *Comparing partitions*, Journal of Classification 2 (1985).
"""

from __future__ import annotations

import numpy as np
from jaxtyping import Int
from numpy.typing import ArrayLike

from ..core.arrays.inputs import detached
from ..core.arrays.trees import describe_array
from ..core.errors import InputError

__all__ = ["adjusted_rand_index", "variation_of_information"]


def variation_of_information(first: ArrayLike, second: ArrayLike) -> float:
    """The metric VI between two labelings of the same points, in nats: 0 for equal partitions, at most log n.

    **Arguments:** `first`, `second` — one label for each point. The names of the labels do not matter.

    **Raises:** `InputError` for labels that are not vectors of one length of at least 1.
    """
    table = _contingency_table(first, second)
    joint_entropy = _entropy(table)

    # VI is the sum of the two conditional entropies, which only rounding can make negative.
    second_given_first = max(0.0, joint_entropy - _entropy(table.sum(axis=1)))
    first_given_second = max(0.0, joint_entropy - _entropy(table.sum(axis=0)))
    return second_given_first + first_given_second


def adjusted_rand_index(first: ArrayLike, second: ArrayLike) -> float:
    """The Rand index corrected for chance: 1 for equal partitions, 0 on average for independent ones.

    **Arguments:** as for `variation_of_information`. Two partitions into one part, or into single
    points, are equal: 1.

    **Raises:** `InputError` for labels that are not vectors of one length of at least 1.
    """
    from sklearn.metrics import adjusted_rand_score  # here, because scikit-learn takes a second to import

    return float(adjusted_rand_score(*_encode_labels(first, second)))


def _encode_labels(first: ArrayLike, second: ArrayLike) -> tuple[np.ndarray, np.ndarray]:
    """Check two labelings of the same points, and number the labels of each from 0."""
    a = np.asarray(detached(first))
    b = np.asarray(detached(second))
    if a.ndim != 1 or a.shape != b.shape or not a.size:
        raise InputError(
            "labels",
            got=f"{describe_array(a)} and {describe_array(b)}",
            expected="two vectors of one length of at least 1",
        )
    return np.unique(a, return_inverse=True)[1], np.unique(b, return_inverse=True)[1]


def _contingency_table(first: ArrayLike, second: ArrayLike) -> Int[np.ndarray, "i j"]:
    """Count, for each i and j, the points in part i of the first partition and part j of the second."""
    i, j = _encode_labels(first, second)
    table = np.zeros((i.max() + 1, j.max() + 1), np.int64)
    np.add.at(table, (i, j), 1)
    return table


def _entropy(counts: Int[np.ndarray, ...]) -> float:
    """Return the entropy, in nats, of the distribution that is proportional to `counts`."""
    probabilities = counts[counts > 0] / counts.sum()
    return float(-np.sum(probabilities * np.log(probabilities)))
