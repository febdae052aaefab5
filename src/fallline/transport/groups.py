"""Solve for entropic plans that are too large to be stored, by L-BFGS with a preconditioner from groups of columns.

Rows and columns come in an order in which neighbors behave alike, and are cut into groups. One row and one column of
each, with the weight of all, make a problem that can be stored; its potentials are continued to the whole one.

Newton's system there is H = diag(Pᵀ1) − Pᵀ diag(a)⁻¹ P. With Z, which adds the entries of each group, it is computed
between groups alone, and within them stands its diagonal D:

    H⁻¹ ≈ Zᵀ (Z H Zᵀ)⁻¹ Z + D⁻¹ − Zᵀ (Z D Zᵀ)⁻¹ Z

That is the first matrix of L-BFGS, which learns the rest, with one pass over the costs for each step. Groups that
hardly touch the others would ask for steps that are far too long, so the diagonal is raised in proportion to the error
of each column, as by Levenberg and Marquardt.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int, PyTree

from .blocks import dot, map_score_blocks
from .cost import Cost
from .newton import Iterate, factor_newton_matrix, search_ascent_step
from .quasi_newton import Memory

__all__ = [
    "STEPS_PER_PRECONDITIONER",
    "Refining",
    "extend_coarse_potentials",
    "make_coarse_problem",
    "order_similar_columns",
    "refine_potentials",
]

_MAX_GROUPS = 1024  # of rows and of columns, at most, so that the matrix between them can be stored
_PROBE_ROWS = 8  # by whose costs the columns are compared
STEPS_PER_PRECONDITIONER = 8  # steps with the same preconditioner
_DAMPING = 0.3  # the fraction of the error of each column that is added to the diagonal


def _get_group_size(count: int) -> int:
    return math.ceil(count / _MAX_GROUPS)


def _list_representatives(weights: Float[Array, " n"]) -> Int[Array, " groups"]:
    """Return the index of the weighted median of each group of consecutive rows or columns, which is no empty bin."""
    count = len(weights)
    size = _get_group_size(count)
    cumulative = jnp.cumsum(jnp.pad(weights, (0, -count % size)).reshape(-1, size), axis=1)
    return jnp.arange(0, count, size) + jnp.argmax(cumulative > cumulative[:, -1:] / 2, axis=1)


def _sum_groups(array: Float[Array, "... m"], size: int) -> Float[Array, "... groups"]:
    """Sum each group of `size` consecutive entries along the last axis."""
    padded = jnp.pad(array, [(0, 0)] * (array.ndim - 1) + [(0, -array.shape[-1] % size)])
    return jnp.sum(padded.reshape(*array.shape[:-1], -1, size), axis=-1)


def order_similar_columns(cost: Cost) -> Int[Array, " m"]:
    """Return a permutation of the columns in which neighbors have similar costs, up to a constant for each column.

    A column's features are its costs in a few evenly spaced rows, minus their mean. The order is built as in a k-d
    tree. Sort all columns by the feature with the widest range, and split them into two parts. Then do the same within
    each part, until the parts are as small as one group.
    """
    n, m = cost.shape

    # A group is a run of `group_size` consecutive positions in the permutation.
    group_size = _get_group_size(m)
    group_of_position = jnp.arange(m) // group_size
    group_count = math.ceil(m / group_size)

    # `cost.at` selects rows. Their `scores(v, ...)` are v_j − C_ij, so the costs are minus the scores at v = 0.
    probe_rows = cost.at(jnp.arange(_PROBE_ROWS) * (n - 1) // (_PROBE_ROWS - 1))
    probe_costs = -probe_rows.scores(jnp.zeros(m, cost.scale.dtype), start=0, size=_PROBE_ROWS)
    features = probe_costs.T - jnp.mean(probe_costs.T, axis=1, keepdims=True)  # a row for each column of the costs

    def sort_each_part(depth: Array, order: Array) -> Array:
        """Split the current order into 2^depth parts of whole groups, and sort each part by its widest feature."""
        # Assign each position to a part. With 8 groups and 2 parts, groups 0 to 3 form part 0, and groups 4 to 7 part
        # 1.
        part_count = 2**depth
        part_of_position = group_of_position * part_count // group_count
        ordered_features = features[order]

        # Find the range of each feature in each part. JAX needs a static number of parts, and `group_count` bounds it.
        maxima = jax.ops.segment_max(ordered_features, part_of_position, group_count, indices_are_sorted=True)
        minima = jax.ops.segment_min(ordered_features, part_of_position, group_count, indices_are_sorted=True)
        widest_feature = jnp.argmax(maxima - minima, axis=1)[part_of_position]
        keys = jnp.take_along_axis(ordered_features, widest_feature[:, None], axis=1)[:, 0]
        return order[jnp.lexsort((keys, part_of_position))]

    return jax.lax.fori_loop(0, math.ceil(math.log2(group_count)), sort_each_part, jnp.arange(m))


def make_coarse_problem(cost: Cost, a: Array, b: Array) -> tuple[Cost, Array, Array]:
    """Make the coarse problem: one row and one column for each group, with the weight of the whole group."""
    n, m = cost.shape
    coarse_cost = cost.at(_list_representatives(a)).T.at(_list_representatives(b)).T
    return coarse_cost, _sum_groups(a, _get_group_size(n)), _sum_groups(b, _get_group_size(m))


def extend_coarse_potentials(
    kernel: Cost, a: Array, v: Float[Array, " groups"], b: Array | None = None
) -> Float[Array, " n"]:
    """Compute the potentials u of all rows from the potentials `v` of the coarse problem's columns."""
    column_weights = jnp.ones(kernel.shape[1], a.dtype) if b is None else b
    return jnp.log(a) - kernel.T.at(_list_representatives(column_weights)).T.log_sums(v)


