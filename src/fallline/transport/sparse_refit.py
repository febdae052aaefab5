"""Turn dual potentials α into a feasible plan with at most k entries in each line, which is a column or else a row.

Where the best entries of a line are tied, the lines choose them without regard to each other, and some places get too
much and others nothing. So they choose again one after the other, many times. Line j minimizes

    ⟨t, c_j − α⟩ + (γ/2)‖t‖² + (ρ/2)‖t + r − a‖²   over t ≥ 0 with its mass and at most k entries,

with r what the others give to each place: the same formula as in the dual, with other scores. After each sweep
α ← α + ρ(a − r), and ρ grows. This is the method of multipliers; as the problem is not convex, it finds a good plan,
not the best. At last the entries are computed anew at the places that were chosen, by the dual of that convex problem.
"""

from __future__ import annotations

from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int

from .cost import Cost
from .quasi_newton import minimize_by_lbfgs
from .sparse_plan import distribute_masses

__all__ = ["NUM_PENALTY_SWEEPS", "SparseSupport", "evaluate_semi_dual", "refit_sparse_plan", "sum_across_lines"]

NUM_PENALTY_SWEEPS = 50  # over which the penalty ρ grows by a factor of about 10⁴
_FIRST_PENALTY = 0.3  # ρ/γ in the first sweep
_PENALTY_GROWTH = 1.2
_MIN_GAMMA = 0.1  # ρ begins as if γ were at least this, or it would stay too small to matter
_MIN_CANDIDATES = 64  # the best indices, or else 4k, among which a line chooses


class SparseSupport(NamedTuple):
    """The entries of each line, their indices in it (`indices`), and their costs (`costs`)."""

    entries: Float[Array, "lines k"]
    indices: Int[Array, "lines k"]
    costs: Float[Array, "lines k"]

    def marginal_error(self, sums: Float[Array, " others"]) -> Float[Array, ""]:
        """Compute the 1-norm of the error of the marginal across the lines."""
        return jnp.sum(jnp.abs(sum_across_lines(self.entries, self.indices, sums) - sums))


def sum_across_lines(entries: Array, indices: Array, template: Float[Array, " others"]) -> Float[Array, " others"]:
    """Sum the entries of all lines by their indices `indices`, into a vector of the shape of `template`."""
    return jnp.zeros_like(template).at[indices].add(entries)


def evaluate_semi_dual(
    scores: Float[Array, "lines k"], indices: Array, masses: Array, gamma: float | Array, sums: Array
) -> tuple[Float[Array, ""], Float[Array, " others"], Float[Array, "lines k"]]:
    """Compute Σ_j max_t s_j·t − (γ/2)‖t‖² for each line's scores s_j = α − c_j, its gradient by α, and the best t."""
    entries = distribute_masses(scores, masses, gamma)
    return jnp.sum(entries * (scores - gamma / 2 * entries)), sum_across_lines(entries, indices, sums), entries


def refit_sparse_plan(
    lines: Cost,
    alpha: Array,
    masses: Array,
    sums: Array,
    gamma: Array,
    k: int,
    tolerance: Array,
    steps: Array,
    sweeps: int | Array,
) -> SparseSupport:
    """Find a plan with at most k entries in each line and both its marginals, from nearly optimal potentials `alpha`.

    With 0 `sweeps` and 0 `steps` the result is worthless, but costs nothing under `vmap`.
    """
    scores, indices = lines.largest(alpha, min(max(4 * k, _MIN_CANDIDATES), len(sums)))
    candidates = SparseSupport(jnp.zeros_like(scores), indices.astype(jnp.int32), costs=alpha[indices] - scores)
    alpha, swept = _run_sweeps(candidates, alpha, masses, sums, gamma, k, sweeps)
    exact = _solve_on_support(swept, alpha, masses, sums, gamma, tolerance, steps)

    # If no feasible plan has this support, its dual has no maximum, and the sweeps have come nearer.
    is_better = exact.marginal_error(sums) <= jnp.maximum(swept.marginal_error(sums), tolerance)
    return jax.tree.map(lambda a, b: jnp.where(is_better, a, b), exact, swept)


def _reorder(chosen: SparseSupport, positions: Array) -> SparseSupport:
    """Take the entries, indices and costs at these positions in each line."""
    return SparseSupport(*(jnp.take_along_axis(field, positions, axis=1) for field in chosen))


