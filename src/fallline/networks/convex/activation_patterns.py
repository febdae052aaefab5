"""Activation patterns: for which examples can a hidden ReLU be on at the same time?

The pattern of a unit u on the examples x₁, …, x_n is [uᵀx₁ ≥ 0, …, uᵀx_n ≥ 0]. For units with a bias the examples have
a column of ones, and the patterns are the ways to split the examples by a hyperplane.

The hyperplanes uᵀx_k = 0 cut the space of units into cells, one for each pattern. Every cell has a facet, which lies in
one of these hyperplanes and is itself a cell of what the others cut there. So cells are listed by going down one
dimension after the other, to the plane, where they lie between lines.

Source of the number: T. M. Cover, *Geometrical and Statistical Properties of Systems of Linear Inequalities with
Applications in Pattern Recognition*, IEEE Transactions on Electronic Computers 14, 1965.
"""

from __future__ import annotations

import math

import numpy as np
from jaxtyping import Bool, Float, Int

from ...core.errors import InputError

__all__ = ["count_patterns", "list_patterns", "sample_patterns"]

_ZERO_TOLERANCE = 1e-9  # a smaller product of unit vectors is taken for a rounded 0
_MAX_SAMPLING_ROUNDS = 10  # there may be fewer different patterns than were asked for
_MAX_PRINTED_COUNT = 10**12  # of a larger number, a message gives only the order of magnitude

_Rows = Float[np.ndarray, "n d"]


def count_patterns(inputs: _Rows) -> int:
    """Count the patterns of n examples of rank r, one in each row, by Cover's formula 2 Σ C(n − 1, k) over k < r.

    This is exact for examples in general position, where no r of them are linearly dependent; else there are fewer.
    Examples that are multiples of each other count as one.
    """
    rows = _normalize_examples(inputs)
    n = len(_find_distinct_directions(rows))
    if n == 0:
        return 1
    return 2 * sum(math.comb(n - 1, k) for k in range(rows.shape[1]))


def list_patterns(inputs: _Rows, most: int = 10_000) -> Bool[np.ndarray, "p n"]:
    """List all activation patterns [uᵀx₁ ≥ 0, …, uᵀx_n ≥ 0] that a unit u can have on the examples x_k in `inputs`.

    The result has one pattern in each row. The examples need not be in general position. Patterns that need uᵀx_k = 0
    for an x_k ≠ 0 are left out: their units lie on the boundary of a cell.

    **Raises:** `InputError` for examples that can have more than `most` patterns; the message has their number.
    """
    # Cover's formula bounds the number before anything is listed.
    count = count_patterns(inputs)
    if count > most:
        count_text = f"{count:,}" if count < _MAX_PRINTED_COUNT else f"about 10^{round(math.log10(count))}"
        got = f"{len(inputs)} examples with up to {count_text} activation patterns"
        raise InputError("patterns", got, expected=f"at most {most:,} to list")

    # A cell is a region of units with the same signs of uᵀx_k. The enumeration needs at least two dimensions.
    rows = _normalize_examples(inputs)
    missing_columns = max(0, 2 - rows.shape[1])
    signs = _enumerate_cells(np.pad(rows, ((0, 0), (0, missing_columns))))

    # It gives only one of the cells of u and −u, so add the others, unless all examples are zero.
    if signs.any():
        signs = np.concatenate([signs, -signs])
    return signs >= 0


def sample_patterns(inputs: _Rows, count: int, rng: np.random.Generator) -> Bool[np.ndarray, "p n"]:
    """Draw `count` different activation patterns at random, or fewer if a few rounds of drawing find no more.

    A pattern is a row [uᵀx₁ ≥ 0, …, uᵀx_n ≥ 0] for the examples x_k in `inputs`. The units u are Gaussian, and the
    columns are standardized first, so that their scales do not matter.
    """
    inputs = _standardize_columns(inputs)
    patterns = np.zeros((0, len(inputs)), bool)
    for _ in range(_MAX_SAMPLING_ROUNDS):
        units = rng.standard_normal((count, inputs.shape[1]))
        patterns = np.concatenate([patterns, units @ inputs.T >= 0])

        # Drop repeated patterns, but keep the order of drawing.
        _, first_indices = np.unique(patterns, axis=0, return_index=True)
        patterns = patterns[np.sort(first_indices)]
        if len(patterns) >= count:
            break
    return patterns[:count]


def _standardize_columns(inputs: _Rows) -> _Rows:
    """Scale each column to a mean square of 1.

    If the matrix has a bias column, which is a nonzero constant, then the varying columns are centered first.
    """
    # Dividing by the largest entries first keeps the squares from overflowing.
    matrix = np.asarray(inputs, np.float64)
    max_magnitudes = np.max(np.abs(matrix), axis=0)
    bounded = matrix / np.where(max_magnitudes > 0, max_magnitudes, 1)

    is_constant = np.ptp(bounded, axis=0) == 0
    has_bias_column = np.any(is_constant & bounded.any(axis=0))
    centered = bounded - np.where(is_constant, 0, np.mean(bounded, axis=0)) if has_bias_column else bounded

    root_mean_squares = np.sqrt(np.mean(centered**2, axis=0))
    return centered / np.where(root_mean_squares > 0, root_mean_squares, 1)


