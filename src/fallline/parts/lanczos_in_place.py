"""The steps of `linalg.Lanczos` for NumPy vectors or tensors of the size of a network, without temporary vectors.

Work is done in blocks that fit into the cache. Inner products are summed over the blocks in float64.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
from jaxtyping import PyTree

from .linalg import BREAKDOWN_EPSILONS, Lanczos

__all__ = ["add_multiple", "combination", "follow_in_place", "inner", "start_in_place"]

_BLOCK_ENTRIES = 2**16  # entries, which fit into the cache
_TENSOR_BLOCK_ENTRIES = 16 * _BLOCK_ENTRIES  # longer, since each block of a tensor waits for its device


def _split_into_blocks(vector: np.ndarray) -> list[slice]:
    length = _BLOCK_ENTRIES if isinstance(vector, np.ndarray) else _TENSOR_BLOCK_ENTRIES
    return [slice(start, start + length) for start in range(0, len(vector), length)]


def inner(u: np.ndarray, v: np.ndarray) -> float:
    """Return the inner product ⟨u, v⟩."""
    return sum(float(u[block] @ v[block]) for block in _split_into_blocks(u))


def add_multiple(u: np.ndarray, factor: float, v: np.ndarray) -> None:
    """Add factor · v to u, in place."""
    for block in _split_into_blocks(u):
        u[block] += float(factor) * v[block]


def start_in_place(start: np.ndarray, capacity: int) -> Lanczos:
    """Begin a Lanczos run of at most `capacity` steps from a nonzero vector, which is normalized in place."""
    start /= inner(start, start) ** 0.5
    dtype = f"float{8 * start.itemsize}"
    fields: PyTree = (start, start, np.zeros(capacity, dtype), np.zeros(capacity, dtype), 0, True)
    return Lanczos(*fields)


def follow_in_place(run: PyTree, image: np.ndarray) -> Lanczos:
    """Take one step of the Lanczos recurrence, given `image`, the product of the matrix with the vector `run.current`.

    `image` is overwritten with the next basis vector. The new entries α (diagonal) and β (off-diagonal) of the
    tridiagonal matrix are written into the arrays of `run`. Return the run after the step. Its `alive` is False, and
    its vector 0, if the Krylov space is exhausted.
    """
    k = run.steps
    residual = image  # no copy: `add_multiple` changes it in place
    with np.errstate(over="ignore", invalid="ignore"):
        if k > 0:
            add_multiple(residual, -run.offdiagonal[k - 1], run.previous)
        for _ in range(2):  # the second projection keeps local orthogonality
            alpha = inner(run.current, residual)
            add_multiple(residual, -alpha, run.current)
            run.diagonal[k] += alpha

        # A β at the level of rounding means that the Krylov space is exhausted.
        beta = inner(residual, residual) ** 0.5
        matrix_norm = np.max(np.abs(run.diagonal)) + np.max(run.offdiagonal)
        can_continue = bool(beta > BREAKDOWN_EPSILONS * np.finfo(run.diagonal.dtype).eps * matrix_norm)
        residual *= 1 / beta if can_continue else 0
    run.offdiagonal[k] = beta if can_continue else 0
    return run._replace(previous=run.current, current=residual, steps=k + 1, alive=can_continue)


def combination(product: Callable[[PyTree], np.ndarray], start: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """Return Σⱼ weights[j] qⱼ over the Lanczos vectors qⱼ from `start`, by running the recurrence a second time."""
    run: PyTree = start_in_place(start, len(weights))
    total = float(weights[0]) * start
    del start  # so that its memory is freed once the recurrence has moved on
    for weight in weights[1:]:
        run = follow_in_place(run, product(run.current))
        add_multiple(total, weight, run.current)
    return total
