"""SciPy: a method for `scipy.optimize.minimize`, and certificates for the results of all its methods.

```python
import fallline.compat.scipy as fs
from scipy.optimize import minimize

result = minimize(f, x0, jac=g, method=fs.method)
print(result.certificate)
print(fs.certify(minimize(f, x0, method="BFGS"), f, g))  # what did another method find?
```

Both compute in 64 bits, whatever JAX is set to. What they compile serves all objectives with as many coordinates.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import jax
import numpy as np
import scipy.optimize
from scipy.optimize import Bounds, OptimizeResult

from ..certification.bounds import flat_bounds
from ..certification.certify import certify as certify_point
from ..core import inputs, pacing
from ..core.certificate import Certificate
from ..core.errors import InputError, check_choice, check_count, check_nonnegative
from ..core.host_functions import Form, HostFunctions, HostObjective
from ..core.oracles import Oracles
from ..core.progress import Progress, interruptible
from ..core.status import Ending
from ..core.stopping import gradient_norm
from ..solvers.minimize import minimize

__all__ = ["certify", "method"]

_MOST_BFGS = 100  # coordinates


def method(
    fun: Callable[..., Any],
    x0: Any,
    args: tuple = (),
    jac: Callable[..., Any] | None = None,
    hess: Callable[..., Any] | None = None,
    hessp: Callable[..., Any] | None = None,
    bounds: Any = None,
    constraints: Any = (),
    callback: Callable[..., Any] | None = None,
    *,
    tol: float | None = None,
    maxiter: int = 10_000,
    disp: bool = False,
    **options: Any,
) -> OptimizeResult:
    """Minimize as a custom method of `scipy.optimize.minimize`, which passes all arguments; saddles are left.

    SciPy's own BFGS (for many coordinates or bounds L-BFGS-B) goes down as far as it gets, which is cheap. From there
    `fallline.minimize` goes on.

    **Arguments:**
    - `fun`, `x0`, `args`, `jac`, `hess`, `hessp`: as SciPy describes them. Central differences replace what is missing.
    - `bounds`: as SciPy describes them; differences look slightly beyond them. `constraints`: none.
    - `callback`: `callback(x)` or `callback(intermediate_result)`; the run ends where it raises `StopIteration`.
    - `tol`: the gradient norm at which `fallline.minimize` takes over; it ends where errors hide further progress.
    - `maxiter`: the largest number of steps; `disp`: print how the run ended.

    **Returns:** an `OptimizeResult` with a `certificate`, which says what kind of point `x` is; it is None if the run
    broke off. `success` means that the certificate finds no way down. Else `status` is a `fallline.Ending`: how the run
    ended. `nfev`, `njev` and `nhev` count the calls of `fun`, `jac`, and `hess` or `hessp`, those for the certificate
    included. The first Ctrl-C ends the run and returns the current point.

    **Raises:** `InputError` where a derivative is wrong or a function fails, and for constraints and unknown options.
    """
    if np.size(constraints) > 0:
        raise InputError("constraints", type(constraints).__name__, "none: this method takes bounds only")
    for name in options:
        check_choice("options", name, ("tol", "maxiter", "disp"))
    check_count("maxiter", maxiter, 0)
    if tol is not None:
        check_nonnegative("tol", tol)
    with jax.enable_x64(True), _objective(fun, args, jac, hess, hessp) as (problem, functions):
        x = _vector("x0", x0)
        lower, upper = flat_bounds(*_split(bounds, len(x)), x)
        problem.check(x)
        objective, watch = HostObjective(problem.functions, Form(x)), _Watch(callback)
        x, taken = _descend(objective, x, lower, upper, tol, maxiter, watch)
        left, error = 0 if watch.ended else max(0, maxiter - taken), problem.errors(x).gradient
        stop = gradient_norm(error if 0 < error < np.inf else 0.0)
        solution = minimize(problem, x, lower=lower, upper=upper, steps=left, stop=stop, callback=watch.progress)
        x, ending = np.asarray(solution.x), Ending.INTERRUPTED if watch.ended else solution.status.ending
        certificate = None if solution.certificate is None else _on_host(solution.certificate)
        taken += int(solution.steps)
        result = OptimizeResult(
            x=x,
            fun=float(solution.value),
            jac=objective.gradient(x),
            nit=taken,
            nfev=functions[0].calls,
            njev=functions[1].calls,
            nhev=functions[2].calls,
            status=0 if ending is Ending.CONVERGED else int(ending),
            success=ending is Ending.CONVERGED,
            message=f"{ending.name.lower().replace('_', ' ')} at step {taken}"
            + (f"; {certificate.verdict}: {certificate.reason}" if certificate else ""),
            certificate=certificate,
        )
    if disp:
        print(result.message)
    return result


def certify(
    result: Any,
    fun: Callable[..., Any],
    jac: Callable[..., Any] | bool | None = None,
    hess: Callable[..., Any] | None = None,
    hessp: Callable[..., Any] | None = None,
    args: tuple = (),
    bounds: Any = None,
) -> Certificate:
    """Find out what kind of point SciPy has found: `fallline.certify` for functions of NumPy vectors.

    **Arguments:**
    - `result`: what `scipy.optimize.minimize` returned, or a point: a vector.
    - `fun`, `jac`, `hess`, `hessp`, `args`, `bounds`: as they were passed there.

    **Returns:** a `Certificate`. From a saddle, `certificate.x + certificate.step * certificate.direction` leads out.

    **Raises:** `InputError` where a derivative is wrong or a function fails, and for a point outside the bounds.
    """
    if jac is True:  # `fun` returns both
        fun, jac = (functools.partial(_part, fun, i) for i in (0, 1))
    x = result.x if isinstance(result, OptimizeResult) else result
    with jax.enable_x64(True), _objective(fun, args, jac or None, hess, hessp) as (problem, _):
        x = _vector("result", x)
        lower, upper = _split(bounds, len(x))
        return _on_host(certify_point(problem, x, key=0, lower=lower, upper=upper))


def _part(both: Callable[..., Any], part: int, *args: Any) -> Any:
    return both(*args)[part]


def _vector(argument: str, x: Any) -> np.ndarray:
    return np.asarray(inputs.as_floats(argument, np.atleast_1d(x), "a vector of real numbers", ndim=1), np.float64)


def _split(bounds: Any, n: int) -> tuple[Any, Any]:
    """Lower and upper bounds from SciPy's: an object, or a pair for each coordinate."""
    if bounds is None:
        return None, None
    try:
        if isinstance(bounds, Bounds):
            lower, upper = (np.broadcast_to(np.asarray(b, float), n) for b in (bounds.lb, bounds.ub))
        else:
            pairs = [(-np.inf if low is None else low, np.inf if high is None else high) for low, high in bounds]
            lower, upper = np.asarray(pairs, float).reshape(n, 2).T
    except (TypeError, ValueError):
        raise InputError("bounds", repr(bounds), f"Bounds, or {n} pairs (min, max), one for each coordinate") from None
    return lower, upper


