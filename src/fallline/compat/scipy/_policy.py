"""Decide what follows SciPy's method: its success stands unless a measurement refutes it, and a failure is repaired.

Throughout, a `result` is that of SciPy's method, and `solved` is the end of a run of the default solver.
"""

from __future__ import annotations

import math

import numpy as np
from scipy.optimize import OptimizeResult

from ..._engine.solver import MIN_RELATIVE_DECREASE, Solved
from ...core.errors import InputError
from ...core.results.certificate import Verdict
from ...core.results.status import Ending
from ._near_end import find_saddle_escape, search_by_nelder_mead
from ._stages import MinimizeStages, with_termination
from .arguments import CallsExhausted

__all__ = ["run_stages"]

_MAX_REFINED_VARIABLES = 100  # variables; Newton's steps and a certificate take about 4n gradients
_MIN_CALL_ALLOWANCE = (
    1000  # calls that they may take without a gradient, however few SciPy has needed: enough for 20 variables
)

# The search for negative curvature takes a third as many Hessian products as SciPy took steps, within these limits.
_MIN_PRODUCTS = 3
_MAX_PRODUCTS = 20  # enough for negative curvature of a hundredth of the largest
_MAX_SADDLE_ESCAPES = 3  # each repeats SciPy's method

_TRIAL_STEPS = 10  # steps of the default solver within which a false success shows as a lower value
_LONG_TRIAL_STEPS = 60  # the same under constraints or on a kink, where the solver first moves away from the point
_FURTHER_STEPS = 200  # after a false success; Newton's method needs more only on its way to infinity

_SIGNIFICANT_DECREASE = 1e-4  # relative; SciPy's default tolerances leave up to 1e-6
_REFUTING_DECREASE = 1e-2  # relative; no tolerance explains so much
_KINK_RESIDUE = 1e-9  # the fraction of the whole decrease that the search across kinks leaves at a minimum of value 0

_FINAL_TERMINATIONS = (Ending.CONVERGED, Ending.INTERRUPTED)  # after these, no further stage runs


def run_stages(stages: MinimizeStages, *, uses_scipy: bool) -> OptimizeResult:
    """Minimize by SciPy's method if `uses_scipy`, and by this library's default solver where that is needed.

    `stages` holds the problem, runs either solver, and counts the steps and calls of all runs against the user's
    limits. Return the result of the last run, in SciPy's form.
    """
    try:
        # `run_scipy` gives None if the method cannot take the problem, or breaks down.
        result = stages.run_scipy(stages.start) if uses_scipy else None
        if result is not None:
            return _review_result(stages, result, _MAX_SADDLE_ESCAPES)

        # The default solver runs from the start, and a wrong derivative is an error. SciPy's method, if one is named
        # and has not run, remains as a fallback.
        stages.check_derivatives(stages.start, may_replace=False)
        has_untried_method = not uses_scipy and bool(stages.method_name)
        if has_untried_method:
            return _solve_with_fallback(stages)
        return stages.to_scipy_result(stages.run_default_solver(stages.start, stages.steps_left))
    except CallsExhausted:
        # The user's limit on the function calls was reached in the middle of a run.
        return stages.result_after_early_stop(Ending.STEP_LIMIT)


def _solve_with_fallback(stages: MinimizeStages) -> OptimizeResult:
    """Run the default solver from the start, and fall back on SciPy's method if it stays infeasible.

    That may happen at a kink. The fallback exists only for a small problem with constraints. A run's ending is final if
    it has converged or was interrupted. Return the result in SciPy's form.
    """
    has_fallback = bool(stages.constraints) and _is_small_problem(stages)

    # The default solver leaves half of the steps to SciPy's method, and later gets back those that remain.
    steps = math.ceil(stages.steps_left / 2) if has_fallback else stages.steps_left
    solved = stages.run_default_solver(stages.start, steps)
    if not has_fallback or solved.termination in _FINAL_TERMINATIONS or not stages.steps_left:
        return _confirm_kink(stages, solved)

    # `MIN_RELATIVE_DECREASE` is the tolerance of a certificate, 1e-6.
    is_feasible = stages.problem.infeasibility(solved.run.x) <= MIN_RELATIVE_DECREASE
    scipy_result = None if is_feasible else stages.run_scipy(stages.start)
    if scipy_result is not None and scipy_result.ending in _FINAL_TERMINATIONS:
        return _review_result(stages, scipy_result, _MAX_SADDLE_ESCAPES)

    # SciPy's method was not needed or did not help, so the default solver continues if it was cut short.
    if solved.run.status.ending is Ending.STEP_LIMIT and stages.steps_left:
        solved = stages.run_default_solver(solved.run.x, stages.steps_left)
    return _confirm_kink(stages, solved)


