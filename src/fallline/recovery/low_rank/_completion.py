"""The default of `matrix_completion`: fit models on the host, and choose among them by held-out entries.

The factor model suits any matrix. A table with few columns is often predicted better from its full covariance; then the
answer is the matrix of the rank asked for that is nearest to those predictions. Sparse entries are first fitted
with diagonal covariances, which is far faster, and enough where the residuals are then noise.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Mapping
from typing import NamedTuple

import numpy as np
from jax.typing import DTypeLike
from jaxtyping import Float, PyTree

from ...core.errors import check_count
from ...core.results.status import Ending
from ...core.running._job import using_point_transform
from ...parts._paper import name_algorithm
from .._stored_start import StoredStart, factor_shapes, read_stored_start
from .._sweeps import Sweeps
from ..result import Recovered, make_recovered_result
from ..structures import Factors
from ..trivial import compare_with_data_mean
from ._exact_fit import try_exact_fit
from ._factor_model import FactorModel, fit_factors, grow_initial_model, make_model_at
from ._factorizations import balance_factors
from ._gap_patterns import draw_held_out_mask, has_patterned_gaps
from ._held_out import NO_BETTER_THAN_MEANS, HeldOut
from ._known_entries import KnownEntries, column_means, residual_structure_ratio
from ._mean_field import MeanFieldModel, fit_mean_field, leaves_only_noise
from ._normal_table import NormalModel, fill_conditional_means, fit_normal_model, is_em_affordable
from ._regressions import solve_weighted_rows

__all__ = ["choose_column_scales", "complete_matrix", "rms", "select_normal_model"]

_MIN_COLUMN_ENTRIES = 10  # entries, from which on the deviation of a column is known to about a quarter
_MAX_DEVIATION_RATIO = 3.0  # ratio of deviations that such sampling errors do not reach
_SHRINKAGES = (1.0, 1e-1, 1e-2, 1e-3, 1e-5)
_CLEAR_ERROR_RATIO = 0.95  # an error must fall to this fraction to outweigh the sampling error of the held-out entries
_MEAN_FIELD_SWEEPS = 60  # ratings settle in 10 to 20; beyond this many, full covariances are faster
_RANK_SLACK = 1.25  # a fit is poor if its error is more than this factor above what the data allow
_MAX_MISFIT_GROWTH = _RANK_SLACK  # the factor by which a refit may raise the misfit of the known entries


def rms(a: np.ndarray) -> float:
    """Return the root mean square of an array."""
    return float(np.sqrt(np.mean(a**2)))


def choose_column_scales(known: KnownEntries, standardize: bool | None) -> tuple[Float[np.ndarray, " n2"], bool]:
    """Return the number by which to divide each column, and whether the columns are standardized.

    `known` holds the rows, columns and values of the observed entries. With `standardize` True, each column is divided
    by its own standard deviation. With False, all are divided by the pooled deviation. None standardizes if the
    deviations differ by more than sampling errors explain.
    """
    largest_magnitude = np.max(np.abs(known.values)) or 1.0
    column_count = known.shape[1]

    # The means and the standard deviations are relative to the largest magnitude.
    counts, relative_means, relative_deviations, varies = _describe_columns(known, largest_magnitude)

    if standardize is None:
        standardize = _have_uneven_deviations(relative_deviations, counts, varies, row_count=known.shape[0])

    if not standardize:
        centered = known.values / largest_magnitude - relative_means[known.columns]
        return np.full(column_count, largest_magnitude * (rms(centered) or 1.0)), False

    # A constant column is divided by its magnitude, and one of zeros by the smallest scale, since the errors of
    # its predictions grow with its scale.
    scales = np.where(varies, relative_deviations, np.abs(relative_means))
    return largest_magnitude * np.where(scales > 0, scales, np.min(scales[scales > 0], initial=1.0)), True


def _have_uneven_deviations(deviations: np.ndarray, counts: np.ndarray, varies: np.ndarray, row_count: int) -> bool:
    """Return whether the columns' standard deviations differ by more than sampling errors explain.

    `counts` has the number of known entries in each column, and `varies` marks the columns that are not constant.
    """
    # Compare only columns with enough entries. The requirement is lowered so that half of the nonempty ones meet it.
    required_count = min(_MIN_COLUMN_ENTRIES, np.median(counts[counts > 0]))
    reliable_deviations = deviations[varies & (counts >= required_count)]
    if len(reliable_deviations) == 0:
        return False

    # If most columns have few entries, as in a table of ratings, some deviations are small by chance.
    are_most_columns_sparse = np.median(counts) < min(_MIN_COLUMN_ENTRIES, row_count / 2)
    if are_most_columns_sparse:
        return False
    return bool(reliable_deviations.max() > _MAX_DEVIATION_RATIO * reliable_deviations.min())


def _describe_columns(known: KnownEntries, unit: float) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Return each column's count of entries, their mean and deviation in the `unit`, and whether they vary."""
    values = known.values / unit  # so that squares do not overflow
    column_count = known.shape[1]
    counts = np.bincount(known.columns, minlength=column_count)
    means = np.bincount(known.columns, values, column_count) / np.maximum(counts, 1)
    centered = values - means[known.columns]
    standard_deviations = np.sqrt(np.bincount(known.columns, centered**2, column_count) / np.maximum(counts - 1, 1))
    varies = standard_deviations > 1e-12 * np.abs(means)  # by more than rounding errors
    return counts, means, standard_deviations, varies


