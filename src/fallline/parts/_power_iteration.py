"""The power method, for cheap estimates of the largest eigenvalue in magnitude. `linalg.py` has Lanczos' method."""

from __future__ import annotations

from collections.abc import Callable

import jax
import jax.numpy as jnp
from jaxtyping import Array, PyTree

from ..core.arrays import trees

__all__ = ["power_iteration", "power_step"]


def power_iteration(
    matvec: Callable[[PyTree], PyTree], start: PyTree, steps: int, shift: Array | float | None = None
) -> tuple[PyTree, Array]:
    """Estimate the dominant eigenpair of A + `shift` I by the power method.

    `matvec` multiplies by the Hermitian matrix A. `start` is a pytree of JAX arrays, or a flat vector of NumPy or
    PyTorch.

    **Returns:** the eigenvector, and a lower estimate of the eigenvalue's magnitude, in the array library of `start`.
    Both results are 0 if an iterate is in the null space.
    """

    def step(_: int, estimate: tuple[PyTree, Array]) -> tuple[PyTree, Array]:
        vector, _magnitude = estimate
        return power_step(vector, matvec(vector), shift)

    estimate = _normalize(start)
    if _is_jax(start):
        return jax.lax.fori_loop(0, steps, step, estimate)
    for index in range(steps):
        estimate = step(index, estimate)
    return estimate


def power_step(vector: PyTree, image: PyTree, shift: Array | float | None = None) -> tuple[PyTree, Array]:
    """Return the next unit vector and the norm of (A + `shift` I) v, from a unit `vector` v and its `image` A v."""
    if shift is not None:
        image = jax.tree.map(lambda av, v: av + shift * v, image, vector)
    if _is_jax(vector):
        image = jax.tree.map(lambda av, v: av.astype(v.dtype), image, vector)
    return _normalize(image)


def _normalize(vector: PyTree) -> tuple[PyTree, Array]:
    """Return the vector divided by its norm, and the norm. A zero vector stays zero."""
    if _is_jax(vector):
        norm = trees.norm(vector)
        return jax.tree.map(lambda leaf: (leaf / jnp.where(norm > 0, norm, 1)).astype(leaf.dtype), vector), norm
    norm = (vector.conj() @ vector).real ** 0.5
    divisor = norm + (norm == 0)  # 1 for a zero vector, without a branch that would wait for a tensor's device
    return vector / divisor, norm


def _is_jax(vector: PyTree) -> bool:
    return all(isinstance(leaf, jax.Array) for leaf in jax.tree.leaves(vector))