def _confirm_kink(stages: MinimizeStages, solver_run: Solved) -> OptimizeResult:
    """Convert the default solver's run `solver_run` to a result. If a kink left it uncertified, try to confirm it.

    No certificate can be given at a kink. On a small problem, the run still counts as a success if SciPy's method
    succeeds with a value that is as low and, without constraints, a Nelder–Mead search from the better of the two
    points finds nothing lower.
    """
    if not (_is_on_kink(solver_run) and stages.steps_left and _is_small_problem(stages)):
        return stages.to_scipy_result(solver_run)

    # SciPy's method confirms nothing if it fails, or ends clearly above the default solver.
    scipy_result = stages.run_scipy(stages.start)
    if scipy_result is None or not scipy_result.success or _is_below_scipy(stages, solver_run, scipy_result):
        return stages.to_scipy_result(solver_run)

    scipy_is_better = scipy_result.fun < solver_run.run.value - _SIGNIFICANT_DECREASE * abs(scipy_result.fun)
    best_result = scipy_result if scipy_is_better else stages.to_scipy_result(solver_run)

    # The tolerance is relative to the value (`MIN_RELATIVE_DECREASE` is 1e-6), or near 0 to the run's whole decrease.
    tolerance = max(MIN_RELATIVE_DECREASE * abs(best_result.fun), _KINK_RESIDUE * _value_scale(stages, best_result))
    if not stages.constraints and search_by_nelder_mead(stages.problem, best_result.x) < best_result.fun - tolerance:
        return OptimizeResult(
            best_result, ending=Ending.UNCERTIFIED, message="uncertified: the value falls along a kink"
        )
    return OptimizeResult(best_result, ending=Ending.CONVERGED, message=scipy_result.message)


