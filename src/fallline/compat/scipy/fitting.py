"""`scipy.optimize.least_squares` on the default solver, and the steps that `curve_fit` shares with it."""

from __future__ import annotations

import contextlib
import functools
import time
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from numpy.typing import ArrayLike
from scipy import sparse
from scipy.optimize import Bounds, OptimizeResult

from ..._engine.certificate.examine import certify_point
from ..._engine.certificate.limits import CertificateLimits
from ..._engine.problem.constraints import as_matrix
from ..._engine.problem.conversion import robust_loss
from ..._engine.problem.matrices import scaled
from ..._engine.problem.objectives import Loss, Squares
from ..._engine.problem.problem import HostProblem
from ..._engine.solved import Solved
from ..._engine.solver import DEFAULT_STEPS, DefaultSolver
from ...core.errors import InputError, check_choice, check_count, check_positive
from ...core.objectives.losses import LOSSES
from ...core.results.certificate import Certificate
from ...core.results.status import Ending
from ...core.tracing.sparsity_library import import_asdex
from ...solvers._results import build_solution
from ._errors import scipy_call_context
from ._fields import Result, detect_changed_function
from ._residuals import CountedResiduals, SparseResiduals
from ._squares import Tolerances, solve_least_squares
from .arguments import Callback, CallsExhausted, Counted, message, vector
from .minimization import FINITE_DIFFERENCE_SCHEMES

__all__ = ["least_squares"]

METHODS = ("trf", "dogbox", "lm")

# The `status` of `least_squares` for each ending. Any other ending is no minimum, and gets −1.
STATUS_BY_TERMINATION = {Ending.CONVERGED: 1, Ending.STEP_LIMIT: 0, Ending.INTERRUPTED: -2}


def least_squares(
    fun: Callable[..., Any],
    x0: ArrayLike,
    jac: Callable[..., Any] | str = "2-point",
    bounds: Bounds | Sequence[ArrayLike] = (-np.inf, np.inf),
    method: str = "trf",
    ftol: float | None = 1e-8,
    xtol: float | None = 1e-8,
    gtol: float | None = 1e-8,
    x_scale: ArrayLike | str | None = None,
    loss: Callable[..., Any] | str = "linear",
    f_scale: float = 1.0,
    diff_step: ArrayLike | None = None,
    tr_solver: str | None = None,
    tr_options: dict[str, Any] | None = None,
    jac_sparsity: Any = None,
    max_nfev: int | None = None,
    verbose: int = 0,
    args: tuple = (),
    kwargs: dict[str, Any] | None = None,
    callback: Callable[..., Any] | None = None,
    workers: Any = None,
) -> OptimizeResult:
    """`scipy.optimize.least_squares`, with a check that it ends at a minimum.

    Both SciPy's `method` and this library's default solver run from `x0`. If SciPy's method reaches the lower cost, the
    default solver continues from SciPy's point. The run continues to full precision, unless a tolerance is 1e-6 or
    more.

    **Arguments:** those of SciPy's function. `x_scale`, `diff_step`, `tr_solver`, `tr_options` and `workers` have no
    effect, since the solver chooses its own scaling and finite-difference steps. An `x0` outside the bounds is clipped
    to them.

    **Returns:** an `OptimizeResult` with a `certificate`. It is computed when you first read it, if a loose
    tolerance or `max_nfev` has ended the run, or if it would cost far more than the run. `max_nfev` limits the calls
    of `fun`, except those for a Jacobian by differences. `nfev` counts these calls, or without a limit the iterates.
    `status` is
    - 1 if the run has reached a minimum,
    - 0 if it has used up `max_nfev` calls,
    - −1 if it has stopped at a point that is not a minimum,
    - −2 if the callback has stopped it.

    **Raises:** `InputError`, a `ValueError`, for arguments that cannot be used.
    """
    check_choice("method", method, METHODS)
    if verbose not in (0, 1, 2):
        raise InputError("verbose", got=verbose, expected="0, 1 or 2")
    if tr_solver is not None:
        check_choice("tr_solver", tr_solver, ("exact", "lsmr"))
    x = vector("x0", x0)
    _check_x_scale(x_scale, len(x))

    def bind(function: Callable[..., Any]) -> Counted:
        """Bind the user's further arguments. Something that is no function fails at its first call."""
        with_keywords = functools.partial(function, **kwargs or {}) if callable(function) else function
        return Counted(with_keywords, tuple(args))

    # A `jac` that is no function names a finite-difference scheme, such as "2-point".
    jacobian = bind(jac) if callable(jac) else jac
    with scipy_call_context(fun, jac) as failures:
        problem = build_problem(bind(fun), x, jacobian, bounds, as_loss(loss, f_scale), jac_sparsity)
        result, _ = solve_problem(problem, max_nfev, callback, method, Tolerances(ftol, xtol, gtol))

    # The solver steps back from a trial point at which the user's function raises an exception. If the run has then
    # failed, raise that exception now.
    failures.raise_unless_avoided(has_succeeded=result.success)

    # SciPy returns a sparse Jacobian if it was given the pattern for its differences.
    if jac_sparsity is not None and not callable(jac):
        result.jac = sparse.csr_array(result.jac)
    if verbose:
        print(result.message)
    return result


