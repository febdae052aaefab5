"""Control flow that does not copy large arrays."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool

from ..core.arrays import trees

__all__ = ["in_place"]

_State = TypeVar("_State")


def in_place(flag: Bool[Array, ""], change: Callable[[_State], _State], state: _State) -> _State:
    """Return `change(state)` if `flag` is true, and otherwise `state`, without copying its arrays.

    This is a loop that runs at most once, because a loop updates its state in place, while `cond` copies arrays that a
    branch returns unchanged. `change` must keep the shapes; dtypes are cast back to those of `state`.
    """

    def apply_once(carry: tuple[Array, _State]) -> tuple[Array, _State]:
        _, old_state = carry
        return jnp.bool_(False), trees.cast_like(change(old_state), old_state)

    _, new_state = jax.lax.while_loop(lambda carry: carry[0], apply_once, (jnp.asarray(flag), state))
    return new_state
