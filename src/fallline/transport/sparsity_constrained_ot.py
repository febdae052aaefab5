"""Sparsity-constrained optimal transport: plans with at most k entries in each column, or in each row.

Solves min_P ⟨P, C⟩ + (γ/2) Σ P_ij² over plans with row sums a and column sums b whose columns p_j have at most k
entries above 0. With [s]_i the i-th largest entry of s_j = α − c_j, the semi-dual problem is concave:

    max_α  a·α − Σ_j Ω*(α − c_j),   Ω*(s) = max { s·t − (γ/2)‖t‖² : t ≥ 0, Σ t = b_j, at most k entries }

The best t keeps the k largest entries of s, t_i = max([s]_i − τ, 0)/γ, and the gradient is a − P1. In the dual problem
τ = −β_j is a variable too.

| paper        | here                                              |
|--------------|---------------------------------------------------|
| γ, k         | `gamma`, for costs whose range is 1; `k`          |
| α            | `plan.potentials`                                 |
| dual value   | `plan.bound`                                      |

Source: T. Liu, J. Puigcerver and M. Blondel, *Sparsity-Constrained Optimal Transport*, ICLR 2023 (arXiv 2209.15466),
the dual and semi-dual problems, and the routing of tokens to experts.

Guarantee: the dual value is below that of every plan with at most k entries in a column. If the k-th and the next score
of each column differ at the solution, its plan is feasible and the best of all. k = 1 bounds exact transport, and k = n
is transport with a quadratic penalty.

Departures: where scores are tied, as is usual for k from 2 to 5, the paper's plan misses the row marginals, by some
percent. Then the columns choose again, one after the other (`sparse_refit`), and `plan.gap` says how far the result is
at most from the best one. L-BFGS has a line search for nonsmooth functions.

Use it where each thing may have few partners: experts with a capacity, colors that must not be mixed. With k near n/m
there may be no such plan, or none that is found: see `plan.marginal_error`. Without a need for few entries,
`sinkhorn_newton_sparse` is faster for many points.
"""

from __future__ import annotations

import functools
import math
from typing import NamedTuple, Unpack

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, PyTree
from numpy.typing import ArrayLike

from ..core.compilation.compiling import AdaptiveEffortJit
from ..core.errors import (
    InputError,
    check_choice,
    check_count,
    check_flag,
    check_positive,
    is_traced,
    warn_user,
)
from ..core.running._job import accepts_run_options, stop_flags
from ..core.running.options import WatchOptions, check_options
from ..core.running.setup import as_random_key
from ._tensors import refuses_torch_gradients
from .cost import CostArgument
from .cost_range import EXTREME_RANGE_RATIO, estimate_typical_range
from .inputs import check_marginals, make_costs, standardize_costs, to_real_like, to_step_count
from .sparse_dual import Dual, marginal_dual_term
from .sparse_plan import SparsePlan, distribute_masses, gather_costs
from .sparse_refit import NUM_PENALTY_SWEEPS, SparseSupport, refit_sparse_plan

__all__ = ["sparsity_constrained_ot"]

_DEFAULT_K = 10  # entries in a line; with fewer, scores are often tied


