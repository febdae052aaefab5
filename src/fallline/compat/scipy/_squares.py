"""The default solver on a sum of squares, with the caller's tolerances, and no worse than SciPy's method."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares

from ..._engine.loop import IterationMonitor, Run, run_on_host
from ..._engine.problem.functions import MAX_DENSE_VARIABLES
from ..._engine.problem.matrices import dense
from ..._engine.problem.objectives import Squares
from ..._engine.problem.problem import HostProblem
from ..._engine.solved import Solved
from ..._engine.solver import MIN_RELATIVE_DECREASE, DefaultSolver
from ...core.results.status import Ending
from ._errors import is_from_user
from ._gauss_newton_check import passes_for_minimum
from ._residuals import CountedResiduals, SparseResiduals
from .arguments import CallsExhausted

__all__ = ["Tolerances", "solve_least_squares"]

_MAX_SCIPY_CALLS = 100  # for SciPy's method, not counting differences; it has only to reach its basin
_MAX_TIGHT_LIMIT = 200  # calls; SciPy's method may use all of so few, since it needs none for checks
_MAX_CERTIFICATE_JACOBIANS = 2  # for each step of the run, unless the certificate takes few calls anyway
_FEW_CERTIFICATE_CALLS = 1000  # enough for 20 variables, as in `minimize`
_MIN_TOLERANCE = MIN_RELATIVE_DECREASE**1.5  # for the same reason it need not converge further
_MIN_LOOSE_TOLERANCE = MIN_RELATIVE_DECREASE  # a tolerance is loose if it is at least that of a certificate
_MAX_STEPS_BEHIND_SCIPY = 50  # steps after which a run that is still above SciPy's end continues from there
_SAME_MINIMUM_TOLERANCE = 1e-3  # relative difference of the values; within it both are the same minimum, or as good


class Tolerances(NamedTuple):
    """SciPy's tolerances of the relative decrease, the relative step and the gradient."""

    ftol: float | None
    xtol: float | None
    gtol: float | None


class _Progress:
    """The lowest iterate of all methods so far, which is the result if the calls run out."""

    def __init__(self, problem: HostProblem):
        self.objective = problem.objective
        self.x = problem.template
        self.residuals = self.objective.function.values(self.x)
        self.first_value = self.value = self.objective.uncounted_value(self.x)
        self.converged_value = np.inf  # the lowest at which a method has converged
        self.examined: tuple[Solved, np.ndarray] | None = None  # the last end with a certificate, and its residuals

    def record(self, x: np.ndarray) -> None:
        """Record the point at which the residuals were last evaluated."""
        value = self.objective.uncounted_value(x)
        if value < self.value:
            self.x, self.value, self.residuals = x.copy(), value, self.objective.function.values(x)

    def has_stayed_at(self, value: float) -> bool:
        """Return whether no iterate is clearly below this value."""
        near_zero = _MIN_TOLERANCE * min(self.first_value, 1)
        return value <= (1 + _SAME_MINIMUM_TOLERANCE) * self.value + near_zero


class _StoppingTest:
    """The default solver's callback. It ends the run at a loose tolerance, or if it stays above `scipy_value`."""

    def __init__(self, solver: DefaultSolver, tolerances: Tolerances, scipy_value: float, progress: _Progress):
        """Set up the stopping test at the solver's initial point. `scipy_value` is the cost that SciPy has reached."""
        self.solver = solver
        self.scipy_value = scipy_value
        self.progress = progress

        # A large tolerance asks for a rough answer, and may end the run early. A small or missing tolerance is switched
        # off by the value 0, so that the run continues to full precision.
        self.tolerances: list[float] = []
        for tolerance in tolerances:
            if tolerance and tolerance >= _MIN_LOOSE_TOLERANCE:
                self.tolerances.append(tolerance)
            else:
                self.tolerances.append(0.0)

        # The first step is compared with the initial point. This evaluation does not count toward the reported calls.
        initial_point = solver.problem.template  # The problem keeps its initial point as an example of a point.
        self.previous_x = initial_point
        self.previous_value = solver.problem.objective.uncounted_value(initial_point)
        self.steps = 0
        self.meets_tolerance = False
        self.is_stopped_by_user = False

    def is_behind_scipy(self, value: float) -> bool:
        """Return whether SciPy's method has ended clearly below this value."""
        return self.scipy_value < (1 - _SAME_MINIMUM_TOLERANCE) * value

    def __call__(self, x: np.ndarray, value: float) -> bool:
        """Record the solver's step to `x`, call the user's callback, and return whether the run must end.

        The run ends if the callback asks for that, or if the step meets one of SciPy's tolerances. The run also ends
        if, after many steps, its value is still clearly above the value that SciPy's method has reached.
        """
        self.steps += 1
        if value < self.progress.value:
            self.progress.record(x)
        user_callback = self.solver.step_callback
        self.is_stopped_by_user = bool(user_callback and user_callback(x.copy(), value))

        # A rejected step leaves the point unchanged, and would meet any tolerance. So only a step that lowers the value
        # updates `meets_tolerance`. A tolerance of 0 is switched off.
        has_decreased = value < self.previous_value
        has_active_tolerance = any(self.tolerances)
        if has_decreased and has_active_tolerance:
            self.meets_tolerance = self._step_meets_tolerance(x, value)
        self.previous_x = x
        self.previous_value = value

        gives_up = self.steps >= _MAX_STEPS_BEHIND_SCIPY and self.is_behind_scipy(value)
        return self.is_stopped_by_user or self.meets_tolerance or gives_up

    def _step_meets_tolerance(self, x: np.ndarray, value: float) -> bool:
        """Apply SciPy's tests of the decrease, the step length and the gradient to the latest step, to `x`."""
        ftol, xtol, gtol = self.tolerances
        if self.previous_value - value < ftol * value:
            return True
        if np.linalg.norm(x - self.previous_x) < xtol * (xtol + np.linalg.norm(x)):
            return True
        return bool(np.max(np.abs(self.solver.problem.objective.gradient(x))) < gtol)


