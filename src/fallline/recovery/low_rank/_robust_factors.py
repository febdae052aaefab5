"""The default of `robust_pca`: alternating least squares on the host, without the entries that count as errors.

Each sweep marks the errors in the residual and then solves for both factors, so that the number of sweeps does not grow
with the condition number. The start is the truncated SVD of the data clipped around their medians: setting the largest
entries to 0, as the paper does, would remove the brightest pixels of a video. Weak components join later, from the
residual without its errors: at the start they would fit the errors. Once the fit has settled, further
sweeps with a ridge shrink the components that are not far above the noise.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Bool, Float, PyTree

from ...core.errors import check_count
from ...core.running._job import map_points
from .._sweeps import Sweeps, resumes_state_without
from ..result import Recovered, with_verdict
from ..structures import Factors
from ..trivial import BesideMean, beside_mean
from ._clean_rows import best_subset_rows, is_narrow, trimmed_subspace
from ._factor_model import balanced, leading_triplets
from ._regressions import weighted_rows

__all__ = [
    "CUTOFF",
    "ERROR_WEIGHT",
    "SETTLED_CHANGE",
    "column_spreads",
    "find_errors",
    "find_ridges",
    "has_uneven_rows",
    "line_quantiles",
    "product_distance",
    "median_deviations",
    "median_sizes",
    "robust_factors",
    "robust_misfits",
    "robust_recovery",
    "robust_rows",
]

Matrix = Float[np.ndarray, "n1 n2"]
Mask = Bool[np.ndarray, "n1 n2"]

CUTOFF = 4.5  # median absolute residuals: three standard deviations of normal noise
SETTLED_CHANGE = 0.01  # of the fit in a sweep, relative to the residual; this is far below the statistical error
# Further components join at such a change, or after so many sweeps.
_READY_CHANGE = 0.2
_STAGE_LENGTH = 30
_CYCLE_TOLERANCE = 1e-3  # relative difference of two residuals with the same errors that shows a cycle
_SAMPLE_SIZE = 512  # entries of a line that tell its median, to about 5%
_SWEEPS = 8  # in each of the two stages for new rows; one of the second gains a factor of about 50
_UNEVEN_ROWS = 20.0  # ratio of the upper to the lower decile of their sizes; multiples of normal numbers have 13
_MAX_SHORT_LINE = 40  # entries; in a longer row, a few errors do not draw the fit away from all others
ERROR_WEIGHT = 0.02  # weight that ties an error to the present fit; it keeps the regressions of short rows regular

# A singular value s is lowered by the lesser of these multiples of τ and of τ² / s, where τ is the spectral norm of the
# noise. About τ² / s is best for independent noise; more pays where the residuals are correlated, as in real spectra.
_MAX_SHRINKAGE = 0.5
_SHRINKAGE = 3.0


def line_quantiles(sizes: np.ndarray, seen: Mask | None, axis: int, fraction: float | None = None) -> np.ndarray:
    """Return for each column (axis 0) or row (axis 1) of `sizes` the entry that a `fraction` of its entries exceed.

    Only the entries marked in `seen` count, or all if that is None. Without a fraction the result is the median, which
    for long, fully observed rows or columns comes from a sample. A row or column without entries gives 0. The result
    keeps the reduced axis, with the length 1.
    """
    if fraction is None and seen is None and sizes.shape[axis] > 2 * _SAMPLE_SIZE:
        sample = np.random.default_rng(0).choice(sizes.shape[axis], _SAMPLE_SIZE, replace=False)
        sizes = np.take(sizes, np.sort(sample), axis)

    # From here on, each row of `lines` is one of the rows or columns to reduce.
    lines = sizes if axis == 1 else sizes.T
    length = lines.shape[1]
    counts = np.array([length]) if seen is None else np.maximum(seen.sum(axis=axis), 1)
    counts_above = (counts - 1) // 2 if fraction is None else np.ceil(fraction * counts - 1e-6).astype(int)

    # The position of each quantile in its line, after sorting in ascending order.
    positions = length - 1 - np.minimum(counts_above, counts - 1)

    # If all entries are seen, all lines share one position, and a partial sort suffices.
    if seen is None:
        partitioned = np.partition(np.ascontiguousarray(lines), positions[0], axis=1)
        return np.expand_dims(partitioned[:, positions[0]], axis)

    # Unseen entries become −∞, so that they sort to the front and do not shift a position counted from the end.
    ascending = np.sort(np.where(seen if axis == 1 else seen.T, lines, -np.inf), axis=1)
    quantiles = ascending[np.arange(len(lines)), positions]
    return np.expand_dims(np.where(np.isfinite(quantiles), quantiles, 0), axis)


def find_errors(residuals: Matrix, seen: Mask | None, fraction: float | None, floor: float = 0.0) -> Mask:
    """Mark as gross errors the residuals that stand out in their row and in their column, and are above `floor`.

    These are among the largest `fraction` of both, or without a fraction, far above the medians of both.
    """
    sizes = np.abs(residuals)
    factor = CUTOFF if fraction is None else 1.0
    row_limits = factor * line_quantiles(sizes, seen, 1, fraction)
    column_limits = factor * line_quantiles(sizes, seen, 0, fraction)
    return (sizes > np.maximum(row_limits, floor)) & (sizes > column_limits)


def _initial_factors(y: Matrix, seen: Mask | None, rank: int, random: np.random.Generator) -> tuple[Matrix, Matrix]:
    """Clip the data around the medians of their rows or columns, whichever fit better, and factor the result."""

    def typical_deviation(center: Matrix) -> float:
        return float(np.mean(line_quantiles(np.abs(y - center), seen, axis=1)))

    center = min(line_quantiles(y, seen, axis=1), line_quantiles(y, seen, axis=0), key=typical_deviation)
    deviations = y - center if seen is None else np.where(seen, y - center, 0)
    sizes = np.abs(deviations)
    limit = CUTOFF * np.maximum(line_quantiles(sizes, seen, axis=1), line_quantiles(sizes, seen, axis=0))
    clipped = center + np.clip(deviations, -limit, limit)
    return _strong_components(clipped, rank, random)


def _strong_components(matrix: Matrix, most: int, random: np.random.Generator) -> tuple[Matrix, Matrix]:
    """Return factors of the truncated SVD, with up to `most` singular values that are at least half the largest."""
    u, values, v = leading_triplets(matrix.dot, matrix.T.dot, (len(matrix), matrix.shape[1]), most, random)
    count = int(np.sum(values >= values[0] / 2))
    return (u * np.sqrt(values))[:, :count], (v * np.sqrt(values))[:, :count]


def _weigh_entries(y: Matrix, residuals: Matrix, errors: Mask, seen: Mask | None) -> tuple[Matrix, Matrix]:
    """Return the weights and the weighted targets of the next regressions, in which the fit replaces gross errors."""
    weights = np.where(errors, ERROR_WEIGHT, 1.0 if seen is None else seen)
    return weights, weights * np.where(errors, y - residuals, y)


def find_ridges(left: Matrix, right: Matrix, residual_norm: float, seen_fraction: float) -> Float[np.ndarray, " r"]:
    """Return the ridges for `weighted_rows` that keep the weak components of two balanced factors from fitting noise.

    `residual_norm` leaves out the gross errors. The ridges vanish with it, so that exact data are still fitted exactly.
    """
    noise_norm = residual_norm * (len(left) ** -0.5 + len(right) ** -0.5)  # spectral, if the residuals are independent
    singular_values = np.maximum(np.sum(right**2, axis=0), 1e-100)
    noise_ratios = noise_norm / singular_values
    return noise_ratios * np.minimum(_SHRINKAGE * noise_ratios / seen_fraction, _MAX_SHRINKAGE)


class RobustFit(NamedTuple):
    """The result of `robust_factors`. `errors` marks the gross errors, and `trusted` has the residuals with 0 there."""

    left: Matrix
    right: Matrix
    trusted: Matrix
    errors: Mask
    has_settled: bool
    steps: int


class _Sweep(NamedTuple):
    """The factors after a sweep, with their residuals and errors, and whether to add components or to stop.

    `visits` has a row for each point so far: a checksum of its errors, and the norm of the other residuals.
    """

    left: Matrix
    right: Matrix
    residuals: Matrix
    errors: Mask
    measures: dict[str, float]
    visits: Float[np.ndarray, "points 2"]
    is_ready: bool
    is_done: bool
    random: np.random.Generator


class _RidgeStage(NamedTuple):
    """The state of the sweeps with a ridge. Its field's name tells their checkpoints from those of another attempt."""

    with_ridge: _Sweep


