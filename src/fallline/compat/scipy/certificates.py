"""A certificate for the result of any method of SciPy's. What it compiles serves all objectives of that size."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import jax
import numpy as np
from scipy.optimize import OptimizeResult

from ...certification.certify import certify as certify_point
from ...core.certificate import Certificate
from ...core.host_functions import HostFunctions
from ...core.oracles import Oracles
from .arguments import split_bounds, vector
from .minimization import functions_of

__all__ = ["certify"]


def certify(
    result: Any,
    fun: Callable[..., Any],
    jac: Callable[..., Any] | bool | str | None = None,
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
    counted = functions_of(fun, args, jac, hess, hessp)
    x = vector("result", result.x if isinstance(result, OptimizeResult) else result)
    lower, upper = (None, None) if bounds is None else split_bounds(bounds, len(x))
    lent = _free.pop() if _free else _Lent()
    lent.value, lent.gradient, lent.hvp = (c if c.function else None for c in counted)
    try:
        with jax.enable_x64(True):
            found = certify_point(_LentOracles(lent), x, key=0, lower=lower, upper=upper)
            return dataclasses.replace(
                found, direction=None if found.direction is None else np.asarray(found.direction)
            )
    finally:
        lent.value = lent.gradient = lent.hvp = None
        _free.append(lent)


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
