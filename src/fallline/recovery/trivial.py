"""The misfit of an answer beside that of the trivial one: the mean of the data, or of each column of a matrix.

Relative to the data themselves, any answer that gets a large mean right has a small misfit.
"""

from __future__ import annotations

import math
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float

from .losses import square

__all__ = ["BesideMean", "beside_mean"]

_HUGE, _RARE = 1e3, 0.02  # times the geometric mean: if at most this share of the data is larger, it may hide the rest
_FEWEST = 4  # entries, from which on a column has a variation of its own


class BesideMean(NamedTuple):
    """`baseline`: the misfit of the mean, relative to the data; `share`: the answer's misfit over that of the mean.

    Of a matrix the fraction is at least that of its median column, so that large columns do not hide the others; and it
    is at least that without a few huge data. Data that do not vary are compared with 0.
    """

    baseline: Float[Array, ""]
    share: Float[Array, ""]


def beside_mean(off: Array, y: Array, kept: Any = True, columns: Any = 0, count: int = 1) -> BesideMean:
    """From residuals and data, of which those that are `kept` count. `columns`: for each, one of `count` numbers."""
    is_counted = kept & (y != 0)
    logs = jnp.log(jnp.where(is_counted, jnp.abs(y), 1))
    is_huge = is_counted & (logs > jnp.sum(logs) / jnp.maximum(jnp.sum(is_counted), 1) + math.log(_HUGE))
    is_huge &= jnp.sum(is_huge) <= _RARE * jnp.sum(is_counted)
    masks = jnp.stack([jnp.broadcast_to(kept, y.shape), kept & ~is_huge])
    both = jax.lax.map(lambda kept: _beside_mean(off, y, kept, columns, count), masks)
    return BesideMean(both.baseline[0], jnp.max(both.share))


def _beside_mean(off: Array, y: Array, kept: Array, columns: Any, count: int) -> BesideMean:
    kept, columns = (jnp.broadcast_to(a, y.shape).ravel() for a in (kept, columns))
    largest = jnp.max(jnp.where(kept, jnp.abs(y).ravel(), 0))  # prevents overflow in float32 for data in extreme units
    off, y = (jnp.where(kept, a.ravel() / jnp.where(largest > 0, largest, 1), 0) for a in (off, y))

    def sums(a: Array) -> Array:
        return jnp.sum(a)[None] if count == 1 else jax.ops.segment_sum(a, columns, count)

    entries = sums(kept.astype(jnp.int32))
    centered = y
    for _ in range(2):  # the second time removes the rounding error of the first
        centered = jnp.where(kept, centered - (sums(centered) / jnp.maximum(entries, 1))[columns], 0)
    errors, sizes, variations = sums(square(off)), sums(square(y)), sums(square(centered))
    varies = variations > jnp.finfo(errors.dtype).eps ** 2 * sizes / 64
    variations = jnp.where(varies & (entries >= _FEWEST), variations, sizes)
    each = jnp.where(variations > 0, errors / jnp.where(variations > 0, variations, 1), jnp.nan)
    total, size = jnp.sum(variations), jnp.sum(sizes)
    share = jnp.where(total > 0, jnp.sum(errors) / jnp.where(total > 0, total, 1), 0)
    share = share if count == 1 else jnp.fmax(share, jnp.nanmedian(each))
    return BesideMean(jnp.sqrt(jnp.where(size > 0, total / jnp.where(size > 0, size, 1), 1)), jnp.sqrt(share))
