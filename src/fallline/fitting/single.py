"""Fit one data set. Where the fit from the initial values looks poor ("suspect"), search for a better minimum."""

from __future__ import annotations

import dataclasses
import functools

import numpy as np

from .._engine.certificate.examine import is_factorized_minimum
from .._engine.loop import Run, RunOptions
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import ProblemSpec
from .._engine.solved import Solved
from .._engine.solver import DEFAULT_STEPS, MIN_RELATIVE_DECREASE, DefaultSolver
from ..core.errors import InputError
from ..core.objectives.residuals import Residuals
from ..core.results.status import Ending
from ..core.running._job import current_stop_reason
from ._loss_scale import fit_with_estimated_scale, needs_loss_scale, with_loss_scale
from ._search.symmetry import normalize_signs
from ._symbolic import calls_numpy
from ._task import Task
from .data_sets import DataSet
from .formula_functions import operators_in
from .model import Model, convert_constraints
from .result import Curve, Fit, Search
from .starts import search_initial_values

__all__ = ["Task", "fit_one", "hosted_fit", "problem_in_units", "search_minima_in_groups", "should_replace_fit"]

_MAX_CANDIDATES = 4  # distinct minima of the search from which the default solver is run
_SAME_CURVE_TOLERANCE = 1e-4  # the search's objective values for one curve differ by less than this fraction
_EXACT_FIT_FRACTION = 1e-20  # a fraction of the data's sum of squares, below which objective values are rounding errors
_MAX_COMPILED_PARAMETERS = 7  # of a formula; the Hessian of six peaks takes five seconds to compile
_MAX_DIFFERENCED_POINTS = 20_000  # up to which finite differences of a larger formula take less time than that
_NONSMOOTH_FUNCTIONS = {"abs", "maximum", "minimum"}  # which the default solver relaxes if it can trace them
_SIMILAR_SCALE_RATIO = 3  # two scales of a robust loss within this ratio give the same local minima
_SAME_LOG_MAGNITUDE = 0.1  # in the sum of the parameters' logarithmic sizes; points at one minimum differ by less
_SIMPLEST_MAGNITUDE = 1e-15  # It is below any frequency. A smaller factor makes up for a huge exponential.
_MIN_BINARY_EXPONENT = -40  # Below it, even the shortest finite difference may change a parameter's sign.
_MAX_BINARY_EXPONENT = 200  # beyond it, products of a few such parameters leave the range of float64
_ROUGH_RUN_STEPS = 100  # after which a run goes on only if it is the best
_MAX_INFEASIBILITY = 1e-6  # a rough run that violates the constraints by more is ranked last
_LARGE_FIT_STEPS = 2 * _ROUGH_RUN_STEPS  # the default step limit after a search, for a fit of many parameters


def hosted_fit(task: Task, residuals: Residuals, start: np.ndarray) -> HostProblem:
    """Build the least-squares problem for the default solver, with finite differences where tracing would not pay."""
    model = residuals.model
    if isinstance(model, Model) and not _is_worth_tracing(model, residuals):
        residuals = residuals.replaced(model=dataclasses.replace(model, is_traced=False))
    return build_host_problem(task, residuals, start)


def build_host_problem(task: Task, residuals: Residuals, start: np.ndarray) -> HostProblem:
    """Build the problem for the default solver, with the bounds, constraints and parameter names of the task."""
    constraints = convert_constraints(task.constraints, task.model.names)
    problem = ProblemSpec(
        residuals,
        start,
        constraints=constraints,
        lower=task.lower,
        upper=task.upper,
        descends_first=False,
    ).to_host_problem()
    return dataclasses.replace(problem, given_names=task.model.names)


def _is_worth_tracing(model: Model, residuals: Residuals) -> bool:
    """Return whether JAX may be able to trace the model, and compiling it may take less time than its differences."""
    if model.formula is None:
        return not calls_numpy(model.function, model.names, residuals.inputs)
    operators = operators_in(model.formula.tree)
    is_slow_to_compile = len(model.names) > _MAX_COMPILED_PARAMETERS or "voigt" in operators
    has_many_points = np.size(residuals.targets) > _MAX_DIFFERENCED_POINTS
    return not is_slow_to_compile or has_many_points or bool(operators & _NONSMOOTH_FUNCTIONS)