def _check_x_scale(x_scale: ArrayLike | str | None, n: int) -> None:
    """Refuse an `x_scale` that SciPy would refuse for `n` variables, although it is not used."""
    if x_scale is None or (isinstance(x_scale, str) and x_scale == "jac"):
        return
    scales = vector("x_scale", x_scale)
    if len(scales) not in (1, n) or scales.min() <= 0:
        raise InputError("x_scale", got=x_scale, expected=f"'jac', a positive number, or {n} of them")


def as_loss(loss: Callable[..., Any] | str, scale: float) -> Loss | None:
    """Convert SciPy's `loss` and its `f_scale` c to a robust loss function, or to None for plain least squares.

    `loss` is a name, or a function that maps the squared residuals z to the three rows ρ(z), ρ′(z) and ρ″(z). The
    returned function gives c² ρ(z / c²) and its first two derivatives by z.
    """
    check_positive("f_scale", scale)
    if not callable(loss):
        check_choice("loss", loss, LOSSES)
        return robust_loss(loss, scale)

    def scaled_loss(z: np.ndarray) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        rho = np.asarray(loss(z / scale**2), float)
        if rho.shape != (3, len(z)):
            raise InputError("loss", got=f"a function returning shape {rho.shape}", expected=f"shape (3, {len(z)})")
        return rho[0] * scale**2, rho[1], rho[2] / scale**2

    return scaled_loss


def bound_vectors(bounds: Any, n: int) -> tuple[np.ndarray, np.ndarray]:
    """Convert the `bounds` of `least_squares` to vectors of lower and upper bounds for `n` variables."""

    def as_vector(side: Any) -> np.ndarray:
        return np.array(side, float).reshape(n) if np.ndim(side) else np.full(n, float(side))

    try:
        sides = (np.squeeze(bounds.lb), np.squeeze(bounds.ub)) if isinstance(bounds, Bounds) else bounds
        lower, upper = (as_vector(side) for side in sides)
    except TypeError, ValueError:
        raise InputError(
            "bounds", got=repr(bounds), expected=f"Bounds, or (lower, upper), each a number or {n} of them"
        ) from None
    if not np.all(lower <= upper):
        raise InputError("bounds", got=repr(bounds), expected="lower bounds that are at most the upper bounds")
    return lower, upper


