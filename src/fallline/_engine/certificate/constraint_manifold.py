"""The surface on which the constraints hold near a point, and the objective on it as an unconstrained problem.

Near a point v of v = (x, slacks) the set where all constraints hold is a surface. Its tangent space at v, less the
coordinates that are held at a bound, has an orthonormal basis Z. For each vector u there is one point of the surface
over v + Zu. Its objective is a function of u alone, whose minima are those of the problem with constraints, and whose
Hessian at 0 is ZᵀHZ with the Hessian H of the Lagrangian.
"""

from __future__ import annotations

from typing import Any, NamedTuple, cast

import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, PyTree

from ...core.arrays import trees
from ...core.compilation.compiling import jit_with_problem
from ...core.objectives.constrained import Constrained, describe_dependent_constraints
from ...core.objectives.problem import Problem

__all__ = ["ConstraintSurface"]

_MAX_NEWTON_STEPS = 12  # back to the surface; quadratic convergence needs far fewer from a point that is near it
_RANK_TOLERANCE = 1e-10  # singular values of the Jacobian up to this, relative to the largest, count as 0
# The power of a length in the unit of each field of a certificate.
_LENGTH_POWERS_BY_FIELD = {
    **dict.fromkeys(("gradient_norm", "gradient_scale", "gradient_error"), -1),
    **dict.fromkeys(("rayleigh", "residual", "lower", "largest", "spread", "curvature_tolerance"), -2),
    **dict.fromkeys(("distance", "smooth_radius"), 1),
}
_MAX_COUNTED_SIZE = 1e3  # a variable of a larger size may only have a far origin, and loosens no constraint
_ACTIVE_EXPONENT = 0.5  # a coordinate is at its bound within eps to this power, relative to its size
# The same where the objective pushes it there. With little force, a barrier leaves it so far away.
_PUSHED_EXPONENT = 1 / 3


