"""Decide what follows SciPy's method: its success stands unless a measurement refutes it, and a failure is repaired.

Throughout, a `result` is that of SciPy's method, and `solved` is the end of a run of the default solver.
"""

from __future__ import annotations

import math

import numpy as np
from scipy.optimize import OptimizeResult

from ..._engine.solved import Solved
from ..._engine.solver import MIN_RELATIVE_DECREASE
from ...core.errors import InputError
from ...core.results.certificate import Verdict
from ...core.results.status import Ending
from ._near_end import find_saddle_escape, search_by_nelder_mead
from ._stages import MinimizeStages
from .arguments import CallsExhausted

__all__ = ["run_stages"]

_MAX_REFINED_VARIABLES = 100  # variables; Newton's steps and a certificate take about 4n gradients
# calls that they may take without a gradient, however few SciPy has needed: enough for 20 variables
_MIN_CALL_ALLOWANCE = 1000

# The search for negative curvature takes a third as many Hessian products as SciPy took steps, within these limits.
_MIN_PRODUCTS = 3
_MAX_PRODUCTS = 20  # enough for negative curvature of a hundredth of the largest
_MAX_SADDLE_ESCAPES = 3  # each repeats SciPy's method

_TRIAL_STEPS = 10  # steps of the default solver within which a false success shows as a lower value
_LONG_TRIAL_STEPS = 60  # the same under constraints or on a kink, where the solver first moves away from the point
_FURTHER_STEPS = 200  # after a false success; Newton's method needs more only on its way to infinity

_SIGNIFICANT_DECREASE = 1e-4  # relative; SciPy's default tolerances leave up to 1e-6
_LARGE_RELATIVE_DECREASE = 1e-2  # relative; no tolerance explains so much
_FEASIBILITY_TOLERANCE = MIN_RELATIVE_DECREASE  # a certificate accepts this relative violation of a constraint
_KINK_RESIDUE = 1e-9  # the fraction of the whole decrease that the search across kinks leaves at a minimum of value 0

_CONVERGED_OR_INTERRUPTED = (Ending.CONVERGED, Ending.INTERRUPTED)  # after these, no further stage runs


def run_stages(stages: MinimizeStages, *, uses_scipy: bool) -> OptimizeResult:
    """Minimize by SciPy's method if `uses_scipy`, and by this library's default solver where that is needed.

    `stages` holds the problem, runs either solver, and counts the steps and calls of all runs against the user's
    limits. Return the result of the last run, in SciPy's form.
    """
    try:
        result = stages.run_scipy(stages.start) if uses_scipy else None
        if result is not None:
            return _verify_or_repair(stages, result, escapes_left=_MAX_SADDLE_ESCAPES)

        # Raise an `InputError` if the user's derivatives disagree with finite differences.
        stages.check_derivatives(stages.start, may_replace=False)

        # Even if the user has chosen no method, `method_name` may hold SciPy's default method. That method has not run
        # yet, so it can serve as a fallback for the default solver.
        has_untried_method = not uses_scipy and bool(stages.method_name)
        if has_untried_method:
            return _solve_with_fallback(stages)
        return stages.to_scipy_result(stages.run_default_solver(stages.start, stages.steps_left))
    except CallsExhausted:
        # The user's limit on the function calls was reached in the middle of a run.
        return stages.result_after_early_stop(Ending.STEP_LIMIT)


