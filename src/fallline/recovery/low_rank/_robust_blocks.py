"""Robust PCA of a large matrix: the sweeps of `_robust_factors` in blocks of rows, from the fit of a sample.

A sample of the rows determines the right factor nearly, so that a few sweeps over all rows suffice. A sweep reads the
data once, in their own precision, and keeps nothing of their size. A wide matrix is treated as its transpose.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Bool, Float, PyTree

from ...core.errors import check_count
from ...core.running._job import using_point_transform
from ...parts._threads import map_in_threads, one_blas_thread
from .._sweeps import Sweeps, UnrecordedSweeps, resumes_state_without
from ..result import Recovered, make_recovered_result
from ..structures import Factors
from ..trivial import BesideMean, compare_with_data_mean
from ._factor_model import balance_factors
from ._regressions import form_normal_equations, solve_rows, solve_small_rows
from ._robust_factors import (
    OUTLIER_CUTOFF,
    OUTLIER_WEIGHT,
    SETTLED_CHANGE,
    ColumnSpreads,
    compute_column_spreads,
    find_gross_errors,
    find_ridges,
    fit_robust_factors,
    fit_rows_robustly,
    has_uneven_rows,
    line_quantiles,
    product_distance,
)

__all__ = ["recover_in_blocks"]

Matrix = Float[np.ndarray, "n1 n2"]
Mask = Bool[np.ndarray, "n1 n2"]

_MIN_ENTRIES = 2_000_000  # with fewer, the sweeps on the whole matrix take under a second
_MIN_LONG_ROW = 32  # entries; in shorter rows an error may not stand out, so that they need a robust start
# Short rows must be complete and have so many entries. With fewer, errors can be fitted without a large residual.
_MIN_SHORT_ROW = 16
_MIN_ENTRIES_PER_RANK = 5
_SAMPLE_ENTRIES = 400_000
_SHORT_SAMPLE_ROWS = 4000  # short rows; they determine a right factor of so few entries well enough
_SHORT_SAMPLE_SWEEPS = 20  # a sample that needs more has rows that change sides, which only whole sweeps can end
_SUSPECT_RATIO = 2.5  # of a row's median residual to the typical one; normal noise hardly ever reaches it
_MIN_TYPICAL_RESIDUAL = 1e-3  # of the typical entry; the steps below reach about this accuracy
_FIRST_HUBER_LIMIT = 1 / 16  # of a column's range, which is about the error of a fit to clipped entries
_HUBER_STEPS = 8  # each halves the limit of the residuals, until it is that of the noise
_TRIMMED_STEPS = 3  # each cuts the bias to about the fraction of errors in the row
_STALLED_CHANGE = 0.2  # relative to the residual, as for a cycle of the sweeps on a whole matrix
_MIN_SAMPLE_ROWS = 200  # a component that lives on 2% of the rows is then hardly ever missed
_SAMPLE_ROWS_PER_RANK = 30
_SAMPLE_SWEEPS = 100  # a sample that has not settled by then is no good start
_MEDIAN_ROWS = 512  # that tell the median of a column, to about 5%
_BLOCK_SIZE = 2**17  # entries, whose temporary arrays stay in the processor's cache


class _Data(NamedTuple):
    """A matrix with at least as many rows as columns, 0 where it is not `seen`, and the size of its typical entry."""

    y: Matrix
    seen: Mask | None
    unit: float

    def read_rows(self, rows: slice | np.ndarray) -> tuple[Matrix, Mask | None]:
        """Return a copy of some rows, divided by the unit, and which of their entries are seen."""
        block = np.divide(self.y[rows], self.unit, order="C", dtype=self.y.dtype)
        return block, None if self.seen is None else self.seen[rows]

    def list_blocks(self) -> list[slice]:
        length = max(_BLOCK_SIZE // self.y.shape[1], 16)
        return [slice(start, start + length) for start in range(0, len(self.y), length)]


class _Sweep(NamedTuple):
    """Two factors with their measures, and the factors that one more sweep makes of them."""

    left: Matrix
    right: Matrix
    measures: dict[str, float]
    misfit: float
    next_left: Matrix
    next_right: Matrix
    has_settled: bool


class _BlockSums(NamedTuple):
    """What a block of rows adds to the right factor's normal equations, and to the measures of a sweep."""

    grams: Matrix
    targets: Matrix
    right_gradient: Matrix
    squared_left_gradient: float
    squared_residuals: float
    squared_data: float


