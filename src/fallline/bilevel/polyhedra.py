"""Projections onto sets that are given by linear equations and inequalities.

| class                        | set                     | projection of v                           |
|------------------------------|-------------------------|-------------------------------------------|
| `HalfSpace(normal, offset)`  | ⟨a, v⟩ ≤ b              | v − a max(0, ⟨a, v⟩ − b) / ‖a‖²            |
| `Affine(matrix, offset)`     | A v = b                 | v − A⁺ (A v − b)                          |
| `Polyhedron(matrix, offset)` | A v ≤ b, perhaps C v = d | v − Aᵀλ with λ ≥ 0, found by an active set |

They are sets as those of `prox`. Points are pytrees, treated as one vector in the order of `trees.flatten`, to whose
entries the columns of A belong. Rows are scaled to norm 1, and equations to orthonormal rows, so that `excess` has
distances: above 0 where an inequality is not met, and not 0 where an equation is not.

Source of the active set: C. L. Lawson and R. J. Hanson, *Solving Least Squares Problems* (1974), Chapter 23:
nonnegative least squares, and the projection as such a problem.
"""

from __future__ import annotations

from typing import NamedTuple

import equinox as eqx
import jax
import jax.numpy as jnp
import numpy as np
from jaxtyping import Array, Bool, Float, PyTree
from numpy.typing import ArrayLike

from ..core.arrays import trees
from ..core.arrays.inputs import as_floats
from ..core.errors import InputError, check_finite_number
from ..parts.prox import Prox

__all__ = ["Affine", "HalfSpace", "Polyhedron"]

_ROUNDING_EPSILONS = 8  # machine epsilons, relative to the sizes of point and offsets, that count as a distance of 0
_MAX_CHANGES_PER_ROW = 10  # of the active set, after which the polyhedron is taken to be empty
_RANK_TOLERANCE = 1e-10  # relative singular values below this belong to equations that repeat others
_CONSISTENCY_TOLERANCE = 1e-6  # relative; repeated equations may differ by so much, as in float32

_ZERO_RESIDUAL_POWER = 0.75  # a squared residual below the machine epsilon to this power counts as 0


class Linear(Prox):
    """Rows a_i and offsets b_i, of which the last `equations` are equations."""

    matrix: Float[Array, "m n"]
    offset: Float[Array, " m"]
    equations: int = eqx.field(static=True)

    def excess(self, v: PyTree) -> Float[Array, " m"]:
        """Compute A v − b, with rows of norm 1."""
        flat = trees.flatten(v)
        if flat.size != np.shape(self.matrix)[1]:
            raise InputError(
                "v", got=f"a point of {flat.size} numbers", expected=f"{np.shape(self.matrix)[1]}, as a row has"
            )
        return jnp.matmul(self.matrix, flat, precision="highest") - self.offset

    @property
    def equal(self) -> Bool[np.ndarray, " m"]:
        """Which rows are equations."""
        m = np.shape(self.offset)[0]
        return np.arange(m) >= m - self.equations

    def project(self, v: PyTree) -> PyTree:
        """Return the nearest point of the set."""
        return self._project_once(self._project_once(v))  # the second pass takes away the rounding of the first

    def _project_once(self, v: PyTree) -> PyTree:
        shift = jnp.matmul(self.multipliers(v), self.matrix, precision="highest")
        return trees.unflatten(trees.flatten(v) - shift, v)

    def multipliers(self, v: PyTree) -> Float[Array, " m"]:
        """Compute the λ with which v − Aᵀλ is the projection."""
        raise NotImplementedError

    def value(self, x: PyTree) -> Float[Array, ""]:
        """Return the indicator function: 0 in the set, up to rounding, and infinite outside."""
        distance = trees.norm(jax.tree.map(jnp.subtract, x, self.project(x)))
        slack = float(jnp.finfo(trees.real_dtype(x)).eps) ** 0.5 * jnp.maximum(1, trees.norm(x))
        return jnp.where(distance <= slack, 0, distance * jnp.inf)

    def __call__(self, v: PyTree, step: jax.typing.ArrayLike) -> PyTree:
        return self.project(v)


