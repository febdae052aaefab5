"""The final tests of a small run with a chosen solver, whose own test of convergence depends on the user's units."""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import jax
import numpy as np
import optax
from jaxtyping import Array, Float, PyTree

from .._engine.certificate.examine import is_factorized_minimum
from .._engine.plan import Algorithm
from .._engine.problem.conversion import host_problem
from .._engine.problem.problem import Variables as HostVariables
from .._engine.problem.programs import NO_DERIVATIVE_ERRORS
from .._engine.problem.specification import ProblemSpec, open_host_problem
from .._engine.solver import DefaultSolver
from ..core.algorithms.solver import Solver
from ..core.arrays import inputs, trees
from ..core.compilation.compiling import jit_adaptive_effort
from ..core.errors import FalllineError, is_inside_jax_transform, is_traced
from ..core.models._torch_sampled import BridgedLoss
from ..core.objectives.constraint_forms import ConstraintSpec
from ..core.objectives.oracles import Oracles
from ..core.objectives.prepared import PreparedProblem
from ..core.objectives.problem import Problem
from ..core.objectives.stream import Stream
from ..core.results.solution import Solution
from ..core.results.status import Ending
from ..core.running._job import current_stop_reason
from ..core.running.setup import as_random_key
from ..parts.column_causes import Causes, causes_in
from ..parts.endings import ended
from ..parts.prox import Box
from ..parts.tuning.variables import Variables
from .nearby import NearbySearch

if TYPE_CHECKING:
    from ..bilevel.coupled import CoupledBilevel

__all__ = ["review_final_point"]

_MAX_VARIABLES = 100  # up to here the tests cost little beside the run
_MAX_SAMPLED_ROWS = 1024  # so many suffice to tell the units of a column
_NEWTON_ROUNDINGS = 16  # a gain or a step of so many rounding errors counts as none

_MAX_SEARCH_VARIABLES = 12  # up to here a search by values around the final point is reliable
_MIN_STEPS_FOR_SEARCH = 500  # beside so many steps that search costs little

# A point is final if the search gains at most this fraction of both its value and the run's total decrease.
_MAX_RELATIVE_GAIN = 0.03

# The gain must also be below a weighted sum of the largest rise and the decrease in the run's second half, and of |f|.
_LATE_RISE_WEIGHT = 10
_LATE_DECREASE_WEIGHT = 0.25
_VALUE_WEIGHT = 1e-4

# A bilevel problem solves its inner problem again for the search, which may change the value by this fraction.
_MAX_RELATIVE_MISMATCH = 0.1

_MAX_LOWER_STEPS = 2000  # A convex lower level needs some hundred from a point near its solution.

_STANDARDIZE_ADVICE = "the solver works in these units: standardize the columns"
_PLATEAU_WARNING = (
    "the objective is flat along a direction: a plateau, or redundant variables; try another initial point"
)


def review_final_point(
    solution: Solution, prepared: PreparedProblem, args: tuple, *, uses_solver_stopping_rule: bool
) -> Solution:
    """Test the final point of a solution, and warn of data columns whose units may have misled the solver.

    There are two tests. First, a run that has stalled at a minimum gets the status "converged". Second, if the run has
    stalled but failed the first test, or has reached a high step limit, a search around the point decides whether the
    solution counts as a success.

    **Arguments:**
    - `prepared`: the traced problem with its initial point.
    - `args`: the further arguments of the user's function.
    - `uses_solver_stopping_rule`: True if the user gave no stopping rule, so that the solver's own rule applied. The
      point is tested only in that case.
    """
    if not _can_review(solution, prepared):
        return solution
    problem, user_problem = prepared.problem, prepared.user_problem
    may_evaluate = uses_solver_stopping_rule and not _runs_outside_jax(user_problem)
    ending = solution.status.ending
    has_stalled = ending is Ending.STALLED

    # The first test: a stalled run has converged if Newton's step would gain only rounding errors.
    may_try_newton = may_evaluate and has_stalled and _is_smooth(solution, problem)
    if may_try_newton and _is_at_minimum(problem, solution.state.x):
        cause = "what it would gain is lost in rounding"
        status = ended(solver="a Newton step", ending=Ending.CONVERGED, steps=solution.steps, cause=cause)
        status = dataclasses.replace(status, algorithm_ids=solution.status.algorithm_ids)  # The step was not taken.
        return dataclasses.replace(solution, status=status)
    if ending is Ending.INTERRUPTED or current_stop_reason():  # The user or a limit of the call has stopped the run.
        return solution

    data_and_args = getattr(user_problem, "data", None), args
    column_findings = _diagnose_data_columns(data_and_args, prepared)

    # The second test searches for lower values around the point.
    is_long_run = ending is Ending.STEP_LIMIT and int(solution.steps) >= _MIN_STEPS_FOR_SEARCH
    if may_evaluate and (has_stalled or is_long_run):
        solution = _search_nearby(solution, problem, x0=prepared.x)
    return _add_column_warnings(solution, column_findings)


