"""Sinkhorn's algorithm: entropic optimal transport by scaling rows and columns in turn, for any loop or loss.

    u ← log a − log Σ_j exp(v_j − ηC_ij),   v ← log b − log Σ_i exp(u_i − ηC_ij)

Where the costs can be stored, twenty updates share one matrix of exponentials: they scale its rows and columns by
products.
"""

from __future__ import annotations

import math
from typing import NamedTuple, Unpack

import jax
import jax.numpy as jnp
from jaxtyping import Array
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.compilation.compiling import jit_adaptive_effort
from ..core.errors import InputError, check_count, check_positive, is_inside_jax_transform
from ..core.running._host_loop import run_host_loop
from ..core.running._job import accepts_run_options, stop_flags
from ..core.running.options import WatchOptions, check_options
from ._tensors import refuses_torch_gradients
from .cost import Cost
from .inputs import check_marginals, to_real_like, to_step_count
from .plan import Plan, attach_implicit_derivatives

__all__ = ["sinkhorn"]

_CHUNK_ENTRIES = 2**31  # of the plan that are updated between two checks for Ctrl-C
_UPDATES_PER_MATRIX = 20  # that share one matrix of exponentials, which costs more than a product
_UNSTORED_CHUNK_UPDATES = 5  # updates between two checks for Ctrl-C, if the costs are too many to store


@refuses_torch_gradients
@accepts_run_options
def sinkhorn(
    costs: Cost,
    a: ArrayLike | None = None,
    b: ArrayLike | None = None,
    *,
    eta: float | Array,
    x0: Plan | None = None,
    tolerance: float = 1e-3,
    steps: int = 2000,
    **options: Unpack[WatchOptions],
) -> Plan:
    """Find the plan P that minimizes ⟨P, C⟩ + (1/η) Σ P_ij log P_ij, with row sums a and column sums b.

    **Arguments:**
    - `costs`: the costs C, as returned by `transport.costs(x, y)`.
    - `a`, `b`: the marginals, of shapes (n,) and (m,), with equal totals. By default they are uniform.
    - `eta`: η > 0, in units of one over the costs.
    - `x0`: a plan for similar data, such as that of the last batch, which saves most of the steps.
    - `tolerance`: the run ends when the `marginal_error` is at most this.
    - `steps`: the limit on the number of updates of both sides.
    - `options`: `progress`, `callback`, `checkpoint` and `seconds`, as for `minimize`.

    It can be used inside `jit`, `vmap` and derivatives: `plan.value` is the optimal value, and `plan.apply` and the
    other methods can be differentiated too.

    **Raises:** `InputError` for weights and numbers that cannot be used.
    """
    check_options(options, WatchOptions)
    if not isinstance(costs, Cost):
        raise InputError("costs", got=trees.describe_array(costs), expected="what `transport.costs` returns")
    if x0 is not None and not (isinstance(x0, Plan) and x0.shape == costs.shape):
        got = f"a plan of {x0.shape}" if isinstance(x0, Plan) else type(x0).__name__
        raise InputError("x0", got, expected=f"a plan of {costs.shape}")
    check_positive("eta", eta)
    check_positive("tolerance", tolerance)
    check_count("steps", steps, 1)

    a, b = check_marginals(costs, a, b)
    eta = to_real_like(eta, a)
    scaled_costs = costs.times(eta)
    initial_potentials = (jnp.zeros_like(a), jnp.zeros_like(b)) if x0 is None else (x0.u, x0.v)
    max_error = to_real_like(tolerance, a)

    # Inside `jit`, `vmap` or a derivative, all updates are one compiled loop, which is not differentiated.
    if is_inside_jax_transform():
        state = _run_updates(
            *jax.lax.stop_gradient((scaled_costs, a, b, initial_potentials, max_error, to_step_count(steps)))
        )
    else:
        state = _run_in_host_loop(scaled_costs, a, b, initial_potentials, max_error, int(steps))

    # Keep the values of the potentials, but give them their derivatives by the implicit function theorem.
    u, v = attach_implicit_derivatives(scaled_costs, a, b, state.u, state.v)
    early_stop_flags = stop_flags()  # whether the user interrupted the run, or its time ran out
    return Plan(
        scaled_costs,
        u,
        v,
        a,
        b,
        eta,
        tolerance=max_error,
        steps=state.steps,
        algorithm_ids=("sinkhorn",),
        **early_stop_flags,
    )


class _SinkhornState(NamedTuple):
    """The potentials, the number of updates, and the marginal error."""

    u: Array
    v: Array
    steps: Array
    error: Array