class HalfSpace(Linear):
    """The points with ⟨a, v⟩ ≤ b. `normal` is a pytree like the points, or one vector.

    **Raises:** `InputError` for a normal that is 0 or not finite, and an offset that is no number.
    """

    def __init__(self, normal: PyTree, offset: float):
        check_finite_number("offset", offset)
        leaves = [np.ravel(as_floats("normal", leaf, "real numbers")) for leaf in jax.tree.leaves(normal)]
        rows = np.concatenate(leaves or [np.zeros(1)])[None]
        self.matrix, self.offset = _to_run_precision(*_normalize_rows("normal", rows, np.asarray([offset], np.float64)))
        self.equations = 0

    def multipliers(self, v: PyTree) -> Float[Array, " m"]:
        return jnp.maximum(self.excess(v), 0)


class Affine(Linear):
    """The points with A v = b.

    **Arguments:** `matrix` — of shape (equations, numbers in a point); `offset` — a number for each equation.

    **Raises:** `InputError` for arrays that do not fit together, and equations that contradict each other.
    """

    def __init__(self, matrix: ArrayLike, offset: ArrayLike):
        rows, sides = _check_system("matrix", "offset", matrix, offset)
        self.matrix, self.offset = _to_run_precision(*_orthonormalize("offset", rows, sides))
        self.equations = len(self.offset)

    def multipliers(self, v: PyTree) -> Float[Array, " m"]:
        return self.excess(v)


class Polyhedron(Linear):
    """The points with A v ≤ b and, where they are given, C v = d.

    **Arguments:** `matrix`, `offset` — A and b; `equal`, `equal_to` — C and d.

    A projection solves about as many linear systems as there are active rows, each of the size of A's rows: for some
    hundreds at most. Where no point meets all rows, it is NaN.

    **Raises:** `InputError` for arrays that do not fit together, and equations that contradict each other.
    """

    def __init__(
        self, matrix: ArrayLike, offset: ArrayLike, *, equal: ArrayLike | None = None, equal_to: ArrayLike | None = None
    ):
        """Store the inequalities with rows of norm 1, followed by the equations with orthonormal rows.

        The inequalities are `matrix` @ v ≤ `offset`, and the equations `equal` @ v = `equal_to`. The attribute
        `equations` counts the rows at the end that are equations.
        """
        rows, right_sides = _normalize_rows("matrix", *_check_system("matrix", "offset", matrix, offset))
        self.equations = 0
        if equal is not None or equal_to is not None:
            equation_rows, equation_sides = _orthonormalize(
                "equal_to", *_check_system("equal", "equal_to", equal, equal_to)
            )
            if equation_rows.shape[1] != rows.shape[1]:
                got = f"rows of {equation_rows.shape[1]} numbers"
                raise InputError("equal", got, expected=f"rows of {rows.shape[1]}, as matrix has")
            self.equations = len(equation_sides)
            rows = np.concatenate([rows, equation_rows])
            right_sides = np.concatenate([right_sides, equation_sides])
        self.matrix, self.offset = _to_run_precision(rows, right_sides)

    def multipliers(self, v: PyTree) -> Float[Array, " m"]:
        return _solve_dual(self, v, guess=None)


def _solve_dual(polyhedron: Polyhedron, v: PyTree, guess: Bool[Array, " m"] | None) -> Float[Array, " m"]:
    """Find the multipliers of the projection of v, with an optional `guess` of the active rows."""
    matrix = jnp.asarray(polyhedron.matrix)
    gram = jnp.matmul(matrix, matrix.T, precision="highest")
    rounding = _measure_rounding(polyhedron, v)
    return find_multipliers(gram, polyhedron.excess(v), jnp.asarray(polyhedron.equal), rounding, guess)


