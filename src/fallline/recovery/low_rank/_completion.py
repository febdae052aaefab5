"""The default of `matrix_completion`: fit models on the host, and choose among them by held-out entries.

The factor model suits any matrix. A table with few columns is often predicted better from its full covariance; then the
answer is the matrix of the rank asked for that is nearest to those predictions. Many sparse entries are first fitted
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
from ...core.running._job import map_points
from .._sweeps import Sweeps, resumes_state_without
from ..result import Recovered, with_verdict
from ..structures import Factors
from ..trivial import beside_mean
from ._factor_model import (
    FactorModel,
    Known,
    balanced,
    column_means,
    exact_factors,
    fit_factors,
    structure_left,
)
from ._held_out import NO_BETTER, HeldOut
from ._mean_field import MeanFieldModel, fit_mean_field, leaves_only_noise, suits_mean_field
from ._normal_table import NormalModel, conditional_means, fit_normal, is_affordable
from ._regressions import weighted_rows

__all__ = ["best_normal_model", "column_scales", "complete", "held_out_mask", "rms"]

_MIN_ENTRIES = 200  # entries; a tenth of fewer says too little about a model
_MAX_HELD_OUT = 5000  # entries, which measure an error to about 1%
_MIN_COLUMN_ENTRIES = 10  # entries, from which on the deviation of a column is known to about a quarter
_MAX_DEVIATION_RATIO = 3.0  # ratio of deviations that such sampling errors do not reach
_SHRINKAGES = (1.0, 1e-1, 1e-2, 1e-3, 1e-5)
_CLEAR_GAIN = 0.95  # an error must fall to this fraction to outweigh the sampling error of the held-out entries
_MEAN_FIELD_SWEEPS = 60  # ratings settle in 10 to 20; beyond this many, full covariances are faster
_RANK_SLACK = 1.25  # a fit is poor if its error is more than this factor above what the data allow


def rms(a: np.ndarray) -> float:
    """Return the root mean square of an array."""
    return float(np.sqrt(np.mean(a**2)))


def held_out_mask(known: Known, random: np.random.Generator) -> np.ndarray:
    """Choose a random tenth of the entries for testing, but none of a small matrix, and never a whole row or column."""
    count = len(known.values)
    is_held = np.zeros(count, bool)
    if count >= _MIN_ENTRIES:
        is_held[random.choice(count, min(count // 10, _MAX_HELD_OUT), replace=False)] = True
    for indices, size in zip((known.rows, known.columns), known.shape, strict=True):
        remaining_counts = np.bincount(indices[~is_held], minlength=size)
        is_held &= remaining_counts[indices] > 0
    return is_held


def column_scales(known: Known, standardize: bool | None) -> tuple[Float[np.ndarray, " n2"], bool]:
    """Return the number by which to divide each column, and whether the columns are standardized.

    `known` holds the rows, columns and values of the observed entries. With `standardize` True, each column is divided
    by its own standard deviation. With False, all are divided by the pooled deviation. None standardizes if the
    deviations differ by more than sampling errors explain.
    """
    largest_magnitude = np.max(np.abs(known.values)) or 1.0
    column_count = known.shape[1]
    counts, means, standard_deviations, varies = _describe_columns(known, largest_magnitude)

    if standardize is None:
        has_enough_entries = counts >= min(_MIN_COLUMN_ENTRIES, np.median(counts[counts > 0]))
        reliable_deviations = standard_deviations[varies & has_enough_entries]
        # Among thousands of short columns, as of ratings, some have a small deviation by chance.
        has_long_columns = np.median(counts) >= min(_MIN_COLUMN_ENTRIES, known.shape[0] / 2)
        is_uneven = (
            len(reliable_deviations) and reliable_deviations.max() > _MAX_DEVIATION_RATIO * reliable_deviations.min()
        )
        standardize = bool(has_long_columns and is_uneven)

    if not standardize:
        centered = known.values / largest_magnitude - means[known.columns]
        return np.full(column_count, largest_magnitude * (rms(centered) or 1.0)), False

    # A constant column is divided by its magnitude instead, or by 1 if it is 0.
    scales_of_constants = np.where(means != 0, np.abs(means), 1.0)
    return largest_magnitude * np.where(varies, standard_deviations, scales_of_constants), True


def _describe_columns(known: Known, unit: float) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
    """Return each column's count of entries, their mean and deviation in the `unit`, and whether they vary."""
    values = known.values / unit  # so that squares do not overflow
    column_count = known.shape[1]
    counts = np.bincount(known.columns, minlength=column_count)
    means = np.bincount(known.columns, values, column_count) / np.maximum(counts, 1)
    centered = values - means[known.columns]
    standard_deviations = np.sqrt(np.bincount(known.columns, centered**2, column_count) / np.maximum(counts - 1, 1))
    varies = standard_deviations > 1e-12 * np.abs(means)  # by more than rounding errors
    return counts, means, standard_deviations, varies