def _solve_with_fallback(stages: MinimizeStages) -> OptimizeResult:
    """Minimize with the default solver, and try SciPy's method if the solver ends at an infeasible point.

    SciPy's method is tried only on a small problem with constraints. Return the result in SciPy's form. If the default
    solver ends at a kink, where the objective is not differentiable, that result gets an extra check.
    """
    has_fallback = bool(stages.constraints) and _is_small_problem(stages)

    # Half of the steps are reserved for SciPy's method.
    steps = math.ceil(stages.steps_left / 2) if has_fallback else stages.steps_left
    first_run = stages.run_default_solver(stages.start, steps)
    is_finished = first_run.termination in _CONVERGED_OR_INTERRUPTED or stages.steps_left == 0
    if is_finished or not has_fallback:
        return _to_result_with_kink_check(stages, first_run)

    is_feasible = stages.problem.infeasibility(first_run.run.x) <= _FEASIBILITY_TOLERANCE
    if not is_feasible:
        scipy_result = stages.run_scipy(stages.start)
        if scipy_result is not None and scipy_result.ending in _CONVERGED_OR_INTERRUPTED:
            return _verify_or_repair(stages, scipy_result, _MAX_SADDLE_ESCAPES)

    # SciPy's method was not needed or did not help, so the default solver may use the remaining steps.
    was_cut_short = first_run.termination is Ending.STEP_LIMIT
    if was_cut_short and stages.steps_left > 0:
        continued_run = stages.run_default_solver(first_run.run.x, stages.steps_left)
        return _to_result_with_kink_check(stages, continued_run)
    return _to_result_with_kink_check(stages, first_run)


def _to_result_with_kink_check(stages: MinimizeStages, solver_run: Solved) -> OptimizeResult:
    """Convert a run of the default solver to SciPy's form, with an extra check if the run has ended at a kink.

    At a kink the objective is not differentiable, so no certificate can prove a minimum. On a small problem, two other
    methods check the point instead. The run counts as a success if SciPy's method reaches the same value or a lower
    one, and a Nelder–Mead search cannot improve on the better of the two points.
    """
    may_be_on_kink = _is_on_kink(solver_run) or _has_inexact_hessian(solver_run)
    should_test = may_be_on_kink and stages.steps_left > 0 and _is_small_problem(stages)
    if not should_test:
        return stages.to_scipy_result(solver_run)

    scipy_result = stages.run_scipy(stages.start)
    if scipy_result is None or not scipy_result.success:
        return stages.to_scipy_result(solver_run)

    # If SciPy's method ends at a worse point, it says nothing about the default solver's point.
    scipy_is_worse = _is_clearly_below_scipy(stages, solver_run, scipy_result)
    if scipy_is_worse:
        return stages.to_scipy_result(solver_run)

    scipy_is_better = scipy_result.fun < solver_run.run.value - _SIGNIFICANT_DECREASE * abs(scipy_result.fun)
    best_result = scipy_result if scipy_is_better else stages.to_scipy_result(solver_run)

    if _nelder_mead_finds_lower_value(stages, best_result):
        return OptimizeResult(
            best_result, ending=Ending.UNCERTIFIED, message="uncertified: the value falls along a kink"
        )
    return OptimizeResult(best_result, ending=Ending.CONVERGED, message=scipy_result.message)


def _nelder_mead_finds_lower_value(stages: MinimizeStages, result: OptimizeResult) -> bool:
    """Return whether a Nelder–Mead search from the point of `result` finds a clearly lower value.

    No search is made if the problem has constraints.
    """
    # The tolerance is relative to the value. For a value near 0, it is relative to the decrease over the whole run.
    tolerance = max(MIN_RELATIVE_DECREASE * abs(result.fun), _KINK_RESIDUE * _value_scale(stages, result))
    if stages.constraints:
        return False
    return search_by_nelder_mead(stages.problem, result.x) < result.fun - tolerance


