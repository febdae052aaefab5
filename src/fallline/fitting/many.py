"""Fit one model to many independent data sets, each with its own status, verdict and standard errors."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable
from typing import TYPE_CHECKING

import jax
import numpy as np

from ..core.errors import InputError
from ..core.objectives.trial_errors import evaluate_trial, tolerating_trial_errors
from ..core.results.status import Ending
from ..core.running._host_loop import HostLoop, ProgressView
from ._batch_fits import fit_in_batch, trace_batch
from ._data_set_groups import Grouped, Stack
from ._fits import Fits
from ._model_probe import probe_model
from .single import Task, fit_one, search_minima_in_groups

if TYPE_CHECKING:
    pass

__all__ = ["Fits", "Grouped", "Stack", "fit_many"]

_MIN_BATCH_SIZE = 50  # data sets from which compiling a batch pays; it takes the same steps
_MAX_POINTS_PER_BLOCK = 4_000_000  # of the data sets that are in memory as one block
_NUM_SEARCHED_SETS = 12  # data sets that are searched for the starts of all
# searches in a row without a gain, after which the suspect fits are put down to the model
_MAX_SEARCHES_WITHOUT_GAIN = 12
_MAX_IMPROVED_CHI2_RATIO = 0.999  # χ² must fall below this fraction for a search to count as a gain


def fit_many(task: Task, data_sets: Grouped | Stack, mesh: jax.sharding.Mesh | None, progress: bool | str) -> Fits:
    """Fit the task's model to each of many independent data sets, and return all results.

    If there are enough data sets and JAX can trace the model, a compiled fitter solves many at once, on the devices of
    `mesh` if it is given. The remaining data sets are fitted one by one. Last, fits with suspicious residuals get a
    search for a better minimum. After a time limit or Ctrl-C, the finished fits are kept.
    """
    fits = Fits(task, data_sets)
    is_compiling_worthwhile = len(data_sets) >= _MIN_BATCH_SIZE or mesh is not None
    candidate_starts = _find_candidate_starts(task, data_sets) if is_compiling_worthwhile else None
    compiled_fitter = None
    if candidate_starts is not None:
        example_start = candidate_starts[0]  # Tracing needs one vector of parameters.
        compiled_fitter = trace_batch(task, data_sets, example_start, mesh)

    is_suspect = np.zeros(len(data_sets), bool)
    finished_count = 0

    def get_progress() -> ProgressView:
        return ProgressView(finished_count)

    with HostLoop("fits", len(data_sets), get_progress, display_options={"progress": progress}) as loop:
        report_and_check_stop = loop.report_and_check_stop
        for block_indices in _split_into_blocks(data_sets):  # Each block of data sets fits in memory.
            unsolved_indices = block_indices
            if compiled_fitter is not None and candidate_starts is not None and not report_and_check_stop():
                # An error at one trial point ends a compiled batch, whose data sets are then fitted one by one.
                fit_block = functools.partial(
                    fit_in_batch, fits, compiled_fitter, data_sets, block_indices, candidate_starts
                )
                with np.errstate(all="ignore"):
                    outcome = evaluate_trial(fit_block, undefined=lambda: None, is_start=lambda: False)
                if outcome is not None:
                    unsolved_indices, is_suspect[block_indices] = outcome
                finished_count += len(block_indices) - len(unsolved_indices)

            # `_fit_one_data_set` records an error as a status.
            for index in unsolved_indices.tolist():
                if report_and_check_stop():
                    stop_reason = loop.stop_reason or Ending.INTERRUPTED
                    fits.status[index] = stop_reason.name.lower()
                else:
                    _fit_one_data_set(fits, task.for_data_set(index), data_sets, index)
                    finished_count += 1
        _search_suspects(fits, task, data_sets, np.flatnonzero(is_suspect), report_and_check_stop)

    # If every data set has failed, the call itself is wrong. Repeat the first fit with `fit_one`, which raises.
    if np.all(fits.status == "bad input"):
        fit_one(task.for_data_set(0), data_sets[0])
    best = int(np.argmax(np.nan_to_num(fits.r2, nan=-np.inf)))
    vars(fits)["_probe"] = probe_model(task.model, fits.values[best], data_sets[best])
    _reshape_results(fits, data_sets.shape)
    return fits


def _split_into_blocks(data_sets: Grouped | Stack) -> list[np.ndarray]:
    """Split the indices of the data sets into consecutive blocks, each of which needs only bounded memory."""
    count = len(data_sets)
    block_size = max(1, _MAX_POINTS_PER_BLOCK // int(data_sets.lengths.max()))
    return [np.arange(start, min(start + block_size, count)) for start in range(0, count, block_size)]


def _reshape_results(fits: Fits, shape: tuple[int, ...]) -> None:
    """Replace the first axis of each array of results by the axes that the data sets have."""
    for name in ("values", "covariance", "chi2", "r2", "points", "omitted", "status", "verdict"):
        array = getattr(fits, name)
        setattr(fits, name, array.reshape(*shape, *array.shape[1:]))


def _search_suspects(
    fits: Fits, task: Task, data_sets: Grouped | Stack, suspects: np.ndarray, must_stop: Callable[[], bool]
) -> None:
    """Search for a better minimum of each fit whose index is in `suspects`, and update `fits` in place.

    The fits with a warning form the first queue, and the other fits form the second. Each queue starts at the lowest
    R², and ends after several searches in a row without a gain. So data sets of mere noise in one queue cannot end the
    other queue.
    """
    worst_first = suspects[np.argsort(fits.r2[suspects], kind="stable")]
    has_warning = np.array([data_sets.labels[index] in fits.reasons for index in worst_first], bool)
    for queue in (worst_first[has_warning], worst_first[~has_warning]):
        searches_without_gain = 0
        for index in queue.tolist():
            if searches_without_gain == _MAX_SEARCHES_WITHOUT_GAIN or must_stop():
                break
            old_chi2 = fits.chi2[index]
            restarted_task = dataclasses.replace(task, start=fits.values[index].copy())
            _fit_one_data_set(fits, restarted_task, data_sets, index)
            has_gained = fits.chi2[index] < _MAX_IMPROVED_CHI2_RATIO * old_chi2
            searches_without_gain = 0 if has_gained else searches_without_gain + 1


def _fit_one_data_set(fits: Fits, task: Task, data_sets: Grouped | Stack, index: int) -> None:
    """Fit one data set with the default solver, and store its result, or its error, in `fits`."""
    label = data_sets.labels[index]
    try:
        with tolerating_trial_errors():  # so that its warnings name only its own errors
            fit = fit_one(task, data_sets[index])
    except Exception as error:  # whatever the model raises for one data set, the others go on
        fits.status[index] = "bad input"
        fits.reasons[label] = str(error)
        return

    fits.values[index] = fit.values
    fits.covariance[index] = fit.covariance
    fits.status[index] = fit.status.name
    fits.chi2[index] = fit.chi2
    fits.r2[index] = fit.r2
    fits.points[index] = fit.points
    fits.omitted[index] = fit.omitted
    fits.verdict[index] = fit.certificate and fit.certificate.verdict

    # Replace any reason from an earlier attempt. Warnings about the model itself are left out, since they are shown
    # once for all fits.
    fits.reasons.pop(label, None)
    warnings = [warning for warning in fit.warnings if warning not in task.model.warnings]
    if warnings:
        fits.reasons[label] = "; ".join(warnings)
    elif not fit.success:
        fits.reasons[label] = str(fit.status)


def evenly_spaced_indices(count: int, sample_size: int) -> list[int]:
    """Return up to `sample_size` evenly spread indices below `count`."""
    return np.unique(np.linspace(0, count - 1, sample_size).astype(int)).tolist()


def _find_candidate_starts(task: Task, data_sets: Grouped | Stack) -> np.ndarray | None:
    """Return rows of candidate initial values, which fill in the values that the user has not given (NaN).

    The rows are the best minima that a search finds for a few evenly spread data sets. Each data set of a batch later
    takes the row that suits it best. Return None if the search finds no minimum.
    """
    # If no value is missing, each data set keeps its own initial values. One row is still needed, to trace the model.
    if not np.isnan(task.start).any():
        return task.for_data_set(0).start[None]
    minima = []
    for index in evenly_spaced_indices(len(data_sets), _NUM_SEARCHED_SETS):
        single_set_task = task.for_data_set(index)
        try:
            points_by_minimum = search_minima_in_groups(
                single_set_task, data_sets[index].build_residual_problem(task.model), single_set_task.start
            )
        except InputError:  # this data set will report its error when it is fitted
            continue
        if points_by_minimum:
            # Each entry holds the parameter vectors that reach one minimum. The lowest minimum comes first, and its
            # simplest vector comes first.
            best_point = points_by_minimum[0][0]
            minima.append(best_point)
    return np.array(minima) if minima else None