def _closes_cycle(visits: Float[np.ndarray, "points 2"]) -> bool:
    """Return whether the set of gross errors has changed back to an earlier one, with the residual that it had then.

    `visits` has a row for each sweep: a checksum of that set, and the norm of the other residuals. Entries at the
    cutoff can enter and leave the set in turn forever, while the fit stays as good.
    """
    checksums, norms = visits.T
    earlier_norms = norms[:-1][checksums[:-1] == checksums[-1]]
    if not len(earlier_norms) or checksums[-1] == checksums[-2]:
        return False
    return bool(abs(earlier_norms[-1] - norms[-1]) <= _CYCLE_TOLERANCE * norms[-1])


def robust_factors(
    y: Matrix,
    seen: Mask | None,
    rank: int,
    fraction: float | None,
    steps: int,
    random: np.random.Generator,
    sweeps: Sweeps | None = None,
    floor: float = 1e-12,
) -> RobustFit:
    """Fit low-rank factors to `y` by alternating least squares, while leaving out the entries that are gross errors.

    The typical entry of `y` is 1, and `y` is 0 where it is not `seen`. The fit starts with the strong components and
    adds weaker ones up to `rank`. A residual is a gross error if it is above `floor`, and among the largest `fraction`
    of its row and its column, or without a fraction far above their medians. `sweeps` records the measures of each of
    the at most `steps` sweeps.
    """
    seen_fraction = 1.0 if seen is None else float(seen.mean())

    def assess(left: Matrix, right: Matrix, change: float, visits: np.ndarray) -> _Sweep:
        """Mark the gross errors of these factors, and decide whether to add components (`is_ready`) or to stop.

        `change` is the distance that the product moved in the last sweep. `visits` has a row for each sweep so far,
        with a checksum of its set of errors and the norm of its other residuals.
        """
        residuals = y - left @ right.T
        if seen is not None:
            residuals *= seen
        is_error = find_errors(residuals, seen, fraction, floor)
        trusted_residuals = np.where(is_error, 0, residuals)
        residual_norm = float(np.linalg.norm(trusted_residuals))
        gradient_norm = float(
            np.hypot(np.linalg.norm(trusted_residuals @ right), np.linalg.norm(trusted_residuals.T @ left))
        )

        # The factors are balanced, so this is the Frobenius norm of their product.
        fit_norm = float(np.linalg.norm(right.T @ right))

        # The fit has settled if it hardly changes, or if its set of errors cycles while it changes little.
        has_settled = change <= max(SETTLED_CHANGE * residual_norm, 1e-13 * fit_norm)
        visits = np.vstack([visits, [zlib.crc32(np.packbits(is_error).tobytes()), residual_norm]])
        has_settled |= _closes_cycle(visits) and change <= _READY_CHANGE * residual_norm
        is_exact = residual_norm <= max(floor, 1e-11) * fit_norm
        is_done = has_settled and (is_exact or left.shape[1] == rank)
        is_ready = has_settled or change <= _READY_CHANGE * residual_norm
        measures = {"value": residual_norm**2 / 2 / seen_fraction, "gradient_norm": gradient_norm / seen_fraction}
        return _Sweep(left, right, residuals, is_error, measures, visits, is_ready, is_done, random)

    def sweep(state: _Sweep, step: int) -> _Sweep:
        """Add the strong components of the residuals if it is time to, then solve for each factor in turn."""
        left, right = state[:2]
        missing_rank = rank - left.shape[1]
        if missing_rank and (state.is_ready or step % _STAGE_LENGTH == 0):
            _, new_columns = _strong_components(np.where(state.errors, 0, state.residuals), missing_rank, random)
            right = np.hstack([right, new_columns])
            left = np.pad(left, [(0, 0), (0, right.shape[1] - left.shape[1])])
        weights, targets = _weigh_entries(y, state.residuals, state.errors, seen)
        new_left = weighted_rows(weights, targets, right)
        new_factors = balanced(new_left, weighted_rows(weights.T, targets.T, new_left))
        change = product_distance((left, right), new_factors)
        return assess(*new_factors, change, state.visits)

    def ridges_of(state: _Sweep) -> np.ndarray:
        return find_ridges(state.left, state.right, state.visits[-1, 1], seen_fraction)

    def sweep_with_ridge(stage: _RidgeStage, _: int) -> _RidgeStage:
        state = stage.with_ridge
        weights, targets = _weigh_entries(y, state.residuals, state.errors, seen)
        ridges = ridges_of(state)
        new_left = weighted_rows(weights, targets, state.right, ridges)
        new_factors = balanced(new_left, weighted_rows(weights.T, targets.T, new_left, ridges))
        return _RidgeStage(assess(*new_factors, product_distance(state[:2], new_factors), state.visits))

    def needs_ridge(state: _Sweep) -> bool:
        """Return whether the fit is not exact, and a ridge would move it by more than a settled fit moves."""
        singular_values = np.sum(state.right**2, axis=0)
        residual_norm = state.visits[-1, 1]
        is_exact = residual_norm <= max(floor, 1e-11) * np.linalg.norm(singular_values)
        shrinkage = np.linalg.norm(ridges_of(state) * singular_values) / seen_fraction
        return bool(not is_exact and shrinkage > SETTLED_CHANGE * residual_norm)

    def pad_factors(state: _Sweep) -> tuple[Matrix, Matrix]:
        """Return the factors with columns of zeros for the components that have not been added."""
        widths = [(0, 0), (0, rank - state.left.shape[1])]
        return np.pad(state.left, widths), np.pad(state.right, widths)

    sweeps = sweeps or Sweeps()
    first = assess(*_initial_factors(y, seen, rank, random), math.inf, np.empty((0, 2)))
    last = sweeps.run(first, sweep, steps, lambda state: state.is_done, lambda state: state.measures, pad_factors)
    steps_taken = len(last.visits) - 1

    # After a full run, try two refits: from the rows without errors, and with all rows scaled to one size. Each returns
    # None unless it is clearly better.
    may_refit = not sweeps.is_cut_short and (last.is_done or steps_taken >= _STAGE_LENGTH)
    better_factors = _from_clean_rows(y, seen, *pad_factors(last)) if may_refit else None
    if may_refit:
        better_factors = (
            _from_even_rows(y, seen, *(better_factors or pad_factors(last)), fraction, steps) or better_factors
        )
    if better_factors:
        last = assess(*balanced(*better_factors), 0.0, last.visits)
        sweeps.records[-1] = last.measures
    elif last.is_done and steps_taken < steps and not (sweeps.is_cut_short or resumes_state_without("with_ridge")):
        repaired = _repair_short_lines(y, seen, last.left, last.right, last.residuals)
        if repaired:
            last = assess(*balanced(*repaired), 0.0, last.visits[:-1])
        if repaired or needs_ridge(last):
            last = sweeps.run(
                _RidgeStage(last._replace(is_done=False)),
                sweep_with_ridge,
                steps - steps_taken,
                is_done=lambda stage: stage.with_ridge.is_done,
                # A state that was restored from a checkpoint has its measures in another order.
                measure=lambda stage: {name: stage.with_ridge.measures[name] for name in first.measures},
                point=lambda stage: pad_factors(stage.with_ridge),
            ).with_ridge
            steps_taken = len(last.visits) - 1

    trusted_residuals = np.where(last.errors, 0, last.residuals)
    return RobustFit(*pad_factors(last), trusted_residuals, last.errors, last.is_done, steps_taken)


