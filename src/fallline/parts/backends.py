"""NumPy on the host and JAX in compiled code, behind the few calls in which an algorithm for both would differ."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

__all__ = ["Backend", "backend_of"]


class Backend(NamedTuple):
    """`xp` has the array functions. `select(which, a, b)` chooses between pytrees by a scalar; `cond` and `while_loop`
    are those of `jax.lax`.
    """

    xp: Any
    select: Callable[..., Any]
    cond: Callable[..., Any]
    while_loop: Callable[..., Any]


def _while_loop(goes_on: Callable[[Any], Any], body: Callable[[Any], Any], state: Any) -> Any:
    while goes_on(state):
        state = body(state)
    return state


_PLAIN = (np.ndarray, np.float64, np.bool_)  # which a quick test tells from JAX's
_HOST = Backend(np, lambda which, a, b: a if which else b, lambda which, a, b: a() if which else b(), _while_loop)
_TRACED = Backend(
    jnp, lambda which, a, b: jax.tree.map(lambda a, b: jnp.where(which, a, b), a, b), jax.lax.cond, jax.lax.while_loop
)


def backend_of(*arrays: Any) -> Backend:
    """NumPy, unless one of the arrays is JAX's."""
    return _TRACED if any(isinstance(a, jax.Array) for a in arrays if type(a) not in _PLAIN) else _HOST
