"""Fit a block of data sets in one compiled batch, and enter the results and their warnings in a `Fits`."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import TYPE_CHECKING

import jax
import numpy as np
from jaxtyping import PyTree

from .._engine.certificate.verdict import NONDEGENERATE_MINIMUM
from ..core.objectives.losses import deviance_residuals
from ._data_set_groups import Grouped, Stack
from ._fits import Fits
from ._residual_checks import ResidualChecks
from ._residual_patterns import ResidualSeries, order_along
from ._search.symmetry import normalize_signs
from .data_sets import DataSet, fill_masked
from .single import Task
from .vectorized import BatchFitter, BatchResults, DataBlock, make_batch_fitter

if TYPE_CHECKING:
    pass

__all__ = ["fit_in_batch", "trace_batch"]

_SUSPECT_CHI2_RATIO = 5  # a fit whose reduced χ² is so many times the median may be at a side minimum
_POINTS_PER_CHECK = 100_000  # whose residuals are tested at once, in the processor's cache


def trace_batch(
    task: Task, data_sets: Grouped | Stack, start: np.ndarray, mesh: jax.sharding.Mesh | None
) -> BatchFitter | None:
    """Trace the model for a compiled batch of fits, at the parameters `start`. Return None if no batch is possible.

    Tracing needs one example of a data set. It is made from the longest data set. `data_sets` comes either from
    grouping one table (`Grouped`), or from the rows of an array (`Stack`).
    """
    longest = data_sets[int(np.argmax(data_sets.lengths))]

    # A batch stores each data set as one row, so y must be a vector.
    if longest.y.ndim != 1:
        return None

    def fill_gaps(array: np.ndarray) -> np.ndarray:
        """Replace masked entries and those that are not finite by 1."""
        values = fill_masked(array)
        return np.where(np.isfinite(values), values, np.ones(np.shape(array)))

    # Only the shapes of y and sigma matter for tracing. They are replaced by ones, since the real values might fail the
    # input checks.
    y, sigma = jax.tree.map(lambda array: np.ones(np.shape(array)), (longest.y, longest.sigma))
    example = dataclasses.replace(longest, x=jax.tree.map(fill_gaps, longest.x), y=y, sigma=sigma)

    # Unequal lengths and missing inputs are filled with dummy points, which requires a model that treats each point
    # alone.
    needs_padding = np.ptp(data_sets.lengths) > 0 or (
        isinstance(data_sets, Grouped) and _has_missing_inputs(data_sets.all_data.x)
    )
    return make_batch_fitter(task, example, start, mesh, has_padding=bool(needs_padding))


def _has_missing_inputs(x: PyTree) -> bool:
    """Return whether any input is masked or not finite."""
    return not all(np.isfinite(np.sum(fill_masked(array))) for array in jax.tree.leaves(x))


def fit_in_batch(
    fits: Fits, fitter: BatchFitter, data_sets: Grouped | Stack, indices: np.ndarray, candidate_starts: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Fit the consecutive data sets `indices` together in compiled code, and store the certified minima in `fits`.

    Missing initial values are filled in from the rows of `candidate_starts`.

    Return the indices of the unsolved data sets, and a mask over `indices` of the fits that may have a better minimum.
    """
    # Row i of the block is the data set `indices[i]` of `fits`.
    raw_rows, is_real_point = data_sets.take_as_rows(indices)
    block, has_usable_data = _make_block(raw_rows, is_real_point)
    results = _solve_block(fitter, block, indices, candidate_starts)

    point_counts, degrees_of_freedom = _count_points_and_freedom(block, results)
    is_solved = results.is_minimum & has_usable_data & (degrees_of_freedom > 0)
    reduced_chi2 = results.chi2 / degrees_of_freedom

    total_squares = _compute_total_squares(block)
    model_squares = _compute_model_squares(fitter, block, results)
    r2 = 1 - model_squares / total_squares

    has_absolute_errors = raw_rows.options["absolute_sigma"] or raw_rows.options["loss"] == "poisson"
    noise_variance = 1.0 if has_absolute_errors else reduced_chi2[is_solved, None, None]
    solved_in_fits = indices[is_solved]
    fits.values[solved_in_fits] = results.parameters[is_solved]
    fits.covariance[solved_in_fits] = results.inverse_curvature[is_solved] * noise_variance
    fits.chi2[solved_in_fits] = results.chi2[is_solved]
    fits.r2[solved_in_fits] = r2[is_solved]
    fits.points[solved_in_fits] = point_counts[is_solved]
    fits.omitted[solved_in_fits] = (data_sets.lengths[indices] - point_counts)[is_solved]
    fits.status[solved_in_fits] = "converged"
    fits.verdict[solved_in_fits] = NONDEGENERATE_MINIMUM.verdict

    has_suspect_residuals = np.zeros(len(indices), bool)
    solved_in_block = np.flatnonzero(is_solved)
    for chunk_in_block, checks in _check_residuals(
        fitter, block, results, solved_in_block, point_counts, total_squares
    ):
        has_suspect_residuals[chunk_in_block] = checks.is_suspect
        _store_warnings(fits, data_sets, indices[chunk_in_block], checks)

    unsolved = indices[~is_solved]
    if fitter.task.is_local or not is_solved.any():  # A local task asks for no search beyond the nearest minimum.
        return unsolved, np.zeros(len(indices), bool)

    # A fit whose reduced χ² is far above the median of the block may be at a poor local minimum.
    has_high_chi2 = is_solved & (reduced_chi2 > _SUSPECT_CHI2_RATIO * np.median(reduced_chi2[is_solved]))
    return unsolved, has_high_chi2 | has_suspect_residuals


