"""A global fit: several data sets with some parameters in common, solved as one sparse problem."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Collection
from typing import Any

import numpy as np

from .._engine.loop import RunOptions
from .._engine.problem.functions import Stacked
from .._engine.problem.objectives import Squares
from .._engine.problem.problem import Constraints, HostProblem
from .._engine.solver import DefaultSolver
from ..core.errors import InputError
from ..core.objectives.residuals import Residuals
from ..core.results.status import Ending
from ..core.running._job import current_stop_reason
from ._data_set_groups import Grouped, Stack
from ._loss_scale import fit_with_estimated_scale, needs_loss_scale, with_loss_scale
from .many import evenly_spaced_indices
from .result import Curve, Fit
from .single import Task, hosted_fit, search_minima_in_groups, should_replace_fit

__all__ = ["fit_shared", "joined"]

_NUM_SAMPLED_SETS = 7  # data sets that are searched alone for the starts of the shared parameters
_MAX_SEARCHED_SETS = 50  # up to so many, each data set is searched for the starts of its own parameters
# searches in a row without a gain, after which the suspect data sets are put down to the model
_MAX_SEARCHES_WITHOUT_GAIN = 7
_MAX_IMPROVED_CHI2_RATIO = 0.99  # the sum of squares must fall below this fraction for a search to count as a gain
_MAX_SUSPECT_FRACTION = 0.05  # of the data sets, which chance may explain


def fit_shared(task: Task, data_sets: Grouped | Stack, shared_names: Collection[str], progress: bool | str) -> Fit:
    """Fit all data sets at once. The shared parameters keep their names, and the others get names like `a[label]`."""
    if not needs_loss_scale(data_sets.all_data):
        return _fit_at_fixed_scale(task, data_sets, shared_names, progress, previous=None)

    def fit_at(scale: float, previous: Fit | None) -> Fit:
        scaled = dataclasses.replace(data_sets, all_data=with_loss_scale(data_sets.all_data, scale))
        return _fit_at_fixed_scale(task, scaled, shared_names, progress, previous)

    return fit_with_estimated_scale(
        [_build_residuals(task, data_sets, index) for index in range(len(data_sets))], fit_at
    )


def _build_residuals(task: Task, data_sets: Grouped | Stack, index: int) -> Residuals:
    """Build the residuals of one data set as part of a global fit. An error in its data names its label."""
    try:
        return data_sets[index].build_residual_problem(task.model).replaced(is_part=True)
    except InputError as error:
        got = f"unusable data ({error})"
        raise InputError(f"data set {data_sets.labels[index]!r}", got, expected="data that can be fitted") from None


class _GlobalProblem:
    """All data sets with one vector of parameters, in which each that is not shared has a copy for each data set."""

    def __init__(self, task: Task, data_sets: Grouped | Stack, is_shared: np.ndarray, progress: bool | str):
        """Lay out the parameters of a global fit in one vector, and build a `Curve` for each data set.

        The vector follows the order of the model's parameters. One that `is_shared` appears once, and any other once
        for each data set, under a name such as `a[label]`.
        """
        self.task = task
        self.progress = progress
        self.copy_counts = np.where(is_shared, 1, len(data_sets))

        names = list[str]()
        for name, is_common in zip(task.model.names, is_shared, strict=True):
            names += [name] if is_common else [f"{name}[{label}]" for label in data_sets.labels]
        self.names = tuple(names)

        first_copies = np.cumsum(self.copy_counts) - self.copy_counts
        self.curves = list[Curve]()
        for index, label in enumerate(data_sets.labels):
            places = first_copies + np.where(is_shared, 0, index)
            self.curves.append(
                Curve(task.model, data_sets[index], _build_residuals(task, data_sets, index), places, label)
            )

    def fit_from(self, starts: np.ndarray) -> Fit:
        """Run the default solver on all data sets together, from a row of initial values for each data set."""
        task = self.task

        # The result keeps this builder, so that it can rebuild the problem after unpickling.
        build_problem = functools.partial(joined, task, self.curves, starts, self.copy_counts, self.names)
        problem = build_problem()
        initial_point = problem.template  # `joined` has stored the initial values of all data sets here.

        initial_residuals = problem.objective.function.values(initial_point)
        point_count = len(initial_residuals)
        free_count = np.count_nonzero(problem.lower < problem.upper)
        if point_count < free_count:
            expected = f"at least as many as all data sets have parameters, {free_count}"
            raise InputError("y", got=f"{point_count} numbers", expected=expected)

        solver = DefaultSolver(problem, task.steps, RunOptions(progress=self.progress))
        finished_run = solver.solve(initial_point)
        return Fit(solver, finished_run, curves=self.curves, reader=task.reader, build_problem=build_problem, task=task)

    def try_to_improve(self, fit: Fit, starts: np.ndarray) -> Fit:
        """Fit from other starts, and return the result if it is better than `fit`, or else `fit`."""
        alternative = self.fit_from(starts)
        return alternative if should_replace_fit(alternative, fit) else fit


def _fit_at_fixed_scale(
    task: Task, data_sets: Grouped | Stack, shared_names: Collection[str], progress: bool | str, previous: Fit | None
) -> Fit:
    """Fit all data sets together, with the parameters `shared_names` in common.

    A robust loss has a scale, the size of residual at which outliers begin. This function does not estimate that scale,
    but uses the one in the options of `data_sets`.

    A `previous` fit at another scale only needs to be continued. Otherwise missing initial values are searched for, and
    a poor fit is followed by further searches.
    """
    # A parameter with equal bounds has the same value in all data sets, so it counts as shared.
    has_equal_bounds = task.lower == task.upper
    is_shared = np.isin(task.model.names, list(shared_names)) | has_equal_bounds
    global_problem = _GlobalProblem(task, data_sets, is_shared, progress)
    if previous is not None:
        return global_problem.fit_from(_parameters_by_data_set(previous))

    data_set_problems = [curve.problem for curve in global_problem.curves]
    fit = global_problem.fit_from(_find_starts(task, data_set_problems, is_shared))

    wants_nearest_minimum = task.is_local
    if wants_nearest_minimum or current_stop_reason() or fit.status.ending is Ending.STEP_LIMIT:
        return fit

    # The user's initial values may have misled the fit. So the search is repeated without them.
    is_free = task.lower < task.upper
    has_initial_values = not np.isnan(task.start[..., is_free]).all()
    if has_initial_values and _is_fit_suspect(fit):
        unguided_task = dataclasses.replace(task, start=np.where(is_free, np.nan, task.lower))
        fit = global_problem.try_to_improve(fit, _find_starts(unguided_task, data_set_problems, is_shared))

    # Single data sets may still be at a poor minimum of their own parameters.
    better_starts = _search_suspect_sets(task, fit, is_shared)
    return fit if better_starts is None else global_problem.try_to_improve(fit, better_starts)


def _parameters_by_data_set(fit: Fit) -> np.ndarray:
    """Return a row of the fitted parameters for each data set."""
    return np.array([fit.values[curve.parameter_indices] for curve in fit.curves])


def _is_fit_suspect(fit: Fit) -> bool:
    """Return whether a global fit has failed or has warnings, or more of its data sets look poor than by chance."""
    suspect_count = sum(judgment.is_suspect for judgment in fit.judgments)
    return not fit.success or bool(fit.warnings) or suspect_count > _MAX_SUSPECT_FRACTION * len(fit.curves)


def _search_suspect_sets(task: Task, fit: Fit, is_shared: np.ndarray) -> np.ndarray | None:
    """Search anew for the unshared parameters of each data set whose residuals look poor in the global `fit`.

    The shared parameters are held at their fitted values. The search ends after several data sets in a row without a
    gain, since then the model is probably at fault.

    Return a row of initial values for each data set, or None if no search has brought a gain.
    """
    values_by_data_set = _parameters_by_data_set(fit)
    if is_shared.all() or not np.isfinite(values_by_data_set).all():
        return None

    # One task serves all data sets, since they have the same model, bounds and shared values. Only their initial values
    # differ, and the search does not use those.
    task_with_shared_fixed = task.for_data_set(0).with_fixed_parameters(is_shared, values_by_data_set[0])

    has_any_gain = False
    searches_without_gain = 0
    for index, (curve, judgment) in enumerate(zip(fit.curves, fit.judgments, strict=True)):
        if searches_without_gain == _MAX_SEARCHES_WITHOUT_GAIN:
            break
        if not judgment.is_suspect:
            continue

        # NaN asks for a search of each parameter, and the fitted values serve as a point to improve on.
        no_initial_values = np.full(len(is_shared), np.nan)
        best_point = _search_best_point(
            task_with_shared_fixed, curve.problem, no_initial_values, hint=values_by_data_set[index]
        )

        new_values = fit.values.copy()
        new_values[curve.parameter_indices] = values_by_data_set[index] if best_point is None else best_point
        if curve.sum_of_squares(new_values) < _MAX_IMPROVED_CHI2_RATIO * curve.sum_of_squares(fit.values):
            values_by_data_set[index] = new_values[curve.parameter_indices]
            has_any_gain = True
            searches_without_gain = 0
        else:
            searches_without_gain += 1
    return values_by_data_set if has_any_gain else None


def _search_best_point(
    task: Task, residuals: Residuals, initial_values: np.ndarray, hint: np.ndarray | None = None
) -> np.ndarray | None:
    """Search for the parameters that are NaN in `initial_values`. Return the best point, or None if none is finite."""
    groups = search_minima_in_groups(task, residuals, initial_values, hint=hint)
    if not groups:
        return None
    best_group = groups[0]
    return best_group[0]


def _find_starts(task: Task, problems: list[Residuals], is_shared: np.ndarray) -> np.ndarray:
    """Return a row of initial values for each data set, in which the shared parameters have equal values.

    `problems` has the least-squares problem of each data set. Values that the user has not given are searched for.
    """
    user_starts = np.array([task.for_data_set(index).start for index in range(len(problems))])
    user_starts[:, is_shared] = user_starts[0, is_shared]
    is_not_given = np.isnan(user_starts)
    if not is_not_given.any():
        return user_starts

    # Fit a few data sets separately, and take the median of each parameter over these fits. The medians fill in the
    # missing shared values. If there are too many data sets to search each, they fill in all missing values.
    median_parameters = _find_median_minimum(task, problems, user_starts)
    if len(problems) > _MAX_SEARCHED_SETS:
        starts = np.where(is_not_given, median_parameters, user_starts)
    else:
        starts = np.where(is_not_given & is_shared, median_parameters, user_starts)

    # Search each data set for the values that are still missing. The shared parameters, which are now equal in all
    # rows, are held fixed.
    row_with_shared_values = starts[0].copy()
    for index, problem in enumerate(problems):
        is_still_missing = np.isnan(starts[index])
        if not is_still_missing.any():
            continue
        task_with_shared_fixed = task.for_data_set(index).with_fixed_parameters(is_shared, row_with_shared_values)
        best_point = _search_best_point(task_with_shared_fixed, problem, starts[index])
        if best_point is None:  # The search has failed, so the median must do.
            starts[index] = np.where(is_still_missing, median_parameters, starts[index])
        else:
            starts[index] = best_point
    return starts


def _find_median_minimum(task: Task, problems: list[Residuals], starts: np.ndarray) -> np.ndarray:
    """Search a few evenly spaced data sets separately, and return the median of each parameter over their minima."""
    minima = []
    for index in evenly_spaced_indices(len(problems), _NUM_SAMPLED_SETS):
        best_point = _search_best_point(task.for_data_set(index), problems[index], starts[index])
        if best_point is not None:
            minima.append(best_point)
    if not minima:
        raise task.undefined_model_error()
    return np.quantile(minima, 0.5, axis=0, method="lower")


def joined(
    task: Task, curves: list[Curve], starts: np.ndarray, copy_counts: np.ndarray, names: tuple[str, ...]
) -> HostProblem:
    """Join the data sets of a global fit into one least-squares problem in all parameters, which have these `names`.

    A shared parameter occurs once in the joint vector, and any other parameter once for each data set. For a shared a
    and a separate b in two data sets, the vector is (a, b₁, b₂), and `copy_counts` is (1, 2).

    `curves` are the data sets with their models, and `starts` has the initial values of each data set.
    """
    subproblems = [hosted_fit(task, data_set.problem, start) for data_set, start in zip(curves, starts, strict=True)]

    joint_indices = [data_set.parameter_indices for data_set in curves]
    joint_start = np.empty(len(names))
    for indices, start in zip(joint_indices, starts, strict=True):
        joint_start[indices] = start

    objectives: list[Any] = [subproblem.objective for subproblem in subproblems]
    residual_functions = [objective.function for objective in objectives]
    residual_counts = [len(function.values(start)) for function, start in zip(residual_functions, starts, strict=True)]
    stacked_residuals = Stacked(residual_functions, residual_counts, joint_indices)

    data_norm = float(np.linalg.norm([objective.magnitude for objective in objectives]))
    return HostProblem(
        Squares(stacked_residuals, loss=objectives[0].loss, magnitude=data_norm),
        np.repeat(task.lower, copy_counts),
        np.repeat(task.upper, copy_counts),
        joint_start,
        _join_constraints(subproblems, joint_indices),
        lower_bound=0.0,  # This bounds the objective, a sum of squares, and not the parameters.
        statistics=subproblems[0].statistics,  # All data sets derive their standard errors in the same way.
        given_names=names,
    )


def _join_constraints(parts: list[HostProblem], indices: list[np.ndarray]) -> Constraints | None:
    """Stack the constraints of the data sets. `indices` locates each one's parameters among all."""
    constraints = [part.constraints for part in parts if part.constraints is not None]
    if not constraints:
        return None
    sizes = [len(constraint.lower_limits) for constraint in constraints]
    return Constraints(
        Stacked([constraint.function for constraint in constraints], sizes, indices),
        np.concatenate([constraint.lower_limits for constraint in constraints]),
        np.concatenate([constraint.upper_limits for constraint in constraints]),
        np.concatenate([constraint.keep_feasible for constraint in constraints]),
    )