def review_bilevel_training(
    solution: Solution,
    prepared: PreparedProblem,
    solver: Solver,
    key: object,
    *,
    uses_solver_stopping_rule: bool = True,
) -> Solution:
    """Give a run of a `Bilevel` the lower level's own model, and compare a stochastic one with its baseline."""
    if not {"lower_gradient", "lagrangian_gradient"} & prepared.problem.oracles or is_traced(solution.status):
        return solution

    # Other runs need not load this package.
    from ..bilevel._baseline import compare_with_baseline, with_lower_solution
    from ..bilevel.coupled import CoupledBilevel
    from ..bilevel.problem import Bilevel, is_training

    problem = prepared.problem
    if isinstance(problem, CoupledBilevel):
        return _review_coupled_levels(solution, problem, solver) if uses_solver_stopping_rule else solution
    if not isinstance(problem, Bilevel) or not is_training(problem, prepared.x[1]):
        return solution
    solution = with_lower_solution(solution, problem, solver)
    has_finished = solution.status.ending in (Ending.STEP_LIMIT, Ending.STALLED)
    if has_finished and uses_solver_stopping_rule and problem.random:
        return compare_with_baseline(solution, problem, prepared.x, solver, as_random_key(key, problem.label))
    return solution


def _review_coupled_levels(solution: Solution, problem: CoupledBilevel, solver: Solver) -> Solution:
    """Solve the lower level at the final x of LV-HBA, whose y has also descended on the upper objective."""
    from ..bilevel._baseline import needs_lower_solution, with_coupled_solution

    if not needs_lower_solution(solution, solver) or is_inside_jax_transform():
        return solution
    x, y = solution.state.x
    box = problem.y_set if isinstance(problem.y_set, Box) else Box()
    min_excess = np.where(problem.equal, 0.0, -np.inf)

    # Among many lower solutions the upper level has chosen y. An interior-point method would move to their center.
    spec = ProblemSpec(
        lambda y: problem.total_lower(x, y),
        y,
        constraints=ConstraintSpec(lambda y: problem.excess(x, y), min_excess, 0.0),
        lower=box.project(optax.tree.full_like(y, -np.inf)),
        upper=box.project(optax.tree.full_like(y, np.inf)),
        descends_first=True,
    )
    lower_solution = None
    with contextlib.suppress(*NO_DERIVATIVE_ERRORS, FalllineError), open_host_problem(spec) as host:
        algorithm = Algorithm.AUGMENTED_LAGRANGIAN
        run = DefaultSolver(host).run_algorithm(host.flat_start, _MAX_LOWER_STEPS, algorithm=algorithm)
        if run.status.ending in (Ending.CONVERGED, Ending.STALLED):
            lower_solution = host.tree(run.x)
    return with_coupled_solution(solution, problem, lower_solution)


def _can_review(solution: Solution, prepared: PreparedProblem) -> bool:
    """Return whether the solution is a single, concrete run of a small problem with fixed data, in one process."""
    is_single_run = not is_traced((solution.status, solution.x)) and np.ndim(solution.status.code) == 0
    if not is_single_run or trees.flat_size(prepared.x) > _MAX_VARIABLES:
        return False
    return not isinstance(prepared.user_problem, Stream) and jax.process_count() == 1


def _runs_outside_jax(problem: object) -> bool:
    """Return whether the problem calls a function on the host, such as a simulation, whose calls may be costly."""
    unwrapped_problem = getattr(problem, "inner", problem)
    is_in_pytorch = any(isinstance(field, BridgedLoss) for field in vars(problem).values())
    return is_in_pytorch or isinstance(unwrapped_problem, Oracles)