def _solve_block(
    batch: BatchFitter, block: DataBlock, indices: np.ndarray, candidate_starts: np.ndarray
) -> BatchResults:
    """Fit the rows of a block, which are the data sets `indices`, and restore the signs of their initial values.

    Initial values that the user has not given are filled in from the rows of `candidate_starts`.
    """
    # The user's initial values are one row for all data sets, or one row for each data set.
    task = batch.task
    start_rows = indices if task.start.ndim > 1 else np.zeros(len(indices), int)
    initial_values = task.start.reshape(-1, len(task.lower))[start_rows]

    starts = _choose_starts(batch, block, initial_values, candidate_starts)
    return _restore_signs(task, block, batch.solve(block, starts), initial_values)


def _count_points_and_freedom(block: DataBlock, results: BatchResults) -> tuple[np.ndarray, np.ndarray]:
    """Return the number of data points and the degrees of freedom of each fit in a block."""
    # The weights are a mask of the points that are present, or None if all points are.
    present_counts = block.y.shape[1] if block.weights is None else block.weights.sum(axis=1)
    point_counts = np.broadcast_to(present_counts, len(block.y))

    # The inverse curvature is NaN for a parameter that is fixed or at a bound.
    diagonals = np.einsum("kii->ki", results.inverse_curvature)
    free_counts = np.isfinite(diagonals).sum(axis=1)
    return point_counts, point_counts - free_counts


def _store_warnings(fits: Fits, data_sets: Grouped | Stack, indices: np.ndarray, checks: ResidualChecks) -> None:
    """Store in `fits` the warnings for the poor fits among the data sets `indices`, which `checks` has tested."""
    for position in np.flatnonzero(checks.is_poor).tolist():
        label = data_sets.labels[int(indices[position])]
        fits.reasons[label] = "; ".join(checks.judgment(position).warnings)


def _choose_starts(
    batch: BatchFitter, block: DataBlock, initial_values: np.ndarray, candidates: np.ndarray
) -> np.ndarray:
    """Fill the NaN in each data set's row of initial values from the candidate that gives it the lowest objective."""
    starts = [np.where(np.isnan(initial_values), candidate, initial_values) for candidate in candidates]
    if len(starts) == 1:
        return starts[0]
    rows = np.arange(len(initial_values))
    values = np.nan_to_num([batch.normal_equations(block, rows, start).value for start in starts], nan=np.inf)
    return np.array(starts)[np.argmin(values, axis=0), rows]


def _restore_signs(
    task: Task, block: DataBlock, batch_results: BatchResults, initial_values: np.ndarray
) -> BatchResults:
    """Flip fitted parameters back to the signs of their initial values, where the model's symmetry allows it.

    `batch_results` and `initial_values` have a row for each data set of `block`.

    Return the results with the parameters and the inverse curvature flipped.
    """
    parameters = batch_results.parameters
    signs = _find_sign_flips(task, block, batch_results, initial_values)
    flipped = parameters * signs
    flipped_inverse = batch_results.inverse_curvature * signs[:, None] * signs[..., None]

    # A flipped point need not be a minimum if either point touches or passes a bound. Such a fit loses its certificate.
    are_above_lower = task.lower < np.minimum(flipped, parameters)
    are_below_upper = np.maximum(flipped, parameters) < task.upper
    is_harmless = (are_above_lower & are_below_upper) | (signs == 1)
    is_minimum = batch_results.is_minimum & np.all(is_harmless, axis=1)
    return BatchResults(flipped, batch_results.chi2, flipped_inverse, is_minimum)