def project_from(polyhedron: Polyhedron, v: PyTree, previous: PyTree) -> PyTree:
    """Project v onto a polyhedron, with a warm start from the constraints that are active at the point `previous`.

    In a projected gradient method the active constraints seldom change, so the warm start usually needs only one linear
    solve. The warm start can fail if these constraints are linearly dependent. The projection is then computed afresh.
    """
    was_active = polyhedron.excess(previous) >= -_measure_rounding(polyhedron, previous)
    multipliers = _solve_dual(polyhedron, v, was_active)
    shift = jnp.matmul(multipliers, polyhedron.matrix, precision="highest")
    point = trees.unflatten(trees.flatten(v) - shift, v)

    # The point is the projection if it meets the optimality conditions: it is feasible, and only rows on whose boundary
    # it lies have a multiplier, which is positive for an inequality. NaN meets none of them.
    excess = polyhedron.excess(point)
    rounding = _measure_rounding(polyhedron, point)
    is_equation = polyhedron.equal
    has_valid_sign = (multipliers >= -rounding) | is_equation
    is_binding = (jnp.abs(excess) <= rounding) & has_valid_sign
    is_slack = (multipliers == 0) & (excess <= rounding)
    return jax.lax.cond(jnp.all(is_binding | is_slack), lambda: point, lambda: polyhedron.project(v))


def _measure_rounding(polyhedron: Polyhedron, v: PyTree) -> Float[Array, ""]:
    """Return the distance from a row's boundary that rounding errors can explain, for a point of the size of v."""
    eps = jnp.finfo(jnp.result_type(polyhedron.matrix, trees.real_dtype(v))).eps
    return _ROUNDING_EPSILONS * eps * (trees.norm(v) + jnp.max(jnp.abs(polyhedron.offset)))


class _ActiveSet(NamedTuple):
    """The state of the active-set method."""

    u: Array
    is_active: Array
    is_done: Array
    changes: Array


def find_multipliers(
    gram: Float[Array, "m m"],
    excess: Float[Array, " m"],
    is_equation: Bool[Array, " m"],
    rounding: Array,
    guess: Bool[Array, " m"] | None = None,
) -> Float[Array, " m"]:
    """Find the multipliers λ for which v − Aᵀλ is the projection of v onto the polyhedron A v ≤ b.

    Let r = (A v − b) / scale, where scale is the largest entry in size. Lawson and Hanson's active-set method solves
    the nonnegative least-squares problem

        min ‖Aᵀu‖² + (r·u − 1)², where u_i ≥ 0 for the inequalities.

    This problem has the same active rows as the projection, and stays regular where many constraints meet in a corner.
    At a solution on a set of active rows, the squared residual is 1 − r·u, and λ = scale · u / (1 − r·u).

    **Arguments:**
    - `gram`, `excess`: A Aᵀ and A v − b.
    - `is_equation`: True for the rows that are equations.
    - `rounding`: the size below which a violation is ignored.
    - `guess`: a mask of linearly independent rows that are active at the start, in addition to the equations.

    **Returns:** λ, or NaN if the polyhedron is empty.
    """
    m = excess.size
    scale = jnp.maximum(jnp.max(jnp.abs(excess)), rounding)
    r = excess / jnp.where(scale > 0, scale, 1)
    extended_gram = gram + r[:, None] * r

    def change_active_set(state: _ActiveSet) -> _ActiveSet:
        """Move u toward the solution on the active set, and let a row leave or enter if needed."""
        target = _solve_on_active_rows(extended_gram, r, state.is_active)

        # The step stops early if the entry of an active inequality would become negative. That row then leaves.
        would_turn_negative = state.is_active & ~is_equation & (target <= 0)
        is_full_step = ~jnp.any(would_turn_negative)
        u, is_leaving = _step_until_zero(state.u, target, would_turn_negative)

        # After a full step, the most violated row enters, unless its violation is below `rounding`. In the units of A v
        # − b, a violation is violations · scale / squared_residual. The comparison is written without that division.
        violations = jnp.where(state.is_active, -jnp.inf, r - jnp.matmul(extended_gram, u, precision="highest"))
        squared_residual = 1 - r @ u
        is_violated = violations * scale > rounding * squared_residual
        is_entering = (jnp.arange(m) == jnp.argmax(violations)) & is_violated & is_full_step
        is_active = (state.is_active & ~is_leaving) | is_entering
        return _ActiveSet(
            u=jnp.where(is_leaving, 0, u),
            is_active=is_active,
            is_done=is_full_step & ~jnp.any(is_entering),
            changes=state.changes + 1,
        )

    first_rows = is_equation if guess is None else is_equation | guess
    start = _ActiveSet(jnp.zeros_like(excess), first_rows, is_done=jnp.bool_(False), changes=jnp.int32(0))
    max_changes = _MAX_CHANGES_PER_ROW * (m + 1)
    final = jax.lax.while_loop(lambda state: ~state.is_done & (state.changes < max_changes), change_active_set, start)

    # A residual of 0 means that the constraints contradict each other.
    squared_residual = 1 - r @ final.u
    is_feasible = final.is_done & (squared_residual > jnp.finfo(r.dtype).eps ** _ZERO_RESIDUAL_POWER)

    # Only the active rows are taken from the loop. λ comes from solving the projection's own equations on these rows.
    return jnp.where(is_feasible, scale * _solve_on_active_rows(gram, r, final.is_active), jnp.nan)