@one_blas_thread()
def recover_in_blocks(
    y: Matrix,
    is_observed: Mask | None,
    rank: int,
    *,
    noise: float,
    steps: int,
    rng: np.random.Generator,
    dtype: DTypeLike,
    options: Mapping[str, object],
) -> Recovered | None:
    """Split a large matrix `y` into a low-rank part and gross errors, by sweeps over blocks of its rows.

    `y` is in float32 or float64, and `is_observed` marks its observed entries (None for all). The other arguments are
    those of `robust_pca`. The fit starts from that of a sample of the rows. Return None if the matrix is small or
    too narrow, if the run resumes a checkpoint of sweeps over the whole matrix, or if the sample gives no good start.
    """
    if y.size < _MIN_ENTRIES:
        return None
    width = min(y.shape)
    has_short_rows = width < _MIN_LONG_ROW
    if has_short_rows and (is_observed is not None or width < max(_MIN_SHORT_ROW, _MIN_ENTRIES_PER_RANK * rank)):
        return None

    # Do not resume the checkpoint of another method. Only this method's checkpoints have the field "next_left".
    if resumes_state_without(field="next_left"):
        return None
    check_count("steps", steps, 0)

    # A wide matrix is transposed. The third field, the data's unit, is a placeholder until the sample is drawn.
    is_wide = y.shape[1] > len(y)
    data = _Data(y.T, None if is_observed is None else is_observed.T, 1.0) if is_wide else _Data(y, is_observed, 1.0)

    sample_length = max(_SAMPLE_ENTRIES // width, _MIN_SAMPLE_ROWS, _SAMPLE_ROWS_PER_RANK * rank)
    if has_short_rows:
        sample_length = _SHORT_SAMPLE_ROWS
    sample_rows = np.sort(rng.permutation(len(data.y))[:sample_length])
    sample = data.y[sample_rows]
    if not sample.any():
        return None

    # The sweeps divide the data by this unit, so that the typical entry is 1.
    data = data._replace(unit=float(np.median(np.abs(sample[sample != 0]))))
    floor = 4 * float(jnp.finfo(dtype).eps)  # smaller residuals are the rounding errors of the data

    sweeps = Sweeps("robust_pca", options)
    start = _start_from_sample(data, sample_rows, rank, floor, rng)
    if start is None:
        return None

    def restore_units(x: PyTree) -> Factors:
        """Take the factors `x.left` and `x.right` of any object, and undo the transposition and the scaling."""
        left, right = (x.right, x.left) if is_wide else (x.left, x.right)
        return Factors(left * math.sqrt(data.unit), right * math.sqrt(data.unit))

    def advance(state: _Sweep, _: int) -> _Sweep:
        new_state = _sweep(data, state.next_left, state.next_right, floor)
        if has_short_rows and _has_stalled(state, new_state):
            return new_state._replace(has_settled=True)
        return new_state

    # A sweep evaluates the factors `left` and `right`, and computes improved ones, `next_left` and `next_right`.
    # Callbacks see the factors in the units of `y`.
    with using_point_transform(restore_units):
        last_sweep = sweeps.run(
            _sweep(data, *start, floor),
            advance,
            int(steps),
            is_done=lambda state: state.has_settled,
            measure=lambda state: state.measures,
            point=lambda state: (state.left, state.right),
        )
    x = restore_units(last_sweep)
    solution = sweeps.solution(x, last_sweep.has_settled, dtype)
    return make_recovered_result(
        solution, last_sweep.misfit, _compare_with_means(y, is_observed, x, floor * data.unit), noise
    )


def _start_from_sample(
    data: _Data, rows: np.ndarray, rank: int, floor: float, rng: np.random.Generator
) -> tuple[Matrix, Matrix] | None:
    """Return initial factors: the right one is fitted to some `rows` of the data, and the left one to all rows.

    Residuals below `floor` count as rounding errors. The result is None if the sampled rows or their columns differ
    much in size, if a column has too few observed entries among them, or if their fit does not settle at the full rank.
    """
    sample, is_observed = data.read_rows(rows)  # the mask is None if all entries are observed
    sample = sample.astype(np.float64)
    is_uneven = has_uneven_rows(sample, is_observed) or has_uneven_rows(
        sample.T, None if is_observed is None else is_observed.T
    )
    if is_uneven or (is_observed is not None and is_observed.sum(axis=0).min() < 2 * rank):
        return None

    # Fit the sample. The argument None sets no limit on the fraction of gross errors.
    has_short_rows = sample.shape[1] < _MIN_LONG_ROW
    max_sweeps = _SHORT_SAMPLE_SWEEPS if has_short_rows else _SAMPLE_SWEEPS
    fit = fit_robust_factors(sample, is_observed, rank, None, max_sweeps, rng, UnrecordedSweeps(), floor)

    # A last column of zeros means that the fit has a lower rank.
    if not fit.has_settled or not fit.right[:, -1].any():
        return None

    # Project each row on the sample's subspace. To limit the effect of gross errors, first clip each entry to the usual
    # range of its column.
    right_basis = np.linalg.qr(fit.right)[0]
    basis_in_data_dtype = right_basis.astype(data.y.dtype)
    column_ranges = compute_column_spreads(
        sample, np.ones(sample.shape, bool) if is_observed is None else is_observed, fit.left @ fit.right.T
    )
    if has_short_rows:
        return balance_factors(_fit_short_rows(data, right_basis, column_ranges), right_basis)

    low = column_ranges.low.astype(data.y.dtype)
    high = column_ranges.high.astype(data.y.dtype)
    left = np.empty((len(data.y), rank))
    for block in data.list_blocks():
        values, is_observed = data.read_rows(block)
        clipped = np.clip(values, low, high, out=values)
        if is_observed is None:
            left[block] = clipped @ basis_in_data_dtype
        else:
            weights = is_observed.astype(values.dtype)
            left[block] = solve_rows(*form_normal_equations(weights, weights * clipped, basis_in_data_dtype))
    return balance_factors(left, right_basis)


def _fit_short_rows(data: _Data, basis: Matrix, spreads: ColumnSpreads) -> Matrix:
    """Return the coefficients of short, complete rows in an orthonormal `basis`, in spite of gross errors.

    Gradient steps on Huber's loss, whose limit falls to the level of the noise, fit most rows at little cost. The rows
    that they leave with a large median residual go to `fit_rows_robustly`, which is thorough but far slower.
    """
    dtype = data.y.dtype
    rounded_basis = basis.astype(dtype)
    low = spreads.low.astype(dtype)[:, None]
    high = spreads.high.astype(dtype)[:, None]
    noise_limits = (OUTLIER_CUTOFF * spreads.residual).astype(dtype)[:, None]
    first_limits = _FIRST_HUBER_LIMIT * (high - low)
    error_limits = 2 * np.maximum(first_limits / 2 ** (_HUBER_STEPS - 1), noise_limits)  # twice the last Huber limits

    def fit_block(block: slice) -> tuple[Matrix, np.ndarray]:
        """Return the coefficients of these rows, and their median absolute residuals."""
        values = data.read_rows(block)[0].T.copy()  # NumPy is several times as fast along the long axis
        coefficients = rounded_basis.T @ np.clip(values, low, high)
        for step in range(_HUBER_STEPS):
            limits = np.maximum(first_limits / 2**step, noise_limits)
            residuals = values - rounded_basis @ coefficients
            coefficients += rounded_basis.T @ np.clip(residuals, -limits, limits, out=residuals)

        # Huber's loss lets each error pull a little. Steps without the errors remove that bias.
        for _ in range(_TRIMMED_STEPS):
            residuals = values - rounded_basis @ coefficients
            residuals *= np.abs(residuals) <= error_limits
            coefficients += rounded_basis.T @ residuals
        magnitudes = np.abs(values - rounded_basis @ coefficients)
        return coefficients.T, line_quantiles(magnitudes.T, None, axis=1)[:, 0]

    coefficients_by_block, medians_by_block = zip(*map_in_threads(fit_block, data.list_blocks()), strict=True)
    left = np.concatenate(coefficients_by_block, dtype=np.float64)
    medians = np.concatenate(medians_by_block)

    # On exact data the typical residual is a rounding error, and the sweeps remove what is somewhat above that.
    typical_residual = max(float(np.median(spreads.residual)), _MIN_TYPICAL_RESIDUAL)
    suspect_rows = np.flatnonzero(medians > _SUSPECT_RATIO * typical_residual)
    if len(suspect_rows):
        values = data.read_rows(suspect_rows)[0].astype(np.float64)
        left[suspect_rows] = fit_rows_robustly(values, np.ones(values.shape, bool), basis, spreads)
    return left


def _sweep(data: _Data, left: Matrix, right: Matrix, floor: float) -> _Sweep:
    """Improve the factors L and R by one sweep of alternating ridge regressions, in which outliers count little.

    An outlier is a residual that is far above the medians of both its row and its column, and also above `floor`. The
    regressions fit corrections to the residuals. So the factors reach the precision of float64 even for data in
    float32.
    """
    dtype = data.y.dtype
    # With the QR decomposition R = basis · r_factor, the fit is L Rᵀ = coefficients · basisᵀ.
    basis, r_factor = np.linalg.qr(right)
    coefficients = left @ r_factor.T
    rounded_basis = basis.astype(dtype)

    # A sample of the rows gives each column's limit for outliers, and the norm of the other residuals.
    sample_rows = np.sort(np.random.default_rng(0).permutation(len(left))[:_MEDIAN_ROWS])
    _, sample_residuals, is_sample_seen = _read_residuals(data, sample_rows, coefficients, rounded_basis)
    column_medians = line_quantiles(np.abs(sample_residuals), is_sample_seen, axis=0)
    column_limits = np.maximum(OUTLIER_CUTOFF * column_medians, floor).astype(dtype)
    sample_norm = float(np.linalg.norm(sample_residuals[np.abs(sample_residuals) <= column_limits]))

    seen_fraction = 1.0 if data.seen is None else float(data.seen.mean())
    ridges = find_ridges(left, right, sample_norm * math.sqrt(len(left) / len(sample_rows)), seen_fraction)

    # The regression for R uses coefficients with normalized columns. Its unknowns are then basis · column_norms.
    column_norms = np.maximum(np.linalg.norm(coefficients, axis=0), np.finfo(dtype).tiny)
    next_coefficients = np.empty_like(coefficients)
    solve_block = solve_small_rows if len(right) < _MIN_LONG_ROW else solve_rows  # short rows have a small rank

    def sweep_block(block: slice) -> _BlockSums:
        """Fill these rows of `next_coefficients`, and return their part of the regression for R and of the metrics."""
        values, residuals, is_seen = _read_residuals(data, block, coefficients, rounded_basis)
        inlier_mask, weights = _weigh_inliers(residuals, is_seen, column_limits)

        # Set the outliers to 0, in place to save memory.
        residuals *= inlier_mask
        values *= inlier_mask

        # Correct each row's coefficients by a ridge regression.
        row_grams, row_targets = form_normal_equations(weights, residuals, rounded_basis)
        correction = solve_block(row_grams, row_targets - ridges * coefficients[block], ridges)
        next_coefficients[block] = coefficients[block] + correction

        # The regression for R fits the residuals that this correction leaves.
        remaining = residuals - weights * (correction.astype(dtype) @ rounded_basis.T)
        normalized_left = (next_coefficients[block] / column_norms).astype(dtype)
        grams, targets = form_normal_equations(weights.T, remaining.T, normalized_left)
        return _BlockSums(
            grams=grams,
            targets=targets,
            right_gradient=residuals.T @ left[block].astype(dtype),
            squared_left_gradient=float(np.sum((row_targets @ r_factor) ** 2)),
            squared_residuals=float(np.vdot(residuals, residuals)),
            squared_data=float(np.vdot(values, values)),
        )

    sums = functools.reduce(_add_sums, map_in_threads(sweep_block, data.list_blocks()))

    # Solve the ridge regression for R, and convert its correction back to one of the basis.
    ridge_gradient = ridges * basis * column_norms
    basis_correction = solve_rows(sums.grams, sums.targets - ridge_gradient, ridges) / column_norms
    next_left, next_right = balance_factors(next_coefficients, basis + basis_correction)

    # The fit has settled if its change is small beside the residual, or is only a rounding error.
    residual_norm = math.sqrt(sums.squared_residuals)
    rounding = 4 * np.finfo(dtype).eps * np.linalg.norm(coefficients)
    change = product_distance((left, right), (next_left, next_right))

    gradient_norm = math.sqrt(sums.squared_left_gradient + np.sum(sums.right_gradient**2))
    return _Sweep(
        left=left,
        right=right,
        measures={"value": residual_norm**2 / 2 / seen_fraction, "gradient_norm": gradient_norm / seen_fraction},
        misfit=residual_norm / math.sqrt(sums.squared_data) if sums.squared_data else 1.0,
        next_left=next_left,
        next_right=next_right,
        has_settled=bool(change <= max(SETTLED_CHANGE * residual_norm, rounding)),
    )


def _has_stalled(previous: _Sweep, current: _Sweep) -> bool:
    """Return whether the change of the fit has stopped falling, while it is small beside the residual.

    In a short row, an entry at the cutoff can count as an error in every other sweep, and move the row's fit each time.
    """
    previous_change, change = (
        product_distance((sweep.left, sweep.right), (sweep.next_left, sweep.next_right))
        for sweep in (previous, current)
    )
    residual_norm = math.sqrt(2 * current.measures["value"])
    return previous_change <= change <= _STALLED_CHANGE * residual_norm


def _read_residuals(
    data: _Data, rows: slice | np.ndarray, left: Matrix, right: Matrix
) -> tuple[Matrix, Matrix, Mask | None]:
    """Return some rows of the data, their residuals from the fit left · rightᵀ, and the mask of their seen entries.

    The residuals have the precision of the data, and are 0 at unseen entries. The mask is None if all are seen.
    """
    values, is_seen = data.read_rows(rows)
    residuals = values - left[rows].astype(data.y.dtype) @ right.T
    if is_seen is not None:
        residuals *= is_seen
    return values, residuals, is_seen


def _weigh_inliers(residuals: Matrix, is_seen: Mask | None, column_limits: np.ndarray) -> tuple[Matrix, Matrix]:
    """Return a mask with 1 for inliers and 0 for outliers, and the weight of each entry in a regression.

    An inlier's residual is within its column's limit, or within a multiple of its row's median. Inliers have the
    weight 1, outliers have `OUTLIER_WEIGHT`, and unseen entries have 0.
    """
    magnitudes = np.abs(residuals)
    row_limits = OUTLIER_CUTOFF * line_quantiles(magnitudes, is_seen, axis=1)
    is_inlier = (magnitudes <= column_limits) | (magnitudes <= row_limits)
    inlier_mask = is_inlier.astype(column_limits.dtype)
    weights = OUTLIER_WEIGHT + (1 - OUTLIER_WEIGHT) * inlier_mask
    if is_seen is not None:
        weights *= is_seen
    return inlier_mask, weights


def _add_sums(first: _BlockSums, second: _BlockSums) -> _BlockSums:
    return _BlockSums._make(np.add(a, b, dtype=np.float64) for a, b in zip(first, second, strict=True))


def _compare_with_means(y: Matrix, is_observed: Mask | None, x: Factors, floor: float) -> BesideMean:
    """Compare the fit `x` with the columns' means, on a random submatrix and without its gross errors."""
    random = np.random.default_rng(0)
    rows, columns = (np.sort(random.permutation(length)[:_MEDIAN_ROWS]) for length in y.shape)
    values = y[np.ix_(rows, columns)].astype(np.float64)
    is_seen = np.ones(values.shape, bool) if is_observed is None else is_observed[np.ix_(rows, columns)]
    residuals = is_seen * (values - np.asarray(x.left)[rows] @ np.asarray(x.right)[columns].T)
    is_trusted = is_seen & ~find_gross_errors(residuals, is_seen, None, floor)
    return compare_with_data_mean(residuals, values, is_trusted, np.arange(len(columns)), len(columns))