class ConstraintSurface:
    """A point, and the unconstrained `problem` of the coordinates along the constraints there.

    These coordinates are 0 at `start`, and have the length `length_unit`, which is the size of the point.

    **Attributes:**
    - `max_relative_violation`: the largest violation, relative to its constraint's change when each variable moves by
      its own size.
    - `violation_text`: a sentence that names that constraint.
    - `dependent_constraints_note`: a sentence that names the equations that depend on each other, if some do.
    - `multipliers`: those of the active bounds and constraints, by name.
    - `sizes`: for each coordinate, the shortest step that changes a variable by its own size, at least 1.
    - `bound_distance`: for each coordinate, a lower bound on its distance from the inactive bounds.
    """

    def __init__(self, problem: Constrained, x: PyTree, lower: np.ndarray | None, upper: np.ndarray | None):
        """Find the active bounds and constraints at `x`, and build the problem along the surface that they define.

        `lower` and `upper` are flat bounds on `x`, or None. Slack variables turn all constraints into equations, in
        the coordinates v = (x, slacks). The Jacobian has a column for each of these coordinates.
        """
        value, gradient, values, jacobian = (np.asarray(array, np.float64) for array in _linearize_problem(problem, x))
        self.full_point = x
        self.flat_point = np.asarray(trees.flatten(x), np.float64)
        self.value = float(value)
        self.length_unit = max(float(np.linalg.norm(self.flat_point)), 1.0)
        dtype = np.dtype(trees.real_dtype(x))
        n = self.flat_point.size
        x_jacobian = jacobian[:, :n]

        # Compare each violation with the typical change of its constraint, ‖∇c ∘ sizes of the variables‖.
        row_lower, row_upper = (np.asarray(limit, np.float64) for limit in (problem.least, problem.most))
        is_equation = row_lower == row_upper
        feasible_values = np.clip(values, row_lower, row_upper)
        typical_changes = np.linalg.norm(x_jacobian * _coordinate_sizes(self.flat_point, dtype), axis=1)
        self.max_relative_violation, self.violation_text = _describe_violations(
            values - feasible_values, typical_changes, x_jacobian, is_equation
        )
        equations = np.flatnonzero(is_equation)
        self.dependent_constraints_note = describe_dependent_constraints(
            jacobian[equations, :n], np.zeros(len(equations)), equations
        )

        # Find the bounds of v that hold the point, and move v onto them.
        inequalities = np.asarray(problem.inequalities, int)
        initial_v = np.concatenate([self.flat_point, feasible_values[inequalities]])
        v_lower = np.concatenate([np.full(n, -np.inf) if lower is None else lower, row_lower[inequalities]])
        v_upper = np.concatenate([np.full(n, np.inf) if upper is None else upper, row_upper[inequalities]])
        bounds = _find_active_bounds(initial_v, v_lower, v_upper, gradient, jacobian, inequalities, dtype)
        self.multipliers = self._name_multipliers(bounds, v_lower < v_upper, is_equation, inequalities)
        v = bounds.v

        # The surface extends along the coordinates that no bound holds.
        free = np.flatnonzero(~(bounds.is_pushed | (v_lower == v_upper)))
        normals, tangent = _split_normal_and_tangent(jacobian, free, self.length_unit)
        self.start = np.zeros(tangent.shape[1], dtype)
        with np.errstate(divide="ignore"):
            self.sizes = np.min(np.maximum(np.abs(v), 1)[:, None] / np.abs(tangent), axis=0)
        distance = np.min(np.minimum(v - v_lower, v_upper - v)[free], initial=np.inf) / self.length_unit
        self.bound_distance = np.full(self.start.size, max(float(distance), 0.0))

        row_sizes = np.maximum(typical_changes, np.abs(values))
        self.problem = OnSurface(
            inner=problem,
            full_point=x,
            origin=v.astype(dtype),
            tangent=tangent.astype(dtype),
            normals=normals.astype(dtype),
            lower=v_lower.astype(dtype),
            upper=v_upper.astype(dtype),
            sizes=np.where(row_sizes > 0, row_sizes, 1).astype(dtype),
        )

    def _name_multipliers(
        self, bounds: _ActiveBounds, can_move: np.ndarray, is_equation: np.ndarray, inequalities: np.ndarray
    ) -> dict[str, float]:
        """Return the multipliers of the active bounds and constraints by name, with the signs of a certificate.

        **Arguments:**
        - `bounds`: the active bounds of the coordinates v = (x, slacks), with the multipliers.
        - `can_move`: marks the coordinates of v whose lower and upper bounds differ.
        - `is_equation`: marks the equality constraints.
        - `inequalities`: the index of the constraint that each slack belongs to.
        """
        n = self.flat_point.size
        active_variables = np.flatnonzero((bounds.is_active & can_move)[:n])
        active_inequalities = inequalities[bounds.is_active[n:]]
        active_constraints = np.flatnonzero(is_equation | np.isin(np.arange(len(is_equation)), active_inequalities))

        names = trees.coordinate_names(self.full_point)
        of_bounds = {names[i]: float(bounds.bound_multipliers[i]) for i in active_variables}
        of_constraints = {f"constraint {i}": -float(bounds.multipliers[i]) for i in active_constraints}
        return of_bounds | of_constraints

    def to_user_variables(self, certificate_fields: dict[str, Any]) -> dict[str, Any]:
        """Convert the fields of a certificate from the tangent coordinates to the user's variables.

        A tangent coordinate of 1 is a distance of `self.length_unit`. So each field is scaled by the power of length
        in its dimension. The result also has the multipliers, and defaults for the value and the gradient's norm.
        """
        defaults = {"value": self.value, "gradient_norm": 0.0}
        fields: dict[str, Any] = {**defaults, **certificate_fields, "multipliers": self.multipliers}
        for name, power in _LENGTH_POWERS_BY_FIELD.items():
            if fields.get(name) is not None:
                fields[name] *= self.length_unit**power
        if fields.get("step") is None:
            return fields

        # The step to a lower point is straight in tangent coordinates. Report the chord to its end on the surface.
        tangent_step = (fields["step"] * np.asarray(fields["direction"])).astype(self.start.dtype)
        end_with_slacks = np.asarray(_point_on_surface(self.problem, tangent_step), np.float64)
        chord = end_with_slacks[: self.flat_point.size] - self.flat_point
        length = float(np.linalg.norm(chord))
        return fields | {"step": length, "direction": trees.unflatten(chord / length, self.full_point)}


