"""Go through a large matrix of scores in blocks of rows, with memory for one block."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

__all__ = ["ONE_BLOCK", "by_blocks", "dot", "row_sums", "top"]

ONE_BLOCK = 2**20  # entries of a matrix that is not cut
_BLOCK = {"cpu": 2**19}  # entries of a block: on a CPU it stays in the cache,
_LARGE_BLOCK = 2**26  # elsewhere it keeps the device busy
_SPARE = 8  # candidates beyond k, by which 32 bits find the k largest of 64


def by_blocks(cost: Any, v: Array, of: Callable[..., tuple[PyTree, PyTree]], *rows: Array) -> tuple[PyTree, PyTree]:
    """Apply `of(scores, fresh, *rows)` to blocks of rows: its first results are joined, its second ones added.

    The last block begins earlier, so that it is full; `fresh` is 0 for the rows that were in the block before, else 1.
    """
    n, m = cost.shape
    most = ONE_BLOCK if cost.fits else _BLOCK.get(jax.default_backend(), _LARGE_BLOCK)
    size = min(n, max(1, most // m))
    if size == n:
        return of(cost.scores(v, 0, n), jnp.ones(n, v.dtype), *rows)
    blocks = -(-n // size)

    @jax.checkpoint  # a derivative computes each block again
    def one(i: Array) -> tuple[PyTree, PyTree]:
        start = jnp.minimum(i * size, n - size)
        fresh = (start + jnp.arange(size) >= i * size).astype(v.dtype)
        return of(cost.scores(v, start, size), fresh, *(jax.lax.dynamic_slice_in_dim(a, start, size) for a in rows))

    def step(total: PyTree, i: Array) -> tuple[PyTree, PyTree]:
        joined, added = one(i)
        return jax.tree.map(jnp.add, total, added), joined

    zeros = jax.tree.map(lambda a: jnp.zeros(a.shape, a.dtype), jax.eval_shape(one, jnp.int32(0))[1])
    total, joined = jax.lax.scan(step, zeros, jnp.arange(blocks))
    twice = blocks * size - n
    return jax.tree.map(lambda a: jnp.concatenate([a[:-1].reshape(-1, *a.shape[2:]), a[-1, twice:]]), joined), total


def dot(a: Array, b: Array) -> Array:
    return jnp.matmul(a, b, precision="highest")


def row_sums(a: Float[Array, "n m"]) -> Float[Array, " n"]:
    """By a product, which is several times faster than a sum on a CPU."""
    return dot(a, jnp.ones(a.shape[1], a.dtype))


def top(scores: Float[Array, "n m"], k: int) -> tuple[Float[Array, "n k"], Int[Array, "n k"]]:
    """The k largest of each row, in descending order, and their columns."""
    if scores.dtype == jnp.float64:  # XLA sorts whole rows then, so that 32 bits choose the candidates
        below = (scores - jnp.max(scores, axis=1, keepdims=True)).astype(jnp.float32)
        return _top_among(scores, _by_groups(below, min(k + _SPARE, scores.shape[1]))[1], k)
    return _by_groups(scores, k)


def _by_groups(scores: Float[Array, "n m"], k: int) -> tuple[Array, Array]:
    """The same in float32. The k largest are in the k groups with the largest maxima, so that others are left out."""
    m = scores.shape[1]
    size = math.isqrt(m // k)
    if size < 2:
        return jax.lax.top_k(scores, k)
    groups = -(-m // size)
    full = jnp.pad(scores, ((0, 0), (0, groups * size - m)), constant_values=-jnp.inf)
    best = jax.lax.top_k(jnp.max(full.reshape(-1, size, groups), axis=1), k)[1]
    places = (best[:, None] + groups * jnp.arange(size)[:, None]).reshape(len(scores), -1)
    return _top_among(full, places, k)


def _top_among(scores: Array, places: Array, k: int) -> tuple[Array, Array]:
    values, order = jax.lax.top_k(jnp.take_along_axis(scores, places, axis=1), k)
    return values, jnp.take_along_axis(places, order, axis=1)