@refuses_torch_gradients
@accepts_run_options
def sparsity_constrained_ot(
    x: ArrayLike | None = None,
    y: ArrayLike | None = None,
    k: int | None = None,
    *,
    cost: CostArgument = None,
    a: ArrayLike | None = None,
    b: ArrayLike | None = None,
    gamma: float | None = None,
    sparse: str = "columns",
    dual: bool = False,
    unbalanced: float | None = None,
    batch_size: int | None = None,
    tolerance: float = 1e-8,
    steps: int = 300,
    key: Array | int = 0,
    standardize: bool = False,
    **options: Unpack[WatchOptions],
) -> SparsePlan:
    """Match two point clouds so that each has few partners (Liu, Puigcerver and Blondel 2023).

    **Arguments:**
    - `x`, `y`: points, of shapes (n, d) and (m, d).
    - `k`: the limit on the entries of a column, or row; by default 10, or twice the fewest with which there is a plan.
    - `cost`: a function of two points, by default their squared distance; or, without `x` and `y`, a matrix (n, m).
    - `a`, `b`: weights of at least 0 with equal totals, of shapes (n,) and (m,); by default all equal.
    - `gamma`: γ, for costs whose range is 1 and weights that add up to 1: the smaller, the nearer to exact transport.
      By default 1; for a balanced problem outside `jit` that is for the range without extreme costs.
    - `sparse`: "columns", so that each target comes from at most k sources; or "rows".
    - `dual`: whether the dual problem is solved, not the semi-dual one.
    - `unbalanced`: the marginals across the sparse lines, with `dual` both marginals, may differ from the weights, at a
      cost of this times their Kullback–Leibler divergence (in the units of `gamma`). The totals may differ then.
    - `batch_size`: so many lines are drawn for each step of Adam; by default L-BFGS sees all. `key`: for this sampling.
    - `tolerance`: the marginal error that ends the run; `steps`: the maximum number of steps of the solver.
    - `standardize`: as for `sinkhorn_newton_sparse`.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    **Returns:** the plan, see `SparsePlan`. Check its `success`, or its `marginal_error` and `gap`. After
    Ctrl-C it is fitted from the potentials so far.

    It can be used inside `jit`, `vmap` and derivatives, which hold the plan fixed: that is exact for `value`.

    **Raises:** `InputError` for arguments that cannot be used. Warns where k is too small for any plan.

    **Example:** Four sources and two targets, each of which may receive from two sources.

    ```pycon
    >>> import numpy as np
    >>> import fallline as fl
    >>> x, y = np.array([[0.0], [1.0], [2.0], [3.0]]), np.array([[0.5], [2.5]])
    >>> plan = fl.transport.sparsity_constrained_ot(x, y, k=2)
    >>> print(plan.dense().round(2))
    [[0.25 0.  ]
     [0.25 0.  ]
     [0.   0.25]
     [0.   0.25]]
    ```
    """
    check_options(options, WatchOptions)
    costs, scale_warnings = standardize_costs(make_costs(x, y, cost), x, standardize)
    has_default_gamma = gamma is None and unbalanced is None
    gamma = 1.0 if gamma is None else gamma
    check_choice("sparse", sparse, ("columns", "rows"))
    check_positive("gamma", gamma)
    check_positive("tolerance", tolerance)
    if unbalanced is not None:
        check_positive("unbalanced", unbalanced)
    check_flag("dual", dual)
    check_count("steps", steps, 1)
    if batch_size is not None:
        check_count("batch_size", batch_size, 1)
        if dual:
            raise InputError(
                "batch_size", got=batch_size, expected="None with dual=True, whose variables belong to all lines"
            )
    a, b = check_marginals(costs, a, b, balanced=unbalanced is None)

    # From here on the sparse lines are the rows of `lines`. They have the marginal `masses`, and `sums` is the other.
    by_rows = sparse == "rows"
    lines, masses, sums = (costs, a, b) if by_rows else (costs.T, b, a)
    k = _choose_k(k, *lines.shape, is_balanced=unbalanced is None)
    if batch_size is not None:
        batch_size = min(int(batch_size), len(masses))
    sampling_key = as_random_key(key, "the samples")
    price = None if unbalanced is None else to_real_like(unbalanced, a)
    constants = jax.lax.stop_gradient(
        (lines, masses, sums, to_real_like(gamma, a), price, to_real_like(tolerance, a), to_step_count(steps))
    )

    def solve(cost_unit: float) -> SparsePlan:
        """Compute the plan for γ in this unit of the costs; for 0, in units of their range."""
        problem = Dual(
            *constants,
            key=sampling_key,
            cost_unit=to_real_like(cost_unit, a),
            k=k,
            is_full_dual=bool(dual),
            batch_size=batch_size,
        )
        state = problem.run_on_host()
        solution = find_sparse_plan(problem, state, is_feasible=problem.has_met_marginals(state))
        return SparsePlan(
            lines=lines,
            prices=gather_costs(lines, solution.places),
            by_rows=by_rows,
            has_default_gamma=has_default_gamma,
            unscaled=scale_warnings,
            **solution._asdict(),
            **stop_flags(),
        )

    # An array that is made here is traced inside `jit`, even if no argument is.
    if not has_default_gamma or is_traced((lines, constants, sampling_key, jnp.zeros(()))):
        return solve(0.0)

    # With extreme costs, the default γ is first tried in units of the usual ones.
    usual = estimate_typical_range(lines)
    if 0 < EXTREME_RANGE_RATIO * usual < lines.spread():
        plan = solve(usual)
        if plan.success or plan.interrupted:
            return plan
    plan = solve(0.0)
    for message in plan.warnings[len(scale_warnings) :]:
        warn_user(message)
    return plan