def _verify_or_repair(stages: MinimizeStages, scipy_result: OptimizeResult, escapes_left: int) -> OptimizeResult:
    """Check the result of SciPy's method, improve on it if necessary, and return the final result.

    After a failure, the default solver runs. After a success, the point is tested for being a minimum. If the point is
    a saddle, SciPy's method restarts from a lower point, at most `escapes_left` times.
    """
    was_stopped_by_user = scipy_result.ending in (Ending.STEP_LIMIT, Ending.INTERRUPTED)
    if was_stopped_by_user:
        return scipy_result

    has_succeeded = scipy_result.ending is Ending.CONVERGED and _is_finite(scipy_result)
    if not has_succeeded:
        may_repair = _is_small_problem(stages) or not stages.has_loose_tolerance
        return _repair_scipy_failure(stages, scipy_result) if may_repair else scipy_result

    try:
        tested_result = _test_success(stages, scipy_result, escapes_left)
        if tested_result is not None:
            return tested_result
        lower_point = _find_point_below_saddle(stages, scipy_result) if escapes_left else None
    except CallsExhausted:  # the limit on the function calls was reached during the tests
        return scipy_result
    except InputError as error:
        # The user's function may fail at a test point that SciPy would not have tried. Then the success stands.
        has_user_function_failed = error.__cause__ is not None
        if has_user_function_failed:
            return scipy_result
        raise

    if lower_point is None:
        return scipy_result
    restarted_result = stages.run_scipy(lower_point)
    if restarted_result is None:
        return scipy_result
    return _verify_or_repair(stages, restarted_result, escapes_left - 1)