def _add_column_warnings(solution: Solution, causes: Causes) -> Solution:
    """Append the findings about the data's columns to the solution's warnings.

    Unequal units get a warning even after a success, unless the solver has rescaled its variables: in a narrow valley
    with kinks, a solver and the final search can both end too early.
    """
    warnings = [*solution.warnings, *causes.not_cured_by_rescaling]
    has_rescaled = isinstance(getattr(solution.state, "tuning", None), Variables)
    if causes.cured_by_rescaling and not (has_rescaled and solution.success):
        warnings.append("; ".join([*causes.cured_by_rescaling, _STANDARDIZE_ADVICE]))
    return dataclasses.replace(solution, warnings=tuple(warnings))


def _search_nearby(solution: Solution, problem: Any, x0: PyTree) -> Solution:
    """Search for a clearly lower point near a solution, and return the solution with the verdict.

    If no lower point is found, `is_final` is set to True. But if the solution's point lies on a plateau, the solution
    gets a warning instead.
    """
    function, x = _function_to_search(solution, problem)
    if function is None or trees.flat_size(x) > _MAX_SEARCH_VARIABLES:
        return solution
    final_value = float(solution.value)
    flat_x = _flatten(x)

    def evaluate(point: np.ndarray) -> float:
        return float(_evaluate_flat(function, x, point.astype(flat_x.dtype)))

    # The function may fail at points that the run has never visited.
    try:
        # A point is clearly lower if it gains more than `min_gain`. The search may lengthen its steps until the
        # function rises along them by `max_probe_rise`, which is a looser limit.
        max_probe_rise, min_gain = _choose_gain_limits(solution, problem, x0)
        has_usable_limit = min_gain > 0  # This fails if the value is 0, or if the run has made no progress.

        # Check that the function reproduces the run's final value. It may not, if each evaluation solves the inner
        # problem of a bilevel problem anew.
        value = evaluate(flat_x)
        matches_run = abs(value - final_value) <= _MAX_RELATIVE_MISMATCH * abs(value)
        search = NearbySearch(evaluate, flat_x.astype(np.float64), value, tolerance=min_gain)
        has_no_lower_point = has_usable_limit and matches_run and search.finds_no_lower_point(max_rise=max_probe_rise)
    except (*NO_DERIVATIVE_ERRORS, FalllineError, jax.errors.JaxRuntimeError):
        return solution

    # A flat direction usually means a plateau. But a bilevel problem, or a projection onto a feasible set, can cause
    # one even at a true minimum. Only bilevel problems have the method `reduced`.
    is_bilevel = hasattr(problem, "reduced")
    may_be_flat_at_minimum = is_bilevel or "project" in problem.oracles
    if has_no_lower_point and search.has_flat_direction and not may_be_flat_at_minimum:
        return dataclasses.replace(solution, warnings=(*solution.warnings, _PLATEAU_WARNING))
    return dataclasses.replace(solution, is_final=has_no_lower_point)


def _choose_gain_limits(solution: Solution, problem: Problem, x0: PyTree) -> tuple[float, float]:
    """Return a loose and a strict limit on the decrease that a nearby point may offer without counting as lower.

    The loose limit is a small fraction of both the final value and the total decrease since the initial point `x0`. A
    large constant or a poor start inflates that limit. So the strict limit also reflects the run's second half.
    """
    final_value = float(solution.value)
    initial_value = float(_evaluate_flat(jax.tree_util.Partial(_projected_value, problem), x0, _flatten(x0)))
    loose_limit = _MAX_RELATIVE_GAIN * min(abs(final_value), initial_value - final_value)
    strict_limit = min(loose_limit, _negligible_gain(solution) + _VALUE_WEIGHT * abs(final_value))
    return loose_limit, strict_limit


def _function_to_search(solution: Solution, problem: Any) -> tuple[Callable[[PyTree], Array] | None, PyTree]:
    """Return a function whose values tell whether the run ended at a minimum, or None, and its final argument.

    For a bilevel problem it is the objective as a function of the upper-level variables alone.
    """
    x = solution.state.x
    if "value" not in solution.measures or "value" not in problem.oracles or not _is_real(x):
        return None, x
    if hasattr(problem, "reduced"):
        return problem.reduced(x)

    # Further metrics, such as the violation of constraints, mean that the value alone does not decide.
    value_decides = set(solution.measures) <= {"value", "gradient_norm"}
    if value_decides and not getattr(problem, "noisy", False):
        return jax.tree_util.Partial(_projected_value, problem), x
    return None, x