def _on_host(certificate: Certificate) -> Certificate:
    """The certificate with NumPy arrays, which keep their 64 bits."""
    direction = None if certificate.direction is None else np.asarray(certificate.direction)
    return dataclasses.replace(certificate, x=np.asarray(certificate.x), direction=direction)


# ---- the way down ------------------------------------------------------------------------------------


class _Watch:
    """The user's callback, as SciPy and as `minimize` call it."""

    def __init__(self, callback: Callable[..., Any] | None):
        self.callback, self.ended = callback, False
        self.takes_result = callback and set(inspect.signature(callback).parameters) == {"intermediate_result"}

    def __call__(self, x: np.ndarray, value: float) -> bool:
        """Whether the run shall end."""
        try:
            if self.callback and self.takes_result:
                self.callback(intermediate_result=OptimizeResult(x=x, fun=value))
            elif self.callback:
                self.callback(x)
        except StopIteration:
            self.ended = True
        return self.ended

    def progress(self, progress: Progress) -> bool:
        """The callback of `minimize`."""
        return self(np.array(progress.point()), progress.value)


def _descend(
    objective: HostObjective, x: np.ndarray, lower: Any, upper: Any, tol: float | None, steps: int, watch: _Watch
) -> tuple[np.ndarray, int]:
    """A lower point by a method of SciPy's, and the number of steps to it."""
    with interruptible() as interrupted:

        def callback(intermediate_result: OptimizeResult) -> None:
            watch.ended = interrupted()
            if watch.ended or watch(intermediate_result.x.copy(), intermediate_result.fun):
                raise StopIteration

        options = {"maxiter": steps} | ({} if tol is None else {"gtol": tol / np.sqrt(len(x))})
        bounds = None if lower is None else Bounds(lower, upper)
        # BFGS multiplies whole matrices at each step; the other one calls LAPACK, which has a price in small problems.
        name = "BFGS" if bounds is None and len(x) <= _MOST_BFGS else "L-BFGS-B"
        found = scipy.optimize.minimize(
            objective.value, x, jac=objective.gradient, method=name, bounds=bounds, callback=callback, options=options
        )
        watch.ended |= interrupted()
    return (found.x, found.nit) if np.isfinite(found.fun) else (x, 0)