def _has_one_unit(known: KnownEntries) -> bool:
    """Return whether no column's deviation is far from the median one.

    Among thousands of sparse columns, the largest and the smallest differ much by chance.
    """
    counts, _, deviations, varies = _describe_columns(known, np.max(np.abs(known.values)) or 1.0)
    reliable = deviations[varies & (counts >= _MIN_COLUMN_ENTRIES)]
    if not len(reliable):
        return False
    median = np.median(reliable)
    return bool(reliable.max() <= _MAX_DEVIATION_RATIO * median and median <= _MAX_DEVIATION_RATIO**2 * reliable.min())


class NormalTrial(NamedTuple):
    """A normal model of the rows, the shrinkage of its covariance, and its error on held-out entries."""

    model: NormalModel
    shrinkage: float
    error: float


def select_normal_model(training: KnownEntries, held_out: KnownEntries) -> NormalTrial | None:
    """Fit normal models with less and less shrinkage to `training`, and return the one that predicts `held_out` best.

    The result is None if the entries are too sparse to determine a covariance, or if the fits would take too long.
    """
    width = training.shape[1]
    row_counts, _ = training.count_entries()

    # A covariance needs as many rows as it has columns, and a row counts only for the pairs of its known entries.
    rows_per_pair = np.sum((row_counts / width) ** 2)
    is_too_sparse = not training.is_dense and rows_per_pair < width
    if is_too_sparse or not is_em_affordable(row_counts, width):
        return None
    table = training.to_dense_table()
    best = None
    for shrinkage in _SHRINKAGES:
        model = fit_normal_model(table, shrinkage, start=best.model if best else None)
        error = rms(fill_conditional_means(table, model)[held_out.rows, held_out.columns] - held_out.values)
        if best and error >= best.error:
            break
        best = NormalTrial(model, shrinkage, error)
    return best


