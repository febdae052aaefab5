"""A looser form of `first_order.py` for `jit` and `vmap`, where no Newton step polishes the end of a run.

It allows a violation of 0.1% of a constraint's terms if a step removes it, and relative slopes and gaps of √tolerance.
It measures no values along the constraints, and proves nothing about the curvature.

With constraints it is applied to v = (x, slacks), in which all constraints are equations. The signs of the
multipliers and complementarity are then part of the test of the slacks against their bounds.
"""

import jax
import jax.numpy as jnp
from jaxtyping import Array

from ....core.arrays import trees
from ...constrained.interior_point_state import InteriorPointState, Point
from ...rounding import SUM_ERROR_IN_EPSILONS, default_tolerance
from ..rule import is_gain_negligible, is_violation_small

__all__ = ["meets_first_order_conditions"]

_MAX_REFITS = 20  # of the multipliers; each one adds or drops some bounds, and a few suffice at a degenerate vertex
_MAX_RELATIVE_VIOLATION = 1e-3  # of a constraint's terms; a barrier method reaches a tenth of this in float32
_MAX_CONTRADICTION = 1e-6  # of these terms: the part of a violation that no step removes; 8 rounding errors in float32
_MIN_SHARE_OF_VANISHING_TERMS = 0.2  # a constraint c of degree k with the limit 0 has c = ∇cᵀx / k


def meets_first_order_conditions(state: InteriorPointState, start: Array, lower: Array, upper: Array) -> Array:
    """Return whether the end of a run from the flat `start` is feasible and stationary within these bounds of v."""
    point = state.point
    tolerance = default_tolerance(float(jnp.finfo(point.v.dtype).eps))
    loose_tolerance = tolerance**0.5  # since no Newton step has polished the barrier method's last point
    value_size = jnp.abs(point.value) + jnp.abs(point.gradient) @ jnp.abs(point.v)
    error_beside_zero = tolerance * (jnp.abs(state.first_value) + state.first_barrier)
    magnitudes = jnp.abs(point.jacobian)
    constraint_terms = magnitudes @ jnp.abs(point.v)

    # A slope counts over the size of its variable. One that a bound holds at 0 takes its size from the value.
    n = trees.flat_size(state.x)
    has_bound = jnp.isfinite(lower) | jnp.isfinite(upper)
    slope_sizes = jnp.abs(point.gradient) + jnp.abs(state.multipliers) @ magnitudes
    sizes_at_zero = jnp.where(has_bound, jnp.fmin(value_size / slope_sizes, 1), 0)
    sizes = jnp.maximum(jnp.abs(point.v), sizes_at_zero).at[n:].set(constraint_terms @ magnitudes[:, n:])

    def is_negligible(decrease: Array) -> Array:
        return jnp.asarray(is_gain_negligible(decrease, value_size, loose_tolerance, error_beside_zero))

    def measure_slopes(multipliers: Array) -> tuple[Array, Array]:
        """Return the gradient of the Lagrangian, and how far each variable may move against it."""
        slopes = point.gradient + multipliers @ point.jacobian
        return slopes, jnp.minimum(jnp.where(slopes > 0, point.v - lower, upper - point.v), sizes)

    def is_stationary(multipliers: Array) -> Array:
        slopes, distances = measure_slopes(multipliers)
        terms = jnp.abs(point.gradient) + jnp.abs(multipliers) @ magnitudes
        is_canceled = jnp.abs(slopes) <= loose_tolerance * terms
        return jnp.all(is_canceled | is_negligible(jnp.abs(slopes) * distances))

    def needs_refit(carry: tuple[Array, Array]) -> Array:
        count, multipliers = carry
        return (count < _MAX_REFITS) & ~is_stationary(multipliers)

    def refit(carry: tuple[Array, Array]) -> tuple[Array, Array]:
        """Take a damped Newton step on the squared decreases. At a degenerate point a run's multipliers are poor."""
        count, multipliers = carry
        slopes, distances = measure_slopes(multipliers)
        row_sizes = magnitudes @ sizes
        row_sizes = jnp.where(row_sizes > 0, row_sizes, 1)
        rows = point.jacobian * distances / row_sizes[:, None]
        gram = rows @ rows.T + tolerance * jnp.eye(len(rows), dtype=rows.dtype)
        return count + 1, multipliers - jnp.linalg.solve(gram, rows @ (slopes * distances)) / row_sizes

    _, multipliers = jax.lax.while_loop(needs_refit, refit, (jnp.int32(0), state.multipliers))

    # An inequality may differ from its slack, as long as it is within the slack's bounds.
    v, excess = point.v, point.violation
    if len(v) > n:  # With empty slacks in these products, XLA fails to compile the solver.
        slack_columns = magnitudes[:, n:]
        slacks = jnp.clip(v[n:] + excess @ slack_columns, lower[n:], upper[n:])
        excess -= slack_columns @ (slacks - v[n:])
        v = v.at[n:].set(slacks)

    # A constraint whose terms all go to 0 has two other scales: its effect on the value, and its terms elsewhere.
    linear_parts = point.jacobian[:, :n] @ point.v[:n]
    has_vanishing_terms = jnp.abs(excess) >= _MIN_SHARE_OF_VANISHING_TERMS * jnp.abs(linear_parts)
    is_at_zero = has_vanishing_terms & is_negligible(jnp.abs(multipliers * excess))
    stated_sizes = jnp.maximum(_find_stated_sizes(point, start, lower, upper), jnp.abs(v[:n]))
    typical_terms = jnp.maximum(magnitudes[:, :n] @ stated_sizes, constraint_terms)
    terms = jnp.where(is_at_zero, typical_terms, constraint_terms)
    is_nearly_feasible = jnp.all(is_violation_small(excess, terms, _MAX_RELATIVE_VIOLATION))

    # Large variables make even a contradiction small beside the terms. Unlike a solver's error, no step removes it.
    row_sizes = jnp.where(typical_terms > 0, typical_terms, 1)
    is_consistent = _is_removable(excess / row_sizes, point.jacobian / row_sizes[:, None], lower - v, upper - v)
    return is_nearly_feasible & is_consistent & is_stationary(multipliers)