def _choose_units(task: Task, start: np.ndarray) -> np.ndarray:
    """Choose the unit in which the solver measures each parameter.

    It is 1, except for a parameter of extreme magnitude, such as the factor in a·exp(k·year), which gets a power of 2.
    Constraints speak of the parameters themselves, so with them all units are 1.
    """
    if task.constraints:
        return np.ones(len(start))
    _, exponents = np.frexp(start)
    is_extreme = (exponents < _MIN_BINARY_EXPONENT) | (exponents > _MAX_BINARY_EXPONENT)
    return 2.0 ** np.where(is_extreme, exponents, 0)


def problem_in_units(task: Task, residuals: Residuals, start: np.ndarray, units: np.ndarray) -> HostProblem:
    """Build the problem for the default solver, whose variables are the parameters divided by `units`."""
    if np.any(units != 1):
        model = residuals.model
        task = dataclasses.replace(task, lower=task.lower / units, upper=task.upper / units)
        residuals = residuals.replaced(model=lambda p, x: model(p * units, x))
    return hosted_fit(task, residuals, start / units)


class _LocalFit:
    """The default solver for one data set. Its variables are the parameters divided by `units`."""

    def __init__(self, task: Task, curve: Curve, start: np.ndarray, options: RunOptions):
        self.task = task
        self.curve = curve
        self.start = start
        self.units = _choose_units(task, start)
        self.build_problem = functools.partial(problem_in_units, task, curve.problem, start, self.units)
        self.solver = DefaultSolver(self.build_problem(), task.steps, options)

    def make_result(self, solved: Solved, search: Search) -> Fit:
        return Fit(
            self.solver,
            solved,
            search,
            curves=[self.curve],
            reader=self.task.reader,
            units=self.units,
            build_problem=self.build_problem,
            task=self.task,
        )

    def restore_signs(self, run: Run) -> Run:
        """Move a converged run to the equivalent point with the signs of the start: a width may have crossed 0."""
        if run.status.ending is not Ending.CONVERGED or self.task.constraints:
            return run
        problem = self.solver.problem
        mirrored = normalize_signs(problem.objective.function.probe, run.x, self.start, problem.lower, problem.upper)
        if mirrored is run.x:
            return run
        return self.solver.run_algorithm(mirrored, self.task.steps - run.steps, run)

    def finish_and_certify(self, run: Run) -> Fit:
        """Continue a run to its end and certify it. If it has moved on, its signs are restored again."""
        solved = self.solver.finish_and_certify(run)
        if solved.run is not run:
            mirrored_run = self.restore_signs(solved.run)
            if mirrored_run is not solved.run:
                solved = self.solver.finish_and_certify(mirrored_run)
        return self.make_result(solved, Search())

    def has_suspect_residuals(self, run: Run) -> bool:
        """Return whether the residuals at the end of a run suggest that a better minimum exists."""
        free_count = int(np.count_nonzero(self.task.lower < self.task.upper))
        residuals = self.solver.problem.objective.function.values(run.x)
        return self.curve.judge_residuals(run.x * self.units, free_count, residuals).is_suspect


