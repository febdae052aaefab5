"""The problem that remains near the end of a compiled run if its active constraints are eliminated.

The tests of an end without constraints apply to it, since each lower value belongs to a feasible point.
"""

import jax
import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, PyTree

from ...core.arrays import trees
from ...core.objectives.constrained import Constrained
from ...core.objectives.problem import Problem
from ..rounding import default_tolerance
from ..trust_region.step import VALUE_ROUNDINGS, Box
from .interior_point_state import Bounds, InteriorPointState

__all__ = ["ReducedProblem", "eliminate_active_constraints"]

_MAX_CHORD_STEPS = 20  # They converge linearly, and reach the rounding errors from half a radius of curvature away.


class ReducedProblem(Problem):
    """The Lagrangian at the point's projection onto the active constraints, or NaN if that is infeasible.

    A penalty on the distance from the projection keeps the normal directions from looking flat. The derivatives are
    exact at the end of the run, where the Hessian is the reduced Hessian of the Lagrangian.
    """

    constrained: Constrained
    box: Box
    is_active: Bool[Array, " m"]
    targets: Float[Array, " m"]  # the constraints at the end of the run
    limits: Float[Array, "2 m"]  # widened so that the targets meet them
    rounding_errors: Float[Array, " m"]
    pseudoinverse: Float[Array, "n m"]  # of the Jacobian of the active constraints in the free variables
    tangent_projector: Float[Array, "n n"]
    multipliers: Float[Array, " m"]
    stiffnesses: Float[Array, " n"]

    def value(self, x: PyTree) -> Array:
        point = trees.flatten(x)
        fixed_point = jax.lax.stop_gradient(point)
        projection = self._project(fixed_point, x) + self.tangent_projector @ (point - fixed_point)
        projected_x = trees.unflatten(projection, x)
        constraints = self.constrained.constraint(projected_x)
        lagrangian = self.constrained.value(projected_x) + self.multipliers @ (constraints - self.targets)
        penalty = self.stiffnesses @ (point - projection) ** 2

        is_within_limits = jnp.all((self.limits[0] <= constraints) & (constraints <= self.limits[1]))
        is_within_bounds = jnp.all((self.box.lower <= projection) & (projection <= self.box.upper))
        return jnp.where(is_within_limits & is_within_bounds, lagrangian + penalty, jnp.nan)

    def _project(self, point: Array, template: PyTree) -> Array:
        """Restore the active constraints at a flat point by the chord method."""

        def chord_step(carry: tuple[Array, Array]) -> tuple[Array, Array]:
            count, point = carry
            offsets = self.constrained.constraint(trees.unflatten(point, template)).astype(point.dtype) - self.targets
            needs_step = jnp.any(self.is_active & (jnp.abs(offsets) > self.rounding_errors))
            next_point = jnp.where(needs_step, point - self.pseudoinverse @ offsets, point)
            return jnp.where(needs_step, count + 1, _MAX_CHORD_STEPS), next_point

        return jax.lax.while_loop(lambda carry: carry[0] < _MAX_CHORD_STEPS, chord_step, (jnp.int32(0), point))[1]


def eliminate_active_constraints(problem: Constrained, end: InteriorPointState, bounds: Bounds) -> ReducedProblem:
    """Return the reduced problem at the `end` of a run. Its box fixes the variables that are at a bound."""
    x = trees.flatten(end.x)
    n = x.size
    machine_epsilon = float(jnp.finfo(x.dtype).eps)
    sizes = jnp.maximum(jnp.abs(x), 1)
    jacobian = jnp.nan_to_num(end.point.jacobian[:, :n], posinf=0, neginf=0)
    inequalities = jnp.asarray(problem.inequalities, jnp.int32)

    # The barrier keeps the point √tolerance away from a bound whose multiplier is 0, and nearer to the others.
    max_distance = default_tolerance(machine_epsilon) ** 0.5
    sizes_with_slacks = jnp.concatenate([sizes, jnp.abs(jacobian[inequalities]) @ sizes])
    is_held = ~bounds.is_free | (bounds.distances(end.point.v).min(axis=0) <= max_distance * sizes_with_slacks)
    is_active = jnp.ones(len(jacobian), bool).at[inequalities].set(is_held[n:])
    box = Box(jnp.where(is_held[:n], x, bounds.lower[:n]), jnp.where(is_held[:n], x, bounds.upper[:n]))

    column_scales = ~is_held[:n] * sizes
    row_norms = jnp.linalg.norm(jacobian * column_scales, axis=1)
    row_scales = jnp.where(is_active & (row_norms > 0), 1 / row_norms, 0)
    scaled_inverse = jnp.linalg.pinv(row_scales[:, None] * jacobian * column_scales)
    pseudoinverse = column_scales[:, None] * scaled_inverse * row_scales

    targets = problem.constraint(end.x).astype(x.dtype)
    rounding_errors = VALUE_ROUNDINGS * machine_epsilon * (jnp.abs(targets) + jnp.abs(jacobian) @ sizes)
    lower_limits = jnp.minimum(jnp.asarray(problem.lower_limits, x.dtype), targets) - rounding_errors
    upper_limits = jnp.maximum(jnp.asarray(problem.upper_limits, x.dtype), targets) + rounding_errors
    return ReducedProblem(
        constrained=problem,
        box=box,
        is_active=is_active,
        targets=targets,
        limits=jnp.stack([lower_limits, upper_limits]),
        rounding_errors=rounding_errors,
        pseudoinverse=pseudoinverse,
        tangent_projector=jnp.eye(n, dtype=x.dtype) - pseudoinverse @ jacobian,
        multipliers=-end.point.gradient[:n] @ pseudoinverse,
        stiffnesses=(jnp.abs(end.first_value) + jnp.abs(end.value)) / sizes**2,
    )
