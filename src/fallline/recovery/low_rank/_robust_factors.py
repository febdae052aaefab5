"""The default of `robust_pca`: alternating least squares on the host, without the entries that count as errors.

Each sweep marks the errors in the residual and then solves for both factors, so that the number of sweeps does not grow
with the condition number. The start is the truncated SVD of the data clipped around their medians: setting the largest
entries to 0, as the paper does, would remove the brightest pixels of a video. Weak components join later, from the
residual without its errors: at the start they would fit the errors. Once the fit has settled, further
sweeps with a ridge shrink the components that are not far above the noise. A long matrix starts from the same fit of a
sample of its rows.
"""

from __future__ import annotations

import math
import zlib
from collections.abc import Mapping
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Float, PyTree

from ...core.errors import check_count
from ...core.running._job import current_job, using_point_transform
from ...parts._threads import map_in_threads, one_blas_thread
from .._stored_start import StoredStart
from .._sweeps import Sweeps, UnrecordedSweeps
from ..result import Recovered, explain_poor_fit, make_recovered_result
from ..structures import Factors
from ..trivial import BesideMean, compare_with_data_mean
from ._clean_rows import find_trimmed_subspace, is_narrow, refit_rows_on_subsets
from ._factorizations import balance_factors, truncated_svd
from ._gross_errors import (
    OUTLIER_CUTOFF,
    OUTLIER_WEIGHT,
    Mask,
    Matrix,
    ScaledMatrix,
    line_quantiles,
    mark_gross_errors,
    refit_factors,
    weigh_entries,
)
from ._noise_floor import is_near_noise_floor
from ._regressions import solve_weighted_rows

__all__ = [
    "DEFAULT_NOISE",
    "ColumnSpreads",
    "choose_misfit_limit",
    "compute_column_spreads",
    "compute_robust_residuals",
    "fit_robust_factors",
    "fit_rows_robustly",
    "median_deviations",
    "median_magnitudes_by_column",
    "run_robust_recovery",
]

DEFAULT_NOISE = 0.1  # the relative misfit that is accepted without a look at the residuals

_SETTLED_CHANGE = 0.01  # of the fit in a sweep, relative to the residual; this is far below the statistical error
# Further components join at such a change, or after so many sweeps.
_READY_CHANGE = 0.2
_STAGE_LENGTH = 30
_CYCLE_TOLERANCE = 1e-3  # relative difference of two residuals with the same errors that shows a cycle
_SWEEPS_PER_STAGE = 8  # in each of the two stages for new rows; one of the second gains a factor of about 50
_UNEVEN_ROW_RATIO = 20.0  # ratio of the upper to the lower decile of their sizes; multiples of normal numbers have 13
_MAX_SHORT_LINE = 40  # entries; in a longer row, a few errors do not draw the fit away from all others

# A singular value s is lowered by the lesser of these multiples of τ and of τ² / s, where τ is the spectral norm of the
# noise. About τ² / s is best for independent noise; more pays where the residuals are correlated, as in real spectra.
_MAX_SHRINKAGE = 0.5
_SHRINKAGE = 3.0
_SPREAD_SAMPLE_ROWS = 2048  # evenly spaced rows from which the spreads of the columns are estimated
_MIN_SPREAD_ROWS = 64  # of a very wide matrix, whose many columns make up for them
_GOOD_MISFIT = _SETTLED_CHANGE  # a fit whose rows have a smaller relative residual needs no second attempt
_UNIT_SAMPLE_SIZE = 100_000  # about so many entries tell the size of a typical entry

# A sample of this size nearly determines the right factor, so that a few sweeps over all rows suffice.
_SAMPLE_ENTRIES = 400_000
_MIN_SAMPLE_ROWS = 200
_MAX_SAMPLE_ROWS = 4000
_SAMPLE_ROWS_PER_RANK = 30
_MAX_SAMPLE_FRACTION = 0.2  # of the rows; a larger sample saves too little
_SAMPLE_SWEEPS = 100  # a sample that has not settled by then is no good start
_CLEAR_SIGNAL_RATIO = 1.5  # of a singular value to the spectral norm of the noise, which a fit of noise does not reach