def solve_least_squares(solver: DefaultSolver, method: str, tolerances: Tolerances) -> Solved:
    """Minimize a sum of squares with the default solver, and end no higher than SciPy's `least_squares` would.

    SciPy's `method` runs first. The default solver then runs from the same initial point. If the default solver ends
    clearly above SciPy's value, it runs again from SciPy's point.

    Return the last run, or the lowest iterate if the calls run out. A certificate that was not needed is missing.
    """
    problem = solver.problem
    function = problem.objective.function
    assert isinstance(function, CountedResiduals)
    progress = _Progress(problem)
    try:
        solved = _run_methods(solver, function, method, tolerances, progress)
        function.values(solved.run.x)  # The result needs these, which may take a call.
    except CallsExhausted:
        if progress.examined and progress.has_stayed_at(progress.examined[0].run.value):
            solved, residuals = progress.examined
            function.recall(solved.run.x, residuals)
            return solved
        function.recall(progress.x, progress.residuals)
        run = run_on_host("TrustRegion", _report_only_start, problem, progress.x, 0, solver.options)
        has_converged = progress.has_stayed_at(progress.converged_value)
        return Solved(run.with_ending(Ending.CONVERGED if has_converged else Ending.STEP_LIMIT))
    finally:
        function.measures_noise = True
    return solved


def _report_only_start(problem: HostProblem, x: np.ndarray, monitor: IterationMonitor) -> None:
    value, gradient = problem.objective.first_order(x)
    monitor(x, value, np.linalg.norm(gradient))


def _run_methods(
    solver: DefaultSolver, function: CountedResiduals, method: str, tolerances: Tolerances, progress: _Progress
) -> Solved:
    """Run SciPy's method and the default solver, which share the limit of calls, and record their `progress`."""
    problem = solver.problem

    # The user's callback sees only the default solver, so that must get the calls if they are few.
    is_tight = function.limit <= _MAX_TIGHT_LIMIT
    scipy_x, scipy_value = problem.template, np.inf
    if not (is_tight and solver.step_callback):
        max_calls = int(function.limit) if is_tight else _MAX_SCIPY_CALLS
        scipy_x, scipy_value = _run_scipy(problem, method, tolerances, max_calls, progress)
        progress.converged_value = scipy_value

    # The solver calls the test after each step. The test ends the run if a step meets the user's tolerances, or if the
    # value is still above SciPy's after many steps. Its attributes record why it has ended the run.
    stopping_test = _StoppingTest(solver, tolerances, scipy_value, progress)
    solver = dataclasses.replace(solver, step_callback=stopping_test)

    def solve_from(x: np.ndarray, previous_run: Run | None) -> Solved:
        # Measuring the noise would take several times the counted calls of a step.
        function.measures_noise = function.limit == np.inf or function.has_differenced_jacobian
        steps_left = solver.steps - (previous_run.steps if previous_run else 0)
        run = solver.run_algorithm(x, steps_left, previous_run)
        function.measures_noise = True
        if run.status.ending is Ending.CONVERGED:
            progress.converged_value = min(progress.converged_value, run.value)
            if _is_certificate_costly(function, run) and passes_for_minimum(problem, run.x):
                return Solved(run)
            if function.limit < np.inf:  # The verdict must stand if the calls run out during a restart.
                examined = dataclasses.replace(solver, steps=run.steps).finish_and_certify(run)
                progress.examined = examined, function.values(run.x)
                if examined.passes_tests_of_minimum:
                    return examined
        return solver.finish_and_certify(run)

    solved = solve_from(problem.template, None)
    if _should_continue_from_scipy(problem, solved, stopping_test):
        stopping_test.meets_tolerance = False  # forget the outcome of the first run
        solved = solve_from(scipy_x, solved.run)

    # The solver records any stop by the test as an interruption, but meeting the user's tolerance is convergence.
    if stopping_test.meets_tolerance and not stopping_test.is_stopped_by_user:
        return Solved(solved.run.with_ending(Ending.CONVERGED))
    return solved


