"""Fit one data set. Where the fit from the initial values looks poor ("suspect"), search for a better minimum."""

from __future__ import annotations

import dataclasses
import functools

import numpy as np

from .._deprecated import serve_old_names
from .._engine.certificate.examine import is_factorized_minimum
from .._engine.loop import Run, RunOptions
from .._engine.problem.problem import HostProblem
from .._engine.problem.specification import ProblemSpec
from .._engine.solver import DEFAULT_STEPS, MIN_RELATIVE_DECREASE, DefaultSolver, Solved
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
_SAME_LOG_MAGNITUDE = 0.1  # in the logarithm of the product of all parameters; points at one minimum differ by less
_MAX_BINARY_EXPONENT = 200  # beyond it, products of a few such parameters leave the range of float64
_ROUGH_RUN_STEPS = 100  # after which a run goes on only if it is the best
_MAX_INFEASIBILITY = 1e-6  # a rough run that violates the constraints by more is ranked last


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
        residuals, start, constraints=constraints, lower=task.lower, upper=task.upper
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
    return 2.0 ** np.where(np.abs(exponents) > _MAX_BINARY_EXPONENT, exponents, 0)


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
        self.build_problem = functools.partial(problem_in_units, task, curve.residuals, start, self.units)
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

    `initial_values` is NaN for the parameters that are to be searched for. `hint` is a point to improve on.

    Each group is an array with a row of parameters for each point. In the first few groups, the first row has the most
    natural signs and magnitudes. The list is empty if the model was never finite.
    """
    try:
        minima = search_initial_values(task.model, residuals, initial_values, task.lower, task.upper, hint)
    except TimeoutError as error:
        got = f"{task.model.text!r}, which gives {error} wherever it starts"
        raise InputError("model", got, expected="starts p0 at which it returns sooner") from None
    except Exception:
        # Building the solver's problem raises a clearer error if the model itself is at fault.
        any_start = np.clip(np.nan_to_num(initial_values, nan=1.0), task.lower, task.upper)
        hosted_fit(task, residuals, any_start)
        raise
    if not len(minima.values):
        return []

    def predict(parameters: np.ndarray) -> np.ndarray:
        return np.asarray(residuals.predicted(parameters, residuals.inputs))

    groups = _group_by_value(minima.points, minima.values, residuals)
    for index, group in enumerate(groups[:_MAX_CANDIDATES]):
        sorted_group = _sort_by_simplicity(group)
        sorted_group[0] = normalize_signs(predict, sorted_group[0], task.for_data_set(0).start, task.lower, task.upper)
        groups[index] = sorted_group
    return groups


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
    log_magnitudes = np.sum(np.log(np.abs(points) + 1e-300), axis=1)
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

        # A similar scale has the same minima, so no new search is needed.
        is_similar = abs(np.log(scale / (previous.loss_scale or scale))) < np.log(_SIMILAR_SCALE_RATIO)
        next_task = dataclasses.replace(task, start=previous.values, is_local=task.is_local or is_similar)
        result = _fit_at_fixed_scale(next_task, with_loss_scale(data, scale), progress)

        # A single start means that no new search was made, so the earlier one still describes the result.
        if result.search.tried == 1:
            result.search = previous.search
        return result

    return fit_with_estimated_scale([data.build_residual_problem(task.model)], fit_at)


def _fit_at_fixed_scale(task: Task, data: DataSet, progress: bool | str) -> Fit:
    """Fit one data set from its initial values, and search for those that are missing (NaN).

    The scale of a robust loss is taken as given. A fit is "suspect" if it has failed, or if its residuals suggest a
    better minimum.
    """
    # A fixed parameter has equal bounds, and starts there.
    is_free = task.lower < task.upper
    start = np.where(is_free, task.start, task.lower)
    options = RunOptions(progress=progress)
    curve = Curve(task.model, data, data.build_residual_problem(task.model), places=np.arange(len(start)))
    if not np.isnan(start).any():
        return _fit_from_start(task, curve, start, options)

    # The search returns None if the model was not finite at any point that it tried.
    result = _fit_by_search(task, curve, start, options)

    # The initial values that were given may have misled the search. Then it is repeated without them.
    has_initial_values = not np.isnan(start[is_free]).all()
    may_search_again = has_initial_values and not task.is_local and not current_stop_reason()
    if may_search_again and (result is None or _is_fit_suspect(result)):
        hint = None if result is None else result.values
        second_result = _fit_by_search(task, curve, np.full(len(start), np.nan), options, hint)
        if second_result is not None and (result is None or should_replace_fit(second_result, result)):
            result = second_result

    if result is None:
        raise task.undefined_model_error()
    return result


def _fit_from_start(task: Task, curve: Curve, start: np.ndarray, options: RunOptions) -> Fit:
    """Fit from a complete set of initial values, and search for a better minimum if the result looks poor.

    The fit from the user's values is preferred unless the search does clearly better.
    """
    # Make a rough run of a limited number of steps. The solver's variables are the parameters divided by their units.
    local_fit = _LocalFit(task, curve, start, options)
    rough_run = local_fit.solver.run_algorithm(start / local_fit.units, min(task.steps, _ROUGH_RUN_STEPS))
    has_converged = rough_run.status.ending is Ending.CONVERGED
    run = local_fit.restore_signs(rough_run)
    if task.is_local or current_stop_reason() or run.steps >= task.steps:
        return local_fit.finish_and_certify(run)

    # Finish the run now if it looks good, or if the problem has only one minimum.
    local_result = None
    looks_good = has_converged and not local_fit.has_suspect_residuals(run)
    if looks_good or _is_linear_in_parameters(curve):
        local_result = local_fit.finish_and_certify(run)
        if not _is_fit_suspect(local_result):
            return local_result

    # Search for all parameters, with the end of the run as a point to improve on.
    all_unknown = np.full(len(start), np.nan)
    hint = run.x * local_fit.units if np.isfinite(run.value) else None
    search_result = _fit_by_search(task, curve, all_unknown, options, hint)

    # A poor run is finished only if it may still win, since certifying a flat point takes longer than the search.
    if local_result is None:
        if search_result is not None and _beats_run(search_result, run, has_converged):
            return search_result
        local_result = local_fit.finish_and_certify(run)

    if search_result is not None and should_replace_fit(search_result, local_result):
        return search_result
    return local_result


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
    problem = curve.residuals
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

    The user's fit is favored, since the user may know the position of a peak that is too weak to be seen. So the
    searched fit must usually gain more than a search would gain on pure noise. Any real gain suffices if the user's
    fit has failed or has a fault.
    """
    if searched_fit.status.ending is Ending.INFEASIBLE:
        return False
    is_infeasible = fit_from_start.status.ending is Ending.INFEASIBLE
    value_from_start = np.inf if is_infeasible else np.nan_to_num(fit_from_start.value, nan=np.inf)

    # Against a failed fit, a converged fit also wins a tie.
    if not fit_from_start.success:
        factor = 1 + MIN_RELATIVE_DECREASE if searched_fit.success else 1 - MIN_RELATIVE_DECREASE
        return bool(searched_fit.value < value_from_start * factor)

    # Poor residuals are no fault if both fits have them, since the searched fit may only be an aliased frequency.
    is_start_poor = any(judgment.warnings for judgment in fit_from_start.judgments)
    is_search_poor = any(judgment.warnings for judgment in searched_fit.judgments)
    has_fault = bool(fit_from_start.solution.warnings) or (is_start_poor and not is_search_poor)
    required_gain = 0 if has_fault else _estimate_chance_gain(searched_fit)
    return bool(searched_fit.value < value_from_start * (1 - MIN_RELATIVE_DECREASE) - required_gain)


