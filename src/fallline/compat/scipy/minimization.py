"""`scipy.optimize.minimize` with a certificate, and the default solver as a method for SciPy's own function."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import numpy as np
from numpy.typing import ArrayLike
from scipy.optimize import Bounds, OptimizeResult

from ..._engine.solver import DEFAULT_STEPS
from ...core.errors import InputError, check_choice
from ...core.objectives.constraint_forms import list_named_constraints
from ...core.results.status import Ending
from ...parts._private_scipy import scipy_minimize
from ._errors import scipy_call_context
from ._policy import run_stages
from ._problem import FINITE_DIFFERENCE_SCHEMES, functions_of, problem_of
from ._stages import METHODS, MinimizeStages

__all__ = ["FINITE_DIFFERENCE_SCHEMES", "functions_of", "method", "minimize", "problem_of"]

_STOPPED_BY_CALLBACK = 99

# SciPy's `status` for each ending, which differs between its methods. The entry None is for any other ending.
_USUAL_STATUS: dict[Ending | None, int] = {
    Ending.CONVERGED: 0,
    Ending.STEP_LIMIT: 1,
    Ending.INTERRUPTED: _STOPPED_BY_CALLBACK,
    Ending.INFEASIBLE: 4,
    None: 2,
}
_STATUS_BY_METHOD: dict[str, dict[Ending | None, int]] = {
    "slsqp": {**_USUAL_STATUS, Ending.STEP_LIMIT: 9, None: 8},
    "trust-constr": {**_USUAL_STATUS, Ending.CONVERGED: 1, Ending.STEP_LIMIT: 0, Ending.INTERRUPTED: 3, None: 4},
}


def minimize(
    fun: Callable[..., Any],
    x0: ArrayLike,
    args: Any = (),
    method: str | Callable[..., Any] | None = None,
    jac: Callable[..., Any] | bool | str | None = None,
    hess: Any = None,
    hessp: Callable[..., Any] | None = None,
    bounds: Bounds | Iterable | None = None,
    constraints: Any = (),
    tol: float | None = None,
    callback: Callable[..., Any] | None = None,
    options: dict[str, Any] | None = None,
) -> OptimizeResult:
    """`scipy.optimize.minimize`, ending at a certified minimum.

    A tolerance of 1e-6 or more counts as loose. SciPy's `method` runs first, and its outcome decides what follows:
    - If the method succeeds on a small problem, this library's default solver continues to a certified minimum.
    - If the problem is large, or a tolerance is loose, the run continues only to escape a saddle.
    - If the method fails, the default solver takes over.

    If the user gives neither a `method` nor a loose tolerance, the default solver runs first. On a small problem,
    SciPy's default method follows if it ends at a kink or finds no feasible point.

    **Arguments:** those of SciPy's function. The limits `maxiter`, `maxfev` and `maxfun` apply to all runs together.
    While SciPy's method runs, it handles these limits as it does in SciPy.

    **Returns:** an `OptimizeResult` with the method's fields and a `certificate`. The certificate is None if the run
    was stopped early. If the run did not need one, it is computed when first read. `success` is true if either holds:
    - The certificate finds no direction of descent.
    - SciPy's method has succeeded, and the last point is no saddle, no plateau, and not on a slope that has already led
      far below SciPy's value.

    **Raises:** `InputError`, a `ValueError`, for arguments that cannot be used. It is also raised if SciPy's method
    fails and a given derivative turns out to be wrong. Ctrl-C and exceptions of the user's functions reach the caller,
    as in SciPy. There is one special case: a function may raise an exception because a trial point of the default
    solver lies outside its domain. The solver then steps back, and the exception reaches the caller only if the run
    fails.

    **Example:**

    ```pycon
    >>> from fallline.compat.scipy import minimize
    >>> from scipy.optimize import rosen
    >>> result = minimize(rosen, [0, 0], constraints={"type": "ineq", "fun": lambda x: 1 - x @ x})
    >>> print(result.x.round(4), result.certificate.verdict)
    [0.7864 0.6177] local minimum
    ```
    """
    # A custom method is the user's own solver, so SciPy runs it unchanged.
    if callable(method):
        return scipy_minimize(fun, x0, args, method, jac, hess, hessp, bounds, constraints, tol, callback, options)
    name = (method or _default_method(bounds, constraints)).lower()
    check_choice("method", name, METHODS)

    # SciPy's method runs first if the user has named one, or has asked for a loose tolerance of 1e-6 or more.
    stages = MinimizeStages(name, fun, x0, args, jac, hess, hessp, bounds, constraints, tol, callback, options or {})
    try:
        result = _run(stages, uses_scipy=bool(method) or stages.has_loose_tolerance)
    except InputError as error:
        # An error with a cause wraps an exception of the user's function. Raise that original, as SciPy would.
        if error.__cause__ is not None:
            raise error.__cause__ from None
        raise
    _set_status(result, name)
    return stages.finalize(result)


def _default_method(bounds: object, constraints: object) -> str:
    """Return the method that SciPy chooses if none is named."""
    if list_named_constraints(constraints):
        return "slsqp"
    return "bfgs" if bounds is None else "l-bfgs-b"


def _set_status(result: OptimizeResult, method_name: str) -> None:
    """Set `status` to the method's code for the ending, unless SciPy has set one that still agrees with the outcome."""
    has_succeeded = result.ending is Ending.CONVERGED
    if result.get("status") is not None and result.get("success") == has_succeeded:
        return
    codes = _STATUS_BY_METHOD.get(method_name, _USUAL_STATUS)
    result.status = codes.get(result.ending, codes[None])
    if result.status == _STOPPED_BY_CALLBACK:
        result.message = f"`callback` raised `StopIteration`. {result.message}"