def _is_certificate_costly(function: CountedResiduals, run: Run) -> bool:
    """Return whether two Hessians by dense differences, which cost n Jacobians, are out of proportion to a run."""
    n = len(run.x)
    if not function.has_differenced_jacobian or isinstance(function, SparseResiduals):
        return False
    return n > _MAX_CERTIFICATE_JACOBIANS * run.steps and 2 * n * (n + 1) > _FEW_CERTIFICATE_CALLS


def _should_continue_from_scipy(problem: HostProblem, solved: Solved, stopping_test: _StoppingTest) -> bool:
    """Return whether the default solver's run has ended clearly above SciPy's value, and may be continued."""
    # A run that the stopping test has ended is recorded as interrupted, but only the user's interruption is final.
    has_test_fired = stopping_test.meets_tolerance or stopping_test.steps >= _MAX_STEPS_BEHIND_SCIPY
    is_ended_by_test = has_test_fired and not stopping_test.is_stopped_by_user
    may_continue = is_ended_by_test or solved.termination is not Ending.INTERRUPTED

    # If the value has fallen to the level of rounding errors, a still lower value is no improvement.
    is_negligible = solved.run.value <= problem.machine_epsilon * solved.run.first_value
    is_exact_fit = is_negligible and solved.termination is Ending.CONVERGED
    return stopping_test.is_behind_scipy(solved.run.value) and may_continue and not is_exact_fit


def _run_scipy(
    problem: HostProblem, method: str, tolerances: Tolerances, max_calls: int, progress: _Progress
) -> tuple[np.ndarray, float]:
    """Run SciPy's `least_squares` briefly from the problem's initial point, and return the last point and its cost.

    The cost is infinite if the method fails or does not converge, or if the problem is too large for dense matrices.
    """
    assert isinstance(problem.objective, Squares)
    residual_function = problem.objective.function
    loss = problem.objective.loss
    initial_point = problem.template
    if len(problem.lower) > MAX_DENSE_VARIABLES:
        return initial_point, np.inf

    # MINPACK's method "lm" accepts neither bounds nor a robust loss.
    if method == "lm" and (problem.is_bounded or loss):
        method = "trf"

    def compute_residuals(x: np.ndarray) -> np.ndarray:
        progress.record(x)
        return residual_function.values(x).copy()

    def compute_jacobian(x: np.ndarray) -> np.ndarray:
        """Return the user's Jacobian, or else forward differences, as a new dense matrix."""
        # Use MINPACK's steps, √ε |x|, or √ε at x = 0. `rough_jacobian` multiplies its argument by max(|x|, 1), so pass
        # √ε min(|x|, 1).
        relative_magnitudes = np.where(x != 0, np.minimum(np.abs(x), 1), 1)
        relative_steps = problem.machine_epsilon**0.5 * relative_magnitudes
        return dense(residual_function.rough_jacobian(x, relative_steps)).copy()

    # "linear" is SciPy's name for plain least squares. A robust loss returns its value and two derivatives as a tuple,
    # but SciPy expects an array with three rows.
    scipy_loss = "linear" if loss is None else lambda squares: np.array(loss(squares))

    # This run only has to find the basin of a minimum, so it needs no tight tolerances.
    ftol, xtol, gtol = (max(tolerance or 0, _MIN_TOLERANCE) for tolerance in tolerances)
    try:
        with np.errstate(all="ignore"):
            result = least_squares(
                compute_residuals,
                initial_point.copy(),
                jac=compute_jacobian,  # pyright: ignore[reportArgumentType]
                bounds=(problem.lower, problem.upper),
                method=method,
                ftol=ftol,
                xtol=xtol,
                gtol=gtol,
                x_scale="jac" if method == "lm" else 1.0,  # "lm" scales the variables by the Jacobian's columns.
                loss=scipy_loss,  # pyright: ignore[reportArgumentType]
                max_nfev=max_calls,
            )
    except ValueError as error:  # a problem that this method does not take, or derivatives that are not finite
        if is_from_user(error):
            raise
        return initial_point, np.inf
    return result.x, (result.cost if result.success else np.inf)