def _describe_violations(
    violations: np.ndarray, changes: np.ndarray, jacobian: np.ndarray, is_equation: np.ndarray
) -> tuple[float, str]:
    """Return the largest relative violation of the constraints, and a sentence that describes it.

    Each violation is divided by the typical change of its constraint, which `changes` holds. If constraints
    contradict each other, the sentence names them.
    """
    relative_violations = np.abs(violations) / np.maximum(changes, np.finfo(float).tiny)
    worst = int(np.argmax(relative_violations))
    sentence = f"constraint {worst} is off by {abs(violations[worst]):.2g}"

    is_binding = is_equation | (violations != 0)
    contradiction = describe_dependent_constraints(
        jacobian[is_binding], violations[is_binding], np.flatnonzero(is_binding)
    )
    if contradiction:
        sentence += f", since {contradiction}"
    return float(np.max(relative_violations, initial=0)), sentence


class _ActiveBounds(NamedTuple):
    """The bounds of v = (x, slacks) at a point."""

    v: np.ndarray  # moved onto the bounds that it is next to
    multipliers: np.ndarray  # of the constraints
    bound_multipliers: np.ndarray
    is_pushed: np.ndarray  # where the bound's multiplier is not 0
    is_active: np.ndarray  # where, in addition, the point was within √ε of the bound


def _find_active_bounds(
    v: np.ndarray,
    lower: np.ndarray,
    upper: np.ndarray,
    gradient: np.ndarray,
    jacobian: np.ndarray,
    inequalities: np.ndarray,
    dtype: np.dtype,
) -> _ActiveBounds:
    """Estimate the multipliers at the point v = (x, slacks), and move v onto the bounds that hold it.

    A coordinate is called pushed if its bound has a nonzero multiplier. It is active if it is also on that bound.

    **Arguments:**
    - `lower`, `upper`: the bounds of v.
    - `gradient`: the objective's gradient with respect to x.
    - `jacobian`: the constraints' Jacobian with respect to v.
    - `inequalities`: the indices of the constraints that have a slack.
    """
    n = len(gradient)
    eps = np.finfo(dtype).eps
    sizes = _coordinate_sizes(v, dtype)
    to_lower = v - lower
    to_upper = upper - v
    distance = np.minimum(to_lower, to_upper)

    # A barrier method ends slightly inside of its bounds, so a near bound gets a multiplier too.
    is_on_bound = distance <= eps**_ACTIVE_EXPONENT * sizes
    is_near_bound = is_on_bound | (distance <= np.minimum(eps**_PUSHED_EXPONENT * sizes, 0.1 * (upper - lower)))
    at_lower = is_near_bound & (to_lower <= to_upper)
    at_upper = is_near_bound & (to_upper <= to_lower)

    v_gradient = np.concatenate([gradient, np.zeros(len(inequalities))])  # The objective does not depend on slacks.
    multipliers, bound_multipliers = _estimate_multipliers(jacobian, v_gradient, at_lower, at_upper)

    # A multiplier is nonzero if multiplier · ‖normal‖ exceeds the gradient's error. The normal of a variable's bound
    # has the length 1, and the normal of a slack's bound is the gradient of its constraint.
    normal_lengths = np.concatenate([np.ones(n), np.linalg.norm(jacobian[inequalities, :n], axis=1)])
    gradient_error = 1e3 * eps * np.max(np.abs(v_gradient), initial=np.finfo(float).tiny)
    is_pushed = np.abs(bound_multipliers) * normal_lengths > gradient_error

    near_bounds = np.where(at_lower, lower, np.where(at_upper, upper, v))
    return _ActiveBounds(
        v=np.where(is_pushed | is_on_bound, near_bounds, v),
        multipliers=multipliers,
        bound_multipliers=bound_multipliers,
        is_pushed=is_pushed,
        is_active=is_pushed & is_on_bound,
    )