def _find_sign_flips(task: Task, block: DataBlock, results: BatchResults, initial_values: np.ndarray) -> np.ndarray:
    """Return factors ±1 for the fitted parameters that correct wrong signs without changing the fitted curves.

    A sign is wrong if it differs from that of the initial value, where NaN counts as positive. The model's symmetry is
    tested only once for all fits that have the same pattern of wrong signs.
    """
    reference_values = np.nan_to_num(initial_values, nan=1.0)
    has_wrong_sign = ((results.parameters * reference_values) < 0) & results.is_minimum[:, None]
    wrong_rows = np.flatnonzero(has_wrong_sign.any(axis=1))
    patterns, pattern_numbers = np.unique(has_wrong_sign[wrong_rows], axis=0, return_inverse=True)

    factors = np.ones(results.parameters.shape)
    for number in range(len(patterns)):
        has_this_pattern = pattern_numbers.ravel() == number
        rows = wrong_rows[has_this_pattern]
        example = int(rows[0])
        factors[rows] = _find_flips_of_row(task, block, example, results.parameters[example], initial_values[example])
    return factors


def _find_flips_of_row(task: Task, block: DataBlock, row: int, fitted: np.ndarray, start: np.ndarray) -> np.ndarray:
    """Return factors ±1 that move the signs of `fitted` toward those of `start`, and keep this row's curve the same."""
    # An input with two axes has a row for each data set. Any other input is common to all data sets.
    x = jax.tree.map(lambda array: array[row] if array.ndim == 2 else array, block.x)

    def predict(p: np.ndarray) -> np.ndarray:
        return np.asarray(task.model(p, x))

    normalized = normalize_signs(predict, fitted, start, task.lower, task.upper)
    return np.where(normalized == fitted, 1, -1)