def _find_point_below_saddle(stages: MinimizeStages, scipy_result: OptimizeResult) -> np.ndarray | None:
    """Search for a point below SciPy's result along a direction of negative curvature.

    The cost of the search is in proportion to the steps taken so far. Return None if no lower point is found, or if the
    problem has constraints.
    """
    if stages.constraints:
        return None
    max_hessian_products = min(max(stages.steps // 3, _MIN_PRODUCTS), _MAX_PRODUCTS)
    return find_saddle_escape(stages.problem, stages.problem.clip_to_bounds(scipy_result.x), max_hessian_products)


def _test_success(stages: MinimizeStages, scipy_result: OptimizeResult, escapes_left: int) -> OptimizeResult | None:
    """Test whether a successful run of SciPy's method has reached a minimum, and continue the run if it has not.

    Three tests are considered, each only if it applies and is affordable. `stages` holds the problem and the user's
    settings, and runs the solvers. `escapes_left` is the number of times that the method may still be restarted to
    escape from a saddle.

    Return the final result, or None if no test has decided.
    """
    # Test 1: if a Hessian is affordable, take Newton steps to full accuracy, and test the last point for a minimum.
    if _is_small_problem(stages) and not stages.has_loose_tolerance and _can_afford_hessian(stages):
        # A quick run uses finite differences with fixed steps. These are too coarse for trust-constr, which promises a
        # gradient below 1e-8.
        may_be_quick = stages.method_name != "trust-constr"
        newton_run = stages.refine_and_certify(scipy_result.x, stages.steps_left, is_quick=may_be_quick)
        return _continue_to_minimum(stages, scipy_result, newton_run)

    # Test 2: run again with better finite differences. SciPy's step of 1.5e-8 may not have changed the value at all,
    # which is likely if the method has never moved, or if the function computes in float32.
    has_stayed_at_start = np.array_equal(scipy_result.x, stages.start)
    if stages.uses_scipy_differences and (has_stayed_at_start or _has_single_precision(stages, scipy_result)):
        rerun = _rerun_with_adaptive_differences(stages, scipy_result)
        if rerun is not None:
            return _verify_or_repair(stages, rerun, escapes_left)

    # Test 3: classify the point without taking a step. This is done if the run has never moved, since it may have
    # started at a saddle or on a plateau. It is also done with constraints, for which no cheaper test exists.
    if _is_small_problem(stages) and (stages.constraints or has_stayed_at_start):
        classified_run = stages.refine_and_certify(scipy_result.x, steps=0, is_quick=True)
        if _is_saddle_or_plateau(classified_run):
            return _continue_to_minimum(stages, scipy_result, classified_run)
        return scipy_result
    return None


def _rerun_with_adaptive_differences(stages: MinimizeStages, scipy_result: OptimizeResult) -> OptimizeResult | None:
    """Continue SciPy's method from its result, with finite differences that suit the precision of the function.

    Return the new result if its value is clearly lower, or if the user has interrupted the run. Otherwise return None.
    """
    stages.use_adaptive_differences()
    rerun = stages.run_scipy(scipy_result.x)
    if rerun is None:
        return None

    threshold = scipy_result.fun - _SIGNIFICANT_DECREASE * _value_scale(stages, scipy_result)
    if rerun.ending is Ending.INTERRUPTED or rerun.fun < threshold:
        return rerun
    return None


def _continue_to_minimum(stages: MinimizeStages, scipy_result: OptimizeResult, newton_run: Solved) -> OptimizeResult:
    """Continue from a successful result of SciPy's method toward a certified minimum, and return the final result.

    `newton_run` is a run of Newton steps from SciPy's point, with a certificate that classifies the end of that run.
    """
    if newton_run.termination in _CONVERGED_OR_INTERRUPTED:
        return stages.to_scipy_result(newton_run)

    # A wrong derivative may have spoiled the Newton steps. If the check finds one, finite differences replace it.
    stages.check_derivatives(scipy_result.x, may_replace=True)

    # Repeat the Newton steps from their last point, unless the function is flat there. `is_quick=False` adapts the
    # steps of the finite differences to the function, which is slower but more accurate.
    if _is_on_plateau(newton_run):
        last_newton_run = newton_run
    else:
        last_point = newton_run.run.x
        last_newton_run = stages.refine_and_certify(last_point, stages.steps_left, is_quick=False)
    if last_newton_run.termination in _CONVERGED_OR_INTERRUPTED:
        return stages.to_scipy_result(last_newton_run)

    # SciPy's success stands if there is no evidence against it: no certificate at all, or one that finds neither a
    # slope nor negative curvature.
    if last_newton_run.certificate is None or last_newton_run.certificate.verdict is Verdict.SECOND_ORDER_STATIONARY:
        return scipy_result

    # The point is doubtful. A short run of the default solver shows whether a lower value exists.
    return _test_by_trial_run(stages, scipy_result, last_newton_run)


def _test_by_trial_run(stages: MinimizeStages, scipy_result: OptimizeResult, newton_run: Solved) -> OptimizeResult:
    """Test a doubtful success of SciPy's method by a short trial run of the default solver.

    The trial starts at the end of `newton_run`, a run of Newton steps from SciPy's point that has not converged.

    SciPy's result is kept if the trial finds nothing better, unless the Newton steps have shown a saddle or a plateau.
    Otherwise the default solver's result is returned.
    """
    trial = _run_trial(stages, newton_run)
    is_known_nonminimum = _is_saddle_or_plateau(newton_run)

    # Keep SciPy's result if the trial has converged to another local minimum with a higher value.
    has_converged = trial.termination is Ending.CONVERGED
    may_keep_scipy_point = not is_known_nonminimum
    if has_converged and may_keep_scipy_point and _is_above_scipy(stages, trial, scipy_result):
        return scipy_result

    # Any other converged trial is final, and so is an interrupted one.
    if trial.termination in _CONVERGED_OR_INTERRUPTED:
        return stages.to_scipy_result(trial)

    # The trial is unfinished. Keep SciPy's result unless the trial is clearly lower.
    has_found_lower_value = _is_clearly_below_scipy(stages, trial, scipy_result)
    if may_keep_scipy_point and not has_found_lower_value:
        return scipy_result

    # SciPy's point is no minimum. Give the trial more steps, and decide whether its end counts as a success.
    extended_trial = _extend_trial(stages, scipy_result, newton_run, trial)
    return _judge_continued_run(stages, scipy_result, newton_run, extended_trial)


def _run_trial(stages: MinimizeStages, newton_run: Solved) -> Solved:
    """Take a limited number of further steps from the end of `newton_run`, to see whether the value still falls."""
    if _is_on_kink(newton_run):
        return stages.search_kinks(newton_run, min(stages.steps_left, _LONG_TRIAL_STEPS))
    trial_steps = _LONG_TRIAL_STEPS if stages.constraints else _TRIAL_STEPS
    return stages.run_default_solver(newton_run.run.x, min(stages.steps_left, trial_steps))


def _extend_trial(stages: MinimizeStages, scipy_result: OptimizeResult, newton_run: Solved, trial: Solved) -> Solved:
    """Give more steps to a short trial run of the default solver, if the trial is promising.

    The `trial` has started at the last point of `newton_run`. The trial continues in two cases. If the objective has a
    kink at that point, a method for nonsmooth functions takes over. If the trial has used up its steps at a value far
    below that of `scipy_result`, the default solver goes on.

    Each `Solved` bundles the raw `run` with its certificate and its `termination`, the reason why it ended.
    """

    def has_hit_internal_limit(run: Solved) -> bool:
        """Return whether the run has stopped at a step limit, although the user allows more steps."""
        return run.termination is Ending.STEP_LIMIT and stages.steps_left > 0

    if _is_on_kink(newton_run):
        extended_trial = stages.search_kinks(trial, stages.steps_left)
    elif has_hit_internal_limit(trial) and _is_clearly_below_scipy(
        stages, trial, scipy_result, margin=_LARGE_RELATIVE_DECREASE
    ):
        extended_trial = stages.run_default_solver(trial.run.x, min(stages.steps_left, _FURTHER_STEPS))
    else:
        extended_trial = trial

    # The user cannot raise the internal step limit of a trial, so the status must not name that limit as the cause.
    if has_hit_internal_limit(extended_trial):
        return extended_trial._replace(run=extended_trial.run.with_ending(Ending.UNCERTIFIED))
    return extended_trial


def _judge_continued_run(
    stages: MinimizeStages, scipy_result: OptimizeResult, newton_run: Solved, solver_run: Solved
) -> OptimizeResult:
    """Build the result of a run that has improved on SciPy's successful result, and decide whether it is a success.

    The run normally keeps its own status. But an inconclusive run is upgraded to a success, since SciPy has already
    succeeded at a worse point. That needs a certificate which shows nothing against the new point.

    **Arguments:**
    - `newton_run`: the Newton steps that have examined SciPy's point.
    - `solver_run`: the default solver's run to the better point.
    """
    result = stages.to_scipy_result(solver_run)
    is_inconclusive = solver_run.termination in (Ending.UNCERTIFIED, Ending.STEP_LIMIT)

    # Each early return leaves the run's own status unchanged.
    if not is_inconclusive:
        return result

    # There is no upgrade for a point that is unexamined, a saddle or a plateau.
    if solver_run.certificate is None or _is_saddle_or_plateau(solver_run):
        return result

    # A nonzero gradient after a large decrease suggests that the value can fall further.
    verdict = solver_run.certificate.verdict
    has_nonzero_gradient = verdict is Verdict.NOT_STATIONARY
    may_fall_further = has_nonzero_gradient and _is_clearly_below_scipy(
        stages, solver_run, scipy_result, margin=_LARGE_RELATIVE_DECREASE
    )

    # If SciPy had stopped where the function is flat (a plateau), the run must have reached a stationary point.
    is_unresolved_plateau = _is_on_plateau(newton_run) and verdict is not Verdict.SECOND_ORDER_STATIONARY
    if may_fall_further or is_unresolved_plateau:
        return result

    # Upgrade the status to a success.
    result.update(ending=Ending.CONVERGED, message=f"{scipy_result.message}; then {result.message}")
    return result


def _repair_scipy_failure(stages: MinimizeStages, scipy_result: OptimizeResult) -> OptimizeResult:
    """Run the default solver after SciPy's method has failed, and return the result of the best attempt.

    The first attempt starts at SciPy's last point, if that point is usable. If the first attempt fails too, a second
    attempt starts at the initial point.
    """
    # Raise an `InputError` if the user's derivatives disagree with finite differences, instead of replacing them.
    stages.check_derivatives(stages.start, may_replace=False)

    attempts: list[Solved] = []
    should_restart = True
    is_last_point_usable = _is_finite(scipy_result) and not np.array_equal(scipy_result.x, stages.start)
    if is_last_point_usable:
        continued_run = stages.run_default_solver(scipy_result.x, stages.steps_left)
        attempts.append(continued_run)
        has_failed = continued_run.termination not in _CONVERGED_OR_INTERRUPTED
        should_restart = has_failed and stages.steps_left > 0
    if should_restart:
        attempts.append(stages.run_default_solver(stages.start, stages.steps_left))

    def rank(attempt: Solved) -> tuple[bool, bool, float]:
        """Prefer a converged or interrupted run, then a feasible and finite run, then the lower value."""
        is_unfinished = attempt.termination not in _CONVERGED_OR_INTERRUPTED
        is_unusable = attempt.termination in (Ending.INFEASIBLE, Ending.DIVERGED)
        return is_unfinished, is_unusable, attempt.run.value

    return stages.to_scipy_result(min(attempts, key=rank))


def _is_small_problem(stages: MinimizeStages) -> bool:
    return len(stages.start) <= _MAX_REFINED_VARIABLES


def _is_finite(scipy_result: OptimizeResult) -> bool:
    return bool(np.isfinite(scipy_result.x.sum() + scipy_result.fun))


def _is_clearly_below_scipy(
    stages: MinimizeStages, solver_run: Solved, scipy_result: OptimizeResult, margin: float = _SIGNIFICANT_DECREASE
) -> bool:
    """Return whether the default solver has ended below SciPy's result, by this relative `margin`."""
    if solver_run.termination is Ending.INFEASIBLE:
        return False
    return solver_run.run.value < scipy_result.fun - margin * _value_scale(stages, scipy_result)


def _is_above_scipy(stages: MinimizeStages, solver_run: Solved, scipy_result: OptimizeResult) -> bool:
    """Return whether the default solver has ended clearly above SciPy's result, and that result is feasible."""
    is_above = solver_run.run.value > scipy_result.fun + _SIGNIFICANT_DECREASE * _value_scale(stages, scipy_result)
    return bool(
        is_above and (not stages.constraints or stages.problem.infeasibility(scipy_result.x) <= MIN_RELATIVE_DECREASE)
    )


def _value_scale(stages: MinimizeStages, scipy_result: OptimizeResult) -> float:
    """Return what a change of the result's value is compared with: that value, or near 0 the run's whole decrease."""
    total_decrease = abs(stages.functions.objective.first_value - scipy_result.fun)
    return max(abs(scipy_result.fun), min(total_decrease, 1))


def _has_single_precision(stages: MinimizeStages, scipy_result: OptimizeResult) -> bool:
    """Return whether the first and the last value fit into float32, whatever their type."""
    values = np.append(scipy_result.fun, stages.functions.objective.first_value).astype(float)
    return np.array_equal(values.astype(np.float32), values)


def _can_afford_hessian(stages: MinimizeStages) -> bool:
    """Return whether four Hessians by differences at most double the calls. Under constraints no check is cheaper."""
    if stages.functions.gradient.function or stages.constraints:
        return True
    n = len(stages.start)
    calls_of_four_hessians = 2 * n * (n + 3)
    return calls_of_four_hessians <= max(stages.functions.objective.calls, _MIN_CALL_ALLOWANCE)


def _is_saddle_or_plateau(solver_run: Solved) -> bool:
    """Return whether the point is one at which no tolerance excuses a success."""
    is_saddle = solver_run.certificate is not None and solver_run.certificate.verdict is Verdict.STRICT_SADDLE
    return is_saddle or _is_on_plateau(solver_run)


def _is_on_plateau(solver_run: Solved) -> bool:
    return solver_run.certificate is not None and solver_run.certificate.obstacle == "plateau"


def _has_inexact_hessian(solver_run: Solved) -> bool:
    """Return whether only the error of the Hessian denies a success, as on the edge of a squared hinge."""
    if solver_run.termination is not Ending.UNCERTIFIED or solver_run.certificate is None:
        return False
    return solver_run.certificate.verdict is Verdict.SECOND_ORDER_STATIONARY and solver_run.certificate.step is None


def _is_on_kink(solver_run: Solved) -> bool:
    if solver_run.termination is not Ending.UNCERTIFIED or solver_run.certificate is None:
        return False
    return solver_run.certificate.obstacle == "kink"