def build_problem(
    fun: Callable[..., Any],
    x0: np.ndarray,
    jac: Callable[..., Any] | str,
    bounds: object,
    loss: Loss | None,
    sparsity: Any,
    data_norm: float = 0,
    start_name: str = "x0",
) -> HostProblem:
    """Build the default solver's least-squares problem for the residual function `fun`, and check it at `x0`.

    **Arguments:**
    - `x0`: the initial point, which is clipped to the bounds.
    - `jac`: the Jacobian function, or a finite-difference scheme such as "2-point".
    - `sparsity`: SciPy's `jac_sparsity`.
    - `data_norm`: ‖y‖, if the residuals have the form model(x) − y. Their rounding errors grow with this norm.
    - `start_name`: the name of `x0` in error messages.
    """
    if not callable(jac):
        check_choice("jac", jac, FINITE_DIFFERENCE_SCHEMES)
    lower, upper = bound_vectors(bounds, len(x0))
    x0 = np.clip(x0, lower, upper)

    initial_residuals = np.array(fun(x0.copy()))
    _check_initial_residuals(initial_residuals, start_name)
    jacobian_shape = (initial_residuals.size, len(x0))
    pattern = _as_sparsity_pattern(sparsity, jacobian_shape)
    jacobian = functools.partial(_evaluate_jacobian, jac, jacobian_shape) if callable(jac) else None

    # The finite differences and the cost estimate their rounding errors from the magnitude of the data.
    arguments = fun, x0, initial_residuals, (lower, upper), jacobian, data_norm
    if pattern is not None and jacobian is None and import_asdex():
        residual_function = SparseResiduals(*arguments)
        residual_function.pattern = pattern
    else:
        residual_function = CountedResiduals(*arguments)
    cost = Squares(residual_function, loss, magnitude=data_norm)
    return HostProblem(cost, lower, upper, x0, lower_bound=0.0)  # the cost is never negative


def _check_initial_residuals(residuals: np.ndarray, start_name: str) -> None:
    """Raise an `InputError` unless the residuals at the initial point are a vector of finite real numbers."""
    if residuals.ndim > 1 or not residuals.size or residuals.dtype.kind not in "biuf":
        got = f"a function returning {residuals.dtype}{list(residuals.shape)}"
        raise InputError("fun", got, expected="a vector of real residuals")
    if not np.isfinite(residuals).all():
        raise InputError(start_name, got="a point where the residuals are not finite", expected="one where they are")


def _as_sparsity_pattern(sparsity: Any, shape: tuple[int, int]) -> Any:
    """Check `jac_sparsity`, and return it as a sparse matrix of ones, or None if it is not given."""
    if sparsity is None:
        return None
    if np.shape(sparsity) != shape:
        raise InputError("jac_sparsity", got=f"shape {np.shape(sparsity)}", expected=f"shape {shape}")
    return 1.0 * (sparse.csr_array(sparsity) != 0)


def _evaluate_jacobian(jac: Callable[..., Any], shape: tuple[int, int], x: np.ndarray) -> Any:
    """Call the user's Jacobian, and check that its answer has this `shape`. It may be sparse or an operator."""
    jacobian = jac(x)
    has_two_axes = len(getattr(jacobian, "shape", ())) == 2
    actual_shape = jacobian.shape if has_two_axes else np.atleast_2d(jacobian).shape
    if actual_shape != shape:
        raise InputError("jac", got=f"a function returning shape {actual_shape}", expected=f"shape {shape}")
    return as_matrix(jacobian, shape[1])


def solve_problem(
    problem: HostProblem, max_nfev: int | None, callback: Callable[..., Any] | None, method: str, tolerances: Tolerances
) -> tuple[OptimizeResult, Solved]:
    """Solve a least-squares problem with the default solver.

    `max_nfev`, `callback` and `tolerances` have their meanings in SciPy's `least_squares`. `method` names the method of
    SciPy that is run for comparison.

    Return a result in SciPy's form, and the default solver's run.
    """
    if max_nfev is not None:
        check_count("max_nfev", max_nfev, 1)
    function = problem.objective.function
    assert isinstance(function, CountedResiduals)
    function.limit = max_nfev or np.inf

    def describe_iterate(x: np.ndarray, value: float) -> dict[str, Any]:
        """Return the fields of the intermediate result for the user's callback."""
        evaluation_count = function.calls if max_nfev else problem.objective.calls["gradient"]
        return {"cost": value, "fun": function.values(x), "nfev": evaluation_count}

    # The callback of `least_squares` gets either the point or the intermediate result, and never both.
    step_callback = Callback(callback, describe_iterate, takes_both=False) if callback else None

    solver = DefaultSolver(problem, max_nfev or DEFAULT_STEPS, step_callback=step_callback)
    solved = solve_least_squares(solver, method, tolerances)
    result = _build_result(solver, solved)
    result.nfev = function.calls if max_nfev else solved.run.steps + 1
    function.limit = np.inf  # for a covariance or a certificate that is asked for later
    if solved.certificate is not None or solved.termination not in (Ending.CONVERGED, Ending.STEP_LIMIT):
        return OptimizeResult(result, certificate=solved.certificate), solved

    lazy_result = Result(result, message=f"{result.message}; not certified, until you read `certificate`")
    lazy_result.defer_fields(functools.partial(_certify_later, problem, solved.run.x.copy(), solved.run.value))
    return lazy_result, solved


