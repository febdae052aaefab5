"""One Newton step for the potentials u and v of an entropic plan P, with only the largest entries of P in its system.

With rows that sum to a, the dual value is a function of v alone. Its gradient is b − Pᵀ1 and its Hessian
−(diag(Pᵀ1) − Pᵀ diag(a)⁻¹ P).
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
from jaxtyping import Array, Float, Int

from ..parts.selection import threshold_of_largest
from .blocks import dot
from .cost import Cost
from .plan import solve_marginal_system

__all__ = ["Iterate", "Kept", "factor_newton_matrix", "newton_step", "search_ascent_step"]

_MAX_ENTRIES_PER_ROW = 64  # that are kept where the plan is not stored, to bound the memory
_RIDGE = 3e-5  # added to the unit diagonal of the system, so that its Cholesky factor exists in float32
_DAMPING = 0.1  # of a column's error is added to its diagonal, so that an isolated column moves by at most 10
_MAX_CG_STEPS = 200  # an inexact direction still raises the dual value
_MAX_STEP = 100.0  # by which an entry of v may change, which already multiplies its column by e¹⁰⁰
_MAX_TRIALS = 5  # step lengths, each a quarter of the one before
_ARMIJO_FRACTION = 1e-4  # of the predicted gain that a step must achieve; the usual value


class Kept(NamedTuple):
    """Which entries of the plan Newton's system keeps: see the arguments of `sinkhorn_newton_sparse`."""

    density: Array | None
    threshold: Array | None
    is_growing: Array


class Iterate(NamedTuple):
    """Potentials u, v for which the rows of P sum to a.

    `density_growth` is the factor by which the number of kept entries has grown.
    """

    u: Float[Array, " n"]
    v: Float[Array, " m"]
    column_sums: Float[Array, " m"]
    density_growth: Float[Array, ""]
    cg_steps: Int[Array, ""]

    def marginal_error(self, b: Array) -> Float[Array, ""]:
        """Compute the marginal error, as a fraction of the total mass."""
        return jnp.sum(jnp.abs(self.column_sums - b)) / jnp.sum(b)

    def dual_value(self, a: Array, b: Array) -> Float[Array, ""]:
        """Compute the dual value, times η and up to a constant."""
        return jnp.vdot(a, self.u) + jnp.vdot(b, self.v)

    def error_and_value(self, a: Array, b: Array) -> Float[Array, 2]:
        """Return the marginal error and the dual value as one vector."""
        return jnp.stack([self.marginal_error(b), self.dual_value(a, b)])


def newton_step(kernel: Cost, a: Array, b: Array, current: Iterate, sparsity_rule: Kept) -> Iterate:
    """Take a Newton step. If it is slow and the `sparsity_rule` may grow, the next step keeps twice the entries."""
    error = current.marginal_error(b)
    gradient = b - current.column_sums
    cg_tolerance = jnp.minimum(0.1, jnp.sqrt(error))  # the usual forcing term for superlinear convergence
    direction, cg_steps = _solve_newton_system(kernel, a, current, gradient, sparsity_rule, cg_tolerance)
    new = search_ascent_step(kernel, a, b, current._replace(cg_steps=current.cg_steps + cg_steps), direction)

    must_grow = sparsity_rule.is_growing & (new.marginal_error(b) > error / 2)
    return new._replace(density_growth=jnp.where(must_grow, 2 * current.density_growth, current.density_growth))


def search_ascent_step(kernel: Cost, a: Array, b: Array, current: Iterate, change: Float[Array, " m"]) -> Iterate:
    """Search along a `change` of v for the longest step of 1, ¼, 1/16, … that raises the dual value enough.

    The plan is P_ij = exp(u_i + v_j − C_ij), where `kernel` holds the costs C. The gradient in v is `b` minus the
    plan's column sums. If no length passes Armijo's test, one of Sinkhorn's updates is taken instead. In the returned
    iterate, u is set so that the rows sum to `a`.
    """
    direction = change - jnp.mean(change)  # a shift of all of v changes no plan

    # Limit the step. If the plan nearly splits into independent blocks, `change` can be orders of magnitude too long.
    direction = direction * jnp.minimum(1, _MAX_STEP / jnp.max(jnp.abs(direction)))
    value = current.dual_value(a, b)
    slope = jnp.vdot(b - current.column_sums, direction)
    limits = jnp.finfo(a.dtype)

    # `rounding` estimates the rounding error of the dual value.
    rounding = 10 * limits.eps * (jnp.vdot(a, jnp.abs(current.u)) + jnp.vdot(b, jnp.abs(current.v)))

    def try_next_length(search: tuple[Iterate, Array, Array]) -> tuple[Iterate, Array, Array]:
        """Try the next length, and return the new iterate, the number of trials so far, and whether it is accepted."""
        _, rejected_count, _ = search
        length = jnp.asarray(0.25**rejected_count, a.dtype)

        # After `_MAX_TRIALS` rejected lengths, take Sinkhorn's update of v, which ends the search in any case.
        v = current.v + jnp.where(rejected_count < _MAX_TRIALS, length * direction, jnp.log(b / current.column_sums))

        # Find the u for which the rows sum to `a`, and the column sums of that plan.
        u, new_column_sums = kernel.balanced(v, a, current.u)
        candidate = current._replace(u=u, v=v, column_sums=jnp.maximum(new_column_sums, limits.tiny))

        # Where rounding hides the gain, the slopes at both ends of the step still tell it, by the trapezoid rule.
        gain = candidate.dual_value(a, b) - value
        new_slope = jnp.vdot(b - new_column_sums, direction)
        gain = jnp.where(jnp.abs(gain) <= rounding, length * (slope + new_slope) / 2, gain)

        # Apply Armijo's test. Also reject a step at which a column sum has underflowed.
        is_accepted = (gain >= _ARMIJO_FRACTION * length * slope) & jnp.all(new_column_sums > limits.tiny)
        return candidate, rejected_count + 1, is_accepted

    def is_unfinished(search: tuple[Iterate, Array, Array]) -> Array:
        _, trial_count, is_accepted = search
        return ~is_accepted & (trial_count <= _MAX_TRIALS)

    result, _, _ = jax.lax.while_loop(is_unfinished, try_next_length, (current, jnp.int32(0), jnp.bool_(False)))
    return result