def _run(stages: MinimizeStages, *, uses_scipy: bool) -> OptimizeResult:
    """Run the stages. If they fail after a function has raised an exception at a trial point, raise that exception."""
    with scipy_call_context(*stages.functions) as failures, np.errstate(all="ignore"):
        result = run_stages(stages, uses_scipy=uses_scipy)
    failures.raise_unless_avoided(has_succeeded=result.ending in (Ending.CONVERGED, Ending.INTERRUPTED))
    return result


def method(
    fun: Callable[..., Any],
    x0: ArrayLike,
    args: tuple = (),
    jac: Callable[..., Any] | None = None,
    hess: Callable[..., Any] | None = None,
    hessp: Callable[..., Any] | None = None,
    bounds: Bounds | Iterable | None = None,
    constraints: Any = (),
    callback: Callable[..., Any] | None = None,
    *,
    tol: float | None = None,
    maxiter: int | None = DEFAULT_STEPS,
    disp: bool = False,
    **options: Any,
) -> OptimizeResult:
    """The default solver as a custom method of `scipy.optimize.minimize`, which passes all arguments.

    **Arguments:**
    - `fun`, `x0`, `args`, `jac`, `hess`, `hessp`, `bounds`, `constraints`: as SciPy describes them. Differences, which
      stay within the bounds, replace missing derivatives. A start outside the bounds is moved to them.
    - `callback`: `callback(x)` or `callback(intermediate_result)`; the run ends where it raises `StopIteration`.
    - `maxiter`: the largest number of steps; `disp`: print how the run ended. The options of SciPy's methods are
      accepted. With a tolerance of 1e-6 or more, the run is that of `minimize` with L-BFGS-B or SLSQP.

    **Returns:** an `OptimizeResult` with a `certificate`, which says what kind of point `x` is; it is None if the run
    broke off. `success` means that the certificate finds no way down. Else `status` is a `fallline.Ending`: how the run
    ended. `nfev`, `njev` and `nhev` count the calls of `fun`, `jac`, and `hess` or `hessp`, those for the certificate
    included.

    **Raises:** `InputError` where a derivative is wrong or a function fails.
    """
    options |= {"maxiter": maxiter, "disp": disp or None}
    stages = MinimizeStages("", fun, x0, args, jac, hess, hessp, bounds, constraints, tol, callback, options)
    if stages.has_loose_tolerance:
        stages.choose_method("slsqp" if stages.constraints else "l-bfgs-b")
    result = _run(stages, uses_scipy=stages.has_loose_tolerance)
    result.status = 0 if result.ending is Ending.CONVERGED else int(result.ending)
    return stages.finalize(result)
