"""The traced problem in the variables of a face. Kinks are located in its program, which only JAX has."""

import dataclasses
from typing import TYPE_CHECKING

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ....core.arrays import trees
from ....core.errors import InputError
from ....core.objectives.constrained import Constrained
from ....core.objectives.prepared import PreparedProblem
from ....core.objectives.problem import Problem
from ....parts.kinks import Kinks
from ...problem.compiled import Compiled
from ...problem.objectives import Scalar
from ...problem.problem import HostProblem
from ..by_products.face import Face

if TYPE_CHECKING:
    from ....landscape.relu_local_optimality import KinkConditions

__all__ = ["KinkState", "face_of_piece", "retrace_in_float64", "trace_face"]

_MIN_TANGENT_PART = 1e-12  # of a variable's squared length; with less, the constraints hold that variable fixed


@dataclasses.dataclass
class KinkState:
    """The `objective` of a face at its `point`, the `kinks` there, and their first-order `conditions` if these hold."""

    objective: Problem
    point: PyTree
    kinks: Kinks
    conditions: KinkConditions | None = None


class Rescaled(Problem):
    """The problem of u = x / units, a pytree like x; `units` is a flat vector."""

    inner: Problem
    units: np.ndarray

    def value(self, x: PyTree) -> Array:
        return self.inner.value(trees.unflatten(self.units * trees.flatten(x), x))

    def kinks(self, x: PyTree) -> list[str]:
        return self.inner.kinks(x)


class _OnTangentPlane(Problem):
    """The problem of a face's vector u, on the plane through `center` that is orthogonal to the `normals`."""

    inner: Problem
    center: PyTree
    free_indices: np.ndarray
    units: np.ndarray
    normals: np.ndarray

    def value(self, x: PyTree) -> Array:
        """Return the objective plus 0 times the constraints, so that the kinks of these appear too."""
        flat_center = trees.flatten(self.center)
        free_point = self.units * x
        if len(self.normals):
            shift = x - flat_center[self.free_indices] / self.units
            can_move = 1 - jnp.sum(self.normals**2, axis=0) > _MIN_TANGENT_PART
            tangent_shift = can_move * (shift - self.normals.T @ (self.normals @ shift))
            free_point = flat_center[self.free_indices] + self.units * tangent_shift

        point = trees.unflatten(flat_center.at[self.free_indices].set(free_point), self.center)
        of_constraints = jnp.sum(self.inner.constraint(point)) if isinstance(self.inner, Constrained) else 0
        return self.inner.value(point) + 0 * of_constraints

    def kinks(self, x: PyTree) -> list[str]:
        return self.inner.kinks(self.center)


def trace_face(face: Face, prepared: PreparedProblem) -> tuple[Problem, PyTree]:
    """Return the objective of a face for JAX, and its point. That keeps the user's arrays if no limit is active."""
    problem = face.problem
    units = face.units.astype(problem.dtype)
    if face.is_whole:
        return Rescaled(prepared.problem, units), problem.tree(face.point)
    normals = face.normals.astype(problem.dtype)
    on_plane = _OnTangentPlane(
        prepared.problem, problem.tree(face.center), np.flatnonzero(face.is_free), units, normals
    )
    return on_plane, face.point.astype(problem.dtype)


def face_of_piece(piece: Problem, point: PyTree, face: Face) -> Face:
    """Return a smooth `piece` of the traced objective of a `face` around its `point`, as a face of its own."""
    unbounded = np.full(face.n, np.inf)
    objective = _compile_objective(piece, point, face.problem, -unbounded, unbounded)
    piece_face = Face(HostProblem(objective, -unbounded, unbounded, point), face.point, np.ones(face.n, bool), {})
    piece_face.before_call = face.before_call
    return piece_face


def retrace_in_float64(problem: HostProblem, prepared: PreparedProblem) -> HostProblem | None:
    """Return an unconstrained problem in double precision, or None if the user's function refuses that.

    JAX must be set to 64 bits here, and while the result is used.
    """

    def widen(leaf: np.ndarray) -> np.ndarray:
        return np.asarray(leaf, np.result_type(leaf.dtype, float))

    try:
        widened = prepared.retrace_at(jax.tree.map(widen, prepared.x))
    except InputError:
        return None
    objective = _compile_objective(widened.problem, widened.x, problem, problem.lower, problem.upper)
    objective.function.is_smooth = False
    return dataclasses.replace(problem.with_objective(objective), template=widened.x, traced=lambda: widened)


def _compile_objective(
    traced: Problem, template: PyTree, counted_in: HostProblem, lower: np.ndarray, upper: np.ndarray
) -> Scalar:
    """Return a traced objective for the host. Its calls are `counted_in` another problem."""
    function = Compiled(_value_as_vector, traced, template, size=1, lower=lower, upper=upper, is_scalar=True)
    return Scalar(function, counted_in.objective.calls)


def _value_as_vector(problem: Problem, x: PyTree) -> Array:
    return jnp.reshape(problem.value(x), 1)