class Refining(NamedTuple):
    """The state of L-BFGS on the whole problem."""

    iterate: Iterate
    memory: Memory
    steps: Int[Array, ""]
    trace: Float[Array, "2 t"]  # the marginal error and the dual value, at the start and after each step


@jax.jit
def refine_potentials(
    cost: Cost, a: Array, b: Array, eta: Array, start: Refining, tolerance: Array, steps: Array
) -> Refining:
    """Maximize the dual value by L-BFGS, until the marginal error is within `tolerance` or the count reaches `steps`.

    The variable is the column potential v, and the gradient is `b` minus the plan's column sums. The run continues from
    the state `start`. The initial inverse Hessian of L-BFGS is a preconditioner from groups of columns, which is
    rebuilt every `STEPS_PER_PRECONDITIONER` steps.
    """
    scaled_costs = cost.times(eta)

    def is_unfinished(state: Refining) -> Array:
        return (state.iterate.marginal_error(b) > tolerance) & (state.steps < steps)

    def run_with_one_preconditioner(state: Refining) -> Refining:
        preconditioner = _build_preconditioner(scaled_costs, a, b, iterate=state.iterate)
        last_step = state.steps + STEPS_PER_PRECONDITIONER

        def take_step(state: Refining) -> Refining:
            """Search along the L-BFGS direction, and add the changes of v and of the column sums to the memory."""
            direction = state.memory.apply_inverse_hessian(b - state.iterate.column_sums, preconditioner)
            new = search_ascent_step(scaled_costs, a, b, state.iterate, direction)
            memory = state.memory.add_pair(new.v - state.iterate.v, new.column_sums - state.iterate.column_sums)

            # The trace has a column for each step, with the marginal error and the dual value.
            step = state.steps + 1
            trace = state.trace.at[:, step].set(new.error_and_value(a, b))
            return Refining(iterate=new, memory=memory, steps=step, trace=trace)

        return jax.lax.while_loop(lambda state: is_unfinished(state) & (state.steps < last_step), take_step, state)

    return jax.lax.while_loop(is_unfinished, run_with_one_preconditioner, start)


def _to_float32(tree: PyTree) -> PyTree:
    """Lower float64 arrays to float32, in which a pass over the costs takes half the time."""
    return jax.tree.map(lambda leaf: leaf.astype(jnp.float32) if leaf.dtype == jnp.float64 else leaf, tree)


def _build_preconditioner(scaled_costs: Cost, a: Array, b: Array, iterate: Iterate) -> Callable[[Array], Array]:
    """Return a function that multiplies by an approximate inverse of Newton's matrix, for the plan P at `iterate`.

    The matrix is H = D − Pᵀ diag(a)⁻¹ P. D is diagonal, with the column sums of P plus a damping that is proportional
    to their error. Let the matrix Z sum each group of consecutive columns. The approximation is

        H⁻¹ ≈ D⁻¹ + Zᵀ ((Z H Zᵀ)⁻¹ − (Z D Zᵀ)⁻¹) Z.

    So H is inverted exactly between groups, and within a group only its diagonal is used.
    """
    size = _get_group_size(len(iterate.v))
    diagonal = iterate.column_sums + _DAMPING * jnp.abs(b - iterate.column_sums)
    group_diagonal = _sum_groups(diagonal, size)
    root_diagonal = jnp.sqrt(group_diagonal)
    costs32, u32, v32, a32, root_diagonal32 = _to_float32((scaled_costs, iterate.u, iterate.v, a, root_diagonal))

    # The matrix between groups is Z H Zᵀ = R (I − BᵀB) R, with
    #     R = (Z D Zᵀ)^(1/2),    B = diag(a)^(−1/2) P Zᵀ R⁻¹.
    def compute_block_gram(scores: Array, row_mask: Array, u: Array, a: Array) -> tuple[None, Array]:
        """Return no results by row (None), and this block's summand of BᵀB.

        `scores` are v_j minus the costs. `row_mask` is 0 for rows that an earlier block has counted, and otherwise 1.
        """
        grouped_plan = _sum_groups(jnp.exp(scores + u[:, None]), size)
        scaled = grouped_plan * (row_mask / jnp.sqrt(a))[:, None] / root_diagonal32
        return None, dot(scaled.T, scaled)

    # Sum BᵀB in one pass over the costs, in float32 for speed. A Cholesky factor of I − BᵀB then solves with Z H Zᵀ.
    _, gram = map_score_blocks(costs32, v32, compute_block_gram, u32, a32)
    solve_between_groups = factor_newton_matrix(gram, root_diagonal)

    def precondition(residual: Array) -> Array:
        group_residual = _sum_groups(residual, size)
        correction = solve_between_groups(group_residual) - group_residual / group_diagonal
        return residual / diagonal + jnp.repeat(correction, size)[: len(residual)]

    return precondition