# In rows with fewer entries, all components together would fit the errors, so that they must join one after another.
_MIN_SAMPLE_WIDTH = 16
_MIN_ENTRIES_PER_RANK = 5
_FIRST_HUBER_LIMIT = 1 / 16  # of a column's range, which is about the error of a fit to clipped entries
_HUBER_STEPS = 8  # each halves the limit, until it is that of the noise


def _start_from_sample(
    data: ScaledMatrix, rank: int, floor: float, rng: np.random.Generator
) -> tuple[Matrix, Matrix] | None:
    """Return initial factors from the fit of a sample of the rows, or of the columns if these are more.

    The result is None if a sample would save little, or may not stand for the whole matrix.
    """
    length, width = data.y.shape
    if length < width:
        factors = _start_from_sample(data.T, rank, floor, rng)
        return factors and (factors[1], factors[0])

    count = max(min(_SAMPLE_ENTRIES // width, _MAX_SAMPLE_ROWS), _MIN_SAMPLE_ROWS, _SAMPLE_ROWS_PER_RANK * rank)
    if count > _MAX_SAMPLE_FRACTION * length or width < max(_MIN_SAMPLE_WIDTH, _MIN_ENTRIES_PER_RANK * rank):
        return None
    sample = data.at(np.sort(rng.permutation(length)[:count]))
    is_observed = np.ones(sample.y.shape, bool) if sample.is_observed is None else sample.is_observed
    is_too_sparse = not sample.y.any() or is_observed.sum(axis=0).min() < 2 * rank
    if is_too_sparse or _has_uneven_rows(sample) or _has_uneven_rows(sample.T):
        return None
    fit = fit_robust_factors(sample, rank, None, _SAMPLE_SWEEPS, rng, UnrecordedSweeps(), floor)

    # A component near the sample's noise may have taken the place of one in rare rows, so all rows must decide it.
    noise_norm = fit.residual_norm * (count**-0.5 + width**-0.5) / is_observed.mean()
    is_clear = np.sum(fit.right**2, axis=0) > _CLEAR_SIGNAL_RATIO * noise_norm
    if not fit.has_settled or not is_clear.any():
        return None
    basis = np.linalg.qr(fit.right[:, is_clear])[0]
    spreads = compute_column_spreads(sample.read(), is_observed, fit.left @ fit.right.T)
    blocks = map_in_threads(lambda block: _project_rows(data.at(block), basis, spreads), data.list_blocks())
    return balance_factors(np.concatenate(list(blocks)), basis)


def _project_rows(data: ScaledMatrix, basis: Matrix, spreads: ColumnSpreads) -> Matrix:
    """Return rough coefficients of the rows in an orthonormal `basis`, on which gross errors have little effect."""
    clipped = np.clip(data.read(), spreads.low, spreads.high)
    if data.is_observed is None:
        coefficients = clipped @ basis
    else:
        coefficients = solve_weighted_rows(data.is_observed.astype(float), data.is_observed * clipped, basis)

    # Even a clipped error misleads a short row. Gradient steps on Huber's loss with a falling limit free it.
    limits = _FIRST_HUBER_LIMIT * (spreads.high - spreads.low)
    for _ in range(_HUBER_STEPS if len(basis) <= _MAX_SHORT_LINE else 0):
        coefficients += np.clip(data.compute_residuals(coefficients, basis), -limits, limits) @ basis
        limits = np.maximum(limits / 2, OUTLIER_CUTOFF * spreads.residual)
    return coefficients


def _is_next_stage_another_fit() -> bool:
    """Whether the next stored stage is a second attempt, which began when a lower step limit had ended this fit."""
    with current_job() as job:
        checkpoint = job.next_checkpoint()
    saved = checkpoint and checkpoint.load()
    return saved is not None and not any("with_ridge" in path for path in saved.arrays)


def _space_rows(data: ScaledMatrix) -> slice:
    """Select evenly spaced rows, enough to tell the spread of a column."""
    count = min(_SPREAD_SAMPLE_ROWS, max(_SAMPLE_ENTRIES // data.y.shape[1], _MIN_SPREAD_ROWS))
    return slice(None, None, max(len(data.y) // count, 1))


def _initial_factors(y: Matrix, is_observed: Mask | None, rank: int, rng: np.random.Generator) -> tuple[Matrix, Matrix]:
    """Clip the data around the medians of their rows or columns, whichever fit better, and factor the result."""

    def typical_deviation(center: Matrix) -> float:
        return float(np.mean(line_quantiles(np.abs(y - center), is_observed, axis=1)))

    center = min(line_quantiles(y, is_observed, axis=1), line_quantiles(y, is_observed, axis=0), key=typical_deviation)
    deviations = y - center if is_observed is None else np.where(is_observed, y - center, 0)
    sizes = np.abs(deviations)
    limit = OUTLIER_CUTOFF * np.maximum(
        line_quantiles(sizes, is_observed, axis=1), line_quantiles(sizes, is_observed, axis=0)
    )
    clipped = center + np.clip(deviations, -limit, limit)
    return _strong_components(clipped, rank, rng)


def _strong_components(matrix: Matrix, max_rank: int, rng: np.random.Generator) -> tuple[Matrix, Matrix]:
    """Return factors of the truncated SVD, with up to `max_rank` singular values that are at least half the largest."""
    u, values, v = truncated_svd(matrix.dot, matrix.T.dot, (len(matrix), matrix.shape[1]), max_rank, rng)
    count = int(np.sum(values >= values[0] / 2))
    return (u * np.sqrt(values))[:, :count], (v * np.sqrt(values))[:, :count]


def _find_ridges(left: Matrix, right: Matrix, residual_norm: float, seen_fraction: float) -> Float[np.ndarray, " r"]:
    """Return the ridges that keep the weak components of two balanced factors from fitting noise.

    `residual_norm` leaves out the gross errors. The ridges vanish with it, so that exact data are still fitted exactly.
    """
    noise_norm = residual_norm * (len(left) ** -0.5 + len(right) ** -0.5)  # spectral, if the residuals are independent
    singular_values = np.maximum(np.sum(right**2, axis=0), 1e-100)
    noise_ratios = noise_norm / singular_values
    return noise_ratios * np.minimum(_SHRINKAGE * noise_ratios / seen_fraction, _MAX_SHRINKAGE)


class RobustFit(NamedTuple):
    """The result of `fit_robust_factors`. `errors` marks gross errors, and `residual_norm` leaves them out."""

    left: Matrix
    right: Matrix
    residual_norm: float
    errors: Mask
    has_settled: bool
    steps: int


class _Sweep(NamedTuple):
    """The factors after a sweep, with their errors, and whether to add components or to stop.

    `visits` has a row for each point so far: a checksum of its errors, and the norm of the other residuals.
    """

    left: Matrix
    right: Matrix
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


@one_blas_thread()
def fit_robust_factors(
    data: ScaledMatrix,
    rank: int,
    fraction: float | None,
    steps: int,
    rng: np.random.Generator,
    sweeps: Sweeps | None = None,
    floor: float = 1e-12,
    start: tuple[Matrix, Matrix] | None = None,
) -> RobustFit:
    """Fit low-rank factors by alternating least squares, while leaving out the entries that are gross errors.

    The fit starts with the strong components and adds weaker ones up to `rank`. A residual is a gross error if it is
    above `floor`, and among the largest `fraction` of its row and its column, or without a fraction far above their
    medians. `sweeps` records the measures of each of the at most `steps` sweeps. `start` replaces the initial factors.
    """
    is_observed = data.is_observed
    seen_fraction = 1.0 if is_observed is None else float(is_observed.mean())

    def assess(left: Matrix, right: Matrix, change: float, visits: np.ndarray) -> _Sweep:
        """Mark the gross errors of these factors, and decide whether to add components (`is_ready`) or to stop.

        `change` is the distance that the product moved in the last sweep. `visits` has a row for each sweep so far,
        with a checksum of its set of errors and the norm of its other residuals.
        """
        is_error, residual_norm, gradient_norm = mark_gross_errors(data, left, right, fraction, floor)

        # The factors are balanced, so this is the Frobenius norm of their product.
        fit_norm = float(np.linalg.norm(right.T @ right))

        # The fit has settled if it hardly changes, or if its set of errors cycles while it changes little.
        has_settled = change <= max(_SETTLED_CHANGE * residual_norm, 1e-13 * fit_norm)
        visits = np.vstack([visits, [zlib.crc32(np.packbits(is_error).tobytes()), residual_norm]])
        has_settled |= _closes_cycle(visits) and change <= _READY_CHANGE * residual_norm
        is_exact = residual_norm <= max(floor, 1e-11) * fit_norm
        is_done = has_settled and (is_exact or left.shape[1] == rank)
        is_ready = has_settled or change <= _READY_CHANGE * residual_norm
        measures = {"value": residual_norm**2 / 2 / seen_fraction, "gradient_norm": gradient_norm / seen_fraction}
        return _Sweep(left, right, is_error, measures, visits, is_ready, is_done, rng)

    def sweep(state: _Sweep, step: int) -> _Sweep:
        """Add the strong components of the residuals if it is time to, then solve for each factor in turn."""
        left, right = state[:2]
        missing_rank = rank - left.shape[1]
        if missing_rank and (state.is_ready or step % _STAGE_LENGTH == 0):
            residuals = data.compute_residuals(left, right)
            residuals[state.errors] = 0
            _, new_columns = _strong_components(residuals, missing_rank, rng)
            right = np.hstack([right, new_columns])
            left = np.pad(left, [(0, 0), (0, right.shape[1] - left.shape[1])])
        new_factors = balance_factors(*refit_factors(data, left, right, state.errors))
        change = _product_distance((left, right), new_factors)
        return assess(*new_factors, change, state.visits)

    def ridges_of(state: _Sweep) -> np.ndarray:
        return _find_ridges(state.left, state.right, state.visits[-1, 1], seen_fraction)

    def sweep_with_ridge(stage: _RidgeStage, _: int) -> _RidgeStage:
        state = stage.with_ridge
        new_factors = balance_factors(*refit_factors(data, state.left, state.right, state.errors, ridges_of(state)))
        return _RidgeStage(assess(*new_factors, _product_distance(state[:2], new_factors), state.visits))

    def needs_ridge(state: _Sweep) -> bool:
        """Return whether the fit is not exact, and a ridge would move it by more than a settled fit moves."""
        singular_values = np.sum(state.right**2, axis=0)
        residual_norm = state.visits[-1, 1]
        is_exact = residual_norm <= max(floor, 1e-11) * np.linalg.norm(singular_values)
        shrinkage = np.linalg.norm(ridges_of(state) * singular_values) / seen_fraction
        return bool(not is_exact and shrinkage > _SETTLED_CHANGE * residual_norm)

    def pad_factors(state: _Sweep) -> tuple[Matrix, Matrix]:
        """Return the factors with columns of zeros for the components that have not been added."""
        widths = [(0, 0), (0, rank - state.left.shape[1])]
        return np.pad(state.left, widths), np.pad(state.right, widths)

    def resumes_other_stage() -> bool:
        return not isinstance(sweeps, UnrecordedSweeps) and _is_next_stage_another_fit()

    sweeps = sweeps or Sweeps()
    start = start or (_start_from_sample(data, rank, floor, rng) if fraction is None else None)
    start = start or _initial_factors(data.read(), is_observed, rank, rng)
    first = assess(*start, math.inf, np.empty((0, 2)))
    last = sweeps.run(first, sweep, steps, lambda state: state.is_done, lambda state: state.measures, pad_factors)
    steps_taken = len(last.visits) - 1

    # After a full run, try two refits: from the rows without errors, and with all rows scaled to one size. Each returns
    # None unless it is clearly better.
    may_refit = not sweeps.is_cut_short and (last.is_done or steps_taken >= _STAGE_LENGTH)
    better_factors = _refit_from_clean_rows(data, *pad_factors(last)) if may_refit else None
    if may_refit:
        better_factors = (
            _refit_with_scaled_rows(data, *(better_factors or pad_factors(last)), fraction, steps) or better_factors
        )
    if better_factors:
        last = assess(*balance_factors(*better_factors), 0.0, last.visits)
        sweeps.records[-1] = last.measures

    # Misled rows hide smaller errors in others, so the repair is repeated while it halves the residual.
    previous_norm = math.inf
    while not better_factors and last.visits[-1, 1] < previous_norm / 2:
        if not last.is_done or steps_taken >= steps or sweeps.is_cut_short or resumes_other_stage():
            break
        previous_norm = last.visits[-1, 1]
        repaired = _repair_short_lines(data, last.left, last.right)
        if repaired:
            last = assess(*balance_factors(*repaired), 0.0, last.visits[:-1])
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

    return RobustFit(*pad_factors(last), last.visits[-1, 1], last.errors, last.is_done, steps_taken)


def _refit_from_clean_rows(data: ScaledMatrix, left: Matrix, right: Matrix) -> tuple[Matrix, Matrix] | None:
    """Refit data ≈ left rightᵀ from the rows that have no outliers, and return the new factors.

    A table with more columns than rows is treated as its transpose, and only then is `left` needed.

    Return None if there are too many columns, or if no subspace is clearly better than the span of `right`.
    """
    if len(left) < len(right):
        factors = _refit_from_clean_rows(data.T, right, left)
        return factors and (factors[1], factors[0])

    if not is_narrow(data.y.shape, right.shape[1]):
        return None
    y = data.read()
    is_observed = np.ones(y.shape, bool) if data.is_observed is None else data.is_observed
    better_right = find_trimmed_subspace(y, is_observed, right)
    if better_right is None:
        return None

    # A robust fit of the rows needs each column's typical residual and range of values. The first pass takes these from
    # a plain least-squares fit, which outliers distort. The second pass takes them from the first robust fit.
    fitted = solve_weighted_rows(is_observed.astype(float), y, better_right) @ better_right.T
    for _ in range(2):
        spreads = compute_column_spreads(y, is_observed, fitted)
        left = fit_rows_robustly(y, is_observed, better_right, spreads)
        fitted = left @ better_right.T
    return left, better_right


def _repair_short_lines(data: ScaledMatrix, left: Matrix, right: Matrix) -> tuple[Matrix, Matrix] | None:
    """Refit the short rows that gross errors have misled. Return the new factors, or None if no row improves.

    In a row with few entries, gross errors can pull the fit away from the other entries. All residuals of the row are
    then large, so the errors do not stand out, and further sweeps do not help. A table with more columns than rows is
    treated as its transpose.
    """
    if len(left) < len(right):
        factors = _repair_short_lines(data.T, right, left)
        return factors and (factors[1], factors[0])
    if len(right) > _MAX_SHORT_LINE:
        return None

    # A row is suspect if its median residual is far above that of a typical row, and above rounding errors.
    medians = _median_magnitudes_by_row(data.compute_residuals(left, right), data.is_observed)
    suspect_rows = np.flatnonzero(medians > OUTLIER_CUTOFF * max(float(np.median(medians)), 1e-9))
    if not len(suspect_rows):
        return None
    y = data.read()
    is_observed = np.ones(y.shape, bool) if data.is_observed is None else data.is_observed

    # Estimate each column's typical residual and range from evenly spaced rows, and refit the suspect rows robustly.
    rows = _space_rows(data)
    spreads = compute_column_spreads(y[rows], is_observed[rows], left[rows] @ right.T)
    new_rows = fit_rows_robustly(y[suspect_rows], is_observed[suspect_rows], right, spreads)

    # Keep a refit only if it halves the row's median residual.
    new_medians = _median_magnitudes_by_row(y[suspect_rows] - new_rows @ right.T, is_observed[suspect_rows])
    is_better = new_medians < medians[suspect_rows] / 2
    if not is_better.any():
        return None
    left = left.copy()
    left[suspect_rows[is_better]] = new_rows[is_better]
    return left, right


def _median_magnitudes_by_row(table: Matrix, is_observed: Mask | None) -> np.ndarray:
    """Return a vector with the median magnitude of the observed entries of each row."""
    return line_quantiles(np.abs(table), is_observed, axis=1)[:, 0]


def _has_uneven_rows(data: ScaledMatrix) -> bool:
    """Return whether the median magnitudes of the rows are all positive, and differ by orders of magnitude."""
    sizes = _median_magnitudes_by_row(data.y, data.is_observed)
    small, large = np.quantile(sizes, [0.1, 0.9])
    return bool(sizes.min() > 0 and large >= _UNEVEN_ROW_RATIO * small)


def _refit_with_scaled_rows(
    data: ScaledMatrix, left: Matrix, right: Matrix, fraction: float | None, steps: int
) -> tuple[Matrix, Matrix] | None:
    """Refit a table whose rows differ much in size, with each row divided by its median magnitude.

    Least squares favors the largest rows, and an error in a small row then looks like an ordinary entry. The refit
    takes at most `steps` sweeps. `fraction` bounds the fraction of gross errors in each row and column, if it is given.

    Return the new left and right factor, in the scaled units. Return None if the rows are of similar size, if the fit
    `left`, `right` is good already, or if the new fit does not halve its misfit.
    """
    if not (_has_uneven_rows(data.at(_space_rows(data))) and _has_uneven_rows(data)):
        return None
    y = data.read()
    seen = data.is_observed
    sizes = _median_magnitudes_by_row(y, seen)[:, None]

    def relative_misfit(left: Matrix, right: Matrix) -> float:
        """Average the rows' median residuals, each relative to its row's size and capped at 1."""
        median_residuals = _median_magnitudes_by_row(y - left @ right.T, seen)[:, None]
        return float(np.mean(np.minimum(median_residuals / sizes, 1)))

    current_misfit = relative_misfit(left, right)
    if current_misfit < _GOOD_MISFIT:
        return None

    rank = right.shape[1]
    fit = fit_robust_factors(ScaledMatrix(y / sizes, seen), rank, fraction, steps, rng=np.random.default_rng(0))
    new_left = fit.left * sizes
    halves_misfit = relative_misfit(new_left, fit.right) < current_misfit / 2
    return (new_left, fit.right) if halves_misfit else None


def compute_robust_residuals(data: ScaledMatrix, fit: RobustFit) -> tuple[float, BesideMean]:
    """Return the relative misfit of the entries without gross errors, and its comparison with the columns' means."""
    kept = ~fit.errors if data.is_observed is None else data.is_observed & ~fit.errors
    size = math.hypot(*(np.linalg.norm(data.at(block).read() * kept[block]) for block in data.list_blocks()))
    misfit = fit.residual_norm / size if size else 1.0  # 1 if only zeros are left to compare

    rows = _space_rows(data)
    sample = data.at(rows)
    residuals = kept[rows] * sample.compute_residuals(fit.left[rows], fit.right)
    width = len(fit.right)
    return misfit, compare_with_data_mean(residuals, sample.read(), kept[rows], np.arange(width), width)


def choose_misfit_limit(data: ScaledMatrix, fit: RobustFit, misfit: float, ratio_to_means: float) -> float:
    """Return the default of the argument `noise`. It sets no limit if the residuals are the table's own noise."""
    if not explain_poor_fit(misfit, ratio_to_means, DEFAULT_NOISE):
        return DEFAULT_NOISE
    rows = _space_rows(data)
    sample = data.at(rows)
    is_kept = ~fit.errors[rows] if sample.is_observed is None else sample.is_observed & ~fit.errors[rows]
    residuals = is_kept * sample.compute_residuals(fit.left[rows], fit.right)
    return math.inf if is_near_noise_floor(residuals, is_kept, fit.right.shape[1], ratio_to_means) else DEFAULT_NOISE


def run_robust_recovery(
    y: Matrix,
    is_observed: Mask | None,
    rank: int,
    fraction: float | None,
    start: StoredStart | None = None,
    *,
    noise: float | None,
    steps: int,
    rng: np.random.Generator,
    dtype: DTypeLike,
    options: Mapping[str, object],
) -> Recovered:
    """Scale the data, run `fit_robust_factors`, and return a result whose status says whether the fit is good.

    `is_observed` marks the observed entries of `y` (None for all). At most a `fraction` of each row and column counts
    as gross errors; None lets the size of the residuals decide. The other arguments are those of `robust_pca`.
    """
    # Scale the data so that the typical nonzero entry is 1. A sample of the entries suffices for that.
    stride = max(y.size // _UNIT_SAMPLE_SIZE, 1)
    if stride % 2 == 0:
        stride += 1  # an even stride could skip every second column
    nonzero_entries = y.flat if y.all() else y[y != 0]
    unit = float(np.median(np.abs(nonzero_entries[::stride], dtype=float)))
    data = ScaledMatrix(y, is_observed, unit)

    floor = 4 * float(jnp.finfo(dtype).eps)  # smaller residuals are the rounding errors of the data
    check_count("steps", steps, 0)

    # Checkpoints know the default of `noise` by this number.
    sweeps = Sweeps("robust_pca", options, {"noise": DEFAULT_NOISE if noise is None else noise})

    def restore_units(x: PyTree) -> Factors:
        # `x` is any object with the factors `left` and `right`.
        return Factors(x.left * math.sqrt(unit), x.right * math.sqrt(unit))

    # Callbacks see the factors in the user's units.
    with using_point_transform(restore_units):
        factors = None if start is None else _drop_empty_components(*start.divide_by_scales())
        fit = fit_robust_factors(data, rank, fraction, int(steps), rng, sweeps, floor, factors)
    solution = sweeps.solution(restore_units(fit), fit.has_settled, dtype)
    misfit, comparison_with_column_means = compute_robust_residuals(data, fit)
    if noise is None:
        noise = choose_misfit_limit(data, fit, misfit, float(comparison_with_column_means.misfit_ratio))
    return make_recovered_result(solution, misfit, comparison_with_column_means, noise)


def _drop_empty_components(left: Matrix, right: Matrix) -> tuple[Matrix, Matrix] | None:
    """Undo the padding of a fit that has not reached its rank. Return None if no component is left."""
    lengths = np.linalg.norm(right, axis=0)
    is_used = lengths > np.sqrt(np.finfo(right.dtype).eps) * lengths.max()
    return (np.asarray(left[:, is_used], float), np.asarray(right[:, is_used], float)) if is_used.any() else None


def _product_distance(a: tuple[Matrix, Matrix], b: tuple[Matrix, Matrix]) -> float:
    """Return the Frobenius distance between two products L Rᵀ, each given by its factors (L, R)."""
    left = np.hstack([a[0], -b[0]])
    right = np.hstack([a[1], b[1]])
    return float(np.linalg.norm(left @ np.asarray(np.linalg.qr(right, mode="r")).T))


class ColumnSpreads(NamedTuple):
    """For each column of a fitted table: its median absolute residual, and the range of its ordinary entries."""

    residual: Float[np.ndarray, " n2"]
    low: Float[np.ndarray, " n2"]
    high: Float[np.ndarray, " n2"]


def median_magnitudes_by_column(table: Matrix, is_observed: Mask) -> Float[np.ndarray, " n2"]:
    """Return the median magnitude of the observed nonzero entries of each column, or 0 if there are none."""
    return line_quantiles(np.abs(table), is_observed & (table != 0), 0)[0]


def median_deviations(table: Matrix, is_observed: Mask) -> Float[np.ndarray, " n2"]:
    """Return the median of each column's nonzero absolute deviations from its median."""
    return median_magnitudes_by_column(table - line_quantiles(table, is_observed, 0), is_observed)


def compute_column_spreads(y: Matrix, is_observed: Mask, fitted: Matrix) -> ColumnSpreads:
    """Return each column's median absolute residual, and the range of its ordinary entries.

    An entry is ordinary if it is near the median of its column or, since columns may be skewed, near the fitted values.
    """
    residual = np.maximum(line_quantiles(np.abs(y - fitted), is_observed, 0)[0], 1e-9)  # above the rounding errors
    center = line_quantiles(y, is_observed, 0)[0]
    width = OUTLIER_CUTOFF * median_deviations(y, is_observed)
    low_fit, high_fit = np.quantile(fitted, [0.01, 0.99], axis=0)  # the fit has followed the errors of a few rows
    low = np.minimum(center - width, low_fit - OUTLIER_CUTOFF * residual)
    high = np.maximum(center + width, high_fit + OUTLIER_CUTOFF * residual)
    return ColumnSpreads(residual, low, high)


def fit_rows_robustly(y: Matrix, is_observed: Mask, right: Matrix, spreads: ColumnSpreads) -> Matrix:
    """Return the left factor that fits each row of `y` by the columns of `right`, in spite of gross errors.

    `is_observed` marks the observed entries. `spreads` has each column's median absolute residual (`residual`), and the
    range of its ordinary entries (`low`, `high`).
    """
    # An error in a column that has a component to itself would be fitted, and leave no residual. So first clip the
    # entries outside their column's range, and give them a small weight.
    is_out_of_range = is_observed & ((y < spreads.low) | (y > spreads.high))

    # Skip this in rows where half or more of the observed entries are out of range.
    is_out_of_range &= 2 * is_out_of_range.sum(axis=1, keepdims=True) < is_observed.sum(axis=1, keepdims=True)
    clipped = np.where(is_out_of_range, np.clip(y, spreads.low, spreads.high), y)
    base_weights = np.where(is_out_of_range, OUTLIER_WEIGHT, is_observed)
    left = solve_weighted_rows(base_weights, base_weights * clipped, right)

    # Reweighted least squares approaches the least absolute residuals: a convex problem, which needs no good start.
    for _ in range(_SWEEPS_PER_STAGE):
        weights = base_weights / np.maximum(np.abs(clipped - left @ right.T), spreads.residual)
        left = solve_weighted_rows(weights, weights * clipped, right)

    # Try exact fits to subsets of the columns for rows that still have several large residuals.
    residual_limits = 2 * OUTLIER_CUTOFF * spreads.residual  # twice the limit for a gross error in each column
    left = refit_rows_on_subsets(y, is_observed, right, left, noise=residual_limits)

    # Then least squares without the gross errors makes the fit precise.
    for _ in range(_SWEEPS_PER_STAGE):
        residuals = is_observed * (y - left @ right.T)
        absolute_residuals = np.abs(residuals)
        row_medians = line_quantiles(absolute_residuals, is_observed, axis=1)
        is_error = absolute_residuals > OUTLIER_CUTOFF * np.maximum(spreads.residual, row_medians)
        weights, weighted_targets = weigh_entries(ScaledMatrix(y, is_observed), left, right, is_error)
        left = solve_weighted_rows(weights, weighted_targets, right)
    return left
