"""The factor model of `_factor_model` for many sparse and noisy entries, such as ratings, one component at a time.

Here the priors and the posteriors of the rows have diagonal covariances (mean-field variational Bayes). With the
residuals e, the noise variance σ², the prior N(m, c) of the k-th component of L, and the variances v of that of R, each
row i has the closed form

    dᵢ = σ²/c + Σⱼ (Rⱼₖ² + vⱼₖ),     Lᵢₖ ← Lᵢₖ + (Σⱼ eᵢⱼ Rⱼₖ − Lᵢₖ Σⱼ vⱼₖ − (Lᵢₖ − m) σ²/c) / dᵢ,   its variance σ²/dᵢ.

A sweep costs O(r) for each entry and solves no system, where full covariances cost O(r²) for each entry and O(r³) for
each row. It converges too slowly for exact data, and components that start as offsets of rows or columns may stay
so. `leaves_only_noise` tells whether a fit is adequate nevertheless.
"""

from __future__ import annotations

import math
from typing import NamedTuple

import numpy as np
from jaxtyping import Float, Int
from scipy import sparse

from ...parts._threads import map_in_threads, one_blas_thread
from .._sweeps import Sweeps
from ._factor_model import Known, column_means, structure_left

__all__ = ["MeanFieldModel", "fit_mean_field", "leaves_only_noise", "suits_mean_field"]

_MIN_ENTRIES = 50_000  # with fewer, full covariances take about half a second
_SETTLED_CHANGE = 0.02  # of the fit in a sweep, relative to the residual; later sweeps change predictions by about 0.1%
_NEARLY_EXACT = 0.1  # residual, relative to that of the columns' means, below which full covariances converge faster
_MAX_STRUCTURE = 1.15  # of `structure_left`; adequate fits stay below 1.05, and poor ones were above 1.2

_FIRST_NOISE = 0.1  # of the variance about the offsets; from more, weak components would be taken for noise and stay so
_FIRST_SIGNAL = 0.01  # of that variance, which each component is expected to explain at first
_MIN_OFFSET_SIGNAL = 0.01  # of that variance: weaker offsets are not worth a component
_CONSTANT_VARIANCE = 0.02  # relative, of the ones that multiply a vector of offsets; with less they could not change
_POWER_STEPS = 3  # for the initial components; each saves about two sweeps where the entries determine them


class _Side(NamedTuple):
    """One factor: the posterior means and variances of its entries, and the prior of each component."""

    means: Float[np.ndarray, "n r"]
    variances: Float[np.ndarray, "n r"]
    prior_mean: Float[np.ndarray, " r"]
    prior_variance: Float[np.ndarray, " r"]


class MeanFieldModel(NamedTuple):
    """A fitted model. `noise` is the variance of all entries."""

    left: _Side
    right: _Side
    noise: float
    has_settled: bool = False
    steps: int = 0


class _Fitting(NamedTuple):
    """The state of a fit after a sweep: the model, and the known entries minus its values.

    The residuals and all sums over entries are in float32, which is faster, and precise enough for noisy data.
    """

    model: MeanFieldModel
    residuals: Float[np.ndarray, " m"]


class _Layout(NamedTuple):
    """The known entries as one factor sees them, to which the rows of the sparse matrix `pattern` of ones belong.

    `own` and `other` have the row of this factor and of the other one for each entry, in the order of `pattern.data`.
    """

    pattern: sparse.csr_array | sparse.csc_array
    own: Int[np.ndarray, " m"]
    other: Int[np.ndarray, " m"]
    has_entries: np.ndarray

    def matrix(self, values: Float[np.ndarray, " m"]) -> sparse.csr_array | sparse.csc_array:
        """Return a sparse matrix that shares `values`, and so follows their changes."""
        pattern = self.pattern
        return type(pattern)((values, pattern.indices, pattern.indptr), pattern.shape, copy=False)