def _certify_later(problem: HostProblem, x: np.ndarray, value: float) -> dict[str, Certificate]:
    """Compute the field `certificate` of a result that has ended at `x` with this `value`."""
    with scipy_call_context(), np.errstate(all="ignore"):
        certificate = detect_changed_function(problem, x, value)
        if certificate is None:
            certificate = certify_point(problem, x, None, CertificateLimits(key=0), time.perf_counter()).certificate
    return {"certificate": certificate}


def _build_result(solver: DefaultSolver, solver_run: Solved) -> OptimizeResult:
    """Convert a run of the default solver to the result of SciPy's `least_squares`."""
    problem = solver.problem
    objective = problem.objective
    assert isinstance(objective, Squares)
    run = solver_run.run
    x = run.x
    with np.errstate(all="ignore"):
        gradient = objective.gradient(x)
        jacobian = objective.function.jacobian(x)
        if objective.loss is not None:
            # As in SciPy, scale the rows of J so that JᵀJ is the Gauss–Newton Hessian of the robust loss.
            row_scales = _compute_row_scales(objective.loss, objective.function.values(x))
            jacobian = scaled(jacobian, row_scales)

    # As in SciPy, the mask is −1 at a lower bound, 1 at an upper bound, and 0 between the bounds.
    active_mask = (x >= problem.upper).astype(int) - (x <= problem.lower)

    # The optimality is the maximum norm of the projected gradient. It leaves out a variable at a lower bound with a
    # positive gradient, and a variable at an upper bound with a negative gradient. In both cases mask · gradient < 0.
    is_unblocked = active_mask * gradient >= 0
    optimality = float(np.max(np.abs(gradient[is_unblocked]), initial=0))

    # SciPy counts one Jacobian for each accepted step. A rejected step leaves the value unchanged.
    accepted_steps = int(np.count_nonzero(np.diff(run.history["value"])))

    status_text = "converged" if solver_run.termination is Ending.CONVERGED else "stopped"
    status_text += " with no calls left"
    with contextlib.suppress(CallsExhausted):  # The solution's test for a noisy function takes two calls.
        status_text = message(build_solution(solver, solver_run))
    return OptimizeResult(
        x=x,
        cost=run.value,
        fun=objective.function.values(x),
        jac=jacobian,
        grad=gradient,
        optimality=optimality,
        active_mask=active_mask,
        njev=accepted_steps + 1,
        status=STATUS_BY_TERMINATION.get(solver_run.termination, -1),
        success=solver_run.termination is Ending.CONVERGED,
        message=status_text,
    )


def _compute_row_scales(loss: Loss, residuals: np.ndarray) -> np.ndarray:
    """Return SciPy's factors for the rows of the Jacobian J, with which JᵀJ is the robust loss's Gauss–Newton Hessian.

    For the loss ρ and a residual r, the factor is √(ρ′(r²) + 2r² ρ″(r²)), but at least √ε.
    """
    squares = residuals**2
    _, first_derivative, second_derivative = loss(squares)
    return np.sqrt(np.maximum(first_derivative + 2 * second_derivative * squares, np.finfo(float).eps))