def _fit_by_search(
    task: Task, curve: Curve, start: np.ndarray, options: RunOptions, hint: np.ndarray | None = None
) -> Fit | None:
    """Search for the parameters that are NaN in `start`, run the solver from the best minima, and return the best fit.

    `hint` is a point for the search to improve on. Return None if the model was not finite at any point tried.
    """
    # Each group holds points of equal objective value, and the best group comes first.
    groups = search_minima_in_groups(task, curve.residuals, start, hint)
    if not groups:
        return None
    best_point = groups[0][0]
    local_fit = _LocalFit(task, curve, best_point, options)

    # With many parameters, only the best minimum is finished, since further minima take long and tell little.
    is_large = len(start) > _MAX_COMPILED_PARAMETERS and not task.constraints
    candidate_count = 1 if is_large else _MAX_CANDIDATES

    # The search ends near a minimum, so a long run means that a term of the model diverges. A large fit therefore gets
    # a lower step limit, unless the user has set the limit.
    solver = local_fit.solver
    if is_large and task.steps == DEFAULT_STEPS:
        solver = dataclasses.replace(solver, steps=2 * _ROUGH_RUN_STEPS)

    scaled_groups = [group / local_fit.units for group in groups]
    solved, summary = _finish_best_start(solver, scaled_groups, candidate_count)
    return local_fit.make_result(solved, summary)


def _finish_best_start(solver: DefaultSolver, start_groups: list[np.ndarray], count: int) -> tuple[Solved, Search]:
    """Run the solver briefly from each of the first `count` groups of starts, and finish the lowest run.

    Each group is an array of points that give the same curve, so only its first point is used.

    Return the finished run, and a summary of the search.
    """
    rough_solver = dataclasses.replace(solver, steps=min(solver.steps, _ROUGH_RUN_STEPS))
    runs = [rough_solver.run_algorithm(group[0], rough_solver.steps) for group in start_groups[:count]]
    ranking = _rank_runs(runs)

    lowest_value = runs[ranking[0]].value
    tolerance = MIN_RELATIVE_DECREASE * lowest_value
    tied_indices = [index for index, run in enumerate(runs) if abs(run.value - lowest_value) <= tolerance]
    if not tied_indices:  # A value of NaN does not even tie with itself.
        tied_indices = ranking[:1]
    best = _finish_first_converging(solver, [runs[index] for index in tied_indices])

    other_runs = [runs[index] for index in ranking if index not in tied_indices]
    summary = Search(
        tried=sum(map(len, start_groups)),
        reached=sum(len(start_groups[index]) for index in tied_indices),
        others=_list_distinct_minima(solver.problem, other_runs),
    )
    return best, summary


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


serve_old_names(__name__)