def _choose_k(k: int | None, line_count: int, line_length: int, is_balanced: bool) -> int:
    """Check or choose the limit on the entries of a line. Warn if the lines cannot reach every index with so few."""
    min_k = math.ceil(line_length / line_count)
    if k is None:
        k = max(_DEFAULT_K, 2 * min_k)
    check_count("k", k, 1)
    if is_traced(k):
        raise InputError("k", got="a traced number", expected="a Python number, which decides shapes")
    if is_balanced and k < min_k:
        reach = f"{line_count} lines with at most {k} entries cannot reach all {line_length} others"
        warn_user(f"k: {reach}; a plan needs k = {min_k}")
    return min(int(k), line_length)


class _Solution(NamedTuple):
    """The fields of a `SparsePlan` that the solver computes."""

    entries: Array
    places: Array
    masses: Array
    sums: Array
    potentials: Array
    gamma: Array
    penalty: Array
    bound: Array
    dual_error: Array
    steps: Array


@functools.partial(AdaptiveEffortJit, static=("is_feasible",))
def find_sparse_plan(
    problem: Dual, state: PyTree, *, sweeps: int = NUM_PENALTY_SWEEPS, is_feasible: bool = False
) -> _Solution:
    """Turn the solution of the dual problem into a sparse plan that meets its marginals, in the user's units.

    The problem is oriented so that each row of the plan has at most k entries. The result also has the dual value,
    which is a lower `bound` on the optimum.

    **Arguments:**
    - `state`: the dual solver's final state, or None to run the solver here.
    - `sweeps`: the number of passes over the rows that repair a plan whose column sums are wrong.
    - `is_feasible`: whether it is known that no repair is needed, so that none is compiled.
    """
    # Divide the costs by `cost_unit`, and the marginals by their total mass.
    problem, cost_unit, total_mass = problem.normalized()
    if state is None:
        state = problem.run_until(problem.initial_state(), problem.max_steps)
    potentials, negated_bound, steps = problem.extract_solution(state)

    # α are the potentials of the columns. An unbalanced problem changes both marginals, and pays a penalty for it.
    alpha = potentials[: len(problem.column_masses)]
    row_masses, column_masses, penalty = _relax_marginals(problem, potentials)

    # Each row spreads its mass over its k best scores α − cost.
    scores, indices = problem.costs.largest(alpha, problem.k)
    plan = SparseSupport(
        distribute_masses(scores, row_masses, problem.gamma), indices.astype(jnp.int32), costs=alpha[indices] - scores
    )
    marginal_error = plan.marginal_error(column_masses)
    meets_marginal = marginal_error <= problem.tolerance

    def refit() -> SparseSupport:
        # Under `vmap` both branches of the condition run, so a plan that needs no refit gets no iterations.
        refit_steps = jnp.where(meets_marginal, 0, problem.max_steps)
        refit_sweeps = jnp.where(meets_marginal, 0, sweeps)
        return refit_sparse_plan(
            problem.costs,
            alpha,
            row_masses,
            column_masses,
            problem.gamma,
            problem.k,
            problem.tolerance,
            refit_steps,
            refit_sweeps,
        )

    if not is_feasible:
        plan = jax.lax.cond(meets_marginal, lambda: plan, refit)

    # Undo the normalization.
    value_unit = cost_unit * total_mass
    relative_marginal_error = marginal_error / jnp.sum(row_masses)
    return _Solution(
        entries=plan.entries * total_mass,
        places=plan.indices,  # the column of each entry
        masses=row_masses * total_mass,
        sums=column_masses * total_mass,
        potentials=alpha * cost_unit,
        gamma=problem.gamma * cost_unit / total_mass,
        penalty=penalty * value_unit,
        bound=-negated_bound * value_unit,
        dual_error=relative_marginal_error,  # of the plan that the dual solution gave, before any repair
        steps=steps,
    )


def _relax_marginals(problem: Dual, potentials: Array) -> tuple[Array, Array, Array]:
    """Return the two marginals that the potentials of an unbalanced problem ask for, and the penalty for changing them.

    A balanced problem keeps its marginals, at the penalty 0.
    """
    masses = problem.row_masses
    sums = problem.column_masses
    if problem.price is not None:
        if problem.is_full_dual:
            _, masses = marginal_dual_term(potentials[len(sums) :], masses, problem.price)
        _, sums = marginal_dual_term(potentials[: len(sums)], sums, problem.price)
        sums = sums * (jnp.sum(masses) / jnp.sum(sums))

    price = 0 if problem.price is None else problem.price
    penalty = price * _kl_divergence(masses, problem.row_masses) + price * _kl_divergence(sums, problem.column_masses)
    return masses, sums, penalty


def _kl_divergence(marginal: Array, weights: Array) -> Float[Array, ""]:
    return jnp.sum(jax.scipy.special.xlogy(marginal, marginal / weights) - marginal + weights)