def _split_normal_and_tangent(jacobian: np.ndarray, free: np.ndarray, unit: float) -> tuple[np.ndarray, np.ndarray]:
    """Return bases of the normal and of the tangent space within the `free` coordinates; the latter times `unit`."""
    _, singular_values, right = np.linalg.svd(jacobian[:, free], full_matrices=True)
    rank = int(np.sum(singular_values > _RANK_TOLERANCE * np.max(singular_values, initial=0)))
    normals = np.zeros((jacobian.shape[1], rank))
    normals[free] = right[:rank].T
    tangent = np.zeros((jacobian.shape[1], len(free) - rank))
    tangent[free] = unit * _align_with_axes(right[rank:]).T
    return normals, tangent


def _align_with_axes(rows: np.ndarray) -> np.ndarray:
    """Orthonormal rows with the same span, in which a variable that no constraint involves has a row of its own.

    Rows that mix variables of different units would hide the curvature of one behind that of another.
    """
    from scipy.linalg import qr

    if not rows.size:
        return rows
    triangle, order = cast("tuple[np.ndarray, np.ndarray]", qr(rows, mode="r", pivoting=True))
    return triangle[:, np.argsort(order)]


def _coordinate_sizes(flat_point: np.ndarray, dtype: np.dtype) -> np.ndarray:
    """The size of each coordinate, at least 1. Far from the origin only as much of it counts as rounding requires."""
    sizes = np.abs(flat_point)
    return np.maximum(np.clip(sizes, 1, _MAX_COUNTED_SIZE), sizes * min(1.0, 1e8 * float(np.finfo(dtype).eps)))