def _negligible_gain(solution: Solution) -> float:
    """Return a gain that is lost in the noise of the second half of the run, or is small beside its progress."""
    values = np.asarray(solution.history.get("value", [0.0]), np.float64)
    late_values = values[len(values) // 2 :]
    largest_rise = np.nanmax(late_values - np.fmin.accumulate(late_values), initial=0)
    decrease = np.fmax(late_values[0] - late_values[-1], 0)
    return float(_LATE_RISE_WEIGHT * largest_rise + _LATE_DECREASE_WEIGHT * decrease)


def _flatten(x: PyTree) -> np.ndarray:
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(jax.device_get(x))])


def _projected_value(problem: Any, x: PyTree) -> Float[Array, ""]:
    """Evaluate the objective, after projecting `x` on the feasible set if the problem has one."""
    return problem.value(problem.project(x) if "project" in problem.oracles else x)


@jit_adaptive_effort
def _evaluate_flat(function: Callable[[PyTree], Array], template: PyTree, flat_point: Any) -> Float[Array, ""]:
    """Evaluate a function of a pytree at a flat vector, which is unflattened to the structure of `template`."""
    return function(trees.unflatten(flat_point, template))


def _is_real(x: PyTree) -> bool:
    """Return whether all leaves are float32 or float64."""
    return all(leaf.dtype in (np.float32, np.float64) for leaf in jax.tree.leaves(x))


def _is_smooth(solution: Solution, problem: Problem) -> bool:
    """Return whether the run was a plain minimization over real variables with second derivatives."""
    is_plain = set(solution.measures) == {"value", "gradient_norm"}
    return _is_real(solution.state.x) and "hvp" in problem.oracles and is_plain


def _is_at_minimum(problem: Problem, x: PyTree) -> bool:
    """Whether a factorization proves a minimum, and Newton's step to it gains only rounding errors."""
    flat_x = _flatten(x)
    no_bound = np.full(flat_x.size, np.inf)
    try:
        host = host_problem(problem, HostVariables(x, lambda x: x, -no_bound, no_bound))
        return is_factorized_minimum(host, flat_x.astype(np.float64), None, _NEWTON_ROUNDINGS * host.machine_epsilon)
    except (*NO_DERIVATIVE_ERRORS, FalllineError):
        return False


def _diagnose_data_columns(data: PyTree, prepared: PreparedProblem) -> Causes:
    """Look for causes of slow convergence, such as unequal units, in the columns of the first table in `data`."""
    for leaf in jax.tree.leaves(data):
        if _is_feature_table(leaf, trees.flat_size(prepared.x)):
            return causes_in([_sample_rows(leaf)], inputs.as_unrounded_arrays, trees.real_dtype(prepared.x))
    return Causes()


def _is_feature_table(leaf: PyTree, parameter_count: int) -> bool:
    """Return whether `leaf` looks like a matrix of features, or a stack of such matrices, on the host or one device.

    Such a matrix has more rows than columns, and has at least 2 and at most `parameter_count` columns.
    """
    is_host_array = isinstance(leaf, np.ndarray) or inputs.has_third_party_arrays(leaf)
    is_on_one_device = isinstance(leaf, jax.Array) and not is_traced(leaf) and len(leaf.devices()) == 1
    if not (is_host_array or is_on_one_device):
        return False

    shape = np.shape(leaf)
    if len(shape) not in (2, 3):
        return False
    *row_axes, column_count = shape
    return 1 < column_count <= parameter_count and column_count < math.prod(row_axes)


def _sample_rows(table: PyTree) -> PyTree:
    """Take evenly spaced rows of a table, or of a stack of tables such as the shards of workers.

    A data frame stays one, so that warnings can name its columns.
    """
    if not hasattr(table, "columns"):
        table = np.asarray(table).reshape(-1, np.shape(table)[-1])
    stride = math.ceil(len(table) / _MAX_SAMPLED_ROWS)
    return table[::stride]
