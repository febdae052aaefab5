"""A certificate for the result of any method of SciPy's."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable
from typing import Any

from numpy.typing import ArrayLike
from scipy.optimize import Bounds, OptimizeResult

from ..._engine.certificate.examine import certify_point
from ..._engine.certificate.limits import CertificateLimits
from ..._engine.problem.bounds import check_within_bounds
from ...core.objectives.host_calls import reraising_callback_errors
from ...core.results.certificate import Certificate
from ._errors import scipy_call_context
from .arguments import split_bounds, vector
from .minimization import functions_of, problem_of

__all__ = ["certify"]


def certify(
    result: OptimizeResult | ArrayLike,
    fun: Callable[..., Any],
    jac: Callable[..., Any] | bool | str | None = None,
    hess: Callable[..., Any] | None = None,
    hessp: Callable[..., Any] | None = None,
    args: tuple = (),
    bounds: Bounds | Iterable | None = None,
) -> Certificate:
    """Find out what kind of point SciPy has found: `fallline.certify` for functions of NumPy vectors.

    **Arguments:**
    - `result`: what `scipy.optimize.minimize` returned, or a point: a vector.
    - `fun`, `jac`, `hess`, `hessp`, `args`, `bounds`: as they were passed there.

    **Returns:** a `Certificate`. From a saddle, `certificate.x + certificate.step * certificate.direction` leads out.

    **Raises:** `InputError` where a derivative is wrong or a function fails, and for a point outside the bounds.
    """
    functions = functions_of(fun, args, jac, hess, hessp)
    x = vector("result", result.x if isinstance(result, OptimizeResult) else result)
    check_within_bounds(x, *split_bounds(bounds, len(x)))
    with scipy_call_context(*functions), reraising_callback_errors():
        problem = problem_of(functions, x, bounds, ())
        return certify_point(problem, x, None, CertificateLimits(key=0), time.perf_counter()).certificate