def _solve_newton_system(
    scaled_costs: Cost, a: Array, iterate: Iterate, gradient: Array, sparsity_rule: Kept, tolerance: Array
) -> tuple[Float[Array, " m"], Int[Array, ""]]:
    """Solve for Newton's change of v by conjugate gradients. Return the change and the number of their steps.

    For the plan P at `iterate`, the system is

        (diag(Pᵀ1) − Pᵀ diag(a)⁻¹ P) change = gradient.

    The products with P use only its large entries, which `sparsity_rule` selects by a threshold or a density.
    """
    n, m = scaled_costs.shape
    column_sums = iterate.column_sums

    if scaled_costs.fits:
        # The whole plan fits in memory. Compute it from the scores v_j − C_ij. A Cholesky factor of the system in
        # float32 is the preconditioner.
        plan = jnp.exp(scaled_costs.scores(iterate.v, start=0, size=n) + iterate.u[:, None])
        entries = _sparsify(plan, a, plan_size=n * m, growth=iterate.density_growth, sparsity_rule=sparsity_rule)
        root_column_sums = jnp.sqrt(column_sums)
        normalized_entries = (entries / jnp.sqrt(a)[:, None] / root_column_sums).astype(jnp.float32)
        preconditioner = factor_newton_matrix(dot(normalized_entries.T, normalized_entries), root_column_sums)

        def times_plan(w: Array) -> Array:
            return entries @ w

        def times_transpose(w: Array) -> Array:
            return w @ entries

    else:  # compute only the largest entries of each row, with their column indices
        scores, indices = scaled_costs.largest(iterate.v, min(_MAX_ENTRIES_PER_ROW, m))
        largest_entries = jnp.exp(scores + iterate.u[:, None])
        entries = _sparsify(
            largest_entries, a, plan_size=n * m, growth=iterate.density_growth, sparsity_rule=sparsity_rule
        )
        preconditioner = None
        if sparsity_rule.density is None and sparsity_rule.threshold is None:
            column_sums = column_sums + _DAMPING * jnp.abs(gradient)

        def times_plan(w: Array) -> Array:
            return jnp.sum(entries * w[indices], axis=1)

        def times_transpose(w: Array) -> Array:
            return jnp.zeros(m, w.dtype).at[indices].add(entries * w[:, None])

    # The general solver finds the changes of both u and v. The gradient in u is 0, since the rows already sum to `a`.
    row_gradient = jnp.zeros_like(a)
    _, change, cg_steps = solve_marginal_system(
        times_plan,
        times_transpose,
        a,
        column_sums,
        row_gradient,
        gradient,
        tolerance,
        _MAX_CG_STEPS,
        preconditioner,
    )

    # If the plan splits into independent blocks, the system is nearly singular, and conjugate gradients may take no
    # step. Their first search direction is then returned, since it still raises the dual value.
    first_direction = gradient / column_sums if preconditioner is None else preconditioner(gradient)
    return jnp.where(jnp.any(change != 0), change, first_direction), cg_steps


def _sparsify(
    entries: Float[Array, "n k"], a: Array, plan_size: int, growth: Array, sparsity_rule: Kept
) -> Float[Array, "n k"]:
    """Set the small entries of a plan to 0, by a threshold or a density that is relaxed by the factor `growth`."""
    if sparsity_rule.threshold is not None:
        return jnp.where(entries >= sparsity_rule.threshold / growth * a[:, None], entries, 0)
    if sparsity_rule.density is None:
        return entries
    count = jnp.clip(jnp.ceil(sparsity_rule.density * growth * plan_size), 1, entries.size)
    entries32 = entries.astype(jnp.float32)
    return jnp.where(entries32 >= threshold_of_largest(entries32.ravel(), count, 0), entries, 0)


def factor_newton_matrix(gram: Float[Array, "m m"], root: Float[Array, " m"]) -> Callable[[Array], Array]:
    """Factor Newton's matrix diag(Pᵀ1) − Pᵀ diag(a)⁻¹ P in float32, and return the function that solves with it.

    `root` has the square roots of the column sums Pᵀ1, and `gram` is Pᵀ diag(a)⁻¹ P divided by them on both sides. If
    the factorization fails, only the diagonal is used.
    """
    # The matrix is singular along a shift of all of v. A term of rank one fills that gap.
    null_vector = (root / jnp.linalg.norm(root)).astype(jnp.float32)
    identity = jnp.eye(len(root), dtype=jnp.float32)
    factor = jnp.linalg.cholesky((1 + _RIDGE) * identity - gram + jnp.outer(null_vector, null_vector))
    has_succeeded = jnp.all(jnp.isfinite(factor))

    def solve(residual: Array) -> Array:
        solution = jax.scipy.linalg.cho_solve((factor, True), (residual / root).astype(jnp.float32))
        return jnp.where(has_succeeded, solution.astype(residual.dtype), residual / root) / root

    return solve
