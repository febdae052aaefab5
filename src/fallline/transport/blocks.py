"""Go through a large matrix of scores in blocks of rows, with memory for one block."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Protocol

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

__all__ = ["MAX_SINGLE_BLOCK_ENTRIES", "dot", "map_score_blocks", "row_sums", "top_k_by_row"]

MAX_SINGLE_BLOCK_ENTRIES = 2**20  # a matrix with up to so many entries is not split
_BLOCK_SIZE_BY_BACKEND = {"cpu": 2**19}  # on a CPU, a block with so many entries stays in the cache
_ACCELERATOR_BLOCK_SIZE = 2**26  # so many entries keep any other device busy
_SPARE_CANDIDATES = 8  # beyond k, so that a selection in float32 contains the k largest in float64


class _Scores(Protocol):
    """What `map_score_blocks` reads of a `Cost`."""

    @property
    def shape(self) -> tuple[int, int]: ...
    @property
    def fits(self) -> bool: ...
    def scores(self, v: Array, start: int | Array, size: int) -> Array: ...


def map_score_blocks(
    cost: _Scores, v: Array, block_function: Callable[..., tuple[PyTree, PyTree]], *rows: Array
) -> tuple[PyTree, PyTree]:
    """Apply a function to the matrix of scores v_j − C_ij in blocks of rows, so that it is never stored whole.

    C is `cost`, and `v` has one number for each column. Each array in `rows` has one entry for each row of C.

    `block_function(scores, is_new, *row_slices)` must return a pair (results for each row, summand). This function
    returns the pair (all rows' results, sum of the summands).

    All blocks have the same size, so the last block may overlap the previous one. `is_new` is 0 for the repeated rows
    and otherwise 1. `block_function` must leave the repeated rows out of its summand.
    """
    n, m = cost.shape

    # `cost.fits` says that the matrix is small enough for one block. `size` is the number of rows in a block.
    max_entries = (
        MAX_SINGLE_BLOCK_ENTRIES
        if cost.fits
        else _BLOCK_SIZE_BY_BACKEND.get(jax.default_backend(), _ACCELERATOR_BLOCK_SIZE)
    )
    size = min(n, max(1, max_entries // m))
    if size == n:
        return block_function(cost.scores(v, 0, n), jnp.ones(n, v.dtype), *rows)
    block_count = math.ceil(n / size)

    @jax.checkpoint  # a derivative computes each block again
    def process_block(index: Array) -> tuple[PyTree, PyTree]:
        start = jnp.minimum(index * size, n - size)
        is_new = (start + jnp.arange(size) >= index * size).astype(v.dtype)
        scores = cost.scores(v, start, size)
        return block_function(scores, is_new, *(jax.lax.dynamic_slice_in_dim(array, start, size) for array in rows))

    def accumulate(total: PyTree, index: Array) -> tuple[PyTree, PyTree]:
        per_row, summand = process_block(index)
        return jax.tree.map(jnp.add, total, summand), per_row

    def concatenate_blocks(stacked: Array) -> Array:
        """Join the per-row results of all blocks, without the repeated rows of the last."""
        overlap = block_count * size - n
        return jnp.concatenate([stacked[:-1].reshape(-1, *stacked.shape[2:]), stacked[-1, overlap:]])

    # The sum starts from zeros in the shapes of one block's summand.
    _, summand_shapes = jax.eval_shape(process_block, jnp.int32(0))
    zeros = jax.tree.map(lambda leaf: jnp.zeros(leaf.shape, leaf.dtype), summand_shapes)
    total, per_block = jax.lax.scan(accumulate, zeros, jnp.arange(block_count))
    return jax.tree.map(concatenate_blocks, per_block), total


def dot(a: Array, b: Array) -> Array:
    """Multiply matrices in full precision, also on devices whose default is lower."""
    return jnp.matmul(a, b, precision="highest")


def row_sums(a: Float[Array, "n m"]) -> Float[Array, " n"]:
    """Sum each row by a matrix product, which is several times faster than a reduction on a CPU."""
    return dot(a, jnp.ones(a.shape[1], a.dtype))


def top_k_by_row(scores: Float[Array, "n m"], k: int) -> tuple[Float[Array, "n k"], Int[Array, "n k"]]:
    """Find the k largest scores of each row, in descending order, and their columns."""
    if scores.dtype != jnp.float64:
        return _select_by_groups(scores, k)

    # In float64 XLA sorts whole rows. So a few candidates are first chosen in float32.
    shifted = (scores - jnp.max(scores, axis=1, keepdims=True)).astype(jnp.float32)
    _, candidates = _select_by_groups(shifted, min(k + _SPARE_CANDIDATES, scores.shape[1]))
    return _select_among(scores, candidates, k)


def _select_by_groups(scores: Float[Array, "n m"], k: int) -> tuple[Array, Array]:
    """Find each row's k largest scores and their columns, searching only the k groups with the largest maxima."""
    m = scores.shape[1]
    group_size = math.isqrt(m // k)  # this balances the two searches
    if group_size < 2:
        return jax.lax.top_k(scores, k)

    # Group g has the columns g, g + group_count, g + 2 group_count, …
    group_count = math.ceil(m / group_size)
    padded = jnp.pad(scores, ((0, 0), (0, group_count * group_size - m)), constant_values=-jnp.inf)
    _, best_groups = jax.lax.top_k(jnp.max(padded.reshape(-1, group_size, group_count), axis=1), k)
    candidates = best_groups[:, None] + group_count * jnp.arange(group_size)[:, None]
    return _select_among(padded, candidates.reshape(len(scores), -1), k)


def _select_among(scores: Array, candidates: Array, k: int) -> tuple[Array, Array]:
    """Find each row's k largest scores among its candidate columns, and return them with their columns."""
    values, order = jax.lax.top_k(jnp.take_along_axis(scores, candidates, axis=1), k)
    return values, jnp.take_along_axis(candidates, order, axis=1)
