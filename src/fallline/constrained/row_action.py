"""Solve a linear system from single combinations of its rows: Kaczmarz' method and Gaussian sketches."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int

__all__ = ["row_action"]


def row_action(
    matrix: Float[Array, "n n"],
    right: Float[Array, " n"],
    start: Float[Array, " n"],
    tolerance: Float[Array, ""],
    key: Array,
    *,
    gaussian: bool = False,
    every: int = 4,
    most: int = 100_000,
) -> tuple[Float[Array, " n"], Int[Array, ""]]:
    """An approximate solution z of Az = b, with ‖Az − b‖ at most `tolerance` unless the steps do not suffice.

    Each step projects z on the solutions of one equation sᵀAz = sᵀb: z ← z − Aᵀs · sᵀ(Az − b)/‖Aᵀs‖². Here s is a
    random coordinate vector, which reads a single row (Strohmer and Vershynin 2009), or with `gaussian` a vector of
    standard normal numbers.

    **Arguments:** `every` — the residual is computed after this many times n steps; `most` — steps in total.

    **Returns:** z, and the number of steps.
    """
    n = right.size
    squares = jnp.sum(matrix**2, axis=1)

    def kaczmarz(z: Array, i: Array) -> tuple[Array, None]:
        return z - matrix[i] * ((matrix[i] @ z - right[i]) / jnp.maximum(squares[i], _TINY)), None

    def sketched(z: Array, s: Array) -> tuple[Array, None]:
        row = s @ matrix
        return z - row * ((row @ z - s @ right) / jnp.maximum(jnp.sum(row**2), _TINY)), None

    def round_(state: tuple[Any, ...]) -> tuple[Any, ...]:
        z, taken = state
        now = jax.random.fold_in(key, taken)
        if gaussian:
            z, _ = jax.lax.scan(sketched, z, jax.random.normal(now, (every * n, n), z.dtype))
        else:
            z, _ = jax.lax.scan(kaczmarz, z, jax.random.randint(now, (every * n,), 0, n))
        return z, taken + every * n

    def goes_on(state: tuple[Any, ...]) -> Array:
        z, taken = state
        return (jnp.linalg.norm(matrix @ z - right) > tolerance) & (taken < most)

    return jax.lax.while_loop(goes_on, round_, (start, jnp.int32(0)))


_TINY = 1e-30  # a row of zeros leaves z as it is