def _has_one_unit(known: Known) -> bool:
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


def best_normal_model(training: Known, held: Known) -> NormalTrial | None:
    """Fit normal models with less and less shrinkage to `training`, and return the one that predicts `held` best.

    The result is None if the fits would take too long.
    """
    if not is_affordable(np.bincount(training.rows, minlength=training.shape[0]), training.shape[1]):
        return None
    table = training.table()
    best = None
    for shrinkage in _SHRINKAGES:
        model = fit_normal(table, shrinkage, start=best.model if best else None)
        error = rms(conditional_means(table, model)[held.rows, held.columns] - held.values)
        if best and error >= best.error:
            break
        best = NormalTrial(model, shrinkage, error)
    return best


def complete(
    given: Known,
    rank: int,
    *,
    noise: float | None,
    steps: int,
    standardize: bool | None,
    random: np.random.Generator,
    dtype: DTypeLike,
    options: Mapping[str, object],
) -> Recovered:
    """Complete a matrix from the entries `given`, sorted by rows. The other arguments are those of `matrix_completion`.

    A factor model is fitted without some held-out entries, which measure its error, and then to all entries. An exact
    fit or the predictions of a normal model replace it where they are better.
    """
    # Releases up to 0.5.0 began with full covariances at every size, and their checkpoints go on with these.
    tries_mean_field = suits_mean_field(given) and not resumes_state_without("prior_variance")
    if tries_mean_field and standardize is None and _has_one_unit(given):
        standardize = False
    scales, is_scaled = column_scales(given, standardize)
    known = given._replace(values=given.values / scales[given.columns])
    held = held_out_mask(known, random)
    training = known.subset(~held)
    tested = known.subset(held)
    trial = None  # the predictions of the held-out entries
    held_out_error = None
    baseline = None  # the held-out error of the columns' means
    error_over_normal = None  # the held-out error divided by that of a better normal model

    check_count("steps", steps, 0)
    run = Sweeps("matrix_completion", options)
    measure = _Measures(known)
    fit = functools.partial(fit_factors, random=random, noise_by_column=is_scaled, sweeps=run, measure=measure)
    unit = np.sqrt(np.exp(np.mean(np.log(scales))))  # shared between the factors, so that neither overflows

    def restore_units(x: PyTree) -> Factors:
        return Factors(x[0] * unit, x[1] * (scales / unit)[:, None])

    with map_points(restore_units):
        # Spend half of the steps on the training entries, and test the model.
        model = None
        if tries_mean_field and not is_scaled:
            model = _try_mean_field(training, rank, (int(steps) + 1) // 2, random, run)
        model = model or fit(training, rank, (int(steps) - run.steps + 1) // 2)
        normal = None
        if held.any():
            predictions = tested.product(model.left.means, model.right.means)
            trial = HeldOut(tested.values, predictions, column_means(training)[tested.columns])
            held_out_error = rms(trial.predictions - trial.values)
            baseline = rms(trial.means - trial.values)
            # Below a hundredth of the baseline the matrix has this rank, and no other model is worth its time.
            if model.has_settled and held_out_error > 0.01 * baseline and known.shape[0] >= known.shape[1]:
                normal = best_normal_model(training, tested)

        # Continue with all entries.
        if not run.is_cut_short:
            if isinstance(model, MeanFieldModel):
                model = fit_mean_field(known, model, int(steps) - run.steps, random, run)
            else:
                model = fit(known, model, int(steps) - run.steps)
        left = model.left.means
        right = model.right.means

        may_refine = run.steps < steps and not run.is_cut_short
        exact = None
        if isinstance(model, FactorModel) and model.has_settled and may_refine:
            exact = exact_factors(known, model, steps, random)
        if exact:
            left, right = exact
            held_out_error = None  # it was that of another model
            run.records.append(measure(left, right))
        if normal and held_out_error and normal.error < _CLEAR_GAIN * held_out_error and may_refine:
            table = known.table()
            filled = conditional_means(table, fit_normal(table, normal.shrinkage, normal.model))
            nearest_factors, distance = _nearest_of_rank(filled, np.isnan(table), left, right, normal.error)
            # The distance from a conditional mean is uncorrelated with the error of that mean.
            nearest_error = float(np.hypot(normal.error, distance))
            if nearest_error < held_out_error:
                left, right = nearest_factors
                held_out_error = nearest_error
                predictions = conditional_means(training.table(), normal.model)[tested.rows, tested.columns]
                trial = trial and trial._replace(predictions=predictions)
                run.records.append(measure(left, right))
            error_over_normal = held_out_error / max(normal.error, 1e-300)

    is_no_better = bool(trial and held_out_error and baseline and not trial.beats_means)
    if trial and is_no_better and may_refine:
        left, right = _shrink_toward_means(known, left, right, trial.trust)
        run.records.append(measure(left, right))
    left, right = balanced(left, right)
    solution = run.solution(restore_units((left, right)), model.has_settled, dtype)

    residuals = known.product(left, right) - known.values
    beside = beside_mean(residuals, known.values, True, known.columns, known.shape[1])
    misfit = rms(residuals) / rms(known.values)
    result = with_verdict(solution, misfit, beside, 0.1 if noise is None else noise)
    if held_out_error is None or not baseline:
        return result
    result = dataclasses.replace(result, held_out_error=held_out_error / baseline)
    if is_no_better:
        return _as_poor_fit(result, NO_BETTER)
    if noise is not None or result.status.ending is not Ending.POOR_FIT:
        return result
    is_known_noise = isinstance(model, MeanFieldModel) and not error_over_normal  # `_try_mean_field` has tested it
    if not is_known_noise and (error_over_normal or structure_left(known, residuals, random)) > _RANK_SLACK:
        return _as_poor_fit(result, "the residuals are not noise: raise `rank`")
    # The misfit is noise that no matrix of low rank explains.
    return dataclasses.replace(result, status=solution.status, is_final=True)


def _try_mean_field(
    training: Known, rank: int, steps: int, random: np.random.Generator, run: Sweeps
) -> MeanFieldModel | None:
    """Fit many sparse entries with diagonal covariances. Return None where full covariances are needed."""
    model = fit_mean_field(training, rank, min(steps, _MEAN_FIELD_SWEEPS), random, run)
    return model if run.is_cut_short or leaves_only_noise(training, model, random) else None


def _as_poor_fit(result: Recovered, reason: str) -> Recovered:
    """Mark a result as no success, and add the reason to its cause. A run that ended early keeps its ending."""
    status = result.status
    code = np.int32(Ending.POOR_FIT) if status.converged else status.code
    cause = f"{status.cause}; {reason}" if status.cause else reason
    return dataclasses.replace(result, status=dataclasses.replace(status, code=code, cause=cause), is_final=False)


def _shrink_toward_means(
    known: Known, left: np.ndarray, right: np.ndarray, trust: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return factors of the same rank for the columns' means plus `trust` times the centered fit.

    The means take the place of the fit's weakest component.
    """
    kept = left.shape[1] - 1
    left, right = balanced(left - left.mean(axis=0), right)
    ones = np.ones((len(left), 1))
    return np.hstack([ones, trust * left[:, :kept]]), np.column_stack([column_means(known), right[:, :kept]])


class _Measures:
    """Computes the loss ‖residual‖² / 2p and its gradient's norm for two factors.

    p is the fraction of known entries.
    """

    def __init__(self, known: Known):
        self._known = known
        self._residuals = known.matrix(known.values.copy())  # sorted by rows, so its data are in the same order
        self._fraction = len(known.values) / known.shape[0] / known.shape[1]

    def __call__(self, left: np.ndarray, right: np.ndarray) -> dict[str, float]:
        residuals = self._residuals
        residuals.data = self._known.product(left, right) - self._known.values
        gradient_norm = np.hypot(np.linalg.norm(residuals @ right), np.linalg.norm(residuals.T @ left))
        value = float(np.sum(residuals.data**2)) / 2
        return {"value": value / self._fraction, "gradient_norm": float(gradient_norm) / self._fraction}


def _nearest_of_rank(
    filled: np.ndarray, missing: np.ndarray, left: np.ndarray, right: np.ndarray, error: float
) -> tuple[tuple[np.ndarray, np.ndarray], float]:
    """Refit the factors to a table whose `missing` entries have been filled with predictions.

    `error` is the root mean square error of these predictions. A low rank cannot fit all entries, and the missing ones
    matter most. So the weight of the known entries is lowered step by step, until the factors nearly match the
    predictions or the misfit of the known entries has clearly risen.

    **Returns:** the pair of factors, and their root mean square distance from the predictions.
    """
    best = None
    least_known_misfit = np.inf

    # The weight falls from 1 to about 0.06.
    for known_weight in 0.7 ** np.arange(9):
        weights = np.where(missing, 1.0, known_weight)
        for _ in range(4):  # sweeps of alternating least squares; few suffice from the previous factors
            left = weighted_rows(weights, weights * filled, right)
            right = weighted_rows(weights.T, (weights * filled).T, left)

        residuals = left @ right.T - filled
        known_misfit = rms(residuals[~missing])
        least_known_misfit = min(least_known_misfit, known_misfit)
        if best and known_misfit > _RANK_SLACK * least_known_misfit:
            break
        distance = rms(residuals[missing] if missing.any() else residuals)
        best = (left, right), distance

        # The factors' error is hypot(error, distance). Stop once that is not clearly above the predictions' own error.
        if _CLEAR_GAIN * np.hypot(error, distance) <= error:
            break
    assert best is not None
    return best