def _is_removable(violation: Array, jacobian: Array, min_step: Array, max_step: Array) -> Array:
    """Return whether a step d within its bounds solves violation + jacobian · d = 0, for rows with terms of size 1.

    Each iteration takes a damped Gauss–Newton step in the variables that the previous one has not pressed to a bound.
    """
    column_norms = jnp.linalg.norm(jacobian, axis=0)
    column_norms = jnp.where(column_norms > 0, column_norms, 1)
    matrix = jacobian / column_norms
    lower, upper = min_step * column_norms, max_step * column_norms
    damping = SUM_ERROR_IN_EPSILONS * jnp.finfo(matrix.dtype).eps * jnp.diag(1 + jnp.sum(matrix**2, axis=1))

    def is_solved(step: Array) -> Array:
        return jnp.all(jnp.abs(violation + matrix @ step) <= _MAX_CONTRADICTION)

    def should_continue(carry: tuple[Array, Array, Array]) -> Array:
        count, step, _ = carry
        return (count < _MAX_REFITS) & ~is_solved(step)

    def improve(carry: tuple[Array, Array, Array]) -> tuple[Array, Array, Array]:
        count, step, is_free = carry
        gram = (matrix * is_free) @ matrix.T + damping
        target = step - jnp.linalg.solve(gram, violation + matrix @ step) @ matrix
        step = jnp.where(is_free, jnp.clip(target, lower, upper), step)
        is_pressed = ((step <= lower) & (target <= lower)) | ((step >= upper) & (target >= upper))
        return count + 1, step, ~is_pressed

    _, step, _ = jax.lax.while_loop(should_continue, improve, (jnp.int32(0), jnp.zeros_like(lower), lower < upper))
    return is_solved(step)


def _find_stated_sizes(point: Point, start: Array, lower: Array, upper: Array) -> Array:
    """Guess each variable's size from the numbers that the user has given: the start, bounds and constraints.

    The point v and its bounds `lower` and `upper` have the n variables first, and then the slacks of the inequalities.
    """
    n = len(start)
    magnitudes = jnp.abs(point.jacobian)
    bound_sizes = jnp.nan_to_num(jnp.abs(jnp.stack([lower, upper])), posinf=0).max(axis=0)
    slack_bound_sizes = bound_sizes.at[:n].set(0)

    # A linearized constraint aᵀx = b suggests the size |b / aᵢ| for xᵢ. Its b is its constant or its slack's bound.
    constants = jnp.abs(point.violation - point.jacobian @ point.v)
    is_rounding_error = is_violation_small(constants, magnitudes @ jnp.abs(point.v), _MAX_RELATIVE_VIOLATION)
    right_sides = jnp.where(is_rounding_error, 0, constants) + magnitudes @ slack_bound_sizes
    intercepts = jnp.where(magnitudes > 0, right_sides[:, None] / magnitudes, 0).max(axis=0, initial=0)

    # Bounds and limits may be huge numbers that stand for infinity.
    limit_sizes = jnp.minimum(jnp.maximum(bound_sizes, intercepts)[:n], 1)
    sizes = jnp.maximum(jnp.abs(start), limit_sizes)
    return jnp.where(sizes > 0, sizes, 1)