def _review_result(stages: MinimizeStages, scipy_result: OptimizeResult, escapes_left: int) -> OptimizeResult:
    """Return the final result after a run of SciPy's method: repair its failure, or test its success and improve on it.

    `scipy_result.ending` says how that run has ended. `escapes_left` is how often the method may still be restarted
    from a point below a saddle.
    """
    # The user's limits and callback are respected.
    if scipy_result.ending in (Ending.STEP_LIMIT, Ending.INTERRUPTED):
        return scipy_result

    # After a failure the default solver takes over, unless the problem is large and the user's tolerances are loose.
    if scipy_result.ending is not Ending.CONVERGED or not _is_finite(scipy_result):
        may_repair = _is_small_problem(stages) or not stages.has_loose_tolerance
        return _repair_scipy_failure(stages, scipy_result) if may_repair else scipy_result

    try:
        decided_result = _test_success(stages, scipy_result, escapes_left)
        if decided_result is not None:
            return decided_result

        # No affordable test has decided. Look for negative curvature, at a cost in proportion to SciPy's steps.
        if stages.constraints or not escapes_left:
            return scipy_result
        max_hessian_products = min(max(stages.steps // 3, _MIN_PRODUCTS), _MAX_PRODUCTS)
        lower_point = find_saddle_escape(stages.problem, stages.problem.inside(scipy_result.x), max_hessian_products)
    except CallsExhausted:  # the limit on the function calls was reached during the tests
        return scipy_result
    except InputError as error:
        # An error with a cause wraps one of the user's function, at a point that SciPy would not have tried.
        if error.__cause__ is None:
            raise
        return scipy_result

    restarted = None if lower_point is None else stages.run_scipy(lower_point)
    return scipy_result if restarted is None else _review_result(stages, restarted, escapes_left - 1)


def _test_success(stages: MinimizeStages, scipy_result: OptimizeResult, escapes_left: int) -> OptimizeResult | None:
    """Test a success of SciPy's method with a certificate or with better differences, where that is affordable.

    Return the final result, or None if no such test has decided. `stages.refine_and_certify` takes Newton steps and
    certifies their end; `is_quick` lets it use cheaper differences with fixed steps. `escapes_left` is how often the
    method may still be restarted from below a saddle.
    """
    # The full test needs a Hessian, and is made only if the user's tolerances ask for full accuracy.
    if _is_small_problem(stages) and not stages.has_loose_tolerance and _can_afford_hessian(stages):
        # The status of trust-constr promises a gradient below 1e-8, which fixed steps do not resolve.
        refined = stages.refine_and_certify(
            scipy_result.x, stages.steps_left, is_quick=stages.method_name != "trust-constr"
        )
        return _continue_to_minimum(stages, scipy_result, refined)

    has_moved = not np.array_equal(scipy_result.x, stages.start)
    if stages.uses_scipy_differences and (not has_moved or _has_single_precision(stages, scipy_result)):
        # SciPy's difference step of 1.5e-8 may not have changed the value at all. Run its method again with steps that
        # suit the function's precision, and review that run if it ends clearly lower.
        stages.use_adaptive_differences()
        rerun = stages.run_scipy(scipy_result.x)
        if rerun is not None:
            threshold = scipy_result.fun - _SIGNIFICANT_DECREASE * _value_scale(stages, scipy_result)
            if rerun.ending is Ending.INTERRUPTED or rerun.fun < threshold:
                return _review_result(stages, rerun, escapes_left)

    # Otherwise examine the point without moving it, and continue only from a saddle or a plateau.
    if _is_small_problem(stages) and (stages.constraints or not has_moved):
        examined = stages.refine_and_certify(scipy_result.x, steps=0, is_quick=True)
        return _continue_to_minimum(stages, scipy_result, examined) if _is_saddle_or_plateau(examined) else scipy_result
    return None


def _continue_to_minimum(stages: MinimizeStages, scipy_result: OptimizeResult, newton_run: Solved) -> OptimizeResult:
    """Continue from a success of SciPy's method toward a certified minimum, and return the final result.

    `scipy_result` is SciPy's, and `newton_run` is the run of Newton steps from its point, with the certificate of its
    end. An ending is final if the run has converged or was interrupted. If no minimum is certified, SciPy's success
    stands, unless it is at a saddle or on a plateau, or the value keeps falling.
    """
    # The first attempt may have failed because of a wrong derivative, which differences then replace, or because of its
    # cheap differences. Try again, unless Newton's method has no step, as on a plateau.
    if newton_run.termination not in _FINAL_TERMINATIONS:
        stages.check_derivatives(scipy_result.x, may_replace=True)
        if not _is_on_plateau(newton_run):
            newton_run = stages.refine_and_certify(newton_run.run.x, stages.steps_left)
    if newton_run.termination in _FINAL_TERMINATIONS:
        return stages.to_scipy_result(newton_run)

    # Nothing speaks against SciPy's success if there is no certificate, or if it finds no direction of descent.
    if newton_run.certificate is None or newton_run.certificate.verdict is Verdict.SECOND_ORDER_STATIONARY:
        return scipy_result

    # A short trial of the default solver shows whether the value falls further.
    if _is_on_kink(newton_run):
        trial = stages.search_kinks(newton_run, min(stages.steps_left, _LONG_TRIAL_STEPS))
    else:
        trial_steps = _LONG_TRIAL_STEPS if stages.constraints else _TRIAL_STEPS
        trial = stages.run_default_solver(newton_run.run.x, min(stages.steps_left, trial_steps))

    # A trial that converges above SciPy's value has been led into another basin by the barrier method.
    is_false_success = _is_saddle_or_plateau(newton_run)
    if trial.termination is Ending.CONVERGED and not is_false_success and _is_above_scipy(stages, trial, scipy_result):
        return scipy_result
    if trial.termination in _FINAL_TERMINATIONS:
        return stages.to_scipy_result(trial)
    if not (_is_below_scipy(stages, trial, scipy_result) or is_false_success):
        return scipy_result

    # SciPy's point was not a minimum, so the trial goes on if that is promising, and its end is reported.
    extended_trial = _extend_trial(stages, scipy_result, newton_run, trial)
    return _describe_continuation(stages, scipy_result, newton_run, extended_trial)


def _extend_trial(stages: MinimizeStages, scipy_result: OptimizeResult, newton_run: Solved, trial: Solved) -> Solved:
    """Give more steps to a `trial` of the default solver that is on a kink, or far below SciPy's `scipy_result`."""
    was_cut_short = trial.termination is Ending.STEP_LIMIT and stages.steps_left
    if _is_on_kink(newton_run):
        trial = stages.search_kinks(trial, stages.steps_left)
    elif was_cut_short and _is_below_scipy(stages, trial, scipy_result, _REFUTING_DECREASE):
        trial = stages.run_default_solver(trial.run.x, min(stages.steps_left, _FURTHER_STEPS))

    # The caller cannot raise the step limit of a trial, so the status must not suggest that.
    if trial.termination is Ending.STEP_LIMIT and stages.steps_left:
        return trial._replace(run=with_termination(trial.run, Ending.UNCERTIFIED))
    return trial


def _describe_continuation(
    stages: MinimizeStages, scipy_result: OptimizeResult, newton_run: Solved, solver_run: Solved
) -> OptimizeResult:
    """Return the result of the run `solver_run`, which has continued from SciPy's success to a better point.

    Even without a certificate that is a success, unless the value is still falling far below SciPy's, or SciPy's point
    (`newton_run`) was on a plateau and the new one is not stationary either.
    """
    continued = stages.to_scipy_result(solver_run)
    is_undecided = solver_run.termination in (Ending.UNCERTIFIED, Ending.STEP_LIMIT) and not _is_saddle_or_plateau(
        solver_run
    )
    if solver_run.certificate is None or not is_undecided:
        return continued

    verdict = solver_run.certificate.verdict
    is_falling = verdict is Verdict.NOT_STATIONARY and _is_below_scipy(
        stages, solver_run, scipy_result, _REFUTING_DECREASE
    )
    is_unresolved_plateau = _is_on_plateau(newton_run) and verdict is not Verdict.SECOND_ORDER_STATIONARY
    if not (is_falling or is_unresolved_plateau):
        continued.update(ending=Ending.CONVERGED, message=f"{scipy_result.message}; then {continued.message}")
    return continued


def _repair_scipy_failure(stages: MinimizeStages, scipy_result: OptimizeResult) -> OptimizeResult:
    """Run the default solver after SciPy's method has failed with this `scipy_result`, and return the best outcome.

    It starts at SciPy's last point, if that is finite and not the initial one. Unless that run converges or is
    interrupted, another starts at the initial point, with the steps that are left.
    """
    # A wrong derivative may have caused the failure, and raises an error here.
    stages.check_derivatives(stages.start, may_replace=False)
    attempts = []
    if _is_finite(scipy_result) and not np.array_equal(scipy_result.x, stages.start):
        attempts.append(stages.run_default_solver(scipy_result.x, stages.steps_left))
    if not attempts or (attempts[0].ending not in _FINAL_TERMINATIONS and stages.steps_left):
        attempts.append(stages.run_default_solver(stages.start, stages.steps_left))

    def rank(solved: Solved) -> tuple[bool, bool, float]:
        """Prefer a finished run, then a feasible and finite one, then the lower value."""
        is_unfinished = solved.termination not in _FINAL_TERMINATIONS
        is_unusable = solved.termination in (Ending.INFEASIBLE, Ending.DIVERGED)
        return is_unfinished, is_unusable, solved.run.value

    return stages.to_scipy_result(min(attempts, key=rank))


def _is_small_problem(stages: MinimizeStages) -> bool:
    return len(stages.start) <= _MAX_REFINED_VARIABLES


def _is_finite(scipy_result: OptimizeResult) -> bool:
    return bool(np.isfinite(scipy_result.x.sum() + scipy_result.fun))


def _is_below_scipy(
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


def _is_on_kink(solver_run: Solved) -> bool:
    if solver_run.termination is not Ending.UNCERTIFIED or solver_run.certificate is None:
        return False
    return solver_run.certificate.obstacle == "kink"