def sweep_penalty(gamma: float | Array, sweep_index: int | Array) -> float | Array:
    """Return the penalty ρ of a sweep. For Python's numbers it does not call JAX."""
    unit = max(gamma, _MIN_GAMMA) if isinstance(gamma, float) else jnp.maximum(gamma, _MIN_GAMMA)
    return unit * _FIRST_PENALTY * _PENALTY_GROWTH**sweep_index


def _run_sweeps(
    candidates: SparseSupport,
    alpha: Array,
    row_masses: Array,
    column_masses: Array,
    gamma: Array,
    k: int,
    sweeps: int | Array,
) -> tuple[Array, SparseSupport]:
    """Let each row of the plan in turn choose k of its candidate entries, in sweeps of the method of multipliers.

    A row minimizes its cost plus (γ/2) ‖row‖², and sums to its entry of `row_masses`. The columns must sum to
    `column_masses`. That constraint has the multipliers α, and a quadratic penalty ρ that grows with each sweep.
    `candidates` has each row's possible entries, with their column indices and costs.

    The score of entry (i, j) says how attractive it is for row i:

        α_j − cost_ij + ρ · (column_masses_j − what the other rows put into column j).

    Return the final α, and the k largest entries of each row.
    """
    indices = candidates.indices

    def sweep(sweep_index: Array, state: tuple[Array, Array]) -> tuple[Array, Array]:
        """Update all rows in order, and then move α by ρ times the remaining error of the column sums."""
        alpha, entries = state
        rho = sweep_penalty(gamma, sweep_index)

        def update_row(column_sums: Array, row: tuple[Array, Array, Array, Array]) -> tuple[Array, Array]:
            """Give one row its best k entries while the others stay fixed. Return the column sums and the entries."""
            old_entries, columns, row_scores, mass = row
            from_other_rows = column_sums.at[columns].add(-old_entries)
            best_scores, positions = jax.lax.top_k(row_scores - rho * from_other_rows[columns], k)

            # Spread the row's mass over its k best candidates. `positions` index the row's list of candidates.
            (best_entries,) = distribute_masses(best_scores[None], mass[None], gamma + rho)  # a batch of one row
            new_entries = jnp.zeros_like(old_entries).at[positions].set(best_entries)
            return from_other_rows.at[columns].add(new_entries), new_entries

        # Precompute the scores without the other rows' part, which changes during the sweep.
        scores = (alpha + rho * column_masses)[indices] - candidates.costs
        initial_column_sums = sum_across_lines(entries, indices, template=column_masses)
        column_sums, entries = jax.lax.scan(update_row, initial_column_sums, (entries, indices, scores, row_masses))
        return alpha + rho * (column_masses - column_sums), entries

    alpha, entries = jax.lax.fori_loop(0, sweeps, sweep, (alpha, candidates.entries))
    _, positions = jax.lax.top_k(entries, k)
    return alpha, _reorder(candidates._replace(entries=entries), positions)


def _solve_on_support(
    support: SparseSupport,
    alpha: Array,
    row_masses: Array,
    column_masses: Array,
    gamma: Array,
    tolerance: Array,
    steps: Array,
) -> SparseSupport:
    """Find the best entries of a plan whose nonzero positions are fixed, and return `support` with these entries.

    The plan minimizes its cost plus (γ/2) ‖plan‖², with the row sums `row_masses` and the column sums `column_masses`.
    `support` has the column index and the cost of each allowed position in each row.

    L-BFGS maximizes the semi-dual of this convex problem over the column potentials α, starting at `alpha`. The scores
    α − cost then determine the entries: a higher score gets more of its row's mass.
    """

    def sort_by_score(alpha: Array) -> tuple[Array, SparseSupport]:
        """Return each row's scores in descending order, and the support in the same order."""
        scores, positions = jax.lax.top_k(alpha[support.indices] - support.costs, support.indices.shape[1])
        return scores, _reorder(support, positions)

    def evaluate_negated_dual(alpha: Array) -> tuple[Array, Array]:
        """Return the negated semi-dual and its gradient.

        negated semi-dual = Σ (each row's best regularized score) − α · column_masses
        """
        scores, sorted_support = sort_by_score(alpha)
        sum_of_row_terms, column_sums, _ = evaluate_semi_dual(
            scores, sorted_support.indices, row_masses, gamma, column_masses
        )
        return sum_of_row_terms - jnp.vdot(column_masses, alpha), column_sums - column_masses

    alpha, _, _ = minimize_by_lbfgs(evaluate_negated_dual, alpha, tolerance, steps)
    scores, sorted_support = sort_by_score(alpha)
    return sorted_support._replace(entries=distribute_masses(scores, row_masses, gamma))
