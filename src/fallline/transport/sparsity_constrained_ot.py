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
from typing import Any

import jax
import jax.numpy as jnp
import optax
from jaxtyping import Array, Float

from ..core.errors import InputError, check_choice, check_count, check_flag, check_positive, is_traced, warn
from ..core.setup import check_key
from .cost import Cost
from .cost_range import EXTREME, usual_range
from .inputs import costs_of, count, in_units, real, weights
from .quasi_newton import lowest
from .sparse_plan import SparsePlan, prices, shares
from .sparse_refit import SWEEPS, Chosen, across, refitted, semi_dual

__all__ = ["sparsity_constrained_ot"]

_FEW = 10  # entries in a line, by default
_COARSE = 1e-3  # the largest marginal error that rounding excuses
_RATE = 0.03  # of Adam at its start, for costs whose range is 1


def sparsity_constrained_ot(
    x: Any = None,
    y: Any = None,
    k: int | None = None,
    *,
    cost: Any = None,
    a: Any = None,
    b: Any = None,
    gamma: float | None = None,
    sparse: str = "columns",
    dual: bool = False,
    unbalanced: float | None = None,
    batch_size: int | None = None,
    tolerance: float = 1e-8,
    steps: int = 300,
    key: Array | int = 0,
    standardize: bool = False,
) -> SparsePlan:
    """Match two point clouds so that each has few partners (Liu, Puigcerver and Blondel 2023).

    **Arguments:**
    - `x`, `y`: points, of shapes (n, d) and (m, d).
    - `k`: the most entries of a column, or row; by default 10, or twice the least with which there is a plan.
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

    **Returns:** the plan, see `SparsePlan`. Check its `success`, or its `marginal_error` and `gap`.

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
    given, unscaled = in_units(costs_of(x, y, cost), x, standardize)
    has_default_gamma, gamma = gamma is None and unbalanced is None, 1.0 if gamma is None else gamma
    check_choice("sparse", sparse, ("columns", "rows"))
    for name, number in {"gamma": gamma, "tolerance": tolerance, "unbalanced": unbalanced}.items():
        if number is not None or name != "unbalanced":
            check_positive(name, number)
    check_flag("dual", dual)
    check_count("steps", steps, 1)
    if batch_size is not None:
        check_count("batch_size", batch_size, 1)
        if dual:
            raise InputError("batch_size", batch_size, "None with dual=True, whose variables belong to all lines")
    a, b = weights(given, a, b, balanced=unbalanced is None)
    by_rows = sparse == "rows"
    lines, masses, sums = (given, a, b) if by_rows else (given.T, b, a)
    k = _count(k, *lines.shape, unbalanced is None)
    if batch_size is not None:
        batch_size = min(int(batch_size), len(masses))
    drawn = check_key(key, "the samples")
    numbers = (None if value is None else real(value, a) for value in (gamma, unbalanced, tolerance))
    given = jax.lax.stop_gradient((lines, masses, sums, *numbers, count(steps)))
    notes = {"by_rows": by_rows, "has_default_gamma": has_default_gamma, "unscaled": unscaled}

    def solved(span: float) -> SparsePlan:
        options = {"k": k, "dual": bool(dual), "batch_size": batch_size, "span": real(span, a)}
        entries, places, *found = solve(*given, drawn, **options)
        return SparsePlan(lines, entries, places, prices(lines, places), *found, **notes)

    if not has_default_gamma or is_traced((lines, given, drawn, jnp.zeros(()))):
        return solved(0.0)
    usual = usual_range(lines)
    if 0 < EXTREME * usual < lines.spread() and (plan := solved(usual)).success:
        return plan
    plan = solved(0.0)
    for message in plan.warnings[len(unscaled) :]:
        warn(message)
    return plan


def _count(k: Any, lines: int, others: int, balanced: bool) -> int:
    """At most as many as there are places; a warning where they cannot all be reached."""
    least = math.ceil(others / lines)
    if k is None:
        k = max(_FEW, 2 * least)
    check_count("k", k, 1)
    if is_traced(k):
        raise InputError("k", "a traced number", "a Python number, which decides shapes")
    if balanced and k < least:
        warn(f"k: {lines} lines with at most {k} entries cannot reach all {others} others; a plan needs k = {least}")
    return min(int(k), others)


@functools.partial(jax.jit, static_argnames=("k", "dual", "batch_size"))
def solve(
    lines: Cost, masses: Array, sums: Array, gamma: Any, price: Any, tolerance: Any, steps: Any, key: Array,
    *, k: int, dual: bool = False, batch_size: int | None = None, sweeps: int = SWEEPS, span: Any = 0.0,
) -> tuple[Array, ...]:  # fmt: skip
    """The fields of a `SparsePlan` from `entries` to `steps`, without `prices`; `sweeps` is for `refitted`.

    `span` is the unit of the costs, or 0 for their range.
    """
    spread, total = lines.spread(), jnp.sum(masses)
    spread = jnp.where(span > 0, span, jnp.where(spread > 0, spread, 1))
    lines, masses, sums = lines.times(1 / spread).stored(), masses / total, sums / total
    rounding = 4 * jnp.finfo(sums.dtype).eps * max(lines.shape) / gamma
    tolerance = jnp.maximum(tolerance, jnp.minimum(rounding, _COARSE))
    n = len(sums)

    def semi(alpha: Array) -> tuple[Array, Array]:
        scores, places = lines.largest(alpha, k)
        value, given, _ = semi_dual(scores, places, masses, gamma, sums)
        reward, wanted = _reward(alpha, sums, price)
        return value - reward, given - wanted

    def whole(z: Array) -> tuple[Array, Array]:
        scores, places = lines.largest(z[:n], k)
        entries = jnp.maximum(scores + z[n:, None], 0) / gamma
        (reward, wanted), (more, full) = _reward(z[:n], sums, price), _reward(z[n:], masses, price)
        slopes = across(entries, places, sums) - wanted, jnp.sum(entries, axis=1) - full
        return gamma / 2 * jnp.sum(entries**2) - reward - more, jnp.concatenate(slopes)

    if batch_size is None:
        start = jnp.zeros(n + dual * len(masses), sums.dtype)
        z, least, taken = lowest(whole if dual else semi, start, tolerance, steps)
    else:
        z = _sampled(lines, masses, sums, gamma, price, steps, key, k, batch_size)
        least, taken = semi(z)[0], jnp.asarray(steps, jnp.int32)
    alpha, asked = z[:n], (masses, sums)
    if price is not None:
        masses = _reward(z[n:], masses, price)[1] if dual else masses
        sums = _reward(alpha, sums, price)[1]
        sums = sums * (jnp.sum(masses) / jnp.sum(sums))
    penalty = sum(
        (0 if price is None else price) * _divergence(*pair) for pair in zip((masses, sums), asked, strict=True)
    )

    scores, places = lines.largest(alpha, k)
    best = Chosen(shares(scores, masses, gamma), places.astype(jnp.int32), alpha[places] - scores)
    error = best.error(sums)
    is_best = error <= tolerance

    def again() -> Chosen:
        most = (jnp.where(is_best, 0, most) for most in (steps, sweeps))  # under vmap, both branches run
        return refitted(lines, alpha, masses, sums, gamma, k, tolerance, *most)

    best = jax.lax.cond(is_best, lambda: best, again)
    unit = spread * total
    return (
        best.entries * total, best.places, masses * total, sums * total, alpha * spread, gamma * spread / total,
        penalty * unit, -least * unit, error / jnp.sum(masses), taken,
    )  # fmt: skip


def _reward(alpha: Array, weights: Array, price: Any) -> tuple[Float[Array, ""], Array]:
    """min_r r·α + price · KL(r | weights), and the best r; without a price r is fixed."""
    if price is None:
        return jnp.vdot(weights, alpha), weights
    sums = weights * jnp.exp(-alpha / price)
    return price * jnp.sum(weights - sums), sums


def _divergence(r: Array, weights: Array) -> Float[Array, ""]:
    return jnp.sum(jax.scipy.special.xlogy(r, r / weights) - r + weights)


def _sampled(
    lines: Cost, masses: Array, sums: Array, gamma: Any, price: Any, steps: Any, key: Array, k: int, size: int
) -> Float[Array, " others"]:
    """α by Adam, from the gradients of some of the lines."""
    adam = optax.scale_by_adam()

    def step(t: Array, now: Any) -> Any:
        alpha, state = now
        at = jax.random.randint(jax.random.fold_in(key, t), (size,), 0, len(masses))
        scores, places = lines.at(at).largest(alpha, k)
        _, given, _ = semi_dual(scores, places, masses[at], gamma, sums)
        slope, state = adam.update(given * (len(masses) / size) - _reward(alpha, sums, price)[1], state)
        return alpha - _RATE * (1 - t / steps) * jnp.asarray(slope), state

    start = jnp.zeros_like(sums)
    return jax.lax.fori_loop(0, steps, step, (start, adam.init(start)))[0]