def complete_matrix(
    observed_entries: KnownEntries,
    rank: int,
    *,
    noise: float | None,
    steps: int,
    standardize: bool | None,
    rng: np.random.Generator,
    dtype: DTypeLike,
    options: Mapping[str, object],
    stored_start: StoredStart | None = None,
) -> Recovered:
    """Complete a matrix from `observed_entries`, sorted by rows. The other arguments are as for `matrix_completion`.

    A factor model is fitted without some held-out entries, which measure its error, and then to all entries. An exact
    fit or the predictions of a normal model replace it where they are better.
    """
    tries_mean_field = not observed_entries.is_dense
    if tries_mean_field and standardize is None and _has_one_unit(observed_entries):
        standardize = False
    scales, is_scaled = choose_column_scales(observed_entries, standardize)
    known = observed_entries._replace(values=observed_entries.values / scales[observed_entries.columns])

    is_patterned = has_patterned_gaps(known)
    if is_patterned:
        shapes = factor_shapes(known.shape, rank)
        stored_start = stored_start or read_stored_start("completion of patterned gaps", options, shapes)
    held = draw_held_out_mask(known, rng, is_patterned=is_patterned)
    training = known.subset(~held)
    tested = known.subset(held)
    trial = None  # the predictions of the held-out entries
    held_out_error = None
    baseline = None  # the held-out error of the columns' means
    algorithm_ids = ["variational-completion"]
    error_over_normal = None  # the held-out error divided by that of a better normal model

    check_count("steps", steps, 0)
    run = Sweeps("matrix_completion", options)
    measure = _FitMetrics(known)
    fit = functools.partial(
        fit_factors, rng=rng, noise_by_column=is_scaled, is_grown=is_patterned, sweeps=run, measure=measure
    )
    unit = np.sqrt(np.exp(np.mean(np.log(scales))))  # shared between the factors, so that neither overflows

    def restore_units(x: PyTree) -> Factors:
        return Factors(x[0] * unit, x[1] * (scales / unit)[:, None])

    with using_point_transform(restore_units):
        # Spend half of the steps on the training entries, and test the model.
        model = None
        if stored_start is not None:
            start = make_model_at(training, *stored_start.divide_by_scales())
        else:
            if tries_mean_field and not is_scaled:
                model = _try_mean_field(training, rank, (int(steps) + 1) // 2, rng, run)
            start = grow_initial_model(training, rank, rng, noise_by_column=is_scaled) if is_patterned else rank
        model = model or fit(training, start, (int(steps) - run.steps + 1) // 2)
        normal = None
        if held.any():
            predictions = tested.product_at_entries(model.left.means, model.right.means)
            trial = HeldOut(tested.values, predictions, column_means(training)[tested.columns])
            held_out_error = rms(trial.predictions - trial.values)
            baseline = rms(trial.means - trial.values)
            # Below a hundredth of the baseline the matrix has this rank, and no other model is worth its time.
            if model.has_settled and held_out_error > 0.01 * baseline and known.shape[0] >= known.shape[1]:
                normal = select_normal_model(training, tested)

        # Continue with all entries.
        if not run.is_cut_short:
            if isinstance(model, MeanFieldModel):
                model = fit_mean_field(known, model, int(steps) - run.steps, rng, run)
            else:
                model = fit(known, model, int(steps) - run.steps)
        left = model.left.means
        right = model.right.means

        may_refine = run.steps < steps and not run.is_cut_short
        exact = None
        if isinstance(model, FactorModel) and model.has_settled and may_refine:
            exact = try_exact_fit(known, model, steps, rng)
        if exact:
            left, right = exact
            held_out_error = None  # it was that of another model
            run.records.append(measure(left, right))
        if normal and held_out_error and normal.error < _CLEAR_ERROR_RATIO * held_out_error and may_refine:
            table = known.to_dense_table()
            filled = fill_conditional_means(table, fit_normal_model(table, normal.shrinkage, normal.model))
            nearest_factors, distance = _fit_factors_to_filled_table(filled, np.isnan(table), left, right, normal.error)
            # The distance from a conditional mean is uncorrelated with the error of that mean.
            nearest_error = float(np.hypot(normal.error, distance))
            if nearest_error < held_out_error:
                left, right = nearest_factors
                algorithm_ids.append("normal-imputation")
                held_out_error = nearest_error
                predictions = fill_conditional_means(training.to_dense_table(), normal.model)[
                    tested.rows, tested.columns
                ]
                trial = trial and trial._replace(predictions=predictions)
                run.records.append(measure(left, right))
            error_over_normal = held_out_error / max(normal.error, 1e-300)

    is_no_better = bool(trial and held_out_error and baseline and not trial.beats_means)
    if trial and is_no_better and may_refine:
        left, right = _shrink_toward_means(known, left, right, trial.shrinkage_factor)
        run.records.append(measure(left, right))
    left, right = balance_factors(left, right)
    solution = run.solution(restore_units((left, right)), model.has_settled, dtype)
    solution = name_algorithm(solution, *algorithm_ids)

    residuals = known.product_at_entries(left, right) - known.values
    beside = compare_with_data_mean(residuals, known.values, True, known.columns, known.shape[1])
    misfit = rms(residuals) / rms(known.values)
    result = make_recovered_result(solution, misfit, beside, 0.1 if noise is None else noise)
    if held_out_error is None or not baseline:
        return result
    result = dataclasses.replace(result, held_out_error=held_out_error / baseline)
    if is_no_better:
        return _as_poor_fit(result, NO_BETTER_THAN_MEANS)
    if noise is not None or result.status.ending is not Ending.POOR_FIT:
        return result
    is_known_noise = isinstance(model, MeanFieldModel) and not error_over_normal  # `_try_mean_field` has tested it
    if not is_known_noise and (error_over_normal or residual_structure_ratio(known, residuals, rng)) > _RANK_SLACK:
        return _as_poor_fit(result, "the residuals are not noise: raise `rank`")
    # The misfit is noise that no matrix of low rank explains.
    return dataclasses.replace(result, status=solution.status, is_final=True)


def _try_mean_field(
    training: KnownEntries, rank: int, steps: int, rng: np.random.Generator, run: Sweeps
) -> MeanFieldModel | None:
    """Fit sparse entries with diagonal covariances. Return None where full covariances are needed."""
    model = fit_mean_field(training, rank, min(steps, _MEAN_FIELD_SWEEPS), rng, run)
    return model if run.is_cut_short or leaves_only_noise(training, model, rng) else None


def _as_poor_fit(result: Recovered, reason: str) -> Recovered:
    """Mark a result as no success, and add the reason to its cause. A run that ended early keeps its ending."""
    status = result.status
    code = np.int32(Ending.POOR_FIT) if status.converged else status.code
    cause = f"{status.cause}; {reason}" if status.cause else reason
    return dataclasses.replace(result, status=dataclasses.replace(status, code=code, cause=cause), is_final=False)


def _shrink_toward_means(
    known: KnownEntries, left: np.ndarray, right: np.ndarray, shrinkage_factor: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return factors of the same rank for the columns' means plus `shrinkage_factor` times the centered fit.

    The means take the place of the fit's weakest component.
    """
    kept = left.shape[1] - 1
    left, right = balance_factors(left - left.mean(axis=0), right)
    ones = np.ones((len(left), 1))
    return np.hstack([ones, shrinkage_factor * left[:, :kept]]), np.column_stack([column_means(known), right[:, :kept]])


class _FitMetrics:
    """Computes the loss ‖residual‖² / 2p and its gradient's norm for two factors.

    p is the fraction of known entries.
    """

    def __init__(self, known: KnownEntries):
        self._known = known
        self._residuals = known.to_sparse_matrix(
            known.values.copy()
        )  # sorted by rows, so its data are in the same order
        self._fraction = len(known.values) / known.shape[0] / known.shape[1]

    def __call__(self, left: np.ndarray, right: np.ndarray) -> dict[str, float]:
        residuals = self._residuals
        residuals.data = self._known.product_at_entries(left, right) - self._known.values
        gradient_norm = np.hypot(np.linalg.norm(residuals @ right), np.linalg.norm(residuals.T @ left))
        value = float(np.sum(residuals.data**2)) / 2
        return {"value": value / self._fraction, "gradient_norm": float(gradient_norm) / self._fraction}


def _fit_factors_to_filled_table(
    filled: np.ndarray, missing: np.ndarray, left: np.ndarray, right: np.ndarray, prediction_error: float
) -> tuple[tuple[np.ndarray, np.ndarray], float]:
    """Refit the factors to a table whose `missing` entries have been filled with predictions.

    A low rank cannot fit all entries, and the missing ones matter most. So the weight of the known entries is lowered
    step by step, until the factors nearly match the predictions or the misfit of the known entries has clearly risen.
    `prediction_error` is the root mean square error of the predictions against the truth.

    **Returns:** the pair of factors, and their root mean square distance from the predictions.
    """
    best_factors_and_distance = None
    least_known_misfit = np.inf

    # The weight falls from 1 to about 0.06.
    for known_weight in 0.7 ** np.arange(9):
        weights = np.where(missing, 1.0, known_weight)
        for _ in range(4):  # sweeps of alternating least squares; few suffice from the previous factors
            left = solve_weighted_rows(weights, weights * filled, right)
            right = solve_weighted_rows(weights.T, (weights * filled).T, left)

        residuals = left @ right.T - filled
        known_misfit = rms(residuals[~missing])
        least_known_misfit = min(least_known_misfit, known_misfit)
        if best_factors_and_distance and known_misfit > _MAX_MISFIT_GROWTH * least_known_misfit:
            break
        distance_to_predictions = rms(residuals[missing] if missing.any() else residuals)
        best_factors_and_distance = (left, right), distance_to_predictions

        # Estimate the factors' error against the truth as √(prediction_error² + distance²). Stop once the predictions
        # are at most a few percent better than the factors.
        factor_error = np.hypot(prediction_error, distance_to_predictions)
        error_threshold = _CLEAR_ERROR_RATIO * factor_error
        if prediction_error >= error_threshold:
            break
    assert best_factors_and_distance is not None
    return best_factors_and_distance