def search_minima_in_groups(
    task: Task, residuals: Residuals, initial_values: np.ndarray, hint: np.ndarray | None = None
) -> list[np.ndarray]:
    """Search for minima of a fit, and return the points that were reached in groups of equal value, the best first.

    **Arguments:**
    - `task`, `residuals`: the model with its bounds, and the least-squares problem of the data set.
    - `initial_values`: NaN for the parameters that are to be searched for.
    - `hint`: a point to improve on.

    Each group is an array whose rows are parameter vectors that fit equally well. The first few groups are sorted so
    that the vector with the smallest magnitudes comes first. That vector also gets the signs of the user's initial
    values, where this leaves the curve unchanged. The list is empty if the model was never finite.
    """
    try:
        minima = search_initial_values(task.model, residuals, initial_values, task.lower, task.upper, hint)
    except TimeoutError as timeout:  # Every trial call of the model has taken too long.
        got = f"{task.model.text!r}, which gives {timeout} wherever it starts"
        raise InputError("model", got, expected="starts p0 at which it returns sooner") from None
    except Exception:
        _check_model(task, residuals, initial_values)  # This raises a clearer error if the model is at fault.
        raise
    if not len(minima.values):
        return []

    def predict(parameters: np.ndarray) -> np.ndarray:
        return np.asarray(residuals.predicted(parameters, residuals.inputs))

    user_start = task.for_data_set(0).start  # If the task has several data sets, the first one sets the signs.
    groups = _group_by_value(minima.points, minima.values, residuals)
    for index, group in enumerate(groups[:_MAX_CANDIDATES]):
        sorted_group = _sort_by_simplicity(group)
        sorted_group[0] = normalize_signs(predict, sorted_group[0], user_start, task.lower, task.upper)
        groups[index] = sorted_group
    return groups


def _check_model(task: Task, problem: Residuals, initial_values: np.ndarray) -> None:
    """Validate the model by building the solver's problem at some feasible point, which raises if the model fails."""
    feasible_start = np.clip(np.nan_to_num(initial_values, nan=1.0), task.lower, task.upper)
    hosted_fit(task, problem, feasible_start)


def _group_by_value(points: np.ndarray, values: np.ndarray, residuals: Residuals) -> list[np.ndarray]:
    """Split points that are sorted by their objective `values` into groups of equal value.

    A new group begins where the value rises by more than a relative tolerance plus the level of rounding errors.
    """
    weighted_targets = residuals.targets / (1 if residuals.sigma is None else residuals.sigma)
    rounding_level = _EXACT_FIT_FRACTION * float(np.sum(np.abs(weighted_targets) ** 2))
    is_higher = values[1:] > values[:-1] * (1 + _SAME_CURVE_TOLERANCE) + rounding_level
    return np.split(points, np.flatnonzero(is_higher) + 1)


def _sort_by_simplicity(points: np.ndarray) -> np.ndarray:
    """Sort points that give one curve by magnitude, since an alias has a large frequency; then by their minus signs."""
    ratios = np.where(points != 0, np.abs(points), _SIMPLEST_MAGNITUDE) / _SIMPLEST_MAGNITUDE
    log_magnitudes = np.sum(np.abs(np.log(ratios)), axis=1)
    magnitude_classes = np.floor((log_magnitudes - log_magnitudes.min()) / _SAME_LOG_MAGNITUDE)
    negative_counts = np.count_nonzero(points < 0, axis=1)
    return points[np.lexsort((negative_counts, magnitude_classes))]


def fit_one(task: Task, data: DataSet, progress: bool | str = False) -> Fit:
    """Fit the task's model to one data set. Call it with float64 enabled.

    If the loss is robust and the user has given no scale for it, fitting alternates with estimating that scale from the
    residuals.
    """
    if not needs_loss_scale(data):
        return _fit_at_fixed_scale(task, data, progress)

    def fit_at(scale: float, previous: Fit | None) -> Fit:
        """Fit at this scale of the loss, starting from the `previous` fit at another scale if there is one."""
        if previous is None:
            return _fit_at_fixed_scale(task, with_loss_scale(data, scale), progress)

        # A similar scale has the same minima, so the fit may stay local and skip the search for other minima.
        previous_scale = previous.loss_scale or scale
        log_ratio = np.log(scale / previous_scale)
        is_similar = abs(log_ratio) < np.log(_SIMILAR_SCALE_RATIO)
        next_task = dataclasses.replace(task, start=previous.values, is_local=task.is_local or is_similar)
        result = _fit_at_fixed_scale(next_task, with_loss_scale(data, scale), progress)

        # A fit that has made no search of its own reports the search of the previous fit.
        has_skipped_search = result.search.tried == 1
        if has_skipped_search:
            result.search = previous.search
        return result

    return fit_with_estimated_scale([data.build_residual_problem(task.model)], fit_at)