def _run_in_host_loop(
    scaled_costs: Cost, a: Array, b: Array, start: tuple[Array, Array], tolerance: Array, steps: int
) -> _SinkhornState:
    """Run Sinkhorn's updates in compiled chunks, between which progress, checkpoints and Ctrl-C are handled.

    `scaled_costs` are the costs times η, `start` has the initial potentials (u, v), and `steps` limits the number of
    updates. The result has the final potentials, the number of updates, and the marginal error.
    """
    # A chunk is the work between two returns to Python. If the plan fits in memory, it is computed once for each batch
    # of `_UPDATES_PER_MATRIX` updates. A chunk then has as many batches as its budget of matrix entries allows.
    if scaled_costs.fits:
        entries_per_batch = _UPDATES_PER_MATRIX * math.prod(scaled_costs.shape)
        batches_per_chunk = max(_CHUNK_ENTRIES // entries_per_batch, 1)
        updates_per_chunk = _UPDATES_PER_MATRIX * batches_per_chunk
    else:
        updates_per_chunk = _UNSTORED_CHUNK_UPDATES

    def advance(state: _SinkhornState, until: int) -> _SinkhornState:
        """Continue up to the update number `until`, or to convergence, and add the new updates to the count."""
        new_state = _run_updates(
            scaled_costs, a, b, (state.u, state.v), tolerance, to_step_count(until - int(state.steps))
        )
        return new_state._replace(steps=to_step_count(int(state.steps) + int(new_state.steps)))

    unknown_error = to_real_like(math.nan, template=a)
    return run_host_loop(
        "sinkhorn",
        _SinkhornState(*start, steps=to_step_count(0), error=unknown_error),
        advance,
        steps,
        chunk=updates_per_chunk,
        count=lambda state: int(state.steps),
        compute_metrics=lambda state: {"marginal_error": float(state.error)},
        get_point=lambda state: (state.u, state.v),
    ).state


@jit_adaptive_effort
def _run_updates(
    scaled_costs: Cost, a: Array, b: Array, start: tuple[Array, Array], tolerance: Array, steps: Array
) -> _SinkhornState:
    """Run Sinkhorn's updates of v and u, until the column sums are within the relative `tolerance` of `b`.

    The plan is P_ij = exp(u_i + v_j − ηC_ij), and `scaled_costs` is ηC. The run begins by computing v from the u in
    `start` = (u, v), so the given v is ignored. It also ends once it has counted `steps` updates.
    """
    scaled_costs = scaled_costs.stored()  # as an explicit matrix, if that fits in memory
    max_error = tolerance * jnp.sum(b)

    def match_row_sums(v: Array, previous_u: Array) -> tuple[Array, Array]:
        """Return the u for which the rows sum to `a`, and the plan's column sums. `previous_u` is a guess of u."""
        return scaled_costs.balanced(v, a, previous_u)

    def update(state: tuple[Array, Array, Array, Array]) -> tuple[Array, Array, Array, Array]:
        u, v, column_sums, step = state

        # If the plan fits in memory, compute it once, and do `_UPDATES_PER_MATRIX` updates by cheap matrix-vector
        # products. Otherwise do one update, for which all costs are computed again.
        if scaled_costs.fits:
            v = _update_by_products(scaled_costs, a, b, u, v, max_error)
            step = step + _UPDATES_PER_MATRIX
        else:
            v = v + jnp.log(b / _keep_positive(column_sums))
            step = step + 1
        u, column_sums = match_row_sums(v, u)
        return u, v, column_sums, step

    def is_unfinished(state: tuple[Array, Array, Array, Array]) -> Array:
        _, _, column_sums, step = state
        return (jnp.sum(jnp.abs(column_sums - b)) > max_error) & (step < steps)

    # The first update of v uses log-sum-exp, which is safe however far the start is from the solution.
    u, _ = start
    v = jnp.log(b) - scaled_costs.T.log_sums(u)  # log b_j − log Σ_i exp(u_i − ηC_ij)
    u, column_sums = match_row_sums(v, u)
    u, v, column_sums, step = jax.lax.while_loop(is_unfinished, update, (u, v, column_sums, jnp.int32(0)))
    return _SinkhornState(u, v, step, error=jnp.sum(jnp.abs(column_sums - b)) / jnp.sum(b))


def _update_by_products(scaled_costs: Cost, a: Array, b: Array, u: Array, v: Array, max_error: Array) -> Array:
    """Return v after a batch of Sinkhorn's updates that need no new exponentials.

    The plan P_ij = exp(u_i + v_j − scaled_costs_ij) is computed once. The updates then seek row factors r and column
    factors c for which diag(r) P diag(c) has the row sums `a` and the column sums `b`:

        c ← b / (Pᵀ r),      r ← a / (P c).

    The batch ends early if the 1-norm of the column sums' error is at most `max_error`.
    """
    plan = jnp.exp(scaled_costs.scores(v, start=0, size=len(a)) + u[:, None])

    def rescale(state: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        """Update c and then r. The state is (c, Pᵀ r, number of updates)."""
        _, p_transposed_r, step = state
        column_factors = b / _keep_positive(p_transposed_r)
        row_factors = a / (plan @ column_factors)
        return column_factors, row_factors @ plan, step + 1

    def is_unfinished(state: tuple[Array, Array, Array]) -> Array:
        column_factors, p_transposed_r, step = state
        column_sums = column_factors * p_transposed_r
        is_inaccurate = jnp.sum(jnp.abs(column_sums - b)) > max_error

        # The caller's sums are rounded otherwise. If only they missed the tolerance, empty batches would never end.
        return (step == 0) | (is_inaccurate & (step < _UPDATES_PER_MATRIX))

    initial_state = (jnp.ones_like(b), jnp.sum(plan, axis=0), jnp.int32(0))
    column_factors, _, _ = jax.lax.while_loop(is_unfinished, rescale, initial_state)
    return v + jnp.log(column_factors)


def _keep_positive(column_sums: Array) -> Array:
    """Avoid a division by 0 for a column that gets nothing yet."""
    return jnp.maximum(column_sums, jnp.finfo(column_sums.dtype).tiny)
