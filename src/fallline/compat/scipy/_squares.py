"""The default solver on a sum of squares, with the caller's tolerances, and no worse than SciPy's method."""

from __future__ import annotations

import dataclasses
from typing import NamedTuple

import numpy as np
from scipy.optimize import least_squares

from ..._engine.problem.functions import MAX_DENSE_VARIABLES
from ..._engine.problem.matrices import dense
from ..._engine.problem.objectives import Squares
from ..._engine.problem.problem import HostProblem
from ..._engine.solver import MIN_RELATIVE_DECREASE, DefaultSolver, Solved
from ...core.results.status import Ending
from ._errors import is_from_user
from ._stages import with_termination

__all__ = ["Tolerances", "solve_least_squares"]

_MAX_CALLS = 100  # for SciPy's method, not counting differences; it has only to reach its basin
_MIN_TOLERANCE = MIN_RELATIVE_DECREASE**1.5  # for the same reason it need not converge further
_MAX_STEPS_BEHIND_SCIPY = 50  # steps after which a run that is still above SciPy's end continues from there
_SAME_MINIMUM_TOLERANCE = 1e-3  # relative difference of the values; within it both are the same minimum, or as good


class Tolerances(NamedTuple):
    """SciPy's tolerances of the relative decrease, the relative step and the gradient."""

    ftol: float | None
    xtol: float | None
    gtol: float | None


class _StoppingTest:
    """The default solver's callback. It ends the run at a loose tolerance, or if it stays above `scipy_value`."""

    def __init__(self, solver: DefaultSolver, tolerances: Tolerances, scipy_value: float):
        self.solver = solver
        self.scipy_value = scipy_value

        # With tighter tolerances the run continues to full precision, so they are switched off.
        self.tolerances = [
            tolerance if tolerance and tolerance >= MIN_RELATIVE_DECREASE else 0.0 for tolerance in tolerances
        ]

        self.x = solver.problem.like
        self.value = solver.problem.objective.uncounted_value(self.x)
        self.steps = 0
        self.meets_tolerance = False
        self.is_stopped_by_user = False

    def is_behind_scipy(self, value: float) -> bool:
        """Return whether SciPy's method has ended clearly below this value."""
        return self.scipy_value < (1 - _SAME_MINIMUM_TOLERANCE) * value

    def __call__(self, x: np.ndarray, value: float) -> bool:
        """Record the solver's step to `x`, call the user's callback, and return whether the run must end.

        It ends if the callback asks for that, if a step meets one of SciPy's tolerances, or if after
        `_MAX_STEPS_BEHIND_SCIPY` steps the value is still clearly above the one that SciPy's method has reached.
        """
        self.steps += 1
        user_callback = self.solver.step_callback
        self.is_stopped_by_user = bool(user_callback and user_callback(x.copy(), value))

        # `self.x` and `self.value` are still the previous iterate's. A tolerance that is switched off is 0.
        if value < self.value and any(self.tolerances):
            ftol, xtol, gtol = self.tolerances  # SciPy's tests of the decrease, the step and the gradient
            self.meets_tolerance = bool(
                self.value - value < ftol * value
                or np.linalg.norm(x - self.x) < xtol * (xtol + np.linalg.norm(x))
                or np.max(np.abs(self.solver.problem.objective.gradient(x))) < gtol
            )
        self.x = x
        self.value = value

        gives_up = self.steps >= _MAX_STEPS_BEHIND_SCIPY and self.is_behind_scipy(value)
        return self.is_stopped_by_user or self.meets_tolerance or gives_up


def solve_least_squares(solver: DefaultSolver, method: str, tolerances: Tolerances) -> Solved:
    """Minimize a sum of squares with the default solver, and end no higher than SciPy's `least_squares` would.

    SciPy's `method` runs first, if the limit on the steps is generous enough. The default solver then runs from the
    same initial point, `problem.like`. If it stays clearly above SciPy's value, it continues from SciPy's point. Return
    its run with the certificate.
    """
    problem = solver.problem
    scipy_x = problem.like
    scipy_value = np.inf
    if solver.steps > _MAX_CALLS:
        scipy_x, scipy_value = _run_scipy(problem, method, tolerances)

    # The test is called after each step. It ends the run at a loose tolerance, or if the run lags behind SciPy's.
    stopping_test = _StoppingTest(solver, tolerances, scipy_value)
    solver = dataclasses.replace(solver, step_callback=stopping_test)
    solved = solver.solve(problem.like)

    # A run that the test has ended counts as interrupted too, but only the user's interruption is final.
    is_ended_by_test = not stopping_test.is_stopped_by_user and (
        stopping_test.meets_tolerance or stopping_test.steps >= _MAX_STEPS_BEHIND_SCIPY
    )
    may_continue = is_ended_by_test or solved.termination is not Ending.INTERRUPTED

    # If the value has fallen to the level of rounding, a lower value of SciPy's means nothing.
    is_exact_fit = (
        solved.run.value <= problem.rounding * solved.run.first_value and solved.termination is Ending.CONVERGED
    )
    if stopping_test.is_behind_scipy(solved.run.value) and may_continue and not is_exact_fit:
        stopping_test.meets_tolerance = False
        solved = solver.finish_and_certify(solver.run_algorithm(scipy_x, solver.steps - solved.run.steps, solved.run))

    # Meeting the user's tolerance is convergence, although the solver has recorded an interruption.
    if stopping_test.meets_tolerance and not stopping_test.is_stopped_by_user:
        return solver.certify(with_termination(solved.run, Ending.CONVERGED))
    return solved


def _run_scipy(problem: HostProblem, method: str, tolerances: Tolerances) -> tuple[np.ndarray, float]:
    """Run SciPy's `least_squares` briefly from the initial point `problem.like`, and return its last point and cost.

    The cost is infinite if the method fails or does not converge, or if the problem is too large for dense matrices.
    """
    assert isinstance(problem.objective, Squares)
    residual_function = problem.objective.function
    loss = problem.objective.loss
    if len(problem.lower) > MAX_DENSE_VARIABLES:
        return problem.like, np.inf
    if method == "lm" and (problem.is_bounded or loss):  # MINPACK takes neither
        method = "trf"

    def compute_jacobian(x: np.ndarray) -> np.ndarray:
        """Return the user's Jacobian, or else forward differences, as a new dense matrix."""
        # `rough_jacobian` multiplies these by max(|x|, 1), which gives MINPACK's steps: √ε |x|, or √ε at x = 0.
        # `problem.rounding` is ε.
        steps = problem.rounding**0.5 * np.where(x, np.minimum(np.abs(x), 1), 1)
        return dense(residual_function.rough_jacobian(x, steps)).copy()

    # This run only has to reach its basin, so it needs no tight tolerances.
    ftol, xtol, gtol = (max(tolerance or 0, _MIN_TOLERANCE) for tolerance in tolerances)
    try:
        with np.errstate(all="ignore"):
            result = least_squares(
                lambda x: residual_function.values(x).copy(),
                problem.like.copy(),
                jac=compute_jacobian,  # pyright: ignore[reportArgumentType]
                bounds=(problem.lower, problem.upper),
                method=method,
                ftol=ftol,
                xtol=xtol,
                gtol=gtol,
                x_scale="jac" if method == "lm" else 1.0,
                loss="linear" if loss is None else lambda z: np.array(loss(z)),  # pyright: ignore[reportArgumentType]
                max_nfev=_MAX_CALLS,
            )
    except ValueError as error:  # a problem that this method does not take, or derivatives that are not finite
        if is_from_user(error):
            raise
        return problem.like, np.inf
    return result.x, (result.cost if result.success else np.inf)
