"""The iterate of the interior-point method in `interior_point.py`, and the sizes by which it is measured."""

from typing import NamedTuple

import jax.numpy as jnp
from jaxtyping import Array, Bool, Float, Int, PyTree

from ...core.algorithms.solver import State
from ...core.arrays import trees
from ...core.objectives.constrained import Constrained
from ..rounding import default_tolerance, vanishing_level

__all__ = [
    "Bounds",
    "InteriorPointState",
    "Point",
    "barrier_progress",
    "coordinate_sizes",
    "evaluate_point",
    "value_scale_of",
]


class Point(NamedTuple):
    """The point v = (x, slacks), with f, h and their first derivatives there."""

    v: Float[Array, " n"]
    value: Float[Array, ""]
    gradient: Float[Array, " n"]
    violation: Float[Array, " m"]
    jacobian: Float[Array, "m n"]

    @property
    def has_finite_derivatives(self) -> Bool[Array, ""]:
        """Whether the gradient and the Jacobian are finite."""
        return jnp.all(jnp.isfinite(self.gradient)) & jnp.all(jnp.isfinite(self.jacobian))


class Bounds(NamedTuple):
    """The bounds of v, infinite where there is none."""

    lower: Float[Array, " n"]
    upper: Float[Array, " n"]

    @property
    def is_free(self) -> Bool[Array, " n"]:
        """The mask of the coordinates that are not fixed."""
        return self.lower < self.upper

    def distances(self, v: Array) -> Float[Array, "2 n"]:
        """Return the distances to the lower and the upper bounds; infinite without one, or for a fixed coordinate."""
        return jnp.where(self.is_free, jnp.stack([v - self.lower, self.upper - v]), jnp.inf)


class InteriorPointState(State):
    """The state of the method.

    **Fields:**
    - `bound_multipliers`: a row for the lower bounds, and one for the upper bounds.
    - `constraint_weights`: the factors that give each violation the size 1. They are measured at the start, and again
      where the run would end.
    """

    point: Point
    multipliers: Float[Array, " m"]
    bound_multipliers: Float[Array, "2 n"]
    constraint_weights: Float[Array, " m"]
    radius: Float[Array, ""]
    barrier: Float[Array, ""]
    first_barrier: Float[Array, ""]
    penalty: Float[Array, ""]
    num_rescalings: Int[Array, ""]
    first_value: Float[Array, ""]
    stationarity: Float[Array, ""]
    infeasibility: Float[Array, ""]

    @property
    def at_end(self) -> tuple[Array, Array, Array]:
        """The point with its slacks, the multipliers and those of the bounds."""
        return self.point.v, self.multipliers, self.bound_multipliers

    @property
    def has_given_up(self) -> Bool[Array, ""]:
        """Whether the radius has collapsed at a point that is not stationary."""
        return self.radius == 0

    @property
    def is_feasible(self) -> Bool[Array, ...]:
        """Whether the constraints hold as closely as a certificate asks, for one state or for each of a sweep."""
        tolerance = default_tolerance(float(jnp.finfo(self.constraint_weights.dtype).eps))
        return jnp.all(jnp.abs(self.constraint_weights * self.point.violation) <= tolerance, axis=-1)


def evaluate_point(problem: Constrained, v: Array, template: PyTree) -> Point:
    """Compute f, h and their first derivatives at v. `template` is a point with the structure of x."""
    n = trees.flat_size(template)
    slack_gradient = jnp.zeros(len(problem.inequalities), v.dtype)
    value, gradient = problem.value_and_gradient(trees.unflatten(v[:n], template))
    gradient = jnp.concatenate([trees.flatten(gradient).astype(v.dtype), slack_gradient])
    violation = problem.violation(v, template)
    jacobian = problem.slack_jacobian(v, template)
    return Point(v, jnp.asarray(value, v.dtype), gradient, violation, jacobian)


def value_scale_of(state: InteriorPointState) -> Array:
    """Return the size of the objective, with a floor for a value that converges to 0."""
    eps = float(jnp.finfo(state.point.v.dtype).eps)
    return jnp.maximum(jnp.abs(state.point.value), vanishing_level(state.first_value, eps))


def barrier_progress(state: InteriorPointState) -> Array:
    """Return √(μ / μ₀), which falls from 1 to 0 over the run; 0 without a barrier."""
    return jnp.sqrt(state.barrier / jnp.where(state.barrier > 0, state.first_barrier, 1))


def coordinate_sizes(problem: Constrained, v: Array, weights: Array) -> Array:
    """The size of each coordinate, at least 1, and of each slack, at least that of its constraint."""
    slacks = 1 / weights[jnp.asarray(problem.inequalities, jnp.int32)]
    return jnp.maximum(jnp.abs(v), jnp.ones_like(v).at[v.size - slacks.size :].set(slacks))