def _check_residuals(
    fitter: BatchFitter,
    block: DataBlock,
    results: BatchResults,
    rows: np.ndarray,
    point_counts: np.ndarray,
    total_squares: np.ndarray,
) -> Iterator[tuple[np.ndarray, ResidualChecks]]:
    """Test the residuals of some fits, in chunks that fit in the processor's cache. Yield each chunk's rows and tests.

    `block` holds one data set in each row, and `rows` selects the data sets to test. `results`, `point_counts` and
    `total_squares` (the weighted sums of squares about the mean) have an entry for each row of the block.
    """
    if not len(rows):
        return
    is_poisson = fitter.problem.loss == "poisson"
    has_absolute_errors = is_poisson or fitter.problem.absolute_sigma
    free_count = int(np.count_nonzero(fitter.task.lower < fitter.task.upper))
    residuals = fitter.residuals(block, rows, results.parameters[rows])

    chunk_size = max(_POINTS_PER_CHECK // block.y.shape[1], 1)
    for start in range(0, len(rows), chunk_size):
        chunk_rows = rows[start : start + chunk_size]
        chunk_residuals = residuals[start : start + chunk_size]
        lengths = point_counts[chunk_rows]
        sigma = 1.0 if block.sigma is None else np.broadcast_to(block.sigma, block.y.shape)[chunk_rows]
        weighted_data = block.y[chunk_rows] / sigma

        # The model's χ² is compared with the χ² of the best constant. For Poisson data, both are deviances.
        model_chi2 = results.chi2[chunk_rows]
        constant_chi2 = _compute_null_deviance(block, chunk_rows, lengths) if is_poisson else total_squares[chunk_rows]
        checks = ResidualChecks(
            series=[_sort_along_input(block, chunk_rows, chunk_residuals, lengths)],
            model_squares=model_chi2,
            constant_squares=constant_chi2,
            data_squares=np.sum(weighted_data**2, axis=1),
            point_counts=lengths,
            num_parameters=free_count,
            chi2=model_chi2 if has_absolute_errors else None,  # The size of χ² can be tested only with absolute errors.
            min_variance=1.0 if is_poisson else 0.0,  # The weighted residuals of a Poisson fit have the variance 1.
            data=weighted_data,
        )
        yield chunk_rows, checks


def _sort_along_input(
    block: DataBlock, rows: np.ndarray, residuals: np.ndarray, point_counts: np.ndarray
) -> ResidualSeries:
    """Sort the residuals of some rows of a block along their first input. Missing points go to the end."""
    length = block.y.shape[1]
    inputs = [x for x in jax.tree.leaves(block.x) if np.shape(x)[-1:] == (length,)] or [np.arange(length)]
    x = inputs[0][rows] if inputs[0].ndim == 2 else inputs[0]
    if block.weights is not None:
        x = np.where(np.broadcast_to(block.weights, block.y.shape)[rows], x, np.inf)

    order = order_along(x, is_only_input=len(inputs) == 1)
    values = np.take(residuals, order, axis=1) if x.ndim == 1 else np.take_along_axis(residuals, order, axis=1)
    return ResidualSeries(values, np.take_along_axis(x, order, axis=-1), point_counts)


def _compute_null_deviance(block: DataBlock, rows: np.ndarray, point_counts: np.ndarray) -> np.ndarray:
    """Compute the Poisson deviance of some rows of counts from their means."""
    y = block.y[rows]
    weights = 1.0 if block.weights is None else np.broadcast_to(block.weights, block.y.shape)[rows]
    means = np.sum(y * weights, axis=1, keepdims=True) / point_counts[:, None]
    return np.sum(weights * deviance_residuals(means, y, np) ** 2, axis=1)


def _make_block(data: DataSet, is_real_point: np.ndarray | None) -> tuple[DataBlock, np.ndarray]:
    """Turn data sets that are stored as rows into a `DataBlock` of finite floats, for a compiled batch of fits.

    Each row is one data set. `is_real_point` is True for data, and False for the padding of short rows. It is None if
    no row is padded.

    Return the block, and a flag for each row that says whether its data are valid. In the block, padding and missing
    points have the weight 0.
    """

    def to_floats(as_floats: np.ndarray) -> np.ndarray:
        """Convert an array to floats with NaN for its masked entries, without a needless copy."""
        return np.ma.filled(as_floats, np.nan) if as_floats.dtype.kind == "f" else fill_masked(as_floats)

    originals = (data.x, data.y, data.sigma)
    x, y, sigma = jax.tree.map(to_floats, originals)

    # The mask `is_point_used` stays None as long as all points are used.
    is_point_used = is_real_point
    is_valid_data_set = np.ones(len(y), bool)
    for as_floats, original in zip(jax.tree.leaves((x, y, sigma)), jax.tree.leaves(originals), strict=True):
        if np.isfinite(np.sum(as_floats)):  # A finite sum shows cheaply that all entries are finite.
            continue
        is_finite = np.broadcast_to(np.isfinite(as_floats), y.shape)
        is_point_used = is_finite if is_point_used is None else is_point_used & is_finite

        # A masked entry of a NumPy masked array is always allowed. Any other NaN makes its data set invalid, unless the
        # policy is "omit".
        if data.options["nan_policy"] != "omit":
            is_valid_data_set &= (is_finite | np.ma.getmaskarray(original)).all(axis=1)
    if is_point_used is not None:
        x, y, sigma = jax.tree.map(_fill_gaps_with_median, (x, y, sigma))

    if sigma is not None:
        is_valid_data_set &= np.all(np.broadcast_to(sigma > 0, y.shape), axis=1)
    if data.options["loss"] == "poisson":
        is_valid_data_set &= np.all(y >= 0, axis=1)
    return DataBlock(x, y, sigma, weights=is_point_used), is_valid_data_set


def _fill_gaps_with_median(array: np.ndarray) -> np.ndarray:
    """Replace the entries that are not finite by the median, a value at which the model should be defined."""
    if np.isfinite(np.sum(array)):
        return array
    return np.where(np.isfinite(array), array, np.nanmedian(array) or 1.0)


def _compute_model_squares(batch: BatchFitter, block: DataBlock, batch_results: BatchResults) -> np.ndarray:
    """Return each fit's sum of squares for R². That is χ², except for counts, whose χ² is a deviance."""
    if batch.problem.loss != "poisson":
        return batch_results.chi2
    least_squares = dataclasses.replace(batch, problem=batch.problem.replaced(loss="linear"))
    return (
        2
        * least_squares.normal_equations(
            block, np.arange(len(batch_results.parameters)), batch_results.parameters
        ).value
    )


def _compute_total_squares(block: DataBlock) -> np.ndarray:
    """Compute the weighted sum of squares of each data set about its mean."""
    if block.sigma is None and block.weights is None:
        return np.var(block.y, axis=1) * block.y.shape[1]
    mask = 1.0 if block.weights is None else block.weights
    variances = 1.0 if block.sigma is None else block.sigma**2
    weights = np.broadcast_to(mask / variances, block.y.shape)
    mean = np.sum(weights * block.y, axis=1, keepdims=True) / weights.sum(axis=1, keepdims=True)
    return np.sum(weights * (block.y - mean) ** 2, axis=1)