def _fit_at_fixed_scale(task: Task, data: DataSet, progress: bool | str) -> Fit:
    """Fit one data set, after searching for any initial values that are missing (NaN).

    A robust loss has a scale, the size of residual at which outliers begin. This function does not estimate that scale,
    but uses the one in the options of `data`.
    """
    # A parameter with equal bounds is not fitted, and starts at that value.
    is_free = task.lower < task.upper
    start = np.where(is_free, task.start, task.lower)
    options = RunOptions(progress=progress)

    all_parameter_indices = np.arange(len(start))
    curve = Curve(task.model, data, data.build_residual_problem(task.model), parameter_indices=all_parameter_indices)
    if not np.isnan(start).any():
        return _fit_from_start(task, curve, start, options)

    # The search returns None if the model was not finite at any point that it tried.
    fit = _fit_by_search(task, curve, start, options)

    # The user's initial values may have misled the search, so a poor fit is searched again without them. But if the
    # user asks only for the nearest minimum (`is_local`), the fit must stay near these values.
    has_initial_values = not np.isnan(start[is_free]).all()
    if has_initial_values and not task.is_local and not current_stop_reason():
        fit = _search_again_if_poor(task, curve, options, first_fit=fit)

    if fit is None:
        raise task.undefined_model_error()
    return fit


def _search_again_if_poor(task: Task, curve: Curve, options: RunOptions, first_fit: Fit | None) -> Fit | None:
    """Search for all parameters without any initial values, if `first_fit` is None or looks poor.

    Return the preferred one of the two fits, or None if neither search has found a finite point.
    """
    all_unknown = np.full(len(task.lower), np.nan)
    if first_fit is None:
        return _fit_by_search(task, curve, all_unknown, options)
    if not _is_fit_suspect(first_fit):
        return first_fit

    second_fit = _fit_by_search(task, curve, all_unknown, options, hint=first_fit.values)
    if second_fit is not None and should_replace_fit(second_fit, first_fit):
        return second_fit
    return first_fit


def _fit_from_start(task: Task, curve: Curve, start: np.ndarray, options: RunOptions) -> Fit:
    """Fit from a complete set of initial values, and search for a better minimum if the result looks poor.

    The fit from the user's values is preferred unless the search does clearly better.
    """
    # The solver's variables are the parameters divided by their typical magnitudes, `units`.
    fitter = _LocalFit(task, curve, start, options)
    short_run = fitter.solver.run_algorithm(start / fitter.units, min(task.steps, _ROUGH_RUN_STEPS))
    has_converged = short_run.status.ending is Ending.CONVERGED

    # A parameter such as a width may have changed its sign without changing the curve. Flip it back.
    run_from_user_start = fitter.restore_signs(short_run)

    wants_nearest_minimum = task.is_local
    if wants_nearest_minimum or current_stop_reason() or run_from_user_start.steps >= task.steps:
        return fitter.finish_and_certify(run_from_user_start)

    def search_all_parameters() -> Fit | None:
        """Search for all parameters (NaN marks each as unknown), with the end of the run as a point to improve on."""
        hint = run_from_user_start.x * fitter.units if np.isfinite(run_from_user_start.value) else None
        return _fit_by_search(task, curve, np.full(len(start), np.nan), options, hint)

    looks_good = has_converged and not fitter.has_suspect_residuals(run_from_user_start)
    if looks_good or _is_linear_in_parameters(curve):
        # The run is probably at the best minimum. So finish it first, and search only if the finished fit is doubtful.
        user_fit = fitter.finish_and_certify(run_from_user_start)
        searched_fit = search_all_parameters() if _is_fit_suspect(user_fit) else None
    else:
        # Finishing a poor run may take longer than the search. So the search comes first, and may win outright.
        searched_fit = search_all_parameters()
        if searched_fit is not None and _beats_run(searched_fit, run_from_user_start, has_converged):
            return searched_fit
        user_fit = fitter.finish_and_certify(run_from_user_start)

    if searched_fit is not None and should_replace_fit(searched_fit, user_fit):
        return searched_fit
    return user_fit