def _from_clean_rows(y: Matrix, seen: Mask | None, left: Matrix, right: Matrix) -> tuple[Matrix, Matrix] | None:
    """Refit a narrow table `y` from its rows without gross errors, and return the new left and right factor.

    A wide table is treated as its transpose. `seen` marks the observed entries (None for all). Return None if the table
    is not narrow, or if no subspace is found that is clearly better than that of `right`.
    """
    if len(y) < y.shape[1]:
        transposed_factors = _from_clean_rows(y.T, None if seen is None else seen.T, right, left)

        # Swap the factors back, unless the refit gave None.
        return transposed_factors and (transposed_factors[1], transposed_factors[0])

    if not is_narrow(y.shape, right.shape[1]):
        return None
    seen = np.ones(y.shape, bool) if seen is None else seen
    better_right = trimmed_subspace(y, seen, right)
    if better_right is None:
        return None

    # Fit each row robustly in the new subspace. The ranges of ordinary entries come from the previous fit, so a second
    # pass uses ranges that gross errors no longer distort.
    fitted = weighted_rows(seen.astype(float), y, better_right) @ better_right.T
    for _ in range(2):
        left = robust_rows(y, seen, better_right, column_spreads(y, seen, fitted))
        fitted = left @ better_right.T
    return left, better_right


