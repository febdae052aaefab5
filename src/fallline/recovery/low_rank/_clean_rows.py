"""The subspace of a narrow table, from the rows that have no error.

In a row of few entries, least squares spreads one gross error over all of them, so that no residual stands out. The
subspace then turns toward the errors, and spoils the clean rows too. But most rows of a narrow table are clean, and
least trimmed squares over whole rows finds them (P. Rousseeuw and K. Van Driessen, *Computing LTS Regression for Large
Data Sets*, 2006; from memory).
"""

from __future__ import annotations

import itertools
import math

import numpy as np
from jaxtyping import Bool, Float

from ._regressions import solve_weighted_rows

__all__ = ["find_trimmed_subspace", "is_narrow", "refit_rows_on_subsets", "row_distances"]

Matrix = Float[np.ndarray, "n d"]
Mask = Bool[np.ndarray, "n d"]
Basis = Float[np.ndarray, "d r"]

_MAX_COLUMNS = 20  # with more, and 3% of errors, fewer than half of the rows are clean
_MIN_ROWS_PER_COLUMN = 4  # so that half of the rows still determine the subspace
_MAX_ROWS = 1000  # of the sample; they place the subspace to a few percent of the noise
_MAX_SUBSETS = 250  # that are tried for one row: all pairs of 20 columns, and all subsets of 9
_TRIMMED_STEPS = 15
_REFINING_STEPS = 5
_MAX_RELATIVE_DISTANCE = 4.5  # median distances from the subspace: three standard deviations, or more


def is_narrow(shape: tuple[int, ...], rank: int) -> bool:
    """Return whether a table has so few columns that most of its rows may be free of errors."""
    rows, columns = shape
    return rank < columns <= _MAX_COLUMNS and rows >= _MIN_ROWS_PER_COLUMN * columns


def row_distances(y: Matrix, is_observed: Mask, right: Basis) -> Float[np.ndarray, " n"]:
    """Return each row's distance from the span of `right`, per degree of freedom, or NaN if it has none to spare."""
    residuals = is_observed * (y - solve_weighted_rows(is_observed.astype(float), is_observed * y, right) @ right.T)
    freedom = is_observed.sum(axis=1) - right.shape[1]
    return np.sqrt(np.sum(residuals**2, axis=1) / np.where(freedom > 0, freedom, np.nan))


def find_trimmed_subspace(y: Matrix, is_observed: Mask, right: Basis) -> Basis | None:
    """Look for a subspace that is far nearer to most rows of `y` than the span of the columns of `right`.

    The method is least trimmed squares: each step refits the subspace to the rows that are nearest to it. `y` is scaled
    so that its typical entry is 1, and is 0 where it is not `is_observed`.

    Return an orthonormal basis, or None if the median distance of the rows does not halve. The result is None too
    unless the table is narrow, with few columns and many rows for each column.
    """
    rank = right.shape[1]

    # A row of zeros, or one with no more entries than the rank, fits every subspace.
    informative_rows = np.flatnonzero((is_observed.sum(axis=1) > rank) & y.any(axis=1))
    if not is_narrow((len(informative_rows), y.shape[1]), rank):
        return None

    sample = np.random.default_rng(0).permutation(informative_rows)[:_MAX_ROWS]
    y = y[sample]
    is_observed = is_observed[sample]
    distance_to_beat = np.median(row_distances(y, is_observed, right))

    # The given subspace already fits exactly.
    if distance_to_beat <= 1e-9:
        return None

    # Replace `right` by a new start, the leading right singular vectors of the normalized rows. Normalizing keeps rows
    # with huge errors from dominating.
    directions = y / np.linalg.norm(y, axis=1, keepdims=True)
    right = np.linalg.svd(directions, full_matrices=False)[2][:rank].T

    # Call a row ordinary unless it is among the quarter with the largest deviations from the column medians.
    largest_deviations = np.max(is_observed * np.abs(y - np.median(y, axis=0)), axis=1)
    is_ordinary_row = largest_deviations <= np.quantile(largest_deviations, 0.75)
    for step in range(_TRIMMED_STEPS + _REFINING_STEPS):
        distances = row_distances(y, is_observed, right)
        if step < _TRIMMED_STEPS:
            # A row with a gross error lies near any subspace that has turned toward it, so the first steps use only
            # ordinary rows. The last steps admit all rows that are near.
            is_kept = is_ordinary_row & (distances <= np.median(distances[is_ordinary_row]) * 2)
        else:
            is_kept = distances <= _MAX_RELATIVE_DISTANCE * np.median(distances)

        # Do one sweep of alternating least squares on the kept rows.
        weights = is_observed[is_kept].astype(float)
        targets = weights * y[is_kept]
        left = solve_weighted_rows(weights, targets, right)
        right = np.linalg.qr(solve_weighted_rows(weights.T, targets.T, left))[0]

    # Trimming gains a little even on data without gross errors, so require a factor of 2.
    return right if np.median(row_distances(y, is_observed, right)) < distance_to_beat / 2 else None


def refit_rows_on_subsets(
    y: Matrix, is_observed: Mask, right: Basis, left: np.ndarray, noise: np.ndarray
) -> np.ndarray:
    """Improve the coefficients `left` in y ≈ left rightᵀ, by fitting each row exactly to each subset of r columns.

    r is the rank, `is_observed` marks the observed entries, and `noise` has the largest acceptable residual of each
    column. Each row keeps the fit with the least capped loss

        Σ min((residual / noise)², 1).

    Return the coefficients as a new array, or `left` itself if there are too many subsets to try.
    """
    width, rank = right.shape
    if math.comb(width, rank) > _MAX_SUBSETS:
        return left

    def capped_loss(row_indices: np.ndarray, coefficients: np.ndarray) -> np.ndarray:
        """Return the capped loss of each of these rows."""
        residuals = is_observed[row_indices] * (y[row_indices] - coefficients @ right.T) / noise
        return np.sum(np.minimum(residuals**2, 1), axis=1)

    # A residual above `noise` adds 1 to the loss. Refit only the rows whose loss amounts to two such residuals.
    losses = capped_loss(np.arange(len(y)), left)
    row_indices = np.flatnonzero(losses >= 2)

    # A new fit must lower the loss by at least 0.5.
    losses_to_beat = losses[row_indices] - 0.5
    left = left.copy()
    for subset in map(list, itertools.combinations(range(width), rank)):
        coefficients = y[row_indices][:, subset] @ np.linalg.pinv(right[subset]).T
        loss = capped_loss(row_indices, coefficients)

        # A subset is usable for a row only if all its entries are observed.
        is_better = is_observed[row_indices][:, subset].all(axis=1) & (loss < losses_to_beat)
        left[row_indices[is_better]] = coefficients[is_better]
        losses_to_beat = np.where(is_better, loss, losses_to_beat)
    return left