def _normalize_examples(inputs: _Rows) -> _Rows:
    """Return well-scaled examples with the same activation patterns: unit or zero rows, in a basis of their span.

    The signs that uᵀx_k can take together do not change under an invertible linear map of the examples, nor if a row is
    multiplied by a positive number. Columns are centered and scaled by medians, so that neither their offsets and
    scales nor outliers cause rounding errors.
    """
    inputs = np.asarray(inputs, np.float64)

    # Centering is a linear map only if a constant column, as for a bias, can be subtracted from the others.
    is_constant = np.ptp(inputs, axis=0) == 0
    has_bias_column = np.any(is_constant & inputs.any(axis=0))
    if has_bias_column:
        inputs = inputs - np.where(is_constant, 0, np.median(inputs, axis=0))

    scales = [_median_nonzero(column) for column in np.abs(inputs).T]
    rows, _ = _normalize_rows(inputs / scales)

    # Drop the directions that the rows do not span, so that the number of columns is their rank.
    _, singular_values, right_vectors = np.linalg.svd(rows, full_matrices=False)
    is_in_span = singular_values > _ZERO_TOLERANCE * max(singular_values[0], 1)
    return rows @ right_vectors[is_in_span].T


def _median_nonzero(magnitudes: Float[np.ndarray, " n"]) -> float:
    """Return the median of the entries that are not zero up to rounding, or 1 if all are zero."""
    if not magnitudes.any():
        return 1.0
    return float(np.median(magnitudes[magnitudes > _ZERO_TOLERANCE * magnitudes.max()]))


def _normalize_rows(rows: _Rows) -> tuple[_Rows, Bool[np.ndarray, " n"]]:
    """Scale the rows to norm 1, except for those that are zero. Also return which these are."""
    norms = np.linalg.norm(rows, axis=1)
    is_zero = norms <= _ZERO_TOLERANCE
    return np.where(is_zero[:, None], 0, rows / np.where(is_zero, 1, norms)[:, None]), is_zero


def _find_distinct_directions(rows: _Rows) -> Int[np.ndarray, " k"]:
    """Return the index of one nonzero unit row for each line through the origin on which there are any."""
    nonzero = np.flatnonzero(rows.any(axis=1))

    # Flip the rows to one side of an arbitrary hyperplane, so that opposite ones become equal.
    arbitrary_normal = np.cos(np.arange(1, rows.shape[1] + 1))
    signs = np.where(rows[nonzero] @ arbitrary_normal < 0, -1, 1)
    _, first_indices = np.unique(np.round(rows[nonzero] * signs[:, None], 12), axis=0, return_index=True)
    return nonzero[first_indices]


def _enumerate_cells(rows: _Rows) -> Int[np.ndarray, "p n"]:
    """List the cells into which the hyperplanes uᵀx_k = 0 divide the space of u, where the x_k are the `rows`.

    Each row of the result has the signs of all uᵀx_k within one cell, with 0 for x_k = 0. Of two opposite cells only
    one is listed. The rows must have norm 1 or 0. The function recurses on the dimension, down to the plane.
    """
    if not rows.any():
        return np.zeros((1, len(rows)), np.int8)
    if rows.shape[1] == 2:
        return _drop_repeated_cells(_enumerate_plane_cells(rows))

    # Every cell has a facet in one of the hyperplanes, and that facet is a cell of one dimension less.
    cells = []
    for normal in rows[_find_distinct_directions(rows)]:
        # The columns of Q after the first span the hyperplane. Rows parallel to its normal project to 0.
        hyperplane_basis = np.linalg.qr(normal[:, None], mode="complete").Q[:, 1:]
        projected_rows, is_parallel = _normalize_rows(rows @ hyperplane_basis)
        facet_signs = _enumerate_cells(projected_rows)

        # Leaving the hyperplane to either side decides the signs of the rows that are parallel to its normal.
        side_signs = np.where(is_parallel, np.sign(rows @ normal), 0).astype(np.int8)
        cells += [facet_signs + side_signs, facet_signs - side_signs]
    return _drop_repeated_cells(np.concatenate(cells))


def _enumerate_plane_cells(rows: Float[np.ndarray, "n 2"]) -> Int[np.ndarray, "p n"]:
    """List the signs of uᵀx_k on both sides of each line uᵀx_k = 0 in the plane, with repetitions."""
    normals = rows[rows.any(axis=1)]
    points_on_lines = np.stack([-normals[:, 1], normals[:, 0]], axis=1)
    products = points_on_lines @ rows.T
    is_parallel = np.abs(products) <= _ZERO_TOLERANCE
    facets = np.where(is_parallel, 0, np.sign(products)).astype(np.int8)
    sides = np.where(is_parallel, np.sign(normals @ rows.T), 0).astype(np.int8)
    return np.concatenate([facets + sides, facets - sides])


def _drop_repeated_cells(cells: Int[np.ndarray, "p n"]) -> Int[np.ndarray, "q n"]:
    """Keep one of all cells that are equal or opposite."""
    # A product with random integers is different for different cells, and opposite for opposite ones.
    hashes = cells @ np.random.default_rng(0).integers(2**62, size=cells.shape[1])
    _, first_indices = np.unique(np.abs(hashes), return_index=True)
    return cells[first_indices]
