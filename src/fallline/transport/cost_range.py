"""Measure the range of the costs that decide a plan, to which the default regularizations are relative.

A few extreme costs, such as those of a forbidden pair or a far point, widen the range of all costs, and so does a term
of each row or column, which changes no plan. A regularization in units of that range would blur all other costs.
"""

from __future__ import annotations

import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Float
from scipy.spatial.distance import cdist

from ..core.compilation.compiling import jit_run_once
from ..core.errors import is_traced
from .blocks import map_score_blocks, row_sums
from .cost import Cost, Matrix, SquaredDistances

__all__ = [
    "BLURRED_PLAN_WARNING",
    "EXTREME_RANGE_RATIO",
    "compute_unavoidable_cost",
    "estimate_typical_range",
    "independent_plan_cost",
    "is_concrete",
    "subtract_cost_offset",
]

EXTREME_RANGE_RATIO = 8.0  # a range of all costs that is so many times their usual range is set by extreme costs
BLURRED_PLAN_WARNING = (
    "{0}: a few extreme costs or far points set its scale, and the plan is blurred among the others; "
    "leave them out, cap the costs, or use float64"
)

# The size of the sample from which the usual range is estimated.
_SAMPLED_ROWS = 64
_SAMPLED_COLUMNS = 1024

# A cost is extreme if it is far above the median, or lies above a jump in the sorted costs.
_MAX_RATIO_TO_MEDIAN = 100.0
_JUMP_RATIO = 10.0
_MIN_FRACTION_BELOW_JUMP = 0.05  # among the very smallest costs, large ratios arise by chance


def is_concrete(cost: Cost) -> bool:
    """Return whether these are the costs of a single problem, outside `jit` and `vmap`."""
    return not is_traced(cost) and not np.ndim(cost.scale)


def subtract_cost_offset(cost: Cost) -> tuple[Cost, float]:
    """Subtract a matrix's smallest entry if it is so large that it would swamp the range. Return the costs and it."""
    if not isinstance(cost, Matrix) or not is_concrete(cost):
        return cost, 0.0
    entries = np.asarray(cost.entries)
    minimum = entries.min()
    if abs(minimum) <= EXTREME_RANGE_RATIO * (entries.max() - minimum):
        return cost, 0.0
    return Matrix(cost.scale, jnp.asarray(entries - minimum), cost.is_transposed), float(cost.scale * minimum)


def estimate_typical_range(cost: Cost) -> float:
    """Estimate the range of the ordinary costs, leaving out extreme ones such as those of forbidden pairs.

    The minimum of each row and column is subtracted from a sample of the costs. The estimate is the largest remaining
    cost that is not extreme. It is 0 if all remaining costs are 0, which means that all plans cost the same.
    """
    return measure_typical_range(*_sample_costs(cost))


def measure_typical_range(sample: np.ndarray, eps: float) -> float:
    """Compute `estimate_typical_range` for a matrix of costs with the relative rounding error `eps`."""
    # Subtracting a constant from a row or a column changes no plan, so subtract their minima.
    row_minima = sample.min(axis=1, keepdims=True)
    reduced = sample - row_minima
    reduced -= reduced.min(axis=0)

    # Filter 1: drop the reduced costs that are within a few rounding errors of 0.
    rounding_errors = 8 * eps * (np.abs(sample) + np.abs(row_minima))
    sorted_costs = np.sort(reduced[reduced > rounding_errors])
    if not len(sorted_costs):
        return 0.0

    # Filter 2: drop the costs above the first large jump between consecutive costs. Large jumps arise by chance among
    # the smallest costs, so the search skips those.
    skipped_count = max(int(_MIN_FRACTION_BELOW_JUMP * len(sorted_costs)), min(sample.shape) - 1)
    searched_costs = sorted_costs[skipped_count:]
    is_before_jump = searched_costs[1:] > _JUMP_RATIO * searched_costs[:-1]
    if is_before_jump.any():
        last_before_jump = searched_costs[np.argmax(is_before_jump)]
        sorted_costs = sorted_costs[sorted_costs <= last_before_jump]

    # Filter 3: drop the costs far above the median. Return the largest cost that is left.
    return float(sorted_costs[sorted_costs <= _MAX_RATIO_TO_MEDIAN * np.median(sorted_costs)][-1])


def _sample_costs(cost: Cost) -> tuple[Float[np.ndarray, "rows columns"], float]:
    """Return a float64 submatrix of the costs at evenly spaced rows and columns, and its relative rounding error.

    For squared distances, each cloud is first centered at its own median. That changes the costs only by a constant in
    each row and column, which does not affect the optimal plan.
    """
    n, m = cost.shape
    rows = np.linspace(0, n - 1, min(n, _SAMPLED_ROWS), dtype=np.int32)
    columns = np.linspace(0, m - 1, min(m, _SAMPLED_COLUMNS), dtype=np.int32)
    eps = float(jnp.finfo(cost.scale.dtype).eps)
    scale = float(cost.scale)

    if isinstance(cost, SquaredDistances):
        units = 1.0 if cost.units is None else np.asarray(cost.units)
        x = np.asarray(cost.x, np.float64)[rows]
        y = np.asarray(cost.y, np.float64)[columns]
        x = (x - np.median(x, axis=0)) / units
        y = (y - np.median(y, axis=0)) / units
        return scale * cdist(x, y, "sqeuclidean"), float(np.finfo(float).eps)

    if isinstance(cost, Matrix):
        entries = np.asarray(cost.entries).T if cost.is_transposed else np.asarray(cost.entries)
        return scale * entries[np.ix_(rows, columns)].astype(np.float64), eps
    return np.asarray(_compute_submatrix(cost, rows, columns), np.float64), eps


@jit_run_once
def _compute_submatrix(
    cost: Cost, rows: Array | np.ndarray, columns: Array | np.ndarray
) -> Float[Array, "rows columns"]:
    submatrix = cost.at(jnp.asarray(rows)).T.at(jnp.asarray(columns)).T
    return -submatrix.scores(jnp.zeros(len(columns), cost.scale.dtype), 0, len(rows))


@jit_run_once
def compute_unavoidable_cost(cost: Cost) -> Float[Array, ""]:
    """Compute the largest magnitude among the minima of all rows and columns: no plan can avoid costs of this size."""

    def find_largest_minimum(side: Cost) -> Array:
        negated_minima, _ = side.largest(jnp.zeros(side.shape[1], cost.scale.dtype), 1)
        return jnp.max(jnp.abs(negated_minima))

    return jnp.maximum(find_largest_minimum(cost), find_largest_minimum(cost.T))


@jit_run_once
def independent_plan_cost(cost: Cost, a: Float[Array, " n"], b: Float[Array, " m"]) -> Float[Array, ""]:
    """Compute the cost of the independent plan, which spreads every source over the targets in proportion to `b`."""
    row_costs, _ = map_score_blocks(cost, jnp.zeros_like(b), lambda scores, _: (-row_sums(scores * b), None))
    return jnp.vdot(a, row_costs) / jnp.sum(b)