def suits_mean_field(known: Known) -> bool:
    """Return whether the entries are many, and a small part of the matrix."""
    return len(known.values) >= _MIN_ENTRIES and not known.is_dense


def leaves_only_noise(known: Known, model: MeanFieldModel, random: np.random.Generator) -> bool:
    """Return whether a fit has settled with residuals that look like noise, so that full covariances gain little."""
    residuals = known.values - known.product(model.left.means, model.right.means)
    if not model.has_settled or np.linalg.norm(residuals) <= _find_least_residual(known):
        return False
    return structure_left(known, residuals, random) <= _MAX_STRUCTURE


def _find_least_residual(known: Known) -> float:
    """Return the norm of the residuals below which the data count as nearly exact."""
    return _NEARLY_EXACT * float(np.linalg.norm(known.values - column_means(known)[known.columns]))


@one_blas_thread()
def fit_mean_field(
    known: Known, start: int | MeanFieldModel, steps: int, random: np.random.Generator, sweeps: Sweeps | None = None
) -> MeanFieldModel:
    """Fit entries that are sorted by rows and then by columns, in at most `steps` sweeps, which `sweeps` records.

    `start` is a rank, or a model of the same matrix to continue from. The fit also ends where it is nearly exact.
    """
    if isinstance(start, int):
        start = _initial_model(known, start, random)
    rows = known.rows.astype(np.intp)  # other indices would be converted at each use
    columns = known.columns.astype(np.intp)
    row_counts, column_counts = known.count_entries()
    pattern = known.matrix(np.ones(len(rows), np.float32))
    by_row = _Layout(pattern, rows, columns, row_counts > 0)
    by_column = _Layout(pattern.T, columns, rows, column_counts > 0)
    known_fraction = len(rows) / known.shape[0] / known.shape[1]
    least_residual = _find_least_residual(known)

    def sweep(state: _Fitting, step: int) -> _Fitting:
        model = state.model
        residuals = state.residuals.copy()
        left, _ = _update_side(model.left, model.right, model.noise, by_row, residuals)
        right, uncertainty = _update_side(model.right, left, model.noise, by_column, residuals)

        residual_norm = float(np.linalg.norm(residuals))
        noise = (residual_norm**2 + uncertainty) / len(residuals)
        change = float(np.linalg.norm(residuals - state.residuals))
        has_settled = change <= _SETTLED_CHANGE * residual_norm or residual_norm <= least_residual
        return _Fitting(MeanFieldModel(left, right, noise, has_settled, step), residuals)

    def get_factors(state: _Fitting) -> tuple[np.ndarray, np.ndarray]:
        return state.model.left.means, state.model.right.means

    def measure(state: _Fitting) -> dict[str, float]:
        left, right = (factor.astype(np.float32, order="C") for factor in get_factors(state))
        residuals = by_row.matrix(state.residuals)
        gradients = map_in_threads(lambda pair: pair[0] @ pair[1], [(residuals, right), (residuals.T, left)])
        gradient_norm = math.hypot(*map(np.linalg.norm, gradients))
        value = float(state.residuals @ state.residuals) / 2
        return {"value": value / known_fraction, "gradient_norm": gradient_norm / known_fraction}

    residuals = known.values - known.product(start.left.means, start.right.means)
    first = _Fitting(start._replace(has_settled=False, steps=0), residuals.astype(np.float32))
    last = (sweeps or Sweeps()).run(first, sweep, steps, lambda state: state.model.has_settled, measure, get_factors)
    return last.model


