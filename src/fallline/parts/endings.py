"""The `Status` of an iteration that a method runs itself."""

from __future__ import annotations

from typing import cast

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, ArrayLike

from ..core.errors import is_traced
from ..core.results.status import NO_STOPPING_RULE, Ending, Status

__all__ = ["converged_if", "ended", "flag"]


def ended(solver: str, ending: Ending, steps: ArrayLike, cause: str = "") -> Status:
    """Build the status of a run of `solver` that terminated with `ending` after this many steps."""
    return Status(
        code=np.int32(ending),
        step=np.int32(cast(int, steps)),
        test=np.int32(NO_STOPPING_RULE),
        solver=solver,
        cause=cause,
    )


def converged_if(solver: str, is_met: ArrayLike, steps: ArrayLike, otherwise: Ending = Ending.STEP_LIMIT) -> Status:
    """Build the status of a run that has converged if its final point passes a test, whose result is `is_met`.

    It can be used inside `jit`, and for a batch of runs.
    """
    is_one_known_run = not is_traced((is_met, steps)) and np.ndim(is_met) == 0
    if is_one_known_run:
        return ended(solver, Ending.CONVERGED if is_met else otherwise, steps)

    code = jnp.where(is_met, int(Ending.CONVERGED), int(otherwise)).astype(jnp.int32)
    return Status(
        code=code, step=jnp.asarray(steps, jnp.int32), test=jnp.full_like(code, NO_STOPPING_RULE), solver=solver
    )


def flag(value: ArrayLike) -> bool | Array:
    """Convert a truth value to a Python bool. One that is traced, or a batch of them, is returned as it is."""
    if is_traced(value) or np.ndim(value) > 0:
        return cast(Array, value)
    return bool(value)