# ---- functions that compiled code can keep -----------------------------------------------------------


class _Counted:
    """A function of the user's with its further arguments, and the number of its calls."""

    def __init__(self, function: Any, args: tuple):
        self.function, self.args, self.calls = function, args, 0

    def __call__(self, *points: np.ndarray) -> Any:
        self.calls += 1
        return self.function(*points, *self.args)

    @property
    def __name__(self) -> str:
        owner = getattr(self.function, "__self__", self.function)
        function = getattr(owner, "fun", self.function)  # SciPy wraps it where it returns value and gradient
        return getattr(function, "__name__", type(function).__name__)


class _Products(_Counted):
    """Products with the matrix that a function returns. The last matrix is kept for further ones."""

    at: Any = None
    matrix: Any = None

    def __call__(self, *points: np.ndarray) -> Any:
        x, v = points
        if self.at is None or not np.array_equal(self.at, x):
            self.matrix, self.at = super().__call__(x.copy()), x
        return self.matrix @ v


class _Lent(HostFunctions):
    """The functions of one call after the other: what was compiled for the first ones serves them all."""

    value: Any
    gradient: Any
    hvp: Any

    def __init__(self) -> None:
        self.value = self.gradient = self.hvp = None

    def __eq__(self, other: object) -> bool:
        return self is other

    def __hash__(self) -> int:
        return id(self)


class _LentOracles(Oracles):
    def __init__(self, functions: _Lent):
        self.functions, self.declared_bound, self.tangents = functions, None, None


_free: list[_Lent] = []


@contextmanager
def _objective(
    fun: Any, args: Any, jac: Any, hess: Any, hessp: Any
) -> Generator[tuple[Oracles, tuple[_Counted, _Counted, _Counted]]]:
    """The user's functions as a problem, for the time of a `with` block."""
    for name, function in (("fun", fun), ("jac", jac), ("hessp", hessp)):
        if not callable(function) and (function is not None or name == "fun"):
            raise InputError(name, repr(function), "a function of a NumPy vector")
    args = args if isinstance(args, tuple) else (args,)
    use_matrix = hessp is None and callable(hess)  # SciPy also takes names of approximations
    second = _Products(hess, args) if use_matrix else _Counted(hessp, args)
    counted = _Counted(fun, args), _Counted(jac, args), second
    lent = _free.pop() if _free else _Lent()
    lent.value, lent.gradient, lent.hvp = (c if c.function else None for c in counted)
    pacing.pace_of.cache_clear()  # the last functions may have been much faster
    try:
        yield _LentOracles(lent), counted
    finally:
        lent.value = lent.gradient = lent.hvp = None
        _free.append(lent)
