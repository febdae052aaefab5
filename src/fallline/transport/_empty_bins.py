"""Leave the empty bins out of a transport problem, and give them potentials afterward."""

from __future__ import annotations

import math
from typing import NamedTuple

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Int

from ..core.compilation.compiling import jit_run_once
from ..core.errors import is_inside_jax_transform, is_traced
from .blocks import MAX_SINGLE_BLOCK_ENTRIES
from .cost import Cost

__all__ = ["Support", "extend_potentials", "find_support", "restrict_to_support"]

# The omitted bins of each side hold at most this fraction of the tolerance. They add about four times their mass to the
# marginal error.
_OMITTED_FRACTION = 1 / 8
_MAX_KEPT_FRACTION = 0.95  # of the entries; a smaller saving is not worth compiling for another shape
_MIN_BINS = 64  # Fewer would save no time, and each size is compiled anew.


class Support(NamedTuple):
    """The indices of the rows and of the columns that hold all but a negligible part of the mass."""

    rows: Int[np.ndarray, " p"]
    columns: Int[np.ndarray, " q"]


def find_support(a: Array, b: Array, tolerance: Array) -> Support | None:
    """Find the bins that a plan needs in order to meet the tolerance. Return None if nearly all are needed."""
    if is_inside_jax_transform() or is_traced((a, b, tolerance)):
        return None
    marginals = [np.asarray(weights, np.float64) for weights in (a, b)]
    counts = [_count_needed_bins(weights, float(tolerance)) for weights in marginals]

    # Powers of two let similar histograms share compiled code. Only a stored plan is unharmed by the added empty bins.
    rounded_counts = [max(2 ** (count - 1).bit_length(), _MIN_BINS) for count in counts]
    if math.prod(rounded_counts) <= MAX_SINGLE_BLOCK_ENTRIES:
        counts = list(map(min, rounded_counts, (len(a), len(b))))
    if math.prod(counts) > _MAX_KEPT_FRACTION * len(a) * len(b):
        return None
    return Support(*map(_list_heaviest_bins, marginals, counts))


def _count_needed_bins(weights: np.ndarray, tolerance: float) -> int:
    negligible_mass = _OMITTED_FRACTION * min(tolerance, 1) * weights.sum()
    return int(np.sum(np.cumsum(np.sort(weights)) > negligible_mass))


def _list_heaviest_bins(weights: np.ndarray, count: int) -> Int[np.ndarray, " count"]:
    return np.sort(np.argsort(weights, kind="stable")[-count:]).astype(np.int32)


@jit_run_once
def restrict_to_support(cost: Cost, a: Array, b: Array, support: Support) -> tuple[Cost, Array, Array]:
    """Return the costs and the marginals of these bins, with equal totals."""
    rows, columns = map(jnp.asarray, support)
    a = a[rows]
    b = b[columns]
    return cost.at(rows).T.at(columns).T, a, b * (jnp.sum(a) / jnp.sum(b))


@jit_run_once
def extend_potentials(
    kernel: Cost, a: Array, b: Array, support: Support, potentials: tuple[Array, Array]
) -> tuple[Array, Array]:
    """Extend the `potentials` of the support to all bins, by one of Sinkhorn's updates of the others."""
    rows, columns = map(jnp.asarray, support)
    support_u, support_v = potentials
    u = jnp.log(a) - kernel.T.at(columns).T.log_sums(support_v)
    u = u.at[rows].set(support_u)
    v = jnp.log(b) - kernel.T.log_sums(u)
    return u, v.at[columns].set(support_v)