def _beats_run(result: Fit, run: Run, has_converged: bool) -> bool:
    """Return whether the result of a search makes it needless to finish the run from the user's initial values.

    A converged run must be beaten by more than chance. Any other need only be matched.
    """
    if result.status.ending is Ending.INFEASIBLE:
        return False
    margin = _estimate_chance_gain(result) if has_converged else -MIN_RELATIVE_DECREASE * result.value
    return not result.value + margin >= run.value  # also true if the run's value is NaN


def _is_linear_in_parameters(curve: Curve) -> bool:
    """Return whether the fit is known to have a single minimum, since its formula is linear in the parameters."""
    model = curve.model
    problem = curve.problem
    is_linear = model.formula is not None and len(model.formula.find_linear_names(model.names)) == len(model.names)
    return is_linear and not problem.is_robust and problem.sigma_x is None


def _is_fit_suspect(fit: Fit) -> bool:
    """Return whether other initial values may give a better fit."""
    looks_poor = bool(fit.solution.warnings) or fit.judgments[0].is_suspect
    return not fit.success or (looks_poor and not _is_linear_in_parameters(fit.curves[0]))


def _estimate_chance_gain(fit: Fit) -> float:
    """Estimate by how much a search lowers the objective by fitting mere noise: about 2 log n variances of χ²."""
    return (2 * np.log(fit.points) + 4) * fit.value / max(fit.freedom, 1)


def should_replace_fit(searched_fit: Fit, fit_from_start: Fit) -> bool:
    """Return whether the fit that a search has found should replace the fit from the user's initial values.

    The user's fit is favored, since the user may know the position of a peak that is too weak to be seen. A search also
    lowers the objective a little by fitting mere noise. So the searched fit must usually win by more than this chance
    gain. A smaller gain suffices if the user's fit has failed or has warnings.
    """
    if searched_fit.status.ending is Ending.INFEASIBLE:
        return False
    is_infeasible = fit_from_start.status.ending is Ending.INFEASIBLE
    user_value = np.inf if is_infeasible else np.nan_to_num(fit_from_start.value, nan=np.inf)

    # If only the searched fit has succeeded, it wins even with an equal objective value.
    if searched_fit.success and not fit_from_start.success:
        slightly_above_user_value = user_value * (1 + MIN_RELATIVE_DECREASE)
        return bool(searched_fit.value < slightly_above_user_value)
    slightly_below_user_value = user_value * (1 - MIN_RELATIVE_DECREASE)

    if not fit_from_start.success:
        return bool(searched_fit.value < slightly_below_user_value)

    # Any gain suffices if the user's fit has warnings from the solver, or if only the user's fit has warnings about its
    # residuals. If both fits have such warnings, the search may merely have found the same poor curve with other
    # parameters, such as an aliased frequency.
    has_solver_warnings = bool(fit_from_start.solution.warnings)
    has_worse_residuals = _has_residual_warnings(fit_from_start) and not _has_residual_warnings(searched_fit)
    required_gain = 0 if has_solver_warnings or has_worse_residuals else _estimate_chance_gain(searched_fit)
    return bool(searched_fit.value < slightly_below_user_value - required_gain)


def _has_residual_warnings(fit: Fit) -> bool:
    """Return whether the tests of the residuals have given a warning for any data set of the fit."""
    return any(judgment.warnings for judgment in fit.judgments)