def _estimate_multipliers(
    jacobian: np.ndarray, gradient: np.ndarray, at_lower: np.ndarray, at_upper: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return the constraints' multipliers λ, and bound multipliers z of the right signs, that minimize ‖∇f + Jᵀλ − z‖.

    The masks `at_lower` and `at_upper` mark the variables at their bounds, and z is 0 for all others. This is a linear
    least-squares problem with bounds in (λ, z).
    """
    from scipy.optimize import lsq_linear  # takes as long to import as all of fallline

    m, n = jacobian.shape
    bounded = np.flatnonzero(at_lower | at_upper)
    bound_columns = np.zeros((n, len(bounded)))
    bound_columns[bounded, np.arange(len(bounded))] = -1

    # z ≥ 0 at a lower bound, and z ≤ 0 at an upper one. A fixed variable is at both, and its z has any sign.
    lower = np.concatenate([np.full(m, -np.inf), np.where(at_upper, -np.inf, 0)[bounded]])
    upper = np.concatenate([np.full(m, np.inf), np.where(at_lower, np.inf, 0)[bounded]])
    solution = lsq_linear(np.concatenate([jacobian.T, bound_columns], 1), -gradient, (lower, upper)).x

    bound_multipliers = np.zeros(n)
    bound_multipliers[bounded] = solution[m:]
    return solution[:m], bound_multipliers


@jit_with_problem
def _linearize_problem(problem: Constrained, x: PyTree) -> tuple[Array, Array, Array, Array]:
    """Return the objective, its gradient, the constraints, and their Jacobian with respect to x and the slacks."""
    value, gradient = problem.value_and_gradient(x)
    rows = problem.constraint(x)
    place = jnp.concatenate([trees.flatten(x), rows[jnp.asarray(problem.inequalities, jnp.int32)]])
    return value, trees.flatten(gradient), rows, problem.slack_jacobian(place, x)


@jit_with_problem
def _point_on_surface(problem: OnSurface, u: Array) -> Array:
    return problem.lift_to_surface(u)


class OnSurface(Problem):
    """The objective of the points that meet the constraints, as a function of the tangent coordinates u.

    It is infinite beyond a bound, and where no point of the surface was found.
    """

    inner: Constrained
    full_point: PyTree
    origin: np.ndarray  # v
    tangent: np.ndarray  # Z
    normals: np.ndarray  # a basis of the directions in which the constraints change
    lower: np.ndarray
    upper: np.ndarray
    sizes: np.ndarray  # of the constraints

    def lift_to_surface(self, u: Array) -> Array:
        """Return the point v = (x, slacks) of the constraint surface that has the tangent coordinates `u`.

        Newton's method moves from origin + tangent · u along the normals until the constraints hold. The derivative
        with respect to `u` comes from the implicit function theorem, not from differentiating these iterations.
        """

        def newton_step(_: int, v: Array) -> Array:
            jacobian = self.inner.slack_jacobian(v, self.full_point)
            return v - self._normal_step(jacobian, self.inner.violation(v, self.full_point))

        @jax.custom_jvp
        def project(u: Array) -> Array:
            return jax.lax.fori_loop(0, _MAX_NEWTON_STEPS, newton_step, self.origin + self.tangent @ u)

        @project.defjvp
        def implicit_jvp(primals: tuple[Array], tangents: tuple[Array]) -> tuple[Array, Array]:
            v = project(*primals)
            return v, self._tangent_basis(v) @ tangents[0]

        return project(u)

    def _normal_step(self, jacobian: Array, violation: Array) -> Array:
        """The step across the surface that changes the constraints by `violation`."""
        if not self.normals.shape[1]:
            return jnp.zeros((len(self.origin), *violation.shape[1:]), violation.dtype)
        normal = jacobian @ self.normals
        if normal.shape[0] > normal.shape[1]:  # some constraints repeat others
            normal, violation = normal.T @ normal, normal.T @ violation
        return self.normals @ jnp.linalg.solve(normal, violation)

    def _tangent_basis(self, surface_point: Array) -> Array:
        """The derivative of `surface_point` with respect to u: a basis of the tangent space there."""
        jacobian = self.inner.slack_jacobian(surface_point, self.full_point)
        return self.tangent - self._normal_step(jacobian, jacobian @ self.tangent)  # pyright: ignore[reportReturnType]

    def value(self, x: PyTree) -> Array:
        place = self.lift_to_surface(x)
        return self._value_if_feasible(
            place, self.inner.value(trees.unflatten(place[: trees.flat_size(self.full_point)], self.full_point))
        )

    def _value_if_feasible(self, v: Array, value: Array) -> Array:
        """The value, or infinity beyond the bounds and off the surface."""
        rounding = 10 * jnp.finfo(v.dtype).eps * jnp.maximum(jnp.abs(v), 1)
        is_inside = jnp.all((v >= self.lower - rounding) & (v <= self.upper + rounding))
        is_on_surface = (
            jnp.linalg.norm(self.inner.violation(v, self.full_point) / self.sizes) <= jnp.finfo(v.dtype).eps ** 0.5
        )
        return jnp.where(is_inside & is_on_surface, value, jnp.inf)

    def value_and_gradient(self, x: PyTree) -> tuple[Array, PyTree]:
        place = self.lift_to_surface(x)
        n = trees.flat_size(self.full_point)
        value, gradient = self.inner.value_and_gradient(trees.unflatten(place[:n], self.full_point))
        return self._value_if_feasible(place, value), trees.flatten(gradient) @ self._tangent_basis(place)[:n]

    def kinks(self, x: PyTree) -> list[str]:
        return self.inner.kinks(self.full_point)

    @property
    def lower_bound(self) -> Array | float | None:
        return self.inner.lower_bound

    @property
    def label(self) -> str:
        return self.inner.label