def _solve_on_active_rows(matrix: Array, right_side: Array, is_active: Array) -> Array:
    """Solve a linear system on its active rows and columns. All other entries of the solution are 0."""
    system = jnp.where(is_active[:, None] & is_active, matrix, jnp.eye(right_side.size, dtype=matrix.dtype))
    return jnp.linalg.solve(system, jnp.where(is_active, right_side, 0))


def _step_until_zero(start: Array, target: Array, is_blocking: Array) -> tuple[Array, Array]:
    """Move from `start` toward `target`, and stop when the first blocking entry reaches 0.

    Return the new point, and a mask of the blocking entries that have reached 0.
    """
    max_fractions = jnp.where(is_blocking, start / jnp.where(start > target, start - target, 1), 1)
    fraction = jnp.min(max_fractions)
    point = jnp.where(jnp.any(is_blocking), start + fraction * (target - start), target)
    return point, is_blocking & (max_fractions <= fraction)


def _check_system(
    rows_name: str, sides_name: str, rows: ArrayLike | None, right_sides: ArrayLike | None
) -> tuple[np.ndarray, np.ndarray]:
    """Convert the rows and the right sides of a linear system to float64."""
    rows = np.asarray(as_floats(rows_name, rows, "a matrix with a row for each condition", ndim=2), np.float64)
    expected = f"{len(rows)} numbers, one for each row of {rows_name}"
    right_sides = np.asarray(as_floats(sides_name, right_sides, expected, ndim=1), np.float64)
    if len(right_sides) != len(rows):
        raise InputError(sides_name, got=f"{len(right_sides)} numbers", expected=expected)
    return rows, right_sides


def _normalize_rows(name: str, rows: np.ndarray, right_sides: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Scale each row of a system, with its right side, to the norm 1."""
    norms = np.linalg.norm(rows, axis=1)
    if not norms.all():
        raise InputError(name, got=f"a row of zeros, number {int(np.argmin(norms))}", expected="rows that are not 0")
    return rows / norms[:, None], right_sides / norms


def _orthonormalize(name: str, rows: np.ndarray, right_sides: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Return equations with the same solutions and orthonormal rows. Refuse equations that have no solution."""
    left, singular_values, right = np.linalg.svd(rows, full_matrices=False)
    is_independent = singular_values > _RANK_TOLERANCE * singular_values[0]
    if not is_independent.any():
        raise InputError(name, got="equations 0 = b", expected="rows that are not all 0")

    rotated_sides = left[:, is_independent].T @ right_sides
    residuals = np.abs(left[:, is_independent] @ rotated_sides - right_sides)
    if residuals.max() > _CONSISTENCY_TOLERANCE * np.abs(right_sides).max():
        got = f"equations that contradict each other, such as number {int(residuals.argmax())}"
        raise InputError(name, got, expected="a solution")
    return right[is_independent], rotated_sides / singular_values[is_independent]


def _to_run_precision(rows: np.ndarray, right_sides: np.ndarray) -> tuple[PyTree, PyTree]:
    dtype = jax.dtypes.canonicalize_dtype(float)
    return rows.astype(dtype), right_sides.astype(dtype)