def _fit_by_search(
    task: Task, curve: Curve, start: np.ndarray, options: RunOptions, hint: np.ndarray | None = None
) -> Fit | None:
    """Search for the parameters that are NaN in `start`, run the solver from the best minima, and return the best fit.

    `hint` is a point for the search to improve on. Return None if the model was not finite at any point tried.
    """
    # For each minimum that it finds, the search returns the parameter vectors that have reached it. The lowest minimum
    # comes first.
    points_by_minimum = search_minima_in_groups(task, curve.problem, start, hint)
    if not points_by_minimum:
        return None
    best_point = points_by_minimum[0][0]
    fitter = _LocalFit(task, curve, best_point, options)

    # With many parameters, runs are slow, so the solver starts only from the best minimum. The search ignores
    # constraints, however, so a constrained fit always tries several minima.
    has_many_parameters = len(start) > _MAX_COMPILED_PARAMETERS
    must_save_time = has_many_parameters and not task.constraints
    run_count = 1 if must_save_time else _MAX_CANDIDATES

    # The solver starts near a minimum, so it should need few steps. A long run means that the parameters of some term
    # drift without end. A lower step limit cuts such a run short, unless the user has set the limit.
    solver = fitter.solver
    if must_save_time and task.steps == DEFAULT_STEPS:
        solver = dataclasses.replace(solver, steps=_LARGE_FIT_STEPS)

    # The solver's variables are the parameters divided by their typical magnitudes, `units`.
    scaled_points_by_minimum = [points / fitter.units for points in points_by_minimum]

    best_run, search_summary = _finish_best_start(solver, scaled_points_by_minimum, run_count)
    return fitter.make_result(best_run, search_summary)


def _finish_best_start(solver: DefaultSolver, start_groups: list[np.ndarray], count: int) -> tuple[Solved, Search]:
    """Run the solver briefly from `count` minima of a search, and continue the best run until it converges.

    `start_groups` has an array for each minimum, the best first. Its rows are the points of the search that have ended
    at this minimum. They are equivalent, so only the first row is used.

    Return the converged run, and a summary of the search.
    """
    brief_solver = dataclasses.replace(solver, steps=min(solver.steps, _ROUGH_RUN_STEPS))
    runs = [brief_solver.run_algorithm(group[0], brief_solver.steps) for group in start_groups[:count]]
    ranking = _rank_runs(runs)

    lowest_value = runs[ranking[0]].value
    tolerance = MIN_RELATIVE_DECREASE * lowest_value
    tied_indices = [index for index, run in enumerate(runs) if abs(run.value - lowest_value) <= tolerance]
    if not tied_indices:  # A value of NaN does not even tie with itself.
        tied_indices = ranking[:1]
    best = _finish_first_converging(solver, [runs[index] for index in tied_indices])

    total_point_count = sum(map(len, start_groups))
    best_point_count = sum(len(start_groups[index]) for index in tied_indices)
    other_runs = [runs[index] for index in ranking if index not in tied_indices]
    other_minima = _list_distinct_minima(solver.problem, other_runs)
    return best, Search(tried=total_point_count, reached=best_point_count, others=other_minima)


def _rank_runs(runs: list[Run]) -> list[int]:
    """Return the indices of the runs from best to worst: feasible runs first, and then by value, with NaN last."""

    def sort_key(index: int) -> tuple[bool, float]:
        is_infeasible = runs[index].measures.get("infeasibility", 0) > _MAX_INFEASIBILITY
        return bool(is_infeasible), float(np.nan_to_num(runs[index].value, nan=np.inf))

    return sorted(range(len(runs)), key=sort_key)


def _finish_first_converging(solver: DefaultSolver, runs: list[Run]) -> Solved:
    """Finish the runs in turn until one converges, and return its result. If none does, return the first result."""
    first = solver.finish_and_certify(runs[0])
    if first.termination is Ending.CONVERGED:
        return first
    for run in runs[1:]:
        alternative = solver.finish_and_certify(run)
        if alternative.termination is Ending.CONVERGED:
            return alternative
    return first


def _list_distinct_minima(problem: HostProblem, runs: list[Run]) -> list[np.ndarray]:
    """Return the points of the runs, which are sorted by value, that converged to a minimum with a new value."""
    minima: list[Run] = []
    for run in runs:
        has_converged = Solved(run).termination is Ending.CONVERGED
        is_new = not minima or run.value > minima[-1].value * (1 + MIN_RELATIVE_DECREASE)
        if has_converged and is_new and is_factorized_minimum(problem, run.x, run.multipliers):
            minima.append(run)
    return [run.x for run in minima]
