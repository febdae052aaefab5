"""The power method, for cheap estimates of the largest eigenvalue in magnitude. `linalg.py` has Lanczos' method."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import PyTree

from ..core import trees

__all__ = ["power_iteration", "power_step"]

Scalar = Any  # of the vector's library: JAX, NumPy or PyTorch


def power_iteration(
    product: Callable[[PyTree], PyTree], start: PyTree, steps: int, shift: Scalar | None = None
) -> tuple[PyTree, Scalar]:
    """Estimate the dominant eigenvector of A + `shift` I, and from below the magnitude of its eigenvalue.

    `product` multiplies by the Hermitian matrix A. `start` is a pytree of JAX arrays, for which the loop is traced
    once, or a flat vector of NumPy or PyTorch. Both results are 0 if an iterate is in the null space.
    """

    def step(_: object, carry: tuple[PyTree, Scalar]) -> tuple[PyTree, Scalar]:
        return power_step(carry[0], product(carry[0]), shift)

    carry = _normalize(start)
    if _is_jax(start):
        return jax.lax.fori_loop(0, steps, step, carry)
    for index in range(steps):
        carry = step(index, carry)
    return carry


def power_step(vector: PyTree, image: PyTree, shift: Scalar | None = None) -> tuple[PyTree, Scalar]:
    """From a unit `vector` v and its `image` A v: the next unit vector, and the norm of (A + `shift` I) v."""
    if shift is not None:
        image = jax.tree.map(lambda a, v: a + shift * v, image, vector)
    if _is_jax(vector):
        image = jax.tree.map(lambda a, v: a.astype(v.dtype), image, vector)
    return _normalize(image)


def _normalize(vector: PyTree) -> tuple[PyTree, Scalar]:
    """The unit vector, or 0 for 0, and the norm."""
    if _is_jax(vector):
        norm = trees.norm(vector)
        return jax.tree.map(lambda a: (a / jnp.where(norm > 0, norm, 1)).astype(a.dtype), vector), norm
    norm = (vector.conj() @ vector).real ** 0.5
    return vector / (norm + (norm == 0)), norm


def _is_jax(vector: PyTree) -> bool:
    return all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(vector))