def _update_side(
    side: _Side, other: _Side, noise: float, layout: _Layout, residuals: np.ndarray
) -> tuple[_Side, float]:
    """Update each component of one factor in turn, and then its prior. The `residuals` are updated in place.

    Also return what the variances of both factors add to the expected sum of the squared residuals.
    """
    # Each component is a contiguous row of these arrays. The sums are over the known entries of each row of the factor.
    means = side.means.T.copy()
    other_means = other.means.T.astype(np.float32, order="C")
    sums = layout.pattern @ np.hstack([other.means**2, other.variances], dtype=np.float32)
    square_sums, variance_sums = np.split(sums.T.astype(np.float64, order="C"), 2)
    ridges = noise / side.prior_variance
    curvatures = square_sums + variance_sums + ridges[:, None]

    residual_matrix = layout.matrix(residuals)
    for k, component in enumerate(means):
        shrinkage = variance_sums[k] * component + ridges[k] * (component - side.prior_mean[k])
        move = (residual_matrix @ other_means[k] - shrinkage) / curvatures[k]
        component += move
        fit_change = move.astype(np.float32).take(layout.own, mode="wrap")  # the indices are valid, and need no check
        fit_change *= other_means[k].take(layout.other, mode="wrap")
        residuals -= fit_change

    variances = noise / curvatures
    uncertainty = np.vdot(variances, square_sums + variance_sums) + np.vdot(means**2, variance_sums)

    # The prior gets the mean and the variance of the rows that have entries.
    weights = layout.has_entries / np.count_nonzero(layout.has_entries)
    prior_mean = means @ weights
    prior_variance = ((means - prior_mean[:, None]) ** 2 + variances) @ weights
    return _Side(means.T, variances.T, prior_mean, prior_variance), float(uncertainty)


def _initial_model(known: Known, rank: int, random: np.random.Generator) -> MeanFieldModel:
    """Start with the offsets of the columns and of the rows, where they matter, and leading directions of the rest."""
    n1, n2 = known.shape
    column_offsets = column_means(known)
    centered = known._replace(values=known.values - column_offsets[known.columns])
    row_offsets = column_means(Known(known.columns, known.rows, centered.values, (n2, n1)))
    residuals = centered.values - row_offsets[known.rows]

    # If the offsets explain all entries, the size of the data stands in for their variance.
    variance = float(np.mean(residuals**2) or np.mean(known.values**2))
    offset_pairs = [(np.ones(n1), column_offsets), (row_offsets, np.ones(n2))]
    offset_pairs = [
        (left, right)
        for left, right in offset_pairs
        if np.mean(left**2) * np.mean(right**2) > _MIN_OFFSET_SIGNAL * variance
    ][:rank]

    # The left factor of the other components starts at 0, and the first half of a sweep fits it.
    count = rank - len(offset_pairs)
    directions = np.sqrt(n2) * _find_leading_directions(known, residuals, count, random)
    left = np.column_stack([*(left for left, _ in offset_pairs), np.zeros((n1, count))])
    right = np.column_stack([*(right for _, right in offset_pairs), directions])

    left_variance = np.maximum(left.var(axis=0), _CONSTANT_VARIANCE * variance / np.mean(right**2, axis=0))
    left_variance[len(offset_pairs) :] = _FIRST_SIGNAL * variance
    right_variance = np.maximum(right.var(axis=0), _CONSTANT_VARIANCE)
    return MeanFieldModel(
        left=_Side(left, np.zeros_like(left), left.mean(axis=0), left_variance),
        right=_Side(right, np.zeros_like(right), right.mean(axis=0), right_variance),
        noise=_FIRST_NOISE * variance,
    )


def _find_leading_directions(
    known: Known, residuals: np.ndarray, count: int, random: np.random.Generator
) -> Float[np.ndarray, "n2 count"]:
    """Return orthonormal vectors near the leading right singular vectors of the sparse matrix of `residuals`."""
    # Rows and columns with many entries get less weight, so that they do not dominate.
    row_counts, column_counts = known.count_entries()
    row_weights = (row_counts + row_counts.mean()) ** -0.5
    column_weights = (column_counts + column_counts.mean()) ** -0.5
    matrix = known.matrix(residuals * row_weights[known.rows] * column_weights[known.columns])

    directions = random.standard_normal((known.shape[1], count))
    for _ in range(_POWER_STEPS):
        directions = np.linalg.qr(matrix.T @ (matrix @ directions))[0]
    return directions