def _repair_short_lines(
    y: Matrix, seen: Mask | None, left: Matrix, right: Matrix, residuals: Matrix
) -> tuple[Matrix, Matrix] | None:
    """Refit the short rows, or columns, whose fit has followed their errors. Return the factors, or None if none has.

    All residuals of such a row are large, so that its errors do not stand out, and the sweeps leave it as it is.
    """
    if len(y) < y.shape[1]:
        transposed_factors = _repair_short_lines(y.T, None if seen is None else seen.T, right, left, residuals.T)
        return transposed_factors and (transposed_factors[1], transposed_factors[0])
    if y.shape[1] > _MAX_SHORT_LINE:
        return None

    medians = line_quantiles(np.abs(residuals), seen, axis=1)[:, 0]
    rows = np.flatnonzero(medians > CUTOFF * max(float(np.median(medians)), 1e-9))  # above the rounding errors
    if not len(rows):
        return None
    seen = np.ones(y.shape, bool) if seen is None else seen
    sample = slice(None, None, max(len(y) // (4 * _SAMPLE_SIZE), 1))
    spreads = column_spreads(y[sample], seen[sample], left[sample] @ right.T)
    new_rows = robust_rows(y[rows], seen[rows], right, spreads)

    new_medians = line_quantiles(np.abs(y[rows] - new_rows @ right.T), seen[rows], axis=1)[:, 0]
    is_better = new_medians < medians[rows] / 2
    if not is_better.any():
        return None
    left = left.copy()
    left[rows[is_better]] = new_rows[is_better]
    return left, right


def has_uneven_rows(y: Matrix, seen: Mask | None) -> bool:
    """Return whether the median magnitudes of the rows are all positive, and differ by orders of magnitude."""
    sizes = line_quantiles(np.abs(y), seen, axis=1)
    small, large = np.quantile(sizes, [0.1, 0.9])
    return bool(sizes.min() > 0 and large >= _UNEVEN_ROWS * small)


def _from_even_rows(
    y: Matrix, seen: Mask | None, left: Matrix, right: Matrix, fraction: float | None, steps: int
) -> tuple[Matrix, Matrix] | None:
    """Refit a table whose rows differ much in size, with each row divided by its median magnitude.

    Least squares favors the largest rows, and an error in a small row then looks like an ordinary entry. Return the new
    left and right factor, in the units of `y`. Return None if the rows are of similar size, if the fit `left`, `right`
    is good already, or if the new one does not halve its misfit.
    """
    if not has_uneven_rows(y, seen):
        return None
    sizes = line_quantiles(np.abs(y), seen, axis=1)

    def relative_misfit(left: Matrix, right: Matrix) -> float:
        """Average the rows' median residuals, each relative to its row's size and capped at 1."""
        return float(np.mean(np.minimum(line_quantiles(np.abs(y - left @ right.T), seen, axis=1) / sizes, 1)))

    current_misfit = relative_misfit(left, right)
    if current_misfit < SETTLED_CHANGE:
        return None
    fit = robust_factors(y / sizes, seen, right.shape[1], fraction, steps, np.random.default_rng(0))
    return (fit.left * sizes, fit.right) if relative_misfit(fit.left * sizes, fit.right) < current_misfit / 2 else None


def robust_misfits(y: Matrix, seen: Mask | None, fit: RobustFit) -> tuple[float, BesideMean]:
    """Return the relative misfit of the entries without gross errors, and its comparison with the columns' means."""
    kept = ~fit.errors if seen is None else seen & ~fit.errors
    size = float(np.linalg.norm(y[kept]))
    misfit = float(np.linalg.norm(fit.trusted)) / size if size else 1.0  # 1 if only zeros are left to compare
    rows = slice(None, None, max(len(y) // (4 * _SAMPLE_SIZE), 1))  # a sample tells the variation of a column
    return misfit, beside_mean(fit.trusted[rows], y[rows], kept[rows], np.arange(y.shape[1]), y.shape[1])


def robust_recovery(
    y: Matrix,
    seen: Mask | None,
    rank: int,
    fraction: float | None,
    *,
    noise: float,
    steps: int,
    random: np.random.Generator,
    dtype: DTypeLike,
    options: Mapping[str, object],
) -> Recovered:
    """Run `robust_factors` on data in any units, and return a result whose status says whether it explains them.

    `seen` marks the observed entries of `y` (None for all). At most a `fraction` of each row and column counts as gross
    errors; None lets the size of the residuals decide. The other arguments are those of `robust_pca`.
    """
    # Scale the data so that the typical nonzero entry is 1. A sample of them suffices for that; an odd stride avoids
    # skipping every second column.
    stride = max(y.size // 100_000, 1) | 1
    unit = float(np.median(np.abs(y[y != 0][::stride])))
    y = y / unit

    floor = 4 * float(jnp.finfo(dtype).eps)  # smaller residuals are the rounding errors of the data
    check_count("steps", steps, 0)
    sweeps = Sweeps("robust_pca", options)

    def restore_units(x: PyTree) -> Factors:
        return Factors(x.left * math.sqrt(unit), x.right * math.sqrt(unit))

    with map_points(restore_units):
        fit = robust_factors(y, seen, rank, fraction, int(steps), random, sweeps, floor)
    solution = sweeps.solution(restore_units(fit), fit.has_settled, dtype)
    return with_verdict(solution, *robust_misfits(y, seen, fit), noise)


def product_distance(a: tuple[Matrix, Matrix], b: tuple[Matrix, Matrix]) -> float:
    """Return the Frobenius distance between two products L Rᵀ, each given by its factors (L, R)."""
    left = np.hstack([a[0], -b[0]])
    right = np.hstack([a[1], b[1]])
    return float(np.linalg.norm(left @ np.asarray(np.linalg.qr(right, mode="r")).T))


class ColumnSpreads(NamedTuple):
    """For each column of a fitted table: its median absolute residual, and the range of its ordinary entries."""

    residual: Float[np.ndarray, " n2"]
    low: Float[np.ndarray, " n2"]
    high: Float[np.ndarray, " n2"]


def median_sizes(table: Matrix, seen: Mask) -> Float[np.ndarray, " n2"]:
    """Return the median magnitude of the entries of each column that are `seen` and not 0, or 0 if there are none."""
    return line_quantiles(np.abs(table), seen & (table != 0), 0)[0]


def median_deviations(table: Matrix, seen: Mask) -> Float[np.ndarray, " n2"]:
    """Return the median of each column's nonzero absolute deviations from its median."""
    return median_sizes(table - line_quantiles(table, seen, 0), seen)


def column_spreads(y: Matrix, seen: Mask, fitted: Matrix) -> ColumnSpreads:
    """Return each column's median absolute residual, and the range of its ordinary entries.

    An entry is ordinary if it is near the median of its column or, since columns may be skewed, near the fitted values.
    """
    residual = np.maximum(line_quantiles(np.abs(y - fitted), seen, 0)[0], 1e-9)  # above the rounding errors
    center = line_quantiles(y, seen, 0)[0]
    width = CUTOFF * median_deviations(y, seen)
    low_fit, high_fit = np.quantile(fitted, [0.01, 0.99], axis=0)  # the fit has followed the errors of a few rows
    low = np.minimum(center - width, low_fit - CUTOFF * residual)
    high = np.maximum(center + width, high_fit + CUTOFF * residual)
    return ColumnSpreads(residual, low, high)


def robust_rows(y: Matrix, seen: Mask, right: Matrix, spreads: ColumnSpreads) -> Matrix:
    """Return the left factor that fits each row of `y` by the columns of `right`, in spite of gross errors.

    `seen` marks the observed entries. `spreads` has each column's median absolute residual (`residual`) and its range
    of ordinary entries (`low`, `high`). `weighted_rows(weights, weights * data, right)` solves a weighted least-squares
    problem for each row.
    """
    # Residuals cannot reveal an error in a column that has a component nearly to itself. So entries outside their
    # column's range are clipped and get a small weight, unless they make up half of their row.
    is_far = seen & ((y < spreads.low) | (y > spreads.high))
    is_far &= 2 * is_far.sum(axis=1, keepdims=True) < seen.sum(axis=1, keepdims=True)
    clipped = np.where(is_far, np.clip(y, spreads.low, spreads.high), y)
    base_weights = np.where(is_far, ERROR_WEIGHT, seen)
    left = weighted_rows(base_weights, base_weights * clipped, right)

    # Reweighted least squares approaches the least absolute residuals: a convex problem, which needs no good start.
    for _ in range(_SWEEPS):
        weights = base_weights / np.maximum(np.abs(clipped - left @ right.T), spreads.residual)
        left = weighted_rows(weights, weights * clipped, right)

    # Try exact fits to subsets of the columns for rows that still have several large residuals.
    left = best_subset_rows(y, seen, right, left, 2 * CUTOFF * spreads.residual)

    # Then least squares without the gross errors makes the fit precise.
    for _ in range(_SWEEPS):
        residuals = seen * (y - left @ right.T)
        absolute_residuals = np.abs(residuals)
        is_error = absolute_residuals > CUTOFF * np.maximum(
            spreads.residual, line_quantiles(absolute_residuals, seen, 1)
        )
        left = weighted_rows(*_weigh_entries(y, residuals, is_error, seen), right)
    return left
