"""A solution as a function of the data of its problem, so that derivatives pass through `minimize`."""

import dataclasses
from collections.abc import Callable
from typing import NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ..core.arrays import trees
from ..core.objectives.constrained import Constrained
from ..core.objectives.problem import Problem
from ..core.results.solution import Solution
from .constrained.interior_point import InteriorPoint
from .implicit_function import solution_of
from .trust_region.compiled import TrustRegion

__all__ = ["attach_implicit_derivatives"]

# within this factor of the distance at which a bound counts as active, it is only weakly active
_WEAKLY_ACTIVE_FACTOR = 10.0


class _OptimalityConditions(NamedTuple):
    """The equations F(z, problem) = 0, their `solution` z, and a mask of the bounds that are only weakly active."""

    equations: Callable[[Array, PyTree], Array]
    solution: Array
    is_weakly_active: Array


def attach_implicit_derivatives(problem: Problem, solution: Solution, solver: TrustRegion | InteriorPoint) -> Solution:
    """Make the point and the value of a solution differentiable with respect to the data of `problem`.

    The implicit function theorem is applied to the first-order conditions, with the active set held fixed. At a weakly
    active bound or inequality the derivative holds on one side alone, and a warning says so when it is computed.
    """
    if isinstance(problem, Constrained) and isinstance(solver, InteriorPoint):
        conditions = _conditions_with_constraints(problem, solution, solver)
    else:
        conditions = _conditions_with_bounds(solution, solver)

    is_one_sided = jnp.any(conditions.is_weakly_active)
    unknowns = solution_of(conditions.equations, conditions.solution, problem, is_one_sided)
    x: PyTree = trees.unflatten(unknowns[: trees.flat_size(solution.x)], solution.x)
    return dataclasses.replace(solution, x=x, measures={**solution.measures, "value": problem.value(x)})


def _conditions_with_constraints(
    solved_problem: Constrained, solution: Solution, solver: InteriorPoint
) -> _OptimalityConditions:
    """Return the KKT conditions at a solution as equations F(z, problem) = 0, for the implicit function theorem.

    The unknowns z are v = (x, slacks), followed by the constraints' multipliers. The equations say three things:
    - A coordinate of v at an active bound stays there.
    - The Lagrangian's gradient vanishes in all other coordinates.
    - The constraints hold.

    Return F, the vector z at the solver's result, and a mask of the bounds that are only weakly active.
    """
    flat_x = trees.flatten(solution.x)
    tolerance = jnp.finfo(flat_x.dtype).eps ** 0.5

    final_v, final_multipliers, final_bound_multipliers = solution.state.at_end
    v = jax.lax.stop_gradient(final_v)
    multipliers = jax.lax.stop_gradient(final_multipliers)
    bound_multipliers = jax.lax.stop_gradient(final_bound_multipliers)

    # A multiplier counts as 0 if it is tiny relative to the objective's initial value.
    lower, upper = solver.bounds(solved_problem, flat_x)
    is_active, is_weakly_active = _classify_bounds(
        v, lower, upper, bound_multipliers, initial_objective=solution.state.first_value, tolerance=tolerance
    )

    def equations(z: Array, problem: Constrained) -> Array:
        trial_v, trial_multipliers = z[: v.size], z[v.size :]

        gradient, violation = solver.lagrangian_gradient_and_violation(
            problem, trial_v, trial_multipliers, template=solution.x
        )
        return jnp.concatenate([jnp.where(is_active, trial_v - v, gradient), violation])

    return _OptimalityConditions(
        equations=equations, solution=jnp.concatenate([v, multipliers]), is_weakly_active=is_weakly_active
    )


def _classify_bounds(
    v: Array,
    lower: Array,
    upper: Array,
    bound_multipliers: Array,
    initial_objective: Array,
    tolerance: float | np.floating,
) -> tuple[Array, Array]:
    """Return the masks (is_active, is_weakly_active) of the bounds at the final point `v` of an interior-point run.

    A bound is active if its relative distance from `v` is at most `tolerance`, which is √ε for the machine epsilon ε.
    A bound is weakly active in two cases:
    - It is active, but its multiplier is negligible.
    - Its distance is so close to the tolerance, on either side, that the test cannot be trusted.

    `bound_multipliers` has one row for the lower bounds and one row for the upper bounds.
    """
    sizes = jnp.maximum(jnp.abs(v), 1)
    multipliers = jnp.max(bound_multipliers, axis=0)
    relative_distances = jnp.minimum(v - lower, upper - v) / sizes
    is_active = relative_distances <= tolerance

    # A multiplier is negligible if it is tiny beside the largest multiplier. It is also negligible if multiplier · size
    # is a small multiple of the rounding error ε · |initial objective|. Here ε = tolerance².
    tiny_multiplier = tolerance * jnp.max(multipliers)
    negligible_effect = (_WEAKLY_ACTIVE_FACTOR * tolerance) ** 2 * jnp.abs(initial_objective)
    has_negligible_multiplier = multipliers <= jnp.maximum(tiny_multiplier, negligible_effect / sizes)

    # An interior-point run ends with distance · multiplier ≈ ε. At a weakly active bound, both the distance and the
    # multiplier tend to 0, so each ends near √ε. A distance near the tolerance is thus a sign of such a bound.
    is_borderline = (tolerance / _WEAKLY_ACTIVE_FACTOR < relative_distances) & (
        relative_distances < _WEAKLY_ACTIVE_FACTOR * tolerance
    )

    can_move = lower < upper
    is_weakly_active = ((is_active & has_negligible_multiplier) | is_borderline) & can_move
    return is_active, is_weakly_active


def _conditions_with_bounds(solution: Solution, solver: TrustRegion | InteriorPoint) -> _OptimalityConditions:
    """Return the optimality conditions under bounds as equations F(z, problem) = 0, for the implicit function theorem.

    The unknown z is the flat point. There is one equation for each variable: zᵢ = xᵢ if the variable is at a bound, and
    ∂f/∂zᵢ = 0 otherwise.

    Return F, the vector z at the solver's result, and a mask of the weakly active bounds. At such a bound, the
    derivative of the solution is one-sided.
    """
    flat_x = trees.flatten(solution.x)
    lower = jnp.asarray(-jnp.inf if solver.lower is None else solver.lower)
    upper = jnp.asarray(jnp.inf if solver.upper is None else solver.upper)
    is_active = (flat_x <= lower) | (flat_x >= upper)

    # A bound's multiplier is the gradient's entry. The bound is weakly active if that is negligible. A variable with
    # lower = upper can never leave its bound, and does not count.
    tolerance = jnp.finfo(flat_x.dtype).eps ** 0.5
    gradient = jax.lax.stop_gradient(solution.state.gradient)
    initial_gradient_norm = jax.lax.stop_gradient(solution.state.first_gradient_norm)
    has_small_multiplier = jnp.abs(gradient) <= tolerance * initial_gradient_norm
    is_weakly_active = is_active & has_small_multiplier & (lower < upper)

    def equations(z: Array, problem: Problem) -> Array:
        return jnp.where(is_active, z - flat_x, trees.flatten(problem.gradient(trees.unflatten(z, solution.x))))

    return _OptimalityConditions(equations, jax.lax.stop_gradient(flat_x), is_weakly_active)
